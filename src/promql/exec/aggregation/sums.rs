//! Exact sums of floats, and the means and variances that follow from them.
//!
//! *Terms:* a *lane* is one of several independent sums, such as that of a step or of a bucket.
//!
//! *Invariants:* a lane's value is `high + low + remainder`, without any rounding. How it is spread over the three
//! depends on the order of additions, but results depend on the value alone. An infinite or NaN `high` is the value.
//!
//! *Not here:* what the lanes stand for (`aggregation::floats`, `aggregation::histograms`).

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::functions::window::{ABSENT, is_absent};
use metrolith_model::codec::{ByteReader, Malformed, put_f64, put_varint, put_zigzag};
use metrolith_model::simd::vectorised;

/// The `high` of a lane without values. Adding it changes nothing, and no sum of other numbers yields it.
const EMPTY: f64 = -0.0;
/// Lanes per run of the vector loop. A run is undone as a whole.
const RUN: usize = 64;
/// Approximate memory of a remainder, with its share of the map.
const REMAINDER_BYTES: usize = 256;
/// No sum of squares has a digit further from the units.
const MAX_PLACE: i64 = 80;

/// One exact sum per lane.
#[derive(Default)]
pub(crate) struct Sums {
    /// All `high`, then all `low`.
    parts: SmallVec<f64, 2>,
    remainders: BTreeMap<usize, Exact>,
}

impl Sums {
    pub(crate) fn new(lanes: usize) -> Self {
        let mut parts = if lanes == 1 { SmallVec::from([0.0; 2]) } else { SmallVec::from(vec![0.0; 2 * lanes]) };
        parts[..lanes].fill(EMPTY);
        Self { parts, remainders: BTreeMap::new() }
    }

    pub(crate) fn lanes(&self) -> usize {
        self.parts.len() / 2
    }

    pub(crate) fn bytes(&self) -> usize {
        8 * self.parts.len() + REMAINDER_BYTES * self.remainders.len()
    }

    /// Whether a value was added to the lane.
    pub(crate) fn has(&self, lane: usize) -> bool {
        self.parts[lane].to_bits() != EMPTY.to_bits()
    }

    fn high_and_low(&self, lane: usize) -> (f64, f64) {
        (self.parts[lane], self.parts[self.lanes() + lane])
    }

    /// Adds `v`, unless it is absent.
    #[inline]
    pub(crate) fn add(&mut self, lane: usize, v: f64) {
        let (low_at, v) = (self.lanes() + lane, addend(v));
        let parts = self.parts.as_mut_slice();
        let (high, error) = two_sum(parts[lane], v);
        let (low, lost) = two_sum(parts[low_at], error);
        if lost.is_finite() {
            (parts[lane], parts[low_at]) = (high, low);
            if lost != 0.0 {
                self.spill(lane, lost);
            }
        } else if v.is_finite() && parts[lane].is_finite() {
            // An overflow, which later values may undo.
            self.spill(lane, v);
        } else {
            parts[lane] = high;
        }
    }

    #[cold]
    fn spill(&mut self, lane: usize, v: f64) {
        self.remainder(lane).add(v);
    }

    fn remainder(&mut self, lane: usize) -> &mut Exact {
        // The lane is no longer `EMPTY`.
        self.parts[lane] += 0.0;
        self.remainders.entry(lane).or_default()
    }

    /// Adds one value to each lane from `first` on.
    #[inline]
    pub(crate) fn add_all(&mut self, first: usize, values: &[f64]) {
        if values.len() < 8 {
            return (first..).zip(values).for_each(|(lane, v)| self.add(lane, *v));
        }
        vectorised(
            #[inline(always)]
            || {
                let (lanes, mut first) = (self.lanes(), first);
                let mut before = [[0.0; RUN]; 2];
                for run in values.chunks(RUN) {
                    let (high, low) = self.parts.split_at_mut(lanes);
                    // A short-lived series has no value at most steps.
                    let is_empty = is_absent(run[0]) && run.iter().fold(true, |all, v| all & is_absent(*v));
                    if !is_empty && !add_run(&mut high[first..], &mut low[first..], run, &mut before) {
                        (first..).zip(run).for_each(|(lane, v)| self.add(lane, *v));
                    }
                    first += RUN;
                }
            },
        );
    }

