//! At most one process leads per candidacy, so a restarted node must win a new election before it leads again. The
//! check observes network messages.
//!
//! *Terms:*
//! - *process*: one incarnation of a node, from start to crash.
//! - *candidacy*: a Raft term together with one of its candidates. The term alone is not enough, because openraft
//!   allows several leaders in one term.

use std::collections::BTreeMap;

use super::super::world::World;
use metrolith_raft::{Candidacy, GroupId};

/// The leading process (node and incarnation) of each group and candidacy.
#[derive(Default)]
pub(in super::super) struct Leaders(BTreeMap<(u64, Candidacy), (u64, u64)>);

impl Leaders {
    /// The number of elections won so far, in all groups.
    pub(in super::super) fn elections(&self) -> usize {
        self.0.len()
    }

    /// Records that a process sent a message as leader under this candidacy.
    pub(in super::super) fn record_leader(
        &mut self,
        world: &World,
        group: u64,
        candidacy: Candidacy,
        process: (u64, u64),
    ) {
        let known_leader = self.0.entry((group, candidacy)).or_insert_with(|| {
            let (term, (node, _)) = (candidacy.0, process);
            world.trace.event(|| format!("group {}: node {node} leads in term {term}", GroupId(group)));
            process
        });
        if *known_leader != process {
            let details =
                format!("group {group}, {candidacy:?}: processes {known_leader:?} and {process:?} are both leader");
            *known_leader = process;
            world.record_violation("leaders_are_elected", details);
        }
    }
}
