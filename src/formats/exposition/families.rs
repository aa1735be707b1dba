//! Converts a pushed body of any format to protobuf, one message per metric family.
//!
//! *Invariants:* the messages yield the samples of the body, without exemplars and start timestamps. As in the
//! Pushgateway, a histogram or summary that lacks its `_sum`, `_count` or `+Inf` bucket gets one.
//!
//! *Not here:* where the families are kept (`alerting::replicated::pushed`), limits of tenants (`api`).

use std::collections::{BTreeMap, HashSet};

use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::body::parse;
use super::entry::{Field, Metadata, Options, Sample, Visitor};
use super::format::Format;
use super::native;
use super::protobuf::{FAMILY_METRIC, FAMILY_NO_METADATA, TYPES, metadata_row};
use super::syntax::{excerpt, parse_value};
use crate::proto::client::{Bucket, Gauge, LabelPair, Metric, MetricFamily, Quantile};
use crate::proto::{encode_nested, encode_signed};
use metrolith_model::{Labels, METRIC_NAME, MetadataRow, MetricType};

/// Length-delimited `MetricFamily` messages by name. Any concatenation of them is a valid body.
pub type Families = BTreeMap<String, Vec<u8>>;

/// What a series or a line of metadata counts beside its text.
const ENTRY_BYTES: usize = 64;

/// `key` overrides the labels of every series. Fails once the series and metadata exceed `max_bytes`.
pub fn convert(format: Format, body: &[u8], key: &Labels, max_bytes: usize) -> Result<Families, String> {
    let mut collector = Collector { key: key.clone(), max_bytes, ..Collector::default() };
    parse(format, body, Options { always_classic: true, lenient: true, ..Options::default() }, &mut collector)?;
    let last_line = body.rsplit(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    if collector.seen.is_empty() && format != Format::Protobuf && last_line.contains(&b'#') && last_line != b"# EOF" {
        return Err("the body has no sample and ends within a comment: use curl --data-binary, not -d".into());
    }
    let families = collector.families.into_iter().filter(|(_, family)| family.has_metrics());
    Ok(families.map(|(name, family)| (name.clone(), family.encode(name))).collect())
}

/// Encodes a family of gauges.
pub fn gauges<'a>(name: &str, help: &str, values: impl Iterator<Item = (&'a Labels, f64)>) -> Vec<u8> {
    let mut family = Family { kind: MetricType::Gauge, help: help.into(), ..Family::default() };
    values.for_each(|(labels, value)| family.push_float(labels, value));
    family.encode(name.into())
}

/// The metadata that a scrape of the families stores.
pub fn metadata_of(families: &Families) -> Result<Vec<MetadataRow>, String> {
    families.values().map(Vec::as_slice).map(metadata_row).collect()
}

/// Marks an encoded family, so that a scrape stores only its samples.
pub fn without_metadata(mut family: &[u8]) -> Result<Vec<u8>, String> {
    decode_varint(&mut family).map_err(|e| format!("length of a metric family: {e}"))?;
    let (mut mark, mut length) = (Vec::<u8>::new(), Vec::<u8>::new());
    encode_varint(FAMILY_NO_METADATA.into(), &mut mark);
    encode_varint(1, &mut mark);
    encode_varint((family.len() + mark.len()) as u64, &mut length);
    Ok([length.as_slice(), family, mark.as_slice()].concat())
}

struct SeriesList(Vec<Labels>);

impl Visitor for SeriesList {
    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        sample.histogram.map(|histogram| histogram.validate()).transpose()?;
        self.0.push(sample.series.labels()?);
        Ok(())
    }
}

/// The series that a scrape of an encoded family stores.
pub fn series_of(family: &[u8]) -> Result<Vec<Labels>, String> {
    let mut list = SeriesList(Vec::new());
    parse(Format::Protobuf, family, Options { always_classic: true, ..Options::default() }, &mut list)?;
    Ok(list.0)
}

#[derive(Default)]
struct Family {
    kind: MetricType,
    help: String,
    unit: String,
    /// The metrics that consist of one float.
    encoded: Vec<u8>,
    /// Histograms or summaries, whose series may come in any order.
    compounds: BTreeMap<Labels, Metric>,
}

impl Family {
    fn has_metrics(&self) -> bool {
        !self.encoded.is_empty() || !self.compounds.is_empty()
    }

    /// Protobuf has no info and state set, which are gauges there.
    fn type_number(&self) -> usize {
        TYPES.iter().position(|(kind, _)| *kind == self.kind).unwrap_or(1)
    }

    fn push_float(&mut self, labels: &Labels, value: f64) {
        let mut metric = Metric { label: label_pairs(labels), ..Metric::default() }.encode_to_vec();
        // `Counter` and `Untyped` have their value in the same field as `Gauge`.
        encode_signed(TYPES[self.type_number()].1, &Gauge { value }, (1, value), &mut metric);
        encode_nested(FAMILY_METRIC >> 3, &metric, &mut self.encoded);
    }

