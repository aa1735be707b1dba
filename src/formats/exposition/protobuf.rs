//! Walks a body of length-delimited `io.prometheus.client.MetricFamily` messages.
//!
//! *Invariants:* families, metrics and labels are read in place. Only the value of one metric is decoded at a time, so
//! memory does not grow with the size of a family.
//!
//! *Not here:* the buckets of native histograms (`native`), the wire format (`proto::wire`).

use std::fmt::Display;

use prost::Message;

use super::entry::{Exemplar, Field, Metadata, Options, Sample, Visitor};
use super::native;
use super::nhcb::Classic;
use super::series::{Series, exemplar_labels, push_all, push_escaped};
use super::syntax::{NORMAL_NAN, excerpt, format_bound};
use crate::proto::client;
use crate::proto::wire::{LEN, ProtoReader, VARINT, WireError, WireResult, tag};
use metrolith_model::{Histogram, MetadataRow, MetricType, ResetHint};

const FAMILY_NAME: u32 = tag(1, LEN);
const FAMILY_HELP: u32 = tag(2, LEN);
const FAMILY_TYPE: u32 = tag(3, VARINT);
pub(super) const FAMILY_METRIC: u32 = tag(4, LEN);
const FAMILY_UNIT: u32 = tag(5, LEN);
/// Metrolith's own field, in pushed groups. The type cannot be left out instead, as it says how to read the values.
pub(super) const FAMILY_NO_METADATA: u32 = tag(1000, VARINT);
const METRIC_LABEL: u32 = tag(1, LEN);
const METRIC_TIMESTAMP: u32 = tag(6, VARINT);
const LABEL_NAME: u32 = tag(1, LEN);
const LABEL_VALUE: u32 = tag(2, LEN);

/// The types in the order of their numbers, each with the field of `Metric` that holds its value.
pub(super) const TYPES: [(MetricType, u32); 6] = [
    (MetricType::Counter, 3),
    (MetricType::Gauge, 2),
    (MetricType::Summary, 4),
    (MetricType::Unknown, 5),
    (MetricType::Histogram, 7),
    (MetricType::GaugeHistogram, 7),
];

/// Enough for 50,000 classic buckets. A decoded value can be 40 times as large.
const MAX_VALUE_BYTES: usize = 1 << 20;

pub(super) fn parse(body: &[u8], options: Options, visitor: &mut dyn Visitor) -> Result<(), String> {
    let mut parser = Parser { options, visitor, metric: Metric::default(), text: Vec::new(), bounds: Vec::new() };
    let mut reader = ProtoReader::new(body);
    while !reader.at_end() {
        parser.family(reader.message().map_err(malformed)?)?;
    }
    Ok(())
}

/// The metadata of one length-delimited family.
pub(super) fn metadata_row(family: &[u8]) -> Result<MetadataRow, String> {
    let header = ProtoReader::new(family).message().and_then(Header::read).map_err(malformed)?;
    let kind = TYPES.get(header.type_number as usize).map_or(MetricType::Unknown, |(kind, _)| *kind);
    Ok(MetadataRow { metric: header.name.into(), kind, help: header.help.into(), unit: header.unit.into() })
}

#[cold]
fn malformed(error: WireError) -> String {
    format!("byte {}: expected length-delimited MetricFamily messages, but {}", error.offset, error.fault)
}

/// A family without its metrics.
#[derive(Default)]
struct Header<'a> {
    name: &'a str,
    help: &'a str,
    unit: &'a str,
    type_number: u64,
    has_metrics: bool,
    no_metadata: bool,
}

impl<'a> Header<'a> {
    fn read(mut family: ProtoReader<'a>) -> WireResult<Self> {
        let mut header = Self::default();
        loop {
            match family.next_tag()? {
                0 => return Ok(header),
                FAMILY_NAME => header.name = family.text()?,
                FAMILY_HELP => header.help = family.text()?,
                FAMILY_UNIT => header.unit = family.text()?,
                FAMILY_TYPE => header.type_number = family.varint()?,
                FAMILY_NO_METADATA => header.no_metadata = family.varint()? != 0,
                FAMILY_METRIC => header.has_metrics = family.span().map(|_| true)?,
                other => family.skip(other, &[1, 2, 3, 4, 5])?,
            }
        }
    }
}

/// What the samples of one metric share.
#[derive(Default)]
struct Metric {
    /// Escaped.
    name: Vec<u8>,
    kind: MetricType,
    /// `,"a"="b"` for each label.
    labels: Vec<u8>,
    timestamp: Option<i64>,
    start: Option<i64>,
}

