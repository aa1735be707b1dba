//! Tells the API what mutes an alert and where its group stands.
//!
//! *Invariants:* a node answers for all groups, and adds what it has sent but not yet recorded. Each call locks the
//! index only briefly, but may wait for it, so callers run off the async workers.
//!
//! *Not here:* the API's formats (`api`).

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::context::Context;
use super::index::{Index, Indexed, SourceCache, group_id};
use super::timing::Timeline;
use crate::alertmanager::messages::{Group, GroupUpdate};
use crate::alertmanager::service::Compiled;
use crate::alertmanager::state::TenantState;
use metrolith_model::{Labels, TenantId};
use metrolith_rules::alertmanager::alert::{Alert, Fingerprint, fingerprint};
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::silence::Silence;

pub struct View {
    pub state: Arc<TenantState>,
    pub compiled: Arc<Compiled>,
    pub now_ms: i64,
    index: Arc<RwLock<Index>>,
    sources: Mutex<SourceCache>,
    context: Arc<Context>,
    tenant: TenantId,
}

pub struct GroupInfo {
    pub labels: Labels,
    /// Resolved alerts count until they are notified.
    pub alerts: usize,
    pub next_flush_ms: Option<i64>,
    pub record: Option<Arc<Group>>,
}

impl View {
    pub(super) fn new(
        Indexed { index, compiled, state, now, .. }: Indexed,
        context: Arc<Context>,
        tenant: TenantId,
    ) -> Self {
        Self { state, compiled, now_ms: now, index, sources: Mutex::default(), context, tenant }
    }

    /// The active silences that match, by id.
    pub fn silenced_by(&self, labels: &Labels) -> Vec<Arc<Silence>> {
        let mut silences = Vec::from_iter(self.index.read().silencer.matching(labels, [self.now_ms; 2]).cloned());
        silences.retain(|silence| silence.covers(self.state.alert(fingerprint(labels))));
        silences.sort_by_key(|silence| silence.id);
        silences
    }

    /// The silences that muted an alert and have ended since, as far as the index still has them.
    pub fn once_silenced_by(&self, alert: &Alert) -> Vec<Arc<Silence>> {
        let has_muted = |silence: &Silence| {
            silence.ends_at < self.now_ms
                && silence.covers(Some(alert))
                && silence.starts_at.max(alert.received_at) < silence.ends_at.min(alert.ends_at)
        };
        let mut silences = Vec::from_iter(self.index.read().silencer.matching_if(&alert.labels, has_muted).cloned());
        silences.sort_by_key(|silence| silence.ends_at);
        silences
    }

    /// One of the alerts that inhibit.
    pub fn inhibited_by(&self, labels: &Labels) -> Option<Fingerprint> {
        self.index.read().inhibitor_of(&self.state, labels, [self.now_ms; 2], &mut self.sources.lock())
    }

    /// The stored record of the group that `route` has for an alert with these labels.
    pub fn record(&self, route: &Route, alert: &Labels) -> Option<&Arc<Group>> {
        self.state.groups.get(&group_id(&self.compiled, route, &route.group_labels(alert)))
    }

    /// The group that `route` has for an alert with these labels.
    pub fn group(&self, route: &Route, alert: &Labels) -> GroupInfo {
        let (index, labels, absent) = (self.index.read(), route.group_labels(alert), Group::default());
        let id = group_id(&self.compiled, route, &labels);
        let record = self.state.groups.get(&id);
        let timeline = Timeline { route, record: record.map_or(&absent, |record| record), now: self.now_ms };
        let members = || index.groups.get(&id).into_iter().flat_map(|group| group.alerts(&self.state));
        let alerts = members().filter(|alert| !timeline.has_left(alert)).count();
        let anchor = timeline.anchor(members(), index.configured_ms).filter(|_| alerts > 0);
        let next_flush_ms = anchor.map(|anchor| timeline.tick_after(anchor, self.now_ms));
        let mut record = record.cloned();
        if let Some(integrations) = self.context.recorder.unrecorded(&self.tenant, id) {
            Arc::make_mut(record.get_or_insert_default())
                .update(GroupUpdate { id, integrations, ..GroupUpdate::default() }, 0);
        }
        GroupInfo { labels, alerts, next_flush_ms, record }
    }
}
