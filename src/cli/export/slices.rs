//! Hands samples to the formats that take all series of a time at once.
//!
//! *Terms:* a *slice* is the time span of one read.
//!
//! *Invariants:* the length of a slice adapts to the data, so memory use does not grow with the range.
//!
//! *Not here:* the formats (`transfer::export`).

use super::{Counts, Selection};
use crate::cli::progress::Progress;
use crate::cli::reader::is_selected;
use crate::cli::units;
use metrolith_model::TimeRange;
use metrolith_model::cold::ColdSort;
use metrolith_model::time::{DAY_MS, WINDOW_MS};
use metrolith_query::lookups::export::scan::WholeSeries;
use metrolith_transfer::Series;
use metrolith_transfer::export::Exporter;

/// The time spans that a slice may have, each a multiple of the one before.
const SLICE_LENGTHS_MS: [i64; 5] = [60_000, 600_000, WINDOW_MS, DAY_MS / 3, DAY_MS];
/// A slice takes the longest length that is expected to hold at most this many samples, judging by the previous one.
const TARGET_SAMPLES: i64 = 8_000_000;
/// With more samples, the read starts over with a shorter slice.
const MAX_SAMPLES: usize = 50_000_000;

#[derive(Debug, thiserror::Error)]
#[error("a minute has more than {MAX_SAMPLES} samples: select fewer series, or use --format table")]
struct TooLarge;

pub(super) fn copy(selection: &Selection<'_>, exporter: &mut dyn Exporter) -> anyhow::Result<Counts> {
    let Selection { reader, selectors, range } = *selection;
    let (mut counts, mut progress, mut longest_ms, mut first_ms) =
        (Counts::default(), Progress::new(), WINDOW_MS, None);
    reader.for_each_period(selectors, (range, DAY_MS), |day| {
        let (first_ms, mut start) = (*first_ms.get_or_insert(day.start), day.start);
        while start <= day.end {
            let length =
                SLICE_LENGTHS_MS.into_iter().rfind(|length| *length <= longest_ms).unwrap_or(SLICE_LENGTHS_MS[0]);
            let slice = TimeRange::new(start, day.end.min(start - start.rem_euclid(length) + length - 1));
            let (mut found, before) = match read(selection, slice) {
                Err(e) if length > SLICE_LENGTHS_MS[0] && e.is::<TooLarge>() => {
                    longest_ms = length - 1;
                    continue;
                }
                found => (found?, counts.samples),
            };
            found.iter().for_each(|series| counts.add(series));
            found.retain(|series| !series.samples.is_empty());
            found.cold_sort_by(|a, b| a.labels.cmp(&b.labels));
            if !found.is_empty() {
                exporter.write(
                    slice,
                    &Vec::from_iter(found.into_iter().map(|it| Series { labels: it.labels, samples: it.samples })),
                )?;
            }
            longest_ms = (slice.end - slice.start + 1) * TARGET_SAMPLES / (counts.samples - before).max(1) as i64;
            start = slice.end + 1;
            let done = (start - first_ms) as f64 / (range.end - first_ms + 1) as f64;
            progress.update(Some(done), || format!("{}, {} samples", units::time(start), counts.samples));
        }
        Ok(())
    })?;
    Ok(counts)
}

fn read(Selection { reader, selectors, .. }: &Selection<'_>, slice: TimeRange) -> anyhow::Result<Vec<WholeSeries>> {
    let (mut found, mut samples) = (Vec::new(), 0);
    for (at, matchers) in selectors.iter().enumerate() {
        reader.for_each_series(matchers, slice, &mut |series| {
            if !is_selected(&selectors[..at], &series.labels) {
                samples += series.samples.len();
                found.push(series);
            }
            if samples > MAX_SAMPLES { Err(TooLarge.into()) } else { Ok(()) }
        })?;
    }
    Ok(found)
}
