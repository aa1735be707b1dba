//! Tests that rollups of native histograms answer as their raw samples do, however they were written.

use proptest::prelude::*;

use super::*;
use crate::compact::expiry::Retention;
use crate::compact::tests::{compacted_days, table};
use metrolith_catalog::store::layout::DataFile;
use metrolith_config::Limits;
use metrolith_env::{Rng, SeededRng};
use metrolith_model::histogram::{CUSTOM_BUCKETS_SCHEMA, detect_reset};
use metrolith_model::hours::is_in_tail;
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_model::{Histogram, ResetHint, Span, StepGrid, stale_nan};
use metrolith_promql::annotations::Annotations;
use metrolith_promql::exec::column::{Column, Sample};
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::range::RangeFunction;
use metrolith_promql::exec::reader::{RangeSamples, totals_only};
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::Op;
use metrolith_promql::{ParseOptions, parse};

const GRID: StepGrid = StepGrid { start: DAY_MS - 3 * HOUR_MS, end: DAY_MS + 4 * HOUR_MS, step: HOUR_MS };

/// A histogram that grows, with resets, changes of layout, gaps and stale markers; for some seeds, floats or gauges.
fn series(seed: u64) -> Columns {
    let (rng, mut samples) = (SeededRng::new(seed), Columns::default());
    let mut h = Histogram { positive: vec![0.0; 2], ..Histogram::default() };
    let (mut t, mut is_float, mut is_gauge) = (GRID.start, false, false);
    while t < GRID.end {
        h.reset_hint = ResetHint::Unknown;
        match rng.below(150) {
            0 | 1 => h.positive.fill(0.0),
            2 => h.positive[0] = 0.0,
            3 => h.reset_hint = ResetHint::Reset,
            4 => (h.schema, h.custom_values) = (rng.below(3) as i32, Vec::new()),
            // A coarser schema without a reset.
            5 if h.schema > 0 => (h.schema, h.positive) = (h.schema - 1, vec![h.count; 3]),
            6 if !h.is_custom() => h.zero_threshold = rng.below(3) as f64 / 8.0,
            7 | 8 if seed % 4 == 1 => {
                (h.schema, h.zero_threshold) = (CUSTOM_BUCKETS_SCHEMA, 0.0);
                h.custom_values = vec![1.0, 2.0 + rng.below(2) as f64, 5.0];
            }
            7 | 8 if seed % 4 == 2 => is_float = !is_float,
            7 if seed % 4 == 3 => is_gauge = !is_gauge,
            9 => h.positive.resize(2 + rng.below(3) as usize, 0.0),
            10 => samples.push_float(t - 1, stale_nan()),
            11 => t += HOUR_MS,
            _ => {}
        }
        h.positive.iter_mut().for_each(|count| *count += rng.below(9) as f64 / 7.0);
        h.positive_spans = vec![Span { offset: 0, length: h.positive.len() as u32 }];
        (h.count, h.sum) = (h.positive.iter().sum(), h.sum + rng.below(9) as f64 / 3.0 - 1.0);
        if is_gauge {
            h.reset_hint = ResetHint::Gauge;
        } else if samples.histograms.last().is_some_and(|(_, before)| !detect_reset(&h, before)) {
            h.reset_hint = ResetHint::NotReset;
        }
        if is_float {
            samples.push_float(t, h.count.floor())
        } else {
            samples.push_histogram(t, h.clone().into())
        }
        t += (1 + rng.below(4) as i64) * 60_000;
    }
    samples
}

fn only(samples: &Columns, keep: impl Fn(i64) -> bool) -> Columns {
    let mut kept = Columns::default();
    kept.append_where(samples, keep);
    kept
}

/// Without key samples, it is a rollup as releases below level 11 stored it.
fn rollup(raw: Columns, with_key_samples: bool) -> RollupSeries {
    let empty = RollupSeries { labels: Labels::empty(), tails: Columns::default(), hours: Vec::new() };
    let mut rollup = updated(empty, raw.clone());
    if !with_key_samples {
        for hour in rollup.hours.iter_mut().filter(|hour| hour.has_histograms()) {
            *hour = Summary::of_histograms(hour.span(), 0, false);
        }
        rollup.tails = kept_samples(&raw, &rollup.hours);
    }
    rollup
}

/// The result and annotations of a query's range function, printed exactly; `None` if it needs raw samples.
fn answer(query: &str, samples: &Columns, hours: Option<&[Summary]>) -> Option<String> {
    let plan = Engine::default().plan(&parse(query, ParseOptions::all()).unwrap(), Times::Range(GRID)).unwrap();
    let request = plan.hours_requests(GRID.span_ms(), false)[0].unwrap();
    let call = plan.nodes.iter().find_map(|node| match &node.op {
        Op::RangeCall { function, range, .. } => {
            RangeFunction::new(*function, range, range.span, Vec::new(), &CancelToken::default()).ok()
        }
        _ => None,
    });
    let (mut function, mut columns, mut samples) = (call.unwrap(), samples.clone(), RangeSamples::default());
    if function.totals {
        totals_only(&mut columns);
    }
    samples.take(&mut columns, false);
    let (labels, mut out, mut notes) = (Labels::empty(), Column::default(), Annotations::default());
    match hours {
        Some(hours) if hours.iter().any(|hour| request.needs_raw(hour)) => return None,
        Some(hours) => function.eval_rollup(&labels, hours, &samples, &mut out, &mut notes).unwrap(),
        None => function.eval(&labels, &samples, &mut out, &mut notes).unwrap(),
    }
    let print = |step| match out.sample(step) {
        Some(Sample::Histogram(h)) => format!("{:?}", Histogram { reset_hint: ResetHint::Unknown, ..(*h).clone() }),
        other => format!("{other:?}"),
    };
    Some(format!("{:?} {notes:?}", (0..GRID.len()).map(print).collect::<Vec<_>>()))
}

