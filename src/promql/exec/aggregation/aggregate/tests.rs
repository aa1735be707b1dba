//! Tests that order, division and encoding change no result.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::exec::aggregation::sums::tests::value;
use crate::exec::column::Sample;
use crate::exec::control::{CancelToken, Limits};
use metrolith_model::histogram::{CUSTOM_BUCKETS_SCHEMA, Span as BucketSpan};
use metrolith_model::{Histogram, ResetHint};

const STEPS: usize = 5;

fn operators() -> impl Iterator<Item = AggregateOp> {
    AggregateOp::ALL.into_iter().filter(|op| !op.has_param() || *op == AggregateOp::Quantile)
}

fn histogram(schemas: Vec<i32>) -> impl Strategy<Value = Sample> {
    (select(schemas), 0..3usize, 0..2i32, 0..4u8, vec(value(), 1..6)).prop_map(|(schema, n, offset, hint, counts)| {
        let mut h = Histogram { schema, reset_hint: ResetHint::from_u8(hint), ..Histogram::default() };
        h.positive_spans = vec![BucketSpan { offset, length: counts.len() as u32 }];
        (h.count, h.sum) = (counts[0], counts[counts.len() - 1]);
        h.positive = counts;
        if h.is_custom() {
            h.custom_values = (n..n + 6).map(|bound| bound as f64).collect();
        } else {
            (h.zero_threshold, h.zero_count) = (0.6 * n as f64, 0.1);
            (h.negative_spans, h.negative) = (h.positive_spans.clone(), h.positive.clone());
        }
        Sample::Histogram(Arc::new(h))
    })
}

fn series(n: usize, column: Column) -> Series {
    let pairs = [("__name__", format!("m{}", n % 3)), ("g", (n % 2).to_string()), ("n", n.to_string())];
    Series { labels: Labels::from_pairs(pairs), dropped: n == 3, column }
}

/// Two steps have floats, one exponential buckets, one custom buckets, and one anything.
fn input() -> impl Strategy<Value = Vec<Series>> {
    let float = || value().prop_map(Sample::Float);
    let anything = prop_oneof![1 => float(), 5 => histogram(vec![0, CUSTOM_BUCKETS_SCHEMA])];
    let samples = (float(), float(), histogram(vec![0, 1]), histogram(vec![CUSTOM_BUCKETS_SCHEMA]), anything);
    let column = samples.prop_map(|(a, b, c, d, e)| {
        let mut column = Column::absent(STEPS);
        [a, b, c, d, e].into_iter().enumerate().for_each(|(step, sample)| column.put(step, sample));
        column
    });
    vec(column, 1..14).prop_map(|all| all.into_iter().enumerate().map(|(n, c)| series(n, c)).collect::<Vec<_>>())
}

fn budget() -> Budget {
    Budget::new(Limits::default(), &CancelToken::default(), None)
}

fn aggregated(op: AggregateOp, input: &[Series]) -> Aggregation {
    let mut aggregation = Aggregation::new(op, key_labels(&[Arc::from("g")], false), STEPS, Span::new(1, 2));
    let mut budget = budget();
    for series in input {
        let origin = Origin { labels: series.labels.clone(), branch: 1 };
        aggregation.add(series, Some(&origin), false, &mut budget).unwrap();
    }
    aggregation
}

fn encoded(aggregation: &Aggregation) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    aggregation.write(&mut |record| all.push(record.to_vec()));
    all
}

/// `Debug` prints the floats of histograms exactly.
fn answer(aggregation: Aggregation) -> (Vec<String>, Annotations) {
    let mut notes = Annotations::default();
    let result = aggregation.finish_quantiles(&ScalarColumn::Same(0.3), &mut notes);
    let line = |s: &Series| {
        let bits: Vec<u64> = s.column.values.iter().map(|v| v.to_bits()).collect();
        format!("{} {} {bits:x?} {:?}", s.labels, s.dropped, s.column.histograms)
    };
    (result.iter().map(line).collect(), notes)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn order_division_and_encoding_change_no_bit(
        mut all in input().prop_shuffle(),
        size in 1..8usize,
        is_sent in vec(any::<bool>(), 14),
    ) {
        let shuffled = all.clone();
        all.sort_by(|a, b| a.labels.cmp(&b.labels));
        for op in operators() {
            let mut merged = aggregated(op, &[]);
            for (part, is_sent) in shuffled.chunks(size).zip(&is_sent) {
                let part = aggregated(op, part);
                if *is_sent {
                    encoded(&part).iter().rev().for_each(|record| merged.read(record).unwrap());
                } else {
                    merged.merge(part);
                }
            }
            prop_assert_eq!(answer(merged), answer(aggregated(op, &all)), "{}", op);
        }
    }

    #[test]
    fn damaged_records_leave_a_small_state_that_finishes(
        all in input(),
        changes in vec((any::<Index>(), any::<u8>()), 1..4),
    ) {
        for op in operators() {
            for mut record in encoded(&aggregated(op, &all)) {
                let len = record.len();
                prop_assert!(aggregated(op, &[]).read(&record[..len - 1]).is_err());
                changes.iter().for_each(|(at, byte)| record[at.index(len)] ^= byte);
                let mut aggregation = aggregated(op, &[]);
                prop_assert!(aggregation.read(&record).err().is_none_or(|e| e.at <= len));
                prop_assert!(aggregation.bytes() <= 1000 + 50 * len);
                prop_assert!(answer(aggregation).0.len() <= 1);
            }
        }
    }
}

fn constant(n: usize, v: f64) -> Series {
    series(n, Column { values: vec![v; STEPS], histograms: Vec::new() })
}

#[test]
fn a_large_group_is_written_as_several_records() {
    let (mut whole, mut copy) = (aggregated(AggregateOp::Quantile, &[]), aggregated(AggregateOp::Quantile, &[]));
    let (mut one, mut budget) = (constant(0, 0.0), budget());
    for n in 0..30_000u32 {
        one.column.values.fill(f64::from(n));
        whole.add(&one, None, false, &mut budget).unwrap();
    }
    let records = encoded(&whole);
    assert_eq!(records.len(), 2);
    records.iter().for_each(|record| copy.read(record).unwrap());
    assert_eq!(answer(copy), answer(whole));
}
