//! Parse errors.
//!
//! *Invariants:* messages and positions match those of Prometheus. Only the first error is reported.
//!
//! *Not here:* evaluation errors (`exec`).

use std::fmt;

use super::position::{LineCol, Span};
use crate::error::{HasKind, Kind};

/// The first error in a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseError {
    /// The offending bytes.
    pub span: Span,
    /// Line and column of the span's start; `None` if it is past the end or the query is empty.
    pub position: Option<LineCol>,
    pub message: String,
}

impl ParseError {
    pub(super) fn new(error: RawParseError, query: &str) -> Self {
        let RawParseError { span, message } = error;
        let position = if query.is_empty() { None } else { LineCol::of(query, span.start) };
        Self { span, position, message }
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            Some(at) => write!(f, "{at}: parse error: {}", self.message),
            None if self.span.start == 0 => write!(f, "unknown position: parse error: {}", self.message),
            None => write!(f, "invalid position: parse error: {}", self.message),
        }
    }
}

impl std::error::Error for ParseError {}

impl HasKind for ParseError {
    fn kind(&self) -> Kind {
        Kind::Invalid
    }
}

/// A parse error whose line and column have not been computed yet.
#[derive(Debug)]
pub(super) struct RawParseError {
    pub span: Span,
    pub message: String,
}

impl RawParseError {
    pub(super) fn new(span: Span, message: impl Into<String>) -> Self {
        Self { span, message: message.into() }
    }
}
