//! A new cluster whose join list names three or more nodes is *founding* until every group has three copies.
//!
//! All groups begin on the first node. Nodes serve no client meanwhile, so nothing is acknowledged with one copy.
//!
//! *Invariants:*
//! - The founding precedes the cluster in meta's log, so every state that lists a node knows of it.
//! - An existing cluster never begins one, whichever nodes it loses.
//!
//! *Not here:* waiting for the copies (`node::first_copies`).

use bytes::Bytes;

use super::State;
use super::amendment::Amendment;
use super::placement::copies;

/// The fewest copies that survive the loss of one.
pub const SAFE_COPIES: usize = 3;

/// The number of listed nodes is kept as the sequence of this application, which every snapshot can hold.
const APP: &str = "founders";

impl State {
    /// How many nodes the join list names, while the cluster is founding.
    pub fn founders(&self) -> Option<usize> {
        self.applications.get(APP).map(|nodes| *nodes as usize)
    }

    pub(super) fn set_founders(&mut self, nodes: u32) {
        if nodes == 0 {
            self.applications.remove(APP);
        } else if self.cluster.is_none() {
            self.applications.insert(APP.to_owned(), nodes.into());
        }
    }
}

/// The entry that must be committed before a cluster is created by `listed` nodes, if any.
pub fn first_entry(listed: usize, replication: u32, state: &State) -> Option<Bytes> {
    let founders = (listed.min(copies::desired(replication)) >= SAFE_COPIES).then_some(listed);
    // An interrupted start may have had another list.
    (founders != state.founders()).then(|| Amendment::SetFounders(founders.unwrap_or(0) as u32).encode())
}

#[cfg(test)]
mod tests {
    use metrolith_fixtures::golden::golden;

    use super::*;
    use crate::meta::{ClusterId, snapshot};

    #[test]
    fn only_a_new_cluster_that_can_have_three_copies_is_founding() {
        let mut state = State::default();
        for (listed, replication, founders) in
            [(0, 3, None), (3, 3, Some(3)), (2, 3, None), (3, 1, None), (4, 5, Some(4))]
        {
            if let Some(entry) = first_entry(listed, replication, &state) {
                Amendment::decode(&entry).unwrap().apply(&mut state);
            }
            assert_eq!(state.founders(), founders, "{listed} {replication}");
        }
        state.cluster = Some(ClusterId(uuid::Uuid::from_u128(1)));
        state = snapshot::decode(snapshot::encode(&state).into()).unwrap();
        for (nodes, founders) in [(5, Some(4)), (0, None), (3, None)] {
            state.set_founders(nodes);
            assert_eq!(state.founders(), founders);
        }
    }

    #[test]
    fn the_entry_keeps_its_bytes() {
        let entry = golden("meta_founders_1.bin", &Amendment::SetFounders(3).encode());
        assert_eq!(Amendment::decode(&entry.into()), Ok(Amendment::SetFounders(3)));
    }
}
