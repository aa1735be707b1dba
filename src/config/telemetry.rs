//! The process's own logs and metrics.
//!
//! *Invariants:*
//! - Metrolith's metrics start with `metrolith_`. Modules register plain names and the root registry adds the prefix.
//! - Process metrics (`process_*`) and metrics that copy other programs' names have no such prefix.
//! - No metric is global: a module registers its metrics in the registry it is given and keeps the handles.
//!
//! *Terms:*
//! - *exposition*: a text format for metrics, Prometheus or OpenMetrics.
//!
//! *Flow:*
//! 1. [`init_logs`] installs the log subscriber.
//! 2. Modules register their metrics in a [`RootRegistry`].
//! 3. [`RootRegistry::finish`] returns [`Metrics`], which is encoded on each scrape.
//!
//! *Not here:* the HTTP route (`api`), the metrics of each module (its `Metrics`).

pub mod add;
pub mod exposition;
mod logfmt;
mod process;
pub mod resident;
mod targets;
pub mod upstream;

use std::sync::Arc;

use prometheus_client::encoding::prometheus_protobuf::{
    self,
    prometheus_data_model::{LabelPair, MetricFamily},
};
use prometheus_client::registry::Registry;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, reload};

use crate::{LogFormat, LogLevel};
pub use exposition::Exposition;
use metrolith_model::TenantId;
use metrolith_model::error::{HasKind, Kind};
pub use process::ProcessUsage;

/// The label of per-tenant metrics.
const TENANT: &str = "tenant";

/// Why telemetry could not be set up or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another log subscriber is already installed.
    #[error("installing the log subscriber")]
    AlreadyInstalled(#[source] tracing_subscriber::util::TryInitError),
    /// A metric could not be written.
    #[error("writing metrics")]
    Encode(#[source] std::fmt::Error),
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        Kind::Internal
    }
}

/// Default levels for libraries that are verbose at `info`; a directive for the same target in `log.level` overrides
/// them. Some openraft modules are off because they log an error whenever a group stops, or loses its leader during a
/// membership change. They also return each failure to the caller, which retries it or logs it. So does kube.
const LIBRARY_LOG_LEVELS: &str = "openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
                     kube_client::client::builder=off,\
                     object_store=warn,foyer=warn,foyer_storage=warn,foyer_memory=warn";

/// A handle for changing the log level at run time.
#[derive(Clone)]
pub struct LogFilter(reload::Handle<EnvFilter, tracing_subscriber::Registry>);

impl LogFilter {
    pub fn set(&self, level: &LogLevel) {
        if let Err(e) = self.0.reload(filter_of(level)) {
            tracing::error!(error = %e, "cannot change the log level");
        }
    }
}

fn filter_of(level: &LogLevel) -> EnvFilter {
    // The audit log stays on at any level, unless a directive names it.
    EnvFilter::new(format!("{LIBRARY_LOG_LEVELS},metrolith::audit=info,{}", targets::with_crates(level.directives())))
}

/// Sends `tracing` events to standard error in the configured format. Call it once per process.
pub fn init_logs(log: &crate::Log) -> Result<LogFilter, Error> {
    let (filter, handle) = reload::Layer::new(filter_of(&log.level));
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let root = tracing_subscriber::registry().with(filter);
    match log.format {
        LogFormat::Logfmt => root.with(lines.event_format(logfmt::Logfmt).fmt_fields(logfmt::LogfmtFields)).try_init(),
        LogFormat::Json => root.with(lines.json().flatten_event(true).map_event_format(targets::PublicJson)).try_init(),
    }
    .map_err(Error::AlreadyInstalled)?;
    Ok(LogFilter(handle))
}

/// The registry of all metrics during startup; [`RootRegistry::finish`] makes it readable.
pub struct RootRegistry(Registry);

impl RootRegistry {
    /// Creates a registry that contains the process metrics.
    pub fn new() -> Self {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(process::ProcessCollector));
        Self(registry)
    }

    /// The registry for module metrics; it adds the `metrolith_` prefix.
    pub fn modules(&mut self) -> &mut Registry {
        self.0.sub_registry_with_prefix("metrolith")
    }

    /// The registry for metrics that keep other programs' names, for compatibility with dashboards.
    pub fn unprefixed(&mut self) -> &mut Registry {
        &mut self.0
    }

    /// Everything registered so far, ready to be shared and read.
    pub fn finish(self) -> Metrics {
        Metrics(Arc::new(self.0))
    }
}

impl Default for RootRegistry {
    fn default() -> Self {
        Self::new()
    }
}

/// All metrics of the process.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<Registry>);

impl Metrics {
    /// All metrics as protobuf messages.
    pub fn families(&self) -> Result<Vec<MetricFamily>, Error> {
        prometheus_protobuf::encode(&self.0).map_err(Error::Encode)
    }

    /// Like [`Self::families`], without the metrics about other tenants.
    pub fn families_for(&self, tenant: &TenantId) -> Result<Vec<MetricFamily>, Error> {
        let mut families = self.families()?;
        for family in &mut families {
            let is_other = |label: &LabelPair| label.name == TENANT && label.value != tenant.as_str();
            family.metric.retain(|metric| !metric.label.iter().any(is_other));
        }
        Ok(families)
    }

    /// All metrics as text.
    pub fn encode(&self, exposition: Exposition) -> Result<String, Error> {
        let mut text = String::with_capacity(64 << 10);
        prometheus_client::encoding::text::encode(&mut text, &self.0).map_err(Error::Encode)?;
        Ok(match exposition {
            Exposition::OpenMetrics => text,
            Exposition::Prometheus => exposition::to_prometheus(&text),
        })
    }

    /// All metrics as OpenMetrics text, except those about other tenants.
    pub fn encode_for(&self, tenant: &TenantId) -> Result<String, Error> {
        Ok(exposition::filter_by_label(&self.encode(Exposition::OpenMetrics)?, TENANT, &[tenant.as_str()]))
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    #[test]
    fn errors_that_openraft_returns_to_its_caller_are_not_logged() {
        let subscriber = tracing_subscriber::registry().with(filter_of(&LogLevel::default()));
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(target: "openraft::raft::api::management", tracing::Level::ERROR));
            assert!(!tracing::enabled!(target: "openraft::raft::raft_inner", tracing::Level::ERROR));
            assert!(tracing::enabled!(target: "openraft::core::raft_core", tracing::Level::ERROR));
        });
    }

    #[test]
    fn module_metrics_are_prefixed_and_process_metrics_are_not() {
        let mut root = RootRegistry::new();
        let written = Counter::<u64>::default();
        root.modules().register("samples_written", "Samples written", written.clone());
        written.inc_by(3);
        let metrics = root.finish();
        let text = metrics.encode(Exposition::Prometheus).unwrap();
        assert!(text.contains("# TYPE metrolith_samples_written_total counter\nmetrolith_samples_written_total 3\n"));
        for name in [
            "process_resident_memory_bytes",
            "process_cpu_seconds_total",
            "process_open_fds",
            "process_start_time_seconds",
            "metrolith_memory_allocated_bytes",
            "metrolith_build_info{version=",
        ] {
            assert!(text.lines().any(|l| l.starts_with(name)), "{name} in\n{text}");
        }
        assert!(metrics.encode(Exposition::OpenMetrics).unwrap().ends_with("# EOF\n"));
    }
}
