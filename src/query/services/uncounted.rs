//! Finds old samples that the summary of their hour may never count.
//!
//! Once the raw samples of an hour have expired, its summary can grow at both ends, or give way to a fuller copy of the
//! hour (`model::hours::update`). It cannot take single samples between its ends, because it may count them already.
//! A summary of floats cannot take histograms at all.
//!
//! *Invariants:* such samples are reported unless they are evidently repeats.
//!
//! *Not here:* the answer to the sender (`api::http::write`, `cli::import`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::stored::{StoredReader, selector_of};
use crate::error::storage_error;
use crate::frontend::Queries;
use crate::jobs::charge::Charge;
use crate::remote::wire::HeadQuery;
use metrolith_catalog::store::catalog::Block;
use metrolith_ingest::backfill::{history_before, live_from};
use metrolith_ingest::import::UncountedSamples;
use metrolith_ingest::limits::admit::describe;
use metrolith_ingest::outcome::{Reason, WriteOutcome};
use metrolith_model::error::Error;
use metrolith_model::hours::{Aggregates, Summary, whole_hours};
use metrolith_model::labels::series_hash;
use metrolith_model::time::{HOUR_MS, format_time};
use metrolith_model::{
    Batch, BatchBuilder, Columns, HistogramRow, SampleRow, SeriesHashes, SeriesRow, TenantId, TimeRange, is_stale,
};
use metrolith_promql::source::SelectRequest;
use metrolith_storage::block::{HourSelection, OpenBlock};
use metrolith_storage::head::HeadPartKind;

const SERIES_PER_READ: usize = 500;
/// Each may have a day of samples.
const UPLOADED_SERIES_PER_READ: usize = 128;

/// Summaries by the hash of their series.
type Hours = HashMap<u64, Vec<Summary>>;

/// A time and its float, or `None` for a histogram.
type Point = (i64, Option<f64>);

impl Queries {
    /// Those of `samples`, which are stored or about to be, that rollups may never count.
    #[metrolith_macros::boxed]
    pub async fn uncounted(&self, tenant: &TenantId, samples: &Batch) -> Result<Batch, Error> {
        let end = live_from(self.now_ms(), &self.querier.config.limits_of(tenant)).max(self.raw_from(tenant));
        if samples.times().all(|t| t >= end) {
            return Ok(Batch::default());
        }
        let old = samples.part(|t| t < end);
        let ignored = self.summary_reader().ignored(tenant, &old).await?;
        let is_ignored = |row: &SeriesRow, t: i64| ignored.contains(&(row.hash, t));
        Ok(old.part_of(|row, s| is_ignored(row, s.t), |row, h| is_ignored(row, h.t), |_, _| false))
    }

    /// Whether pushed samples are old enough for [`Self::reject_uncounted`]. Newer ones must not wait for the bucket.
    pub fn may_be_uncounted(&self, tenant: &TenantId, samples: &Batch) -> bool {
        let oldest = samples.samples.iter().map(|s| s.t).chain(samples.histograms.iter().map(|h| h.t)).min();
        oldest.is_some_and(|t| t < self.now_ms() - HOUR_MS && t < self.raw_from(tenant))
    }

    /// Counts the [`Self::uncounted`] samples as rejected instead of stored.
    pub async fn reject_uncounted(
        &self,
        tenant: &TenantId,
        samples: &Batch,
        outcome: &mut WriteOutcome,
    ) -> Result<(), Error> {
        let left = self.uncounted(tenant, samples).await?;
        let Some(example) = describe_first(&left) else { return Ok(()) };
        let (floats, histograms) = (left.samples.len() as u64, left.histograms.len() as u64);
        outcome.samples = outcome.samples.saturating_sub(floats);
        outcome.histograms = outcome.histograms.saturating_sub(histograms);
        outcome.rejected.add(Reason::SampleTooOld, floats + histograms, || example);
        Ok(())
    }

