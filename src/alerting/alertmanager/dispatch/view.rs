//! Tells the API what mutes an alert and where its group stands.
//!
//! *Invariants:* every node gives the same answers, whichever owns the group. Each call locks the index only briefly,
//! but may wait for it, so callers run off the async workers.
//!
//! *Not here:* the API's formats (`api`).

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::index::{Index, Indexed, SourceCache, group_id};
use super::timing::Timeline;
use crate::alerting::alertmanager::service::Compiled;
use crate::alerting::alertmanager::state::TenantState;
use crate::alertmanager::alert::Fingerprint;
use crate::alertmanager::route::Route;
use crate::alertmanager::silence::Silence;
use crate::model::Labels;
use crate::proto::alertmanager::Group;

pub(crate) struct View {
    pub state: Arc<TenantState>,
    pub compiled: Arc<Compiled>,
    pub now_ms: i64,
    index: Arc<RwLock<Index>>,
    sources: Mutex<SourceCache>,
}

pub(crate) struct GroupInfo {
    pub labels: Labels,
    /// Resolved alerts count until they are notified.
    pub alerts: usize,
    pub next_flush_ms: Option<i64>,
    pub record: Option<Arc<Group>>,
}

impl View {
    pub(super) fn new(Indexed { index, compiled, state, now, .. }: Indexed) -> Self {
        Self { state, compiled, now_ms: now, index, sources: Mutex::default() }
    }

    /// The active silences that match, by id.
    pub(crate) fn silenced_by(&self, labels: &Labels) -> Vec<Arc<Silence>> {
        let mut silences = Vec::from_iter(self.index.read().silencer.matching(labels, [self.now_ms; 2]).cloned());
        silences.sort_by_key(|silence| silence.id);
        silences
    }

    /// One of the alerts that inhibit.
    pub(crate) fn inhibited_by(&self, labels: &Labels) -> Option<Fingerprint> {
        self.index.read().inhibitor_of(&self.state, labels, [self.now_ms; 2], &mut self.sources.lock())
    }

    /// The group that `route` has for an alert with these labels.
    pub(crate) fn group(&self, route: &Route, alert: &Labels) -> GroupInfo {
        let (index, labels, absent) = (self.index.read(), route.group_labels(alert), Group::default());
        let id = group_id(&self.compiled, route, &labels);
        let record = self.state.groups.get(&id);
        let timeline = Timeline { route, record: record.map_or(&absent, |record| record), now: self.now_ms };
        let members = || index.groups.get(&id).into_iter().flat_map(|group| group.alerts(&self.state));
        let alerts = members().filter(|alert| !timeline.has_left(alert)).count();
        let anchor = timeline.anchor(members(), index.configured_ms).filter(|_| alerts > 0);
        let next_flush_ms = anchor.map(|anchor| timeline.tick_after(anchor, self.now_ms));
        GroupInfo { labels, alerts, next_flush_ms, record: record.cloned() }
    }
}
