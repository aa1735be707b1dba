//! Error kinds, classified by what the caller should do next.
//!
//! Every module has its own `thiserror` enum; each maps to a [`Kind`] through [`HasKind`], and only `api::http::reply`
//! turns a kind into a status code.
//!
//! *Invariants:* the kind is set where the error is created, and never inferred from a message.
//!
//! *Not here:* status codes (`api`), messages (each module's enum).

use std::fmt;

/// The class of a failure, which determines how the caller should react.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The request is invalid and a retry will fail too (HTTP 400).
    Invalid,
    /// The requested item does not exist (404).
    NotFound,
    /// A tenant or node limit was reached: slow down or raise the limit (429, or 422 for queries).
    Limited,
    /// A query needs raw samples of which only rollups are left: move it onto whole hours, or start later (422).
    Expired,
    /// A transient failure: retry later, possibly on another node (503).
    Unavailable,
    /// Stored data is corrupt: an operator must investigate (500).
    Corrupt,
    /// The caller disconnected or cancelled the request (499).
    Cancelled,
    /// A bug in Metrolith (500).
    Internal,
}

/// An error that has a [`Kind`].
pub trait HasKind {
    fn kind(&self) -> Kind;
}

/// The first line of an error's innermost source. A library's outer errors usually add no information.
pub fn root_cause(e: &(dyn std::error::Error + 'static)) -> String {
    let last = std::iter::successors(Some(e), |e| e.source()).last().unwrap_or(e).to_string();
    last.lines().next().unwrap_or_default().trim_end_matches([':', ' ']).to_owned()
}

/// A kind and a message, for boundaries that need no structured error.
#[derive(Debug, Clone)]
pub struct Error {
    pub kind: Kind,
    /// Names the operation that failed and the id involved. Starts in lower case.
    pub message: String,
}

impl Error {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        self.kind
    }
}
