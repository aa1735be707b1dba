//! A replica's vote is a promise: it never regresses, even across crashes. Checked on network messages and in the log
//! of a restarted node.

use std::collections::BTreeMap;

use super::super::world::World;
use metrolith_raft::{Candidacy, GroupId, ReplicaId};

/// The highest candidacy (term and candidate) that each replica has voted for, by group and replica.
#[derive(Default)]
pub(in super::super) struct Promises(BTreeMap<(u64, u64), Candidacy>);

impl Promises {
    pub(in super::super) fn highest(&self, group: u64, replica: u64) -> Option<Candidacy> {
        self.0.get(&(group, replica)).copied()
    }

    /// Records the vote in a replica's response to a candidate. `earlier` was its highest when the request arrived:
    /// responses that wait for the same sync may leave in any order.
    pub(in super::super) fn record(
        &mut self,
        world: &World,
        (group, replica): (u64, u64),
        earlier: Option<Candidacy>,
        promise: Candidacy,
    ) {
        let highest = self.0.entry((group, replica)).or_insert(promise);
        if let Some(earlier) = earlier.filter(|earlier| promise < *earlier) {
            let details = format!("group {group}, replica {replica:x}: promised {earlier:?}, then {promise:?}");
            world.record_violation("promises_are_kept", details);
        }
        *highest = promise.max(*highest);
    }

    /// Checks the vote that a restarted node recovered from its log.
    pub(in super::super) fn check_recovered(
        &self,
        world: &World,
        group: GroupId,
        replica: Option<ReplicaId>,
        vote: Option<Candidacy>,
    ) {
        let Some(replica) = replica else { return };
        if let Some(promised) = self.0.get(&(group.0, replica.0)).filter(|promised| vote.as_ref() < Some(promised)) {
            let details = format!("group {group}, replica {replica}: promised {promised:?}, its log has {vote:?}");
            world.record_violation("promises_are_kept", details);
        }
    }
}
