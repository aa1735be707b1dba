//! Why a node is not what its reader expects.
//!
//! *Invariants:* a mismatch of types does not quote the value, which may be a secret.

use std::fmt::{self, Display};

use serde::de::{Expected, Unexpected};

#[derive(Debug)]
pub struct Mismatch {
    /// Zero until the error passes a node.
    pub line: usize,
    /// The nearest key, or empty.
    pub key: String,
    pub reason: String,
    /// If `key` is unknown, the keys that are allowed in its place.
    pub known_keys: Option<&'static [&'static str]>,
    pub has_value: bool,
}

impl Mismatch {
    pub(super) fn new(line: usize, reason: impl Display) -> Self {
        Self { line, key: String::new(), reason: reason.to_string(), known_keys: None, has_value: true }
    }

    /// Fills in what is not known of the place yet.
    pub fn at(mut self, line: usize, key: &str) -> Self {
        if self.line == 0 {
            self.line = line;
        }
        if self.key.is_empty() {
            key.clone_into(&mut self.key);
        }
        self
    }
}

/// Omits the key: in `{password: a,b}`, a part of a secret is one.
impl Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

impl From<Mismatch> for String {
    fn from(mismatch: Mismatch) -> Self {
        mismatch.to_string()
    }
}

impl std::error::Error for Mismatch {}

impl serde::de::Error for Mismatch {
    fn custom<T: Display>(reason: T) -> Self {
        Self::new(0, reason)
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(0, format_args!("expected {expected}"))
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::new(0, format_args!("expected one of {}", known.join(", ")))
    }

    fn unknown_field(_: &str, known: &'static [&'static str]) -> Self {
        Self { known_keys: Some(known), ..Self::new(0, "unknown key") }
    }
}
