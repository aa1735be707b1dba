//! Tests of the rate kernels.

use super::super::window::{is_absent, run};
use super::*;
use metrolith_model::StepGrid;

fn eval_window<K: Kernel>(mut kernel: K, samples: &[(i64, f64)], t: i64, range: i64) -> f64 {
    let ts: Vec<i64> = samples.iter().map(|s| s.0).collect();
    let vs: Vec<f64> = samples.iter().map(|s| s.1).collect();
    let windows = Windows { grid: StepGrid::instant(t), offset: 0, range, at: None, before: 0, after: 0 };
    let mut out = [0.0];
    run(&mut kernel, Points { ts: &ts, vs: &vs, starts: &[] }, &windows, &mut out);
    out[0]
}

#[test]
fn rate_extrapolates_to_both_edges() {
    let samples: Vec<(i64, f64)> = (0..=10).map(|i| (i * 60_000, i as f64 * 60.0)).collect();
    assert_eq!(eval_window(ExtrapolatedRate::rate(300_000), &samples, 600_000, 300_000), 1.0);
    assert_eq!(eval_window(ExtrapolatedRate::increase(), &samples, 630_000, 300_000), 300.0);
}

#[test]
fn a_counter_reset_adds_the_previous_value() {
    let samples = [(0, 10.0), (60_000, 20.0), (120_000, 5.0), (180_000, 8.0)];
    // 8 − 20 + 20 over (0, 180 s], extrapolated from 120 s to 180 s but not below zero.
    let got = eval_window(ExtrapolatedRate::increase(), &samples, 180_000, 180_000);
    assert_eq!(got, 8.0 * (120.0 + 60.0) / 120.0);
    assert_eq!(eval_window(Transitions::new(true, false), &samples, 180_000, 240_000), 1.0);
}

#[test]
fn a_reset_is_found_at_every_position() {
    for at in 1..600 {
        let vs: Vec<f64> = (0..600).map(|i| f64::from(if i < at { i + 5 } else { i - at })).collect();
        let scan = || {
            let mut resets = Resets::default();
            resets.scan_values(&vs);
            resets.at
        };
        assert_eq!((scan(), metrolith_model::simd::plain(scan)), (vec![at], vec![at]));
    }
}

#[test]
fn a_single_sample_yields_no_rate() {
    assert!(is_absent(eval_window(ExtrapolatedRate::rate(60_000), &[(0, 1.0)], 0, 60_000)));
    assert!(is_absent(eval_window(InstantRate { rate: true }, &[(0, 1.0)], 0, 60_000)));
}

#[test]
fn anchored_reset_corrections_are_summed_separately() {
    let kernel = ExtendedRate { counter: true, per: 60.0, smoothed: false };
    let points = [(0, 5.0), (15_000, -0.1), (30_000, -0.2)];
    assert_eq!(eval_window(kernel, &points, 30_000, 60_000), (-0.2 - 5.0 + (5.0 + -0.1)) / 60.0);
}

#[test]
fn only_a_valid_start_timestamp_indicates_a_reset() {
    assert!(is_start_reset(0, 10, 11, 20));
    assert!(is_start_reset(5, 10, 10, 20), "delta: begins where the previous one ended");
    for (previous, start) in [(0, 10), (10, 10), (15, 10), (5, 9), (5, 20), (5, 25), (5, 0)] {
        assert!(!is_start_reset(previous, 10, start, 20), "{previous} then {start}");
    }
}

#[test]
fn start_overlap_needs_both_samples_in_one_window() {
    let ts = [10, 20, 30, 40];
    let at = |t: i64, range: i64, starts: &[i64; 4]| {
        let windows = Windows { grid: StepGrid::instant(t), offset: 0, range, at: None, before: 0, after: 0 };
        starts_overlap(&ts, starts, &[5], &windows)
    };
    let overlapping_starts = [5, 5, 15, 15];
    assert!(!at(40, 40, &overlapping_starts), "the window has mixed sample types");
    assert!(at(40, 35, &overlapping_starts));
    assert!(at(30, 11, &overlapping_starts));
    assert!(!at(30, 10, &overlapping_starts), "the sample before is outside");
    assert!(!at(29, 24, &overlapping_starts));
    assert!(!at(40, 20, &overlapping_starts), "15 again is a continuation");
    assert!(!at(40, 35, &[5, 10, 20, 0]));
}

#[test]
fn increase_from_a_start_timestamp_rounds_as_in_prometheus() {
    let points = Points { ts: &[20_000, 30_000], vs: &[0.2, 0.9], starts: &[10_000, 10_000] };
    let windows = Windows { grid: StepGrid::instant(30_000), offset: 0, range: 30_000, at: None, before: 0, after: 0 };
    let mut out = [0.0];
    run(&mut ExtrapolatedRate::increase(), points, &windows, &mut out);
    assert_eq!(out[0], 0.9 - 0.2 + 0.2);
    assert_ne!(out[0], 0.9);
}

#[test]
fn a_cursor_over_resets_agrees_with_a_scan_per_window() {
    let ts: Vec<i64> = (0..200).map(|i| i * 1000).collect();
    let vs: Vec<f64> = (0..200u64).map(|i| (i * 7919 % 13) as f64).collect();
    let points = Points { ts: &ts, vs: &vs, starts: &[] };
    let grid = StepGrid { start: -5000, end: 210_000, step: 1500 };
    let windows = Windows { grid, offset: 0, range: 7000, at: None, before: 0, after: 0 };
    let mut fast = vec![0.0; grid.len()];
    run(&mut ExtrapolatedRate::increase(), points, &windows, &mut fast);
    for (i, t) in grid.iter().enumerate() {
        let samples: Vec<_> = ts.iter().copied().zip(vs.iter().copied()).collect();
        let slow = eval_window(ExtrapolatedRate::increase(), &samples, t, 7000);
        assert_eq!(fast[i].to_bits(), slow.to_bits(), "step {t}");
    }
}
