//! The samples behind the recorded responses, as one remote write 1.0 request.

use std::collections::BTreeMap;

use metrolith::model::stale_nan;
use metrolith::proto::prometheus::{self as wire, histogram, metric_metadata::MetricType};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::Deserialize;

use crate::requests::compress;

/// A series as stored in the JSON file.
#[derive(Deserialize)]
pub(super) struct Series {
    labels: BTreeMap<String, String>,
    samples: Vec<(i64, String)>,
    #[serde(default)]
    histograms: Vec<(i64, Native)>,
    #[serde(default)]
    exemplars: Vec<Exemplar>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Native {
    /// The text `stale`.
    Stale(String),
    Buckets(Buckets),
}

#[derive(Deserialize)]
struct Buckets {
    schema: i32,
    count: u64,
    sum: String,
    zero_threshold: String,
    zero_count: u64,
    positive_spans: Vec<(i32, u32)>,
    positive_deltas: Vec<i64>,
    negative_spans: Vec<(i32, u32)>,
    negative_deltas: Vec<i64>,
    reset_hint: i32,
    #[serde(default)]
    custom_values: Vec<f64>,
}

#[derive(Deserialize)]
struct Exemplar {
    labels: BTreeMap<String, String>,
    value: String,
    timestamp: i64,
}

#[derive(Deserialize)]
pub(super) struct Metadata {
    metric: String,
    r#type: String,
    help: String,
    unit: String,
}

/// Returns the compressed body of one request that writes all series and metadata.
pub(super) fn request(series: &[Series], metadata: &[Metadata]) -> Vec<u8> {
    let metadata = metadata.iter().map(|entry| wire::MetricMetadata {
        r#type: MetricType::from_str_name(&entry.r#type.to_uppercase()).unwrap() as i32,
        metric_family_name: entry.metric.clone(),
        help: entry.help.clone(),
        unit: entry.unit.clone(),
    });
    let request = wire::WriteRequest { metadata: metadata.collect(), ..wire::WriteRequest::default() };
    let mut body = request.encode_to_vec();
    series.iter().for_each(|series| push_message(&mut body, 1, &encode(series)));
    compress(&body)
}

/// Encodes a series. Samples are encoded by hand, because the generated code treats -0 as the default 0 and omits it.
fn encode(series: &Series) -> Vec<u8> {
    let mut body = without_samples(series).encode_to_vec();
    for (t, value) in &series.samples {
        let mut sample = Vec::new();
        encode_key(1, WireType::SixtyFourBit, &mut sample);
        sample.extend_from_slice(&parse_value(value).to_le_bytes());
        encode_key(2, WireType::Varint, &mut sample);
        encode_varint(*t as u64, &mut sample);
        push_message(&mut body, 2, &sample);
    }
    body
}

fn push_message(out: &mut Vec<u8>, field: u32, message: &[u8]) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(message.len() as u64, out);
    out.extend_from_slice(message);
}

fn without_samples(series: &Series) -> wire::TimeSeries {
    let exemplar = |e: &Exemplar| wire::Exemplar {
        labels: labels(&e.labels),
        value: parse_value(&e.value),
        timestamp: e.timestamp,
    };
    wire::TimeSeries {
        labels: labels(&series.labels),
        samples: Vec::new(),
        exemplars: series.exemplars.iter().map(exemplar).collect(),
        histograms: series.histograms.iter().map(|(t, native)| histogram(*t, native)).collect(),
    }
}

fn labels(pairs: &BTreeMap<String, String>) -> Vec<wire::Label> {
    pairs.iter().map(|(name, value)| wire::Label { name: name.clone(), value: value.clone() }).collect()
}

fn parse_value(text: &str) -> f64 {
    if text == "stale" { stale_nan() } else { text.parse().unwrap() }
}

fn histogram(timestamp: i64, native: &Native) -> wire::Histogram {
    let b = match native {
        Native::Stale(text) => {
            return wire::Histogram { timestamp, sum: parse_value(text), ..wire::Histogram::default() };
        }
        Native::Buckets(buckets) => buckets,
    };
    let spans = |spans: &[(i32, u32)]| {
        spans.iter().map(|(offset, length)| wire::BucketSpan { offset: *offset, length: *length }).collect()
    };
    wire::Histogram {
        count: Some(histogram::Count::CountInt(b.count)),
        sum: parse_value(&b.sum),
        schema: b.schema,
        zero_threshold: parse_value(&b.zero_threshold),
        zero_count: Some(histogram::ZeroCount::ZeroCountInt(b.zero_count)),
        negative_spans: spans(&b.negative_spans),
        negative_deltas: b.negative_deltas.clone(),
        positive_spans: spans(&b.positive_spans),
        positive_deltas: b.positive_deltas.clone(),
        reset_hint: b.reset_hint,
        timestamp,
        custom_values: b.custom_values.clone(),
        ..wire::Histogram::default()
    }
}
