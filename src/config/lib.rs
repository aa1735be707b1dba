//! Settings with their units, defaults and ranges, loaded from a YAML file, environment variables and flags.
//!
//! Flags override variables, which override the file, which overrides defaults. An unknown key is rejected, with the
//! closest known key as a suggestion. [`telemetry`] sets up the process's own logs and metrics from the settings.
//!
//! *Invariants:*
//! - A [`Config`] returned by [`Config::load`] has passed [`Config::validate`].
//! - Its `node_name` is not empty, and its `bucket` is empty only if the node joins a cluster.
//! - Components receive their section or single values; there is no global configuration.
//!
//! *Terms:*
//! - *key*: a setting's dotted path, such as `query.timeout`.
//! - *section*: a struct of related settings (unrelated to a section of a log entry).
//! - *origin*: the file line, variable or flag that set a value.
//!
//! *Flow:*
//! 1. Parse the file, then apply variables, flags and the tenants' overrides.
//! 2. Fill in derived defaults.
//! 3. Validate, reporting an error at the value's origin.
//! 4. Load the scrape jobs.
//!
//! *Not here:* the effect of settings (each component), flag parsing (`cli`).

pub mod ignored;
pub mod telemetry;
pub mod yaml;

pub mod alerting;
pub(crate) mod alertmanager;
pub mod api_limits;
mod archive;
pub mod aws;
pub(crate) mod blocked;
mod changes;
pub(crate) mod container;
pub mod de;
pub mod discovery;
pub mod docs;
pub mod environment;
pub mod features;
mod federation;
mod file;
pub mod http;
mod inline;
pub mod lists;
pub(crate) mod live;
pub mod operator;
pub mod otlp;
mod paths;
pub mod quantity;
mod read_only;
pub mod relabel;
pub mod remote_read;
pub(crate) mod retention;
mod roles;
mod rule_default;
pub mod scrape;
pub mod section;
pub mod sending;
pub mod settings;
pub mod storage;
pub mod strays;
pub mod syntax;
mod tenants;
mod validation;
pub mod value;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

pub use alerting::Alerting;
pub use api_limits::{ApiLimits, LimitValues};
pub use environment::hostname;
use environment::{Variables, variable_name};
pub use features::{Feature, Features};
pub use live::LiveConfig;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{HasKind, Kind};
pub use paths::new_directory_warning;
pub use roles::{Role, RoleSet};
pub use rule_default::RuleDefault;
use section::{Setting, SettingsSection};
pub use settings::{Config, Flush, GrpcTls, Head, Limits, Log, Query, Raft, SelfMonitoring, Store, Ui, Write};
pub use value::{ByteSize, LogFormat, LogLevel, StringList};

/// Why a configuration was rejected.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file could not be read.
    #[error("reading configuration {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file is not YAML, or a key or value in it is wrong.
    #[error("configuration {path}: {message}")]
    File {
        path: PathBuf,
        /// The problem, with its line number.
        message: String,
    },
    #[error("flag --{flag}: {message}")]
    Flag {
        /// The flag without its dashes.
        flag: String,
        message: String,
    },
    #[error("environment variable {name}: {message}")]
    Variable { name: String, message: String },
    /// A value is out of range, or values contradict each other.
    #[error("setting {key}: {message}")]
    InvalidSetting {
        /// The setting's dotted path.
        key: String,
        message: String,
    },
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        Kind::Invalid
    }
}

/// A configuration, with the warnings to log once logging is set up.
#[derive(Debug, Clone, Default)]
pub struct LoadedConfig {
    pub config: Config,
    /// Warnings about ignored keys.
    pub warnings: Vec<String>,
    /// The origin of each explicitly set value, by key.
    pub origins: BTreeMap<String, String>,
}

impl LoadedConfig {
    fn new(config: Config, warnings: Vec<String>, origins: Origins) -> Self {
        let origins = origins.into_iter().map(|(key, origin)| (key, origin.to_string())).collect_tree();
        Self { config, warnings, origins }
    }

    /// Formats all settings except tenant overrides as YAML, annotated with their origins.
    pub fn to_yaml(&self) -> String {
        self.config.to_yaml_with(&self.origins)
    }
}

/// Where values were set, by their key.
type Origins = BTreeMap<String, SettingOrigin>;

