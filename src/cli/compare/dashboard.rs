//! Finds the queries of a Grafana dashboard.
//!
//! A query that uses `$__range` already covers the whole range, so it is evaluated at the last step only. Saved ad hoc
//! filters are not applied, and are reported as not compared.
//!
//! *Invariants:* every `expr` is returned, however deeply it is nested, as an expression or with the reason why it is
//! none. So the layout does not matter: rows, annotations, or Grafana's second schema.
//!
//! *Not here:* finding the dashboard in a file (`contents`), filling in variables (`variables`).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::expressions::{Expression, Gap};
use super::syntax::has_log_pipeline;
use super::variables::{Variables, declared, items};
use metrolith_model::METRIC_NAME;
use metrolith_model::cold::CollectTree;
use metrolith_promql::ast::{Ast, Expr};

/// Where the data sources without an `expr` keep their query.
const OTHER_QUERY_FIELDS: [&str; 6] = ["query", "rawSql", "target", "queryText", "measurement", "metricName"];

struct Dashboard<'a> {
    variables: Variables,
    /// The type of each data source that is chosen by a variable or at the import.
    plugins: BTreeMap<&'a str, &'a str>,
    /// The models of library panels, by their uid.
    library: BTreeMap<&'a str, &'a Value>,
    used_models: BTreeSet<&'a str>,
    found: Vec<Expression>,
}

/// What a query inherits from its panel and row.
#[derive(Clone, Default)]
struct Scope<'a> {
    title: &'a str,
    /// The type of the data source, or else empty.
    plugin: &'a str,
    /// The name or uid of the data source, or else empty.
    source: &'a str,
    repeated: Vec<&'a str>,
    is_hidden: bool,
    /// Whether the panel computes with the results of its queries, for which Grafana runs hidden ones too.
    has_math: bool,
    is_in_library: bool,
}

/// Whether `json` is a dashboard, or a panel on its own.
pub(super) fn is_dashboard(json: &Value) -> bool {
    ["panels", "rows", "targets"].iter().any(|field| items(&json[*field]).any(Value::is_object))
        || json["templating"].is_object()
        || (json["elements"].is_object() && json["layout"].is_object())
}

pub(super) fn expressions(json: &Value, globals: &Variables) -> Vec<Expression> {
    let inputs = items(&json["__inputs"]).filter_map(|input| input["name"].as_str().zip(input["pluginId"].as_str()));
    let chosen = declared(json).filter(|(_, kind, _)| kind == "datasource");
    let chosen =
        chosen.filter_map(|(name, _, json)| Some((name, json["query"].as_str().or(json["pluginId"].as_str())?)));
    // Grafana 8 exports a list, later versions a map.
    let listed = items(&json["__elements"]).filter_map(|element| Some((element["uid"].as_str()?, element)));
    let mapped = json["__elements"].as_object().into_iter().flatten().map(|(uid, element)| (uid.as_str(), element));
    let models = listed.chain(mapped).map(|(uid, element)| (uid, &element["model"]));
    let mut dashboard = Dashboard {
        variables: globals.with_those_of(json),
        plugins: inputs.chain(chosen).collect_tree(),
        library: models.filter(|(_, model)| model.is_object()).collect_tree(),
        used_models: BTreeSet::new(),
        found: Vec::new(),
    };
    let scope = Scope { title: "untitled", ..Scope::default() };
    dashboard.collect(json, &scope);
    for (uid, model) in dashboard.library.clone() {
        if !dashboard.used_models.contains(uid) {
            dashboard.collect(model, &Scope { is_in_library: true, ..scope.clone() });
        }
    }
    for (name, kind, variable) in declared(json) {
        if kind == "adhoc" && items(&variable["filters"]).next().is_some() {
            let gap = Gap::Omitted("the queries were compared without its saved filters".to_owned());
            dashboard.found.push(Expression::gap(&format!("variable {name}"), gap));
        }
        let query = [&variable["query"], &variable["query"]["query"], &variable["query"]["spec"]["query"]];
        let query = query.into_iter().find_map(Value::as_str).unwrap_or_default().trim();
        if let Some(text) = query.strip_prefix("query_result(").and_then(|rest| rest.strip_suffix(')')) {
            let title = format!("variable {name}");
            let scope = dashboard.enter(variable, &scope);
            dashboard.add(text, &Scope { title: &title, ..scope });
        }
    }
    dashboard.found
}

