//! The queries of public mixins and of this project's dashboard, over series that are made to match them.

use std::collections::{BTreeMap, BTreeSet};

use metrolith::promql::ast::Expr;
use metrolith::promql::{ParseOptions, parse};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::World;
use crate::differential::data;
use crate::support::root;
use crate::support::writer::Row;

/// The labels by which the mixins group and join.
const TARGET_LABELS: [&str; 5] = ["instance", "namespace", "node", "pod", "cluster"];

fn collect_queries(value: &Value, queries: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect_queries(item, queries)),
        Value::Object(fields) => {
            queries.extend(fields.get("expr").and_then(Value::as_str).map(str::to_owned));
            fields.values().for_each(|field| collect_queries(field, queries));
        }
        _ => {}
    }
}

/// For each selector, the label sets of six targets that it matches.
fn label_sets(queries: &[String]) -> BTreeSet<BTreeMap<String, String>> {
    let mut all = BTreeSet::new();
    for node in queries.iter().flat_map(|query| parse(query, ParseOptions::default()).unwrap().nodes) {
        let Expr::Vector(selector) = node.expr else { continue };
        for target in 0..6 {
            let shares = TARGET_LABELS.iter().zip([6, 3, 3, 6, 2]);
            let mut labels =
                BTreeMap::from_iter(shares.map(|(name, n)| (name.to_string(), format!("t{}", target % n))));
            labels.extend(selector.name.iter().map(|name| ("__name__".to_owned(), name.to_string())));
            for matcher in &selector.matchers {
                let own = labels.get(&*matcher.name).cloned().unwrap_or_default();
                let guess = matcher.value.split('|').next().unwrap().replace(['(', ')', '*', '+', '^', '$'], "");
                let candidates = [own, guess.replace('.', "0"), matcher.value.to_string(), "other".to_owned()];
                labels
                    .extend(candidates.into_iter().find(|v| matcher.matches(v)).map(|v| (matcher.name.to_string(), v)));
            }
            labels.retain(|_, value| !value.is_empty());
            let is_histogram = labels.get("__name__").is_some_and(|name| name.ends_with("_bucket"));
            for le in if is_histogram && !labels.contains_key("le") { &["0.5", "2.0", "+Inf"][..] } else { &[""] } {
                let mut labels = labels.clone();
                labels.extend((!le.is_empty()).then(|| ("le".to_owned(), le.to_string())));
                all.extend(labels.contains_key("__name__").then_some(labels));
            }
        }
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn dashboards_and_mixins_give_the_results_of_one_prometheus() {
    let Some(shared) = metrolith::testkit::shared() else { return };
    let (dir, mut queries) = (tempfile::tempdir().unwrap(), BTreeSet::new());
    let mixins = std::fs::read_dir(shared.join("rules/testdata/mixins")).unwrap().map(|entry| entry.unwrap().path());
    for path in mixins.chain([root().join("deploy/compose/grafana/provisioning/dashboards/metrolith.json")]) {
        let text = std::fs::read_to_string(path).unwrap();
        collect_queries(&serde_json::from_str(&text).or_else(|_| serde_saphyr::from_str(&text)).unwrap(), &mut queries);
    }
    let variable = regex::Regex::new(r#""\$\{?[a-z_]+\}?""#).unwrap();
    let fill = |query: String| {
        let query = query.replace("$__rate_interval", "5m").replace("$__range", "30m").replace("$__interval", "1m");
        variable.replace_all(&query, "\"t1\"").into_owned()
    };
    let queries = Vec::from_iter(queries.into_iter().map(fill));
    assert!(queries.len() > 500, "{}", queries.len());
    let label_sets = label_sets(&queries);
    let rows = label_sets.iter().map(|labels| -> Row<'_> {
        let slope = (xxh3_64(format!("{labels:?}").as_bytes()) % 9973) as f64 / 64.0;
        let points = (0..40).map(|n| (data::START - 300_000 + n * 57_000, 1.0 + slope * (n * n) as f64));
        (labels.iter().map(|(name, value)| (name.as_str(), value.clone())).collect(), points.collect())
    });
    let Some(mut world) = World::start(dir.path(), &Vec::from_iter(rows)).await else { return };
    let mut with_results = 0;
    for query in &queries {
        with_results += usize::from(world.reference.api.instant(query, data::NOW).await.is_ok_and(|r| !r[0].is_null()));
    }
    assert!(with_results > queries.len() / 2, "only {with_results} of {} queries have results", queries.len());
    world.compare(&queries).await;
}
