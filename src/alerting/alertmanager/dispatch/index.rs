//! A tenant's alerts by group, and what may mute them, under one configuration.
//!
//! *Invariants:* an alert is routed only when it changes. The index holds no times of alerts, so resends do not touch
//! it. A group has the same id on every node.
//!
//! *Not here:* which of a group's alerts have left it (`timing`), keeping the index current (`tenants`).

use std::collections::BTreeSet;
use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::RwLock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::alertmanager::service::Compiled;
use crate::alertmanager::state::TenantState;
use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::{Alert, Fingerprint, fingerprint};
use metrolith_rules::alertmanager::inhibit::{Inhibitor, SourceClass};
use metrolith_rules::alertmanager::mute::Silencer;
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::silence::SilenceId;

/// Bounds the memory of alerts times routes times integrations, each of which lists the alert in its log.
const MAX_MEMBERS: usize = 8 << 20;
/// Each group's record repeats the key of its route.
const KEY_BYTES_PER_MEMBER: usize = 128;
/// Built-in alerts may exceed the limit of groups by this many.
const BUILT_IN_GROUPS: usize = 1000;
/// A late flush still honours a silence that has ended since its tick.
const ENDED_SILENCES_MS: i64 = 3_600_000;

/// A tenant's own receiver is another than the file's, even if their names are equal. So both hashes differ too.
pub(super) fn labels_hash(compiled: &Compiled, labels: &Labels) -> u64 {
    xxh3_64_with_seed(labels.canonical().as_bytes(), u64::from(compiled.is_own))
}

pub(super) fn group_id(compiled: &Compiled, route: &Route, labels: &Labels) -> u64 {
    xxh3_64_with_seed(&labels_hash(compiled, labels).to_le_bytes(), route.identity)
}

pub(super) struct IndexedGroup {
    pub route: usize,
    pub labels: Labels,
    pub members: BTreeSet<Fingerprint>,
}

impl IndexedGroup {
    pub(super) fn alerts<'a>(&'a self, state: &'a TenantState) -> impl Iterator<Item = &'a Arc<Alert>> {
        self.members.iter().filter_map(|fingerprint| state.alerts.get(fingerprint))
    }
}

/// For each class, a firing source or else the last to end, with its end. It holds for one state and time, and keeps
/// many targets from each searching many resolved sources.
pub(super) type SourceCache = HashMap<(SourceClass, bool), Option<(i64, Fingerprint)>>;

/// An index, and a state that is at least as new.
pub(super) struct Indexed {
    pub index: Arc<RwLock<Index>>,
    pub compiled: Arc<Compiled>,
    pub state: Arc<TenantState>,
    /// A time just before the state was read.
    pub now: i64,
    /// Whether the replica was up to date then. After a pause it lacks resends, so firing alerts look resolved.
    pub is_current: bool,
}

pub(super) struct Index {
    pub compiled: Arc<Compiled>,
    /// When this node saw the configuration change. No group begins earlier, or alerts that ended under the old
    /// routes would look missed.
    pub configured_ms: i64,
    pub groups: HashMap<u64, IndexedGroup>,
    pub silencer: Silencer,
    /// The alerts that a limit keeps out of some group.
    pub ungrouped: BTreeSet<Fingerprint>,
    /// The groups whose alerts or records have changed since the scheduler looked.
    pub touched: BTreeSet<u64>,
    pub max_groups: usize,
    inhibitor: Inhibitor,
    labels: HashMap<Fingerprint, Labels>,
    member_count: usize,
    /// By route, what a member adds to `member_count`.
    weights: Vec<usize>,
}

impl Index {
    pub(super) fn new(compiled: Arc<Compiled>, configured_ms: i64) -> Self {
        let weight = |route: &Route| {
            compiled.config.receiver(&route.receiver).map_or(1, |to| to.integrations.len().max(1))
                + route.key.len() / KEY_BYTES_PER_MEMBER
        };
        Self {
            weights: compiled.config.routes.all().iter().map(weight).collect(),
            inhibitor: Inhibitor::new(compiled.config.inhibit_rules.clone()),
            compiled,
            configured_ms,
            groups: HashMap::default(),
            silencer: Silencer::default(),
            ungrouped: BTreeSet::new(),
            touched: BTreeSet::new(),
            max_groups: usize::MAX,
            labels: HashMap::default(),
            member_count: 0,
        }
    }

    pub(super) fn route(&self, group: &IndexedGroup) -> &Route {
        &self.compiled.config.routes.all()[group.route]
    }

    pub(super) fn update_alert(&mut self, state: &TenantState, fingerprint: Fingerprint) {
        self.ungrouped.remove(&fingerprint);
        if let Some(alert) = state.alerts.get(&fingerprint) {
            if self.labels.insert(fingerprint, alert.labels.clone()).is_none() {
                self.inhibitor.insert(fingerprint, &alert.labels);
            }
            self.join_groups(state, alert);
        } else if let Some(labels) = self.labels.remove(&fingerprint) {
            self.inhibitor.remove(fingerprint, &labels);
            self.leave_groups(fingerprint, &labels);
        }
    }

