//! Incremental JSON encoding of query results.
//!
//! *Invariants:* the output follows Prometheus' format: timestamps in seconds with up to three decimals, values
//! as strings in Go's shortest form, histograms with their non-empty buckets ascending. The memory of each series is
//! freed once the series is written.
//!
//! *Not here:* the envelope (`api::http::reply`), statistics (`api::http::query::stats`).

use std::io::Write;

use crate::chunked::{BODY_CHUNK_BYTES, ChunkedBody, JsonList};
use metrolith_model::buckets::{Bucket, buckets, clipped};
use metrolith_model::number::{format_f, format_json};
use metrolith_model::{Histogram, Labels, prefetch};
use metrolith_promql::exec::column::Sample;
use metrolith_promql::exec::result::{InstantSample, QueryValue, RangeSeries};

/// The length of a float sample with all its digits.
const USUAL_SAMPLE_BYTES: usize = 36;

/// Writing so many label sets takes longer than a read from memory.
const PREFETCH_DISTANCE: usize = 4;

/// Encodes `{"resultType":…,"result":…}`, with optional `"stats":…`.
pub struct QueryData {
    result_type: Option<&'static str>,
    result: ResultEncoder,
    /// JSON that follows the result.
    tail: String,
}

enum ResultEncoder {
    Scalar(String),
    Vector(JsonList<Prefetching<InstantSample>>),
    Matrix(Matrix),
}

/// Encodes the `data` of a query response at once.
pub fn query_data(value: QueryValue) -> Vec<u8> {
    let (mut data, mut all, mut chunk) = (QueryData::new(value, None), Vec::new(), Vec::new());
    loop {
        let has_more = data.fill(&mut chunk);
        all.append(&mut chunk);
        if !has_more {
            return all;
        }
    }
}

impl QueryData {
    /// `stats` is already encoded as JSON.
    pub fn new(value: QueryValue, stats: Option<String>) -> Self {
        let (result_type, result) = match value {
            QueryValue::Scalar(t, v) => {
                // Scalars never use an exponent, unlike samples.
                ("scalar", ResultEncoder::Scalar(encode_timestamped(t, |out| drop(write!(out, "\"{}\"", format_f(v))))))
            }
            QueryValue::String(t, text) => (
                "string",
                ResultEncoder::Scalar(encode_timestamped(t, |out| push_string(out, &String::from_utf8_lossy(&text)))),
            ),
            QueryValue::Vector(samples) => {
                let samples = Prefetching::new(samples, |sample| &sample.labels);
                ("vector", ResultEncoder::Vector(JsonList::new(samples, push_instant)))
            }
            QueryValue::Matrix(series) => ("matrix", ResultEncoder::Matrix(Matrix::new(series))),
        };
        let tail = stats.map_or_else(|| "}".to_owned(), |stats| format!(",\"stats\":{stats}}}"));
        Self { result_type: Some(result_type), result, tail }
    }

    /// Adds the field `explain`, which is already encoded as JSON.
    pub fn with_explanation(mut self, explanation: Option<String>) -> Self {
        if let Some(explanation) = explanation {
            self.tail.insert_str(0, &format!(",\"explain\":{explanation}"));
        }
        self
    }
}

impl ChunkedBody for QueryData {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        if let Some(kind) = self.result_type.take() {
            let _ = write!(out, "{{\"resultType\":\"{kind}\",\"result\":");
        }
        let has_more = match &mut self.result {
            ResultEncoder::Scalar(text) => text.fill(out),
            ResultEncoder::Vector(list) => list.fill(out),
            ResultEncoder::Matrix(matrix) => matrix.fill(out),
        };
        has_more || self.tail.fill(out)
    }
}

/// Yields sorted items, whose labels lie all over memory, and requests those of later items meanwhile.
pub struct Prefetching<T> {
    items: std::vec::IntoIter<T>,
    labels: fn(&T) -> &Labels,
}

impl<T> Prefetching<T> {
    pub fn new(items: Vec<T>, labels: fn(&T) -> &Labels) -> Self {
        Self { items: items.into_iter(), labels }
    }
}

impl<T> Iterator for Prefetching<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        if let Some(later) = self.items.as_slice().get(PREFETCH_DISTANCE) {
            prefetch((self.labels)(later).canonical());
        }
        self.items.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.items.size_hint()
    }
}

impl<T> ExactSizeIterator for Prefetching<T> {}

