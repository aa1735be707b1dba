//! The records of a log: a byte for the type, then items up to the end.
//!
//! *Invariants:* a record of an unknown type is an error, because it may hold samples.
//!
//! *Not here:* framing and compression (`segment`), what the items do (`replay`).

use crate::tsdb::file::Fields;
use metrolith_model::chunk::tsdb::Decoded;
use metrolith_model::{Histogram, ResetHint, Span, TimeRange, is_stale};

const SERIES: u8 = 1;
const FLOATS: u8 = 2;
const TOMBSTONES: u8 = 3;
const EXEMPLARS: u8 = 4;
const CHUNK_MARKERS: u8 = 5;
const METADATA: u8 = 6;
const HISTOGRAMS: u8 = 7;
const FLOAT_HISTOGRAMS: u8 = 8;
const CUSTOM_HISTOGRAMS: u8 = 9;
const CUSTOM_FLOAT_HISTOGRAMS: u8 = 10;
const FLOATS_WITH_STARTS: u8 = 11;
const HISTOGRAMS_WITH_STARTS: u8 = 12;
const FLOAT_HISTOGRAMS_WITH_STARTS: u8 = 13;

/// Larger integers are not exact as `f64`.
const MAX_COUNT: u64 = 1 << 53;

pub(super) enum Item<'a> {
    Series(Vec<(&'a str, &'a str)>),
    Sample(Sample<'a>),
    Tombstone(TimeRange),
}

#[derive(Clone, Copy)]
pub(super) struct Sample<'a> {
    pub t: i64,
    /// 0 if there is none.
    pub start: i64,
    pub value: Value<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Float(f64),
    /// A valid input of [`histogram`].
    Histogram {
        is_integer: bool,
        bytes: &'a [u8],
    },
}

type Each<'e, 'a> = &'e mut dyn FnMut(u64, Item<'a>);

pub(super) fn is_of_series(record: &[u8]) -> bool {
    record.first() == Some(&SERIES)
}

/// Calls `each` with every item and the reference of its series.
pub(super) fn decode<'a>(record: &'a [u8], each: Each<'_, 'a>) -> Decoded<()> {
    // Prometheus writes an empty record if all histograms of a scrape have custom buckets.
    let Some((&kind, items)) = record.split_first() else { return Ok(()) };
    let fields = &mut Fields(items);
    let decoded = match kind {
        SERIES => series(fields, each),
        TOMBSTONES => tombstones(fields, each),
        EXEMPLARS | CHUNK_MARKERS | METADATA => Some(()),
        FLOATS | HISTOGRAMS | FLOAT_HISTOGRAMS | CUSTOM_HISTOGRAMS | CUSTOM_FLOAT_HISTOGRAMS => {
            samples(kind, fields, each)
        }
        FLOATS_WITH_STARTS | HISTOGRAMS_WITH_STARTS | FLOAT_HISTOGRAMS_WITH_STARTS => {
            samples_with_starts(kind, fields, each)
        }
        _ => return Err(format!("records of type {kind} are not supported; import a snapshot instead")),
    };
    decoded.ok_or_else(|| format!("a record of type {kind} is malformed"))
}

fn series<'a>(fields: &mut Fields<'a>, each: Each<'_, 'a>) -> Option<()> {
    let text = |fields: &mut Fields<'a>| str::from_utf8(fields.string()?).ok();
    while !fields.0.is_empty() {
        each(fields.u64()?, Item::Series(list(fields, |fields| Some((text(fields)?, text(fields)?)))?));
    }
    Some(())
}

fn tombstones<'a>(fields: &mut Fields<'a>, each: Each<'_, 'a>) -> Option<()> {
    while !fields.0.is_empty() {
        each(fields.u64()?, Item::Tombstone(TimeRange::new(fields.varint()?, fields.varint()?)));
    }
    Some(())
}

/// References and times are relative to a base at the start of the record.
fn samples<'a>(kind: u8, fields: &mut Fields<'a>, each: Each<'_, 'a>) -> Option<()> {
    if fields.0.is_empty() {
        return Some(());
    }
    let (base_reference, base_t) = (fields.u64()?, fields.u64()? as i64);
    while !fields.0.is_empty() {
        let reference = base_reference.wrapping_add_signed(fields.varint()?);
        let t = base_t.wrapping_add(fields.varint()?);
        each(reference, Item::Sample(Sample { t, start: 0, value: value(kind, fields)? }));
    }
    Some(())
}

