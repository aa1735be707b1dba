//! The fields that Mimir, Thanos and vmalert add to rule files.
//!
//! *Invariants:* each of them has its effect or gives a warning. Any other field is an error, because it may be a
//! misspelt `for`, and the tools that upload rules show no warnings.
//!
//! *Not here:* Prometheus's own fields (`file`).

use std::collections::BTreeMap;

use crate::model::cold::CollectTree;
use crate::model::time::format_duration_ms;
use crate::yaml::{Fields, YamlDecoder};

pub(super) const QUERY_OFFSET: &str = "query_offset";
/// Prometheus's, Mimir's and vmalert's name for the query offset, in order of precedence.
const OFFSET_FIELDS: &[&str] = &[QUERY_OFFSET, "evaluation_delay", "eval_delay"];

const IGNORED_IN_GROUPS: &[&str] = &[
    // Thanos
    "partial_response_strategy",
    // mimirtool
    "remote_write",
    // vmalert
    "concurrency",
    "debug",
    "eval_alignment",
    "eval_offset",
    "extra_filter_labels",
    "headers",
    "notifier_headers",
    "params",
    "tenant",
];
const IGNORED_IN_RULES: &[&str] = &["debug", "update_entries_limit"];

pub(super) const OF_GROUPS: &[&[&str]] =
    &[&["source_tenants", "align_evaluation_time_on_interval", "type"], OFFSET_FIELDS, IGNORED_IN_GROUPS];
pub(super) const OF_RULES: &[&[&str]] = &[IGNORED_IN_RULES];

/// The query offset of a group, and the fields that gave it unless only `query_offset` did.
pub(super) fn query_offset(decoder: &mut YamlDecoder, fields: &Fields<'_>) -> (Option<i64>, BTreeMap<String, String>) {
    let found: Vec<(&str, i64)> =
        OFFSET_FIELDS.iter().filter_map(|name| Some((*name, decoder.duration(fields.get(name))?))).collect();
    let written = match found[..] {
        [(QUERY_OFFSET, _)] => BTreeMap::new(),
        _ => found.iter().map(|(name, ms)| ((*name).to_owned(), format_duration_ms(*ms))).collect_tree(),
    };
    (found.first().map(|(_, ms)| *ms), written)
}

/// An error if vmalert's `type` names another query language. Its expressions may happen to be valid PromQL.
pub(super) fn other_language(decoder: &mut YamlDecoder, fields: &Fields<'_>) -> Option<&'static str> {
    let is_promql = matches!(decoder.text(fields.get("type")).as_str(), "" | "prometheus");
    (!is_promql).then_some("only groups of type prometheus can be evaluated")
}

/// The fields without effect in a file, each with the line of its first use.
#[derive(Default)]
pub(super) struct IgnoredFields(BTreeMap<&'static str, usize>);

impl IgnoredFields {
    pub(super) fn record(&mut self, fields: &Fields<'_>) {
        let overridden = OFFSET_FIELDS.iter().filter(|name| fields.get(name).is_some()).skip(1);
        for name in IGNORED_IN_GROUPS.iter().chain(IGNORED_IN_RULES).chain(overridden) {
            if let Some(node) = fields.get(name) {
                self.0.entry(name).or_insert(node.position.line);
            }
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, line)| format!("line {line}: field {name} has no effect"))
    }
}
