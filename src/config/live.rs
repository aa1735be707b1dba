//! The configuration of a running node, parts of which can be reloaded.
//!
//! *Invariants:* a reload is atomic. A setting that needs a restart keeps its startup value.
//!
//! *Terms:*
//! - *effective configuration*: the startup configuration with all reloads applied.
//!
//! *Flow:*
//! 1. [`LiveConfig::prepare_reload`] loads and validates the configuration.
//! 2. [`Reload::apply`] swaps in limits, overrides, rule files, the log level and the slow query threshold.
//!
//! *Not here:* triggering a reload (`alerting::source`), files and flags (`config`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

use super::{Config, Error, Limits, Loaded, LogLevel, values_of};
use crate::model::TenantId;

/// Loads the configuration in the same way as at startup.
pub type Source = Box<dyn Fn() -> Result<Loaded, Error> + Send + Sync>;

/// Applies a new log level.
pub type SetLogLevel = Box<dyn Fn(&LogLevel) + Send + Sync>;

/// A shared handle to the configuration. Dereferences to the startup configuration.
#[derive(Clone)]
pub struct LiveConfig(Arc<Inner>);

struct Inner {
    started: Config,
    now: ArcSwap<InForce>,
    source: Source,
    set_log_level: SetLogLevel,
}

struct InForce {
    loaded: Loaded,
    limits: Arc<Limits>,
    overrides: BTreeMap<TenantId, Arc<Limits>>,
}

/// A reloaded and validated configuration that has not been applied yet.
pub struct Reload {
    live: LiveConfig,
    loaded: Loaded,
}

impl LiveConfig {
    /// Wraps the startup configuration.
    pub fn new(loaded: Loaded, source: Source, set_log_level: SetLogLevel) -> Self {
        let (started, now) = (loaded.config.clone(), ArcSwap::from_pointee(InForce::of(loaded)));
        Self(Arc::new(Inner { started, now, source, set_log_level }))
    }

    /// The limits of one tenant.
    pub fn limits_of(&self, tenant: &TenantId) -> Arc<Limits> {
        let now = self.0.now.load();
        Arc::clone(now.overrides.get(tenant).unwrap_or(&now.limits))
    }

    /// Whether samples of any tenant expire.
    pub fn has_retention(&self) -> bool {
        let now = self.0.now.load();
        std::iter::once(&now.limits).chain(now.overrides.values()).any(|limits| limits.retention_ms().is_some())
    }

    /// The duration above which a query is logged; zero disables the log.
    pub fn slow_log_threshold(&self) -> Duration {
        self.0.now.load().loaded.config.query.slow_log_threshold
    }

    /// Formats the effective settings as YAML, annotated with their origins.
    pub fn to_yaml(&self) -> String {
        self.0.now.load().loaded.to_yaml()
    }

    /// Like [`Self::to_yaml`], plus the tenant limits that differ from `limits`.
    pub fn to_yaml_with_overrides(&self) -> String {
        let now = self.0.now.load();
        let (mut yaml, default) = (now.loaded.to_yaml(), values_of(&mut (*now.limits).clone()));
        for (at, (tenant, limits)) in now.overrides.iter().enumerate() {
            yaml.push_str(if at == 0 { "overrides:\n" } else { "" });
            yaml.push_str(&format!("  {tenant}:\n"));
            for (name, value) in
                values_of(&mut (**limits).clone()).iter().filter(|(name, value)| default.get(*name) != Some(*value))
            {
                yaml.push_str(&format!("    {name}: {value}\n"));
            }
        }
        yaml
    }

    /// Returns the effective settings by flag name.
    pub fn to_flags(&self) -> BTreeMap<String, String> {
        self.0.now.load().loaded.config.to_flags()
    }

    /// Reads file, variables and flags again.
    pub fn read_again(&self) -> Result<Reload, Error> {
        Ok(Reload { live: self.clone(), loaded: (self.0.source)()? })
    }
}

impl Deref for LiveConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.0.started
    }
}

impl From<Loaded> for LiveConfig {
    /// A fixed configuration that reloads do not change.
    fn from(loaded: Loaded) -> Self {
        let again = loaded.clone();
        Self::new(loaded, Box::new(move || Ok(again.clone())), Box::new(|_| {}))
    }
}

impl From<Config> for LiveConfig {
    /// A fixed configuration that reloads do not change.
    fn from(config: Config) -> Self {
        Loaded { config, ..Loaded::default() }.into()
    }
}

