//! Decodes the histogram chunks of a TSDB block: integer and float counts, with and without start timestamps.
//!
//! *Terms:* *starts* are start (created) timestamps. *Varbit* is Prometheus' variable-width encoding of integers, and
//! `Xor` decodes its Gorilla encoding of floats.
//!
//! *Invariants:*
//! - Every histogram has passed [`Histogram::validate`], and its integer counts are exact as `f64`.
//! - The first sample of a chunk has neither the hint "reset" nor "no reset", as in Prometheus. Both refer to the
//!   preceding sample at write time, and the chunk may have a different predecessor by now.
//!
//! *Not here:* correcting reset hints when samples are removed or merged (`merge`).

use std::sync::Arc;

use super::codes::{Decoded, Starts, Xor, check_count, check_end, varbit, varbit_unsigned};
use crate::chunk::bits::BitReader;
use crate::{Columns, Histogram, ResetHint, Span, is_stale};

/// All integers up to this value are exact as `f64`.
const MAX_EXACT_COUNT: i64 = 1 << 53;
/// A chunk stores its spans and bounds once, but each decoded sample has a copy. These limit the copied elements per
/// byte and per chunk, far above what Prometheus writes, so that a small chunk cannot fill the memory.
const MAX_COPIES_PER_BYTE: usize = 512;
const MAX_COPIES: usize = 1 << 22;

/// The two properties that distinguish the four histogram encodings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Variant {
    pub(super) is_integer: bool,
    pub(super) has_starts: bool,
}

/// Decodes a histogram chunk into `out`, which must be empty.
pub(super) fn decode(data: &[u8], variant: Variant, out: &mut Columns) -> Decoded<()> {
    let r = &mut BitReader::new(data);
    let (flags, count, mut starts) = if variant.has_starts {
        (r.read(2), r.read(14), Starts::read_header(r))
    } else {
        let count = r.read(16);
        (r.read(8) >> 6, count, Starts::default())
    };
    if count == 0 {
        return check_end(r);
    }
    let (mut hint, later_hint) = match flags {
        0b11 => (ResetHint::Gauge, ResetHint::Gauge),
        _ => (ResetHint::Unknown, ResetHint::NotReset),
    };
    let layout = read_layout(r, variant.is_integer)?;
    let count = check_count(r, count)?;
    let shared = layout.positive_spans.len() + layout.negative_spans.len() + layout.custom_values.len();
    if shared.saturating_mul(count) > data.len().saturating_mul(MAX_COPIES_PER_BYTE).min(MAX_COPIES) {
        return Err(format!("{count} histograms of {shared} spans and bounds each are too many for one chunk"));
    }
    let buckets = |spans: &[Span]| check_count(r, spans.iter().map(|span| u64::from(span.length)).sum());
    let mut counts = Counts::new(variant, buckets(&layout.positive_spans)?, buckets(&layout.negative_spans)?);
    let mut time = Integer::default();
    for index in 0..count {
        let t = time.advance(r, index == 0);
        let mut histogram = counts.advance(r, index == 0, &layout)?;
        let start = starts.advance(r, index, t)?;
        check_end(r)?;
        if histogram.is_stale() {
            // A stale marker has no counts that the next sample could continue.
            hint = if later_hint == ResetHint::Gauge { later_hint } else { ResetHint::Unknown };
        } else {
            histogram.reset_hint = std::mem::replace(&mut hint, later_hint);
            histogram.validate()?;
        }
        out.push_histogram(t, Arc::new(histogram));
        out.set_last_start(start);
    }
    Ok(())
}

/// Reads the bucket layout that all samples of the chunk share, as a histogram without counts.
fn read_layout(r: &mut BitReader<'_>, integer: bool) -> Decoded<Histogram> {
    let zero_threshold = match r.read(8) {
        0 => 0.0,
        255 => f64::from_bits(r.read(64)),
        // 2^(code - 244), built from its exponent bits.
        code => f64::from_bits((code + 1023 - 244) << 52),
    };
    let schema = narrow(varbit(r), "schema")?;
    let (positive_spans, negative_spans) = (read_spans(r)?, read_spans(r)?);
    let mut layout =
        Histogram { integer, schema, zero_threshold, positive_spans, negative_spans, ..Histogram::default() };
    if layout.is_custom() {
        let count = varbit_unsigned(r);
        for _ in 0..check_count(r, count)? {
            layout.custom_values.push(match varbit_unsigned(r) {
                0 => f64::from_bits(r.read(64)),
                code => (code - 1) as f64 / 1000.0,
            });
        }
    }
    Ok(layout)
}

