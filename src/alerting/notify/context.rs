//! What all queues share: the alerts of this node and of the cluster.
//!
//! *Invariants:* no lock here is taken while the replicated state is locked.
//!
//! *Not here:* anything that depends on the Alertmanager (`queue`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::builtin::BuiltinAlerts;
use super::ledger::Ledger;
use super::notification::{AlertKey, Notification};
use super::tracker::{FiredAlert, TrackedGroup, fired_alerts};
use crate::messages::OpenAlert;
use crate::metrics::Metrics;
use crate::replicated::client::Client;
use crate::replicated::definition::{GroupKey, of_tenant};
use crate::replicated::liveness::Liveness;
use crate::replicated::open_alerts::Destination;
use crate::replicated::owners::Owners;
use crate::ruler::evaluation::RuleEvaluator;
use metrolith_catalog::meta::protocol;
use metrolith_env::Clock;
use metrolith_model::{NodeId, TenantId};

pub(super) struct NotifyContext {
    pub me: NodeId,
    pub client: Client,
    pub liveness: Arc<Liveness>,
    pub evaluator: Arc<RuleEvaluator>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Metrics,
    pub external_url: Arc<str>,
    pub groups: Mutex<BTreeMap<GroupKey, TrackedGroup>>,
    pub builtin: Mutex<BuiltinAlerts>,
    pub ledger: Ledger,
    /// It has the undecided alerts of a node without a majority.
    pub is_lone: bool,
}

impl NotifyContext {
    pub(super) fn may_send(&self) -> bool {
        self.is_lone || self.liveness.has_recent_pulse()
    }

    /// Whether all nodes name an alert's tenant in its labels. Until then, each change of its sender would resolve it.
    pub(super) fn names_tenants(&self) -> bool {
        self.client.meta.views.current().protocol_level() >= protocol::DISTINCT_SENDERS
    }

    pub(super) fn withheld(&self, tenant: &TenantId) -> Option<&'static str> {
        self.client.meta.views.current().withheld(tenant)
    }

    /// The current state of an alert, or `None` if this node no longer sends it.
    pub(super) fn notification(&self, destination: &Destination, key: &AlertKey) -> Option<Notification> {
        match key {
            AlertKey::Rule { group, rule, labels } => {
                self.groups.lock().get(&**group)?.notification(*rule, labels, &self.external_url)
            }
            AlertKey::Builtin(labels) => self.builtin.lock().notification(&destination.0, labels, &self.external_url),
            AlertKey::Orphan(labels) => {
                let open = self.ledger.at(destination);
                Some(Notification::of_orphan(labels, open.get(labels.canonical())?, self.clock.now_ms()))
            }
        }
    }

    /// The alerts of a tenant that this node sends.
    pub(super) fn own_alerts(&self, tenant: &TenantId) -> Vec<FiredAlert> {
        let mut alerts = self.builtin.lock().firing(tenant, |alert| alert.is_mine);
        let groups = self.groups.lock();
        alerts.extend(of_tenant(&*groups, tenant).flat_map(|(_, tracked)| tracked.fired_alerts()));
        alerts
    }

    /// The alerts of a tenant, whichever node sends them.
    pub(super) fn all_alerts(&self, tenant: &TenantId) -> Vec<FiredAlert> {
        let mut alerts = self.builtin.lock().firing(tenant, |_| true);
        let state = self.client.state.read();
        let groups = of_tenant(&state.groups, tenant)
            .filter(|(_, group)| group.rules.iter().any(|rule| !rule.alerts.is_empty()));
        let groups: Vec<_> = groups.map(|(key, group)| (Arc::new(key.clone()), Arc::clone(group))).collect();
        drop(state);
        alerts.extend(groups.iter().flat_map(|(key, group)| fired_alerts(key, group)));
        alerts
    }

    /// Returns a test for the open alerts that this node must close: those it sent, and its share of those of dead
    /// nodes. It leaves the others alone, because their senders may label alerts differently.
    pub(super) fn responsibility(&self, tenant: &TenantId) -> impl Fn(&OpenAlert) -> bool + use<> {
        let (state, me) = (self.client.state.read(), self.me);
        let owners = Owners::of(&state);
        let is_heir = owners.sender_of(tenant).or_else(|| owners.owner_of_hash(0)) == Some(me);
        let live: Vec<NodeId> = state.nodes.keys().copied().collect();
        move |alert: &OpenAlert| alert.sender == me.0 || (is_heir && !live.contains(&NodeId(alert.sender)))
    }
}
