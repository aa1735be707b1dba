//! Reads settings from YAML, with errors in words that help the author of the file.
//!
//! *Invariants:* no error quotes a line of the file, which may hold a secret.
//!
//! *Not here:* YAML itself (`crate::yaml`), the keys (`yaml`, `scrape`).

use serde::de::DeserializeOwned;

use crate::unknown_key_message;
use crate::yaml::{self, Dialect, Documents, Entry, Mismatch};

/// Thousands of jobs may share one anchor.
const MAX_ALIASED_BYTES: usize = 128 << 20;
/// A longer unknown key may be a token.
const MAX_KEY_BYTES: usize = 32;

/// The complaint about whatever follows the first document.
pub(crate) fn more_documents(documents: &Documents) -> Option<String> {
    let second = documents.roots.iter().skip(1).find(|root| !root.is_null());
    let place = second.map(|root| format!("line {}", root.position.line));
    let place = place.as_deref().or_else(|| documents.error.as_ref()?.split(": ").nth(1))?;
    Some(format!("{place}: only the first YAML document is read: remove the `---` above, or unindent the first key"))
}

/// Gives `reader` the text as YAML 1.2, or else as Prometheus reads it.
pub(crate) fn read<T>(text: &str, reader: impl Fn(&Documents) -> Result<T, String>) -> Result<T, String> {
    let parse = |dialect| {
        yaml::parse_bounded(text, dialect, MAX_ALIASED_BYTES).map_err(|e| e.trim_start_matches("yaml: ").to_owned())
    };
    let first = parse(Dialect::Standard).and_then(|documents| reader(&documents));
    let result = first.or_else(|error| reader(&parse(Dialect::Go).map_err(|_| error)?));
    result.map_err(|error| yaml::with_false_space(text, error))
}

/// Reads a text of at most one document.
pub fn parse<T: DeserializeOwned + Default>(text: &str) -> Result<T, String> {
    read(text, |documents| match more_documents(documents) {
        Some(error) => Err(error),
        None => documents.first().map_or_else(|| Ok(T::default()), yaml::from_node).map_err(explain),
    })
}

pub(crate) fn value<T: DeserializeOwned>(entry: Entry<'_>) -> Result<T, String> {
    yaml::from_node(entry.value).map_err(|e| explain(e.at(entry.line, entry.key)))
}

/// Reads the items of a list, each with its line.
pub(crate) fn items<T: DeserializeOwned>(entry: Entry<'_>) -> Result<Vec<(usize, T)>, String> {
    let items = entry.value.items().map_err(|e| explain(e.at(entry.line, entry.key)))?;
    items.iter().map(|item| Ok((item.position.line, value(Entry { value: item, ..entry })?))).collect()
}

pub fn explain(Mismatch { line, key, reason, known_keys, has_value }: Mismatch) -> String {
    match known_keys {
        Some(known) => format!("line {line}: {}", unknown_field_message(&key, has_value, known)),
        None if key.is_empty() => format!("line {line}: {reason}"),
        None => format!("line {line}: {key}: {reason}"),
    }
}

pub(crate) fn unknown_field_message(field: &str, has_value: bool, known: &[&str]) -> String {
    // `{password:abc}` is one key.
    let start = field.split_once([':', '=', ' ']).map(|(start, _)| start);
    if let Some(key) = start.filter(|start| known.contains(start)) {
        return format!("expected a colon and a space after {key:?}");
    }
    let is_discovery = |key: &&str| key.ends_with("_sd_configs") || *key == "static_configs";
    let discoveries: Vec<&str> = known.iter().copied().filter(is_discovery).collect();
    if is_discovery(&field) && !discoveries.is_empty() {
        return format!(
            "{field} is not supported, only {}. Let a Prometheus discover these targets: give it the job \
             `{{job_name: found, {field}: [...], relabel_configs: [{{action: drop}}]}}`, and put \
             `prometheus_sd_configs: [{{url: 'http://prometheus:9090', job: found}}]` here \
             (docs/discovery.md#other-systems)",
            discoveries.join(", ")
        );
    }
    let mut message = unknown_key_message(field, known);
    let has_suggestion = message.ends_with('?');
    // In `{password: a,bc}`, the second key is a part of a secret.
    if start.is_some() || !has_suggestion && (!has_value || field.len() > MAX_KEY_BYTES) {
        message = message.replacen(&format!(" {field:?}"), "", 1);
    }
    if has_suggestion { message } else { format!("{message}, expected one of {}", known.join(", ")) }
}

/// Advice for a configuration that does not load, if it has a top-level key of another kind of file.
pub(crate) fn other_kind_of_file(text: &str) -> &'static str {
    let advice = |line: &str| match line.split_once(':')?.0 {
        "route" | "receivers" => Some(
            ". This looks like an alertmanager.yml: check it with `metrolith alertmanager check`, and name it in \
             alertmanager.config_file",
        ),
        "groups" => {
            Some(". This looks like a rule file: check it with `metrolith rules check`, and name it in rule_files")
        }
        _ => None,
    };
    text.lines().find_map(advice).unwrap_or_default()
}
