//! Rule files: groups of recording and alerting rules.
//!
//! *Flow:* parse the YAML (`yaml`), decode the fields, then validate names, expressions and templates.
//!
//! *Invariants:* every accepted rule can be evaluated, because its expression and templates have been parsed. All
//! errors in a file are reported together, with Prometheus's wording and the position of the invalid value.
//!
//! *Not here:* finding the files and assigning their tenant (`alerting`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::template::Template;
use super::yaml::{self, Decoder, Fields, Node, Place};
use crate::model::METRIC_NAME;
use crate::model::labels::{Quoted, is_legacy_label_name, is_legacy_metric_name};
use crate::promql::{ParseOptions, parse};

/// Rules that are evaluated in order on a shared schedule.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Group {
    /// Unique in its file.
    pub name: String,
    /// The evaluation interval; `None` uses the configured default.
    pub interval_ms: Option<i64>,
    /// How far queries are shifted into the past; `None` uses the configured default.
    pub query_offset_ms: Option<i64>,
    /// Maximum number of series or alerts per rule; 0 means no limit.
    pub limit: i64,
    /// Labels added to every rule, unless the rule overrides them.
    pub labels: BTreeMap<String, String>,
    pub rules: Vec<Rule>,
    /// The tenants to read from. If empty, the group reads its own tenant.
    pub source_tenants: Vec<String>,
    /// Whether evaluation times are exact multiples of the interval.
    pub is_aligned: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub kind: RuleKind,
    pub expr: String,
    /// Labels added to the results. In alerting rules the values are templates.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleKind {
    /// A recording rule, with its metric name.
    Record(String),
    Alert(AlertRule),
}

/// The fields specific to alerting rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AlertRule {
    pub name: String,
    /// The `for` duration: how long a result must persist before the alert fires.
    pub hold_ms: i64,
    /// The `keep_firing_for` duration: how long the alert keeps firing without a result.
    pub keep_firing_ms: i64,
    /// Annotation templates by name.
    pub annotations: BTreeMap<String, String>,
}

