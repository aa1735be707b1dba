//! The local replica of the Alertmanager's state, behind its lock.
//!
//! *Invariants:* no guard leaves this file. Readers get snapshots, so a slow reader delays no entry.
//!
//! *Not here:* alerts that are not committed yet (`service`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;

use super::alerts::record_pulse;
use super::commands::Applying;
use super::data::{State, StoredConfig, TenantState};
use super::feed::{Changes, Feed, Subscribers};
use metrolith_model::{NodeId, TenantId};

/// Clones share the state.
#[derive(Clone, Default)]
pub struct StateHandle {
    state: Arc<RwLock<State>>,
    subscribers: Arc<Subscribers>,
}

impl StateHandle {
    /// A snapshot, which is empty for an unknown tenant. While it is held, entries copy what they change.
    pub fn tenant(&self, tenant: &TenantId) -> Arc<TenantState> {
        self.state.read().tenants.get(tenant).cloned().unwrap_or_default()
    }

    pub fn tenants(&self) -> Vec<TenantId> {
        self.state.read().tenants.keys().cloned().collect()
    }

    /// The bytes of alerts that `tenant` has, and those of all others.
    pub(crate) fn alerts_bytes(&self, tenant: &TenantId) -> (u64, u64) {
        let tenants = &self.state.read().tenants;
        let own = tenants.get(tenant).map_or(0, |state| state.alerts_bytes);
        (own, tenants.values().map(|state| state.alerts_bytes).sum::<u64>() - own)
    }

    /// The operator's file that is in force.
    pub(crate) fn file(&self) -> Option<Arc<StoredConfig>> {
        self.state.read().file.clone()
    }

    /// The nodes that have a file, with the digest that each last proposed.
    pub(crate) fn file_digests(&self) -> BTreeMap<NodeId, u128> {
        self.state.read().file_digests.clone()
    }

    pub(crate) fn dispatchers(&self) -> BTreeSet<NodeId> {
        self.state.read().dispatchers.clone()
    }

    pub(crate) fn subscribe(&self) -> Feed {
        self.subscribers.subscribe()
    }

    pub(crate) fn publish(&self, changes: &Changes) {
        self.subscribers.publish(changes);
    }

    /// Applies an entry and returns the encoded reply.
    pub(crate) fn apply(&self, index: u64, entry: &[u8]) -> Vec<u8> {
        let mut changes = Changes::default();
        let reply = Applying { state: &mut self.state.write(), index, changes: &mut changes }.apply(entry);
        self.publish(&changes);
        reply
    }

    /// Takes the time of the newest pulse, as part of applying one.
    pub(crate) fn record_pulse(&self, now_ms: i64, level: u32) {
        let mut changes = Changes::default();
        record_pulse(&mut self.state.write(), now_ms, level, &mut changes);
        self.publish(&changes);
    }

    pub(crate) fn snapshot(&self) -> State {
        self.state.read().clone()
    }

    pub(crate) fn replace(&self, state: State) {
        // The old state is freed outside the lock.
        let _old = std::mem::replace(&mut *self.state.write(), state);
        self.publish(&Changes::reset());
    }
}
