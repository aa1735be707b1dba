//! Rule files: groups of recording and alerting rules.
//!
//! *Flow:* parse the YAML (`yaml`), decode the fields, then validate names, expressions and templates.
//!
//! *Invariants:* every accepted rule can be evaluated, because its expression and templates have been parsed. Errors
//! have Prometheus's wording and positions, except for YAML syntax errors and invalid durations. Validation errors are
//! reported together, up to a limit per group, unless decoding fails.
//!
//! *Not here:* finding the files and assigning their tenant (`alerting`).

mod extensions;
mod kubernetes;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use self::extensions::{IgnoredFields, QUERY_OFFSET};
use crate::template::Template;
use metrolith_config::ignored::Place;
use metrolith_config::yaml::{self, Documents, Fields, YamlDecoder, YamlNode, YamlPosition};
use metrolith_model::METRIC_NAME;
use metrolith_model::cold::CollectTree;
use metrolith_model::labels::{Quoted, is_legacy_label_name, is_legacy_metric_name};
use metrolith_promql::{ParseOptions, parse};

/// Rules that are evaluated in order on a shared schedule.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GroupSpec {
    /// Unique in its file.
    pub name: String,
    /// The evaluation interval; `None` uses the configured default.
    pub interval_ms: Option<i64>,
    /// How far queries are shifted into the past; `None` uses the configured default.
    pub query_offset_ms: Option<i64>,
    /// The fields that gave the query offset, with their durations. Empty if only `query_offset` did.
    pub offset_fields: BTreeMap<String, String>,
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
    /// Accepts Kubernetes manifests, and the additional fields of Mimir, Thanos and vmalert.
    pub allows_extensions: bool,
    /// Accepts only names that are valid in Prometheus 2.
    pub legacy_names: bool,
    pub parse: ParseOptions,
}