/// Where a value was set.
enum SettingOrigin {
    File { path: PathBuf, line: u64 },
    Variable,
    Flag,
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Variable => f.write_str("environment variable"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

impl SettingOrigin {
    /// Builds an error that points at this origin.
    fn error(&self, key: &str, message: String) -> Error {
        match self {
            Self::File { path, line } => {
                Error::File { path: path.clone(), message: format!("line {line}: {key}: {message}") }
            }
            Self::Variable => Error::Variable { name: variable_name(key), message },
            Self::Flag => Error::Flag { flag: flag_name(key), message },
        }
    }
}

impl Config {
    /// Reads `file` if given, applies environment variables and `flags` (dotted key, value), fills in derived defaults
    /// and validates the result.
    pub fn load(
        file: Option<&Path>,
        variables: Variables<'_>,
        flags: &[(String, String)],
    ) -> Result<LoadedConfig, Error> {
        Self::default().load_over(storage::Adoption::default(), file, variables, flags)
    }

    /// Like [`Config::load`], with `self` as the defaults.
    pub fn load_over(
        self,
        adoption: storage::Adoption,
        file: Option<&Path>,
        variables: Variables<'_>,
        flags: &[(String, String)],
    ) -> Result<LoadedConfig, Error> {
        let (mut config, mut warnings, mut origins) = (self, Vec::new(), Origins::new());
        let file_error = |path: &Path, message| Error::File { path: path.to_owned(), message };
        let (mut rest_of_file, mut scraping, mut storage) = (None, None, storage::Storage::default());
        if let Some(path) = file {
            let text = std::fs::File::open(path).and_then(crate::yaml::read_text);
            let text = text.map_err(|source| Error::Read { path: path.to_owned(), source })?;
            let parsed = file::read(&text, config, variables);
            let explain = |message| crate::yaml::with_false_space(&text, message) + syntax::other_kind_of_file(&text);
            let parsed = parsed.map_err(|message| file_error(path, explain(message)))?;
            (config, warnings, scraping) = (parsed.config, parsed.warnings, Some(parsed.scraping));
            config.resolve_paths(path);
            (rest_of_file, storage) = (Some((path, parsed.overrides, parsed.lines)), parsed.storage);
        }
        let Limits { retention, retention_1h, retention_rules, retention_size, rollups, .. } = config.limits.clone();
        let found = keys_of(&mut config).into_iter().filter_map(|key| Some((variables(&variable_name(&key))?, key)));
        let found: Vec<_> = found.map(|(text, key)| (SettingOrigin::Variable, key, text)).collect();
        let flags = flags.iter().map(|(key, text)| (SettingOrigin::Flag, key.clone(), text.clone()));
        for (origin, key, text) in found.into_iter().chain(flags) {
            config.set(&key, &text).map_err(|message| origin.error(&key, message))?;
            origins.insert(key, origin);
        }
        if let Some((path, overrides, mut lines)) = rest_of_file {
            storage.widen_window(&mut config.limits, &origins, &mut lines).map_err(|e| file_error(path, e))?;
            // A flag must not begin to expire the samples of tenants for which the file keeps them.
            let inherited =
                Limits { retention, retention_1h, retention_rules, retention_size, rollups, ..config.limits.clone() };
            file::apply_overrides(overrides, &inherited, &mut config, &mut lines).map_err(|e| file_error(path, e))?;
            for (key, origin) in origins.iter().filter(|_| inherited != config.limits) {
                warnings
                    .extend(config.check_retention_flag(key, &lines).map_err(|message| origin.error(key, message))?);
            }
            for (key, line) in lines {
                origins.entry(key).or_insert_with(|| SettingOrigin::File { path: path.to_owned(), line });
            }
        }
        warnings.extend(storage.apply(&mut config, &origins, adoption));
        let with_origin = |error| match error {
            Error::InvalidSetting { key, message } if origins.contains_key(&key) => origins[&key].error(&key, message),
            other => other,
        };
        warnings.extend(new_directory_warning("bucket", &config.bucket));
        config.reject_tildes().map_err(with_origin)?;
        config.fill_defaults().and_then(|()| config.validate()).map_err(with_origin)?;
        if let Some((path, mut raw)) = file.zip(scraping) {
            raw.global.adopt(adoption);
            if config.read_only {
                raw.note_variables(path, &config.scrape_tenant, variables);
                return Ok(LoadedConfig::new(config, warnings, origins));
            }
            let (jobs, job_warnings) = raw.load(path, &config.scrape_tenant, variables)?;
            config.scraping = jobs;
            warnings.extend(job_warnings);
        }
        Ok(LoadedConfig::new(config, warnings, origins))
    }

    /// Warns of the tenants in `overrides` that the flag or variable `key` does not reach. Fails if samples of one of
    /// them expire, because the flag may have been meant to keep them.
    fn check_retention_flag(&self, key: &str, file_lines: &BTreeMap<String, u64>) -> Result<Option<String>, String> {
        let is_retention = |limit: &&str| limit.starts_with("retention") || *limit == "rollups";
        let Some(limit) = key.strip_prefix("limits.").filter(is_retention) else { return Ok(None) };
        let lacks_limit = |tenant: &&TenantId| !file_lines.contains_key(&format!("overrides.{tenant}.{limit}"));
        let tenants = || self.overrides.keys().filter(lacks_limit);
        let names = tenants().map(TenantId::as_str).collect::<Vec<_>>().join(", ");
        let message =
            format!("overrides inherit {key} only from the file, so set it there, or for these tenants: {names}");
        if limit != "rollups" && tenants().any(|tenant| self.limits_of(tenant).has_retention()) {
            return Err(message);
        }
        Ok((!names.is_empty()).then_some(message))
    }

    /// The limits of one tenant.
    pub fn limits_of(&self, tenant: &TenantId) -> &Limits {
        self.overrides.get(tenant).unwrap_or(&self.limits)
    }

    /// Sets one setting by its dotted key. The error describes the expected value or suggests the closest key.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        set_in(self, key, text)
    }

    /// Formats all settings except tenant overrides as YAML.
    pub fn to_yaml(&self) -> String {
        self.to_yaml_with(&BTreeMap::new())
    }

    fn to_yaml_with(&self, origins: &BTreeMap<String, String>) -> String {
        let mut yaml = String::new();
        let mut current_section = String::new();
        self.clone().visit("", &mut |setting| {
            let (section, name) = setting.key.split_once('.').unwrap_or(("", &setting.key));
            if section != current_section {
                current_section = section.to_owned();
                yaml.push_str(&format!("{section}:\n"));
            }
            let indent = if section.is_empty() { "" } else { "  " };
            let origin = origins.get(&setting.key).map_or_else(String::new, |origin| format!(" # {origin}"));
            // Read back as a configuration, an explicit 0s would keep rules from waiting for the senders.
            if setting.key == "rule_query_offset" && origin.is_empty() && self.rule_query_offset.is_zero() {
                yaml.push_str("# ");
            }
            yaml.push_str(&format!("{indent}{name}: {}{origin}\n", file::scalar(&setting.value.show())));
        });
        yaml
    }

    /// Returns all settings except tenant overrides, by flag name.
    pub fn to_flags(&self) -> BTreeMap<String, String> {
        let mut flags = BTreeMap::new();
        self.clone().visit("", &mut |setting| {
            flags.insert(flag_name(&setting.key), setting.value.show());
        });
        flags
    }

    /// The bucket of a new cluster that is told none. A bucket that has moved out of a lost data directory counts, so
    /// that a node which starts there again does not ignore its cluster's history.
    pub fn default_bucket(&self) -> Result<String, Error> {
        let dir = self.data_dir.join(DEFAULT_BUCKET);
        let inside = bucket_url(&format!("file://{}", dir.display()))?;
        let is_in_use = |url: &String| Path::new(url.trim_start_matches("file://")).join("_metrolith").exists();
        Ok(bucket_beside(&inside).filter(|url| !dir.exists() && is_in_use(url)).unwrap_or(inside))
    }

    /// Fills in the defaults that depend on other settings or on the host.
    fn fill_defaults(&mut self) -> Result<(), Error> {
        self.apply_read_only()?;
        if self.bucket.is_empty() && self.join.is_empty() {
            self.bucket = self.default_bucket()?;
        }
        self.bucket = bucket_url(&self.bucket)?;
        let peers = self.join.split([',', value::LIST_SEPARATOR]).map(str::trim).filter(|peer| !peer.is_empty());
        self.join =
            peers.map(|peer| peer.trim_start_matches("http://").trim_end_matches('/')).collect::<Vec<_>>().join(",");
        // Kubernetes gives a pod's address without brackets.
        if let Some((host, port)) = self.grpc_advertise.rsplit_once(':')
            && host.parse::<std::net::Ipv6Addr>().is_ok()
        {
            self.grpc_advertise = format!("[{host}]:{port}");
        }
        if self.node_name.is_empty() {
            self.node_name = hostname();
        }
        Ok(())
    }
}

/// The name of the default bucket in the data directory.
const DEFAULT_BUCKET: &str = "bucket";

/// Where a default bucket moves when its cluster grows: from `file://DIR/bucket` to `file://DIR-bucket`.
pub fn bucket_beside(url: &str) -> Option<String> {
    let dir = Path::new(url.strip_prefix("file://")?);
    let data_dir = dir.parent().filter(|data_dir| dir.ends_with(DEFAULT_BUCKET) && data_dir.file_name().is_some())?;
    Some(format!("file://{}-{DEFAULT_BUCKET}", data_dir.display()))
}

/// Converts a bucket directory to an absolute `file://` URL; other values are returned unchanged.
pub fn bucket_url(bucket: &str) -> Result<String, Error> {
    let directory = match bucket.split_once("://") {
        None => paths::is_directory(bucket).then(|| PathBuf::from(bucket)),
        Some(("file", path)) => Some(PathBuf::from(path)).filter(|path| path.is_relative() && path != Path::new("")),
        Some(_) => None,
    };
    let Some(path) = directory else { return Ok(bucket.to_owned()) };
    let path = std::path::absolute(&path).map_err(|source| Error::Read { path, source })?;
    Ok(format!("file://{}", path.display()))
}

/// The flag of a dotted key: `query.max_samples` is `--query-max-samples`.
pub fn flag_name(key: &str) -> String {
    key.replace(['.', '_'], "-")
}

/// All dotted keys of a section.
fn keys_of(section: &mut impl SettingsSection) -> Vec<String> {
    let mut keys = Vec::new();
    section.visit("", &mut |setting| keys.push(setting.key));
    keys
}

/// The values of all settings of a section, by key.
fn values_of(section: &mut impl SettingsSection) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    section.visit("", &mut |setting| {
        values.insert(setting.key, setting.value.show());
    });
    values
}

