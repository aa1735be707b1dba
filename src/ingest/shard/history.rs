//! The entry that closes all windows of history, and how a shard applies history.
//!
//! *Invariants:* the windows of one entry share a flush sequence, so that every leader writes the same blocks for them.
//!
//! *Not here:* choosing between the log and the table (`ingest::backfill`), the blocks (`ingest::flush::blocks`).

use bytes::Bytes;

use super::entry::{CLOSE_HISTORY, Section, VERSION};
use super::machine::{ClosedWindow, ShardState};
use super::reply::{RowRejection, SectionReply};
use metrolith_model::codec::{ByteReader, Malformed, put_zigzag};

/// Closes the windows that begin before `end`.
pub(crate) fn close_history_entry(end: i64) -> Bytes {
    let mut out = vec![VERSION, CLOSE_HISTORY];
    put_zigzag(&mut out, end);
    out.into()
}

/// Returns `None` for an entry of another kind.
pub(super) fn decode_close(entry: &[u8]) -> Option<Result<i64, Malformed>> {
    Some(ByteReader::new(entry.strip_prefix(&[VERSION, CLOSE_HISTORY])?).zigzag("end of history"))
}

pub(super) fn refuse(section: &Section<'_>) -> SectionReply {
    let refused = (0..section.rows() as u32).map(|row| (row, RowRejection::TooManyWindows)).collect();
    SectionReply { created: 0, refused, dropped_exemplars: 0 }
}

impl ShardState {
    pub(super) fn close_history(&mut self, end: i64) {
        let starts = Vec::from_iter(self.head.windows().iter().map(|window| window.start).filter(|start| *start < end));
        let closed = self.head.close_all(&starts);
        self.ledger.last_sequence += u64::from(!closed.is_empty());
        let sequence = self.ledger.last_sequence;
        self.ledger.closed.extend(closed.into_iter().map(|(start, generation)| ClosedWindow {
            sequence,
            start,
            generation,
        }));
    }
}
