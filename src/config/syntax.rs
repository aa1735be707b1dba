//! The options of the YAML library, and its errors in words that help the author of a configuration file.
//!
//! *Invariants:* no error quotes a line of the file, which may hold a secret.
//!
//! *Not here:* the keys (`yaml`, `scrape`).

use serde::de::DeserializeOwned;
use serde_saphyr::{Error, Options};

use super::unknown_key_message;

/// Enough for a generated file with a million static targets.
const MAX_NODES: usize = 20_000_000;

/// The YAML library writes these for programmers.
const REWORDINGS: [(&str, &str); 5] = [
    ("use from_str_multiple or from_str_multiple_with_options", "remove the `---` between them"),
    (", set DuplicateKeyPolicy in Options if acceptable", ""),
    ("cannot deserialize null into string; use Option<String>", "a value is missing"),
    ("expected sequence start", "expected a list such as [a, b]"),
    ("expected mapping start", "expected keys and values such as {a: b}"),
];

pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_saphyr::from_str_with_options(without_empty_document(text), options()).map_err(|e| explain(&e))
}

/// Templates often end a file with the line that starts another document.
pub(super) fn without_empty_document(text: &str) -> &str {
    text.trim_end().strip_suffix("---").filter(|rest| rest.ends_with('\n')).unwrap_or(text)
}

pub(super) fn options() -> Options {
    let mut options = Options::default();
    if let Some(budget) = &mut options.budget {
        (budget.max_nodes, budget.max_events) = (MAX_NODES, 2 * MAX_NODES);
        // Hundreds of jobs may share one anchor.
        budget.enforce_alias_anchor_ratio = false;
    }
    options
}

pub(super) fn explain(error: &Error) -> String {
    match error.without_snippet() {
        Error::AliasError { error, .. } => explain(error),
        Error::SerdeUnknownField { field, expected, location, .. } => {
            format!("line {}: {}", location.line(), unknown_field_message(field, expected))
        }
        other => {
            let text = REWORDINGS.iter().fold(other.to_string(), |text, (theirs, ours)| text.replace(*theirs, ours));
            strip_duplicate_location(&text)
        }
    }
}

fn unknown_field_message(field: &str, known: &[&str]) -> String {
    // `{password:abc}` is one key.
    if let Some((key, _)) = field.split_once([':', '=', ' ']) {
        return format!("expected a colon and a space after {key:?}");
    }
    let is_discovery = |key: &&str| key.ends_with("_sd_configs") || *key == "static_configs";
    let discoveries: Vec<&str> = known.iter().copied().filter(is_discovery).collect();
    if is_discovery(&field) && !discoveries.is_empty() {
        return format!(
            "{field} is not supported, only {}. List these targets in a file or at a URL, or scrape them with a \
             Prometheus agent that writes to Metrolith",
            discoveries.join(", ")
        );
    }
    let message = unknown_key_message(field, known);
    if message.ends_with('?') { message } else { format!("{message}, expected one of {}", known.join(", ")) }
}

/// Removes the location that the library appends if the error already starts with a line number.
fn strip_duplicate_location(error: &str) -> String {
    let position = error.rfind(" at line ").filter(|_| error.starts_with("line "));
    position.map_or(error, |at| &error[..at]).to_owned()
}