    /// Adds the square of each finite value. A square has twice the bits of a float, so it goes to two lanes, which are
    /// counted from `first`.
    pub(crate) fn add_squares(&mut self, first: [usize; 2], values: &[f64]) {
        const SQUARES: usize = 32;
        for (start, run) in (0..).step_by(SQUARES).zip(values.chunks(SQUARES)) {
            let (mut rounded, mut errors) = ([0.0; SQUARES], [0.0; SQUARES]);
            for (i, &v) in run.iter().enumerate() {
                if (1e-120..1e120).contains(&v.abs()) {
                    (rounded[i], errors[i]) = two_square(v);
                } else if v.is_finite() && v != 0.0 {
                    self.add_product(first[0] + start + i, &[v, v]);
                }
            }
            self.add_all(first[0] + start, &rounded[..run.len()]);
            self.add_all(first[1] + start, &errors[..run.len()]);
        }
    }

    pub(crate) fn add_product(&mut self, lane: usize, factors: &[f64]) {
        if factors.iter().all(|v| v.is_finite()) {
            let product = factors.iter().fold(Exact::of(1.0), |product, v| product.times(&Exact::of(*v)));
            self.remainder(lane).merge(&product);
        } else {
            self.add(lane, factors.iter().product());
        }
    }

    /// Adds each lane of `other` to the same lane here.
    pub(crate) fn merge_alike(&mut self, other: &Self) {
        let mut addends = [0.0; RUN];
        for (parts, unused) in other.parts.chunks(other.lanes().max(1)).zip([EMPTY, 0.0]) {
            for (first, run) in (0..).step_by(RUN).zip(parts.chunks(RUN)) {
                let addend = |v: f64| if v.to_bits() == unused.to_bits() { ABSENT } else { v };
                addends.iter_mut().zip(run).for_each(|(slot, v)| *slot = addend(*v));
                self.add_all(first, &addends[..run.len()]);
            }
        }
        other.remainders.iter().for_each(|(lane, remainder)| self.remainder(*lane).merge(remainder));
    }

    /// Adds each lane of `other` to the lane that `to` names.
    pub(crate) fn merge(&mut self, other: &Self, mut to: impl FnMut(usize) -> usize) {
        for from in (0..other.lanes()).filter(|from| other.has(*from)) {
            let (lane, (high, low)) = (to(from), other.high_and_low(from));
            self.add(lane, high);
            if low != 0.0 {
                self.add(lane, low);
            }
            if let Some(remainder) = other.remainders.get(&from) {
                self.remainder(lane).merge(remainder);
            }
        }
    }

    /// The total of finite lanes.
    fn exact(&self, lanes: &[usize]) -> Exact {
        let mut total = Exact::default();
        for lane in lanes {
            let (high, low) = self.high_and_low(*lane);
            total.add(low);
            total.add(high);
            if let Some(remainder) = self.remainders.get(lane) {
                total.merge(remainder);
            }
        }
        total
    }

    /// The float nearest to the sum, and the one nearest to what that leaves out.
    #[inline]
    pub(crate) fn rounded(&self, lane: usize) -> (f64, f64) {
        let (high, low) = self.high_and_low(lane);
        if !high.is_finite() {
            return (if high.is_nan() { f64::NAN } else { high }, 0.0);
        }
        let (sum, error) = two_sum(high, low);
        if error.is_finite() && !self.remainders.contains_key(&lane) {
            return (sum, error);
        }
        self.exact(&[lane]).rounded()
    }

    /// The rounded sum of each lane; absent for a lane without values.
    pub(crate) fn totals(&self) -> Vec<f64> {
        let (high, low) = self.parts.split_at(self.lanes());
        let total = |(high, low): (&f64, &f64)| {
            let sum = if high.is_nan() { f64::NAN } else { high + low };
            if high.to_bits() == EMPTY.to_bits() { ABSENT } else { sum }
        };
        let mut totals: Vec<f64> = high.iter().zip(low).map(total).collect();
        self.remainders.keys().for_each(|lane| totals[*lane] = self.rounded(*lane).0);
        totals
    }

