//! Keeps the first value of a timestamp where history and imports bypass the heads.
//!
//! *Invariants:* their blocks rank in the order of their commits, whatever the nodes' clocks show.
//!
//! *Not here:* ranks (`store::catalog::Block::rank`), finding conflicts (`duplicates`), merges (`compact::precedence`).

use crate::meta::{State, protocol};

/// Above any time in milliseconds, which is the sequence number at earlier protocol levels.
const FIRST_SEQUENCE: u64 = 1 << 48;

/// The sequence number of blocks that are committed on condition that their table is still at `version`. `None` while
/// some nodes use the time instead.
pub(super) fn sequence_after(state: &State, version: Option<u64>) -> Option<u64> {
    (state.protocol_level() >= protocol::RANK_BY_VERSION).then_some(FIRST_SEQUENCE + version.map_or(0, |v| v + 1))
}
