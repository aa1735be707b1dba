//! Compares with what Prometheus' own translator made of the same input.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{decode_with, labels, options};
use crate::decode::otlp::Options;
use crate::decode::otlp::names::{Instrument, metric_name, push_label_name, unit_name};
use metrolith_config::otlp::{Otlp, TranslationStrategy};
use metrolith_model::delta::DeltaInterval;
use metrolith_model::{Batch, Histogram, Labels, SeriesRow, Span, stale_nan};

fn cases(file: &str) -> Option<Value> {
    let path = metrolith_fixtures::shared()?.join("ingest/testdata").join(file);
    Some(serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap())
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn number(value: &Value) -> f64 {
    match value.as_str() {
        Some("stale") => stale_nan(),
        Some(text) => text.parse().unwrap(),
        None => value.as_f64().unwrap(),
    }
}

fn label_set(value: &Value) -> Labels {
    Labels::from_pairs(value.as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap())))
}

fn histogram(h: &Value) -> Histogram {
    let span = |span: &Value| Span { offset: number(&span[0]) as i32, length: number(&span[1]) as u32 };
    let counts = |deltas: &Value| (1..=list(deltas).count()).map(|n| list(deltas).take(n).map(number).sum()).collect();
    Histogram {
        integer: true,
        schema: number(&h["schema"]) as i32,
        zero_threshold: number(&h["zero_threshold"]),
        zero_count: number(&h["zero_count"]),
        count: number(&h["count"]),
        sum: number(&h["sum"]),
        positive_spans: list(&h["positive_spans"]).map(span).collect(),
        positive: counts(&h["positive_deltas"]),
        negative_spans: list(&h["negative_spans"]).map(span).collect(),
        negative: counts(&h["negative_deltas"]),
        custom_values: list(&h["custom_values"]).map(number).collect(),
        ..Histogram::default()
    }
}

fn assert_series(batch: &Batch, row: &SeriesRow, expected: &Value) {
    assert_eq!(labels(batch, row), label_set(&expected["labels"]));
    let (t, start) = match (batch.samples_of(row), batch.histograms_of(row)) {
        ([float], []) if float.v.to_bits() == number(&expected["value"]).to_bits() => (float.t, float.start),
        ([], [row]) if row.h.is_same_observation(&histogram(&expected["histogram"])) => (row.t, row.start),
        rows => panic!("{rows:?} is not {expected}"),
    };
    let delta = DeltaInterval::of_row(t, start);
    assert_eq!(expected["timestamp_ms"], t);
    assert_eq!(expected["start_ms"].as_i64().unwrap_or(0), delta.map_or(start, DeltaInterval::start_ms));
    let exemplars: Vec<_> = batch.exemplars_of(row).iter().map(|e| (e.labels.clone(), e.t as f64, e.v)).collect();
    let exemplar = |e: &Value| (label_set(&e["labels"]), number(&e["timestamp_ms"]), number(&e["value"]));
    assert_eq!(exemplars, list(&expected["exemplars"]).map(exemplar).collect::<Vec<_>>());
    let family = batch.metadata.iter().find(|row| expected["metadata"]["family"] == *row.metric).unwrap();
    // Prometheus stores deltas as they are, and so without a type.
    let kind = if delta.is_some() { "unknown" } else { family.kind.as_str() };
    let metadata = json!({"family": family.metric, "help": family.help, "type": kind, "unit": family.unit});
    assert_eq!(metadata, expected["metadata"]);
}

#[test]
fn requests_are_translated_as_by_prometheus() {
    let Some(cases) = cases("otlp.json") else { return };
    for case in cases.as_array().unwrap() {
        println!("{}", case["name"]);
        let mut settings = case["settings"].as_object().cloned().unwrap_or_default();
        // Prometheus refuses deltas without this setting. Metrolith always takes them.
        let has_deltas = case["request"].to_string().contains(r#""aggregationTemporality":1"#);
        if settings.remove("native_delta").is_none() && has_deltas {
            continue;
        }
        let type_and_unit_labels = settings.remove("type_and_unit_labels").is_some();
        let settings = Otlp::deserialize(Value::Object(settings)).unwrap();
        let options = Options { type_and_unit_labels, ..options(&settings) };
        let (batch, report) = decode_with(&case["request"].to_string(), &options).unwrap();
        // Prometheus refuses an invalid histogram only when it appends it. It stores 0 for a point without a value.
        let is_made_up = |sample: &Value| case["name"] == "gauge/no_value_is_zero" && sample["value"] == "0";
        let (valid, invalid): (Vec<_>, Vec<_>) = list(&case["samples"])
            .partition(|sample| sample["histogram"]["validation_error"].is_null() && !is_made_up(sample));
        assert_eq!(batch.series.len(), valid.len());
        batch.series.iter().zip(valid).for_each(|(row, expected)| assert_series(&batch, row, expected));
        assert_eq!(report.first_refusal.is_some(), case["error"].is_string() || !invalid.is_empty());
        // Its other warnings are about nothing that is lost or changed, and would only fill the sender's log.
        assert_eq!(report.first_warning.is_some(), case["warnings"].to_string().contains("collide"));
    }
}

#[test]
fn names_are_translated_as_by_prometheus() {
    use TranslationStrategy::*;
    let Some(cases) = cases("otlp_names.json") else { return };
    for case in cases["metrics"].as_array().unwrap() {
        let [name, unit, kind] = ["name", "unit", "type"].map(|key| case[key].as_str().unwrap());
        let instrument = match kind {
            "Gauge" => Instrument::Gauge,
            "MonotonicCounter" => Instrument::Counter,
            _ => Instrument::Other,
        };
        for strategy in [
            UnderscoreEscapingWithSuffixes,
            UnderscoreEscapingWithoutSuffixes,
            NoUTF8EscapingWithSuffixes,
            NoTranslation,
        ] {
            let expected = case[format!("{strategy:?}")].as_str();
            assert_eq!(metric_name(name, unit, instrument, strategy).as_deref(), expected, "{case}");
        }
        assert_eq!(case["unit_label"], unit_name(unit));
    }
    let spec = Otlp {
        label_name_underscore_sanitization: false,
        label_name_preserve_multiple_underscores: false,
        ..Otlp::default()
    };
    let utf8 = Otlp { translation_strategy: NoTranslation, ..Otlp::default() };
    for case in cases["labels"].as_array().unwrap() {
        for (key, settings) in [("escaped_default", &Otlp::default()), ("escaped_spec", &spec), ("utf8", &utf8)] {
            let mut name = String::new();
            let is_valid = push_label_name(&mut name, case["name"].as_str().unwrap(), settings);
            assert_eq!(is_valid.then_some(&*name), case[key].as_str(), "{case}");
        }
    }
}
