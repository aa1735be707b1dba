//! Compares templates that run queries with Prometheus.

use std::sync::Arc;

use super::to_template_result;
use crate::template::tests::cases;
use crate::template::{
    Data, NeedsQuery, Template, TemplateQueryResult, TemplateQueryResults, TemplateValue, string_map,
};
use metrolith_model::Labels;
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::memory::{MemorySource, Point};
use metrolith_promql::{ParseOptions, parse};

fn evaluate(source: &MemorySource, query: &str) -> TemplateQueryResult {
    let ast = parse(query, ParseOptions::all()).map_err(|e| e.to_string())?;
    let (engine, cancel) = (Engine::new(EngineOptions::default()), CancelToken::default());
    let result = engine.query(source, &ast, Times::Instant(0), &cancel);
    to_template_result(futures::executor::block_on(result).map_err(|e| e.to_string())?.value)
}

#[test]
fn annotations_match_prometheus_exactly() {
    let mut source = MemorySource::new();
    for (name, value) in [("a", 1.0), ("b", 2500.0), ("c", 3.5)] {
        let labels = Labels::from_pairs([("__name__", "m2"), ("i", name)]);
        source.append(&labels, 0, 0, &Point::Float(value)).unwrap();
    }
    let (mut mismatches, mut checked) = (Vec::new(), 0);
    for case in cases("alert_fields") {
        let text = case["template"].as_str().unwrap();
        let labels = [("__name__", "m"), ("instance", "host1.example.com:9100"), ("job", "node")];
        let (labels, value) = match case["value"].as_str() {
            None => (string_map(labels), TemplateValue::Float(0.25)),
            Some(scalar) => (string_map([]), evaluate(&source, scalar).unwrap()[0].value.clone()),
        };
        let data = Arc::new(Data {
            labels,
            external_labels: string_map([("region", "eu")]),
            external_url: "http://prom.example:9090/pre".into(),
            value,
        });
        let template = Template::parse("T", text).unwrap();
        let mut results = TemplateQueryResults::new();
        let got = loop {
            match template.expand(&data, 0, None, &results) {
                Ok(text) => break text,
                Err(NeedsQuery(query)) => {
                    let result = evaluate(&source, &query);
                    assert!(results.insert(query, result).is_none());
                }
            }
        };
        checked += 1;
        if got != case["output"].as_str().unwrap() {
            mismatches.push(format!("{text}\n  want {}\n  got  {got}", case["output"].as_str().unwrap()));
        }
    }
    assert!(mismatches.is_empty(), "{} of {checked}:\n{}", mismatches.len(), mismatches.join("\n"));
}
