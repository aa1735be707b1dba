//! Evaluation errors.
//!
//! *Invariants:* [`Error::Query`] messages match those of Prometheus and carry no position.
//!
//! *Not here:* parse errors (`parser`), warnings (`annotations`).

use crate::ParseError;
use metrolith_model::error::{self, HasKind, Kind};

// These two failures ask for another attempt, and never reach a user. They have no variants of their own, because
// programs match `Error` exhaustively, and because the first one travels between nodes as text.
pub(super) const HOUR_OVERFLOW: &str = "avg_over_time needs raw samples, because the sum of an hour overflows";
pub(super) const SHORT_LIVED: &str = "most series live for only a few of the steps";

/// What may let a failed evaluation succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Fewer series at a time, or else fewer steps.
    SmallerPieces,
    FewerSteps,
    /// All series in one place.
    Undivided,
    /// No hourly summaries.
    RawSamples,
    Nothing,
}

/// Why an evaluation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The query cannot be evaluated on this data (API error type `execution`).
    #[error("{0}")]
    Query(String),
    /// A duration expression is undefined or out of range for these query times (API error type `bad_data`).
    #[error(transparent)]
    Duration(#[from] ParseError),
    /// More samples than `max_samples` would be in memory at once.
    #[error("query processing would load too many samples into memory in query execution")]
    TooManySamples,
    /// The evaluation alone would hold more than `max_bytes` in memory at once.
    #[error(
        "query needs more than its budget of {limit} bytes of memory: aggregate earlier, give subqueries a longer step, \
         or raise query.max_bytes"
    )]
    TooManyBytes { limit: usize },
    /// Reserving memory failed: the query as a whole, or all queries in the process together, would exceed a limit.
    #[error("{0}")]
    Bytes(#[source] error::Error),
    /// The client disconnected, or the query was cancelled through the API.
    #[error("query was canceled in expression evaluation")]
    Cancelled,
    /// The query took too long.
    #[error("query timed out in expression evaluation")]
    TimedOut,
    /// A thread evaluating the query panicked.
    #[error("query evaluation stopped unexpectedly")]
    Panicked,
    /// Partial results cannot be merged; the query must be evaluated over all series in one place.
    #[error("cannot merge partial aggregations: {0}")]
    NotMergeable(&'static str),
    #[error("expanding series: {0}")]
    Storage(#[source] error::Error),
}

impl Error {
    pub fn query(text: impl Into<String>) -> Self {
        Self::Query(text.into())
    }

    pub fn remedy(&self) -> Remedy {
        match self {
            Self::Query(text) if text == HOUR_OVERFLOW => Remedy::RawSamples,
            Self::NotMergeable(SHORT_LIVED) => Remedy::FewerSteps,
            Self::NotMergeable(_) => Remedy::Undivided,
            _ if self.kind() == Kind::Limited => Remedy::SmallerPieces,
            _ => Remedy::Nothing,
        }
    }

    /// Two series of one vector ended up with the same labels.
    pub fn same_labels() -> Self {
        Self::query("vector cannot contain metrics with the same labelset")
    }
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        match self {
            Self::Query(_) | Self::Duration(_) => Kind::Invalid,
            Self::TooManySamples | Self::TooManyBytes { .. } => Kind::Limited,
            Self::Cancelled => Kind::Cancelled,
            Self::TimedOut => Kind::Unavailable,
            Self::Panicked | Self::NotMergeable(_) => Kind::Internal,
            Self::Storage(e) | Self::Bytes(e) => e.kind(),
        }
    }
}
