//! The prefix that tells a section of deltas from one of samples (`ingest/deltas/format.md`).
//!
//! *Invariants:* a section of samples starts with the length of its tenant, which is not 0.
//!
//! *Not here:* the rest of a section (`entry`).

use crate::codec::{ByteReader, Malformed};

/// What the floats and histograms of a section are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum RowKind {
    #[default]
    Samples,
    /// Delta rows (`model::delta`) of protocol level 11.
    Deltas,
    /// Delta rows with the time of their leader.
    TimedDeltas,
}

impl RowKind {
    pub(super) fn of_section(section: &[u8]) -> Self {
        match section {
            [0, 0, ..] => Self::TimedDeltas,
            [0, ..] => Self::Deltas,
            _ => Self::Samples,
        }
    }

    pub(super) fn has_deltas(self) -> bool {
        self != Self::Samples
    }

    fn prefix(self) -> &'static [u8] {
        match self {
            Self::Samples => &[],
            Self::Deltas => &[0],
            Self::TimedDeltas => &[0; 10],
        }
    }

    /// Leaves the time to [`set_time`].
    pub(super) fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix());
    }

    /// Returns the kind, and the time if it has one.
    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<(Self, Option<i64>), Malformed> {
        let kind = Self::of_section(r.rest());
        Ok((kind, r.take(kind.prefix().len(), "row kind")?.last_chunk().copied().map(i64::from_le_bytes)))
    }
}

/// Does nothing unless the section has room for a time.
pub(super) fn set_time(section: &mut [u8], now_ms: impl FnOnce() -> i64) {
    if let [0, 0, rest @ ..] = section
        && let Some(time) = rest.first_chunk_mut()
    {
        *time = now_ms().to_le_bytes();
    }
}
