//! Prometheus' section `storage`, with its retention and its window for late samples, and what else a node adopts.
//!
//! *Invariants:* by default, the section only raises limits. Earlier releases ignored it, and an upgrade must not begin
//! to delete.
//!
//! *Not here:* the flags (`cli::serve::prometheus`), which node adopts what (`cli::serve::first_start`).

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};

use crate::retention::MIN_SIZE_BYTES;
use crate::scrape::values::{scalar, size};
use crate::value::SettingValue;
use crate::{ByteSize, Config, Limits, Origins};
use metrolith_model::time::WINDOW_MS;

/// Returns the size of the file system that holds a directory, or will hold it.
type DiskBytes = fn(&Path) -> Option<u64>;

/// How far a configuration means what it does in Prometheus. An explicit setting wins over each of these.
#[derive(Debug, Clone, Copy, Default)]
pub struct Adoption {
    /// The section also limits what would be kept for ever.
    pub sets_retention: bool,
    /// A retention by size turns rollups off. They would push out raw samples for which Prometheus had room.
    pub spares_rollups: bool,
    pub adds_native_histograms: bool,
    pub adds_scrape_metrics: bool,
    /// `None` where no node runs.
    pub disk_bytes: Option<DiskBytes>,
}

/// A zero means that the setting is not set. `ignored` explains the keys with an underscore.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Storage {
    tsdb: Tsdb,
    #[serde(rename = "exemplars")]
    _exemplars: IgnoredAny,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tsdb {
    retention: Retention,
    #[serde(deserialize_with = "scalar")]
    out_of_order_time_window: Duration,
    #[serde(rename = "stale_series_compaction_threshold")]
    _stale_series_compaction_threshold: IgnoredAny,
    #[serde(rename = "wal-compression")]
    _wal_compression: IgnoredAny,
    #[serde(rename = "min-block-duration")]
    _min_block_duration: IgnoredAny,
    #[serde(rename = "max-block-duration")]
    _max_block_duration: IgnoredAny,
    #[serde(rename = "chunk_encoding")]
    _chunk_encoding: IgnoredAny,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Retention {
    #[serde(deserialize_with = "scalar")]
    time: Duration,
    #[serde(deserialize_with = "size")]
    size: usize,
    /// Of the file system that holds the data directory.
    #[serde(deserialize_with = "percent")]
    percentage: f64,
}

fn percent<'de, D: Deserializer<'de>>(de: D) -> Result<f64, D::Error> {
    let percent = Some(f64::deserialize(de)?).filter(|percent| (0.0..=100.0).contains(percent));
    percent.ok_or_else(|| D::Error::custom("expected a number from 0 to 100"))
}

impl Storage {
    /// Admits the late samples that Prometheus would. `lines` has the keys that the file sets, and gains the limit.
    pub(crate) fn widen_window(
        &self,
        limits: &mut Limits,
        origins: &Origins,
        lines: &mut BTreeMap<String, u64>,
    ) -> Result<(), String> {
        const KEY: &str = "limits.out_of_order_time_window";
        let (window, limit) = (self.tsdb.out_of_order_time_window, &mut limits.out_of_order_time_window);
        if window <= *limit {
            return Ok(());
        }
        let line = lines.get("storage").copied().unwrap_or_default();
        if lines.insert(KEY.to_owned(), line).is_some() || origins.contains_key(KEY) {
            let (window, limit) = (window.show(), limit.show());
            return Err(format!(
                "line {line}: storage.tsdb.out_of_order_time_window is {window}, but {KEY} only {limit}: remove one of the two"
            ));
        }
        *limit = window;
        Ok(())
    }

    /// Changes the retention, and returns a warning for each change and for what does not apply to this node.
    pub(crate) fn apply(&self, config: &mut Config, origins: &Origins, adoption: Adoption) -> Vec<String> {
        let (Retention { time, size, percentage }, limits) = (&self.tsdb.retention, &mut config.limits);
        let disk_bytes = || adoption.disk_bytes.and_then(|measure| measure(&config.data_dir));
        let share =
            if *percentage > 0.0 { disk_bytes().map(|all| (all as f64 * percentage / 100.0) as u64) } else { Some(0) };
        let (time, size) = (*time, ByteSize(share.unwrap_or(0).max(*size as u64)));
        let is_open = |name: &str| !origins.contains_key(&format!("limits.{name}"));
        if adoption.sets_retention && !time.is_zero() && is_open("retention") {
            limits.retention = time.max(Duration::from_millis(WINDOW_MS.unsigned_abs()));
        }
        if adoption.sets_retention && size.0 > 0 && is_open("retention_size") {
            limits.retention_size = ByteSize(size.0.max(MIN_SIZE_BYTES));
        }
        let changes = [
            raise("retention", &mut limits.retention, Duration::ZERO..time),
            raise("retention_1h", &mut limits.retention_1h, Duration::ZERO..time),
            raise("retention_size", &mut limits.retention_size, ByteSize(0)..size),
        ];
        let mut warnings = Vec::from_iter(changes.into_iter().flatten());
        if share.is_none() {
            warnings.push(
                "storage.tsdb.retention.percentage depends on the disk of the node, which is not known here".into(),
            );
        }
        if limits.retention < time || limits.retention_size < size {
            let fix = "elsewhere, set limits.retention or limits.retention_size";
            warnings
                .push(format!("storage.tsdb.retention removes samples only on a node that replaced Prometheus: {fix}"));
        }
        let needs_rollups = limits.rollups_outlive_raw() || config.overrides.values().any(Limits::rollups_outlive_raw);
        if adoption.spares_rollups && limits.retention_size.0 > 0 && is_open("rollups") && !needs_rollups {
            limits.rollups = false;
            let remedy = "for faster queries over months, raise it and add --limits-rollups";
            warnings.push(format!("rollups are off, because they count towards the retention's size: {remedy}"));
        }
        warnings
    }
}

/// Moves a limit within `too_low` to its end. Its start means unlimited.
fn raise<T: SettingValue + PartialOrd>(name: &str, limit: &mut T, too_low: std::ops::Range<T>) -> Option<String> {
    (too_low.start < *limit && *limit < too_low.end).then(|| {
        let given = std::mem::replace(limit, too_low.end);
        format!("storage.tsdb.retention raises limits.{name} from {} to {}", given.show(), limit.show())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str, adopts: bool) -> Config {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, text).unwrap();
        let disk: DiskBytes = |_| Some(10 << 30);
        let adoption = Adoption {
            sets_retention: adopts,
            spares_rollups: adopts,
            adds_native_histograms: adopts,
            adds_scrape_metrics: adopts,
            disk_bytes: Some(disk),
        };
        Config::default().load_over(adoption, Some(&file), &|_| None, &[]).unwrap().config
    }

    #[test]
    fn the_section_sets_limits_only_if_it_is_adopted_and_no_setting_decides() {
        for (limits, adopts, expected) in [
            ("rollups: true", false, (0, 0, true)),
            ("retention_size: 1MiB", false, (0, 8, true)),
            ("retention_size: 1MiB", true, (30, 8, false)),
            ("rollups: true", true, (30, 8, true)),
            ("retention_1h: 1y", true, (30, 8, true)),
            ("retention: 0s, retention_size: 0", true, (0, 0, true)),
        ] {
            let storage = "storage: {tsdb: {retention: {time: 30d, percentage: 80}}}";
            let found = load(&format!("{storage}\nlimits: {{{limits}}}"), adopts).limits;
            assert_eq!(
                (found.retention.as_secs() / 86_400, found.retention_size.0 >> 30, found.rollups),
                expected,
                "{limits}"
            );
        }
    }

    #[test]
    fn the_window_for_late_samples_only_widens_and_reaches_every_tenant() {
        let hours = |window: &str, rest: &str| {
            let config = load(&format!("storage: {{tsdb: {{out_of_order_time_window: {window}}}}}\n{rest}"), false);
            let all = config.overrides.values().chain([&config.limits]);
            Vec::from_iter(all.map(|limits| limits.out_of_order_time_window.as_secs() / 3600))
        };
        assert_eq!(hours("2d", "overrides: {a: {request_rate: 1}, b: {out_of_order_time_window: 1h}}"), [48, 1, 48]);
        assert_eq!(hours("30m", ""), [4]);
        assert_eq!(hours("1d", "limits: {out_of_order_time_window: 2d}"), [48]);
    }

    #[test]
    fn a_feature_adds_the_metrics_of_scrapes_unless_the_file_decides() {
        for (text, expected) in [("", true), ("global: {extra_scrape_metrics: false}", false)] {
            let config = load(&format!("scrape_configs: [{{job_name: a}}]\n{text}"), true);
            assert_eq!(config.scraping.first_job().extra_scrape_metrics, Some(expected));
        }
    }

    #[test]
    fn native_histograms_join_the_classic_ones_unless_the_file_decides() {
        for (text, expected) in
            [("", (Some(true), Some(true))), ("global: {scrape_native_histograms: false}", (Some(false), None))]
        {
            let config = load(&format!("scrape_configs: [{{job_name: a}}]\n{text}"), true);
            let job = config.scraping.first_job();
            assert_eq!((job.scrape_native_histograms, job.always_scrape_classic_histograms), expected);
        }
    }

    #[test]
    fn the_files_retention_raises_that_of_a_flag_and_lowers_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, "storage: {exemplars: {}, tsdb: {retention: {time: 30d, size: 2GB}}}").unwrap();
        for (time, size, days, gib) in [("15d", "1GiB", 30, 2), ("90d", "3GiB", 90, 3), ("0s", "0", 0, 0)] {
            let flags = [("limits.retention".into(), time.into()), ("limits.retention_size".into(), size.into())];
            let limits = Config::load(Some(&file), &|_| None, &flags).unwrap().config.limits;
            assert_eq!((limits.retention.as_secs() / 86_400, limits.retention_size.0 >> 30), (days, gib));
        }
    }
}
