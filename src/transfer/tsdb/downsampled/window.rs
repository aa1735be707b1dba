//! The aggregate chunk of Thanos: count, sum, minimum, maximum and counter, each as `length | encoding u8 | data`.
//!
//! A window has the last millisecond of its slot as its timestamp. The last window has that of the last raw sample. The
//! counter of floats also starts with the first raw sample, and ends with the last.

use super::floats::{self, FloatWindow};
use super::histograms::{self, HistogramWindow};
use crate::tsdb::file::Fields;
use crate::tsdb::merge::trim;
use crate::tsdb::ranges::RangeSet;
use metrolith_model::chunk::tsdb::Decoded;
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Columns, TimeRange};

pub(super) const AGGREGATE_ENCODING: u8 = 0xff;
/// Estimated samples are at least this far apart, so that a wrong count cannot fill the memory.
const MIN_INTERVAL_MS: i64 = 1000;
/// Arithmetic on times within this bound cannot overflow.
const MAX_TIME_MS: u64 = 1 << 60;

pub(super) struct Window {
    pub slot: TimeRange,
    pub grid: Grid,
    pub values: Values,
}

pub(super) enum Values {
    Floats(FloatWindow),
    Histograms(Box<HistogramWindow>),
    /// Some releases of Thanos left raw chunks in downsampled blocks.
    Raw(Columns),
}

/// The evenly spaced times of a window's samples.
#[derive(Clone, Copy)]
pub(super) struct Grid {
    pub span: TimeRange,
    pub count: u32,
}

impl Grid {
    /// Scrapes are regular, so they keep the `phase` of any known sample, unless the series starts or ends in the slot.
    fn estimate(slot: TimeRange, count: u32, first: Option<i64>, last: Option<i64>, phase: i64) -> Self {
        let (length, n) = (slot.end - slot.start + 1, i64::from(count));
        // The time from the first to the last sample, if one of them is `margin` from the edge of the slot.
        let spread = |margin: i64| match margin <= length / n {
            true => length * (n - 1) / n,
            false => (length - margin) * (2 * n - 2) / (2 * n - 1),
        };
        let (start, end) = match (first, last) {
            (Some(first), Some(last)) => (first, last),
            (None, Some(last)) => (slot.start.max(last - spread(slot.end - last)), last),
            (_, None) => {
                let first = first.unwrap_or(slot.start + (phase - slot.start).rem_euclid(1.max(length / n)));
                (first, first + spread(first - slot.start))
            }
        };
        // A sample on the hour starts a slot of Thanos, but would end the previous hour of a rollup.
        let shift = i64::from(start % HOUR_MS == 0);
        Self { span: TimeRange::new(start + shift, slot.end.min(end + shift)), count }
    }

    /// Each time, with its position from 0 to 1. A single sample has the position 1.
    pub(super) fn times(self) -> impl Iterator<Item = (i64, f64)> {
        let length = self.span.end - self.span.start;
        let steps = (i64::from(self.count) - 1).min((length + MIN_INTERVAL_MS - 1) / MIN_INTERVAL_MS);
        (0..=steps).map(move |step| match step == steps {
            true => (self.span.end, 1.0),
            false => (self.span.start + length * step / steps, step as f64 / steps as f64),
        })
    }
}

/// The windows of a chunk of `metric`, ascending.
pub(super) fn decode(encoding: u8, data: &[u8], metric: &str, resolution_ms: i64) -> Decoded<Vec<Window>> {
    let slot_of =
        |t: i64| TimeRange::new(t - t.rem_euclid(resolution_ms), t - t.rem_euclid(resolution_ms) + resolution_ms - 1);
    if encoding != AGGREGATE_ENCODING {
        return Ok(raw_windows(decode_part(encoding, data)?, slot_of));
    }
    let fields = &mut Fields(data);
    let [counts, sums, mins, maxs, counter] =
        [part(fields)?, part(fields)?, part(fields)?, part(fields)?, part(fields)?];
    let (times, has_histograms) = (&counts.timestamps, !counter.histograms.is_empty());
    let Some(&last_t) = times.last() else { return Ok(Vec::new()) };
    // Early releases wrote no first raw sample.
    let first = (counter.len() == times.len() + 2).then(|| (counter.timestamps[0], counter.values[0]));
    let totals = usize::from(first.is_some())..usize::from(first.is_some()) + times.len();
    let is_aligned = times.is_sorted_by(|a, b| slot_of(*a).end < *b)
        && sums.timestamps == *times
        && counter.timestamps.get(totals.clone()) == Some(times)
        && first.is_none_or(|(t, _)| slot_of(times[0]).contains(t))
        && match has_histograms {
            true => [&sums, &counter].iter().all(|part| part.histograms.len() == times.len()),
            false => mins.timestamps == *times && maxs.timestamps == *times,
        };
    if !is_aligned || !counts.values.iter().all(|count| (1.0..=f64::from(u32::MAX)).contains(count)) {
        return Err("the aggregates of the downsampled chunk do not agree".into());
    }
    let grid_of = |(&t, &count): (&i64, &f64)| {
        let first_t = first.filter(|_| t == times[0]).map(|(t, _)| t);
        Grid::estimate(slot_of(t), count as u32, first_t, (t == last_t).then_some(t), last_t)
    };
    let grids: Vec<Grid> = times.iter().zip(&counts.values).map(grid_of).collect();
    let values: Vec<Values> = if has_histograms {
        histograms::windows(&grids, &sums, &counter).map(|window| Values::Histograms(Box::new(window))).collect()
    } else {
        let (first, last) = (first.map(|(_, v)| v), counter.values.get(totals.end).copied());
        let (sums, mins, maxs, totals) = (&sums.values, &mins.values, &maxs.values, &counter.values[totals]);
        let chunk = floats::Chunk { grids: &grids, sums, mins, maxs, totals, first, last };
        chunk.windows(metric).into_iter().map(Values::Floats).collect()
    };
    Ok(grids
        .into_iter()
        .zip(values)
        .map(|(grid, values)| Window { slot: slot_of(grid.span.end), grid, values })
        .collect())
}

fn part(fields: &mut Fields<'_>) -> Decoded<Columns> {
    let len = fields.uvarint().and_then(|len| u32::try_from(len).ok());
    if len == Some(0) {
        return Ok(Columns::default());
    }
    match len.and_then(|len| fields.0.split_off(..=len as usize)) {
        Some([encoding, data @ ..]) => decode_part(*encoding, data),
        _ => Err("the downsampled chunk is truncated".into()),
    }
}

fn decode_part(encoding: u8, data: &[u8]) -> Decoded<Columns> {
    let mut samples = Columns::default();
    metrolith_model::chunk::tsdb::decode(encoding, data, &mut samples)?;
    let is_plausible = samples.timestamps.iter().all(|t| t.unsigned_abs() < MAX_TIME_MS);
    if is_plausible { Ok(samples) } else { Err("a timestamp is out of range".into()) }
}

fn raw_windows(mut samples: Columns, slot_of: impl Fn(i64) -> TimeRange) -> Vec<Window> {
    trim(&mut samples, TimeRange::all(), RangeSet::EMPTY);
    let window = |times: &[i64]| {
        let (span, mut part) = (TimeRange::new(times[0], times[times.len() - 1]), Columns::default());
        part.append_where(&samples, |t| span.contains(t));
        Window { slot: slot_of(span.start), grid: Grid { span, count: times.len() as u32 }, values: Values::Raw(part) }
    };
    samples.timestamps.chunk_by(|a, b| slot_of(*a).contains(*b)).map(window).collect()
}