impl FileOptions {
    /// The fields that a mapping may have.
    fn known(self, standard: &[&'static str], extensions: impl IntoIterator<Item = &'static str>) -> Vec<&'static str> {
        standard.iter().copied().chain(extensions.into_iter().filter(|_| self.allows_extensions)).collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleFile {
    /// The file's `namespace` field, if present.
    pub namespace: Option<String>,
    /// In the order of the file. Empty in a Kubernetes manifest.
    pub groups: Vec<GroupSpec>,
    /// In a Kubernetes manifest, the groups of each object, by `NAMESPACE/NAME` or its name alone.
    pub objects: Option<BTreeMap<String, Vec<GroupSpec>>>,
    /// One line for each part of the file that has no effect.
    pub warnings: Vec<String>,
}

impl RuleFile {
    /// All groups, each with the name of its Kubernetes object.
    pub fn all_groups(&self) -> impl Iterator<Item = (Option<&str>, &GroupSpec)> {
        let objects = self.objects.iter().flatten().map(|(name, groups)| (Some(name.as_str()), groups));
        objects.chain([(None, &self.groups)]).flat_map(|(name, groups)| groups.iter().map(move |group| (name, group)))
    }
}

// Prometheus's Go type names, which appear in error messages.
const FILE_TYPE_NAME: &str = "rulefmt.RuleGroups";
const GROUP_TYPE_NAME: &str = "rulefmt.RuleGroup";
const RULE_TYPE_NAME: &str = "rulefmt.Rule";
const GROUP_FIELDS: [&str; 6] = ["name", "interval", QUERY_OFFSET, "limit", "labels", "rules"];
const RULE_FIELDS: [&str; 7] = ["record", "alert", "expr", "for", "keep_firing_for", "labels", "annotations"];

/// Parses a rule file. An error has one line per problem.
pub fn read(text: &str, options: FileOptions) -> Result<RuleFile, String> {
    let documents = yaml::parse(text)?;
    if options.allows_extensions && kubernetes::is_manifest(&documents) {
        return read_manifest(&documents, options);
    }
    let (mut decoder, mut validator) = (YamlDecoder::new(options.ignores_unknown), RuleValidator::new(options));
    validator.warn_of_syntax(&documents);
    let Some(root) = documents.first() else { return validator.finish(RuleFile::default()) };
    // Files for mimirtool and cortextool have a namespace.
    let fields = decoder.fields(root, FILE_TYPE_NAME, &options.known(&["groups"], ["namespace"]));
    let namespace = fields.get("namespace").map(|node| decoder.text(Some(node)));
    let groups = groups(&mut decoder, fields.get("groups"), &mut validator);
    if let Err(reason) = decoder.finish() {
        // Prometheus decodes a file twice, into different types. If the root is not a map, it reports both failures.
        let repeated_error =
            if root.tag() == "!!map" { None } else { Some(reason.replace(FILE_TYPE_NAME, "rulefmt.ruleGroups")) };
        return Err([Some(reason), repeated_error].into_iter().flatten().collect::<Vec<_>>().join("\n"));
    }
    validator.finish(RuleFile { namespace, groups, ..RuleFile::default() })
}

fn read_manifest(documents: &Documents, options: FileOptions) -> Result<RuleFile, String> {
    let (mut decoder, mut validator) = (YamlDecoder::new(options.ignores_unknown), RuleValidator::new(options));
    let objects = kubernetes::rule_objects(&mut decoder, documents, &mut validator.warnings).map(|found| {
        found.into_iter().map(|(name, list)| (name, groups(&mut decoder, list, &mut validator))).collect_tree()
    });
    decoder.finish()?;
    validator.finish(RuleFile { objects: Some(objects?), ..RuleFile::default() })
}

/// Parses a request to the configuration API: a group without the enclosing list, or a Kubernetes manifest.
pub fn read_posted(text: &str, options: FileOptions) -> Result<RuleFile, String> {
    let documents = yaml::parse(text)?;
    if options.allows_extensions && kubernetes::is_manifest(&documents) {
        return read_manifest(&documents, options);
    }
    if let Some(error) = documents.error {
        return Err(error);
    }
    let (mut decoder, mut validator) = (YamlDecoder::new(options.ignores_unknown), RuleValidator::new(options));
    validator.warn_of_syntax(&documents);
    let empty = Arc::new(YamlNode::empty_map());
    let (group, errors) = group(&mut decoder, documents.first().unwrap_or(&empty), &mut validator);
    decoder.finish()?;
    if group.name.is_empty() {
        validator.errors.push("Groupname must not be empty".into());
    }
    validator.errors.extend(errors);
    validator.finish(RuleFile { groups: vec![group], ..RuleFile::default() })
}

/// Parses the configuration API's listing into groups, each with its namespace.
pub fn read_listing(text: &str, options: FileOptions) -> Result<Vec<(String, GroupSpec)>, String> {
    let (documents, mut listed) = (yaml::parse(text)?, Vec::new());
    let root = documents.first().filter(|root| root.tag() == "!!map").ok_or("expected groups by namespace")?;
    for (namespace, list) in root.entries() {
        let (mut decoder, mut validator) = (YamlDecoder::new(options.ignores_unknown), RuleValidator::new(options));
        // The cluster has accepted these groups, so only errors of decoding matter.
        let found = groups(&mut decoder, Some(list), &mut validator);
        decoder.finish()?;
        listed.extend(found.into_iter().map(|group| (namespace.to_owned(), group)));
    }
    Ok(listed)
}

/// Limits on the number of errors and on the length of names in them. Every error repeats the names of its group and
/// rule, so the report could otherwise be much larger than the file.
const MAX_ERRORS_PER_GROUP: usize = 1000;
const MAX_QUOTED_NAME_BYTES: usize = 256;

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(MAX_QUOTED_NAME_BYTES)]
}

fn position_prefix(position: YamlPosition) -> String {
    format!("{}:{}: ", position.line, position.column)
}

fn groups(decoder: &mut YamlDecoder, list: Option<&Arc<YamlNode>>, validator: &mut RuleValidator) -> Vec<GroupSpec> {
    let (mut groups, mut names) = (Vec::new(), HashSet::new());
    for node in decoder.items(list, "[]rulefmt.RuleGroup") {
        let ((group, errors), position) = (group(decoder, node, validator), position_prefix(node.position));
        if group.name.is_empty() {
            validator.errors.push(format!("{position}Groupname must not be empty"));
        }
        if !names.insert(group.name.clone()) {
            validator.errors.push(format!("{position}groupname: \"{}\" is repeated in the same file", group.name));
        }
        validator.errors.extend(errors);
        groups.push(group);
    }
    groups
}