    fn join_groups(&mut self, state: &TenantState, alert: &Alert) {
        let max_groups = self.max_groups.saturating_add(if alert.is_built_in() { BUILT_IN_GROUPS } else { 0 });
        for route in self.compiled.config.routes.matching(&alert.labels) {
            let labels = route.group_labels(&alert.labels);
            let id = group_id(&self.compiled, route, &labels);
            let fits =
                self.groups.len() < max_groups || self.groups.contains_key(&id) || state.groups.contains_key(&id);
            if fits && self.member_count < MAX_MEMBERS {
                let new = || IndexedGroup { route: route.index, labels, members: BTreeSet::new() };
                self.member_count += self.weights[route.index]
                    * usize::from(self.groups.entry(id).or_insert_with(new).members.insert(alert.fingerprint));
            } else {
                self.ungrouped.insert(alert.fingerprint);
            }
            self.touched.extend(fits.then_some(id));
        }
    }

    fn leave_groups(&mut self, fingerprint: Fingerprint, labels: &Labels) {
        for route in self.compiled.config.routes.matching(labels) {
            let id = group_id(&self.compiled, route, &route.group_labels(labels));
            let Some(group) = self.groups.get_mut(&id) else { continue };
            self.member_count -= self.weights[route.index] * usize::from(group.members.remove(&fingerprint));
            if group.members.is_empty() {
                self.groups.remove(&id);
                self.touched.insert(id);
            }
        }
    }

    /// Groups the alerts that were over the limit, if there is room again.
    pub(super) fn admit_ungrouped(&mut self, state: &TenantState) {
        if self.groups.len() < self.max_groups && self.member_count < MAX_MEMBERS {
            std::mem::take(&mut self.ungrouped).into_iter().for_each(|alert| self.update_alert(state, alert));
        }
    }

    pub(super) fn update_silence(&mut self, state: &TenantState, id: SilenceId, now: i64) {
        let Some(silence) = state.silences.get(&id).filter(|silence| silence.ends_at > now - ENDED_SILENCES_MS) else {
            return self.silencer.remove(id);
        };
        if let Err(error) = self.silencer.insert(silence) {
            tracing::error!(silence = %id, error, "this release cannot read a silence, so it mutes nothing: replace it");
        }
    }

    /// An alert that inhibits `labels`, and fired at some time from `tick` to `now`. An alert that has lapsed
    /// in an outage inhibits only alerts that have lapsed too.
    pub(super) fn inhibitor_of(
        &self,
        state: &TenantState,
        labels: &Labels,
        [tick, now]: [i64; 2],
        cache: &mut SourceCache,
    ) -> Option<Fingerprint> {
        self.inhibitor.classes_against(labels).find_map(|class| {
            let has_lapsed =
                state.alert(fingerprint(labels)).and_then(|target| target.lapses_at).is_some_and(|at| at <= now);
            let end = |source: &Alert| if has_lapsed { source.ends_at } else { source.confirmed_end() };
            let ends = || self.inhibitor.sources(class).filter_map(|id| Some((end(state.alert(id)?), id)));
            let search = || ends().find(|(end, _)| *end > now).or_else(|| ends().max());
            cache
                .entry((class, has_lapsed))
                .or_insert_with(search)
                .filter(|(end, _)| *end > tick)
                .map(|(_, source)| source)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use metrolith_rules::alertmanager::alert::PostedAlert;
    use metrolith_rules::alertmanager::config::{Config, Source};
    use metrolith_rules::alertmanager::section::Trust;

    fn index(rules: &Value) -> Index {
        let file = json!({"route": {"receiver": "a", "group_by": ["..."]}, "receivers": [{"name": "a"}], "inhibit_rules": rules});
        let config =
            Config::compile(&Source { text: file.to_string(), templates: Vec::new() }, &Trust::operator(None)).unwrap();
        Index::new(Arc::new(Compiled { config, is_own: false }), 0)
    }

    fn labels(object: &Value) -> Labels {
        Labels::from_pairs(object.as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap())))
    }

    fn add(index: &mut Index, state: &mut TenantState, object: &Value, ends_at: i64) -> Fingerprint {
        let alert = PostedAlert { labels: labels(object), ..PostedAlert::default() }.into_alert(0, ends_at).unwrap();
        state.insert_alert(Arc::new(alert.clone()));
        index.update_alert(state, alert.fingerprint);
        alert.fingerprint
    }

    #[test]
    fn inhibition_is_upstreams() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let file: Value =
            std::fs::read_to_string(shared.join("rules/testdata/inhibition.json")).unwrap().parse().unwrap();
        for case in file["cases"].as_array().unwrap() {
            let (mut index, mut state, mut cache) =
                (index(&case["inhibit_rules"]), TenantState::default(), SourceCache::default());
            for source in case["sources"].as_array().unwrap() {
                add(&mut index, &mut state, source, if case["sources_resolved"] == true { 1 } else { 2 });
            }
            for target in case["targets"].as_array().unwrap() {
                let source = index.inhibitor_of(&state, &labels(&target["labels"]), [1, 1], &mut cache);
                assert_eq!(target["inhibited"], source.is_some(), "{target}");
            }
        }
    }

    #[test]
    fn an_alert_over_the_limit_gets_its_group_once_there_is_room() {
        let (mut index, mut state) = (Index { max_groups: 1, ..index(&json!([])) }, TenantState::default());
        let [first, second] = ["1", "2"].map(|n| add(&mut index, &mut state, &json!({"n": n}), 1));
        assert_eq!(index.ungrouped, [second].into());
        state.remove_alert(first);
        index.update_alert(&state, first);
        index.admit_ungrouped(&state);
        assert_eq!((index.ungrouped.len(), index.groups.len(), index.member_count), (0, 1, 1));
    }
}
