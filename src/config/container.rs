//! Detects the container's memory limit and scales defaults to fit it.
//!
//! *Invariants:* explicit settings are unchanged. Defaults stay in range, and shrink in proportion. On a large node, they
//! all fit at once beside heads at the default series limit (`ingest::limits::default_budgets`).
//!
//! *Not here:* handling memory pressure (`memory`, `ingest::limits::gate`, `query::jobs::budget`).

use std::path::Path;

use crate::roles::Role;
use crate::value::SettingValue;
use crate::{ByteSize, Config, Error, LoadedConfig};

/// Percentage of the memory limit that the memory settings share. Scrapes, discovery, compaction, catalogs,
/// queues and the allocator use the rest, and whatever the settings leave unused.
const MEMORY_BUDGET_PERCENT: u64 = 70;
/// Defaults grow no further on a larger machine.
const MAX_MEMORY_BYTES: u64 = 256 << 30;

/// How fast a default grows on a large node with heads, in percent of its proportional growth. Heads need their memory
/// all the time, so they get what concurrent queries and catalogs give up. A single query keeps its full limit.
fn growth_percent(setting: &str) -> u64 {
    match setting {
        "head.max_memory_bytes" => 220,
        "query.max_total_bytes" => 50,
        "store.catalog_memory_bytes" => 0,
        _ => 100,
    }
}

impl Config {
    pub(crate) fn validate_memory(&self) -> Result<(), Error> {
        let invalid =
            |key: &str, message: &str| Err(Error::InvalidSetting { key: key.to_owned(), message: message.to_owned() });
        if (1..ByteSize::mib(128).0).contains(&self.memory_limit_bytes.0) {
            return invalid("memory_limit_bytes", "must be 0, or at least 128MiB");
        }
        let Self { query, write, .. } = self;
        for (key, one, total_key, total) in [
            ("query.max_bytes", query.max_bytes, "query.max_total_bytes", query.max_total_bytes),
            ("write.max_body_bytes", write.max_body_bytes, "write.max_inflight_bytes", write.max_inflight_bytes),
        ] {
            if one > total {
                let sizes = format!("{one} > {total}, before defaults are scaled");
                return invalid(key, &format!("must not exceed {total_key} ({sizes}): lower it, or raise that"));
            }
        }
        Ok(())
    }
}

impl LoadedConfig {
    /// Scales the default memory settings down if all memory settings together exceed `MEMORY_BUDGET_PERCENT` of
    /// `memory_bytes`. Returns the changed settings and values.
    pub fn fit_into(&mut self, memory_bytes: u64) -> Vec<(&'static str, String)> {
        self.scale_defaults(memory_bytes, false)
    }