impl Limits {
    /// Each limit by name, written as in a configuration file.
    pub fn values(&self) -> BTreeMap<String, String> {
        values_of(&mut self.clone())
    }
}

fn set_in(section: &mut impl SettingsSection, key: &str, text: &str) -> Result<(), String> {
    let mut outcome = None;
    section.visit("", &mut |setting: Setting<'_>| {
        if setting.key == key {
            outcome = Some(setting.value.set(text));
        }
    });
    outcome.unwrap_or_else(|| Err(unknown_key_message(key, &keys_of(section))))
}

/// Builds the message for an unknown key, suggesting a similar known key if there is one.
pub fn unknown_key_message<S: AsRef<str>>(key: &str, known: &[S]) -> String {
    match closest(key, known) {
        Some(name) => format!("unknown key {key:?}, did you mean {name:?}?"),
        None => format!("unknown key {key:?}"),
    }
}

/// The known name that `key` most resembles, unless it resembles none.
pub fn closest<'a, S: AsRef<str>>(key: &str, known: &'a [S]) -> Option<&'a str> {
    let similarity = |name: &str| {
        let key_score = strsim::normalized_damerau_levenshtein(key, name);
        // Compare the parts after the last dot too, to recognise a key in the wrong section.
        let component_score = strsim::normalized_damerau_levenshtein(last_component(key), last_component(name)) * 0.9;
        // A known key with a further word, as in `retention_period`, ranks below a slip of one letter.
        let is_extended = last_component(key).rsplit_once('_').is_some_and(|(stem, _)| stem == last_component(name));
        key_score.max(component_score).max(if is_extended { 0.8 } else { 0.0 })
    };
    let best = known.iter().map(|name| (similarity(name.as_ref()), name.as_ref())).max_by(|a, b| a.0.total_cmp(&b.0));
    best.filter(|(score, _)| *score >= 0.55).map(|(_, name)| name)
}

fn last_component(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

fn check_bounds(section: &mut impl SettingsSection, prefix: &str) -> Result<(), Error> {
    let mut first_error = None;
    section.visit(prefix, &mut |setting| {
        if let (false, Some((min, max)), None) = (setting.is_in_range, &setting.bound, &first_error) {
            let message = format!("must be from {min} to {max}, is {}", setting.value.show());
            first_error = Some(Error::InvalidSetting { key: setting.key, message });
        }
    });
    first_error.map_or(Ok(()), Err)
}

#[cfg(test)]
mod misspelling_tests;
#[cfg(test)]
mod tests;