/// A reference is relative to the previous one, and times are relative to the first sample's.
fn samples_with_starts<'a>(kind: u8, fields: &mut Fields<'a>, each: Each<'_, 'a>) -> Option<()> {
    let (mut reference, mut start, mut first) = (0u64, 0, None::<(i64, i64)>);
    while !fields.0.is_empty() {
        reference = reference.wrapping_add_signed(fields.varint()?);
        let t = first.map_or(0, |(t, _)| t).wrapping_add(fields.varint()?);
        start = match first {
            None => fields.varint()?,
            Some((_, first_start)) => match fields.array()? {
                [0] => 0,
                [1] => start,
                _ => first_start.wrapping_add(fields.varint()?),
            },
        };
        first.get_or_insert((t, start));
        each(reference, Item::Sample(Sample { t, start, value: value(kind, fields)? }));
    }
    Some(())
}

fn value<'a>(kind: u8, fields: &mut Fields<'a>) -> Option<Value<'a>> {
    if matches!(kind, FLOATS | FLOATS_WITH_STARTS) {
        return float(fields).map(Value::Float);
    }
    let (is_integer, rest) = (matches!(kind, HISTOGRAMS | CUSTOM_HISTOGRAMS | HISTOGRAMS_WITH_STARTS), fields.0);
    histogram(fields, is_integer)?;
    Some(Value::Histogram { is_integer, bytes: &rest[..rest.len() - fields.0.len()] })
}

/// The result is not validated.
pub(super) fn histogram(fields: &mut Fields<'_>, integer: bool) -> Option<Histogram> {
    let exact = |n: u64| (n <= MAX_COUNT).then_some(n as f64);
    // The inner `None` is a count that is too large.
    let count = |fields: &mut Fields<'_>| if integer { fields.uvarint().map(exact) } else { float(fields).map(Some) };
    let span = |fields: &mut Fields<'_>| {
        Some(Span { offset: fields.varint()?.try_into().ok()?, length: fields.uvarint()?.try_into().ok()? })
    };
    let buckets = |fields: &mut Fields<'_>| {
        let mut previous = 0u64;
        let from_delta = |fields: &mut Fields<'_>| {
            previous = previous.checked_add_signed(fields.varint()?)?;
            exact(previous)
        };
        if integer { list(fields, from_delta) } else { list(fields, float) }
    };
    // The fields are read in this order.
    let reset_hint = match ResetHint::from_u8(u8::from_be_bytes(fields.array()?)) {
        // The sender's previous sample need not be the one before this in the result.
        ResetHint::Reset | ResetHint::NotReset => ResetHint::Unknown,
        hint => hint,
    };
    let (schema, zero_threshold) = (fields.varint()?.try_into().ok()?, float(fields)?);
    let (zero_count, count, sum) = (count(fields)?, count(fields)?, float(fields)?);
    // The counts of a stale marker mean nothing. The OpenTelemetry Collector repeats the marker there.
    let (zero_count, count) = if is_stale(sum) { (0.0, 0.0) } else { (zero_count?, count?) };
    let mut h = Histogram {
        integer,
        reset_hint,
        schema,
        zero_threshold,
        zero_count,
        count,
        sum,
        positive_spans: list(fields, span)?,
        negative_spans: list(fields, span)?,
        positive: buckets(fields)?,
        negative: buckets(fields)?,
        custom_values: Vec::new(),
    };
    if h.is_custom() {
        h.custom_values = list(fields, float)?;
    }
    Some(h)
}

fn float(fields: &mut Fields<'_>) -> Option<f64> {
    fields.u64().map(f64::from_bits)
}

/// A count and that many items. Every item takes a byte, so a wrong count fails before it fills the memory.
fn list<'a, T>(fields: &mut Fields<'a>, mut item: impl FnMut(&mut Fields<'a>) -> Option<T>) -> Option<Vec<T>> {
    (0..fields.uvarint()?).map(|_| item(fields)).collect()
}