impl<'a> Dashboard<'a> {
    fn collect(&mut self, json: &'a Value, outer: &Scope<'a>) {
        let Some(fields) = json.as_object() else { return self.collect_list(json, outer) };
        let scope = self.enter(json, outer);
        if let Some(text) = expr_of(json) {
            self.add(text, &scope);
        }
        for target in items(&json["targets"]).filter(|target| expr_of(target).is_none()) {
            if OTHER_QUERY_FIELDS.iter().any(|field| target[*field].as_str().is_some_and(|text| !text.is_empty())) {
                self.found.push(Expression::gap(scope.title, Gap::not_promql()));
            }
        }
        if json["libraryPanel"].is_object() && !scope.is_in_library {
            self.collect_library_panel(json, &scope);
        }
        for (name, child) in fields {
            if !matches!(name.as_str(), "__elements" | "templating" | "variables") {
                self.collect(child, &scope);
            }
        }
    }

    fn collect_list(&mut self, json: &'a Value, outer: &Scope<'a>) {
        // The panels of a row that is not collapsed follow it, up to the next row.
        let mut of_row = None;
        for item in items(json) {
            if item["type"] == "row" {
                let repeated = outer.repeated.iter().copied().chain(item["repeat"].as_str()).collect();
                of_row = Some(Scope { repeated, ..outer.clone() });
                self.collect(item, outer);
            } else {
                self.collect(item, of_row.as_ref().unwrap_or(outer));
            }
        }
    }

    fn collect_library_panel(&mut self, panel: &'a Value, scope: &Scope<'a>) {
        let uid = panel["libraryPanel"]["uid"].as_str().unwrap_or_default();
        if let Some(model) = self.library.get(uid).copied() {
            self.used_models.insert(uid);
            self.collect(model, &Scope { is_in_library: true, ..scope.clone() });
        } else if !items(&panel["targets"]).any(|target| expr_of(target).is_some()) {
            let name = panel["libraryPanel"]["name"].as_str().unwrap_or(uid);
            let reason = "its queries are not in the file; export the dashboard for another Grafana instance";
            self.found.push(Expression::gap(&format!("library panel {name}"), Gap::Omitted(reason.to_owned())));
        }
    }

    fn enter(&self, json: &'a Value, outer: &Scope<'a>) -> Scope<'a> {
        let text = |json: &'a Value| json.as_str().filter(|text| !text.is_empty());
        let mut scope = Scope { title: text(&json["title"]).unwrap_or(outer.title), ..outer.clone() };
        let source = &json["datasource"];
        let name = text(source).or(text(&source["uid"])).or(text(&source["name"]));
        let plugin = text(&source["type"]).or(text(&json["group"]).filter(|_| json["kind"] == "DataQuery"));
        if name.is_some() || plugin.is_some() {
            let behind = |text: &str| self.plugins.get(self.variables.name_in(text)?).copied();
            let stated = plugin.filter(|plugin| self.variables.name_in(plugin).is_none());
            scope.plugin = name.into_iter().chain(plugin).find_map(behind).or(stated).unwrap_or_default();
            scope.source = name.unwrap_or_default();
        }
        scope.repeated.extend(text(&json["repeat"]));
        // In an annotation, `hide` only hides the switch.
        scope.is_hidden |= json["enable"].as_bool().map_or(json["hide"] == true || json["hidden"] == true, |on| !on);
        let is_math = |source: &Value| [source, &source["type"], &source["uid"]].iter().any(|id| **id == "__expr__");
        scope.has_math |= items(&json["targets"]).any(|target| is_math(&target["datasource"]))
            || items(&json["queries"]).any(|query| query["spec"]["query"]["group"] == "__expr__");
        scope
    }

    fn add(&mut self, text: &str, scope: &Scope<'_>) {
        let (text, is_hidden) = (self.variables.unnest(text), scope.is_hidden && !scope.has_math);
        // A type is certain. A name is only a hint, which the query must bear out.
        let may_be_logs = is_for_logs(if scope.plugin.is_empty() { scope.source } else { scope.plugin });
        let gap = match self.variables.expand(&text, &scope.repeated) {
            Ok(asts) if may_be_logs && !asts.iter().any(names_a_metric) => Gap::not_promql(),
            Ok(asts) => {
                let is_aggregated =
                    asts.iter().flat_map(|ast| &ast.nodes).any(|n| matches!(n.expr, Expr::Aggregate(_)));
                let open = self.variables.open_repeats(&text, &scope.repeated).filter(|_| is_aggregated && !is_hidden);
                self.found.extend(open.map(|reason| Expression::gap(scope.title, Gap::Omitted(reason))));
                let (source, is_instant) = (scope.title, text.contains("__range"));
                let expression = |ast| Expression { source: source.to_owned(), ast: Ok(ast), is_instant, is_hidden };
                self.found.extend(asts.into_iter().map(expression));
                return;
            }
            Err(_) if is_for_logs(scope.plugin) || has_log_pipeline(&text) => Gap::not_promql(),
            Err(reason) if is_hidden => Gap::hidden(&reason),
            Err(reason) => Gap::Omitted(reason),
        };
        self.found.push(Expression::gap(scope.title, gap));
    }
}

