//! Builds this node's Alertmanager.
//!
//! *Not here:* what it does (`alerting::alertmanager`), the order of stopping (`node`).

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::task::JoinSet;

use super::components::Components;
use metrolith_alerting::alertmanager::dispatch::{self, Context, Dispatcher};
use metrolith_alerting::alertmanager::service::{self, Service};
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_env::disk::{Disk, SystemDisk};
use metrolith_env::work::SpawnBoxed;
use metrolith_rules::alertmanager::receivers::{NetworkSender, Sender};

pub(super) fn network_and_disk() -> (Arc<dyn Sender>, Arc<dyn Disk>) {
    (Arc::new(NetworkSender), Arc::new(SystemDisk))
}

/// A node that could notify nobody must not report ready.
pub(super) async fn check_file(dispatcher: Option<&Dispatcher>) -> Result<(), metrolith_config::Error> {
    let Some(dispatcher) = dispatcher else { return Ok(()) };
    let checked = dispatcher.service.check_start().await;
    checked.map_err(|e| metrolith_config::Error::InvalidSetting {
        key: "alertmanager.config_file".into(),
        message: e.message,
    })
}

impl Components {
    /// Returns `None` unless the setting `alertmanager` turns it on.
    pub(crate) fn start_alertmanager(
        &self,
        ruler: &RulerContext,
        (sender, disk): (Arc<dyn Sender>, Arc<dyn Disk>),
        registry: &mut Registry,
        tasks: &mut JoinSet<()>,
    ) -> Option<Arc<Dispatcher>> {
        let (me, config, client) = (self.me.node(), self.config.clone(), ruler.client.clone());
        if !config.alertmanager.is_on() {
            tasks.spawn_boxed(dispatch::stay_withdrawn(client, me));
            return None;
        }
        let service = Service::new(me, client, config.clone(), service::Metrics::register(registry));
        tasks.spawn_boxed(Arc::clone(&service).run());
        let metrics = dispatch::Metrics::register(registry);
        let dispatcher = Dispatcher::new(Context::new(me, config, ruler, service, sender, metrics));
        tasks.spawn_boxed(Arc::clone(&dispatcher).run(disk));
        Some(dispatcher)
    }
}
