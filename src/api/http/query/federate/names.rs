//! Names and labels as both formats of federation write them.

use metrolith_model::{Labels, METRIC_NAME};

/// Escapes a name for legacy clients by replacing invalid characters with `_`.
pub(super) fn escape_legacy(name: &str) -> String {
    let is_valid = |at: usize, c: char| c.is_ascii_alphabetic() || c == ':' || at > 0 && c.is_ascii_digit();
    name.char_indices().map(|(at, c)| if is_valid(at, c) { c } else { '_' }).collect()
}

/// The labels beside the name. An empty `instance` keeps a scraper with `honor_labels` from adding this node's address.
pub(super) fn exposed_labels(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    let no_instance = (!labels.has("instance")).then_some(("instance", ""));
    labels.iter().filter(|(name, _)| *name != METRIC_NAME).chain(no_instance)
}
