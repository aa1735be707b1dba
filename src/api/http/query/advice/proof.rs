//! Evaluates a reader's query as it is, and as it would be on top of a proposed rule.
//!
//! *Invariants:* a proof is no use of a metric. An empty answer proves nothing. Only rounding may differ.
//!
//! *Not here:* choosing the rules (`labels`).

use std::collections::BTreeMap;

use crate::http::app::App;
use crate::http::query::blocked;
use crate::http::query::evaluate::query_error;
use crate::http::reply::ApiError;
use metrolith_model::cold::ColdSort;
use metrolith_model::histogram::{Histogram, sub};
use metrolith_model::{StepGrid, TenantId};
use metrolith_promql::exec::Times;
use metrolith_promql::exec::result::{QueryValue, RangeSeries};
use metrolith_query::QueryRequest;
use metrolith_query::reader::Reader;

pub(super) const RANGE_MS: i64 = 3_600_000;
const STEP_MS: i64 = 300_000;
/// A sample that arrives between the two evaluations also makes them differ.
const ATTEMPTS: usize = 3;
const TOLERANCE: f64 = 1e-9;
/// The samples that a rule must have seen: those of one step, without the minute in which they may be under way.
pub(super) const DUE_SAMPLES: &str = "[5m] offset 1m";
const COMPARED_COUNTS: usize = (RANGE_MS / STEP_MS) as usize;
/// A sender's restart can spoil two counts.
const MAX_SHORT_COUNTS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    Unknown,
    InTime,
    Late,
}

/// Returns why the two queries cannot be taken as equal.
pub(super) async fn objection(
    app: &App,
    (reader, tenant): (&Reader, &TenantId),
    before: &str,
    after: &str,
) -> Result<Option<String>, ApiError> {
    let end = app.queries.now_ms();
    let mut grid = StepGrid { start: end - RANGE_MS, end, step: STEP_MS };
    if let Err(reason) = blocked::check(app, tenant, before, Some(grid)) {
        return Ok(Some(reason));
    }
    for attempt in 1..=ATTEMPTS {
        if attempt == ATTEMPTS {
            // Senders that lag keep changing the newest step.
            grid.end -= STEP_MS;
        }
        let [old, new] = [before, after]
            .map(|text| QueryRequest::of_rule(tenant.clone(), Vec::new(), text.to_owned(), Times::Range(grid)));
        let old = app.queries.run_rule(reader, old).await.map_err(|e| query_error(&e))?;
        let new = app.queries.run_rule(reader, new).await.map_err(|e| query_error(&e))?;
        if let (QueryValue::Matrix(old), QueryValue::Matrix(new)) = (&old.result.value, &new.result.value)
            && all_pairs(old, new, is_same_series)
        {
            return Ok(old.is_empty().then(|| format!("{before} has no result in the last hour to compare")));
        }
    }
    Ok(Some(format!("the rule would change the result of {before}")))
}

/// Whether the query `count` gives less than `share` of its usual value now. A rule sees only the samples that have
/// arrived when it runs, which no comparison of the past can show.
pub(super) async fn falls_short_now(
    app: &App,
    (reader, tenant): (&Reader, &TenantId),
    count: &str,
    share: f64,
) -> Result<bool, ApiError> {
    let end = app.queries.now_ms();
    let times = Times::Range(StepGrid { start: end - RANGE_MS, end, step: STEP_MS });
    let request = QueryRequest::of_rule(tenant.clone(), Vec::new(), count.to_owned(), times);
    let answer = app.queries.run_rule(reader, request).await.map_err(|e| query_error(&e))?;
    let QueryValue::Matrix(all) = &answer.result.value else { return Ok(true) };
    let Some(series) = all.first() else { return Ok(true) };
    let current = series.floats.last().filter(|point| point.0 == end).map_or(0.0, |point| point.1);
    let mut counts: Vec<f64> = series.floats.iter().map(|point| point.1).collect();
    counts.cold_sort_by(f64::total_cmp);
    Ok(counts.get(counts.len() / 2).is_none_or(|median| current < share * median))
}

