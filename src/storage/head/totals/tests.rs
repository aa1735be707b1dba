//! Tests adding delta points to a head.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::head::HeadOptions;
use metrolith_fixtures::golden::released;
use metrolith_model::histogram::CUSTOM_BUCKETS_SCHEMA;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Columns, Histogram, Matcher, Span};

/// The times of these tests are milliseconds after this one.
const T0: i64 = 1000 * WINDOW_MS;
const HOUR: i64 = 3_600_000;
const LEVEL_11: DeltaSection = DeltaSection { ooo_limit_ms: HOUR, now_ms: None };

fn new_head() -> Head {
    Head::new(HeadOptions::default(), 0)
}

fn series(head: &mut Head, name: &str) -> SeriesId {
    head.get_or_create(&TenantId::anonymous(), 7, Labels::from_pairs([("__name__", name)]).canonical())
}

fn row_times((start, end): (i64, i64)) -> (i64, i64) {
    DeltaInterval::new((T0 + start) as u64 * 1_000_000, (T0 + end) as u64 * 1_000_000).to_row()
}

fn add(head: &mut Head, interval: (i64, i64), v: f64) -> Verdict {
    let (id, (t, start)) = (series(head, "a"), row_times(interval));
    head.add_float_delta(id, &SampleRow { t, v, start }, LEVEL_11)
}

fn add_at(head: &mut Head, now: i64, interval: (i64, i64), v: f64) -> Verdict {
    let (id, (t, start)) = (series(head, "a"), row_times(interval));
    head.add_float_delta(
        id,
        &SampleRow { t, v, start },
        DeltaSection { ooo_limit_ms: 4 * HOUR, now_ms: Some(T0 + now) },
    )
}

fn add_histogram(head: &mut Head, interval: (i64, i64), h: Histogram) -> Verdict {
    let (id, (t, start)) = (series(head, "a"), row_times(interval));
    head.add_histogram_delta(id, HistogramRow { t, h: Arc::new(h), start }, LEVEL_11)
}

fn histogram(schema: i32, offset: i32, counts: &[f64]) -> Histogram {
    let count = counts.iter().fold(0.0, |sum, count| sum + count);
    let positive_spans = vec![Span { offset, length: counts.len() as u32 }];
    let positive = counts.to_vec();
    Histogram { integer: true, schema, count, sum: count, positive_spans, positive, ..Histogram::default() }
}

fn stored(head: &Head) -> (Vec<(i64, f64)>, Vec<Arc<Histogram>>) {
    let (mut floats, mut histograms, mut chunk) = (Vec::new(), Vec::new(), Columns::default());
    for series in head.select(&TenantId::anonymous(), &[Matcher::equal("__name__", "a")], TimeRange::all()) {
        let mut cursor = series.into_cursor();
        while cursor.next(&mut chunk).unwrap() {
            floats.extend(chunk.timestamps.iter().map(|t| t - T0).zip(chunk.values.iter().copied()));
            histograms.extend(chunk.histograms.iter().map(|(_, h)| Arc::clone(h)));
        }
    }
    (floats, histograms)
}

fn counts(head: &Head) -> Vec<f64> {
    stored(head).1.iter().map(|h| h.count).collect()
}

fn snapshot(head: &Head) -> Vec<u8> {
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    bytes
}

fn flush(head: &mut Head) {
    if let Some(generation) = head.close(T0) {
        head.mark_flushed(T0, generation);
    }
}

fn copy_of_totals(head: &Head) -> DecodedTotals {
    let bytes: Vec<u8> = head.page_of_totals(&mut None).into_iter().flat_map(|total| total.bytes).collect();
    DecodedTotals::decode(&bytes).unwrap()
}

#[test]
fn an_overtaken_point_counts_and_a_repeated_one_does_not() {
    let head = &mut new_head();
    for (interval, v, verdict) in [
        ((0, 10), 1.0, Verdict::Accepted),
        ((20, 30), 4.0, Verdict::Accepted),
        ((10, 20), 2.0, Verdict::Accepted),
        ((0, 10), 1.0, Verdict::Duplicate),
        ((0, 10), 9.0, Verdict::Conflict),
        ((30, 40), f64::NAN, Verdict::Conflict),
        ((5, 10), -8.0, Verdict::Accepted),
    ] {
        assert_eq!(add(head, interval, v), verdict, "{interval:?} {v}");
    }
    assert_eq!(stored(head).0, [(0, 0.0), (10, 1.0), (30, 5.0), (31, 7.0), (32, -1.0)]);
}

#[test]
fn a_total_starts_with_a_zero_after_all_earlier_samples() {
    for (start, zero) in [(3, 3), (10, 9), (11, 9), (-HOUR, 9), (-T0, 9)] {
        let head = &mut new_head();
        add(head, (start, 10), 5.0);
        assert_eq!(stored(head).0, [(zero, 0.0), (10, 5.0)], "{start}");
    }
    let head = &mut new_head();
    let id = series(head, "a");
    head.append_float(id, T0 + 10, 99.0, 0, HOUR);
    add(head, (0, 10), 5.0);
    assert_eq!(stored(head).0, [(10, 99.0), (11, 0.0), (12, 5.0)]);
}

