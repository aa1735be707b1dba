//! Reads and writes the native histogram in a protobuf message.
//!
//! *Invariants:* a histogram that was read has no empty bucket, and its spans match its buckets.
//!
//! *Not here:* checks of schema and counts (`Histogram::validate`), classic buckets (`protobuf`, `nhcb`).

use crate::proto::client::{self, BucketSpan};
use metrolith_model::histogram::compacted;
use metrolith_model::{Histogram, Span};

/// Clients mark a native histogram without observations by an empty span.
pub(super) fn is_native(h: &client::Histogram) -> bool {
    !h.positive_span.is_empty() || !h.negative_span.is_empty() || h.zero_threshold > 0.0 || h.zero_count > 0
}

pub(super) fn read(h: &client::Histogram) -> Result<Histogram, String> {
    let has_floats = h.sample_count_float > 0.0 || h.zero_count_float > 0.0;
    let counts = |deltas, floats: &[f64]| if has_floats { floats.to_vec() } else { running_sums(deltas) };
    let positive = counts(&h.positive_delta, &h.positive_count);
    let negative = counts(&h.negative_delta, &h.negative_count);
    Ok(compacted(Histogram {
        // Larger counts are rounded, so they may not add up.
        integer: !has_floats && h.sample_count <= 1 << 53,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        zero_count: if has_floats { h.zero_count_float } else { h.zero_count as f64 },
        count: if has_floats { h.sample_count_float } else { h.sample_count as f64 },
        sum: h.sample_sum,
        positive_spans: read_spans("positive", &h.positive_span, positive.len())?,
        negative_spans: read_spans("negative", &h.negative_span, negative.len())?,
        positive,
        negative,
        ..Histogram::default()
    }))
}

fn running_sums(deltas: &[i64]) -> Vec<f64> {
    let add = |sum: &mut i64, delta: &i64| {
        *sum = sum.saturating_add(*delta);
        Some(*sum as f64)
    };
    deltas.iter().scan(0, add).collect()
}

fn read_spans(side: &str, spans: &[BucketSpan], buckets: usize) -> Result<Vec<Span>, String> {
    let needed: i64 = spans.iter().map(|span| i64::from(span.length)).sum();
    if needed != buckets as i64 {
        return Err(format!("the {side} spans need {needed} buckets, but there are {buckets}"));
    }
    let extent = needed + spans.iter().map(|span| i64::from(span.offset).abs()).sum::<i64>();
    if spans.iter().skip(1).any(|span| span.offset < 0) || extent > i64::from(i32::MAX) {
        return Err(format!("the {side} spans overlap or are out of range"));
    }
    Ok(spans.iter().map(|span| Span { offset: span.offset, length: span.length }).collect())
}

/// Converts a histogram with exponential buckets.
pub fn write(h: &Histogram) -> client::Histogram {
    let mut out = client::Histogram {
        sample_sum: h.sum,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        negative_span: write_spans(&h.negative_spans),
        positive_span: write_spans(&h.positive_spans),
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

fn write_spans(spans: &[Span]) -> Vec<BucketSpan> {
    spans.iter().map(|s| BucketSpan { offset: s.offset, length: s.length }).collect()
}

/// Delta-encodes counts, starting from 0.
fn deltas(counts: &[f64]) -> Vec<i64> {
    let mut previous = 0;
    counts.iter().map(|count| *count as i64 - std::mem::replace(&mut previous, *count as i64)).collect()
}