    fn compound(&mut self, labels: &Labels, bound_label: &str) -> &mut Metric {
        let shared = labels.iter().filter(|(name, _)| *name != METRIC_NAME && *name != bound_label);
        self.compounds.entry(Labels::from_sorted(shared)).or_default()
    }

    fn add_to_histogram(&mut self, labels: &Labels, suffix: &str, value: f64) -> Result<(), String> {
        let histogram = self.compound(labels, "le").histogram.get_or_insert_default();
        match (suffix, parse_value(labels.get("le").as_bytes())) {
            ("_bucket", Ok(upper_bound)) if !upper_bound.is_nan() => {
                histogram.bucket.push(Bucket { upper_bound, cumulative_count_float: value, ..Bucket::default() });
            }
            ("_count" | "_sum", _) if native::is_native(histogram) => {}
            ("_count", _) if !labels.has("le") => histogram.sample_count_float = value,
            ("_sum", _) if !labels.has("le") => histogram.sample_sum = value,
            _ => return Err("a histogram consists of _sum, _count, and _bucket with a number in `le`".into()),
        }
        Ok(())
    }

    fn add_to_summary(&mut self, labels: &Labels, suffix: &str, value: f64) -> Result<(), String> {
        let summary = self.compound(labels, "quantile").summary.get_or_insert_default();
        match (suffix, parse_value(labels.get("quantile").as_bytes())) {
            ("", Ok(quantile)) => summary.quantile.push(Quantile { quantile, value }),
            ("_count", _) if !labels.has("quantile") && value as u64 as f64 == value => {
                summary.sample_count = value as u64
            }
            ("_sum", _) if !labels.has("quantile") => summary.sample_sum = value,
            _ => {
                return Err("a summary consists of _sum, a whole _count, and series with a number in `quantile`".into());
            }
        }
        Ok(())
    }

    fn encode(self, name: String) -> Vec<u8> {
        let r#type = self.type_number() as i32;
        let mut message =
            MetricFamily { name, help: self.help, unit: self.unit, r#type, metric: Vec::new() }.encode_to_vec();
        message.extend(self.encoded);
        for (labels, mut metric) in self.compounds {
            metric.label = label_pairs(&labels);
            if let Some(h) = metric.histogram.as_mut().filter(|h| !native::is_native(h)) {
                h.bucket.sort_by(|a, b| a.upper_bound.total_cmp(&b.upper_bound));
                if h.sample_count_float == 0.0 {
                    h.sample_count_float = h.bucket.last().map_or(0.0, |bucket| bucket.cumulative_count_float);
                }
            }
            encode_nested(FAMILY_METRIC >> 3, &metric.encode_to_vec(), &mut message);
        }
        let mut out = Vec::new();
        encode_varint(message.len() as u64, &mut out);
        out.extend(message);
        out
    }
}

/// An empty `instance` keeps a scrape with `honor_labels` from adding that of its target.
fn label_pairs(labels: &Labels) -> Vec<LabelPair> {
    let instance = (!labels.has("instance")).then_some(("instance", ""));
    let pairs = labels.iter().filter(|(name, _)| *name != METRIC_NAME).chain(instance);
    pairs.map(|(name, value)| LabelPair { name: name.into(), value: value.into() }).collect()
}

#[derive(Default)]
struct Collector {
    key: Labels,
    families: BTreeMap<String, Family>,
    seen: HashSet<Labels>,
    bytes: usize,
    max_bytes: usize,
}

impl Collector {
    fn count(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += bytes + ENTRY_BYTES;
        if self.bytes > self.max_bytes {
            return Err(format!("the series of one push exceed {} bytes; push them in several groups", self.max_bytes));
        }
        Ok(())
    }

    fn add(&mut self, labels: &Labels, sample: &Sample<'_>) -> Result<(), String> {
        let name = labels.metric();
        if sample.timestamp.is_some() {
            return Err("a pushed sample must have no timestamp; to keep it, use /api/v1/import/prometheus".into());
        } else if !self.seen.insert(labels.clone()) {
            return Err("the series appears twice, once the labels of the URL are set".into());
        } else if let Some(histogram) = sample.histogram {
            histogram.validate()?;
            self.families.entry(name.into()).or_default().compound(labels, "").histogram =
                Some(native::write(histogram));
            return Ok(());
        }
        let mut inherited = None;
        for suffix in ["", "_bucket", "_count", "_sum", "_total", "_info"] {
            let Some(family) = name.strip_suffix(suffix).and_then(|name| self.families.get_mut(name)) else { continue };
            match (family.kind, suffix) {
                (MetricType::Histogram, "" | "_bucket" | "_count" | "_sum") | (MetricType::GaugeHistogram, "") => {
                    return family.add_to_histogram(labels, suffix, sample.value);
                }
                (MetricType::Summary, "" | "_count" | "_sum") => {
                    return family.add_to_summary(labels, suffix, sample.value);
                }
                // OpenMetrics names these families without their suffix.
                (kind @ MetricType::Counter, "_total") | (kind @ MetricType::Info, "_info") => {
                    inherited = Some(Family {
                        kind,
                        help: family.help.clone(),
                        unit: family.unit.clone(),
                        ..Family::default()
                    });
                }
                _ => {}
            }
            break;
        }
        self.families.entry(name.into()).or_insert(inherited.unwrap_or_default()).push_float(labels, sample.value);
        Ok(())
    }
}

impl Visitor for Collector {
    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        let own = sample.series.labels()?;
        let labels = Labels::from_sorted(own.iter().chain(self.key.iter()).collect::<BTreeMap<_, _>>().into_iter());
        self.count(labels.canonical().len() + sample.histogram.map_or(0, |h| h.heap_bytes()))?;
        self.add(&labels, sample).map_err(|reason| format!("{}: {reason}", excerpt(sample.series.text)))
    }

