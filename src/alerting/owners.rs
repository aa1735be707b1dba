//! Assigns rule groups to nodes by rendezvous hashing over the nodes that send pulses.
//!
//! *Invariants:* the owners depend only on the replicated state. With three or more nodes, a node whose clock is far
//! from the median owns nothing. With fewer nodes, a wrong clock cannot be identified.
//!
//! *Not here:* evicting unreachable nodes (`liveness`).

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::definition::GroupKey;
use super::state::State;
use crate::env::CLOCK_TOLERANCE_MS;
use crate::model::NodeId;

/// The nodes eligible to own groups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Owners(Vec<NodeId>);

impl Owners {
    pub(crate) fn of(state: &State) -> Self {
        // `now_ms` is the median of the nodes' clocks, as reported in their pulses.
        let now = state.now_ms().unwrap_or(0);
        let checks_clocks = state.nodes.len() >= 3;
        let is_in_sync = |wall_ms: i64| !checks_clocks || (wall_ms - now).abs() <= CLOCK_TOLERANCE_MS;
        Self(state.nodes.iter().filter(|(_, pulse)| is_in_sync(pulse.wall_ms)).map(|(node, _)| *node).collect())
    }

    /// The owner of a rule group, or `None` if no node is eligible.
    pub(crate) fn owner_of(&self, key: &GroupKey) -> Option<NodeId> {
        let mut name = Vec::new();
        key.put(&mut name);
        self.owner_of_hash(xxh3_64(&name))
    }

    /// The owner of any piece of work, given the hash of its name.
    pub(crate) fn owner_of_hash(&self, hash: u64) -> Option<NodeId> {
        let weight = |node: &NodeId| {
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&hash.to_le_bytes());
            bytes[8..].copy_from_slice(&node.0.to_le_bytes());
            xxh3_64(&bytes)
        };
        self.0.iter().copied().max_by_key(|node| weight(node))
    }
}

/// The number of groups and the highest group version. Every change to the definitions alters one of the two.
type DefinitionsVersion = (usize, Option<u64>);

/// The groups that this node owns, with the inputs they were computed from.
#[derive(Default)]
pub(crate) struct Assignment {
    owners: Owners,
    definitions: DefinitionsVersion,
    pub owned_groups: BTreeSet<GroupKey>,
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
            self.owned_groups = state.groups.keys().filter(|key| owners.owner_of(key) == Some(me)).cloned().collect();
            self.owners = owners;
        }
        changes
    }
}