impl Metric {
    /// Moves to the next metric of the family, and returns its encoded value.
    fn advance<'a>(&mut self, family: &mut ProtoReader<'a>, value_field: u32) -> WireResult<Option<&'a [u8]>> {
        let mut metric = loop {
            match family.next_tag()? {
                0 => return Ok(None),
                FAMILY_METRIC => break family.message()?,
                other => family.skip(other, &[])?,
            }
        };
        self.labels.clear();
        (self.timestamp, self.start) = (None, None);
        let mut value: &[u8] = &[];
        loop {
            match metric.next_tag()? {
                0 => return Ok(Some(value)),
                METRIC_LABEL => self.push_label(metric.message()?)?,
                METRIC_TIMESTAMP => self.timestamp = Some(metric.varint()? as i64).filter(|t| *t != 0),
                other if other == tag(value_field, LEN) => value = metric.bytes()?,
                other => metric.skip(other, &[1, 6, value_field])?,
            }
        }
    }

    fn push_label(&mut self, mut label: ProtoReader<'_>) -> WireResult<()> {
        let (mut name, mut value): (&[u8], &[u8]) = (&[], &[]);
        while !label.at_end() {
            match label.next_tag()? {
                LABEL_NAME => name = label.bytes()?,
                LABEL_VALUE => value = label.bytes()?,
                other => label.skip(other, &[1, 2])?,
            }
        }
        for (opening, text) in [(b",\"", name), (b"=\"", value)] {
            self.labels.extend_from_slice(opening);
            push_escaped(&mut self.labels, text);
            self.labels.push(b'"');
        }
        Ok(())
    }

    #[cold]
    fn error(&self, reason: impl Display) -> String {
        format!("metric {}: {reason}", excerpt(&self.name))
    }
}

struct Parser<'v> {
    options: Options,
    visitor: &'v mut dyn Visitor,
    metric: Metric,
    /// The series text of the next sample.
    text: Vec<u8>,
    /// The bounds of the previous metric with their text. Formatting is slow, and a family's metrics share them.
    bounds: Vec<(f64, String)>,
}