    fn metadata(&mut self, Metadata { name, field, .. }: Metadata<'_>) -> Result<(), String> {
        self.count(name.len() + if let Field::Help(text) | Field::Unit(text) = field { text.len() } else { 0 })?;
        let family = self.families.entry(name.into()).or_default();
        match field {
            Field::Type(kind) if kind != family.kind && family.has_metrics() => {
                return Err(format!("the type of {} must come before its samples", excerpt(name.as_bytes())));
            }
            Field::Type(kind) => family.kind = kind,
            Field::Help(help) => family.help = help.into(),
            Field::Unit(unit) => family.unit = unit.into(),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::{Histogram, Span};

    struct Lines(Vec<String>);

    impl Visitor for Lines {
        fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
            let value = sample.histogram.map_or(sample.value.to_string(), |h| format!("{:?}", h.positive));
            self.0.push(format!("{} {} {value}", sample.series.kind.as_str(), sample.series.labels()?));
            Ok(())
        }
    }

    fn round_trip(format: Format, body: impl AsRef<[u8]>) -> Result<Vec<String>, String> {
        let (mut lines, options) = (Lines(Vec::new()), Options { always_classic: true, ..Options::default() });
        for family in convert(format, body.as_ref(), &Labels::from_pairs([("job", "j")]), 2000)?.values() {
            parse(Format::Protobuf, family, options, &mut lines).unwrap();
        }
        Ok(lines.0)
    }

    #[test]
    fn every_type_keeps_its_samples() {
        let body = "# TYPE c counter\nc_total{job=\"x\"} 1\n# TYPE h histogram\nh_bucket{le=\"+Inf\"} 3\nu -0\n\
                    h_bucket{le=\"1\"} 0.5\nh_sum 4\n# TYPE s summary\ns{quantile=\"1\"} NaN\ns_count 2\ns_sum 5\n";
        let expected = [
            r#"counter c_total{job="j"} 1"#,
            r#"histogram h_count{job="j"} 3"#,
            r#"histogram h_sum{job="j"} 4"#,
            r#"histogram h_bucket{job="j", le="1.0"} 0.5"#,
            r#"histogram h_bucket{job="j", le="+Inf"} 3"#,
            r#"summary s_count{job="j"} 2"#,
            r#"summary s_sum{job="j"} 5"#,
            r#"summary s{job="j", quantile="1.0"} NaN"#,
            r#"unknown u{job="j"} -0"#,
        ];
        assert_eq!(round_trip(Format::OpenMetrics, body).unwrap(), expected);
    }

    #[test]
    fn a_native_histogram_keeps_its_classic_buckets_and_must_be_valid() {
        let push = |count| {
            let (positive_spans, positive) = (vec![Span { offset: 1, length: 2 }], vec![2.0, 1.0]);
            let mut h =
                native::write(&Histogram { integer: true, count, positive_spans, positive, ..Histogram::default() });
            h.bucket.push(Bucket { cumulative_count: 2, upper_bound: 2.0, ..Bucket::default() });
            let mut family = Family { kind: MetricType::Histogram, ..Family::default() };
            family.compound(&Labels::empty(), "").histogram = Some(h);
            round_trip(Format::Protobuf, family.encode("h".into()))
        };
        let lines = push(3.0).unwrap();
        assert_eq!(lines[0], r#"histogram h{job="j"} [2.0, 1.0]"#);
        assert_eq!(lines[3], r#"histogram h_bucket{job="j", le="2.0"} 2"#);
        assert!(push(4.0).unwrap_err().contains("3 observations"));
    }

    #[test]
    fn what_would_be_lost_is_refused_with_its_line() {
        for (body, reason) in [
            ("a 1\nb 1 1000\n", "no timestamp"),
            ("a 1\na{job=\"x\"} 2\n", "appears twice"),
            ("a 1\n# TYPE a gauge\n", "must come before"),
            ("# TYPE h histogram\nh 1\n", "a histogram consists"),
            ("# TYPE h histogram\nh_count{le=\"1\"} 1\n", "a histogram consists"),
            ("# TYPE s summary\ns_count 1.5\n", "a summary consists"),
            (&format!("a 1\n{} 1\n", "b".repeat(2000)), "several groups"),
        ] {
            let error = round_trip(Format::Text, body).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(reason), "{error}");
        }
    }
}
