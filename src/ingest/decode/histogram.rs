//! Decodes native histograms. The message is the same in remote write 1.0 and 2.0, except for the start timestamp.
//!
//! *Invariants:* a returned histogram has passed [`Histogram::validate`], and its integer counts are at most 2⁵³, so
//! they are exact as `f64`. A schema above [`MAX_STORED_SCHEMA`] is reduced to it.
//!
//! *Not here:* handling a histogram that is valid protobuf but inconsistent (the caller counts it).

use super::wire::{FIXED64, LEN, ProtoReader, VARINT, WireErrorKind, WireResult, tag};
use metrolith_model::histogram::side::{self, coarser, steps};
use metrolith_model::{Histogram, ResetHint, Span, is_stale};

/// All integers up to this value are exact as `f64`.
pub(super) const MAX_EXACT_COUNT: u64 = 1 << 53;

/// The finest schema that is stored.
pub(super) const MAX_STORED_SCHEMA: i32 = 8;
/// The finest schema that senders may use. Each step down halves the number of buckets.
const MAX_ACCEPTED_SCHEMA: i32 = 52;

/// Holds one parsed but unvalidated message. Its vectors are reused for the next.
#[derive(Default)]
pub(super) struct HistogramReader {
    count: u64,
    count_float: f64,
    /// Whether the last count field in the message was the float variant.
    is_float: bool,
    zero_count: u64,
    zero_count_float: f64,
    sum: f64,
    schema: i32,
    zero_threshold: f64,
    reset_hint: u64,
    negative: WireBuckets,
    positive: WireBuckets,
    custom_values: Vec<f64>,
    /// Timestamp, milliseconds.
    pub(super) t: i64,
    /// Start timestamp, milliseconds; 0 is none.
    pub(super) start: i64,
}

#[derive(Default)]
struct WireBuckets {
    spans: Vec<Span>,
    deltas: Vec<i64>,
    counts: Vec<f64>,
}

impl WireBuckets {
    fn clear(&mut self) {
        self.spans.clear();
        self.deltas.clear();
        self.counts.clear();
    }

    /// Returns the absolute bucket counts. Fails if an integer count is negative or not exact as `f64`.
    fn absolute_counts(&self, is_float: bool) -> Result<Vec<f64>, String> {
        if is_float {
            return Ok(self.counts.clone());
        }
        let mut count = 0i64;
        let step = |delta: &i64| {
            count = count.checked_add(*delta).ok_or("a bucket count overflows")?;
            match u64::try_from(count) {
                Ok(n) if n <= MAX_EXACT_COUNT => Ok(n as f64),
                Ok(n) => Err(format!("a bucket count of {n} is above 2^53")),
                Err(_) => Err(format!("a bucket count of {count} is negative")),
            }
        };
        self.deltas.iter().map(step).collect()
    }
}

/// Limits the total number of buckets, spans and custom bounds in a request.
pub(super) struct BucketBudget {
    pub(super) limit: usize,
    pub(super) left: usize,
}

impl BucketBudget {
    fn take(&mut self, n: usize, r: &ProtoReader<'_>) -> WireResult<()> {
        match self.left.checked_sub(n) {
            Some(left) => {
                self.left = left;
                Ok(())
            }
            None => r.fail(WireErrorKind::TooMany { what: "histogram buckets", limit: self.limit }),
        }
    }
}