    /// The sum divided by `count`, even if the sum is beyond the range of floats.
    pub(crate) fn mean(&self, lane: usize, count: f64) -> f64 {
        let divided = |(sum, error): (f64, f64)| sum / count + error / count;
        let rounded = self.rounded(lane);
        if rounded.0.is_finite() || !self.parts[lane].is_finite() {
            return divided(rounded);
        }
        let shrunk = self.exact(&[lane]).times(&Exact::of(scaled(1.0, -64)));
        scaled(divided(shrunk.rounded()), 64).clamp(f64::MIN, f64::MAX)
    }

    /// The variance of the `count` values in `lane`, given the lanes of their squares.
    pub(crate) fn variance(&self, lane: usize, squares: [usize; 2], count: f64) -> f64 {
        if [lane, squares[0], squares[1]].iter().any(|lane| !self.parts[*lane].is_finite()) {
            return f64::NAN;
        }
        if count == 1.0 {
            return 0.0;
        }
        // (Σx)² − nΣx² is exact, so its cancellation costs no digits.
        let sum = self.exact(&[lane]);
        let mut difference = self.exact(&squares).times(&Exact::of(-count));
        difference.merge(&sum.times(&sum));
        let (mantissa, exponent) = difference.nearest();
        scaled(mantissa.abs() / (count * count), exponent)
    }

    pub(crate) fn write(&self, lane: usize, out: &mut Vec<u8>) {
        let ((high, low), remainder) = (self.high_and_low(lane), self.remainders.get(&lane));
        out.push(u8::from(low != 0.0) | (u8::from(remainder.is_some()) << 1));
        put_f64(out, high);
        if low != 0.0 {
            put_f64(out, low);
        }
        if let Some(remainder) = remainder {
            put_varint(out, remainder.terms().count() as u64);
            for (place, digit) in remainder.terms() {
                put_zigzag(out, i64::from(place));
                put_zigzag(out, digit);
            }
        }
    }

    /// Adds the output of [`Sums::write`] to a lane.
    pub(crate) fn read(&mut self, lane: usize, input: &mut ByteReader<'_>) -> Result<(), Malformed> {
        let parts = input.byte("parts of a sum")?;
        if parts > 3 {
            return Err(input.malformed("parts of a sum"));
        }
        for _ in 0..=(parts & 1) {
            self.add(lane, input.f64("sum")?);
        }
        let digits = if parts & 2 == 0 { 0 } else { input.count("digits")? };
        for _ in 0..digits {
            let (place, digit) = (input.zigzag("place")?, input.zigzag("digit")?);
            if !(-MAX_PLACE..=MAX_PLACE).contains(&place) {
                return Err(input.malformed("place"));
            }
            self.remainder(lane).add_at(place as i32, i128::from(digit));
        }
        Ok(())
    }
}

/// The hottest loop of most dashboards. Changes nothing and returns `false` if a sum would not fit two floats. Saving
/// the lanes in `before` is faster than choosing for each whether to change it.
#[inline(always)]
fn add_run(high: &mut [f64], low: &mut [f64], values: &[f64], before: &mut [[f64; RUN]; 2]) -> bool {
    let (n, [old_high, old_low]) = (values.len(), before);
    let (high, low, old_high, old_low) = (&mut high[..n], &mut low[..n], &mut old_high[..n], &mut old_low[..n]);
    let mut differences = 0;
    for i in 0..n {
        let (was_high, was_low) = (high[i], low[i]);
        let (sum, error) = two_sum(was_high, addend(values[i]));
        let (errors, lost) = two_sum(was_low, error);
        (old_high[i], old_low[i], high[i], low[i]) = (was_high, was_low, sum, errors);
        differences |= lost.to_bits();
    }
    if differences != 0 {
        high.copy_from_slice(old_high);
        low.copy_from_slice(old_low);
    }
    differences == 0
}

/// Turns −0 into +0, so that only an absent value leaves a lane [`EMPTY`].
#[inline(always)]
fn addend(v: f64) -> f64 {
    if is_absent(v) { EMPTY } else { v + 0.0 }
}

