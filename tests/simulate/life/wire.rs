//! The model's values in remote write and remote read.

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::http::{Request, header};
use metrolith::proto::prometheus::histogram::Count;
use metrolith::proto::prometheus::label_matcher::Type;
use metrolith::proto::prometheus::{
    BucketSpan, Exemplar, Histogram, Label, LabelMatcher, MetricMetadata, Query, ReadRequest, Sample, TimeSeries,
    WriteRequest,
};
use prost::Message;

use crate::model::{Key, Kind, STALE, Series, Values};

const STALE_BITS: u64 = 0x7FF0_0000_0000_0002;

/// `line` is a method and a path.
pub(crate) fn request(line: &str, tenant: &str, body: impl Into<Bytes>) -> Request<Bytes> {
    let (method, path) = line.split_once(' ').unwrap();
    Request::builder().method(method).uri(path).header("X-Scope-OrgID", tenant).body(body.into()).unwrap()
}

pub(crate) fn with_header(mut request: Request<Bytes>, name: header::HeaderName, value: &str) -> Request<Bytes> {
    request.headers_mut().insert(name, value.parse().unwrap());
    request
}

pub(crate) fn escaped(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

pub(crate) fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}

fn post(line: &str, tenant: &str, message: &impl Message) -> Request<Bytes> {
    let request = request(line, tenant, snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).unwrap());
    with_header(
        with_header(request, header::CONTENT_TYPE, "application/x-protobuf"),
        header::CONTENT_ENCODING,
        "snappy",
    )
}

pub(crate) fn decode<M: Message + Default>(body: &[u8]) -> M {
    M::decode(&*snap::raw::Decoder::new().decompress_vec(body).unwrap()).unwrap()
}

fn label(name: &str, value: &impl ToString) -> Label {
    Label { name: name.into(), value: value.to_string() }
}

pub(crate) fn write(tenant: &str, values: &Values) -> Request<Bytes> {
    let (mut all, mut metadata) = (BTreeMap::new(), Vec::new());
    for (&Key { kind, series: (metric, i), at: timestamp, .. }, &number) in values {
        if kind == Kind::Metadata {
            let (metric_family_name, help) = (format!("x{number}"), number.to_string());
            metadata.push(MetricMetadata { r#type: 2, metric_family_name, help, ..Default::default() });
            continue;
        }
        let labels = vec![label("__name__", &metric), label("i", &i)];
        let series = all.entry((metric, i)).or_insert(TimeSeries { labels, ..Default::default() });
        let value = if number == STALE { f64::from_bits(STALE_BITS) } else { number as f64 };
        match (kind, metric) {
            (Kind::Exemplar, _) => {
                series.exemplars.push(Exemplar { labels: vec![label("trace", &number)], value, timestamp })
            }
            (_, 'h') => series.histograms.push(Histogram {
                count: Some(Count::CountInt(number.unsigned_abs())),
                sum: value,
                positive_spans: vec![BucketSpan { offset: 0, length: 1 }],
                positive_deltas: vec![number],
                timestamp,
                ..Default::default()
            }),
            _ => series.samples.push(Sample { value, timestamp }),
        }
    }
    post("POST /api/v1/write", tenant, &WriteRequest { timeseries: all.into_values().collect(), metadata })
}

/// Writes one sample to each of `count` series, which differ in the label `i`.
pub(crate) fn write_series(tenant: &str, labels: &[(&str, &str)], count: i64, sample: (i64, f64)) -> Request<Bytes> {
    let shared = || labels.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    let series = |i: i64| shared().chain([("i".to_owned(), i.to_string())]).collect();
    write_labelled(tenant, &Vec::from_iter((0..count).map(series)), sample)
}

pub(crate) type LabelSet = BTreeMap<String, String>;

pub(crate) fn write_labelled(tenant: &str, all: &[LabelSet], (timestamp, value): (i64, f64)) -> Request<Bytes> {
    let series = |labels: &LabelSet| TimeSeries {
        labels: labels.iter().map(|(name, value)| label(name, value)).collect(),
        samples: vec![Sample { value, timestamp }],
        ..Default::default()
    };
    let timeseries = all.iter().map(series).collect();
    post("POST /api/v1/write", tenant, &WriteRequest { timeseries, metadata: Vec::new() })
}

/// Asks for all raw samples.
pub(crate) fn read(tenant: &str, end_timestamp_ms: i64) -> Request<Bytes> {
    let matchers = vec![LabelMatcher { r#type: Type::Re.into(), name: "__name__".into(), value: "h|m|n|w".into() }];
    let queries = vec![Query { end_timestamp_ms, matchers, ..Default::default() }];
    post("POST /api/v1/read", tenant, &ReadRequest { queries, ..Default::default() })
}

pub(crate) fn series(metric: &str, i: &str) -> Series {
    (metric.parse().unwrap(), i.parse().unwrap())
}

pub(crate) fn samples(tenant: &'static str, all: &[TimeSeries]) -> Vec<(Key, i64)> {
    let mut found = Vec::new();
    for TimeSeries { labels, samples, histograms, .. } in all {
        let series = series(&labels[0].value, &labels[1].value);
        let floats = samples.iter().map(|sample| (sample.timestamp, sample.value));
        for (at, value) in floats.chain(histograms.iter().map(|histogram| (histogram.timestamp, histogram.sum))) {
            found.push((
                Key::sample(tenant, series, at),
                if value.to_bits() == STALE_BITS { STALE } else { value as i64 },
            ));
        }
    }
    found
}
