//! The Alertmanager of one node: runs its tasks, and takes and gives up its share of the groups.
//!
//! *Invariants:* a node is announced as a dispatcher only while it runs one. A stopping node withdraws after it has
//! recorded what it sent, so its successors repeat nothing.
//!
//! *Not here:* building it (`node`), the work for each tenant (`tenants`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::standing::{Mode, Observer};
use super::tenants::Tenants;
use super::test_notification::{TestOutcome, Tester};
use super::view::View;
use super::{acknowledgements, no_majority};
use crate::alertmanager::messages::AnnounceDispatcher;
use crate::alertmanager::service::Service;
use crate::replicated::client::Client;
use crate::replicated::liveness::next_tick;
use crate::replicated::owners::Owners;
use metrolith_env::disk::Disk;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, NodeId, TenantId};
use metrolith_rules::alertmanager::alert::{Annotations, PostedAlert};

const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for requests under way.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node that sends no pulses asks this often whether it reaches a majority.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const UNSERVED: &str = "nobody is notified: give the setting alertmanager to the nodes with the role rule";

pub struct Dispatcher {
    pub service: Arc<Service>,
    context: Arc<Context>,
    tenants: Arc<Tenants>,
    tester: Tester,
    /// When the last probe succeeded.
    probed_at: Mutex<Option<Duration>>,
    /// No node has owned groups for a while, although there is a majority.
    is_unserved: AtomicBool,
}

impl Dispatcher {
    pub fn new(context: Context) -> Arc<Self> {
        let (service, context) = (Arc::clone(&context.service), Arc::new(context));
        context.notifier.connect_built_in(Arc::clone(&service));
        let tenants = Tenants::new(Arc::clone(&context));
        Arc::new(Self {
            service,
            context,
            tenants,
            tester: Tester::default(),
            probed_at: Mutex::default(),
            is_unserved: false.into(),
        })
    }

    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>, disk: Arc<dyn Disk>) {
        let (context, _pulses) = (&self.context, self.context.liveness.demand());
        tokio::join!(
            self.observe(),
            self.stay_announced(),
            self.tenants.run(),
            context.recorder.run(),
            no_majority::run(context, &disk),
            acknowledgements::run(context)
        );
    }

    /// Hands this node's groups to the others. [`Self::run`] must still be running.
    pub async fn stop(&self) {
        let context = &self.context;
        context.standing.send_modify(|standing| standing.mode = Mode::Stopping);
        let finished = async {
            while context.metrics.flushes.get() > 0 || (!context.recorder.is_empty() && context.is_current()) {
                sleep(STOP_POLL_INTERVAL).await;
            }
        };
        if timeout(self.service.client().deadline(STOP_TIMEOUT), finished).await.is_err()
            || !context.recorder.is_empty()
        {
            tracing::warn!("some notifications are not recorded, so they may be sent again");
        }
        if context.is_current() {
            announce(self.service.client(), context.me, false).await;
        } else {
            // The last notifications have yet to reach the disk.
            sleep(3 * no_majority::SAVE_INTERVAL).await;
        }
    }

    /// Returns `None` if the tenant has no configuration.
    #[metrolith_macros::boxed]
    pub async fn view(&self, tenant: &TenantId) -> Result<Option<View>, Error> {
        let (context, id) = (Arc::clone(&self.context), tenant.clone());
        self.tenants.with_index(tenant, move |indexed| indexed.map(|indexed| View::new(indexed, context, id))).await
    }

    #[metrolith_macros::boxed]
    pub async fn send_test(
        &self,
        tenant: &TenantId,
        receiver: &str,
        labels: Labels,
        annotations: Annotations,
    ) -> Result<Vec<TestOutcome>, Error> {
        let generator_url = format!("{}/", self.context.node_url).into();
        let alert = PostedAlert { labels, annotations, generator_url, starts_at: None, ends_at: None };
        self.tester.send(&self.context, tenant, receiver, alert).await
    }

    /// Fails if the alerts that this node stores reach no node that notifies.
    pub fn check_served(&self) -> Result<(), Error> {
        if self.is_unserved.load(Ordering::Relaxed) { Err(Error::new(Kind::Unavailable, UNSERVED)) } else { Ok(()) }
    }

    async fn observe(&self) {
        let (context, state, mut observer) = (&self.context, &self.service.client().state, Observer::default());
        let mut warn_at = context.clock.monotonic() + WARNING_INTERVAL;
        loop {
            next_tick(&*context.clock).await;
            let now = context.clock.monotonic();
            let validity = self.service.client().deadline(PROBE_TIMEOUT);
            let has_majority = context.is_current() || self.probed_at.lock().is_some_and(|at| now < at + validity);
            let live = has_majority.then(|| Owners::of(&state.read()).nodes().collect());
            observer.slack = context.liveness.slack();
            let mut new = observer.observe(now, &state.alertmanager.dispatchers(), live);
            new.drill_changes = self.service.client().meta.views.current().drill_changes();
            let is_unserved = has_majority && new.owners.is_empty();
            if is_unserved && now >= warn_at {
                tracing::error!("{UNSERVED}");
            }
            if !is_unserved || now >= warn_at {
                self.is_unserved.store(is_unserved, Ordering::Relaxed);
                warn_at = now + WARNING_INTERVAL;
            }
            context.metrics.owners.set(new.owners.len() as i64);
            context.standing.send_if_modified(|old| old.mode != Mode::Stopping && std::mem::replace(old, new) != *old);
        }
    }

    /// A node that sends no pulses owns no group. It still takes alerts, so it must know when it is alone.
    async fn stay_announced(&self) {
        let (context, client) = (&self.context, self.service.client());
        loop {
            next_tick(&*context.clock).await;
            if !context.liveness.is_ruler() || context.liveness.is_covering() {
                if let Ok(Ok(())) = timeout(client.deadline(PROBE_TIMEOUT), client.barrier()).await {
                    *self.probed_at.lock() = Some(context.clock.monotonic());
                }
                sleep(PROBE_INTERVAL).await;
            } else if context.standing.borrow().mode != Mode::Stopping {
                announce(client, context.me, true).await;
                // Ids are sequential, so a lower one that meta lacks was removed.
                let meta = client.meta.views.current();
                let is_removed = |node: &NodeId| node.0 < meta.next_node && !meta.nodes.contains_key(node);
                if let Some(node) = client.state.alertmanager.dispatchers().into_iter().find(is_removed) {
                    announce(client, node, false).await;
                }
            }
        }
    }
}

/// Runs on a node without the Alertmanager. It may have had one before a crash, and would keep its share of the groups.
pub async fn stay_withdrawn(client: Client, me: NodeId) {
    let mut applied = client.state.applied();
    // The client holds the sender, so this never ends.
    while applied.changed().await.is_ok() {
        announce(&client, me, false).await;
    }
}

/// Makes one attempt, unless the replicated state agrees already.
async fn announce(client: &Client, node: NodeId, dispatches: bool) {
    if client.state.alertmanager.dispatchers().contains(&node) != dispatches {
        let command = AnnounceDispatcher { node: node.0, dispatches };
        let outcome = timeout(client.deadline(ANNOUNCE_TIMEOUT), client.propose(&command)).await;
        tracing::debug!(node = node.0, dispatches, ?outcome, "announced whether a node notifies");
    }
}