/// Encodes a matrix. Chunks may end between samples, because a single series can be very large.
struct Matrix {
    rest: std::vec::IntoIter<RangeSeries>,
    has_started: bool,
    current: Option<SeriesEncoder>,
}

/// A partly written series. `floats` and `histograms` count the samples written so far.
struct SeriesEncoder {
    series: RangeSeries,
    floats: usize,
    histograms: usize,
}

impl Matrix {
    fn new(series: Vec<RangeSeries>) -> Self {
        Self { rest: series.into_iter(), has_started: false, current: None }
    }
}

impl ChunkedBody for Matrix {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            if let Some(open) = &mut self.current {
                if open.write(out) {
                    return true;
                }
                self.current = None;
                continue;
            }
            let Some(series) = self.rest.next() else {
                out.extend_from_slice(if self.has_started { b"]" } else { b"[]" });
                return false;
            };
            out.extend_from_slice(if self.has_started { b",{\"metric\":" } else { b"[{\"metric\":" });
            self.has_started = true;
            push_labels(out, &series.labels);
            self.current = Some(SeriesEncoder { series, floats: 0, histograms: 0 });
        }
        true
    }
}

impl SeriesEncoder {
    /// Appends samples; returns `true` if the chunk fills up before the series ends.
    fn write(&mut self, out: &mut Vec<u8>) -> bool {
        let Self { series, floats, histograms } = self;
        let mut times = Times::default();
        write_samples(out, "values", &series.floats, floats, |out, (t, v)| push_float(out, &mut times, *t, *v))
            || write_samples(out, "histograms", &series.histograms, histograms, |out, (t, h)| {
                push_histogram(out, *t, h)
            })
            || {
                out.push(b'}');
                false
            }
    }
}

fn write_samples<T>(
    out: &mut Vec<u8>,
    key: &str,
    samples: &[T],
    next: &mut usize,
    mut write: impl FnMut(&mut Vec<u8>, &T),
) -> bool {
    while let Some(sample) = samples.get(*next) {
        if out.len() >= BODY_CHUNK_BYTES {
            return true;
        }
        if *next == 0 {
            out.reserve(BODY_CHUNK_BYTES.min(USUAL_SAMPLE_BYTES * samples.len()));
            let _ = write!(out, ",\"{key}\":[");
        } else {
            out.push(b',');
        }
        write(out, sample);
        *next += 1;
        if *next == samples.len() {
            out.push(b']');
        }
    }
    false
}

fn push_instant(out: &mut Vec<u8>, sample: InstantSample) {
    out.extend_from_slice(b"{\"metric\":");
    push_labels(out, &sample.labels);
    match &sample.sample {
        Sample::Float(v) => {
            out.extend_from_slice(b",\"value\":");
            push_float(out, &mut Times::default(), sample.t, *v);
        }
        Sample::Histogram(h) => {
            out.extend_from_slice(b",\"histogram\":");
            push_histogram(out, sample.t, h);
        }
    }
    out.push(b'}');
}

#[inline]
fn push_float(out: &mut Vec<u8>, times: &mut Times, t: i64, v: f64) {
    out.push(b'[');
    times.push(out, t);
    out.extend_from_slice(b",\"");
    push_number(out, v);
    out.extend_from_slice(b"\"]");
}