fn expr_of(json: &Value) -> Option<&str> {
    json["expr"].as_str().filter(|text| !text.trim().is_empty())
}

fn is_for_logs(source: &str) -> bool {
    let is_telling = |word: &str| ["loki", "logs", "victorialogs"].iter().any(|known| word.eq_ignore_ascii_case(known));
    source.split(|c: char| !c.is_alphabetic()).any(is_telling)
}

/// Simple LogQL is valid PromQL too, but it has no metric names.
fn names_a_metric(ast: &Ast) -> bool {
    ast.nodes.iter().any(|node| match &node.expr {
        Expr::Vector(selector) => selector.matchers.iter().any(|matcher| &*matcher.name == METRIC_NAME),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::compare::Window;
    use metrolith_env::{Rng, SeededRng};

    /// The hour before 2026-01-01 01:00, in steps of a minute.
    fn globals(given: &[(&str, &str)]) -> Variables {
        let given = Vec::from_iter(given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        Variables::new(Window { start: 1_767_225_600_000, end: 1_767_229_200_000 }, 60_000, &given).unwrap()
    }

    fn found(dashboard: &Value) -> Vec<String> {
        let globals = globals(&[("env", "prod"), ("zone", "x"), ("zone", "y")]);
        expressions(dashboard, &globals).iter().map(Expression::outcome).collect()
    }

    fn panel(expr: &str) -> Value {
        json!({"targets": [{"expr": expr}]})
    }

    fn templating() -> Value {
        json!({"list": [
            {"name": "job", "current": {"value": "api", "text": "API"}},
            {"name": "jobs", "multi": true, "current": {"value": ["a.b", "c"]}},
            {"name": "host", "includeAll": true, "current": {"value": "a.b"}},
            {"name": "by", "type": "custom", "query": "k, Long : l", "current": {"value": "$__all"}},
            {"name": "pod", "current": {"value": ["$__all"]}},
            {"name": "app", "allValue": ".+", "current": {"value": "$__all"}},
            {"name": "node", "current": {}},
            {"name": "env", "current": {"value": "dev"}},
            {"name": "every", "type": "interval", "current": {"value": "$__auto_interval_every"}},
            {"name": "site", "type": "constant", "query": "${VAR_SITE}", "current": {"value": "${VAR_SITE}"}},
            {"name": "ds", "type": "datasource", "query": "loki"},
        ]})
    }

    #[test]
    fn variables_are_filled_in() {
        let inputs = json!([{"name": "VAR_SITE", "type": "constant", "value": "eu"}]);
        for (text, expected) in [
            (r#"rate(x{a="$job",b=~"${jobs:regex}"}[$__rate_interval])"#, r#"rate(x{a="api",b=~"(a\\.b|c)"}[1m15s])"#),
            (r#"x{a=~"$pod",b="$node.eu",c="[[env]]"}"#, r#"x{a=~".*",b=~".*\\.eu",c="prod"}"#),
            ("increase(x[$every]) / $__range_s # it's $unknown", "increase(x[1m]) / 3600"),
            (r#"label_replace(x, "a", "$1$n", "b", "(.*)$")"#, r#"label_replace(x, "a", "$1$n", "b", "(.*)$")"#),
            ("sum by ($node) (x)", "omitted: a variable has no value; try --var node=VALUE"),
            (r#"x{a="$unknown"}"#, "omitted: a variable has no value; try --var unknown=VALUE"),
            (r#"x{a="$jobs",b=~"$jobs"}"#, r#"x{a="a.b",b=~"a\\.b"}; x{a="c",b=~"c"}"#),
            (r#"x{a="$host",b="$app"} + x{a=~"$zone"}"#, r#"x{a="a.b",b=~".*"} + x{a=~"(x|y)"}"#),
            (r#"x{a=~"$app",b="$site",c="${VAR_SITE}"}"#, r#"x{a=~".+",b="eu",c="eu"}"#),
            (r#"x{a=~"${jobs:pipe}",b="${job:text}",c=${job:doublequote}}"#, r#"x{a=~"a.b|c",b="API",c="api"}"#),
            ("sum by (${by:csv}) (x)", "sum by (k, l) (x)"),
            ("x @ ${__to:date:seconds} - $__from", "x @ 1767229200.000 - 1767225600000"),
            (r#"x{a="${__to:date:YYYY-MM-DD HH:mm}"}"#, r#"x{a="2026-01-01 01:00"}"#),
            (r#"x{a="${__from:date}"}"#, r#"x{a="2026-01-01T00:00:00.000Z"}"#),
            (r#"x{a="${__to:date:Q}"}"#, "omitted: Q in the date format Q is not supported"),
            (r#"x{a="$__dashboard",b="${__user.login}"}"#, r#"x{a="Shop",b=~".*"}"#),
        ] {
            let json =
                json!({"title": "Shop", "__inputs": inputs, "templating": templating(), "panels": [panel(text)]});
            assert_eq!(found(&json).join("; "), expected);
        }
    }

    #[test]
    fn repeated_panels_and_rows_have_a_query_for_each_value() {
        let panels = json!([
            {"repeat": "zone", "targets": [{"expr": "a{z=~'$zone'}"}]},
            {"type": "row", "repeat": "zone", "panels": [panel("b{z=~'$zone'}")]},
            panel("c{z=~'$zone'}"),
            {"type": "row"},
            panel("d{z=~'$zone'}"),
        ]);
        let expected = "a{z=~'x'} a{z=~'y'} b{z=~'x'} b{z=~'y'} c{z=~'x'} c{z=~'y'} d{z=~'(x|y)'}";
        assert_eq!(found(&json!({"panels": panels})).join(" "), expected.replace('\'', "\""));
    }

    #[test]
    fn what_only_grafana_can_fill_in_is_named() {
        let repeated = |expr: &str| json!({"repeat": "pod", "targets": [{"expr": expr}]});
        let panels = [repeated("a{p=~'$pod'}"), repeated("max(a{p=~'$pod'})")];
        let mut variables = templating();
        variables["list"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": "f", "type": "adhoc", "filters": [{"key": "a"}]}));
        let (globals, json) = (globals(&[("Pod", "b")]), json!({"templating": variables, "panels": panels}));
        let found = Vec::from_iter(expressions(&json, &globals).iter().map(Expression::outcome));
        assert_eq!(Vec::from_iter(found.iter().map(|one| one.starts_with("omitted"))), [false, true, false, true]);
        assert!(found[1].ends_with("try --var pod=VALUE"), "{found:?}");
        assert_eq!(Vec::from_iter(globals.unused()), ["Pod"]);
    }

    #[test]
    fn library_panels_are_compared_or_named() {
        let model = json!({"libraryPanel": {"uid": "u"}, "targets": [{"expr": "a"}]});
        let panels = json!([{"libraryPanel": {"uid": "u"}}, {"libraryPanel": {"uid": "absent"}}]);
        for elements in [json!({"u": {"model": model}}), json!([{"uid": "u", "model": model}])] {
            let found = found(&json!({"__elements": elements, "panels": panels}));
            assert!(matches!(&found[..], [a, b] if a == "a" && b.starts_with("omitted: its queries")), "{found:?}");
        }
    }

    #[test]
    fn only_what_is_certainly_not_promql_is_skipped() {
        let (logs, skipped) = ("rate({a='b'}[1m])", "skipped: not PromQL");
        for (source, text, expected) in [
            (json!("service-catalogs"), "x", "x"),
            (json!("metrics-of-logs"), "x", "x"),
            (json!("metrics-of-logs"), "x +", "omitted"),
            (json!("Loki"), logs, skipped),
            (json!({"type": "loki"}), "bytes_rate({a='b'}[1m])", skipped),
            (json!({"type": "prometheus", "uid": "logs"}), logs, "rate("),
            (json!("$ds"), logs, skipped),
            (json!({"uid": "${ds}"}), "bytes_rate({a='b'}[1m])", skipped),
            (json!("${DS_1}"), logs, skipped),
            (json!(null), "{a=`b`} |= `c`", skipped),
            (json!(null), "x{a='}|'} || y", "omitted"),
        ] {
            let inputs = json!([{"name": "DS_1", "type": "datasource", "pluginId": "loki"}]);
            let panels = json!([{"datasource": source, "targets": [{"expr": text}]}]);
            let found = found(&json!({"__inputs": inputs, "templating": templating(), "panels": panels}));
            assert!(found.len() == 1 && found[0].starts_with(expected), "{source} {text}: {found:?}");
        }
        assert_eq!(found(&json!({"targets": [{"rawSql": "SELECT 1"}, {"refId": "B"}]})), [skipped]);
    }

    #[test]
    fn a_hidden_query_must_be_valid_only_if_grafana_runs_it() {
        let (valid, broken) = (json!({"expr": "x", "hide": true}), json!({"expr": "x +", "hide": true}));
        let alone = found(&json!({"targets": [valid, broken]}));
        assert!(alone[0] == "x" && alone[1].starts_with("skipped: hidden"), "{alone:?}");
        let math = json!({"datasource": {"type": "__expr__"}, "expression": "$A"});
        assert!(found(&json!({"targets": [broken, math]}))[0].starts_with("omitted"));
    }

    #[test]
    fn the_expression_of_a_variable_is_compared() {
        let list = json!([{"name": "a", "query": {"query": "query_result(sum(x))"}}]);
        assert_eq!(found(&json!({"templating": {"list": list}})), ["sum(x)"]);
    }

    #[test]
    fn random_variables_and_references_never_panic() {
        let pieces = r#"$a $b ${a} ${b:regex} [[a]] [[b:csv]] $c $ ${ [[ ]] } $1 $aé $__all $__auto $__range
            ${a:date:Y} ${b:text} # __any_value__ x 5m é 😀 \ " ` ( ) [ | * , -"#;
        let pieces = Vec::from_iter(pieces.split_whitespace().chain(["", " ", "\0", "\n"]));
        let shapes = ["%", "x{a=\"%\"}", "x{a=~\"%\"}", "{a!~`%`}", "rate(x[%])", "sum by (%) (x)", "x offset %"];
        let mut outcomes = BTreeSet::new();
        for seed in 0..40 {
            let rng = SeededRng::new(seed);
            let below = |n: usize| rng.below(n as u64) as usize;
            let text = || String::from_iter((0..below(4)).map(|_| pieces[below(pieces.len())]));
            let value = || [json!(text()), json!([text(), text()]), json!([]), json!(7), json!(null)][below(5)].clone();
            let variables = ["a", "b"].map(|name| {
                let (kind, multi) = (["query", "custom", "textbox", "interval"][below(4)], below(2) == 0);
                json!({"name": name, "type": kind, "multi": multi, "current": {"value": value()},
                    "query": value(), "allValue": value()})
            });
            let expression = || format!("1 + {}", shapes[below(shapes.len())].replace('%', &text()));
            let targets = Vec::from_iter((0..50).map(|_| json!({"expr": expression()})));
            let dashboard = json!({"templating": {"list": variables}, "panels": [{"targets": targets}]});
            let found = expressions(&dashboard, &globals(&[]));
            assert!(found.len() >= targets.len(), "seed {seed}");
            outcomes.extend(found.iter().map(|expression| expression.ast.is_ok()));
        }
        assert_eq!(outcomes.len(), 2, "some expressions must be valid, and some not");
    }
}
