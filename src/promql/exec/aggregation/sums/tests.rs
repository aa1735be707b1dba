//! Compares exact sums with integer arithmetic.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::reference::exact;

/// Values that cancel, tie, overflow and underflow.
pub(in super::super) fn value() -> impl Strategy<Value = f64> {
    let magnitude = prop_oneof![
        8 => 0.0..1e3f64,
        8 => select(vec![0.0, 0.1, 1.0, f64::EPSILON, f64::EPSILON / 2.0, 1e-60, 1e100]),
        4 => select(vec![5e-324, f64::MIN_POSITIVE, 1e-160, f64::MAX]),
        2 => any::<u64>().prop_map(f64::from_bits),
        1 => select(vec![f64::INFINITY, f64::NAN]),
    ];
    let signed = (magnitude, any::<bool>()).prop_map(|(v, is_negative)| if is_negative { -v } else { v });
    prop_oneof![4 => signed, 1 => Just(ABSENT)]
}

fn check(series: &[Vec<f64>]) {
    let steps = series[0].len();
    let [mut sums, mut merged, mut sent] = [(); 3].map(|()| Sums::new(3 * steps));
    for (n, values) in series.iter().enumerate() {
        let part = if n % 4 == 1 { &mut merged } else { &mut sent };
        part.add_all(0, values);
        part.add_squares([steps, 2 * steps], values);
    }
    sums.merge_alike(&merged);
    for lane in (0..3 * steps).filter(|lane| sent.has(*lane)) {
        let mut bytes = Vec::new();
        sent.write(lane, &mut bytes);
        sums.read(lane, &mut ByteReader::new(&bytes)).unwrap();
    }
    for (step, total) in sums.totals().into_iter().enumerate().take(steps) {
        let values: Vec<f64> = series.iter().map(|values| values[step]).filter(|v| !is_absent(*v)).collect();
        assert_eq!(is_absent(total), values.is_empty());
        if !values.is_empty() {
            let n = values.len() as f64;
            let found = [total, sums.mean(step, n), sums.variance(step, [steps + step, 2 * steps + step], n)];
            let expected = [exact::sum(&values), exact::mean(&values, n), exact::variance(&values)];
            assert_eq!(found.map(f64::to_bits), expected.map(f64::to_bits), "{values:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn results_equal_those_of_integer_arithmetic(series in vec(vec(value(), RUN + 3), 1..9)) {
        check(&series);
        metrolith_model::simd::plain(|| check(&series));
    }
}

#[test]
fn ties_overflows_and_cancellation_lose_nothing() {
    let of = |values: &[f64]| {
        let mut sums = Sums::new(3);
        for v in values {
            sums.add(0, *v);
            sums.add_squares([1, 2], &[*v]);
        }
        sums
    };
    assert_eq!(of(&[1.0, f64::EPSILON / 2.0, 5e-324]).totals()[0], 1.0 + f64::EPSILON);
    assert_eq!(of(&[f64::MAX, f64::MAX, 0.1, f64::MIN, f64::MIN]).totals()[0], 0.1);
    assert_eq!(of(&[f64::MAX; 4]).mean(0, 4.0), f64::MAX);
    assert_eq!(of(&[1e15 + 1.0, 1e15 + 2.0]).variance(0, [1, 2], 2.0), 0.25);
    assert_eq!(of(&[1e300; 3]).variance(0, [1, 2], 3.0), 0.0);
}
