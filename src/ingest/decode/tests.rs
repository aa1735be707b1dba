//! Tests both decoders against the generated protobuf types as an oracle, and against malformed input.

use std::collections::BTreeMap;

use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::outcome::Reason;
use metrolith_formats::proto::{prometheus as v1, write_v2 as v2};
use metrolith_model::labels::series_hash;
use metrolith_model::{Histogram, Labels, MetricType, ResetHint, Span, TenantId, is_stale, stale_nan};

fn tenant() -> TenantId {
    TenantId::new("team-1").unwrap()
}

fn decode(protocol: WriteProtocol, message: &[u8]) -> Result<Decoder, DecodeError> {
    decode_with_limits(protocol, message, &DecodeLimits::default())
}

fn decode_with_limits(protocol: WriteProtocol, message: &[u8], limits: &DecodeLimits) -> Result<Decoder, DecodeError> {
    let body = snap::raw::Encoder::new().compress_vec(message).unwrap();
    let mut decoder = Decoder::default();
    decoder.decode(protocol, &body, &tenant(), limits)?;
    for row in &decoder.batch.series {
        let canonical = decoder.batch.labels_of(row);
        assert!(Labels::from_canonical(canonical).is_some(), "{canonical:?}");
        assert_eq!(row.hash, series_hash("team-1", canonical));
        let labels = Labels::from_canonical(canonical).unwrap();
        let bounds = decoder.bounds;
        assert!(canonical.len() <= bounds.max_bytes && labels.len() <= bounds.max_labels, "{labels}: {bounds:?}");
        assert!(bounds.may_lack_metric_name || !labels.metric().is_empty(), "{labels}");
        decoder.batch.samples_of(row);
        decoder.batch.histograms_of(row);
        decoder.batch.exemplars_of(row);
    }
    Ok(decoder)
}

fn label(name: &str, value: &str) -> v1::Label {
    v1::Label { name: name.into(), value: value.into() }
}

fn series(labels: &[(&str, &str)], samples: &[(i64, f64)]) -> v1::TimeSeries {
    v1::TimeSeries {
        labels: labels.iter().map(|(n, v)| label(n, v)).collect(),
        samples: samples.iter().map(|&(timestamp, value)| v1::Sample { value, timestamp }).collect(),
        ..Default::default()
    }
}

fn request(timeseries: Vec<v1::TimeSeries>) -> Vec<u8> {
    v1::WriteRequest { timeseries, metadata: vec![] }.encode_to_vec()
}

/// A decoded series, in a form that can be compared across protocol versions.
#[derive(Debug, PartialEq)]
struct ComparableSeries {
    labels: Labels,
    samples: Vec<(i64, u64, i64)>,
    histograms: Vec<(i64, Histogram, i64)>,
    exemplars: Vec<(i64, u64, Labels)>,
}

fn comparable_series(decoder: &Decoder) -> Vec<ComparableSeries> {
    let b = &decoder.batch;
    let to_comparable = |row| ComparableSeries {
        labels: Labels::from_canonical(b.labels_of(row)).unwrap(),
        samples: b.samples_of(row).iter().map(|s| (s.t, s.v.to_bits(), s.start)).collect(),
        histograms: b.histograms_of(row).iter().map(|h| (h.t, Histogram::clone(&h.h), h.start)).collect(),
        exemplars: b.exemplars_of(row).iter().map(|e| (e.t, e.v.to_bits(), e.labels.clone())).collect(),
    };
    b.series.iter().map(to_comparable).collect()
}