/// Compares the numbers of [`DUE_SAMPLES`] that a rule has `recorded` with what its query `count` finds by now.
///
/// Stored samples cannot tell a late series from one that has ended, but only a late one raises a past count. Recorded
/// values would not do: a backdated stale marker changes them, and a late series need not be today's minimum.
pub(super) async fn arrival(
    app: &App,
    (reader, tenant): (&Reader, &TenantId),
    recorded: &str,
    count: &str,
) -> Result<Arrival, ApiError> {
    // A query offset or a downtime moves the newest counts into the past.
    let now = Times::Instant(app.queries.now_ms());
    let seen = totals(app, (reader, tenant), format!("{recorded}[1d]"), now).await?;
    let mut seen = Vec::from_iter(seen.into_iter().rev());
    seen.dedup_by(|earlier, later| later.0 - earlier.0 < STEP_MS);
    seen.truncate(COMPARED_COUNTS);
    let (is_complete, mut short) = (seen.len() == COMPARED_COUNTS, 0);
    for (t, then) in seen {
        let times = Times::Range(StepGrid { start: t, end: t, step: STEP_MS });
        let found = totals(app, (reader, tenant), count.to_owned(), times).await?;
        short += usize::from(found.values().sum::<f64>() > then);
        if short > MAX_SHORT_COUNTS {
            return Ok(Arrival::Late);
        }
    }
    Ok(if is_complete { Arrival::InTime } else { Arrival::Unknown })
}

/// The sum of a query's series at each timestamp.
async fn totals(
    app: &App,
    (reader, tenant): (&Reader, &TenantId),
    text: String,
    times: Times,
) -> Result<BTreeMap<i64, f64>, ApiError> {
    let request = QueryRequest::of_rule(tenant.clone(), Vec::new(), text, times);
    let answer = app.queries.run_rule(reader, request).await.map_err(|e| query_error(&e))?;
    let mut totals = BTreeMap::<i64, f64>::new();
    if let QueryValue::Matrix(all) = &answer.result.value {
        for point in all.iter().flat_map(|series| series.floats.iter()) {
            *totals.entry(point.0).or_default() += point.1;
        }
    }
    Ok(totals)
}

fn all_pairs<T>(old: &[T], new: &[T], is_same: impl Fn(&T, &T) -> bool) -> bool {
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| is_same(old, new))
}

fn is_same_series(old: &RangeSeries, new: &RangeSeries) -> bool {
    old.labels == new.labels
        && all_pairs(&old.floats, &new.floats, |old, new| old.0 == new.0 && is_close(old.1, new.1))
        && all_pairs(&old.histograms, &new.histograms, |old, new| old.0 == new.0 && is_same_histogram(&old.1, &new.1))
}

fn is_same_histogram(old: &Histogram, new: &Histogram) -> bool {
    let Ok(difference) = sub(old, new) else { return false };
    let Histogram { positive, negative, zero_count, count, .. } = &difference.histogram;
    let mut counts = positive.iter().chain(negative).chain([zero_count, count]);
    is_close(old.sum, new.sum) && counts.all(|count| count.abs() <= TOLERANCE * old.count.abs())
}

fn is_close(old: f64, new: f64) -> bool {
    old == new || (old.is_nan() && new.is_nan()) || ((old - new) / old).abs() <= TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rounding_may_differ() {
        for (old, new) in [(0.1 + 0.2, 0.3), (0.0, 0.0), (f64::NAN, f64::NAN), (f64::INFINITY, f64::INFINITY)] {
            assert!(is_close(old, new), "{old} {new}");
        }
        for (old, new) in [(2.0, 2.0001), (0.0, 1e-30), (f64::NAN, 1.0), (f64::INFINITY, 1.0)] {
            assert!(!is_close(old, new) && !is_close(new, old), "{old} {new}");
        }
        let of = |count| Histogram { count, zero_count: count, ..Histogram::default() };
        assert!(is_same_histogram(&of(0.1 + 0.2), &of(0.3)) && !is_same_histogram(&of(1.0), &of(2.0)));
    }
}
