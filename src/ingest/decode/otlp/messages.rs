//! Reads OTLP's metrics, data points and exemplars from protobuf, borrowing their text.
//!
//! *Invariants:* fields may come in any order, and repeated numbers packed or not. Unknown fields are skipped. Each list
//! of a point is limited.
//!
//! *Not here:* what the messages mean (`translator`).
//!
//! Source: `opentelemetry/proto/metrics/v1/metrics.proto`, 1.11. `json` has the fields' names.

use super::attributes::{Attribute, read_attribute, utf8};
use super::report::{PointResult, refuse};
use crate::decode::assembly::MAX_EXEMPLAR_CHARS;
use crate::decode::wire::{FIXED64, LEN, ProtoReader, VARINT, WireResult};
use metrolith_model::{ExemplarRow, LabelsBuilder};

pub(super) const NANOS_PER_MS: u64 = 1_000_000;
/// Values of `AggregationTemporality`.
pub(super) const DELTA: u64 = 1;
pub(super) const CUMULATIVE: u64 = 2;

const NO_RECORDED_VALUE: u64 = 1;
/// Buckets, bounds, quantiles or exemplars of one point.
const MAX_LIST_LENGTH: usize = 1 << 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Shape {
    Gauge,
    Sum,
    Histogram,
    Exponential,
    Summary,
}

#[derive(Default)]
pub(super) struct Metric<'a> {
    pub(super) name: &'a [u8],
    pub(super) description: &'a [u8],
    pub(super) unit: &'a [u8],
    /// The message whose field 1 holds the points.
    pub(super) data: Option<(Shape, ProtoReader<'a>)>,
    /// `None` for gauges and summaries.
    pub(super) temporality: Option<u64>,
    pub(super) is_monotonic: bool,
}

impl<'a> Metric<'a> {
    pub(super) fn read(mut r: ProtoReader<'a>) -> WireResult<Self> {
        let mut metric = Self::default();
        while let Some(field) = r.next_field()? {
            match field {
                (1, LEN) => metric.name = r.bytes()?,
                (2, LEN) => metric.description = r.bytes()?,
                (3, LEN) => metric.unit = r.bytes()?,
                (5, LEN) => metric.data = Some((Shape::Gauge, r.message()?)),
                (7, LEN) => metric.data = Some((Shape::Sum, r.message()?)),
                (9, LEN) => metric.data = Some((Shape::Histogram, r.message()?)),
                (10, LEN) => metric.data = Some((Shape::Exponential, r.message()?)),
                (11, LEN) => metric.data = Some((Shape::Summary, r.message()?)),
                _ => r.skip_field(field, &[1, 2, 3, 5, 7, 9, 10, 11])?,
            }
        }
        if let Some((shape @ (Shape::Sum | Shape::Histogram | Shape::Exponential), mut r)) = metric.data {
            metric.temporality = Some(0);
            while let Some(field) = r.next_field()? {
                match field {
                    (1, LEN) => _ = r.span()?,
                    (2, VARINT) => metric.temporality = Some(r.varint()?),
                    (3, VARINT) if shape == Shape::Sum => metric.is_monotonic = r.varint()? != 0,
                    _ => r.skip_field(field, &[1, 2])?,
                }
            }
        }
        Ok(metric)
    }
}

/// A data point of any shape. Its vectors are reused for the next.
#[derive(Default)]
pub(super) struct Point<'a> {
    pub(super) attributes: Vec<Attribute<'a>>,
    pub(super) start_ns: u64,
    pub(super) time_ns: u64,
    pub(super) is_stale: bool,
    /// The number, or the sum of the observations.
    pub(super) value: Option<f64>,
    pub(super) count: u64,
    pub(super) bounds: Vec<f64>,
    /// The explicit buckets, or the positive exponential ones.
    pub(super) buckets: Buckets,
    pub(super) negative: Buckets,
    pub(super) scale: i32,
    pub(super) zero_count: u64,
    /// Quantiles and their values.
    pub(super) quantiles: Vec<(f64, f64)>,
    /// Their time is 0 if they have none.
    pub(super) exemplars: Vec<ExemplarRow>,
}

#[derive(Default)]
pub(super) struct Buckets {
    pub(super) offset: i32,
    pub(super) counts: Vec<u64>,
}

impl<'a> Point<'a> {
    pub(super) fn time_ms(&self) -> i64 {
        (self.time_ns / NANOS_PER_MS) as i64
    }