impl Rule {
    /// The metric name or alert name.
    pub fn name(&self) -> &str {
        match &self.kind {
            RuleKind::Record(name) => name,
            RuleKind::Alert(alert) => &alert.name,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct FileOptions {
    /// Ignores unknown fields instead of reporting them.
    pub ignores_unknown: bool,
    /// Accepts Mimir's additional fields.
    pub knows_mimir: bool,
    /// Accepts only names that are valid in Prometheus 2.
    pub legacy_names: bool,
    pub parse: ParseOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleFile {
    /// The file's `namespace` field, if present.
    pub namespace: Option<String>,
    /// In the order of the file.
    pub groups: Vec<Group>,
    /// Whether the file has further YAML documents. Only the first is read.
    pub has_more_documents: bool,
}

const FILE: &str = "rulefmt.RuleGroups";
const GROUP: &str = "rulefmt.RuleGroup";
const RULE: &str = "rulefmt.Rule";
const GROUP_FIELDS: [&str; 9] = [
    "name",
    "interval",
    "query_offset",
    "limit",
    "labels",
    "rules",
    "source_tenants",
    "align_evaluation_time_on_interval",
    "evaluation_delay",
];
/// The number of leading `GROUP_FIELDS` that Prometheus supports.
const OF_PROMETHEUS: usize = 6;
const RULE_FIELDS: [&str; 7] = ["record", "alert", "expr", "for", "keep_firing_for", "labels", "annotations"];

/// Parses a rule file. An error has one line per problem.
pub fn read(text: &str, options: FileOptions) -> Result<RuleFile, String> {
    let (root, has_more_documents) = yaml::parse(text)?;
    let Some(root) = root else { return Ok(RuleFile { has_more_documents, ..RuleFile::default() }) };
    let mut decoder = Decoder::new(options.ignores_unknown);
    // Files for mimirtool and cortextool have a namespace.
    let known = if options.knows_mimir { &["groups", "namespace"][..] } else { &["groups"][..] };
    let fields = decoder.fields(&root, FILE, known);
    let namespace = fields.get("namespace").map(|node| decoder.text(Some(node)));
    let nodes = decoder.list(fields.get("groups"), "[]rulefmt.RuleGroup");
    let mut checker = Checker { options, errors: Vec::new() };
    let groups: Vec<Group> = nodes.iter().map(|node| group(&mut decoder, node, &mut checker)).collect();
    if let Err(why) = decoder.finish() {
        // Prometheus decodes a file twice and reports this error both times.
        let again = if root.tag() == "!!map" { None } else { Some(why.replace(FILE, "rulefmt.ruleGroups")) };
        return Err([Some(why), again].into_iter().flatten().collect::<Vec<_>>().join("\n"));
    }
    let mut errors = Vec::new();
    let mut names = HashSet::new();
    for ((node, group), found) in nodes.iter().zip(&groups).zip(checker.errors) {
        if group.name.is_empty() {
            errors.push(format!("{}Groupname must not be empty", at(node.place)));
        }
        if !names.insert(&group.name) {
            errors.push(format!("{}groupname: \"{}\" is repeated in the same file", at(node.place), group.name));
        }
        errors.extend(found);
    }
    if errors.is_empty() { Ok(RuleFile { namespace, groups, has_more_documents }) } else { Err(errors.join("\n")) }
}

/// Parses a single group in the format of the configuration API.
pub fn read_group(text: &str, options: FileOptions) -> Result<Group, String> {
    let (root, _) = yaml::parse(text)?;
    let mut decoder = Decoder::new(options.ignores_unknown);
    let mut checker = Checker { options, errors: Vec::new() };
    let empty = Arc::new(Node { place: Place::default(), kind: yaml::Kind::Map(Vec::new()) });
    let group = group(&mut decoder, &root.unwrap_or(empty), &mut checker);
    decoder.finish()?;
    let mut errors = checker.errors.concat();
    if group.name.is_empty() {
        errors.insert(0, "Groupname must not be empty".into());
    }
    if errors.is_empty() { Ok(group) } else { Err(errors.join("\n")) }
}

fn at(place: Place) -> String {
    format!("{}:{}: ", place.line, place.column)
}

fn group(decoder: &mut Decoder, node: &Node, checker: &mut Checker) -> Group {
    let known = if checker.options.knows_mimir { &GROUP_FIELDS[..] } else { &GROUP_FIELDS[..OF_PROMETHEUS] };
    let fields = decoder.fields(node, GROUP, known);
    let tenants = decoder.list(fields.get("source_tenants"), "[]string");
    let offset = fields.get("query_offset").or_else(|| fields.get("evaluation_delay"));
    let nodes = decoder.list(fields.get("rules"), "[]rulefmt.Rule");
    let mut group = Group {
        name: decoder.text(fields.get("name")),
        interval_ms: decoder.duration(fields.get("interval")).filter(|ms| *ms > 0),
        query_offset_ms: decoder.duration(offset),
        limit: decoder.int(fields.get("limit")),
        labels: decoder.texts(fields.get("labels")),
        rules: Vec::new(),
        source_tenants: tenants.iter().map(|tenant| decoder.text(Some(tenant))).collect(),
        is_aligned: decoder.boolean(fields.get("align_evaluation_time_on_interval")),
    };
    let mut errors: Vec<String> = Vec::new();
    checker.labels(&group.labels, &mut errors);
    for (number, node) in (1..).zip(nodes) {
        let (rule, wrong) = rule(decoder, node, checker);
        let name = Quoted(rule.name());
        errors.extend(wrong.into_iter().map(|Wrong { places, what }| {
            let places: String = places.into_iter().map(at).collect();
            format!("{places}group \"{}\", rule {number}, {name}: {what}", group.name)
        }));
        group.rules.push(rule);
    }
    checker.errors.push(errors);
    group
}

struct Wrong {
    /// Zero or one position, or two for conflicting fields.
    places: Vec<Place>,
    what: String,
}

fn rule(decoder: &mut Decoder, node: &Node, checker: &Checker) -> (Rule, Vec<Wrong>) {
    let fields = decoder.fields(node, RULE, &RULE_FIELDS);
    let (record, alert) = (decoder.text(fields.get("record")), decoder.text(fields.get("alert")));
    let (labels, expr) = (decoder.texts(fields.get("labels")), decoder.text(fields.get("expr")));
    let only = AlertRule {
        name: alert.clone(),
        hold_ms: decoder.duration(fields.get("for")).unwrap_or(0),
        keep_firing_ms: decoder.duration(fields.get("keep_firing_for")).unwrap_or(0),
        annotations: decoder.texts(fields.get("annotations")),
    };
    let wrong = checker.rule(&fields, (&record, &only), &expr, &labels);
    let kind = if alert.is_empty() { RuleKind::Record(record) } else { RuleKind::Alert(only) };
    (Rule { kind, expr, labels }, wrong)
}

/// Validates rules after their fields have been decoded.
struct Checker {
    options: FileOptions,
    /// One list per group.
    errors: Vec<Vec<String>>,
}

impl Checker {
    fn is_label_name(&self, name: &str) -> bool {
        !name.is_empty() && (!self.options.legacy_names || is_legacy_label_name(name))
    }

    fn labels(&self, labels: &BTreeMap<String, String>, errors: &mut Vec<String>) {
        let wrong = labels.keys().filter(|name| !self.is_label_name(name) || *name == METRIC_NAME);
        errors.extend(wrong.map(|name| format!("invalid label name: {name}")));
    }

    fn rule(
        &self,
        fields: &Fields<'_>,
        (record, alert): (&str, &AlertRule),
        expr: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<Wrong> {
        let place = |name: &str| fields.any(name).map(|node| node.place).unwrap_or_default();
        let wrong =
            |names: &[&str], what: String| Wrong { places: names.iter().map(|name| place(name)).collect(), what };
        let mut all = Vec::new();
        match (record.is_empty(), alert.name.is_empty()) {
            (false, false) => {
                all.push(wrong(&["record", "alert"], "only one of 'record' and 'alert' must be set".into()));
            }
            (true, true) => all.push(wrong(&["record", "alert"], "one of 'record' or 'alert' must be set".into())),
            _ => {}
        }
        if expr.is_empty() {
            all.push(wrong(&["expr"], "field 'expr' must be set in rule".into()));
        } else if let Err(e) = parse(expr, self.options.parse) {
            all.push(wrong(&["expr"], format!("could not parse expression: {e}")));
        }
        if !record.is_empty() {
            let recording = self.recording(record, alert);
            all.extend(recording.into_iter().map(|what| wrong(&["record"], what)));
        }
        let mut others = Vec::new();
        self.labels(labels, &mut others);
        let names = alert.annotations.keys().filter(|name| !self.is_label_name(name));
        others.extend(names.map(|name| format!("invalid annotation name: {name}")));
        if !alert.name.is_empty() {
            let templates = |what: &'static str, texts: &BTreeMap<String, String>| -> Vec<String> {
                let failed = |(name, text): (&String, &String)| {
                    let why = Template::parse(&alert.name, text).err()?;
                    Some(format!("{what} {}: {why}", Quoted(name)))
                };
                texts.iter().filter_map(failed).collect()
            };
            others.extend(templates("label", labels));
            others.extend(templates("annotation", &alert.annotations));
        }
        all.extend(others.into_iter().map(|what| wrong(&[], what)));
        all
    }

    fn recording(&self, record: &str, alert: &AlertRule) -> Vec<String> {
        let mut all = Vec::new();
        let fields = [
            ("annotations", !alert.annotations.is_empty()),
            ("for", alert.hold_ms != 0),
            ("keep_firing_for", alert.keep_firing_ms != 0),
        ];
        let set = fields.into_iter().filter(|(_, is_set)| *is_set);
        all.extend(set.map(|(field, _)| format!("invalid field '{field}' in recording rule")));
        if self.options.legacy_names && !is_legacy_metric_name(record) {
            all.push(format!("invalid recording rule name: {record}"));
        }
        if record.contains(['{', '}']) {
            all.push(format!("braces present in the recording rule name; should it be in expr?: {record}"));
        }
        all
    }
}

#[cfg(test)]
mod tests;