/// Decodes a group, and returns it with its validation errors.
fn group(decoder: &mut YamlDecoder, node: &YamlNode, validator: &mut RuleValidator) -> (GroupSpec, Vec<String>) {
    let fields =
        decoder.fields(node, GROUP_TYPE_NAME, &validator.options.known(&GROUP_FIELDS, extensions::of_groups()));
    validator.ignored.record(Place::RuleGroup, &fields);
    let tenants = decoder.list(fields.get("source_tenants"), "[]string");
    let (query_offset_ms, offset_fields) = extensions::query_offset(decoder, &fields);
    let nodes = decoder.items(fields.get("rules"), "[]rulefmt.Rule");
    let mut group = GroupSpec {
        name: decoder.text(fields.get("name")),
        interval_ms: decoder.duration(fields.get("interval")).filter(|ms| *ms > 0),
        query_offset_ms,
        offset_fields,
        limit: decoder.int(fields.get("limit")),
        labels: decoder.string_map(fields.get("labels")),
        rules: Vec::new(),
        source_tenants: tenants.iter().map(|tenant| decoder.text(Some(tenant))).collect(),
        is_aligned: extensions::is_aligned(decoder, &fields),
    };
    if let Some(reason) = extensions::refusal(decoder, &fields) {
        let error = format!("{}group \"{}\": {reason}", position_prefix(node.position), shortened(&group.name));
        return (group, vec![error]);
    }
    let (mut errors, mut omitted_errors) = (Vec::new(), 0);
    validator.labels(&group.labels, &mut errors);
    for (number, node) in (1..).zip(nodes) {
        let (rule, rule_errors) = rule(decoder, node, validator);
        let (group_name, name) = (shortened(&group.name), Quoted(shortened(rule.name())));
        let remaining = MAX_ERRORS_PER_GROUP.saturating_sub(errors.len());
        omitted_errors += rule_errors.len().saturating_sub(remaining);
        errors.extend(rule_errors.into_iter().take(remaining).map(|RuleError { positions, detail }| {
            let positions: String = positions.into_iter().map(position_prefix).collect();
            format!("{positions}group \"{group_name}\", rule {number}, {name}: {detail}")
        }));
        group.rules.push(rule);
    }
    if omitted_errors > 0 {
        errors.push(format!("group \"{}\" has {omitted_errors} more errors", shortened(&group.name)));
    }
    (group, errors)
}

struct RuleError {
    /// Zero or one position, or two for conflicting fields.
    positions: Vec<YamlPosition>,
    detail: String,
}

fn rule(decoder: &mut YamlDecoder, node: &YamlNode, validator: &mut RuleValidator) -> (Rule, Vec<RuleError>) {
    let fields = decoder.fields(node, RULE_TYPE_NAME, &validator.options.known(&RULE_FIELDS, Place::Rule.names()));
    validator.ignored.record(Place::Rule, &fields);
    let (record, alert) = (decoder.text(fields.get("record")), decoder.text(fields.get("alert")));
    let (labels, expr) = (decoder.string_map(fields.get("labels")), decoder.text(fields.get("expr")));
    let alert_rule = AlertRule {
        name: alert.clone(),
        hold_ms: decoder.duration(fields.get("for")).unwrap_or(0),
        keep_firing_ms: decoder.duration(fields.get("keep_firing_for")).unwrap_or(0),
        annotations: decoder.string_map(fields.get("annotations")),
    };
    let invalid = validator.rule(&fields, (&record, &alert_rule), &expr, &labels);
    let kind = if alert.is_empty() { RuleKind::Record(record) } else { RuleKind::Alert(alert_rule) };
    (Rule { kind, expr, labels }, invalid)
}

/// Validates rules after their fields have been decoded.
struct RuleValidator {
    options: FileOptions,
    errors: Vec<String>,
    warnings: Vec<String>,
    ignored: IgnoredFields,
}

impl RuleValidator {
    fn new(options: FileOptions) -> Self {
        Self { options, errors: Vec::new(), warnings: Vec::new(), ignored: IgnoredFields::default() }
    }

