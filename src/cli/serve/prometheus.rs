//! Reads the flags of Prometheus' command line, so that Metrolith can take its place in a unit or a Compose file.
//!
//! *Invariants:* a flag has its effect or is refused, unless `ignored` lists it.
//!
//! *Not here:* Metrolith's own flags (`serve`), the choice of a data directory (`defaults`).

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches};

use metrolith_config::features::FEATURES;
use metrolith_config::ignored::Place;
use metrolith_config::scrape::parse_size;
use metrolith_config::{Config, Feature, closest};

#[derive(Clone, Copy)]
enum Meaning {
    /// The value is that of this setting.
    Setting(&'static str),
    /// Turns this setting on or off.
    Switch(&'static str, bool),
    /// The value, or nothing for a switch, goes to a function.
    Read(fn(&mut Flags, &str) -> Result<(), String>),
    /// Metrolith always does this.
    Always,
    /// Has no effect, for this reason.
    Ignored(&'static str),
    Refused(&'static str),
}
use Meaning::{Always, Ignored, Read, Refused, Setting, Switch};

const NO_AGENT: &str = "Metrolith always stores what it sends: replace it by --storage.tsdb.retention.time=2h";
const ZERO_INGESTION: &str = "created-timestamp-zero-ingestion";
const NO_DELTAS: &str =
    "otlp-native-delta-ingestion: Metrolith stores deltas as counters: remove it, and query with rate()";

/// The flags that take a value.
const OPTIONS: &[(&str, Meaning)] = &[
    ("config.file", Read(|flags, path| set_path(&mut flags.config_file, path))),
    ("storage.tsdb.path", Read(|flags, path| set_path(&mut flags.tsdb_path, path))),
    ("web.listen-address", Read(Flags::listen)),
    ("web.route-prefix", Setting("route_prefix")),
    ("enable-feature", Read(Flags::enable)),
    ("web.external-url", Setting("external_url")),
    ("storage.tsdb.retention.time", Setting("limits.retention")),
    ("storage.tsdb.retention", Setting("limits.retention")),
    ("query.lookback-delta", Setting("query.lookback_delta")),
    ("query.timeout", Setting("query.timeout")),
    ("query.max-concurrency", Setting("query.max_concurrency")),
    ("query.max-samples", Setting("query.max_samples")),
    ("log.level", Setting("log.level")),
    ("log.format", Setting("log.format")),
    ("storage.tsdb.retention.size", Read(Flags::retention_size)),
    ("web.cors.origin", Setting("cors_origin")),
];

/// The flags without a value, and what the form `--no-NAME` means.
const SWITCHES: &[(&str, Meaning, Meaning)] = &[
    ("web.enable-admin-api", Read(|flags, _| flags.set("enable_admin_api", "true")), Always),
    ("web.enable-lifecycle", Switch("enable_reload_api", true), Switch("enable_reload_api", false)),
    ("web.enable-remote-write-receiver", Switch("enable_push_api", true), Switch("enable_push_api", false)),
    ("web.enable-otlp-receiver", Switch("enable_otlp_api", true), Switch("enable_otlp_api", false)),
    ("agent", Refused(NO_AGENT), Always),
    ("config.auto-reload", Read(|flags, _| flags.expect_reloads("--config.auto-reload")), Always),
];

/// The features outside PromQL for which Metrolith needs no flag.
const FEATURES_ALWAYS_ON: [&str; 10] = [
    "exemplar-storage",
    "expand-external-labels",
    "new-service-discovery-manager",
    "no-default-scrape-port",
    "ooo-native-histograms",
    "otlp-deltatocumulative",
    "promql-at-modifier",
    "promql-negative-offset",
    "search-api",
    "utf8-names",
];

/// The other features outside PromQL that have an effect, or are refused.
const FEATURES_READ: &[(&str, Meaning)] = &[
    ("agent", Refused(NO_AGENT)),
    ("otlp-native-delta-ingestion", Refused(NO_DELTAS)),
    ("st-synthesis", Refused("Metrolith does not rewrite scraped values: remove it")),
    ("remote-write-receiver", Switch("enable_push_api", true)),
    ("otlp-write-receiver", Switch("enable_otlp_api", true)),
    ("st-storage", Switch("scrape_start_timestamps", true)),
    (
        ZERO_INGESTION,
        Read(|flags, _| {
            flags.has_zero_ingestion = true;
            flags.switch("scrape_start_timestamps", true)
        }),
    ),
    ("native-histograms", Read(|flags, _| turn_on(&mut flags.has_native_histograms))),
    ("extra-scrape-metrics", Read(|flags, _| turn_on(&mut flags.has_scrape_metrics))),
    ("auto-reload-config", Read(|flags, _| flags.expect_reloads("--enable-feature=auto-reload-config"))),
];

#[derive(Debug, Default, PartialEq)]
pub(super) struct Flags {
    /// Whether the command line is one of Prometheus.
    pub are_given: bool,
    /// Whether the node runs in Prometheus' place, and does not just borrow a flag.
    pub is_in_place: bool,
    pub config_file: Option<PathBuf>,
    pub tsdb_path: Option<PathBuf>,
    pub has_native_histograms: bool,
    pub has_scrape_metrics: bool,
    /// The flag that asks for a reload whenever the file changes.
    pub auto_reload: Option<&'static str>,
    /// Prometheus would store a zero at each start timestamp.
    pub has_zero_ingestion: bool,
    /// Dotted keys with their texts.
    pub settings: Vec<(String, String)>,
    pub warnings: Vec<String>,
}

/// The name, the meaning, and whether it takes a value.
fn all() -> impl Iterator<Item = (String, Meaning, bool)> {
    let ignored = |place: Place| place.names().filter_map(move |name| Some((name, Ignored(place.reason(name)?))));
    let options = OPTIONS.iter().copied().chain(ignored(Place::Flag));
    let switches =
        SWITCHES.iter().copied().chain(ignored(Place::Switch).map(|(name, meaning)| (name, meaning, meaning)));
    let forms = |(name, on, off): (&str, _, _)| [(name.to_owned(), on, false), (format!("no-{name}"), off, false)];
    options.map(|(name, meaning)| (name.to_owned(), meaning, true)).chain(switches.flat_map(forms))
}

/// Some flags are spelled like the keys that identify Metrolith's own.
fn id(name: &str) -> String {
    format!("prometheus {name}")
}

pub(super) fn arguments() -> impl Iterator<Item = Arg> {
    all().map(|(name, _, has_value)| {
        let argument = Arg::new(id(&name)).long(name).value_name("VALUE").hide(true).action(ArgAction::Append);
        if has_value { argument } else { argument.num_args(0).default_missing_value("") }
    })
}

fn set_path(place: &mut Option<PathBuf>, path: &str) -> Result<(), String> {
    place.replace(path.into()).map_or(Ok(()), |_| Err("is given twice".into()))
}

fn turn_on(place: &mut bool) -> Result<(), String> {
    *place = true;
    Ok(())
}

/// What a feature outside PromQL means.
fn feature(name: &str) -> Result<Meaning, String> {
    let read = FEATURES_READ.iter().find(|(known, _)| *known == name).map(|(_, meaning)| *meaning);
    read.or_else(|| Place::Feature.reason(name).map(Ignored)).ok_or_else(|| {
        let applied = FEATURES_READ.iter().map(|(known, _)| *known).chain(FEATURES.map(|(_, known)| known));
        let known = Vec::from_iter(applied.chain(FEATURES_ALWAYS_ON).chain(Place::Feature.names()));
        let advice =
            closest(name, &known).map_or_else(|| ": remove it".into(), |near| format!(", did you mean {near:?}?"));
        format!("unknown feature {name:?}{advice}")
    })
}

impl Flags {
    /// The file that Prometheus reads without `--config.file`.
    pub(super) fn default_file(&self) -> Option<PathBuf> {
        self.are_given.then(|| "prometheus.yml".into())
    }

    pub(super) fn read(matches: &ArgMatches) -> Result<Self, String> {
        let mut flags = Self::default();
        for (name, meaning, _) in all() {
            for value in matches.get_many::<String>(&id(&name)).into_iter().flatten() {
                flags.are_given = true;
                let outcome = flags.apply(&format!("--{name}"), meaning, value);
                outcome.map_err(|reason| format!("--{name}: {reason}"))?;
            }
        }
        Ok(flags)
    }

    fn apply(&mut self, flag: &str, meaning: Meaning, value: &str) -> Result<(), String> {
        match meaning {
            Setting(key) => self.set(key, value),
            Switch(key, is_on) => self.switch(key, is_on),
            Read(read) => read(self, value),
            Always => Ok(()),
            Ignored(reason) => {
                self.warnings.push(format!("{flag} has no effect: {reason}"));
                Ok(())
            }
            Refused(reason) => Err(reason.to_owned()),
        }
    }

    /// Counting from start timestamps has the effect of Prometheus' zeros. The feature is added after loading, because
    /// as a flag it would replace those of the file.
    pub(super) fn add_features(&self, config: &mut Config) {
        if self.has_zero_ingestion {
            config.query.features = config.query.features.with(Feature::UseStartTimestamps);
        }
    }

    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        if self.settings.iter().any(|(other, _)| other == key) {
            return Err(format!("{key} takes one value, and this is the second"));
        }
        // The error then names the flag as it was given.
        Config::default().set(key, text)?;
        self.settings.push((key.to_owned(), text.to_owned()));
        Ok(())
    }

    /// A switch and a feature of Prometheus 2 may say the same.
    fn switch(&mut self, key: &str, is_on: bool) -> Result<(), String> {
        let text = is_on.to_string();
        self.settings.retain(|(other, value)| other != key || *value != text);
        self.set(key, &text)
    }

    fn expect_reloads(&mut self, flag: &'static str) -> Result<(), String> {
        self.auto_reload = Some(flag);
        Ok(())
    }

    fn listen(&mut self, address: &str) -> Result<(), String> {
        let found = match address.strip_prefix(':').and_then(|port| port.parse().ok()) {
            Some(port) => Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
            // Like Go, prefer IPv4.
            None => address.to_socket_addrs().ok().and_then(|all| all.min_by_key(SocketAddr::is_ipv6)),
        };
        self.set(
            "http",
            &found.ok_or_else(|| format!("expected an address such as :9090, got {address:?}"))?.to_string(),
        )
    }

    fn retention_size(&mut self, size: &str) -> Result<(), String> {
        let bytes = parse_size(size).ok_or_else(|| format!("expected a size such as 50GB, got {size:?}"))?;
        self.set("limits.retention_size", &bytes.to_string())
    }

    /// Features of PromQL go to `query.features`, which refuses a misspelt one.
    fn enable(&mut self, names: &str) -> Result<(), String> {
        for name in
            names.split(',').map(str::trim).filter(|name| !name.is_empty() && !FEATURES_ALWAYS_ON.contains(name))
        {
            if FEATURES.iter().any(|(_, known)| *known == name) || name.starts_with("promql-") {
                let known = self.settings.iter().position(|(key, _)| key == "query.features");
                let known = known.map(|at| self.settings.remove(at).1 + ",").unwrap_or_default();
                self.set("query.features", &(known + name))?;
            } else {
                self.apply(&format!("--enable-feature={name}"), feature(name)?, "")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Flags, String> {
        let command = clap::Command::new("serve").no_binary_name(true).args(arguments());
        Flags::read(&command.try_get_matches_from(line.split(' ')).unwrap())
    }

    #[test]
    fn flags_become_settings() {
        for (line, key, text) in [
            ("--web.listen-address=:9091", "http", "0.0.0.0:9091"),
            ("--web.listen-address [::]:1", "http", "[::]:1"),
            ("--web.listen-address=localhost:9090", "http", "127.0.0.1:9090"),
            ("--storage.tsdb.retention.time=1y", "limits.retention", "1y"),
            ("--storage.tsdb.retention.size=2GB", "limits.retention_size", "2147483648"),
            ("--web.enable-admin-api", "enable_admin_api", "true"),
            ("--web.enable-lifecycle", "enable_reload_api", "true"),
            ("--web.enable-remote-write-receiver --enable-feature=remote-write-receiver", "enable_push_api", "true"),
            ("--no-web.enable-remote-write-receiver", "enable_push_api", "false"),
            ("--enable-feature=otlp-write-receiver", "enable_otlp_api", "true"),
            ("--web.cors.origin=https://a", "cors_origin", "https://a"),
            ("--enable-feature=st-storage", "scrape_start_timestamps", "true"),
            ("--web.route-prefix=/prom", "route_prefix", "/prom"),
            ("--web.external-url=/prom/", "external_url", "/prom/"),
            (
                "--enable-feature=exemplar-storage,promql-per-step-stats --enable-feature=use-start-timestamps",
                "query.features",
                "promql-per-step-stats,use-start-timestamps",
            ),
        ] {
            assert_eq!(
                read(line).unwrap(),
                Flags { are_given: true, settings: vec![(key.into(), text.into())], ..Flags::default() }
            );
        }
    }

    #[test]
    fn zero_ingestion_stores_start_timestamps_and_counts_from_them() {
        let flags = read("--enable-feature=created-timestamp-zero-ingestion,st-storage").unwrap();
        assert!(flags.warnings.is_empty(), "{:?}", flags.warnings);
        let mut config = Config::load(None, &|_| None, &flags.settings).unwrap().config;
        config.set("query.features", "promql-per-step-stats").unwrap();
        flags.add_features(&mut config);
        let features = config.query.features;
        assert!(config.scrape_start_timestamps);
        assert!(features.has(Feature::UseStartTimestamps) && features.has(Feature::PerStepStats));
    }

    #[test]
    fn only_prometheus_flags_imply_its_file() {
        let command = || clap::Command::new("serve").args(arguments());
        assert_eq!(Flags::read(&command().get_matches_from(["serve"])).unwrap().default_file(), None);
        let matches = command().get_matches_from(["serve", "--web.enable-lifecycle"]);
        assert_eq!(Flags::read(&matches).unwrap().default_file(), Some("prometheus.yml".into()));
    }

    #[test]
    fn every_counterpart_is_a_setting() {
        let keys = Vec::from_iter(metrolith_config::docs::flags().into_iter().map(|(key, ..)| key));
        for (name, meaning, _) in all() {
            assert!(
                !matches!(meaning, Setting(key) | Switch(key, _) if !keys.iter().any(|known| known == key)),
                "{name}"
            );
        }
    }

    #[test]
    fn a_flag_without_effect_warns() {
        for line in ["--web.console.templates=a", "--no-scrape.adjust-timestamps", "--enable-feature=old-ui"] {
            let Flags { settings, warnings, .. } = read(line).unwrap();
            assert!(settings.is_empty() && warnings.len() == 1, "{warnings:?}");
            assert!(warnings[0].starts_with(line.trim_end_matches("=a")), "{warnings:?}");
        }
    }

    #[test]
    fn an_error_names_its_flag() {
        for (line, expected) in [
            ("--storage.tsdb.retention.size=50", "--storage.tsdb.retention.size: expected a size"),
            ("--storage.tsdb.retention.time=long", "--storage.tsdb.retention.time: "),
            ("--storage.tsdb.retention=1d --storage.tsdb.retention.time=9d", "--storage.tsdb.retention: limits."),
            ("--enable-feature=promql-per-step-stat", "--enable-feature: unknown feature"),
            ("--web.listen-address=9090", "--web.listen-address: expected an address"),
            ("--web.enable-lifecycle --no-web.enable-lifecycle", "--no-web.enable-lifecycle: enable_reload_api takes"),
            ("--enable-feature=native-histogram", "--enable-feature: unknown feature \"native-histogram\", did you"),
            ("--enable-feature=otlp-native-delta-ingestion", "--enable-feature: otlp-native-delta-ingestion: "),
            ("--agent", "--agent: Metrolith always stores"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
