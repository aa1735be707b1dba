//! Leases, which give one node at a time the right to do a job.
//!
//! A node keeps its leases as long as it renews them. Another node that wants a lease judges expiry on its own clock,
//! and sends the log index of the last renewal it saw (`expired_renewal`). Meta refuses if the holder has renewed
//! since.

use super::State;
use crate::meta::reply::{MetaReply, Refusal};
use metrolith_model::NodeId;
use metrolith_model::cold::CollectTree;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The holder of the lease.
    pub node: NodeId,
    /// A fencing token that increases with every grant; an older token identifies a former holder.
    pub fence: u64,
}

impl State {
    pub(super) fn lease(
        &mut self,
        name: String,
        node: NodeId,
        expired_renewal: Option<u64>,
    ) -> Result<MetaReply, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::UnknownNode(node));
        }
        let held = self.leases.get(&name).filter(|lease| lease.node != node);
        if let Some(holder) = held.map(|lease| lease.node) {
            if expired_renewal.is_none() || self.renewals.get(&holder).copied() != expired_renewal {
                return Err(Refusal::LeaseHeld(holder));
            }
            // Renewals are per node, so all of the holder's leases have expired.
            self.end_leases_of(holder);
        }
        // The log index of this entry serves as both the fencing token and the first renewal.
        let fence = self.applied;
        self.leases.insert(name, Lease { node, fence });
        self.renewals.insert(node, fence);
        Ok(MetaReply::Leased(fence))
    }

    pub(super) fn release(&mut self, name: &str, fence: u64) -> MetaReply {
        if let Some(lease) = self.leases.get(name).copied()
            && lease.fence == fence
        {
            self.leases.remove(name);
            if self.leases.values().all(|other| other.node != lease.node) {
                self.renewals.remove(&lease.node);
            }
        }
        MetaReply::Done
    }

    pub(super) fn renew(&mut self, node: NodeId) -> MetaReply {
        let index = self.applied;
        if let Some(renewal) = self.renewals.get_mut(&node) {
            *renewal = index;
        }
        MetaReply::Done
    }

    pub(super) fn end_leases_of(&mut self, node: NodeId) {
        self.leases.retain(|_, lease| lease.node != node);
        self.renewals.remove(&node);
    }

    /// Panics if leases and renewals are inconsistent.
    pub(super) fn check_leases(&self) {
        let holders: std::collections::BTreeSet<&NodeId> = self.leases.values().map(|lease| &lease.node).collect_tree();
        assert_eq!(holders, self.renewals.keys().collect_tree(), "BUG: lease holders and renewals differ");
        assert!(holders.iter().all(|node| self.nodes.contains_key(node)), "BUG: lease held by an unknown node");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::cluster::Node;
    use crate::meta::command::Command;
    use crate::meta::state::ClusterId;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn acquire(state: &mut State, node: NodeId, expired_renewal: Option<u64>) -> MetaReply {
        apply(state, Command::Lease { name: "work".into(), node, expired_renewal })
    }

    fn apply(state: &mut State, command: Command) -> MetaReply {
        state.applied += 1;
        let reply = state.apply(command);
        state.check_leases();
        reply
    }

    fn two_nodes() -> State {
        let node = |id| (id, Node { id, ..Node::default() });
        State { cluster: Some(ClusterId(uuid::Uuid::nil())), nodes: [node(A), node(B)].into(), ..State::default() }
    }

    #[test]
    fn lease_is_exclusive_until_it_is_released() {
        let state = &mut two_nodes();
        assert_eq!(acquire(state, A, None), MetaReply::Leased(1));
        assert_eq!(acquire(state, B, None), MetaReply::Refused(Refusal::LeaseHeld(A)));
        // Reacquiring after a restart fences off the previous process.
        assert_eq!(acquire(state, A, None), MetaReply::Leased(3));
        assert_eq!(apply(state, Command::Release { name: "work".into(), fence: 1 }), MetaReply::Done);
        assert_eq!(acquire(state, B, None), MetaReply::Refused(Refusal::LeaseHeld(A)), "the released token was stale");
        apply(state, Command::Release { name: "work".into(), fence: 3 });
        assert_eq!(acquire(state, B, None), MetaReply::Leased(7));
    }

    #[test]
    fn node_loses_its_leases_unless_it_has_renewed() {
        let state = &mut two_nodes();
        acquire(state, A, None);
        apply(state, Command::Lease { name: "other".into(), node: A, expired_renewal: None });
        apply(state, Command::RenewLeases(A));
        assert_eq!(
            acquire(state, B, Some(2)),
            MetaReply::Refused(Refusal::LeaseHeld(A)),
            "the holder has renewed since"
        );
        assert_eq!(acquire(state, B, Some(3)), MetaReply::Leased(5));
        assert_eq!(state.leases.len(), 1, "the old holder loses all its leases");
        apply(state, Command::RenewLeases(A));
        assert!(!state.renewals.contains_key(&A), "it has no leases to renew");
        assert_eq!(acquire(state, NodeId(9), None), MetaReply::Refused(Refusal::UnknownNode(NodeId(9))));
    }
}