#[test]
fn a_refused_point_changes_nothing() {
    let head = &mut new_head();
    add(head, (0, 10), 1.0);
    let (same_hash, (t, start)) = (series(head, "b"), row_times((10, 20)));
    head.append_float(same_hash, T0 + 2 * HOUR, 1.0, 0, HOUR);
    let before = snapshot(head);
    assert_eq!(head.add_float_delta(same_hash, &SampleRow { t, v: 1.0, start }, LEVEL_11), Verdict::Conflict);
    assert_eq!(add(head, (10, 20), 2.0), Verdict::TooOld);
    assert_eq!(snapshot(head), before);
}

#[test]
fn a_zero_before_the_watermark_withdraws_it() {
    let (head, tenant) = (&mut new_head(), TenantId::anonymous());
    let other = series(head, "b");
    head.append_float(other, T0 + 100, 1.0, 0, 10);
    head.advance_watermark(&tenant, 10, (1, 0));
    add(head, (0, 100), 1.0);
    assert_eq!(head.watermark(&tenant), None);
}

#[test]
fn histograms_merge_at_the_coarser_scale_of_those_with_buckets() {
    let head = &mut new_head();
    let points =
        [histogram(0, 0, &[]), histogram(3, 1, &[1.0, 2.0, 4.0]), histogram(2, 2, &[8.0, 16.0]), histogram(0, 0, &[])];
    for (n, point) in (0..).zip(points) {
        assert_eq!(add_histogram(head, (n, n + 1), point.clone()), Verdict::Accepted);
        assert_eq!(add_histogram(head, (n, n + 1), point), Verdict::Duplicate);
    }
    assert_eq!(counts(head), [0.0, 0.0, 7.0, 31.0, 31.0]);
    let bytes = released("head_snapshot_totals_1.bin");
    let head = &mut Head::restore(&mut &bytes[..], 1).unwrap();
    add_histogram(head, (4, 5), histogram(8, 1, &[32.0]));
    let total = stored(head).1.pop().unwrap();
    assert!(total.is_same_observation(&histogram(2, 1, &[35.0, 12.0, 16.0])), "{total:?}");
}

#[test]
fn new_bounds_or_too_many_buckets_start_a_new_total_that_still_knows_its_retries() {
    let head = &mut new_head();
    let custom = |bound| Histogram { custom_values: vec![bound], ..histogram(CUSTOM_BUCKETS_SCHEMA, 0, &[1.0, 2.0]) };
    let points = [custom(1.0), custom(1.0), custom(2.0), histogram(8, 0, &[1.0; 9000]), histogram(8, 0, &[1.0])];
    for (n, point) in (0..).zip(points) {
        add_histogram(head, (n * 10, n * 10 + 10), point);
    }
    assert_eq!(add_histogram(head, (0, 10), custom(1.0)), Verdict::Duplicate);
    assert_eq!(counts(head), [0.0, 3.0, 6.0, 0.0, 3.0, 0.0, 9000.0, 0.0, 1.0]);
    head.check_invariants();
}

#[test]
fn a_total_takes_memory_until_it_expires_or_its_last_sample_is_deleted() {
    let (head, tenant) = (&mut new_head(), TenantId::anonymous());
    add(head, (0, 10), 1.0);
    add(head, (10, 20), 1.0);
    flush(head);
    head.delete_totals(&tenant, &[7], TimeRange::new(0, T0 + 19));
    head.expire_totals(T0 + 20);
    assert_eq!([20, 21].map(|t| head.totals().may_be_idle_since(T0 + t)), [false, true]);
    let (with_total, copy) = (head.bytes(), copy_of_totals(head));
    head.expire_totals(T0 + 21);
    assert!(head.totals().is_empty() && head.bytes() < with_total);
    head.adopt_totals(copy);
    head.delete_totals(&tenant, &[7], TimeRange::new(0, T0 + 20));
    assert_eq!(head.totals().heap_bytes(), 0);
}

#[test]
fn the_newest_copy_of_a_total_wins_in_any_order() {
    let (old, new) = (&mut new_head(), &mut new_head());
    add(old, (0, 10), 1.0);
    let (early, late) = (copy_of_totals(old), copy_of_totals(old));
    add(old, (10, 20), 2.0);
    [early, copy_of_totals(old), late].into_iter().for_each(|copy| new.adopt_totals(copy));
    add(new, (20, 30), 4.0);
    assert_eq!(stored(new).0, [(30, 7.0)]);
    new.check_invariants();
}

#[test]
fn pages_and_sections_hold_each_total_once() {
    let (mut head, (t, start)) = (new_head(), row_times((0, 10)));
    let labels = Labels::from_pairs([("a", "x".repeat(60_000))]);
    for n in 0..30 {
        let id = head.get_or_create(&TenantId::new(&n.to_string()).unwrap(), n, labels.canonical());
        head.add_float_delta(id, &SampleRow { t, v: 1.0, start }, LEVEL_11);
    }
    let (head, mut cursor) = (Head::restore(&mut &snapshot(&head)[..], 1).unwrap(), None);
    assert_eq!([(); 3].map(|()| head.page_of_totals(&mut cursor).len()), [18, 12, 0]);
}