    /// The [`Self::uncounted`] samples of an uploaded block that spans `range`. Opens it only if there may be some.
    pub async fn uncounted_in_block(
        &self,
        tenant: &TenantId,
        range: TimeRange,
        open: impl Future<Output = Result<OpenBlock, Error>>,
    ) -> Result<UncountedSamples, Error> {
        let mut found = UncountedSamples::default();
        if self.summary_reader().needed_rollups(tenant, whole_hours(range)).await?.is_empty() {
            return Ok(found);
        }
        let block = open.await?;
        let mut candidates = block.cursor(&[]).await.map_err(storage_error)?;
        while candidates.remaining() > 0 {
            let (ids, mut builder) = (candidates.take_ids(UPLOADED_SERIES_PER_READ), BatchBuilder::new(tenant));
            let rows = block.rows(&ids, &[], range, &|_| true, &|_| Ok(())).await.map_err(storage_error)?;
            for series in block.fetch_series(&rows, range.into(), &|_| Ok(())).await.map_err(storage_error)? {
                let (labels, samples) = (series.labels.clone(), series.samples().map_err(storage_error)?);
                for (at, &t) in samples.timestamps.iter().enumerate() {
                    match samples.histogram(at) {
                        Some(h) => builder.histogram(HistogramRow { t, h: Arc::clone(h), start: 0 }),
                        None => builder.float(SampleRow { t, v: samples.values[at], start: 0 }),
                    };
                }
                builder.end_series(labels.canonical());
            }
            let left = self.uncounted(tenant, &builder.batch).await?;
            found.samples += left.times().count() as u64;
            found.example = found.example.or_else(|| describe_first(&left));
        }
        Ok(found)
    }

    /// The time from which samples are neither history, nor in a past hour that the retention has reached.
    fn raw_from(&self, tenant: &TenantId) -> i64 {
        let (now, limits) = (self.now_ms(), self.querier.config.limits_of(tenant));
        let keep = limits.keeps(false).into_iter().min().unwrap_or(i64::MAX);
        now.saturating_sub((keep - HOUR_MS).max(HOUR_MS)).max(history_before(now))
    }

    fn summary_reader(&self) -> StoredReader {
        let (querier, node) = (Arc::clone(&self.querier), Arc::clone(&self.scheduler.memory));
        StoredReader { max_bytes: querier.config.query.max_bytes.0, querier, node }
    }
}

fn describe_first(uncounted: &Batch) -> Option<String> {
    let (series, t) = (describe(uncounted.labels_of(uncounted.series.first()?)), uncounted.times().next()?);
    Some(format!(
        "{series} at {} falls among samples of which only the hourly summary is left: send all samples of that \
         hour, or delete the hour first",
        format_time(t)
    ))
}

impl StoredReader {
    /// The rollups in `range`, unless raw blocks still have all their samples.
    async fn needed_rollups(&self, tenant: &TenantId, range: TimeRange) -> Result<Vec<Arc<Block>>, Error> {
        let query = HeadQuery { range, ..HeadQuery::all(tenant, HeadPartKind::Tenant) };
        let (_, blocks) = self.querier.read(&self.querier.barrier().await, query, &self.budget(), |_, _| ()).await?;
        Ok(if blocks.needs_rollups() { blocks.rollups } else { Vec::new() })
    }

    /// The series hashes and times that summaries ignore in the hours of `samples`, once these are stored.
    async fn ignored(&self, tenant: &TenantId, samples: &Batch) -> Result<HashSet<(u64, i64)>, Error> {
        let mut ignored = HashSet::new();
        let Some(range) = hours_around(samples.times()) else { return Ok(ignored) };
        let rollups = self.needed_rollups(tenant, range).await?;
        if rollups.is_empty() {
            return Ok(ignored);
        }
        // Series with similar labels make a narrow selector.
        let mut rows = samples.series.clone();
        rows.sort_by_key(|row| samples.labels_of(row));
        let series: Vec<&[SeriesRow]> = rows.chunk_by(|a, b| a.hash == b.hash).collect();
        for series in series.chunks(SERIES_PER_READ) {
            let part = samples.with_series(series.iter().copied().flatten());
            let hours = self.summaries_of(&rollups, &part).await?;
            let Some(range) = hours_around(hours.values().flatten().map(|hour| hour.last_t)) else { continue };
            let matchers = selector_of(part.series.iter().map(|row| part.labels_of(row)))?;
            let mut unchecked: HashMap<u64, &[SeriesRow]> = series.iter().map(|rows| (rows[0].hash, *rows)).collect();
            let mut check = |rows: &[SeriesRow], raw: &Columns| {
                let (hash, points) = (rows[0].hash, merged_points(raw, samples, rows));
                for hour in hours.get(&hash).into_iter().flatten() {
                    ignored.extend(ignored_times(hour, &points).into_iter().map(|t| (hash, t)));
                }
            };
            self.visit(tenant, &SelectRequest { matchers, sight: range.into() }, &mut |labels, raw| {
                if let Some(rows) = unchecked.remove(&series_hash(tenant.as_str(), labels.canonical())) {
                    check(rows, raw);
                }
            })
            .await?;
            unchecked.into_values().for_each(|rows| check(rows, &Columns::default()));
        }
        Ok(ignored)
    }

