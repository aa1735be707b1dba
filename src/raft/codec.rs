//! Binary encoding of log ids, votes, memberships and checkpoints, as specified in `format.md`.
//!
//! *Terms:* openraft's `node_id` is a replica id; only `Peer::node` is the id of a cluster node. A membership has one
//! set of voters, or two during a joint change.
//!
//! *Invariants:* decoding never panics and allocates only in proportion to the input's size. Memberships and
//! checkpoints begin with a version. openraft's types are never stored through a derived serialiser.
//!
//! *Not here:* frames and segments (`frame`, `segment`), the meaning of entries (state machines).

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{LeaderId, LogId, Membership, Peer, StoredMembership, Vote};
use metrolith_model::ids::NodeId;

/// Version of the membership and checkpoint encodings.
const VERSION: u8 = 1;

/// Exclusive limit on indexes, terms, segment numbers and group commit numbers. Higher values are treated as
/// corruption, so incrementing a decoded value cannot overflow.
pub(crate) const MAX_COUNTER: u64 = 1 << 62;

/// The payload of a group's checkpoint frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct GroupCheckpoint {
    pub(crate) replica: u64,
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
}

pub(crate) fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: node }, index)
}

/// A cursor over a buffer; every getter returns `None` if the buffer is too short.
pub(crate) struct ByteCursor<'a>(pub(crate) &'a [u8]);

impl ByteCursor<'_> {
    pub(crate) fn u8(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_le_bytes(*first))
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*first))
    }

    /// Reads an item count; `None` if the remaining input is too short for that many items of `item_bytes` bytes.
    pub(crate) fn count(&mut self, item_bytes: usize) -> Option<usize> {
        let n = self.u32()? as usize;
        (n.checked_mul(item_bytes)? <= self.0.len()).then_some(n)
    }

    pub(crate) fn option<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.u8()? {
            0 => Some(None),
            1 => read(self).map(Some),
            _ => None,
        }
    }

    pub(crate) fn log_id(&mut self) -> Option<LogId> {
        Some(log_id(self.counter()?, self.u64()?, self.counter()?))
    }

    pub(crate) fn vote(&mut self) -> Option<Vote> {
        let leader_id = LeaderId { term: self.counter()?, node_id: self.u64()? };
        Some(Vote { leader_id, committed: self.u8()? == 1 })
    }

    /// Reads a number that must be below [`MAX_COUNTER`].
    pub(crate) fn counter(&mut self) -> Option<u64> {
        self.u64().filter(|n| *n < MAX_COUNTER)
    }

    pub(crate) fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

pub(crate) fn put_vote(out: &mut Vec<u8>, vote: &Vote) {
    out.extend_from_slice(&vote.leader_id.term.to_le_bytes());
    out.extend_from_slice(&vote.leader_id.node_id.to_le_bytes());
    out.push(u8::from(vote.committed));
}

pub(crate) fn put_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    out.push(u8::from(id.is_some()));
    if let Some(id) = id {
        let leader = id.committed_leader_id();
        for n in [leader.term, leader.node_id, id.index()] {
            out.extend_from_slice(&n.to_le_bytes());
        }
    }
}

/// Appends the voter sets of a membership.
pub(crate) fn put_voters(out: &mut Vec<u8>, configs: &[BTreeSet<u64>]) {
    out.extend_from_slice(&(configs.len() as u32).to_le_bytes());
    for config in configs {
        out.extend_from_slice(&(config.len() as u32).to_le_bytes());
        for replica in config {
            out.extend_from_slice(&replica.to_le_bytes());
        }
    }
}

/// The inverse of [`put_voters`].
pub(crate) fn voters(input: &mut ByteCursor<'_>) -> Option<Vec<BTreeSet<u64>>> {
    let mut configs = Vec::new();
    for _ in 0..input.count(4)? {
        let mut config = BTreeSet::new();
        for _ in 0..input.count(8)? {
            config.insert(input.u64()?);
        }
        configs.push(config);
    }
    Some(configs)
}

pub(crate) fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    out.push(VERSION);
    put_voters(out, membership.get_joint_config());
    let peers: Vec<(&u64, &Peer)> = membership.nodes().collect();
    out.extend_from_slice(&(peers.len() as u32).to_le_bytes());
    for (replica, peer) in peers {
        out.extend_from_slice(&replica.to_le_bytes());
        out.extend_from_slice(&peer.node.0.to_le_bytes());
    }
}