/// An integer histogram whose buckets add up to its count.
fn integer_histogram(t: i64, counts: &[u32], sum: f64) -> (v1::Histogram, Histogram) {
    let absolute: Vec<f64> = counts.iter().map(|c| f64::from(*c)).collect();
    let mut last = 0i64;
    let deltas = counts.iter().map(|c| i64::from(*c) - std::mem::replace(&mut last, i64::from(*c))).collect();
    let total: u64 = counts.iter().map(|c| u64::from(*c)).sum();
    let wire = v1::Histogram {
        count: Some(v1::histogram::Count::CountInt(total + 3)),
        sum,
        schema: -2,
        zero_threshold: 0.001,
        zero_count: Some(v1::histogram::ZeroCount::ZeroCountInt(3)),
        positive_spans: vec![v1::BucketSpan { offset: -4, length: counts.len() as u32 }],
        positive_deltas: deltas,
        reset_hint: 2,
        timestamp: t,
        ..Default::default()
    };
    let want = Histogram {
        integer: true,
        schema: -2,
        reset_hint: ResetHint::NotReset,
        zero_threshold: 0.001,
        zero_count: 3.0,
        count: (total + 3) as f64,
        sum,
        positive_spans: vec![Span { offset: -4, length: counts.len() as u32 }],
        positive: absolute,
        ..Default::default()
    };
    (wire, want)
}

fn label_sets() -> impl Strategy<Value = BTreeMap<String, String>> {
    proptest::collection::btree_map("[a-z_]{1,10}|__name__|[é☃]{1,3}", "[a-z0-9é]{1,20}|[0-9]{125,130}", 1..14)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn v1_decodes_what_the_generated_types_encode(
        sets in proptest::collection::vec(label_sets(), 0..8),
        values in proptest::collection::vec((any::<i64>(), any::<u64>()), 1..5),
        counts in proptest::collection::vec(0u32..1000, 1..20),
        reverse in any::<bool>(),
    ) {
        let (wire, want_histogram) = integer_histogram(values[0].0, &counts, 7.5);
        let mut timeseries = Vec::new();
        let mut want = Vec::new();
        for set in &sets {
            let mut labels: Vec<_> = set.iter().map(|(n, v)| label(n, v)).collect();
            if reverse {
                labels.reverse();
            }
            let exemplar = v1::Exemplar { labels: vec![label("trace_id", "é1")], value: 1.5, timestamp: 17 };
            timeseries.push(v1::TimeSeries {
                labels,
                samples: values.iter().map(|&(timestamp, v)| v1::Sample { value: f64::from_bits(v), timestamp }).collect(),
                exemplars: vec![exemplar],
                histograms: vec![wire.clone()],
            });
            want.push(ComparableSeries {
                labels: Labels::from_pairs(set),
                samples: values.iter().map(|&(t, v)| (t, v, 0)).collect(),
                histograms: vec![(values[0].0, want_histogram.clone(), 0)],
                exemplars: vec![(17, 1.5f64.to_bits(), Labels::from_pairs([("trace_id", "é1")]))],
            });
        }
        let decoder = decode(WriteProtocol::V1, &request(timeseries)).unwrap();
        prop_assert!(decoder.rejected.is_empty(), "{}", decoder.rejected);
        prop_assert_eq!(comparable_series(&decoder), want);
    }

    #[test]
    fn v2_decodes_what_the_generated_types_encode(
        sets in proptest::collection::vec(label_sets(), 1..8),
        values in proptest::collection::vec((any::<i64>(), any::<u64>()), 1..5),
        created in any::<i64>(),
    ) {
        let mut symbols = SymbolTable::default();
        let timeseries: Vec<_> = sets
            .iter()
            .map(|set| v2::TimeSeries {
                labels_refs: set.iter().flat_map(|(n, v)| [n, v]).map(|s| symbols.intern(s)).collect(),
                samples: values
                    .iter()
                    .map(|&(timestamp, v)| v2::Sample { value: f64::from_bits(v), timestamp, start_timestamp: 0 })
                    .collect(),
                created_timestamp: created,
                ..Default::default()
            })
            .collect();
        let message = v2::Request { symbols: symbols.list, timeseries }.encode_to_vec();
        let got = decode(WriteProtocol::V2, &message).unwrap();
        let want: Vec<_> = sets
            .iter()
            .map(|set| ComparableSeries {
                labels: Labels::from_pairs(set),
                samples: values.iter().map(|&(t, v)| (t, v, created)).collect(),
                histograms: vec![],
                exemplars: vec![],
            })
            .collect();
        prop_assert_eq!(comparable_series(&got), want);
    }

    #[test]
    fn damaged_requests_never_panic(cut in 0usize..2000, at in 0usize..2000, byte in any::<u8>()) {
        for (protocol, mut message) in [(WriteProtocol::V1, v1_with_all_fields()), (WriteProtocol::V2, v2_with_all_fields())] {
            let _ = decode(protocol, &message[..cut.min(message.len())]);
            let at = at % message.len();
            message[at] = byte;
            let result = decode(protocol, &message);
            // If both accept the message, the oracle has at least as many series: it keeps those without samples.
            if let Ok(decoder) = result {
                let decoded_series = decoder.batch.series.len();
                match protocol {
                    WriteProtocol::V1 => if let Ok(oracle) = v1::WriteRequest::decode(&message[..]) {
                        prop_assert!(decoded_series <= oracle.timeseries.len());
                    },
                    WriteProtocol::V2 => if let Ok(oracle) = v2::Request::decode(&message[..]) {
                        prop_assert!(decoded_series <= oracle.timeseries.len());
                    },
                }
            }
        }
    }

    #[test]
    fn random_bytes_never_panic(message in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = decode(WriteProtocol::V1, &message);
        let _ = decode(WriteProtocol::V2, &message);
        let _ = Decoder::default().decode(WriteProtocol::V1, &message, &tenant(), &DecodeLimits::default());
    }
}

