//! Federation as delimited `io.prometheus.client.MetricFamily` messages, the only format with native histograms.
//!
//! *Invariants:* a family is one message, so it is never split across body chunks. A histogram keeps its count type,
//! integer or float. An empty native histogram gets an empty span, or clients would read it as a classic one.
//!
//! *Not here:* the text format (`federate`), exemplars and start times (only the newest sample is exposed).

use std::iter::Peekable;

use prost::Message;
use prost::encoding::encode_varint;

use super::names::{escape_legacy, exposed_labels};
use crate::http::body::{BODY_CHUNK_BYTES, ChunkedBody};
use metrolith_formats::exposition::native;
use metrolith_formats::proto::client::{self, Bucket, LabelPair, Metric, MetricFamily, MetricType, Untyped};
use metrolith_formats::proto::{encode_nested, encode_signed};
use metrolith_model::buckets::buckets;
use metrolith_model::labels::{is_legacy_label_name, is_legacy_metric_name};
use metrolith_model::{Histogram, ResetHint};
use metrolith_promql::exec::column::Sample;
use metrolith_query::NewestSample;

/// Field numbers of `metrics.proto`.
const FAMILY_METRIC: u32 = 4;
const METRIC_UNTYPED: u32 = 5;
const METRIC_HISTOGRAM: u32 = 7;
const UNTYPED_VALUE: u32 = 1;
const HISTOGRAM_SUM: u32 = 2;

/// Incremental encoder for the protobuf format.
pub(super) struct FederateProtobuf {
    rest: Peekable<std::vec::IntoIter<NewestSample>>,
    allow_utf8: bool,
}

impl FederateProtobuf {
    pub(super) fn new(samples: Vec<NewestSample>, allow_utf8: bool) -> Self {
        Self { rest: samples.into_iter().peekable(), allow_utf8 }
    }

    /// Encodes the next run of metrics with the same name and type as a `MetricFamily`.
    fn next_family(&mut self) -> Option<Vec<u8>> {
        while self.rest.next_if(|nameless| nameless.labels.metric().is_empty()).is_some() {}
        let first = self.rest.next()?;
        let (name, kind) = (first.labels.metric(), type_of(&first.sample));
        let escaped = self.name(name, is_legacy_metric_name(name));
        let mut family = MetricFamily { name: escaped, r#type: kind as i32, ..MetricFamily::default() }.encode_to_vec();
        encode_nested(FAMILY_METRIC, &self.metric(&first), &mut family);
        while let Some(next) = self.rest.next_if(|n| n.labels.metric() == name && type_of(&n.sample) == kind) {
            encode_nested(FAMILY_METRIC, &self.metric(&next), &mut family);
        }
        Some(family)
    }

    fn metric(&self, newest: &NewestSample) -> Vec<u8> {
        let label = exposed_labels(&newest.labels)
            .map(|(name, value)| LabelPair {
                name: self.name(name, is_legacy_label_name(name)),
                value: value.to_owned(),
            })
            .collect();
        let mut out = Metric { label, timestamp_ms: newest.t, ..Metric::default() }.encode_to_vec();
        match &newest.sample {
            &Sample::Float(value) => {
                encode_signed(METRIC_UNTYPED, &Untyped { value }, (UNTYPED_VALUE, value), &mut out)
            }
            Sample::Histogram(h) => {
                let histogram = if h.is_custom() { to_classic(h) } else { native::write(h) };
                encode_signed(METRIC_HISTOGRAM, &histogram, (HISTOGRAM_SUM, h.sum), &mut out);
            }
        }
        out
    }

    fn name(&self, name: &str, is_legacy: bool) -> String {
        if is_legacy || self.allow_utf8 { name.to_owned() } else { escape_legacy(name) }
    }
}

impl ChunkedBody for FederateProtobuf {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let Some(next_family) = self.next_family() else { return false };
            encode_varint(next_family.len() as u64, out);
            out.extend_from_slice(&next_family);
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