fn push_histogram(out: &mut Vec<u8>, t: i64, h: &Histogram) {
    out.push(b'[');
    push_time(out, t);
    for (key, v) in [(r#",{"count":""#, h.count), (r#"","sum":""#, h.sum)] {
        out.extend_from_slice(key.as_bytes());
        push_number(out, v);
    }
    out.push(b'"');
    let mut separator = ",\"buckets\":[";
    // Prometheus omits the zero bucket unless its count is positive, but keeps other buckets with a negative count.
    let is_zero_bucket = |b: &Bucket| !h.is_custom() && b.lower_inclusive && b.upper_inclusive;
    for b in buckets(h).iter().filter(|b| b.count != 0.0 && (b.count > 0.0 || !is_zero_bucket(b))) {
        let b = clipped(h, *b);
        let boundary_rule = match (b.lower_inclusive, b.upper_inclusive) {
            (false, true) => 0,
            (true, false) => 1,
            (false, false) => 2,
            (true, true) => 3,
        };
        out.extend_from_slice(separator.as_bytes());
        out.extend_from_slice(&[b'[', b'0' + boundary_rule]);
        for v in [b.lower, b.upper, b.count] {
            out.extend_from_slice(b",\"");
            push_number(out, v);
            out.push(b'"');
        }
        out.push(b']');
        separator = ",";
    }
    out.extend_from_slice(if separator == "," { b"]}]" } else { b"}]" });
}

/// Encodes `[time,value]`.
fn encode_timestamped(t: i64, value: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = vec![b'['];
    push_time(&mut out, t);
    out.push(b',');
    value(&mut out);
    out.push(b']');
    String::from_utf8_lossy(&out).into_owned()
}

/// Appends a sample value. Most are integers, which skip the search for the shortest representation.
pub fn push_number(out: &mut Vec<u8>, v: f64) {
    const MAX_EXACT_INTEGER: f64 = (1u64 << 53) as f64;
    let whole = v as i64;
    if whole as f64 == v && v.abs() < MAX_EXACT_INTEGER && (whole != 0 || v.is_sign_positive()) {
        out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    } else if (1e-5..1e15).contains(&v.abs()) {
        // Outside this range, zmij and Go choose different notations.
        out.extend_from_slice(zmij::Buffer::new().format_finite(v).as_bytes());
    } else {
        out.extend_from_slice(format_json(v).as_bytes());
    }
}

/// Appends a time in seconds, omitting a zero fraction.
pub fn push_time(out: &mut Vec<u8>, ms: i64) {
    Times::default().push(out, ms);
}

/// Writes the times of a series. Their leading digits change only every 10,000 seconds.
#[derive(Default)]
struct Times {
    lead: u64,
    /// The digits of `lead`; none for 0.
    digits: [u8; 16],
    len: usize,
}

impl Times {
    #[inline]
    fn push(&mut self, out: &mut Vec<u8>, ms: i64) {
        if ms < 0 {
            out.push(b'-');
        }
        let (lead, rest) = (ms.unsigned_abs() / 10_000_000, (ms.unsigned_abs() % 10_000_000) as u32);
        let (seconds, fraction) = (rest / 1000, rest % 1000);
        let digit = |n: u32| b'0' + (n % 10) as u8;
        if lead == 0 {
            out.extend_from_slice(itoa::Buffer::new().format(seconds).as_bytes());
        } else {
            if lead != self.lead {
                self.set_lead(lead);
            }
            push_prefix(out, &self.digits, self.len);
            out.extend_from_slice(&[seconds / 1000, seconds / 100, seconds / 10, seconds].map(digit));
        }
        if fraction != 0 {
            let text = [b'.', digit(fraction / 100), digit(fraction / 10), digit(fraction)];
            push_prefix(out, &text, 4 - usize::from(fraction % 10 == 0) - usize::from(fraction % 100 == 0));
        }
    }

    fn set_lead(&mut self, lead: u64) {
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(lead).as_bytes();
        self.digits[..digits.len()].copy_from_slice(digits);
        (self.lead, self.len) = (lead, digits.len());
    }
}

/// Appends `text[..len]`. A copy of a fixed size takes one instruction, and one of any size a call.
#[inline(always)]
fn push_prefix<const N: usize>(out: &mut Vec<u8>, text: &[u8; N], len: usize) {
    let end = out.len() + len;
    out.extend_from_slice(text);
    out.truncate(end);
}

/// Appends a label set as an object. Unlike `reply::html_safe`, this does not escape HTML characters.
pub fn push_labels(out: &mut Vec<u8>, labels: &Labels) {
    // Hardly any label needs an escape, and one check of the whole object is faster than one of each text.
    let start = out.len();
    let texts = push_object(out, labels, |out, text| {
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        out.push(b'"');
    });
    if count_escaped(&out[start..]) != 2 * texts {
        out.truncate(start);
        push_object(out, labels, push_string);
    }
}

/// Returns the number of names and values.
fn push_object(out: &mut Vec<u8>, labels: &Labels, push_text: impl Fn(&mut Vec<u8>, &str)) -> usize {
    let mut texts = 0;
    out.push(b'{');
    for (name, value) in labels.iter() {
        if texts > 0 {
            out.push(b',');
        }
        push_text(out, name);
        out.push(b':');
        push_text(out, value);
        texts += 2;
    }
    out.push(b'}');
    texts
}

/// Counts the quotes, backslashes and control characters, which a JSON string has to escape.
pub fn count_escaped(bytes: &[u8]) -> usize {
    // A sum of bytes compiles to vector instructions.
    let count = |part: &[u8]| {
        part.iter().fold(0u8, |sum, b| sum.wrapping_add(u8::from((*b < b' ') | (*b == b'"') | (*b == b'\\'))))
    };
    bytes.chunks(224).map(|part| usize::from(count(part))).sum()
}

fn push_string(out: &mut Vec<u8>, text: &str) {
    // Writing a string to a Vec cannot fail.
    let _ = serde_json::to_writer(out, text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::Span;
    use proptest::prelude::*;
    use std::sync::Arc;

    fn json(value: QueryValue) -> String {
        let (mut data, mut out, mut has_more) = (QueryData::new(value, None), Vec::new(), true);
        while has_more {
            let mut chunk = Vec::new();
            has_more = data.fill(&mut chunk);
            out.extend(chunk);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn times_have_no_trailing_zeros() {
        for (ms, text) in [(0, "0"), (1, "0.001"), (1_020, "1.02"), (-300, "-0.3"), (-2_405, "-2.405"), (7_000, "7")] {
            let mut out = Vec::new();
            push_time(&mut out, ms);
            assert_eq!(String::from_utf8(out).unwrap(), text);
        }
    }

    proptest! {
        #[test]
        fn a_time_does_not_depend_on_those_before(times in prop::collection::vec((any::<i64>(), 0..64u32), 1..9)) {
            let mut writer = Times::default();
            for ms in times.into_iter().flat_map(|(ms, shift)| [ms >> shift, (ms >> shift).saturating_add(4_000_000)]) {
                let mut out = Vec::new();
                writer.push(&mut out, ms);
                let (sign, size) = (if ms < 0 { "-" } else { "" }, ms.unsigned_abs());
                let padded = format!("{sign}{}.{:03}", size / 1000, size % 1000);
                prop_assert_eq!(str::from_utf8(&out).unwrap(), padded.trim_end_matches('0').trim_end_matches('.'));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        /// Short binary fractions include the floats that lie midway between two shortest decimals.
        #[test]
        fn numbers_have_the_digits_that_go_writes(mantissa in any::<i64>(), shift in 0..64, exponent in -80..12) {
            let (v, mut out) = ((mantissa >> shift) as f64 * 2f64.powi(exponent), Vec::new());
            push_number(&mut out, v);
            prop_assert_eq!(String::from_utf8(out).unwrap(), format_json(v));
        }
    }

    proptest! {
        #[test]
        fn labels_are_escaped_as_by_serde(
            pairs in prop::collection::btree_map("[a\"é]{1,3}", "x{1,300}|[x\"\\\\\n\u{1f}]|\"{250,260}", 0..4),
        ) {
            let mut out = b"\"".to_vec();
            push_labels(&mut out, &Labels::from_pairs(&pairs));
            prop_assert_eq!(&out[1..], serde_json::to_vec(&pairs).unwrap());
        }
    }

    #[test]
    fn vector_encoding_matches_prometheus() {
        let labels = Labels::from_pairs([("__name__", "up"), ("a", "<\"x\">")]);
        let value = QueryValue::Vector(vec![InstantSample { labels, t: 1_500, sample: Sample::Float(1e21) }]);
        assert_eq!(
            json(value),
            r#"{"resultType":"vector","result":[{"metric":{"__name__":"up","a":"<\"x\">"},"value":[1.5,"1e+21"]}]}"#
        );
        assert_eq!(json(QueryValue::Vector(vec![])), r#"{"resultType":"vector","result":[]}"#);
        assert_eq!(json(QueryValue::Matrix(vec![])), r#"{"resultType":"matrix","result":[]}"#);
    }

    #[test]
    fn a_series_with_floats_and_histograms_has_both() {
        let h = Histogram {
            count: 3.0,
            sum: 2.5,
            positive_spans: vec![Span { offset: 0, length: 2 }],
            positive: vec![3.0, 0.0],
            ..Histogram::default()
        };
        let labels = Labels::from_pairs([("a", "1")]);
        let series =
            RangeSeries { labels, floats: vec![(0, 0.5), (1000, -0.0)], histograms: vec![(2000, Arc::new(h))] };
        assert_eq!(
            json(QueryValue::Matrix(vec![series, RangeSeries::default()])),
            r#"{"resultType":"matrix","result":[{"metric":{"a":"1"},"values":[[0,"0.5"],[1,"-0"]],"histograms":[[2,{"count":"3","sum":"2.5","buckets":[[0,"0.5","1","3"]]}]]},{"metric":{}}]}"#
        );
    }

    /// `g - 3*g` has only negative bucket counts (see `allFloatBucketIterator` in Prometheus' `histogram` package).
    #[test]
    fn buckets_end_at_the_zero_threshold() {
        let (spans, counts) = (vec![metrolith_model::Span { offset: 0, length: 1 }], vec![10.0]);
        let h = Histogram {
            zero_threshold: 0.75,
            positive_spans: spans.clone(),
            positive: counts.clone(),
            negative_spans: spans,
            negative: counts,
            ..Histogram::default()
        };
        let mut out = Vec::new();
        push_histogram(&mut out, 0, &h);
        let expected = r#"[0,{"count":"0","sum":"0","buckets":[[1,"-1","-0.75","10"],[0,"0.75","1","10"]]}]"#;
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_zero_bucket_with_a_negative_count_is_omitted() {
        let spans = vec![Span { offset: 0, length: 1 }];
        let h = |zero_count: f64| Histogram {
            zero_threshold: 0.5,
            zero_count,
            positive_spans: spans.clone(),
            positive: vec![-2.0],
            ..Histogram::default()
        };
        let text = |h: &Histogram| {
            let mut out = Vec::new();
            push_histogram(&mut out, 0, h);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(text(&h(-4.0)), r#"[0,{"count":"0","sum":"0","buckets":[[0,"0.5","1","-2"]]}]"#);
        assert!(text(&h(4.0)).contains(r#"[[3,"-0.5","0.5","4"],[0,"#));
    }

    #[test]
    fn a_matrix_is_chunked_between_samples() {
        let series = |name: &str, n: i64| RangeSeries {
            labels: Labels::from_pairs([("a", name)]),
            floats: (0..n).map(|i| (i * 1000, i as f64)).collect(),
            histograms: Vec::new(),
        };
        let value = QueryValue::Matrix(vec![series("x", 20_000), series("y", 1), series("z", 9_000)]);
        let mut data = QueryData::new(value.clone(), Some("{}".into()));
        let (mut out, mut chunks, mut has_more) = (Vec::new(), 0, true);
        while has_more {
            let mut chunk = Vec::new();
            has_more = data.fill(&mut chunk);
            assert!(chunk.len() < BODY_CHUNK_BYTES + 64);
            chunks += 1;
            out.extend(chunk);
        }
        assert!(chunks > 5);
        let parsed: serde_json::Value = serde_json::from_slice(&out).unwrap();
        let rows = parsed["result"].as_array().unwrap();
        let lengths: Vec<_> = rows.iter().map(|r| r["values"].as_array().unwrap().len()).collect();
        assert_eq!((lengths, rows[2]["values"][8_999][1].as_str()), (vec![20_000, 1, 9_000], Some("8999")));
        assert!(parsed["stats"].is_object());
    }

    #[test]
    fn times_have_up_to_three_decimals() {
        let text = |ms| {
            let mut out = Vec::new();
            push_time(&mut out, ms);
            String::from_utf8(out).unwrap()
        };
        let cases = [(0, "0"), (1, "0.001"), (-1, "-0.001"), (-1500, "-1.5"), (1_700_000_000_120, "1700000000.12")];
        for (ms, expected) in cases {
            assert_eq!(text(ms), expected);
        }
    }

    #[test]
    fn the_integer_fast_path_matches_format_json() {
        let all = [0.0, -0.0, 1.0, -17.0, 1e15, 9_007_199_254_740_991.0, 1e20, 1e21, 0.1, f64::NAN, f64::INFINITY];
        for v in all.into_iter().chain([9.3e18, -9.3e18, f64::NEG_INFINITY, 2.5e-7]) {
            let mut out = Vec::new();
            push_number(&mut out, v);
            assert_eq!(String::from_utf8(out).unwrap(), format_json(v));
        }
    }

    #[test]
    fn scalars_are_plain_decimals() {
        assert_eq!(
            json(QueryValue::Scalar(0, 1e21)),
            r#"{"resultType":"scalar","result":[0,"1000000000000000000000"]}"#
        );
        assert_eq!(json(QueryValue::Scalar(0, f64::NAN)), r#"{"resultType":"scalar","result":[0,"NaN"]}"#);
    }
}