#[derive(Default)]
struct SymbolTable {
    list: Vec<String>,
}

impl SymbolTable {
    fn intern(&mut self, text: &str) -> u32 {
        if self.list.is_empty() {
            self.list.push(String::new());
        }
        let at = self.list.iter().position(|s| s == text).unwrap_or_else(|| {
            self.list.push(text.to_owned());
            self.list.len() - 1
        });
        at as u32
    }
}

fn v1_with_all_fields() -> Vec<u8> {
    let mut a = series(&[("__name__", "up"), ("job", "node"), ("long", &"x".repeat(200))], &[(1_700_000_000_000, 1.0)]);
    a.histograms.push(integer_histogram(5, &[1, 2, 3], 9.0).0);
    a.exemplars.push(v1::Exemplar { labels: vec![label("trace_id", "abc")], value: 2.0, timestamp: 3 });
    let b = series(&[("z", "1"), ("__name__", "down")], &[(1, stale_nan()), (2, 3.0)]);
    let help = v1::MetricMetadata { r#type: 1, metric_family_name: "up".into(), help: "h".into(), unit: "s".into() };
    v1::WriteRequest { timeseries: vec![a, b], metadata: vec![help] }.encode_to_vec()
}

fn v2_with_all_fields() -> Vec<u8> {
    let mut symbols = SymbolTable::default();
    let labels_refs = ["__name__", "rpc_bucket", "le", "0.5"].map(|x| symbols.intern(x)).to_vec();
    let metadata =
        Some(v2::Metadata { r#type: 3, help_ref: symbols.intern("helps"), unit_ref: symbols.intern("seconds") });
    let exemplars = vec![v2::Exemplar {
        labels_refs: vec![symbols.intern("trace_id"), symbols.intern("abc")],
        value: 2.0,
        timestamp: 3,
    }];
    let samples = vec![v2::Sample { value: stale_nan(), timestamp: 9, start_timestamp: 4 }];
    let histogram = v2::Histogram {
        count: Some(v2::histogram::Count::CountFloat(2.5)),
        schema: -53,
        sum: 1.0,
        positive_spans: vec![v2::BucketSpan { offset: 0, length: 2 }],
        positive_counts: vec![1.0, 1.5],
        custom_values: vec![0.5],
        timestamp: 10,
        ..Default::default()
    };
    let first =
        v2::TimeSeries { labels_refs, samples, histograms: vec![histogram], exemplars, metadata, created_timestamp: 2 };
    let second = v2::TimeSeries { exemplars: vec![], histograms: vec![], ..first.clone() };
    v2::Request { symbols: symbols.list, timeseries: vec![first, second] }.encode_to_vec()
}

#[test]
fn v2_keeps_histograms_exemplars_start_times_and_one_metadata_row_per_family() {
    let decoder = decode(WriteProtocol::V2, &v2_with_all_fields()).unwrap();
    assert!(decoder.rejected.is_empty(), "{}", decoder.rejected);
    let b = &decoder.batch;
    assert_eq!(b.series.len(), 2);
    assert!(is_stale(b.samples[0].v));
    assert_eq!((b.samples[0].start, b.histograms[0].start), (4, 2), "a sample's own start timestamp wins");
    let h = &b.histograms[0].h;
    assert!(h.is_custom() && !h.integer && h.positive == [1.0, 1.5] && h.custom_values == [0.5]);
    assert_eq!(b.exemplars[0].labels.get("trace_id"), "abc");
    assert_eq!(b.metadata.len(), 1);
    let m = &b.metadata[0];
    assert_eq!((&*m.metric, m.kind, &*m.help, &*m.unit), ("rpc", MetricType::Histogram, "helps", "seconds"));
}

#[test]
fn a_custom_bucket_before_the_first_is_rejected() {
    let mut request = v2::Request::decode(&v2_with_all_fields()[..]).unwrap();
    request.timeseries[0].histograms[0].positive_spans[0].offset = -1;
    let rejected = decode(WriteProtocol::V2, &request.encode_to_vec()).unwrap().rejected;
    assert!(rejected.to_string().contains("the first span has a negative offset"), "{rejected}");
}

#[test]
fn a_long_label_whose_bytes_resemble_a_short_one_is_decoded_whole() {
    // The label's length is encoded as 0x80 0x0a, and 0x0a is also the tag of a name.
    let value = format!("vvvvv\x12r{}", "v".repeat(1267));
    let labels = [("__name__", "m"), ("a", &*value)];
    let decoder = decode(WriteProtocol::V1, &request(vec![series(&labels, &[(1, 1.0)])])).unwrap();
    assert_eq!(comparable_series(&decoder)[0].labels, Labels::from_pairs(labels));
}

#[test]
fn help_texts_are_truncated_at_a_character_boundary() {
    let help = format!("a{}", "é".repeat(1000));
    let row = v1::MetricMetadata { metric_family_name: "up".into(), help, ..v1::MetricMetadata::default() };
    let request = v1::WriteRequest { timeseries: vec![], metadata: vec![row] };
    let decoder = decode(WriteProtocol::V1, &request.encode_to_vec()).unwrap();
    assert_eq!(decoder.batch.metadata[0].help.len(), 1023);
}

#[test]
fn v2_accepts_symbols_after_the_series() {
    let message = v2_with_all_fields();
    let request = v2::Request::decode(&message[..]).unwrap();
    let mut swapped = v2::Request { symbols: vec![], timeseries: request.timeseries }.encode_to_vec();
    swapped.extend(v2::Request { symbols: request.symbols, timeseries: vec![] }.encode_to_vec());
    assert_eq!(
        comparable_series(&decode(WriteProtocol::V2, &swapped).unwrap()),
        comparable_series(&decode(WriteProtocol::V2, &message).unwrap())
    );
}

#[test]
fn invalid_series_are_rejected_individually() {
    let good = series(&[("__name__", "up")], &[(1, 1.0)]);
    let duplicate_names = series(&[("__name__", "up"), ("a", "1"), ("a", "2")], &[(1, 1.0), (2, 2.0)]);
    let nameless = series(&[("", "x")], &[(1, 1.0)]);
    let decoder = decode(WriteProtocol::V1, &request(vec![good.clone(), duplicate_names, nameless, good])).unwrap();
    assert_eq!(decoder.batch.series.len(), 2);
    assert_eq!(decoder.batch.samples.len(), 2);
    assert_eq!(decoder.rejected.count(Reason::DuplicateLabelNames), 2);
    assert_eq!(decoder.rejected.count(Reason::LabelInvalid), 1);
    let text = decoder.rejected.to_string();
    assert!(text.contains("series 1 {__name__=\"up\", a=\"1\", a=\"2\"}"), "{text}");
    let text =
        decode(WriteProtocol::V1, &request(vec![series(&[("", "x")], &[(1, 1.0)])])).unwrap().rejected.to_string();
    assert!(text.contains("series 0 {} has a label without a name"), "{text}");

    let refs = |labels_refs| v2::TimeSeries { labels_refs, samples: vec![Default::default()], ..Default::default() };
    let symbols = ["", "__name__", "up"].map(String::from).to_vec();
    let message = v2::Request { symbols, timeseries: vec![refs(vec![1, 2]), refs(vec![1, 3]), refs(vec![1])] };
    let decoder = decode(WriteProtocol::V2, &message.encode_to_vec()).unwrap();
    assert_eq!((decoder.batch.series.len(), decoder.rejected.count(Reason::LabelInvalid)), (1, 2));
}

#[test]
fn inconsistent_histograms_are_rejected_individually() {
    let (good, _) = integer_histogram(1, &[1, 2], 1.0);
    let mut missing = good.clone();
    missing.positive_deltas.pop();
    let mut negative = good.clone();
    negative.positive_deltas = vec![1, -2];
    let mut huge = good.clone();
    huge.count = Some(v1::histogram::Count::CountInt((1 << 53) + 1));
    let mut overflow = good.clone();
    overflow.positive_deltas = vec![i64::MAX, i64::MAX];
    let mut time_series = series(&[("__name__", "h")], &[]);
    time_series.histograms = vec![missing, negative, good, huge, overflow];
    let decoder = decode(WriteProtocol::V1, &request(vec![time_series])).unwrap();
    assert_eq!(decoder.batch.histograms.len(), 1);
    assert_eq!(decoder.rejected.count(Reason::NativeHistogramInvalid), 4);

    let wrong = v2::Histogram { schema: 99, ..Default::default() };
    let time_series = v2::TimeSeries { labels_refs: vec![1, 2], histograms: vec![wrong], ..Default::default() };
    let symbols = ["", "__name__", "h"].map(String::from).to_vec();
    let message = v2::Request { symbols, timeseries: vec![time_series] };
    let text = decode(WriteProtocol::V2, &message.encode_to_vec()).unwrap().rejected.to_string();
    assert!(text.contains("{__name__=\"h\"} at 0: histogram has an unknown schema 99"), "{text}");
}

#[test]
fn only_a_stale_marker_may_have_the_marker_as_its_count() {
    use v1::histogram::Count::{CountFloat, CountInt};
    for count in [CountInt(stale_nan().to_bits()), CountFloat(stale_nan())] {
        let with_sum = |sum| v1::Histogram { count: Some(count), sum, ..Default::default() };
        let mut time_series = series(&[("__name__", "h")], &[]);
        time_series.histograms = vec![with_sum(f64::NAN), with_sum(stale_nan())];
        let decoder = decode(WriteProtocol::V1, &request(vec![time_series])).unwrap();
        assert_eq!(decoder.rejected.count(Reason::NativeHistogramInvalid), 1);
        let marker = &decoder.batch.histograms[0].h;
        assert!(marker.is_stale() && marker.count == 0.0 && marker.validate().is_ok(), "{marker:?}");
    }
}

#[test]
fn finer_histogram_schemas_are_reduced_to_the_stored_schema() {
    let (mut fine, _) = integer_histogram(1, &[1, 2, 4, 8], 1.0);
    fine.positive_spans = vec![v1::BucketSpan { offset: -1, length: 4 }];
    let stored = |schema: i32| {
        let mut time_series = series(&[("__name__", "h")], &[]);
        time_series.histograms = vec![v1::Histogram { schema, ..fine.clone() }];
        let decoder = decode(WriteProtocol::V1, &request(vec![time_series])).unwrap();
        decoder.batch.histograms.first().map(|row| {
            let first = row.h.positive_spans.first().map(|span| span.offset);
            (row.h.schema, first, row.h.positive.clone())
        })
    };
    assert_eq!(stored(8), Some((8, Some(-1), vec![1.0, 2.0, 4.0, 8.0])));
    // Buckets −1 and 0 of schema 9 are bucket 0 of schema 8, 1 and 2 are bucket 1.
    assert_eq!(stored(9), Some((8, Some(0), vec![3.0, 12.0])));
    assert_eq!(stored(52), Some((8, Some(0), vec![3.0, 12.0])));
    assert_eq!([53, -5].map(stored), [None, None]);
}

#[test]
fn a_version_mismatch_error_names_the_detected_version() {
    let v1 = request(vec![series(&[("__name__", "up")], &[(1, 1.0)])]);
    for (protocol, body, found) in [(WriteProtocol::V1, v2_with_all_fields(), "2.0"), (WriteProtocol::V2, v1, "1.0")] {
        let Err(e) = decode(protocol, &body) else { panic!("a body of {found} was accepted") };
        assert!(e.to_string().contains(&format!("the body is remote write {found}")), "{e}");
    }
}

#[test]
fn overlong_exemplars_are_rejected_individually() {
    let mut time_series = series(&[("__name__", "h")], &[(1, 1.0)]);
    for len in [120, 121] {
        time_series.exemplars.push(v1::Exemplar {
            labels: vec![label("trace_id", &"é".repeat(len))],
            value: 1.0,
            timestamp: 1,
        });
    }
    let decoder = decode(WriteProtocol::V1, &request(vec![time_series])).unwrap();
    assert_eq!((decoder.batch.exemplars.len(), decoder.rejected.count(Reason::ExemplarInvalid)), (1, 1));
}

#[test]
fn errors_name_the_series_the_field_and_the_byte() {
    let mut message = request(vec![series(&[("a", "b")], &[(1, 1.0)])]);
    let second = message.len();
    message.extend([0x0a, 4, 0x12, 2, 0x09, 0x01]);
    let error = decode(WriteProtocol::V1, &message).err().unwrap().to_string();
    let want = format!(
        "decode write request: series 1, Sample field 1 at byte {}: the message ends inside a value",
        second + 5
    );
    assert_eq!(error, want);
}

#[test]
fn requests_with_too_many_elements_are_rejected() {
    let limits =
        DecodeLimits { series: 100, samples: 100, histogram_buckets: 100, symbols: 100, ..DecodeLimits::default() };
    let assert_rejected = |protocol, message: &[u8], want: &str| {
        let error = decode_with_limits(protocol, message, &limits).err().unwrap().to_string();
        assert!(error.contains(want), "{error}");
    };
    assert_rejected(WriteProtocol::V1, &[0x0a, 0].repeat(1 << 20), "more than 100 series");
    assert_rejected(WriteProtocol::V2, &[0x2a, 0].repeat(1 << 20), "more than 100 series");
    assert_rejected(WriteProtocol::V2, &[0x22, 0].repeat(1 << 20), "more than 100 symbols");
    assert_rejected(
        WriteProtocol::V1,
        &request(vec![series(&[("a", "b")], &[(1, 1.0); 101])]),
        "more than 100 samples",
    );
    let mut time_series = series(&[("a", "b")], &[]);
    time_series.histograms.push(v1::Histogram { positive_counts: vec![0.0; 101], ..Default::default() });
    assert_rejected(WriteProtocol::V1, &request(vec![time_series]), "more than 100 histogram buckets");
}

#[test]
fn repeated_symbol_references_count_towards_the_text_limit_even_if_dropped() {
    let large = v2::TimeSeries { labels_refs: vec![1, 2], ..Default::default() };
    let stored = v2::TimeSeries { samples: vec![Default::default()], ..large.clone() };
    let invalid = v2::TimeSeries { labels_refs: vec![1, 2, 1, 1], samples: vec![Default::default()], ..large.clone() };
    let exemplars = vec![v2::Exemplar { labels_refs: vec![1, 2], ..Default::default() }];
    let large_exemplar = v2::TimeSeries { labels_refs: vec![1, 1], exemplars, ..Default::default() };
    // Twenty series exceed only the limit on text that is kept.
    for (time_series, count) in [(stored, 20), (large, 100), (invalid, 100), (large_exemplar, 100)] {
        let symbols = vec![String::new(), "a".into(), "x".repeat(1 << 20)];
        let message = v2::Request { symbols, timeseries: vec![time_series; count] }.encode_to_vec();
        let limits = DecodeLimits { text_bytes: 8 << 20, ..DecodeLimits::default() };
        let error = decode_with_limits(WriteProtocol::V2, &message, &limits).err().unwrap().to_string();
        assert!(error.contains("bytes of labels and metadata"), "{error}");
    }
}

#[test]
fn repeated_symbol_references_count_towards_the_label_set_limit() {
    let time_series =
        v2::TimeSeries { labels_refs: [1, 2].repeat(1000), samples: vec![Default::default()], ..Default::default() };
    let symbols = vec![String::new(), "a".into(), "x".repeat(1 << 20)];
    let message = v2::Request { symbols, timeseries: vec![time_series] }.encode_to_vec();
    let decoder = decode(WriteProtocol::V2, &message).unwrap();
    assert_eq!(decoder.rejected.count(Reason::LabelSetTooLong), 1);
    assert!(decoder.heap_bytes() < 8 << 20, "{}", decoder.heap_bytes());
}

#[test]
fn series_with_too_many_labels_are_rejected_in_both_versions() {
    let names: Vec<String> = (0..2000).map(|i| format!("l{i:04}")).collect();
    let pairs: Vec<_> = names.iter().map(|n| (n.as_str(), "v")).collect();
    let decoder = decode(WriteProtocol::V1, &request(vec![series(&pairs, &[(1, 1.0)])])).unwrap();
    assert_eq!(decoder.rejected.count(Reason::LabelSetTooLong), 1);
    let time_series =
        v2::TimeSeries { labels_refs: vec![1; 5000], samples: vec![Default::default()], ..Default::default() };
    let message =
        v2::Request { symbols: vec![String::new(), "a".into()], timeseries: vec![time_series] }.encode_to_vec();
    let decoder = decode(WriteProtocol::V2, &message).unwrap();
    assert_eq!(decoder.rejected.count(Reason::LabelSetTooLong), 1);
}

#[test]
fn a_reused_decoder_keeps_nothing_of_the_previous_request() {
    let mut decoder = decode(WriteProtocol::V1, &v1_with_all_fields()).unwrap();
    assert!(decoder.decode(WriteProtocol::V1, &[0xff; 3], &tenant(), &DecodeLimits::default()).is_err());
    assert!(decoder.batch.series.is_empty() && decoder.batch.labels.is_empty());
    let body = snap::raw::Encoder::new().compress_vec(&v2_with_all_fields()).unwrap();
    decoder.decode(WriteProtocol::V2, &body, &tenant(), &DecodeLimits::default()).unwrap();
    assert_eq!(
        comparable_series(&decoder),
        comparable_series(&decode(WriteProtocol::V2, &v2_with_all_fields()).unwrap())
    );
}

#[test]
fn a_full_body_of_minimal_series_is_within_the_limits() {
    let label = v1::Label { name: "__name__".into(), value: "m".into() };
    let sample = v1::Sample { timestamp: 1_700_000_000_000, value: 1.0 };
    let series = v1::TimeSeries { labels: vec![label], samples: vec![sample], ..v1::TimeSeries::default() };
    let encoded_series = request(vec![series]);
    let limits = DecodeLimits::for_body_size(1 << 20);
    let message = encoded_series.repeat(limits.body_bytes / encoded_series.len());
    let decoded = decode_with_limits(WriteProtocol::V1, &message, &limits).unwrap();
    assert_eq!(decoded.batch.series.len(), limits.body_bytes / encoded_series.len());
    assert!(DecodeLimits::default().series >= 1_000_000);
}
