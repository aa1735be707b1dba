//! Reads single fields of a rule as a rule file has them, for a form that shows each error beside its field.
//!
//! *Not here:* validating and storing a whole group (`ruler`).

use std::collections::BTreeMap;

use axum::response::Response;
use serde_json::json;

use crate::http::params::Params;
use crate::http::reply::{ApiError, success};
use metrolith_config::yaml::{Dialect, parse_bounded};
use metrolith_model::labels::Quoted;
use metrolith_model::time::parse_duration_ms;

const MAPPINGS: [&str; 2] = ["labels", "annotations"];
const DURATIONS: [&str; 3] = ["for", "keep_firing_for", "interval"];
const MAX_ALIASED_BYTES: usize = 1 << 16;
const SYNTAX_ADVICE: &str =
    "Write one name: value per line, all with the same indentation. Quote a value that starts with {{ or has a colon";

/// `POST /api/v1/alerting/parse_fields`.
pub(super) async fn parse_fields(params: Params) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    params.check_known(&[&MAPPINGS[..], &DURATIONS].concat())?;
    let mut answer = json!({"errors": {}});
    for name in MAPPINGS {
        let pairs = read_mapping(params.get(name).unwrap_or_default());
        match if name == "labels" { pairs.and_then(refuse_hidden_spaces) } else { pairs } {
            Ok(pairs) => answer[name] = json!(pairs),
            Err(reason) => answer["errors"][name] = reason.into(),
        }
    }
    for name in DURATIONS {
        if let Some(text) = params.get(name).filter(|text| parse_duration_ms(text).is_err()) {
            let reason = format!("{} is not a duration: write 30s, 5m or 1h30m, the largest unit first", Quoted(text));
            answer["errors"][name] = reason.into();
        }
    }
    Ok(success(&answer))
}

fn read_mapping(text: &str) -> Result<BTreeMap<String, String>, String> {
    let documents =
        parse_bounded(text, Dialect::Go, MAX_ALIASED_BYTES).map_err(|reason| format!("{reason}. {SYNTAX_ADVICE}"))?;
    // In a file, these two are warnings. A form has no log, and a wrong label pages the wrong receiver.
    if documents.has_more() {
        let reason = documents.error.as_deref().unwrap_or("the text has more than one YAML document");
        return Err(format!("{reason}. {SYNTAX_ADVICE}"));
    }
    if let Some(reason) = documents.curly_quotes() {
        return Err(reason);
    }
    let mut pairs = BTreeMap::new();
    if let Some(root) = documents.first() {
        for entry in root.merged_entries()? {
            pairs.insert(entry.key.to_owned(), entry.value.text()?.to_owned());
        }
    }
    Ok(pairs)
}

/// Text from a chat or a wiki brings no-break spaces. YAML keeps them, and no route would match the label.
fn refuse_hidden_spaces(labels: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    let is_hidden = |c: &char| c.is_whitespace() && !c.is_ascii();
    for (name, value) in &labels {
        let ends = [name, value].into_iter().flat_map(|text| [text.chars().next(), text.chars().next_back()]);
        if let Some(space) = ends.flatten().find(is_hidden) {
            let (name, code) = (Quoted(name), u32::from(space));
            return Err(format!("the label {name} begins or ends with a special space (U+{code:04X}): delete it"));
        }
    }
    Ok(labels)
}
