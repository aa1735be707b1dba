//! Errors of reading and writing other systems' files.

use std::fmt::Display;
use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input is malformed or unsupported. `place` names the file, line or offset.
    #[error("{place}: {reason}")]
    Invalid { place: String, reason: String },
    /// Reading or writing failed. `action` is a phrase such as "read chunks/000001".
    #[error("{action}: {source}")]
    Io { action: String, source: io::Error },
}

impl Error {
    pub fn invalid(place: impl Display, reason: impl Display) -> Self {
        Self::Invalid { place: place.to_string(), reason: reason.to_string() }
    }

    /// Whether memory was short, so that the same input may succeed later.
    pub fn is_shortage(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::OutOfMemory)
    }

    pub fn io(action: impl Display, source: io::Error) -> Self {
        Self::Io { action: action.to_string(), source }
    }
}