    /// Like [`Self::fit_into`]. With `may_grow`, the defaults also fill what the explicit settings leave.
    pub fn scale_defaults(&mut self, memory_bytes: u64, may_grow: bool) -> Vec<(&'static str, String)> {
        let config = &mut self.config;
        // A node-wide limit must not drop below the limit for one query or one request body; `validate` requires this.
        // `origins` has a key for each setting that was set explicitly.
        let explicit_query_limit =
            if self.origins.contains_key("query.max_bytes") { config.query.max_bytes } else { ByteSize(0) };
        let (min_query_total, min_inflight) =
            (ByteSize::mib(32).max(explicit_query_limit), ByteSize::mib(32).max(config.write.max_body_bytes));
        let favours_heads = config.role_set.has(Role::Ingest) && !self.origins.contains_key("head.max_memory_bytes");
        let settings: [(&str, &mut ByteSize, ByteSize); 8] = [
            ("head.max_memory_bytes", &mut config.head.max_memory_bytes, ByteSize::mib(64)),
            ("query.max_total_bytes", &mut config.query.max_total_bytes, min_query_total),
            ("query.max_bytes", &mut config.query.max_bytes, ByteSize::mib(16)),
            ("query.results_cache_bytes", &mut config.query.results_cache_bytes, ByteSize::mib(1)),
            ("store.cache_memory_bytes", &mut config.store.cache_memory_bytes, ByteSize::mib(8)),
            ("write.max_inflight_bytes", &mut config.write.max_inflight_bytes, min_inflight),
            ("compaction.max_memory_bytes", &mut config.compaction.max_memory_bytes, ByteSize::mib(64)),
            ("store.catalog_memory_bytes", &mut config.store.catalog_memory_bytes, ByteSize::mib(64)),
        ];
        // The per-query limit is already part of `query.max_total_bytes`. Only large tenants reach the other two.
        let counts_towards_total = |name: &str| {
            !matches!(name, "query.max_bytes" | "compaction.max_memory_bytes" | "store.catalog_memory_bytes")
        };
        let counted = || settings.iter().filter(|(name, ..)| counts_towards_total(name));
        let total: u64 = counted().map(|(_, size, _)| size.0).sum();
        let explicit: u64 =
            counted().filter(|(name, ..)| self.origins.contains_key(*name)).map(|(_, size, _)| size.0).sum();
        let budget_of = |memory_bytes: u64| memory_bytes / 100 * MEMORY_BUDGET_PERCENT;
        let (budget, total) = match budget_of(memory_bytes) {
            budget if budget < total => (budget, total),
            _ if !may_grow => return Vec::new(),
            budget => {
                let defaults = Config::default();
                // A single default must not take the room of all that were set lower.
                let usual = defaults.head.max_memory_bytes.0 + defaults.query.max_total_bytes.0;
                let total = (total - explicit).max(usual);
                ((budget - explicit).min(budget_of(MAX_MEMORY_BYTES)).max(total), total)
            }
        };
        let (mut changed, mut sum) = (Vec::new(), explicit);
        for (name, size, min) in settings.into_iter().filter(|(name, ..)| !self.origins.contains_key(*name)) {
            let mut scaled_bytes = (u128::from(size.0) * u128::from(budget) / u128::from(total.max(1))) as u64;
            if favours_heads && scaled_bytes > size.0 {
                scaled_bytes = size.0 + (scaled_bytes - size.0) / 100 * growth_percent(name);
            }
            // Whole MiB are easier to read.
            let scaled_size = ByteSize((scaled_bytes >> 20 << 20).max(min.0));
            if scaled_size < *size || budget > total {
                *size = scaled_size;
                changed.push((name, size.show()));
            }
            sum += if counts_towards_total(name) { size.0 } else { 0 };
        }
        if sum > memory_bytes {
            let (sum, memory) = (ByteSize(sum), ByteSize(memory_bytes >> 20 << 20));
            self.warnings.push(format!("memory budgets add up to {sum}, but there are only {memory}: lower them"));
        }
        // The result is not validated again, so make sure that the per-query limit stays within the total.
        config.query.max_bytes = config.query.max_bytes.min(config.query.max_total_bytes);
        if let Some((_, shown)) = changed.iter_mut().find(|(name, _)| *name == "query.max_bytes") {
            *shown = config.query.max_bytes.show();
        }
        changed
    }
}

/// Returns this process's cgroup (v2 or v1) memory limit in bytes, or `None` if it has none.
pub(crate) fn memory_limit() -> Option<u64> {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_limit(&cgroups, Path::new("/sys/fs/cgroup"))
}