impl Default for LiveConfig {
    fn default() -> Self {
        Config::default().into()
    }
}

impl InForce {
    fn of(loaded: Loaded) -> Self {
        let Config { limits, overrides, .. } = &loaded.config;
        let overrides = overrides.iter().map(|(tenant, limits)| (tenant.clone(), Arc::new(limits.clone()))).collect();
        Self { limits: Arc::new(limits.clone()), overrides, loaded }
    }
}

impl Reload {
    /// The newly loaded configuration.
    pub fn config(&self) -> &Config {
        &self.loaded.config
    }

    /// Applies the reload, logging which settings changed and which need a restart.
    pub fn apply(self) {
        let Self { live: LiveConfig(inner), loaded } = self;
        for warning in &loaded.warnings {
            tracing::warn!("configuration: {warning}");
        }
        let before = inner.now.load_full();
        let (old, new) = (&before.loaded.config, &loaded.config);
        let mut kept = old.clone();
        // A reload changes these, and nothing else.
        (kept.limits, kept.overrides) = (new.limits.clone(), new.overrides.clone());
        kept.rule_files = new.rule_files.clone();
        (kept.log.level, kept.query.slow_log_threshold) = (new.log.level.clone(), new.query.slow_log_threshold);
        let (from, to, mut wanted) =
            (values_of(&mut old.clone()), values_of(&mut kept.clone()), values_of(&mut new.clone()));
        for (setting, to) in to.iter().filter(|(setting, to)| from.get(*setting) != Some(*to)) {
            tracing::info!(setting, from = from.get(setting), to, "a setting has changed");
        }
        let tenants: BTreeSet<&TenantId> = old.overrides.keys().chain(new.overrides.keys()).collect();
        for tenant in tenants.into_iter().filter(|tenant| old.limits_of(tenant) != new.limits_of(tenant)) {
            tracing::info!(%tenant, "the limits of a tenant have changed");
        }
        wanted.retain(|setting, value| to.get(setting) != Some(value));
        let besides = [
            ("alerting", old.alerting != new.alerting),
            ("external_labels", old.external_labels != new.external_labels),
        ];
        let besides = besides.into_iter().filter(|(_, is_new)| *is_new).map(|(name, _)| name);
        let waiting: Vec<&str> = wanted.keys().map(String::as_str).chain(besides).collect();
        if !waiting.is_empty() {
            let settings = waiting.join(", ");
            tracing::warn!(settings, "these changed settings only take effect once this node is restarted");
        }
        (inner.set_log_level)(&kept.log.level);
        let mut places = loaded.places.clone();
        for key in wanted.keys() {
            match before.loaded.places.get(key) {
                Some(place) => places.insert(key.clone(), place.clone()),
                None => places.remove(key),
            };
        }
        inner.now.store(Arc::new(InForce::of(Loaded { config: kept, places, ..loaded })));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::config::ByteSize;

    #[test]
    fn a_reload_changes_limits_and_logging_and_leaves_the_rest_for_a_restart() {
        let (levels, tenant) = (Arc::new(Mutex::new(Vec::new())), TenantId::new("a").unwrap());
        let mut next = Config::default();
        next.limits.max_label_value_length = 77;
        next.overrides.insert(tenant.clone(), Limits { max_label_value_length: 99, ..Limits::default() });
        next.query.slow_log_threshold = Duration::from_secs(1);
        next.query.max_bytes = ByteSize::mib(1);
        let (source, told) = (next.clone(), Arc::clone(&levels));
        let live = LiveConfig::new(
            Loaded::default(),
            Box::new(move || Ok(Loaded { config: source.clone(), ..Loaded::default() })),
            Box::new(move |level| told.lock().unwrap().push(level.clone())),
        );
        let length = |tenant: &TenantId| live.limits_of(tenant).max_label_value_length;
        let reload = live.read_again().unwrap();
        assert_eq!(length(&tenant), 2048, "it is not applied yet");
        reload.apply();
        assert_eq!([length(&tenant), length(&TenantId::anonymous())], [99, 77]);
        assert_eq!((live.slow_log_threshold(), levels.lock().unwrap().len()), (Duration::from_secs(1), 1));
        assert!(live.to_yaml().contains("max_label_value_length: 77") && live.to_yaml().contains("max_bytes: 1GiB"));
        assert_eq!(live.query.max_bytes, ByteSize::gib(1));
    }
}
