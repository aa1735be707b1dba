//! The settings of an inhibition rule.
//!
//! *Not here:* reading them (`config`), finding the alerts that inhibit (`inhibit`).

use super::matcher::Matcher;

/// A firing alert that matches `source` mutes the alerts that match `target` and agree with it on the labels `equal`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InhibitRule {
    /// May be empty.
    pub name: String,
    pub source: Vec<Matcher>,
    pub target: Vec<Matcher>,
    pub equal: Vec<String>,
}
