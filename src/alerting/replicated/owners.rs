//! Assigns rule groups to nodes by rendezvous hashing over the nodes that send pulses.
//!
//! *Invariants:* the owners depend only on the replicated state. With three or more nodes, a node whose clock is far
//! from the median owns nothing. With fewer nodes, a wrong clock cannot be identified. A group with alerting rules goes
//! to a node that has an Alertmanager for its tenant. If there is none, the group is still evaluated.
//!
//! *Not here:* evicting unreachable nodes (`liveness`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::definition::{Definition, GroupKey};
use super::state::State;
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::file::RuleKind;

/// The nodes eligible to own groups, each with the tenants that it serves unless it serves all.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Owners(BTreeMap<NodeId, Option<Arc<BTreeSet<TenantId>>>>);

impl Owners {
    pub fn of(state: &State) -> Self {
        // `now_ms` is the median of the nodes' clocks, as reported in their pulses.
        let now = state.now_ms().unwrap_or(0);
        let checks_clocks = state.nodes.len() >= 3;
        let is_in_sync = |wall_ms: i64| !checks_clocks || (wall_ms - now).abs() <= CLOCK_TOLERANCE_MS;
        let nodes = state.nodes.iter().filter(|(_, pulse)| is_in_sync(pulse.wall_ms));
        Self(nodes.map(|(node, _)| (*node, state.served_tenants.get(node).cloned())).collect_tree())
    }

    /// The owner of a rule group, or `None` if no node is eligible.
    pub fn owner_of(&self, key: &GroupKey, definition: &Definition) -> Option<NodeId> {
        let mut name = Vec::new();
        key.put(&mut name);
        let hash = xxh3_64(&name);
        let sender = has_alerts(definition).then(|| choose(hash, self.serving(&key.tenant)));
        sender.flatten().or_else(|| self.owner_of_hash(hash))
    }

    /// The node that sends a tenant's alerts that belong to no rule group, or `None` if no eligible node can.
    pub(crate) fn sender_of(&self, tenant: &TenantId) -> Option<NodeId> {
        choose(xxh3_64(tenant.as_str().as_bytes()), self.serving(tenant))
    }

    /// The owner of any piece of work, given the hash of its name.
    pub(crate) fn owner_of_hash(&self, hash: u64) -> Option<NodeId> {
        choose(hash, self.nodes())
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    fn serving(&self, tenant: &TenantId) -> impl Iterator<Item = NodeId> {
        let nodes = self.0.iter().filter(move |(_, served)| served.as_ref().is_none_or(|only| only.contains(tenant)));
        nodes.map(|(node, _)| *node)
    }
}

fn has_alerts(definition: &Definition) -> bool {
    definition.group.rules.iter().any(|rule| matches!(rule.kind, RuleKind::Alert(_)))
}

/// Rendezvous hashing: leaving out a node moves only the work of that node.
pub fn choose(hash: u64, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
    let weight = |node: &NodeId| {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&hash.to_le_bytes());
        bytes[8..].copy_from_slice(&node.0.to_le_bytes());
        xxh3_64(&bytes)
    };
    nodes.max_by_key(weight)
}

/// The number of groups and the highest group version. Every change to the definitions alters one of the two.
type DefinitionsVersion = (usize, Option<u64>);

/// The groups that this node owns, with the inputs they were computed from.
#[derive(Default)]
pub(crate) struct Assignment {
    owners: Owners,
    definitions: DefinitionsVersion,
    pub owned_groups: BTreeSet<GroupKey>,
    /// The tenants that have alerting rules in `owned_groups`.
    pub alerting_tenants: BTreeSet<TenantId>,
}

/// The changes found by [`Assignment::update`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AssignmentChanges {
    /// Groups were defined, changed or removed.
    pub groups: bool,
    /// Ownership may have changed.
    pub owners: bool,
}

impl Assignment {
    /// Recomputes the assignment if its inputs changed. They rarely do, although the state changes many times a second.
    pub(crate) fn update(&mut self, state: &State, me: NodeId) -> AssignmentChanges {
        let (owners, newest) = (Owners::of(state), state.groups.values().map(|group| group.version).max());
        let definitions = (state.groups.len(), newest);
        let groups = definitions != self.definitions;
        let changes = AssignmentChanges { groups, owners: groups || owners != self.owners };
        self.definitions = definitions;
        if changes.owners {
            self.owned_groups.clear();
            self.alerting_tenants.clear();
            for (key, group) in &state.groups {
                if owners.owner_of(key, &group.definition) == Some(me) {
                    self.owned_groups.insert(key.clone());
                    self.alerting_tenants.extend(has_alerts(&group.definition).then(|| key.tenant.clone()));
                }
            }
            self.owners = owners;
        }
        changes
    }
}