    /// The summaries in `rollups` whose hour has one of `samples`.
    async fn summaries_of(&self, rollups: &[Arc<Block>], samples: &Batch) -> Result<Hours, Error> {
        let (mut found, mut times) = (Hours::new(), HashMap::<u64, Vec<i64>>::new());
        let Some(range) = hours_around(samples.times()) else { return Ok(found) };
        for row in &samples.series {
            times.entry(row.hash).or_default().extend(samples.times_of(row));
        }
        times.values_mut().for_each(|times| times.sort_unstable());
        let matchers = selector_of(samples.series.iter().map(|row| samples.labels_of(row)))?;
        let (budget, selection) = (self.budget(), HourSelection { samples: range.into(), aggregates: Aggregates::ALL });
        for rollup in rollups {
            if !rollup.tags.range.overlaps(&range) {
                continue;
            }
            let (block, charge) = (self.querier.blocks.open_lazily(rollup).await?, Charge::new(&budget, false));
            let (is_wanted, admit) =
                (|it: SeriesHashes| times.contains_key(&it.hash), |bytes: usize| charge.add(bytes));
            let rows = block.select(&matchers, range, &is_wanted, &admit).await.map_err(storage_error)?;
            for series in block.fetch_hours(&rows, selection, &admit).await.map_err(storage_error)? {
                let (times, mut hours) = (&times[&series.hash], Vec::new());
                series.append_to(&mut hours).map_err(storage_error)?;
                let next_time = |from: i64| times.get(times.partition_point(|t| *t < from));
                let has_sample = |range: TimeRange| next_time(range.start).is_some_and(|t| *t <= range.end);
                hours.retain(|hour| has_sample(whole_hours(hour.span())));
                found.entry(series.hash).or_default().extend(hours);
            }
        }
        Ok(found)
    }
}

fn hours_around(times: impl Iterator<Item = i64>) -> Option<TimeRange> {
    let (first, last) = times.fold((i64::MAX, i64::MIN), |(first, last), t| (first.min(t), last.max(t)));
    (first <= last).then(|| whole_hours(TimeRange::new(first, last)))
}

/// The `raw` samples of a series and its `rows` of `sent`, in time order and without stale markers. Stored ones win.
fn merged_points(raw: &Columns, sent: &Batch, rows: &[SeriesRow]) -> Vec<Point> {
    let value = |at: usize| Some(raw.values[at]).filter(|v| is_stale(*v) || raw.histogram(at).is_none());
    let mut points: Vec<Point> = raw.timestamps.iter().enumerate().map(|(at, t)| (*t, value(at))).collect();
    for row in rows {
        points.extend(sent.samples_of(row).iter().map(|s| (s.t, Some(s.v))));
        points.extend(sent.histograms_of(row).iter().filter(|s| !s.h.is_stale()).map(|s| (s.t, None)));
    }
    points.sort_by_key(|(t, _)| *t);
    points.dedup_by_key(|(t, _)| *t);
    points.retain(|(_, v)| !v.is_some_and(is_stale));
    points
}

