//! The service's parts, its reads, and its background task.
//!
//! *Not here:* its changes (`intake`, `silences`, `configs`, `expiry`).

use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use tokio::sync::{Semaphore, watch};

use super::compiled::CompiledCache;
use super::majority::Majority;
use super::metrics::Metrics;
use super::overlay::Overlay;
use super::rates::Rates;
use crate::alertmanager::state::{StateHandle, StoredConfig, TenantState};
use crate::replicated::client::Client;
use metrolith_config::LiveConfig;
use metrolith_env::work::offload;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{NodeId, TenantId};

/// How many bytes of alerts a node proposes at a time. Pulses and the decisions of rules queue behind them.
pub(super) const MAX_PROPOSED_BYTES: usize = 1 << 20;
/// How many uploaded configurations are validated at a time. Each may take seconds and much memory.
const MAX_UPLOADS: usize = 2;

#[derive(metrolith_macros::SendSync)]
pub struct Service {
    pub(super) me: NodeId,
    pub(super) settings: LiveConfig,
    pub(super) metrics: Metrics,
    pub(super) majority: Majority,
    pub(super) overlay: Overlay,
    pub(super) compiled: CompiledCache,
    pub(super) rates: Rates,
    /// Set by the dispatcher until it has committed what it sent without a majority.
    pub has_unrecorded_notifications: watch::Sender<bool>,
    pub(super) proposed_bytes: Semaphore,
    pub(super) uploads: Arc<Semaphore>,
    pub(super) file: parking_lot::Mutex<LocalFile>,
    /// Held from reading the file to proposing it, so that an older text cannot overtake a newer one.
    pub(super) loading_file: tokio::sync::Mutex<()>,
}

/// The file with its templates, `None` if the node has none, or why it cannot be read.
pub(super) type Reading = Result<Option<Arc<StoredConfig>>, String>;

/// What became of this node's `config_file`.
#[derive(Default)]
pub(super) struct LocalFile {
    pub last_judged: Option<Reading>,
    pub last_valid: Option<Arc<StoredConfig>>,
    pub rejection: Option<String>,
}

impl Service {
    pub fn new(me: NodeId, client: Client, settings: LiveConfig, metrics: Metrics) -> Arc<Self> {
        Arc::new(Self {
            me,
            settings,
            overlay: Overlay::new(client.state.alertmanager.clone(), metrics.held.clone()),
            metrics,
            majority: Majority::new(client),
            compiled: CompiledCache::default(),
            rates: Rates::default(),
            has_unrecorded_notifications: watch::Sender::new(false),
            proposed_bytes: Semaphore::new(MAX_PROPOSED_BYTES),
            uploads: Arc::new(Semaphore::new(MAX_UPLOADS)),
            file: parking_lot::Mutex::default(),
            loading_file: tokio::sync::Mutex::default(),
        })
    }

    /// Runs until dropped, which is safe at any point.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>) {
        join_all([self.follow_file().boxed(), self.rejoin().boxed(), self.expire().boxed()]).await;
    }

    pub(crate) fn client(&self) -> &Client {
        &self.majority.client
    }

    pub(super) fn state(&self) -> &StateHandle {
        &self.client().state.alertmanager
    }

    /// Cluster time, or the machine's on a node that has started alone.
    pub fn now_ms(&self) -> i64 {
        self.client().meta.clock.now_ms()
    }

    /// False while this node is cut off.
    pub fn has_majority(&self) -> bool {
        !self.majority.is_lost()
    }

    /// Like [`Self::view`], after waiting for all acknowledged changes if there is a majority.
    pub async fn read(&self, tenant: &TenantId) -> Result<Arc<TenantState>, Error> {
        self.majority.catch_up_if_possible().await;
        Ok(self.view(tenant))
    }

    /// A snapshot of the local replica, with the alerts that this node holds.
    pub fn view(&self, tenant: &TenantId) -> Arc<TenantState> {
        self.overlay.view(tenant)
    }

    /// The tenants whose view is not empty, in order.
    pub(crate) fn tenants(&self) -> Vec<TenantId> {
        let mut tenants = [self.overlay.tenants(), self.state().tenants()].concat();
        tenants.cold_sort();
        tenants.dedup();
        tenants
    }

    /// Charges the tenant's rate limit with `alerts`, or with a change that is as large.
    pub(super) fn admit(&self, tenant: &TenantId, alerts: usize) -> Result<(), Error> {
        let per_second = self.settings.limits_of(tenant).alertmanager_alerts_rate_limit;
        self.rates.admit(tenant, alerts, per_second, self.client().meta.clock.monotonic())
    }
}

/// Runs `work` off the async workers. `what` names it for the case of a panic.
pub(super) async fn compute<T: Send + 'static>(
    what: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    offload(async { work() }).await.map_err(|_| Error::new(Kind::Internal, format!("{what} stopped unexpectedly")))
}
