//! Compares blocks that Prometheus wrote with their recorded content.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;

use super::fixture::read;
use crate::Series;
use crate::tsdb::file::Fields;
use metrolith_model::{Columns, Histogram, Labels, ResetHint, Span, TimeRange, stale_nan};
use metrolith_storage::block::order;

fn testdata(name: &str) -> Option<PathBuf> {
    Some(metrolith_fixtures::shared()?.join("ingest/testdata").join(name))
}

/// The data of one or more chunks in each encoding.
pub(super) fn chunk_data() -> Vec<Vec<u8>> {
    let Some(path) = testdata("block_v2/chunks/000001") else { return Vec::new() };
    let file = fs::read(path).unwrap();
    let (mut fields, mut chunks) = (Fields(&file[8..]), Vec::new());
    while let Some(len) = fields.uvarint() {
        chunks.push(fields.0[1..=len as usize].to_vec());
        fields.0 = &fields.0[len as usize + 5..];
    }
    chunks
}

fn list(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

fn integer(json: &Value) -> i64 {
    json.as_i64().unwrap()
}

fn float(json: &Value) -> f64 {
    if json == "stale" { stale_nan() } else { json.as_str().unwrap().parse().unwrap() }
}

fn histogram(json: &Value, is_integer: bool) -> Histogram {
    if json == "stale" {
        return Histogram { integer: is_integer, sum: stale_nan(), ..Histogram::default() };
    }
    let span = |span: &Value| Span { offset: integer(&span[0]) as i32, length: integer(&span[1]) as u32 };
    let counts = |side: &str| {
        let mut count = 0;
        let sums = list(&json[format!("{side}_deltas")]).map(|delta| {
            count += integer(delta);
            count as f64
        });
        sums.chain(list(&json[format!("{side}_counts")]).map(float)).collect()
    };
    Histogram {
        integer: is_integer,
        schema: integer(&json["schema"]) as i32,
        reset_hint: ResetHint::from_u8(integer(&json["reset_hint"]) as u8),
        zero_threshold: float(&json["zero_threshold"]),
        zero_count: float(&json["zero_count"]),
        count: float(&json["count"]),
        sum: float(&json["sum"]),
        positive_spans: list(&json["positive_spans"]).map(span).collect(),
        positive: counts("positive"),
        negative_spans: list(&json["negative_spans"]).map(span).collect(),
        negative: counts("negative"),
        custom_values: list(&json["custom_values"]).map(float).collect(),
    }
}

fn expected_series(json: &Value, tombstones: &Value) -> Series {
    let mut samples = Columns::default();
    for sample in list(&json["chunks"]).flat_map(|chunk| list(&chunk["samples"])) {
        let t = integer(&sample["t"]);
        let covers = |stone: &Value| (integer(&stone["min_time"])..=integer(&stone["max_time"])).contains(&t);
        if list(tombstones).any(|stone| stone["ref"] == json["ref"] && covers(stone)) {
            continue;
        }
        match sample.get("h").or(sample.get("fh")) {
            Some(h) => samples.push_histogram(t, Arc::new(histogram(h, sample.get("h").is_some()))),
            None => samples.push_float(t, float(&sample["v"])),
        }
        samples.set_last_start(sample["st"].as_i64().unwrap_or(0));
    }
    let pairs = list(&json["labels"]).map(|pair| (pair[0].as_str().unwrap(), pair[1].as_str().unwrap()));
    Series { labels: Labels::from_pairs(pairs), samples }
}

#[test]
fn blocks_of_prometheus_have_their_recorded_content() {
    for (name, count) in [("block_v1", 102), ("block_v2", 8)] {
        let Some(dir) = testdata(name) else { return };
        let json: Value = serde_json::from_slice(&fs::read(dir.with_extension("expected.json")).unwrap()).unwrap();
        let mut want: Vec<Series> = list(&json["series"]).map(|s| expected_series(s, &json["tombstones"])).collect();
        want.sort_by(|a, b| order::compare(&a.labels, &b.labels));
        let got = read(&dir, "", TimeRange::all());
        assert_eq!((got.len(), want.len()), (count, count), "{name}");
        // NaN differs from itself, so compare the text, and the bits to tell stale markers from other NaNs.
        let exact = |s: &Series| (format!("{s:?}"), s.samples.values.iter().map(|v| v.to_bits()).collect::<Vec<_>>());
        got.iter().zip(&want).for_each(|(got, want)| assert_eq!(exact(got), exact(want), "{name}"));
    }
}
