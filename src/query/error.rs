//! Errors of queries and look-ups.

use metrolith_catalog::store::InArchiveTier;
use metrolith_catalog::store::fail_fast::BucketUnavailable;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_promql::ParseError;
use metrolith_promql::exec::error::Error as EvalError;

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("{0}")]
    Parse(#[from] ParseError),
    /// A range query must yield a scalar or an instant vector.
    #[error("invalid expression type \"{0}\" for range query, must be Scalar or instant Vector")]
    RangeType(&'static str),
    #[error("{0}")]
    Eval(#[from] EvalError),
    /// The evaluation thread panicked or was shut down.
    #[error("query evaluation stopped unexpectedly")]
    Lost,
}

impl HasKind for QueryError {
    fn kind(&self) -> Kind {
        match self {
            Self::Parse(_) | Self::RangeType(_) => Kind::Invalid,
            Self::Eval(e) => e.kind(),
            Self::Lost => Kind::Internal,
        }
    }
}

/// The reason a job did not complete.
#[derive(Debug, thiserror::Error)]
pub enum Interrupted {
    #[error("timed out")]
    TimedOut,
    #[error("cancelled")]
    Cancelled,
    #[error("the node is shutting down: try again, or on another node")]
    ShuttingDown,
    #[error("{0}")]
    QueueFull(Error),
    /// The job's thread panicked or was shut down.
    #[error("stopped unexpectedly")]
    Lost,
}

impl From<Interrupted> for QueryError {
    fn from(reason: Interrupted) -> Self {
        match reason {
            Interrupted::TimedOut => EvalError::TimedOut.into(),
            Interrupted::Cancelled => EvalError::Cancelled.into(),
            Interrupted::ShuttingDown | Interrupted::QueueFull(_) => EvalError::Storage(reason.into()).into(),
            Interrupted::Lost => Self::Lost,
        }
    }
}

impl From<Interrupted> for Error {
    fn from(reason: Interrupted) -> Self {
        match reason {
            Interrupted::TimedOut => Error::new(Kind::Unavailable, "look-up took longer than query.timeout"),
            Interrupted::Cancelled => Error::new(Kind::Cancelled, "look-up was canceled"),
            Interrupted::ShuttingDown => Error::new(Kind::Unavailable, reason.to_string()),
            Interrupted::QueueFull(e) => e,
            Interrupted::Lost => Error::new(Kind::Internal, "look-up stopped unexpectedly"),
        }
    }
}

/// Converts a storage error to a query error that never blames the client.
pub(crate) fn storage_error(e: impl HasKind + std::error::Error + 'static) -> Error {
    if let Some(unavailable) = BucketUnavailable::find_in(&e) {
        return Error::new(Kind::Unavailable, unavailable.to_string());
    }
    if let Some(archived) = InArchiveTier::find_in(&e) {
        return Error::new(Kind::Internal, archived.to_string());
    }
    let kind = match e.kind() {
        Kind::NotFound | Kind::Invalid => Kind::Internal,
        kind => kind,
    };
    Error::new(kind, e.to_string())
}
