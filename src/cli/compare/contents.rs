//! Finds the rules and dashboards in the text of a file, whatever its name: on their own, in the envelope of an API, in
//! Kubernetes objects, or as a text within any of these.
//!
//! *Invariants:* every file, document and entry of a ConfigMap yields at least one expression or reason. Rules are not
//! validated as the ruler does it, so that one bad rule does not keep the others from being compared.
//!
//! *Not here:* finding files (`expressions`), Grafana's format (`dashboard`).

use std::path::Path;

use serde_json::Value;

use super::dashboard::{self, is_dashboard};
use super::expressions::{Expression, Gap};
use super::syntax::has_log_pipeline;
use super::variables::{Variables, items};
use metrolith_config::syntax::explain;
use metrolith_config::yaml::{self, YamlNode};
use metrolith_promql::{ParseOptions, parse};

/// Extensions, or whole names, of files that neither Prometheus nor Grafana reads queries from.
const OTHER_FILES: [&str; 11] =
    ["md", "png", "jpg", "jpeg", "gif", "svg", "ini", "toml", "readme", "license", "owners"];
/// Parts of the kinds of Kubernetes objects that may hold queries in a form that cannot be read, such as a URL.
const KINDS_WITH_QUERIES: [&str; 3] = ["Dashboard", "LibraryPanel", "Secret"];
/// Limits what the aliases of a YAML file expand to.
const MAX_EXPANDED_BYTES: usize = 64 << 20;
/// How deep texts may lie within texts. A ConfigMap has one level.
const MAX_DEPTH: usize = 4;

#[derive(Clone, Copy)]
struct Reader<'a> {
    globals: &'a Variables,
    depth: usize,
}

pub(super) fn expressions(name: &str, text: &str, globals: &Variables) -> Vec<Expression> {
    Reader { globals, depth: 0 }.file(name, text)
}

/// Why a file of this name is not read, if so.
pub(super) fn gap_by_name(path: &Path) -> Option<Gap> {
    let ending = path.extension().or(path.file_name())?.to_string_lossy().to_lowercase();
    match ending.as_str() {
        // Some Jsonnet is valid YAML, with another meaning.
        "jsonnet" | "libsonnet" => Some(Gap::Omitted("Jsonnet must be turned into JSON first".to_owned())),
        ending => OTHER_FILES.contains(&ending).then(Gap::no_queries),
    }
}

impl Reader<'_> {
    fn file(self, name: &str, text: &str) -> Vec<Expression> {
        let omitted = |reason: &str| vec![Expression::gap(name, Gap::Omitted(reason.to_owned()))];
        if self.depth > MAX_DEPTH {
            return omitted("it is nested too deeply");
        }
        let documents = match documents(text.trim_start_matches('\u{feff}')) {
            Ok(documents) if documents.is_empty() => return vec![Expression::gap(name, Gap::no_queries())],
            Ok(documents) => documents,
            Err(reason) => return omitted(&format!("neither JSON nor YAML: {reason}")),
        };
        let inner = Self { depth: self.depth + 1, ..self };
        let read = |document: &Value| match document {
            Value::String(_) => omitted("neither rules nor a dashboard"),
            _ => or_gap(inner.value(name, document), name, Gap::no_queries()),
        };
        documents.iter().flat_map(read).collect()
    }

    fn value(self, name: &str, json: &Value) -> Vec<Expression> {
        if is_dashboard(json) {
            let found = dashboard::expressions(json, self.globals).into_iter();
            return found.map(|found| Expression { source: format!("{name}: {}", found.source), ..found }).collect();
        }
        if let Some((kind, object)) = json["kind"].as_str().zip(json["metadata"]["name"].as_str()) {
            return self.object(&format!("{name}: {kind} {object}"), kind, json);
        }
        if json["rules"].is_array() && matches!(json["type"].as_str(), Some("graphite" | "vlogs")) {
            let group = json["name"].as_str().unwrap_or_default();
            return vec![Expression::gap(&format!("{name}: {group}"), Gap::not_promql())];
        }
        match &json["expr"] {
            Value::String(text) => vec![rule(name, json, text)],
            Value::Number(number) => vec![rule(name, json, &number.to_string())],
            _ => self.children(name, json),
        }
    }

    fn children(self, name: &str, json: &Value) -> Vec<Expression> {
        let mut found = Vec::from_iter(items(json).flat_map(|item| self.field(name, "item", item)));
        found.extend(fields(json).flat_map(|(key, child)| self.field(name, key, child)));
        found
    }

    fn field(self, name: &str, key: &str, json: &Value) -> Vec<Expression> {
        let Some(text) = json.as_str() else { return self.value(name, json) };
        if ["expr:", "\"expr\"", "\"libraryPanel\""].iter().any(|sign| text.contains(sign)) {
            self.file(&format!("{name}: {key}"), text)
        } else if key.to_lowercase().ends_with("query") && !text.is_empty() {
            let gap = Gap::Omitted("a query that is in neither a rule nor a Grafana dashboard".to_owned());
            vec![Expression::gap(&format!("{name}: {key}"), gap)]
        } else {
            Vec::new()
        }
    }

    /// Reads a Kubernetes object. Its metadata is left out, because `kubectl apply` keeps an older copy there.
    fn object(self, name: &str, kind: &str, json: &Value) -> Vec<Expression> {
        let mut found = Vec::new();
        if kind == "ConfigMap" {
            for (key, content) in fields(&json["data"]).chain(fields(&json["binaryData"])) {
                let name = format!("{name}: {key}");
                let encoded = || Gap::Omitted("binaryData must be unpacked first".to_owned());
                match (gap_by_name(Path::new(key)).or(json["binaryData"].get(key).map(|_| encoded())), content) {
                    (Some(gap), _) => found.push(Expression::gap(&name, gap)),
                    (None, Value::String(text)) => found.extend(self.file(&name, text)),
                    (None, other) => found.extend(or_gap(self.value(&name, other), &name, Gap::no_queries())),
                }
            }
        } else {
            let parts = fields(json).filter(|(key, _)| *key != "metadata");
            found.extend(parts.flat_map(|(key, part)| self.field(name, key, part)));
        }
        let is_opaque = KINDS_WITH_QUERIES.iter().any(|part| kind.contains(part)) && !is_dashboard(&json["spec"]);
        let unread = Gap::Omitted("it may hold or refer to queries, but none is in plain text".to_owned());
        or_gap(found, name, if is_opaque { unread } else { Gap::no_queries() })
    }
}

