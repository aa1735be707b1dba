//! Service discovery: finds groups of labelled targets in lists, files, HTTP, DNS, Kubernetes, Consul, Docker,
//! Swarm, EC2 and a Prometheus.
//!
//! *Terms:* a *source* is one entry of a `*_sd_configs` list. Its *parts* answer and fail separately: files, DNS names,
//! namespaces, services.
//!
//! *Invariants:*
//! - A part that fails, or does not fit into memory, keeps its last targets.
//! - Labels have the names that Prometheus gives them, except [`ZONE_LABEL`].
//! - Equal sources share one task, which runs only while somebody subscribes. A static list needs none.
//!
//! *Not here:* relabelling targets (`relabel`), which node runs a source and what to do with a target (the caller).

mod consul;
mod dns;
mod docker;
mod ec2;
mod file;
mod http;
pub mod kubernetes;
mod list;
mod prometheus;
mod shared;
mod source;
mod swarm;
mod target;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use prometheus_client::registry::Registry;

pub use consul::token_of as consul_token_of;
pub use file::check_files;
use metrolith_config::discovery::SourceConfig;
use metrolith_env::memory::Memory;
use shared::{SharedTasks, Subscription};
pub use source::SourceState;
use source::{Metrics, Publisher};
pub use target::{ADDRESS_LABEL, TargetGroup, ZONE_LABEL, take_zone};

/// The pause after a source could not start, as when a certificate is missing.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

/// A running source.
pub type Source = Subscription<SourceState>;

/// The sources of one node.
#[derive(Clone, Default, metrolith_macros::SendSync)]
pub struct Discovery {
    sources: Arc<SharedTasks<SourceConfig, SourceState>>,
    watches: Arc<kubernetes::Watches>,
    metrics: Metrics,
    memory: Memory,
}

impl Discovery {
    pub fn register(registry: &mut Registry) -> Self {
        Self { metrics: Metrics::register(registry), ..Self::default() }
    }

    pub fn within(self, memory: &Memory) -> Self {
        Self { memory: memory.clone(), ..self }
    }

    pub fn register_prometheus_names(&self, registry: &mut Registry) {
        self.metrics.register_prometheus_names(registry);
    }

    /// Starts a source, unless an equal one runs. To keep its targets across a reload, subscribe before dropping it.
    pub fn subscribe(&self, config: &SourceConfig) -> Source {
        if let SourceConfig::Static(lists) = config {
            return Source::constant(SourceState {
                groups: list::groups(lists, None),
                is_complete: true,
                ..SourceState::default()
            });
        }
        self.sources.subscribe(config, |state| {
            run(config.clone(), Arc::clone(&self.watches), Publisher::new(config, state, &self.metrics, &self.memory))
                .boxed()
        })
    }
}

async fn run(config: SourceConfig, watches: Arc<kubernetes::Watches>, publisher: Publisher) {
    loop {
        let source = match &config {
            SourceConfig::Static(_) => return,
            SourceConfig::File(config) => file::run(config, &publisher).boxed(),
            SourceConfig::Http(config) => http::run(config, &publisher).boxed(),
            SourceConfig::Dns(config) => dns::run(config, &publisher).boxed(),
            SourceConfig::Kubernetes(config) => kubernetes::run(config, &watches, &publisher).boxed(),
            SourceConfig::Consul(config) => consul::run(config, &publisher).boxed(),
            SourceConfig::Docker(config) => docker::run(config, &publisher).boxed(),
            SourceConfig::Ec2(config) => ec2::run(config, &publisher).boxed(),
            SourceConfig::Swarm(config) => swarm::run(config, &publisher).boxed(),
            SourceConfig::Prometheus(config) => prometheus::run(config, &publisher).boxed(),
        };
        let Err(reason) = source.await;
        publisher.fail(reason);
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}
