//! Encodes the decoded samples of a series as chunks.
//!
//! *Invariants:* floats and start timestamps round-trip bit for bit. So do histograms, except that one at the start of
//! a chunk has no `NotReset` hint, which makes its reader compare it with its predecessor.
//!
//! *Not here:* appending sample by sample (`head::append`).

use std::ops::Range;
use std::sync::Arc;

use super::join::{in_columns, in_rows, start_runs};
use super::packed::HEADER_LEN;
use super::{Chunk, HistogramEncoder, columnar};
use crate::{Columns, ResetHint, is_stale};

/// Returns chunks that end at multiples of `chunk_ms`, which is below 2³². `None` if a histogram has the hint `Reset`,
/// which no chunk stores.
pub fn split(samples: &Columns, chunk_ms: i64) -> Option<Vec<Chunk>> {
    let (mut chunks, mut from, mut histograms) = (Vec::new(), 0, samples.histograms.as_slice());
    if histograms.iter().any(|(_, h)| h.reset_hint == ResetHint::Reset) {
        return None;
    }
    while let Some(first) = samples.timestamps.get(from) {
        let last_ms = first.saturating_add(chunk_ms - 1 - first.rem_euclid(chunk_ms));
        let end = from + samples.timestamps[from..].partition_point(|t| *t <= last_ms);
        histograms = &histograms[histograms.partition_point(|(at, _)| (*at as usize) < from)..];
        let chunk = match histograms.first().map_or(end, |(at, _)| end.min(*at as usize)) {
            floats_end if floats_end > from => first_floats(samples, from..floats_end)?,
            _ => first_histograms(samples, from..end)?,
        };
        from += chunk.len();
        chunks.push(chunk);
    }
    Some(chunks)
}

/// A chunk with the first of `rows`, which are floats.
fn first_floats(samples: &Columns, rows: Range<usize>) -> Option<Chunk> {
    let values = &samples.values[rows.start..rows.end.min(rows.start + columnar::MAX_SAMPLES)];
    // One stale marker would cost the other values their decimal form.
    let len = values.iter().position(|v| is_stale(*v)).map_or(values.len(), |at| at.max(1));
    let rows = rows.start..rows.start + len;
    let starts = start_runs(samples, rows.clone());
    if len == 1 {
        in_rows(samples, rows, &starts)
    } else {
        Some(in_columns(samples, rows, &starts, HEADER_LEN + 2 * len))
    }
}

/// A chunk with the first of `rows`, which begin with a histogram.
fn first_histograms(samples: &Columns, rows: Range<usize>) -> Option<Chunk> {
    let mut encoder = HistogramEncoder::default();
    for (at, h) in rows.clone().map_while(|at| Some((at, samples.histogram(at)?))) {
        if !encoder.is_empty() && (h.reset_hint == ResetHint::Unknown || !encoder.accepts(h)) {
            break;
        }
        encoder.push(samples.timestamps[at], Arc::clone(h));
    }
    let starts = start_runs(samples, rows.start..rows.start + encoder.len());
    encoder.finish(Some(&starts))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::chunk::ChunkCursor;
    use crate::{Histogram, TimeRange, stale_nan};

    proptest! {
        #[test]
        fn chunks_hold_the_same_samples(cells in prop::collection::vec((1..400i64, 0..20u8, 0..3i64), 0..300)) {
            let (mut samples, mut t) = (Columns::default(), -5000);
            for (gap, kind, start) in cells {
                t += gap;
                let (count, zero_count) = (gap as f64, gap as f64);
                let histogram = |reset_hint| Arc::new(Histogram { count, zero_count, reset_hint, ..Histogram::default() });
                match kind {
                    0 => samples.push_float(t, stale_nan()),
                    1..4 => samples.push_histogram(t, histogram(ResetHint::Unknown)),
                    4..8 => samples.push_histogram(t, histogram(ResetHint::Gauge)),
                    _ => samples.push_float(t, gap as f64 / 10.0),
                }
                samples.set_last_start(start / 2 * (t - 7));
            }
            let (chunks, mut found) = (split(&samples, 3000).unwrap(), Columns::default());
            prop_assert!(chunks.iter().all(|c| c.first_t().div_euclid(3000) == c.last_t().div_euclid(3000)));
            ChunkCursor::new(chunks, TimeRange::all()).read_into(&mut found).unwrap();
            let rows = |c: &Columns| Vec::from_iter((0..c.len()).map(|i| (c.timestamps[i], c.values[i].to_bits(), c.start(i))));
            prop_assert_eq!(rows(&found), rows(&samples));
            prop_assert_eq!(found.histograms, samples.histograms);
        }
    }

    #[test]
    fn an_explicit_reset_is_not_dropped() {
        let mut samples = Columns::default();
        samples.push_histogram(1, Arc::new(Histogram { reset_hint: ResetHint::Reset, ..Histogram::default() }));
        assert_eq!(split(&samples, 1000), None);
    }
}