/// The rounded sum and its error (Knuth). The error is not finite after an overflow.
#[inline(always)]
fn two_sum(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let from_b = sum - a;
    (sum, (a - (sum - from_b)) + (b - from_b))
}

/// The rounded square and its error (Dekker), provided that neither overflows or underflows.
#[inline(always)]
fn two_square(v: f64) -> (f64, f64) {
    const SPLITTER: f64 = ((1 << 27) + 1) as f64;
    let upper = SPLITTER * v - (SPLITTER * v - v);
    let (lower, square) = (v - upper, v * v);
    (square, (upper * upper - square) + 2.0 * upper * lower + lower * lower)
}

/// `v` × 2^`exponent`.
fn scaled(v: f64, exponent: i32) -> f64 {
    let power = |exponent: i32| f64::from_bits(((exponent + 1023) as u64) << 52);
    let exponent = exponent.clamp(-1600, 1600);
    v * power(exponent / 2) * power(exponent - exponent / 2)
}

/// A finite number of any precision. A digit at *place* `p` is worth 2^(32p). Digits are signed, so the number needs no
/// sign, and its highest digit outweighs all others.
#[derive(Default)]
struct Exact {
    lowest_place: i32,
    digits: SmallVec<i32, 12>,
}

impl Exact {
    fn of(v: f64) -> Self {
        let mut exact = Self::default();
        exact.add(v);
        exact
    }

    /// The digits other than 0 with their places, ascending.
    fn terms(&self) -> impl DoubleEndedIterator<Item = (i32, i64)> {
        let digits = self.digits.iter().enumerate().filter(|(_, digit)| **digit != 0);
        digits.map(|(i, digit)| (self.lowest_place + i as i32, i64::from(*digit)))
    }

    fn add(&mut self, v: f64) {
        let (biased, fraction) = ((v.abs().to_bits() >> 52) as i32, v.to_bits() & ((1 << 52) - 1));
        let exponent = biased.max(1) - 1075;
        let magnitude = i128::from(fraction | (u64::from(biased > 0) << 52)) << exponent.rem_euclid(32);
        self.add_at(exponent.div_euclid(32), if v < 0.0 { -magnitude } else { magnitude });
    }

    fn add_at(&mut self, place: i32, mut carry: i128) {
        if carry == 0 {
            return;
        }
        if self.digits.is_empty() {
            self.lowest_place = place;
        }
        while place < self.lowest_place {
            self.digits.insert(0, 0);
            self.lowest_place -= 1;
        }
        let mut i = (place - self.lowest_place) as usize;
        while carry != 0 {
            while self.digits.len() <= i {
                self.digits.push(0);
            }
            let digit = &mut self.digits[i];
            carry += i128::from(*digit);
            *digit = carry as i32;
            carry = (carry - i128::from(*digit)) >> 32;
            i += 1;
        }
    }

    fn merge(&mut self, other: &Self) {
        other.terms().for_each(|(place, digit)| self.add_at(place, i128::from(digit)));
    }

    fn times(&self, other: &Self) -> Self {
        let mut product = Self::default();
        for (place, digit) in self.terms() {
            other.terms().for_each(|(shift, factor)| product.add_at(place + shift, i128::from(digit * factor)));
        }
        product
    }

    /// The nearest number of 53 bits, as a float and an exponent of two.
    fn nearest(&self) -> (f64, i32) {
        let Some((highest, _)) = self.terms().next_back() else { return (0.0, 0) };
        // Three digits have over 60 bits. The others can only break a tie, for which one more bit is enough.
        let (third, mut leading) = (highest - 2, 0i128);
        for (place, digit) in self.terms().rev() {
            if place < third {
                leading += i128::from(digit.signum());
                break;
            }
            leading += i128::from(digit) << (32 * (place - third) + 1);
        }
        (leading as f64, 32 * third - 1)
    }

    /// See [`Sums::rounded`].
    fn rounded(mut self) -> (f64, f64) {
        let float = |(mantissa, exponent)| scaled(mantissa, exponent);
        let sum = float(self.nearest());
        if sum.is_infinite() {
            return (sum, 0.0);
        }
        self.add(-sum);
        (sum, float(self.nearest()))
    }
}

#[cfg(test)]
pub(crate) mod tests;
