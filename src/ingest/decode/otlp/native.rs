//! Turns histogram points into native histograms.
//!
//! *Invariants:* a returned histogram has passed [`Histogram::validate`], and its counts are exact as `f64`.
//!
//! *Not here:* classic histograms, which are several float series (`rows`).

use super::messages::{Buckets, Point, Shape};
use super::report::{PointResult, refuse};
use crate::decode::histogram::{MAX_EXACT_COUNT, MAX_STORED_SCHEMA};
use metrolith_model::histogram::CUSTOM_BUCKETS_SCHEMA;
use metrolith_model::{Histogram, Span, stale_nan};

const MIN_SCALE: i32 = -4;
/// Prometheus uses this threshold whatever the point says.
const ZERO_THRESHOLD: f64 = 1e-128;
/// So many empty buckets take less space than a new span.
const MAX_FILLED_GAP: i32 = 2;

pub(super) fn native_histogram(shape: Shape, point: &Point<'_>) -> PointResult<Histogram> {
    let mut h = Histogram { integer: true, ..Histogram::default() };
    if point.is_stale {
        return Ok(Histogram { sum: stale_nan(), ..h });
    }
    if point.count > MAX_EXACT_COUNT {
        return refuse("histogram", format!("a count of {} is above 2^53", point.count));
    }
    (h.count, h.sum) = (point.count as f64, point.value.unwrap_or(0.0));
    if shape == Shape::Histogram {
        (h.schema, h.custom_values) = (CUSTOM_BUCKETS_SCHEMA, point.bounds.clone());
        let buckets = (0..).zip(point.buckets.counts.iter().copied());
        (h.positive_spans, h.positive) = spans_of(buckets.skip_while(|(_, count)| *count == 0));
    } else if point.scale < MIN_SCALE {
        return refuse("histogram", format!("the scale is {}, but must be at least {MIN_SCALE}", point.scale));
    } else {
        h.schema = point.scale.min(MAX_STORED_SCHEMA);
        (h.zero_threshold, h.zero_count) = (ZERO_THRESHOLD, point.zero_count as f64);
        (h.positive_spans, h.positive) = exponential_side(&point.buckets, point.scale - h.schema)?;
        (h.negative_spans, h.negative) = exponential_side(&point.negative, point.scale - h.schema)?;
    }
    h.validate().map_or_else(|problem| refuse("histogram", problem), |()| Ok(h))
}

fn exponential_side(Buckets { offset, counts }: &Buckets, halvings: i32) -> PointResult<(Vec<Span>, Vec<f64>)> {
    let Some(end) = offset.checked_add(counts.len() as i32).filter(|end| *end < i32::MAX) else {
        return refuse("histogram", format!("the bucket offset {offset} is out of range"));
    };
    // OTLP numbers a bucket by its lower bound, Prometheus by its upper bound.
    let indexes = (*offset..end).map(|index| (index >> halvings.min(31)) + 1);
    Ok(spans_of(indexes.zip(counts.iter().copied())))
}

/// Takes counts by ascending index, and adds up those of one index. Like Prometheus, keeps an empty last bucket.
fn spans_of(buckets: impl Iterator<Item = (i32, u64)>) -> (Vec<Span>, Vec<f64>) {
    let (mut spans, mut counts) = (Vec::<Span>::new(), Vec::with_capacity(buckets.size_hint().1.unwrap_or(0)));
    let (mut buckets, mut end) = (buckets.peekable(), 0);
    while let Some((index, mut count)) = buckets.next() {
        while let Some((_, more)) = buckets.next_if(|(next, _)| *next == index) {
            count = count.saturating_add(more);
        }
        if count == 0 && buckets.peek().is_some() {
            continue;
        }
        let gap = index - end;
        match spans.last_mut() {
            Some(span) if gap <= MAX_FILLED_GAP => {
                counts.resize(counts.len() + gap as usize, 0.0);
                span.length += gap as u32 + 1;
            }
            _ => spans.push(Span { offset: gap, length: 1 }),
        }
        counts.push(count as f64);
        end = index + 1;
    }
    (spans, counts)
}
