//! Judges what is stored of one target, or of one sender of deltas.
//!
//! *Invariants:* pure. An error is a violation. A scrape counts as missed unless all of its series are stored.
//!
//! *Not here:* reading the samples (`run`).

use anyhow::{Context, Result, bail, ensure};

pub const INTERVAL_MS: i64 = 15_000;
pub const TIMEOUT_MS: i64 = 10_000;
/// The step of the range query that looks for stale markers, which hide a series until its next tick.
pub const STEP_MS: i64 = 5_000;
pub const SERIES_PER_TARGET: usize = 3;
pub const SERIES_PER_SENDER: usize = 25;
/// A fault also hits scrapes that are this old and not stored yet.
pub const IN_FLIGHT_MS: i64 = 3_000;
/// How far the cluster's time may be from the runner's.
const CLOCK_SLACK_MS: i64 = 1_000;

pub type Samples = Vec<(i64, f64)>;

/// The time that is judged, after each target's first scrape.
pub struct Timeline {
    pub from: i64,
    pub to: i64,
    /// The name and beginning of each fault, in order.
    pub faults: Vec<(&'static str, i64)>,
}

/// Samples and steps are those within the timeline.
#[derive(Clone, Default)]
pub struct Target {
    pub up: Samples,
    pub series: Vec<Samples>,
    /// For `up` and each series, the steps at which a query finds it.
    pub steps: Vec<Samples>,
    /// When the target received a request.
    pub requests: Vec<i64>,
}

/// Returns the indexes of the faults that have cost the target a scrape.
pub fn judge_target(target: &Target, timeline: &Timeline) -> Result<Vec<usize>> {
    let Timeline { from, to, faults } = timeline;
    ensure!(target.series.len() == SERIES_PER_TARGET, "has {} series", target.series.len());
    let first_tick = from + (target.up.first().context("has no up")?.0 - from) % INTERVAL_MS;
    let all_series = || target.series.iter().chain([&target.up]);
    for samples in all_series() {
        let is_regular =
            samples.is_sorted_by(|a, b| a.0 < b.0) && samples.iter().all(|(t, _)| (t - first_tick) % INTERVAL_MS == 0);
        ensure!(is_regular, "has a doubled sample, or one between its ticks: {samples:?}");
    }
    for (t, value) in target.series.iter().flatten() {
        let delay = *value as i64 - t;
        ensure!((-CLOCK_SLACK_MS..TIMEOUT_MS + CLOCK_SLACK_MS).contains(&delay), "has at {t} the value of {value}");
    }
    if let Some((t, _)) = target.up.iter().find(|(_, up)| *up != 1.0) {
        bail!("is said to be down at {t}");
    }
    let has = |samples: &Samples, t: i64| samples.iter().any(|sample| sample.0 == t);
    for t in (*from..=*to).step_by(STEP_MS as usize) {
        let found = target.steps.iter().filter(|steps| has(steps, t)).count();
        ensure!(found == SERIES_PER_TARGET + 1, "has a false stale marker before {t}");
    }
    let mut costly_faults = Vec::new();
    for tick in (first_tick..=*to).step_by(INTERVAL_MS as usize).filter(|tick| !all_series().all(|s| has(s, *tick))) {
        let fault = faults.iter().rposition(|(_, begin)| begin - IN_FLIGHT_MS <= tick);
        let fault = fault.with_context(|| format!("missed the scrape at {tick} without a fault"))?;
        ensure!(!costly_faults.contains(&fault), "missed a second scrape at {tick}, in {:?}", faults[fault]);
        costly_faults.push(fault);
    }
    // Two scrapers leave no trace in the samples.
    let last_tick = to - (to - first_tick) % INTERVAL_MS;
    let scrapes = target.requests.iter().filter(|t| (-CLOCK_SLACK_MS..TIMEOUT_MS).contains(&(*t - last_tick))).count();
    ensure!(scrapes <= 1, "is still scraped {scrapes} times per interval after the faults");
    Ok(costly_faults)
}

pub fn judge_totals(series: &[Samples], total: u64) -> Result<()> {
    ensure!(series.len() == SERIES_PER_SENDER, "has {} series", series.len());
    for samples in series {
        if let Some(pair) = samples.windows(2).find(|pair| pair[0].0 >= pair[1].0 || pair[0].1 > pair[1].1) {
            bail!("has a reset or a doubled sample: {pair:?}");
        }
        let stored = samples.last().map_or(0.0, |last| last.1);
        ensure!(stored == total as f64, "has sent a total of {total}, but {stored} is stored");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a target with ten ticks after `change`. Faults begin just after ticks 2 and 6.
    fn judge(change: impl FnOnce(&mut Target)) -> Result<Vec<usize>> {
        let ticks = (0..10).map(|tick| 7 + tick * INTERVAL_MS);
        let mut target = Target {
            up: ticks.clone().map(|t| (t, 1.0)).collect(),
            series: vec![ticks.clone().map(|t| (t, t as f64 + 5.0)).collect(); SERIES_PER_TARGET],
            steps: vec![(0..=30).map(|step| (step * STEP_MS, 1.0)).collect(); SERIES_PER_TARGET + 1],
            requests: ticks.collect(),
        };
        change(&mut target);
        judge_target(&target, &Timeline { from: 0, to: 150_000, faults: vec![("kill", 31_000), ("cut", 91_000)] })
    }

    #[test]
    fn each_fault_may_cost_one_scrape() {
        assert!(judge(|_| {}).unwrap().is_empty());
        assert_eq!(judge(|t| _ = (t.up.remove(6), t.up.remove(2), t.series[0].remove(2))).unwrap(), [0, 1]);
    }

    #[test]
    fn each_violation_of_a_target_is_detected() {
        for (result, expected) in [
            (judge(|t| t.series[1].insert(1, (7, 9.0))), "doubled sample"),
            (judge(|t| t.up.insert(1, (900, 1.0))), "doubled sample"),
            (judge(|t| t.series[0][3].1 += 15_000.0), "the value of"),
            (judge(|t| t.up[3].1 = 0.0), "down at 45007"),
            (judge(|t| _ = t.steps[2].remove(10)), "false stale marker before 50000"),
            (judge(|t| _ = t.up.remove(0)), "at 7 without a fault"),
            (judge(|t| _ = (t.up.remove(2), t.series[2].remove(5))), "second scrape at 75007"),
            (judge(|t| t.up.truncate(8)), "second scrape at 135007"),
            (judge(|t| t.requests.push(135_010)), "scraped 2 times"),
            (judge(|t| *t = Target::default()), "has 0 series"),
        ] {
            assert!(format!("{result:?}").contains(expected), "{expected}: {result:?}");
        }
    }

    #[test]
    fn a_total_must_be_exact_and_never_fall() {
        let series = |values: [f64; 3]| vec![(0..).zip(values).collect(); SERIES_PER_SENDER];
        judge_totals(&series([0.0, 2.0, 5.0]), 5).unwrap();
        for wrong in [series([0.0, 2.0, 4.0]), series([0.0, 2.0, 7.0]), series([2.0, 0.0, 5.0]), Vec::new()] {
            judge_totals(&wrong, 5).unwrap_err();
        }
    }
}