    pub(super) fn read(&mut self, shape: Shape, mut r: ProtoReader<'a>) -> PointResult<()> {
        use Shape::{Exponential, Gauge, Histogram, Sum, Summary};
        self.clear();
        while let Some(field) = r.next_field()? {
            match (field, shape) {
                ((7, LEN), Gauge | Sum | Summary) | ((9, LEN), Histogram) | ((1, LEN), Exponential) => {
                    read_attribute(&mut r, &mut self.attributes)?;
                }
                ((2, FIXED64), _) => self.start_ns = r.fixed64()?,
                ((3, FIXED64), _) => self.time_ns = r.fixed64()?,
                ((4, FIXED64), Gauge | Sum) | ((5, FIXED64), Histogram | Exponential | Summary) => {
                    self.value = Some(r.double()?);
                }
                ((6, FIXED64), Gauge | Sum) => self.value = Some(r.fixed64()? as i64 as f64),
                ((4, FIXED64), _) => self.count = r.fixed64()?,
                ((8, VARINT), Gauge | Sum | Summary) | ((10, VARINT), Histogram | Exponential) => {
                    self.is_stale = r.varint()? & NO_RECORDED_VALUE != 0;
                }
                // Prometheus ignores the exemplars of gauges.
                ((5, LEN), Gauge) => _ = r.span()?,
                ((5, LEN), Sum) | ((8, LEN), Histogram) | ((11, LEN), Exponential) => {
                    push(&mut self.exemplars, read_exemplar(r.message()?)?)?;
                }
                ((6, FIXED64 | LEN), Histogram) => {
                    read_numbers(&mut r, field.1, &mut self.buckets.counts, ProtoReader::fixed64)?;
                }
                ((7, FIXED64 | LEN), Histogram) => {
                    read_numbers(&mut r, field.1, &mut self.bounds, ProtoReader::double)?
                }
                ((6, VARINT), Exponential) => self.scale = r.zigzag32()?,
                ((7, FIXED64), Exponential) => self.zero_count = r.fixed64()?,
                ((8, LEN), Exponential) => self.buckets.read(r.message()?)?,
                ((9, LEN), Exponential) => self.negative.read(r.message()?)?,
                ((6, LEN), Summary) => push(&mut self.quantiles, read_quantile(r.message()?)?)?,
                (_, Gauge | Sum | Summary) => r.skip_field(field, &[2, 3, 4, 5, 6, 7, 8])?,
                (_, Histogram | Exponential) => r.skip_field(field, &[2, 3, 4, 5, 6, 7, 8, 9, 10])?,
            }
        }
        Ok(())
    }

    fn clear(&mut self) {
        (self.start_ns, self.time_ns, self.is_stale, self.value) = (0, 0, false, None);
        (self.count, self.scale, self.zero_count) = (0, 0, 0);
        for buckets in [&mut self.buckets, &mut self.negative] {
            buckets.offset = 0;
            buckets.counts.clear();
        }
        self.attributes.clear();
        self.bounds.clear();
        self.quantiles.clear();
        self.exemplars.clear();
    }
}

impl Buckets {
    fn read(&mut self, mut r: ProtoReader<'_>) -> PointResult<()> {
        while let Some(field) = r.next_field()? {
            match field {
                (1, VARINT) => self.offset = r.zigzag32()?,
                (2, VARINT | LEN) => read_numbers(&mut r, field.1, &mut self.counts, ProtoReader::varint)?,
                _ => r.skip_field(field, &[1, 2])?,
            }
        }
        Ok(())
    }
}

fn read_numbers<'a, T>(
    r: &mut ProtoReader<'a>,
    wire_type: u32,
    list: &mut Vec<T>,
    read: impl Fn(&mut ProtoReader<'a>) -> WireResult<T>,
) -> PointResult<()> {
    if wire_type != LEN {
        return push(list, read(r)?);
    }
    let mut packed = r.message()?;
    while !packed.at_end() {
        push(list, read(&mut packed)?)?;
    }
    Ok(())
}

#[inline]
fn push<T>(list: &mut Vec<T>, element: T) -> PointResult<()> {
    if list.len() == MAX_LIST_LENGTH {
        return refuse("value", format!("a point has more than {MAX_LIST_LENGTH} buckets, quantiles or exemplars"));
    }
    list.push(element);
    Ok(())
}

fn read_quantile(mut r: ProtoReader<'_>) -> WireResult<(f64, f64)> {
    let (mut quantile, mut value) = (0.0, 0.0);
    while let Some(field) = r.next_field()? {
        match field {
            (1, FIXED64) => quantile = r.double()?,
            (2, FIXED64) => value = r.double()?,
            _ => r.skip_field(field, &[1, 2])?,
        }
    }
    Ok((quantile, value))
}

fn read_exemplar(mut r: ProtoReader<'_>) -> PointResult<ExemplarRow> {
    let (mut t, mut value, mut attributes, mut labels) = (0, None, Vec::new(), LabelsBuilder::new());
    while let Some(field) = r.next_field()? {
        match field {
            (2, FIXED64) => t = (r.fixed64()? / NANOS_PER_MS) as i64,
            (3, FIXED64) => value = Some(r.double()?),
            (6, FIXED64) => value = Some(r.fixed64()? as i64 as f64),
            (4, LEN) => _ = labels.set("span_id", &hex_id(r.bytes()?, 8)),
            (5, LEN) => _ = labels.set("trace_id", &hex_id(r.bytes()?, 16)),
            (7, LEN) => read_attribute(&mut r, &mut attributes)?,
            _ => r.skip_field(field, &[2, 3, 4, 5, 6, 7])?,
        }
    }
    let Some(v) = value else { return refuse("value", "an exemplar has no value") };
    let mut chars: usize = labels.iter().map(|(name, id)| name.len() + id.len()).sum();
    let ids = labels.build();
    for attribute in attributes.iter().filter(|attribute| !attribute.key.is_empty()) {
        let (name, value) = (utf8(attribute.key)?, attribute.value.to_text()?);
        chars += name.chars().count() + value.chars().count();
        if chars > MAX_EXEMPLAR_CHARS {
            return Ok(ExemplarRow { t, v, labels: ids });
        }
        if !ids.has(name) {
            labels.set(name, &value);
        }
    }
    Ok(ExemplarRow { t, v, labels: if attributes.is_empty() { ids } else { labels.build() } })
}

/// Empty for an invalid id: one that is zero or has another length.
fn hex_id(id: &[u8], length: usize) -> String {
    let number = id.iter().fold(0u128, |number, byte| number << 8 | u128::from(*byte));
    if id.len() == length && number != 0 { format!("{number:0digits$x}", digits = 2 * length) } else { String::new() }
}