fn read_spans(r: &mut BitReader<'_>) -> Decoded<Vec<Span>> {
    let count = varbit_unsigned(r);
    (0..check_count(r, count)?)
        .map(|_| {
            Ok(Span { length: narrow(varbit_unsigned(r), "span length")?, offset: narrow(varbit(r), "span offset")? })
        })
        .collect()
}

fn narrow<Wide, Narrow: TryFrom<Wide>>(n: Wide, what: &str) -> Decoded<Narrow> {
    Narrow::try_from(n).map_err(|_| format!("a {what} does not fit in 32 bits"))
}

/// A sequence of integers, stored as the first one and then as deltas of deltas.
#[derive(Debug, Clone, Copy, Default)]
struct Integer {
    value: i64,
    delta: i64,
}

impl Integer {
    fn advance(&mut self, r: &mut BitReader<'_>, is_first: bool) -> i64 {
        if is_first {
            self.value = varbit(r);
        } else {
            self.delta = self.delta.wrapping_add(varbit(r));
            self.value = self.value.wrapping_add(self.delta);
        }
        self.value
    }

    /// For the count and the zero count, whose first value has no sign.
    fn advance_unsigned(&mut self, r: &mut BitReader<'_>, is_first: bool) -> i64 {
        if !is_first {
            return self.advance(r, false);
        }
        self.value = varbit_unsigned(r) as i64;
        self.value
    }
}

/// The decoder state of every number in a sample. `totals` are the count and the zero count, and `sides` the positive
/// and the negative buckets.
enum Counts {
    Integers { totals: [Integer; 2], sum: Xor, sides: [Vec<Integer>; 2] },
    Floats { totals: [Xor; 2], sum: Xor, sides: [Vec<Xor>; 2] },
}

impl Counts {
    fn new(variant: Variant, positive: usize, negative: usize) -> Self {
        let (integer, float, sides) = (Integer::default(), Xor::new(0), [positive, negative]);
        if variant.is_integer {
            Self::Integers { totals: [integer; 2], sum: float, sides: sides.map(|len| vec![integer; len]) }
        } else {
            Self::Floats { totals: [float; 2], sum: float, sides: sides.map(|len| vec![float; len]) }
        }
    }

    /// Reads the next sample. A stale marker has no buckets, and its counts mean nothing.
    fn advance(&mut self, r: &mut BitReader<'_>, is_first: bool, layout: &Histogram) -> Decoded<Histogram> {
        let stale = |sum| Histogram { integer: layout.integer, sum, ..Histogram::default() };
        let (count, zero_count, sum, [positive, negative]) = match self {
            Self::Integers { totals, sum, sides } => {
                let [count, zero_count] = totals.each_mut().map(|total| total.advance_unsigned(r, is_first));
                let sum = advance_float(sum, r, is_first)?;
                if is_stale(sum) {
                    return Ok(stale(sum));
                }
                let sides = sides.each_mut().map(|side| advance_integer_buckets(side, r, is_first));
                (exact(count), exact(zero_count), sum, sides)
            }
            Self::Floats { totals, sum, sides } => {
                let [count, zero_count] = totals.each_mut().map(|total| advance_float(total, r, is_first));
                let sum = advance_float(sum, r, is_first)?;
                if is_stale(sum) {
                    return Ok(stale(sum));
                }
                let sides =
                    sides.each_mut().map(|side| side.iter_mut().map(|b| advance_float(b, r, is_first)).collect());
                (count, zero_count, sum, sides)
            }
        };
        Ok(Histogram {
            count: count?,
            zero_count: zero_count?,
            sum,
            positive: positive?,
            negative: negative?,
            ..layout.clone()
        })
    }
}

fn advance_float(state: &mut Xor, r: &mut BitReader<'_>, is_first: bool) -> Decoded<f64> {
    if !is_first {
        return state.advance(r);
    }
    *state = Xor::new(r.read(64));
    Ok(state.value())
}

/// Returns absolute counts. The chunk has the difference of each bucket to the one before it.
fn advance_integer_buckets(side: &mut [Integer], r: &mut BitReader<'_>, is_first: bool) -> Decoded<Vec<f64>> {
    let (mut counts, mut count) = (Vec::with_capacity(side.len()), 0i64);
    for bucket in side {
        count = count.wrapping_add(bucket.advance(r, is_first));
        counts.push(exact(count)?);
    }
    Ok(counts)
}

fn exact(count: i64) -> Decoded<f64> {
    match count {
        0..=MAX_EXACT_COUNT => Ok(count as f64),
        _ => Err(format!("a histogram count of {count} is negative or above 2^53")),
    }
}