impl Parser<'_> {
    fn family(&mut self, mut family: ProtoReader<'_>) -> Result<(), String> {
        let Header { name, help, unit, type_number, has_metrics, no_metadata } =
            Header::read(family).map_err(malformed)?;
        if !has_metrics {
            return Ok(());
        } else if name.is_empty() {
            return Err(format!("byte {}: a metric family has no name", family.pos()));
        }
        self.metric.name.clear();
        push_escaped(&mut self.metric.name, name.as_bytes());
        let Some(&(kind, value_field)) = TYPES.get(type_number as usize) else {
            return Err(self.metric.error(format_args!("the type {type_number} is unknown")));
        };
        self.metric.kind = kind;
        if !no_metadata {
            self.visitor.metadata(Metadata { name, line: &[], field: Field::Help(help) })?;
            if !unit.is_empty() {
                self.visitor.metadata(Metadata { name, line: &[], field: Field::Unit(unit) })?;
            }
            self.visitor.metadata(Metadata { name, line: &[], field: Field::Type(kind) })?;
        }
        while let Some(value) = self.metric.advance(&mut family, value_field).map_err(malformed)? {
            match kind {
                MetricType::Counter => self.counter(self.decode(value)?)?,
                MetricType::Summary => self.summary(self.decode(value)?)?,
                MetricType::Histogram | MetricType::GaugeHistogram => self.histogram(self.decode(value)?)?,
                // `Untyped` has the same one field.
                _ => {
                    let client::Gauge { value } = self.decode(value)?;
                    self.series("").float(value, None)?;
                }
            }
        }
        Ok(())
    }

    fn decode<M: Message + Default>(&self, value: &[u8]) -> Result<M, String> {
        if value.len() > MAX_VALUE_BYTES {
            return Err(self.metric.error("one value is larger than 1 MiB; use fewer buckets"));
        }
        M::decode(value).map_err(|error| self.metric.error(error))
    }

    fn counter(&mut self, counter: client::Counter) -> Result<(), String> {
        self.metric.start = counter.start_timestamp.map(|t| milliseconds(t.seconds, t.nanos));
        self.series("").float(counter.value, counter.exemplar.as_ref())
    }

    fn summary(&mut self, summary: client::Summary) -> Result<(), String> {
        self.metric.start = summary.start_timestamp.map(|t| milliseconds(t.seconds, t.nanos));
        self.series("_count").float(summary.sample_count as f64, None)?;
        self.series("_sum").float(summary.sample_sum, None)?;
        for (at, quantile) in summary.quantile.iter().enumerate() {
            self.series("").bound("quantile", at, quantile.quantile).float(quantile.value, None)?;
        }
        Ok(())
    }

    fn histogram(&mut self, h: client::Histogram) -> Result<(), String> {
        self.metric.start = h.start_timestamp.map(|t| milliseconds(t.seconds, t.nanos));
        let Options { ignore_native_histograms, always_classic, convert_to_nhcb, .. } = self.options;
        if native::is_native(&h) && !ignore_native_histograms {
            self.native(native::read(&h).map_err(|reason| self.metric.error(reason))?, &h)?;
            return if always_classic && !h.bucket.is_empty() { self.classic(&h) } else { Ok(()) };
        }
        let converts = convert_to_nhcb && self.metric.kind == MetricType::Histogram;
        if always_classic || !converts {
            self.classic(&h)?;
        }
        if converts {
            let buckets = h.bucket.iter().map(|bucket| (bucket.upper_bound, cumulative_count(bucket))).collect();
            let converted = Classic { buckets, count: Some(total_count(&h)), sum: h.sample_sum }.convert();
            let reason = "the buckets are not cumulative or contradict the count";
            self.native(converted.ok_or_else(|| self.metric.error(reason))?, &h)?;
        }
        Ok(())
    }

    fn classic(&mut self, h: &client::Histogram) -> Result<(), String> {
        self.series("_count").float(total_count(h), None)?;
        self.series("_sum").float(h.sample_sum, None)?;
        for (at, bucket) in h.bucket.iter().enumerate() {
            self.series("_bucket").bound("le", at, bucket.upper_bound);
            self.float(cumulative_count(bucket), bucket.exemplar.as_ref())?;
            if bucket.upper_bound == f64::INFINITY {
                return Ok(());
            }
        }
        self.series("_bucket").bound("le", h.bucket.len(), f64::INFINITY).float(total_count(h), None)
    }

    fn native(&mut self, mut histogram: Histogram, message: &client::Histogram) -> Result<(), String> {
        histogram.sum = never_stale(histogram.sum);
        if self.metric.kind == MetricType::GaugeHistogram {
            histogram.reset_hint = ResetHint::Gauge;
        }
        let buckets = if message.exemplars.is_empty() { message.bucket.as_slice() } else { &[] };
        let exemplars = message.exemplars.iter().chain(buckets.iter().filter_map(|bucket| bucket.exemplar.as_ref()));
        let exemplars: Vec<_> = exemplars.filter(|exemplar| exemplar.timestamp.is_some()).map(read_exemplar).collect();
        self.series("").pass(0.0, Some(&histogram), &exemplars)
    }

    /// Starts the text of a series of the current metric.
    fn series(&mut self, suffix: &str) -> &mut Self {
        self.text.clear();
        push_all(&mut self.text, [b"{\"", &self.metric.name, suffix.as_bytes(), b"\"", &self.metric.labels]);
        self
    }

    /// Adds the label of the metric's bucket or quantile number `at`. These must come in order.
    fn bound(&mut self, label: &str, at: usize, bound: f64) -> &mut Self {
        if self.bounds.get(at).is_none_or(|known| known.0 != bound) {
            self.bounds.truncate(at);
            self.bounds.push((bound, format_bound(bound)));
        }
        push_all(&mut self.text, [b",", label.as_bytes(), b"=\"", self.bounds[at].1.as_bytes(), b"\""]);
        self
    }

    fn float(&mut self, value: f64, exemplar: Option<&client::Exemplar>) -> Result<(), String> {
        self.pass(never_stale(value), None, exemplar.map(read_exemplar).as_slice())
    }

    /// Ends the text of the series, and passes its sample to the visitor.
    fn pass(&mut self, value: f64, histogram: Option<&Histogram>, exemplars: &[Exemplar]) -> Result<(), String> {
        self.text.push(b'}');
        let Metric { kind, timestamp, start, .. } = self.metric;
        let start = start.filter(|_| self.options.start_timestamps).unwrap_or(0);
        let series = Series { text: &self.text, kind };
        Sample { series, is_expected: false, value, histogram, timestamp, start, exemplars }.pass_to(self.visitor)
    }
}

fn total_count(h: &client::Histogram) -> f64 {
    if h.sample_count_float == 0.0 { h.sample_count as f64 } else { h.sample_count_float }
}

fn cumulative_count(bucket: &client::Bucket) -> f64 {
    if bucket.cumulative_count_float == 0.0 { bucket.cumulative_count as f64 } else { bucket.cumulative_count_float }
}

fn never_stale(value: f64) -> f64 {
    if value.is_nan() { NORMAL_NAN } else { value }
}

fn milliseconds(seconds: i64, nanos: i32) -> i64 {
    seconds.saturating_mul(1000).saturating_add(i64::from(nanos) / 1_000_000)
}

fn read_exemplar(exemplar: &client::Exemplar) -> Exemplar {
    Exemplar {
        labels: exemplar_labels(exemplar.label.iter().map(|label| (&*label.name, &*label.value)).collect()),
        value: exemplar.value,
        timestamp: exemplar.timestamp.map(|t| milliseconds(t.seconds, t.nanos)),
    }
}