impl HistogramReader {
    /// Approximate heap usage in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        let elements = |side: &WireBuckets| side.spans.capacity() + side.deltas.capacity() + side.counts.capacity();
        8 * (elements(&self.negative) + elements(&self.positive) + self.custom_values.capacity())
    }

    fn clear(&mut self) {
        let (mut negative, mut positive) = (std::mem::take(&mut self.negative), std::mem::take(&mut self.positive));
        let mut custom_values = std::mem::take(&mut self.custom_values);
        negative.clear();
        positive.clear();
        custom_values.clear();
        *self = Self { negative, positive, custom_values, ..Self::default() };
    }

    /// Reads one message. `with_start` is true for remote write 2.0.
    pub(super) fn read(
        &mut self,
        mut r: ProtoReader<'_>,
        with_start: bool,
        budget: &mut BucketBudget,
    ) -> WireResult<()> {
        const KNOWN: [u32; 16] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16];
        const START: u32 = tag(17, VARINT);
        self.clear();
        loop {
            let field_tag = r.next_tag()?;
            match (field_tag >> 3, field_tag & 7) {
                (0, _) => return Ok(()),
                (1, VARINT) => (self.count, self.is_float) = (r.varint()?, false),
                (2, FIXED64) => (self.count_float, self.is_float) = (r.double()?, true),
                (3, FIXED64) => self.sum = r.double()?,
                (4, VARINT) => self.schema = r.zigzag32()?,
                (5, FIXED64) => self.zero_threshold = r.double()?,
                (6, VARINT) => (self.zero_count, self.zero_count_float) = (r.varint()?, 0.0),
                (7, FIXED64) => (self.zero_count_float, self.zero_count) = (r.double()?, 0),
                (8, LEN) => span(&mut r, &mut self.negative.spans, budget)?,
                (9, VARINT | LEN) => read_zigzags(&mut r, field_tag, &mut self.negative.deltas, budget)?,
                (10, FIXED64 | LEN) => read_doubles(&mut r, field_tag, &mut self.negative.counts, budget)?,
                (11, LEN) => span(&mut r, &mut self.positive.spans, budget)?,
                (12, VARINT | LEN) => read_zigzags(&mut r, field_tag, &mut self.positive.deltas, budget)?,
                (13, FIXED64 | LEN) => read_doubles(&mut r, field_tag, &mut self.positive.counts, budget)?,
                (14, VARINT) => self.reset_hint = r.varint()?,
                (15, VARINT) => self.t = r.varint()? as i64,
                (16, FIXED64 | LEN) => read_doubles(&mut r, field_tag, &mut self.custom_values, budget)?,
                _ if field_tag == START && with_start => self.start = r.varint()? as i64,
                _ => r.skip(field_tag, &KNOWN)?,
            }
        }
    }

    /// Validates and returns the parsed histogram. The error describes the inconsistency.
    pub(super) fn build(&self) -> Result<Histogram, String> {
        let (integer, reset_hint) = (!self.is_float, ResetHint::from_u8(self.reset_hint.min(255) as u8));
        // The other fields of a stale marker mean nothing. The OpenTelemetry Collector repeats the marker in the count.
        if is_stale(self.sum) {
            return Ok(Histogram { integer, reset_hint, sum: self.sum, ..Histogram::default() });
        }
        let exact = |what: &str, n: u64| match n {
            0..=MAX_EXACT_COUNT => Ok(n as f64),
            _ => Err(format!("{what} of {n} is above 2^53")),
        };
        let (count, zero_count) = if self.is_float {
            (self.count_float, self.zero_count_float)
        } else {
            (exact("a count", self.count)?, exact("a zero bucket count", self.zero_count)?)
        };
        let reduction_steps = if (MAX_STORED_SCHEMA + 1..=MAX_ACCEPTED_SCHEMA).contains(&self.schema) {
            steps(self.schema, MAX_STORED_SCHEMA)
        } else {
            0
        };
        let mut histogram = Histogram {
            integer,
            schema: if reduction_steps > 0 { MAX_STORED_SCHEMA } else { self.schema },
            reset_hint,
            zero_threshold: self.zero_threshold,
            zero_count,
            count,
            sum: self.sum,
            positive_spans: self.positive.spans.clone(),
            positive: self.positive.absolute_counts(self.is_float)?,
            negative_spans: self.negative.spans.clone(),
            negative: self.negative.absolute_counts(self.is_float)?,
            custom_values: self.custom_values.clone(),
        };
        histogram.validate()?;
        // Not part of `validate`, because blocks may already hold such histograms.
        if histogram.is_custom() && histogram.positive_spans.first().is_some_and(|span| span.offset < 0) {
            return Err("custom buckets: the first span has a negative offset".into());
        }
        if reduction_steps > 0 {
            merge_buckets(reduction_steps, &mut histogram.positive_spans, &mut histogram.positive);
            merge_buckets(reduction_steps, &mut histogram.negative_spans, &mut histogram.negative);
        }
        Ok(histogram)
    }
}

/// Halves the resolution of the positive or negative buckets `halvings` times.
fn merge_buckets(halvings: u32, spans: &mut Vec<Span>, counts: &mut Vec<f64>) {
    let mut merged = side::Side::<f64>::of(spans, counts);
    merged.remap(|at| coarser(at, halvings));
    (*spans, *counts) = merged.into_spans();
}

fn span(r: &mut ProtoReader<'_>, into: &mut Vec<Span>, budget: &mut BucketBudget) -> WireResult<()> {
    budget.take(1, r)?;
    let mut span = Span { offset: 0, length: 0 };
    let mut inner = r.message()?;
    loop {
        const OFFSET: u32 = tag(1, VARINT);
        const LENGTH: u32 = tag(2, VARINT);
        match inner.next_tag()? {
            0 => break,
            OFFSET => span.offset = inner.zigzag32()?,
            LENGTH => span.length = inner.varint()? as u32,
            other => inner.skip(other, &[1, 2]).map_err(|e| e.inside("BucketSpan"))?,
        }
    }
    into.push(span);
    Ok(())
}

fn read_zigzags(
    r: &mut ProtoReader<'_>,
    field_tag: u32,
    into: &mut Vec<i64>,
    budget: &mut BucketBudget,
) -> WireResult<()> {
    if field_tag & 7 == VARINT {
        budget.take(1, r)?;
        into.push(r.zigzag()?);
        return Ok(());
    }
    let mut packed = r.message()?;
    while !packed.at_end() {
        budget.take(1, &packed)?;
        into.push(packed.zigzag()?);
    }
    Ok(())
}

fn read_doubles(
    r: &mut ProtoReader<'_>,
    field_tag: u32,
    into: &mut Vec<f64>,
    budget: &mut BucketBudget,
) -> WireResult<()> {
    if field_tag & 7 == FIXED64 {
        budget.take(1, r)?;
        into.push(r.double()?);
        return Ok(());
    }
    let mut packed = r.message()?;
    budget.take(packed.rest().len() / 8, &packed)?;
    while !packed.at_end() {
        into.push(packed.double()?);
    }
    Ok(())
}