/// The times of the `points` in the hour of a summary that it will not count, and that are not evidently repeats.
fn ignored_times(hour: &Summary, points: &[Point]) -> Vec<i64> {
    let within = |range: TimeRange| {
        &points[points.partition_point(|p| p.0 < range.start)..points.partition_point(|p| p.0 <= range.end)]
    };
    // A summary has no value to compare a histogram with.
    let inside = Vec::from_iter(within(hour.span()).iter().map(|(t, v)| (*t, v.unwrap_or(f64::NAN))));
    let mut ignored = Vec::new();
    if !accounts_for(hour, &inside) {
        ignored.extend(inside.iter().filter(|point| !is_end(hour, **point)).map(|(t, _)| *t));
    }
    let all = within(whole_hours(hour.span()));
    let is_replaced = has_ends(hour, &inside) && all.len() > hour.count as usize;
    if !hour.has_histograms() && !is_replaced {
        ignored.extend(all.iter().filter(|(_, v)| v.is_none()).map(|(t, _)| *t));
    }
    ignored
}

fn has_ends(hour: &Summary, points: &[(i64, f64)]) -> bool {
    [hour.first_t, hour.last_t].iter().all(|t| points.iter().any(|p| p.0 == *t && is_end(hour, *p)))
}

/// Whether this is the first or the last sample of the summary.
fn is_end(hour: &Summary, (t, v): (i64, f64)) -> bool {
    let is_value = |stored: f64| hour.has_histograms() || stored == v || (stored.is_nan() && v.is_nan());
    (t == hour.first_t && is_value(hour.first)) || (t == hour.last_t && is_value(hour.last))
}

/// Whether the raw `points` in the span of a summary will replace it, or repeat samples that it counts.
fn accounts_for(hour: &Summary, points: &[(i64, f64)]) -> bool {
    let (has_ends, count) = (has_ends(hour, points), hour.samples() as usize);
    if has_ends && (points.len() > count || (points.len() == count && hour.has_histograms())) {
        return true;
    }
    let fits = |&(t, v): &(i64, f64)| match t == hour.first_t || t == hour.last_t {
        true => is_end(hour, (t, v)),
        false => v.is_nan() || (hour.min..=hour.max).contains(&v),
    };
    points.iter().all(fits) && ((has_ends && points.len() == count) || are_on_grid(hour, points))
}

/// Whether `points` lie where the summary's samples do if they are evenly spaced, and two of them are neighbours. At
/// the interval of these points, the summary then has no gap for them to fill.
fn are_on_grid(hour: &Summary, points: &[(i64, f64)]) -> bool {
    let count = f64::from(hour.samples());
    let position = |t: i64| (t - hour.first_t) as f64 * (count - 1.0) / (hour.last_t - hour.first_t) as f64;
    // One missing sample moves every inner position by at least 1 / count.
    points.iter().all(|(t, _)| (position(*t) - position(*t).round()).abs() < 0.5 / count)
        && points.windows(2).any(|pair| position(pair[1].0).round() - position(pair[0].0).round() == 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_of_an_hour_is_a_repeat_only_if_the_summary_has_it() {
        let all: Vec<(i64, f64)> = (0..60).map(|n| (7_000 + n * 60_000 + n % 3, 1.0)).collect();
        let whole = Summary::of(all.iter().copied()).unwrap();
        for (from, to) in (1..59).flat_map(|from| (from + 1..60).map(move |to| (from, to))) {
            let with_gap = Summary::of(all[..from].iter().chain(&all[to..]).copied()).unwrap();
            assert_eq!(accounts_for(&whole, &all[from..to]), to - from > 1, "{from}..{to}");
            assert!(!accounts_for(&with_gap, &all[from..to]) && !accounts_for(&with_gap, &all[..to]), "{from}..{to}");
            assert!(accounts_for(&with_gap, &all));
        }
        assert!(!accounts_for(&whole, &[all[5], (all[6].0, 2.0)]));
    }

    #[test]
    fn histograms_join_floats_only_in_a_fuller_copy_of_the_hour() {
        let floats = Summary::of([(10, 1.0), (20, 2.0)].into_iter()).unwrap();
        assert_eq!(ignored_times(&floats, &[(5, None), (25, Some(3.0)), (30, None), (HOUR_MS + 1, None)]), [5, 30]);
        assert!(ignored_times(&floats, &[(10, Some(1.0)), (20, Some(2.0)), (30, None)]).is_empty());
        let histograms = Summary::of_histograms(TimeRange::new(10, 40), 4, false);
        assert_eq!(ignored_times(&histograms, &[(10, None), (25, None), (40, None), (50, None)]), [25]);
        assert!(ignored_times(&histograms, &[(20, None), (30, None), (50, None)]).is_empty());
    }
}