/// The inverse of [`put_membership`].
pub(crate) fn membership(input: &mut ByteCursor<'_>) -> Option<Membership> {
    if input.u8()? != VERSION {
        return None;
    }
    let configs = voters(input)?;
    let mut peers = BTreeMap::new();
    for _ in 0..input.count(16)? {
        peers.insert(input.u64()?, Peer { node: NodeId(input.u64()?) });
    }
    Membership::new(configs, peers).ok()
}

/// Appends the last log id and membership a snapshot covers.
pub(crate) fn put_snapshot_meta(out: &mut Vec<u8>, last: Option<&LogId>, membership: &StoredMembership) {
    put_log_id(out, last);
    put_log_id(out, membership.log_id().as_ref());
    put_membership(out, membership.membership());
}

/// The inverse of [`put_snapshot_meta`].
pub(crate) fn snapshot_meta(bytes: &[u8]) -> Option<(Option<LogId>, StoredMembership)> {
    let mut input = ByteCursor(bytes);
    let last = input.option(ByteCursor::log_id)?;
    let membership_log_id = input.option(ByteCursor::log_id)?;
    // An uninitialised group has no voter set, which `Membership::new` rejects.
    let members = if membership_log_id.is_none() { Membership::default() } else { membership(&mut input)? };
    Some((last, StoredMembership::new(membership_log_id, members)))
}

pub(crate) fn put_checkpoint(out: &mut Vec<u8>, checkpoint: &GroupCheckpoint) {
    out.push(VERSION);
    out.extend_from_slice(&checkpoint.replica.to_le_bytes());
    match &checkpoint.vote {
        None => out.push(0),
        Some(vote) => {
            out.push(1);
            put_vote(out, vote);
        }
    }
    put_log_id(out, checkpoint.purged.as_ref());
    put_log_id(out, checkpoint.committed.as_ref());
}

/// The inverse of [`put_checkpoint`].
pub(crate) fn checkpoint(bytes: &[u8]) -> Option<GroupCheckpoint> {
    let mut input = ByteCursor(bytes);
    if input.u8()? != VERSION {
        return None;
    }
    let replica = input.u64()?;
    let vote = input.option(ByteCursor::vote)?;
    let (purged, committed) = (input.option(ByteCursor::log_id)?, input.option(ByteCursor::log_id)?);
    input.end()?;
    Some(GroupCheckpoint { replica, vote, purged, committed })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn members() -> impl Strategy<Value = Membership> {
        let ids = prop::collection::btree_set(any::<u64>(), 1..6);
        prop::collection::vec(ids, 1..3).prop_map(|configs| {
            let all = configs.iter().flatten().map(|id| (*id, Peer { node: NodeId(id / 3) }));
            let peers: BTreeMap<u64, Peer> = all.collect();
            Membership::new(configs, peers).unwrap()
        })
    }

    fn id() -> impl Strategy<Value = Option<LogId>> {
        prop::option::of((0..MAX_COUNTER, any::<u64>(), 0..MAX_COUNTER).prop_map(|(t, n, i)| log_id(t, n, i)))
    }

    proptest! {
        #[test]
        fn snapshot_meta_and_checkpoints_round_trip(m in members(), last in id(), purged in id(), replica: u64, term in 0..MAX_COUNTER, committed: bool) {
            let mut out = Vec::new();
            let stored = StoredMembership::new(Some(log_id(1, 2, 3)), m);
            put_snapshot_meta(&mut out, last.as_ref(), &stored);
            prop_assert_eq!(snapshot_meta(&out), Some((last, stored)));

            let vote = Some(Vote { leader_id: LeaderId { term, node_id: replica }, committed });
            let expected = GroupCheckpoint { replica, vote, purged, committed: last };
            let mut out = Vec::new();
            put_checkpoint(&mut out, &expected);
            prop_assert_eq!(checkpoint(&out), Some(expected));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            snapshot_meta(&bytes);
            checkpoint(&bytes);
            membership(&mut ByteCursor(&bytes));
        }
    }
}