    fn warn_of_syntax(&mut self, documents: &Documents) {
        self.warnings.extend(documents.curly_quotes());
        if documents.has_more() {
            let error = documents.error.as_ref().map(|error| format!("; after it: {error}")).unwrap_or_default();
            self.warnings.push(format!("only the first YAML document of the file is read{error}"));
        }
    }

    /// Returns the errors, or else `file` with the warnings.
    fn finish(mut self, file: RuleFile) -> Result<RuleFile, String> {
        self.warnings.extend(self.ignored.warnings());
        if self.errors.is_empty() {
            Ok(RuleFile { warnings: self.warnings, ..file })
        } else {
            Err(self.errors.join("\n"))
        }
    }

    fn is_label_name(&self, name: &str) -> bool {
        !name.is_empty() && (!self.options.legacy_names || is_legacy_label_name(name))
    }

    fn labels(&self, labels: &BTreeMap<String, String>, errors: &mut Vec<String>) {
        let invalid = labels.keys().filter(|name| !self.is_label_name(name) || *name == METRIC_NAME);
        errors.extend(invalid.map(|name| format!("invalid label name: {name}")));
    }

    fn rule(
        &self,
        fields: &Fields<'_>,
        (record, alert): (&str, &AlertRule),
        expr: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<RuleError> {
        let position = |name: &str| fields.get_including_null(name).map(|node| node.position).unwrap_or_default();
        let invalid = |names: &[&str], detail: String| RuleError {
            positions: names.iter().map(|name| position(name)).collect(),
            detail,
        };
        let mut errors = Vec::new();
        match (record.is_empty(), alert.name.is_empty()) {
            (false, false) => {
                errors.push(invalid(&["record", "alert"], "only one of 'record' and 'alert' must be set".into()));
            }
            (true, true) => errors.push(invalid(&["record", "alert"], "one of 'record' or 'alert' must be set".into())),
            _ => {}
        }
        if expr.is_empty() {
            errors.push(invalid(&["expr"], "field 'expr' must be set in rule".into()));
        } else if let Err(e) = parse(expr, self.options.parse) {
            errors.push(invalid(&["expr"], format!("could not parse expression: {e}")));
        }
        if !record.is_empty() {
            let recording_errors = self.recording_errors(record, alert);
            errors.extend(recording_errors.into_iter().map(|detail| invalid(&["record"], detail)));
        }
        let mut errors_without_position = Vec::new();
        self.labels(labels, &mut errors_without_position);
        let names = alert.annotations.keys().filter(|name| !self.is_label_name(name));
        errors_without_position.extend(names.map(|name| format!("invalid annotation name: {name}")));
        if !alert.name.is_empty() {
            let templates = |detail: &'static str, texts: &BTreeMap<String, String>| -> Vec<String> {
                let failed = |(name, text): (&String, &String)| {
                    let reason = Template::parse(&alert.name, text).err()?;
                    Some(format!("{detail} {}: {reason}", Quoted(name)))
                };
                texts.iter().filter_map(failed).collect()
            };
            errors_without_position.extend(templates("label", labels));
            errors_without_position.extend(templates("annotation", &alert.annotations));
        }
        errors.extend(errors_without_position.into_iter().map(|detail| invalid(&[], detail)));
        errors
    }

    fn recording_errors(&self, record: &str, alert: &AlertRule) -> Vec<String> {
        let mut errors = Vec::new();
        let fields = [
            ("annotations", !alert.annotations.is_empty()),
            ("for", alert.hold_ms != 0),
            ("keep_firing_for", alert.keep_firing_ms != 0),
        ];
        let set = fields.into_iter().filter(|(_, is_set)| *is_set);
        errors.extend(set.map(|(field, _)| format!("invalid field '{field}' in recording rule")));
        if self.options.legacy_names && !is_legacy_metric_name(record) {
            errors.push(format!("invalid recording rule name: {record}"));
        }
        if record.contains(['{', '}']) {
            errors.push(format!("braces present in the recording rule name; should it be in expr?: {record}"));
        }
        errors
    }
}

#[cfg(any(test, feature = "testkit"))]
pub fn read_group(text: &str, options: FileOptions) -> Result<GroupSpec, String> {
    read_posted(text, options).map(|mut file| file.groups.remove(0))
}

#[cfg(test)]
mod tests;