fn rule(file: &str, json: &Value, text: &str) -> Expression {
    let name = json["record"].as_str().or(json["alert"].as_str()).unwrap_or("expr");
    let gap = |e| if has_log_pipeline(text) { Gap::not_promql() } else { Gap::Omitted(format!("invalid PromQL: {e}")) };
    let ast = parse(text, ParseOptions::all()).map_err(gap);
    Expression { source: format!("{file}: {name}"), ast, is_instant: false, is_hidden: false }
}

fn or_gap(found: Vec<Expression>, name: &str, gap: Gap) -> Vec<Expression> {
    if found.is_empty() { vec![Expression::gap(name, gap)] } else { found }
}

fn fields(json: &Value) -> impl Iterator<Item = (&String, &Value)> {
    json.as_object().into_iter().flatten()
}

/// The documents of a text that are not empty.
fn documents(text: &str) -> Result<Vec<Value>, String> {
    if let Ok(documents) = serde_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<Value>, _>>() {
        return Ok(documents);
    }
    let (documents, mut budget) = (yaml::parse(text)?, MAX_EXPANDED_BYTES);
    if let Some(error) = documents.error {
        return Err(error);
    }
    documents.roots.iter().filter(|root| !root.is_null()).map(|root| to_json(root, &mut budget)).collect()
}

/// Numbers stay text, because an expression may be one.
fn to_json(root: &YamlNode, budget: &mut usize) -> Result<Value, String> {
    *budget -= root.expanded_bytes(*budget).ok_or("it is too large, or has too many aliases")?;
    let scalar = |node: &YamlNode, text: &str| match node.tag() {
        "!!bool" => Value::Bool(text.eq_ignore_ascii_case("true")),
        _ => text.into(),
    };
    root.json(&scalar).map_err(|e| format!("{}; if this is a template, render it first", explain(e)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::compare::Window;

    #[track_caller]
    fn assert_found(text: &str, expected: &[&str]) {
        let globals = Variables::new(Window { start: 0, end: 60_000 }, 1000, &[]).unwrap();
        let found = expressions("f", text, &globals);
        let found = Vec::from_iter(found.iter().map(|found| format!("{} = {}", found.source, found.outcome())));
        let is_expected = found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| a.starts_with(b));
        assert!(is_expected, "{found:#?}");
    }

    #[test]
    fn every_kubernetes_object_is_read_or_named() {
        let board = json!({"dashboard": {"panels": [{"title": "P", "targets": [{"expr": "a"}]}]}});
        let text = format!(
            "kind: ConfigMap\nmetadata: {{name: m}}\nbinaryData: {{z.gz: AAAA}}\ndata:\n  b.json: |\n    {board}\n  \
             r: |\n    groups: [{{rules: [{{alert: R, expr: b}}]}}]\n  x.ini: '[a] b'\n---\nkind: List\nitems:\n\
             - {{kind: PrometheusRule, metadata: {{name: p}}, spec: {{groups: [{{rules: [{{expr: c}}]}}]}}}}\n\
             - {{kind: GrafanaDashboard, metadata: {{name: g}}, spec: {{json: '{board}'}}}}\n\
             - {{kind: GrafanaDashboard, metadata: {{name: u}}, spec: {{grafanaCom: {{id: 1}}}}}}\n\
             - {{kind: Service, metadata: {{name: s}}}}\n"
        );
        let expected = [
            "f: ConfigMap m: b.json: P = a",
            "f: ConfigMap m: r: R = b",
            "f: ConfigMap m: x.ini = skipped",
            "f: ConfigMap m: z.gz = omitted",
            "f: PrometheusRule p: expr = c",
            "f: GrafanaDashboard g: json: P = a",
            "f: GrafanaDashboard u = omitted",
            "f: Service s = skipped",
        ];
        assert_found(&text, &expected);
    }

    #[test]
    fn every_rule_of_every_document_is_read_or_named() {
        let text = "groups:\n- rules:\n  - &a {record: a, expr: 1}\n  - {<<: *a, record: b}\n  \
                    - {alert: c, expr: x +}\n- {name: g, type: vlogs, rules: [{expr: error}]}\n---\n\
                    groups: [{rules: [{record: d, expr: y}]}]";
        assert_found(text, &["f: a = 1", "f: b = 1", "f: c = omitted", "f: g = skipped", "f: d = y"]);
    }

    #[test]
    fn a_file_is_skipped_only_if_it_is_understood() {
        for text in ["", "# nothing", "groups: []", "providers: [{name: a}]"] {
            assert_found(text, &["f = skipped"]);
        }
        for text in ["some words", "{\"panels\": [", "data: {{ .Files.Get 1 }}", "a: 1\na: 2"] {
            assert_found(text, &["f = omitted"]);
        }
        assert_found("sli: {errorQuery: up}", &["f: errorQuery = omitted"]);
    }
}
