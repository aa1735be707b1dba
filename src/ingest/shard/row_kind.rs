//! The prefix that tells the kind of a section (`format.md`, `ingest/deltas/format.md`, `sending/format.md`).
//!
//! *Invariants:* a section of samples starts with the length of its tenant, which is not 0. No tenant has a control
//! character.
//!
//! *Not here:* the rest of a section (`entry`).

use metrolith_model::codec::{ByteReader, Malformed};

/// What the floats and histograms of a section are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RowKind {
    #[default]
    Samples,
    /// Delta rows (`model::delta`) of protocol level 11.
    Deltas,
    /// Delta rows with the time of their leader.
    TimedDeltas,
    /// Samples of scrapes and rules, which are sent on to all destinations of their tenant.
    OwnSamples,
    /// Other samples, which are sent on to the destinations with `mirror`.
    MirroredSamples,
    /// Timed deltas whose totals are sent on in the same way.
    MirroredDeltas,
    /// Samples of any age (`head::history`), from protocol level 14.
    History,
    /// Samples of OTLP, which a series takes from one sender at a time (`head::senders`), from protocol level 15.
    OtlpSamples,
    /// The same, sent on to the destinations with `mirror`.
    MirroredOtlpSamples,
}

impl RowKind {
    pub(crate) fn of_section(section: &[u8]) -> Self {
        match section {
            [0, 0, ..] => Self::TimedDeltas,
            [0, ..] => Self::Deltas,
            [1, 0, ..] => Self::MirroredDeltas,
            [1, 1, ..] => Self::OwnSamples,
            [1, 2, ..] => Self::MirroredSamples,
            [1, 3, ..] => Self::History,
            [1, 4, ..] => Self::OtlpSamples,
            [1, 5, ..] => Self::MirroredOtlpSamples,
            _ => Self::Samples,
        }
    }

    pub(crate) fn has_deltas(self) -> bool {
        matches!(self, Self::Deltas | Self::TimedDeltas | Self::MirroredDeltas)
    }

    pub(crate) fn is_sent_on(self) -> bool {
        !matches!(self, Self::Samples | Self::History | Self::OtlpSamples)
    }

    pub(super) fn refuses_second_senders(self) -> bool {
        matches!(self, Self::OtlpSamples | Self::MirroredOtlpSamples)
    }

    fn prefix(self) -> &'static [u8] {
        match self {
            Self::Samples => &[],
            Self::Deltas => &[0],
            Self::TimedDeltas => &[0; 10],
            Self::MirroredDeltas => &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            Self::OwnSamples => &[1, 1],
            Self::MirroredSamples => &[1, 2],
            Self::History => &[1, 3],
            Self::OtlpSamples => &[1, 4],
            Self::MirroredOtlpSamples => &[1, 5],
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
    if let [0 | 1, 0, rest @ ..] = section
        && let Some(time) = rest.first_chunk_mut()
    {
        *time = now_ms().to_le_bytes();
    }
}
