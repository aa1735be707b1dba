//! The fields that Mimir, Thanos and vmalert add to rule files.
//!
//! *Invariants:* each of them has its effect or is an error, unless `ignored` lists it. The tools that upload
//! rules show no warnings.
//!
//! *Not here:* Prometheus's own fields (`file`).

use std::collections::BTreeMap;

use metrolith_config::ignored::Place;
use metrolith_config::yaml::{Fields, YamlDecoder, YamlKind, YamlNode};
use metrolith_model::cold::CollectTree;
use metrolith_model::time::format_duration_ms;

pub(super) const QUERY_OFFSET: &str = "query_offset";
/// Prometheus's, Mimir's and vmalert's name for the query offset.
const OFFSET_FIELDS: &[&str] = &[QUERY_OFFSET, "evaluation_delay", "eval_delay"];

/// Mimir's and vmalert's name for evaluating at multiples of the interval.
const ALIGNMENT_FIELDS: [&str; 2] = ["align_evaluation_time_on_interval", "eval_alignment"];

const INTO_EXPRESSIONS: &str = "write its label filters into each expr";
const PARAMS: &str = "params";

/// The fields that would change a result or a page, each with what to do instead.
const REFUSED: [(&str, &str); 7] = [
    (PARAMS, INTO_EXPRESSIONS),
    ("extra_filter_labels", INTO_EXPRESSIONS),
    ("tenant", "upload the group to that tenant, or set rule_files_tenant"),
    ("headers", "upload the group to its tenant, or name the tenants to read in source_tenants"),
    ("notifier_headers", "set http_headers in alerting.alertmanagers"),
    ("eval_offset", "use eval_alignment with query_offset"),
    ("remote_write", "use remote_write in the configuration"),
];

pub(super) fn of_groups() -> impl Iterator<Item = &'static str> {
    let applied = ["source_tenants", "type"].into_iter().chain(ALIGNMENT_FIELDS).chain(OFFSET_FIELDS.iter().copied());
    let ignored = Place::RuleGroup.names().filter(|name| !name.contains('.'));
    applied.chain(REFUSED.map(|(name, _)| name)).chain(ignored)
}

pub(super) fn is_aligned(decoder: &mut YamlDecoder, fields: &Fields<'_>) -> bool {
    ALIGNMENT_FIELDS.map(|name| decoder.boolean(fields.get(name))).contains(&true)
}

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

/// Why a group cannot be evaluated as it is written.
pub(super) fn refusal(decoder: &mut YamlDecoder, fields: &Fields<'_>) -> Option<String> {
    // The expressions of another query language may happen to be valid PromQL.
    if !matches!(decoder.text(fields.get("type")).as_str(), "" | "prometheus") {
        return Some("only groups of type prometheus can be evaluated".into());
    }
    let is_set = |name: &str| fields.get(name).is_some_and(|node| says_something(name, node));
    if let Some((name, advice)) = REFUSED.iter().find(|(name, _)| is_set(name)) {
        return Some(format!("field {name} is not supported: {advice}"));
    }
    let mut offsets = OFFSET_FIELDS.iter().filter_map(|name| Some((name, decoder.duration(fields.get(name))?)));
    let (first, ms) = offsets.next()?;
    let (other, _) = offsets.find(|(_, other_ms)| *other_ms != ms)?;
    Some(format!("fields {first} and {other} differ: remove one of the two"))
}

/// Charts write the fields that are not set as empty ones.
fn says_something(field: &str, node: &YamlNode) -> bool {
    match &node.kind {
        YamlKind::Scalar(text, _) => !text.is_empty(),
        YamlKind::List(items) => !items.is_empty(),
        YamlKind::Map(entries) => entries.iter().any(|(key, _)| ignored_part(field, key).is_none()),
    }
}

/// The warning about a key within a group's field, if it may be ignored.
fn ignored_part(field: &str, key: &YamlNode) -> Option<String> {
    Place::RuleGroup.warning(&format!("{field}.{}", key.text().ok()?))
}

/// The warnings about fields without effect in a file, each with the line of its first use.
#[derive(Default)]
pub(super) struct IgnoredFields(BTreeMap<String, usize>);

impl IgnoredFields {
    pub(super) fn record(&mut self, place: Place, fields: &Fields<'_>) {
        let whole = place.names().filter_map(|name| Some((fields.get(name)?, place.warning(name)?)));
        let params = match fields.get(PARAMS).map(|node| &node.kind) {
            Some(YamlKind::Map(entries)) => &entries[..],
            _ => &[],
        };
        let parts = params.iter().filter_map(|(key, _)| Some((key, ignored_part(PARAMS, key)?)));
        for (node, warning) in whole.chain(parts) {
            self.0.entry(warning).or_insert(node.position.line);
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(warning, line)| format!("line {line}: field {warning}"))
    }
}