#[test]
fn a_pause_repeats_the_total_and_a_future_point_counts_now() {
    let head = &mut new_head();
    for (now, end) in [(60, 60), (300, 300), (310, 800), (315, 800), (320, 320)] {
        add_at(head, now * 1000, ((end - 60) * 1000, end * 1000), 1.0);
    }
    let expected = [(0, 0), (60, 1), (120, 1), (180, 1), (240, 1), (300, 2), (310, 3), (320, 4)];
    assert_eq!(stored(head).0, expected.map(|(t, v)| (t * 1000, f64::from(v))));
}

#[test]
fn a_rare_point_is_repeated_for_a_while_and_a_steady_series_is_not() {
    for (points, repeats) in [(1, 8), (3, 8), (4, 0)] {
        let mut head = new_head();
        for now in (1..300).map(|second| second * 1000) {
            if now % 10_000 == 0 && now <= points * 10_000 {
                add_at(&mut head, now, (now - 10_000, now), 1.0);
            }
            head = Head::restore(&mut &snapshot(&head)[..], 1).unwrap();
            head.repeat_totals(T0 + now);
        }
        assert_eq!(stored(&head).0, Vec::from_iter((0..=points + repeats).map(|n| (n * 10_000, n.min(points) as f64))));
    }
}

#[test]
fn a_total_knows_its_retries_across_an_upgrade_and_until_their_window_ends() {
    let (head, point) = (&mut new_head(), |n: i64| (n * 1000, n * 1000 + 1000));
    (0..20).for_each(|n| _ = add(head, point(n), 1.0));
    assert_eq!(
        [0, 19, 20].map(|n| add_at(head, HOUR, point(n), 1.0)),
        [Verdict::TooOld, Verdict::Duplicate, Verdict::Accepted]
    );
    let head = &mut Head::restore(&mut &released("head_snapshot_totals_2.bin")[..], 1).unwrap();
    head.expire_totals(T0 + 2 * HOUR);
    assert_eq!(add(head, point(20), 1.0), Verdict::Duplicate, "from a node that has not seen the new level");
    assert_eq!([18_000, 20].map(|n| add_at(head, 6 * HOUR, point(n), 1.0)), [Verdict::Accepted, Verdict::TooOld]);
    assert_eq!(stored(head).0.pop().unwrap().1, 22.0);
    head.expire_totals(T0 + 9 * HOUR);
    assert!(head.totals().is_empty());
}

#[test]
fn a_point_a_minute_takes_less_than_three_kilobytes() {
    let head = &mut new_head();
    for end in (1..600).map(|minute| minute * 60_000) {
        assert_eq!(add_at(head, end, (end - 60_000, end), 1.0), Verdict::Accepted);
        assert!(head.totals().heap_bytes() < 2600, "{}", head.totals().heap_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn points_of_many_senders_count_once_in_any_order(
        steps in prop::collection::vec((0..20, 0..30i64, 0..8i64), 1..400),
    ) {
        let (mut head, mut counted) = (new_head(), BTreeSet::new());
        for (event, turn, sender) in steps {
            match event {
                0 => flush(&mut head),
                1 => head = Head::restore(&mut &snapshot(&head)[..], 1).unwrap(),
                2 => {
                    let totals = copy_of_totals(&std::mem::replace(&mut head, new_head()));
                    head.adopt_totals(totals);
                }
                _ => {}
            }
            let verdict = add_at(&mut head, 4 * HOUR, (turn * 400_000, turn * 400_000 + 60_000), (sender + 1) as f64);
            if counted.insert((turn, sender)) {
                let total: i64 = counted.iter().map(|(_, sender)| sender + 1).sum();
                prop_assert_eq!((verdict, stored(&head).0.pop().unwrap().1), (Verdict::Accepted, total as f64));
            } else {
                prop_assert_eq!(verdict, Verdict::Duplicate);
            }
        }
        head.check_invariants();
    }

    #[test]
    fn each_point_counts_once_across_flushes_and_restarts(steps in prop::collection::vec((0..12, 0..40i64), 0..90)) {
        let (mut head, mut counted) = (new_head(), BTreeSet::<i64>::new());
        for (event, n) in steps {
            match event {
                0 => flush(&mut head),
                1 => head = Head::restore(&mut &snapshot(&head)[..], 1).unwrap(),
                _ => {}
            }
            let verdict = add(&mut head, (n, n + 1), (1u64 << n) as f64);
            if counted.range(n + 1..).count() >= REMEMBERED_POINTS {
                prop_assert_eq!(verdict, Verdict::TooOld);
            } else if counted.insert(n) {
                let total: u64 = counted.iter().map(|n| 1u64 << n).sum();
                prop_assert_eq!((verdict, stored(&head).0.pop().unwrap().1), (Verdict::Accepted, total as f64));
            } else {
                prop_assert_eq!(verdict, Verdict::Duplicate);
            }
            head.check_invariants();
        }
    }
}
