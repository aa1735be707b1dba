//! Prepares the state of a stopped replica for a new cluster, and counts what a cluster without it would miss.
//!
//! *Invariants:* alerts, their times and what was notified stay as they are, so the new cluster sees an outage. It
//! gives out the ids of the lost nodes again, so what those have announced is forgotten.
//!
//! *Not here:* the new cluster's log (`node::successor`).

use std::collections::BTreeMap;

use super::definition::{Definition, GroupKey, GroupOrigin};
use super::machine::AlertingStateHandle;
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::alert::AlertState;

impl AlertingStateHandle {
    /// Forgets all nodes but `old`, which gets the id `new`.
    pub fn keep_only_node(&self, old: NodeId, new: NodeId) {
        let (mut state, mut alertmanager) = (self.read().clone(), self.alertmanager.snapshot());
        keep_only(&mut state.nodes, &old, new);
        keep_only(&mut state.files, &old, new);
        keep_only(&mut state.served_tenants, &old, new);
        keep_only(&mut state.defaults.digests, &old.0, new.0);
        keep_only(&mut state.external_labels.by_node, &old.0, new.0);
        state.defaults.author = if state.defaults.author == old.0 { new.0 } else { 0 };
        // They name other nodes as stand-ins, and each start announces them.
        state.scrape_jobs.clear();
        alertmanager.keep_only_node(old, new);
        self.replace(state, alertmanager);
    }

    /// Makes way for settings that are newer than this replica, since restoring them only adds. The rule `groups` of
    /// the API are replaced here, as of the entry `index`, so that they inherit their alerts.
    pub fn give_up_settings(&self, index: u64, groups: Vec<(GroupKey, Definition)>) {
        let (mut state, mut alertmanager) = (self.read().clone(), self.alertmanager.snapshot());
        state.define(index, |key| key.origin == GroupOrigin::Api, groups);
        (state.applied, state.pushed) = (index, Default::default());
        alertmanager.forget_settings();
        self.replace(state, alertmanager);
    }

    /// The Alertmanager also has the alerts of rules, so for each tenant the larger number counts. Built-in alerts are
    /// left out, because they come and go on an idle cluster too.
    pub fn firing_alerts(&self, now_ms: i64) -> u64 {
        let (groups, mut counts) = (self.read().groups.clone(), BTreeMap::<TenantId, usize>::new());
        for (key, group) in groups {
            let alerts = group.rules.iter().flat_map(|rule| rule.alerts.values());
            *counts.entry(key.tenant).or_default() +=
                alerts.filter(|alert| alert.times.state() == AlertState::Firing).count();
        }
        for tenant in self.alertmanager.tenants() {
            let state = self.alertmanager.tenant(&tenant);
            let posted = state.alerts.values().filter(|alert| !alert.is_resolved(now_ms) && !alert.is_built_in());
            let count = counts.entry(tenant).or_default();
            *count = posted.count().max(*count);
        }
        counts.values().sum::<usize>() as u64
    }
}

fn keep_only<K: Ord, V>(by_node: &mut BTreeMap<K, V>, old: &K, new: K) {
    *by_node = BTreeMap::from_iter(by_node.remove(old).map(|value| (new, value)));
}