proptest! {
    #[test]
    fn key_samples_give_the_bits_of_raw_samples(seed: u64, hours in 1..5, minutes in 0..=5, cut in GRID.start..GRID.end) {
        let raw = series(seed);
        let direct = rollup(raw.clone(), true);
        let mut others = vec![
            ("upgraded", updated(rollup(raw.clone(), false), raw.clone())),
            ("late samples", updated(rollup(only(&raw, |t| t % 7 != 0), true), raw.clone())),
        ];
        // An expired hour of floats cannot take histograms.
        if seed % 4 != 2 {
            let (early, late) = (only(&raw, |t| t < cut), only(&raw, |t| t >= cut));
            let mut joined = Vec::new();
            hours::merge(&rollup(late.clone(), true).hours, &rollup(early.clone(), true).hours, &mut joined);
            prop_assert_eq!(&joined, &direct.hours);
            others.push(("continued after expiry", updated(rollup(early.clone(), true), late.clone())));
            others.push(("preceded after expiry", updated(rollup(late.clone(), true), early)));
            others.push(("resent after expiry", updated(direct.clone(), late)));
        }
        for (case, other) in &others {
            prop_assert_eq!(&other.hours, &direct.hours, "{}", case);
        }
        let (case, other) = &others[cut as usize % others.len()];
        let over_time = ["count", "first", "last", "ts_of_first", "max", "present"].map(|f| format!("{f}_over_time(x)"));
        let rates = ["rate(x)", "histogram_sum(increase(x))", "delta(x)"].map(String::from);
        for (at, query) in rates.iter().chain(&over_time).enumerate() {
            let query = query.replace("(x)", &format!("(x[{hours}h{minutes}m])"));
            let is_rate_of_gauge = at < 2 && raw.histograms.iter().any(|(_, h)| h.reset_hint == ResetHint::Gauge);
            let expected = answer(&query, &raw, None).filter(|_| !is_rate_of_gauge);
            prop_assert_eq!(&answer(&query, &direct.tails, Some(&direct.hours)), &expected, "{}", query);
            prop_assert_eq!(&answer(&query, &other.tails, Some(&other.hours)), &expected, "{}: {}", case, query);
        }
    }
}

#[test]
fn hours_of_earlier_releases_need_raw_samples_until_they_are_summarised_whole() {
    let raw = series(4);
    let old = rollup(raw.clone(), false);
    assert_eq!(old.tails, only(&raw, is_in_tail));
    assert!(old.hours.iter().all(|hour| (hour.count, hour.lost.to_bits()) == (0, 0)));
    let resent = updated(old, only(&raw, is_in_tail));
    assert_eq!(answer("count_over_time(x[1h])", &resent.tails, Some(&resent.hours)), None);
}

#[test]
fn raw_histograms_expire_only_after_their_rollup_has_key_samples() {
    let days = |n: u64| std::time::Duration::from_secs(n * 86_400);
    let limits = Limits { retention: days(1), retention_1h: days(365), ..Limits::default() };
    let retention = Retention { limits: Arc::new(limits), now: 30 * DAY_MS, is_forced: true };
    for (kind, generation, expected) in
        [("histograms", 0, 0), ("histograms", KEY_SAMPLES_GENERATION, 1), ("samples", 0, 1)]
    {
        let (mut raw, mut rollup) = (compacted_days(0, 0, 1, 1), compacted_days(0, 6, 2, 1));
        (raw.file, raw.tags.is_rolled_up) = (DataFile::new(RAW, kind, 0, raw.file.block), true);
        (rollup.file, rollup.tags.generation) = (DataFile::new(HOURLY, "hours", 0, rollup.file.block), generation);
        assert_eq!(retention.expired(&table(&[raw, rollup])).len(), expected, "{kind}, {generation}");
    }
}

#[test]
fn other_values_replace_a_summary_only_if_its_hour_is_whole() {
    let floats = |minutes: &[i64], value: f64| {
        let mut samples = Columns::default();
        minutes.iter().for_each(|minute| samples.push_float(minute * 60_000, value));
        samples
    };
    for (minutes, value) in [(vec![10, 30, 58], 2.0), (vec![10, 58], 1.0), (vec![20, 30, 58], 1.0)] {
        let (mut stored, raw) = (rollup(floats(&[10, 30, 58], 1.0), true), floats(&minutes, 2.0));
        make_way_for(&raw, &mut stored);
        let (found, expected) = (updated(stored, raw), rollup(floats(&[10, 30, 58], value), true));
        assert_eq!((found.hours, found.tails), (expected.hours, expected.tails), "{minutes:?}");
    }
}