fn cgroup_limit(cgroups: &str, root: &Path) -> Option<u64> {
    let limits = cgroups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?.trim_start_matches('/'));
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            list if list.split(',').any(|name| name == "memory") => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // The limits of ancestor cgroups apply too. Inside a container, its own cgroup is the root.
        let paths = Path::new(path).ancestors();
        paths.filter_map(|path| std::fs::read_to_string(root.join(path).join(file)).ok()?.trim().parse().ok()).min()
    });
    // Cgroup v1 reports "unlimited" as a huge number.
    limits.min().filter(|limit: &u64| *limit < 1 << 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_scale_with_the_limit_and_explicit_settings_do_not() {
        let mut loaded = LoadedConfig::default();
        assert!(loaded.fit_into(64 << 30).is_empty());
        assert_eq!(loaded.config, Config::default());
        loaded.origins.insert("store.cache_memory_bytes".to_owned(), "flag".to_owned());
        let changed = loaded.fit_into(1 << 30);
        assert_eq!(changed.len(), 7, "{changed:?}");
        let Config { head, query, store, write, .. } = &loaded.config;
        assert_eq!(store.cache_memory_bytes, ByteSize::mib(256));
        assert!(head.max_memory_bytes < ByteSize::mib(350) && head.max_memory_bytes > ByteSize::mib(250), "{head:?}");
        assert!(query.max_bytes <= query.max_total_bytes && write.max_body_bytes <= write.max_inflight_bytes);
        for mib in [1, 64, 200, 512, 4096] {
            let mut small = LoadedConfig::default();
            small.fit_into(mib << 20);
            small.config.validate().unwrap();
        }
    }

    #[test]
    fn defaults_grow_into_the_memory_that_explicit_settings_leave() {
        for (gib, explicit_head, head_and_queries) in [
            (16, None, [8, 3]),
            (23, None, [13, 4]),
            (256, None, [170, 40]),
            (4096, None, [170, 40]),
            (16, Some(8), [8, 2]),
            (512, Some(300), [300, 29]),
        ] {
            let mut loaded = LoadedConfig::default();
            if let Some(gib) = explicit_head {
                loaded.config.head.max_memory_bytes = ByteSize::gib(gib);
                loaded.origins.insert("head.max_memory_bytes".to_owned(), "flag".to_owned());
            }
            loaded.scale_defaults(gib << 30, true);
            loaded.config.validate().unwrap();
            let Config { head, query, .. } = loaded.config;
            assert_eq!([head.max_memory_bytes.0 >> 30, query.max_total_bytes.0 >> 30], head_and_queries, "{gib} GiB");
        }
    }

    #[test]
    fn queries_give_up_nothing_on_a_node_without_heads() {
        let mut loaded = Config::load(None, &|_| None, &[("roles".to_owned(), "query".to_owned())]).unwrap();
        loaded.scale_defaults(23 << 30, true);
        assert_eq!(loaded.config.query.max_total_bytes.0 >> 30, 7);
    }

    #[test]
    fn an_explicit_total_caps_the_reported_limit_and_may_exceed_the_memory() {
        let flags = [("query.max_total_bytes".to_owned(), "1GiB".to_owned())];
        let [mut large, mut small] = [(); 2].map(|()| Config::load(None, &|_| None, &flags).unwrap());
        assert!(large.scale_defaults(64 << 30, true).contains(&("query.max_bytes", "1GiB".into())));
        assert!(large.warnings.is_empty());
        small.scale_defaults(1100 << 20, true);
        assert!(small.warnings.concat().ends_with("MiB, but there are only 1100MiB: lower them"), "defaults count too");
    }

    #[test]
    fn the_limit_may_be_spelled_as_in_kubernetes() {
        let limit = |text: &str| {
            let flags = [("memory_limit_bytes".to_owned(), text.to_owned())];
            Config::load(None, &|_| None, &flags).ok().map(|loaded| loaded.config.memory_limit_bytes.0 >> 20)
        };
        assert_eq!(["256Mi", "2Gi", "256MiB", "256m"].map(limit), [Some(256), Some(2048), Some(256), None]);
    }

    #[test]
    fn totals_stay_above_explicit_settings() {
        let mut loaded = LoadedConfig::default();
        (loaded.config.query.max_bytes, loaded.config.write.max_body_bytes) = (ByteSize::mib(900), ByteSize::mib(200));
        loaded
            .origins
            .extend(["query.max_bytes", "write.max_body_bytes"].map(|key| (key.to_owned(), "flag".to_owned())));
        assert!(!loaded.fit_into(1 << 30).is_empty());
        loaded.config.validate().unwrap();
        let Config { query, write, .. } = &loaded.config;
        assert_eq!((query.max_bytes, write.max_body_bytes), (ByteSize::mib(900), ByteSize::mib(200)));
    }

    #[test]
    fn the_lowest_ancestor_cgroup_limit_applies() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = dir.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("a/memory.max", "1000\n");
        write("a/b/memory.max", "max\n");
        assert_eq!(cgroup_limit("0::/a/b\n", dir.path()), Some(1000));
        assert_eq!(cgroup_limit("0::/c\n", dir.path()), None);
        write("memory/d/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(cgroup_limit("5:cpu,cpuacct:/d\n4:memory:/d\n", dir.path()), None);
        write("memory/memory.limit_in_bytes", "2000\n");
        assert_eq!(cgroup_limit("4:memory:/d\n0::/\n", dir.path()), Some(2000));
    }
}
