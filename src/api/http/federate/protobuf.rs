//! Federation as delimited `io.prometheus.client.MetricFamily` messages, the only format with native histograms.
//!
//! *Invariants:* a family is one message, so it is never split across body chunks. A histogram keeps its count type,
//! integer or float. An empty native histogram gets an empty span, or clients would read it as a classic one.
//!
//! *Not here:* the text format (`api::http::federate`), exemplars and start times (only the newest sample is exposed).

use std::iter::Peekable;

use prost::Message;

use super::{escape_legacy, labels_without_name};
use crate::api::http::body::{BODY_CHUNK_BYTES, ChunkedBody};
use crate::model::buckets::buckets;
use crate::model::histogram::Span;
use crate::model::labels::{is_legacy_label_name, is_legacy_metric_name};
use crate::model::{Histogram, ResetHint};
use crate::promql::exec::column::Sample;
use crate::proto::client::{self, Bucket, BucketSpan, LabelPair, Metric, MetricFamily, MetricType, Untyped};
use crate::query::NewestSample;

/// Incremental encoder for the protobuf format.
pub(super) struct FederateProtobuf {
    rest: Peekable<std::vec::IntoIter<NewestSample>>,
    allow_utf8: bool,
}

impl FederateProtobuf {
    pub(super) fn new(samples: Vec<NewestSample>, allow_utf8: bool) -> Self {
        Self { rest: samples.into_iter().peekable(), allow_utf8 }
    }

    /// Collects the next run of metrics with the same name and type.
    fn next_family(&mut self) -> Option<MetricFamily> {
        while self.rest.next_if(|nameless| nameless.labels.metric().is_empty()).is_some() {}
        let first = self.rest.next()?;
        let (name, kind) = (first.labels.metric(), type_of(&first.sample));
        let mut metric = vec![self.metric(&first)];
        while let Some(next) = self.rest.next_if(|n| n.labels.metric() == name && type_of(&n.sample) == kind) {
            metric.push(self.metric(&next));
        }
        let name = self.name(name, is_legacy_metric_name(name));
        Some(MetricFamily { name, r#type: kind as i32, metric, ..MetricFamily::default() })
    }

    fn metric(&self, newest: &NewestSample) -> Metric {
        let label = labels_without_name(&newest.labels)
            .map(|(name, value)| LabelPair {
                name: self.name(name, is_legacy_label_name(name)),
                value: value.to_owned(),
            })
            .collect();
        let (untyped, histogram) = match &newest.sample {
            Sample::Float(value) => (Some(Untyped { value: *value }), None),
            Sample::Histogram(h) if h.is_custom() => (None, Some(to_classic(h))),
            Sample::Histogram(h) => (None, Some(to_native(h))),
        };
        Metric { label, untyped, histogram, timestamp_ms: newest.t, ..Metric::default() }
    }

    fn name(&self, name: &str, is_legacy: bool) -> String {
        if is_legacy || self.allow_utf8 { name.to_owned() } else { escape_legacy(name) }
    }
}

impl ChunkedBody for FederateProtobuf {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let Some(next_family) = self.next_family() else { return false };
            out.extend_from_slice(&next_family.encode_length_delimited_to_vec());
        }
        true
    }
}

fn type_of(sample: &Sample) -> MetricType {
    match sample {
        Sample::Float(_) => MetricType::Untyped,
        Sample::Histogram(h) if h.reset_hint == ResetHint::Gauge => MetricType::GaugeHistogram,
        Sample::Histogram(_) => MetricType::Histogram,
    }
}

/// Converts a histogram with exponential buckets.
fn to_native(h: &Histogram) -> client::Histogram {
    let mut out = client::Histogram {
        sample_sum: h.sum,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        negative_span: spans(&h.negative_spans),
        positive_span: spans(&h.positive_spans),
        ..client::Histogram::default()
    };
    if h.integer {
        (out.sample_count, out.zero_count) = (h.count as u64, h.zero_count as u64);
        (out.negative_delta, out.positive_delta) = (deltas(&h.negative), deltas(&h.positive));
    } else {
        (out.sample_count_float, out.zero_count_float) = (h.count, h.zero_count);
        (out.negative_count, out.positive_count) = (h.negative.clone(), h.positive.clone());
    }
    if out.negative_span.is_empty() && out.positive_span.is_empty() && h.zero_threshold == 0.0 {
        out.positive_span.push(BucketSpan::default());
    }
    out
}

/// Converts custom buckets to classic cumulative buckets.
fn to_classic(h: &Histogram) -> client::Histogram {
    let populated = buckets(h);
    let mut populated = populated.iter().peekable();
    let mut cumulative = 0.0;
    let mut bucket = Vec::with_capacity(h.custom_values.len() + 1);
    let count = |n: f64| if h.integer { (n as u64, 0.0) } else { (0, n) };
    for bound in h.custom_values.iter().copied().chain([f64::INFINITY]) {
        while let Some(next) = populated.next_if(|b| b.upper <= bound) {
            cumulative += next.count;
        }
        // The `+Inf` bucket is the total count.
        let (cumulative_count, cumulative_count_float) = count(if bound.is_infinite() { h.count } else { cumulative });
        bucket.push(Bucket { cumulative_count, cumulative_count_float, upper_bound: bound, exemplar: None });
    }
    let (sample_count, sample_count_float) = count(h.count);
    client::Histogram { sample_count, sample_count_float, sample_sum: h.sum, bucket, ..client::Histogram::default() }
}

fn spans(spans: &[Span]) -> Vec<BucketSpan> {
    spans.iter().map(|s| BucketSpan { offset: s.offset, length: s.length }).collect()
}

/// Delta-encodes counts, starting from 0.
fn deltas(counts: &[f64]) -> Vec<i64> {
    let mut previous = 0;
    counts.iter().map(|count| *count as i64 - std::mem::replace(&mut previous, *count as i64)).collect()
}
