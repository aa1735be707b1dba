//! Federation: the newest samples as text or protobuf, for a Prometheus server to scrape.
//!
//! *Invariants:* metrics are sorted by name, and each family is contiguous. Native histograms with exponential buckets
//! are omitted from the text format. Those with custom buckets are written as classic histograms in both formats.
//!
//! *Not here:* finding the samples (`query::lookups::newest`), the node's own metrics (`api::http::status::health`).
//!
//! Source: Prometheus `web/federate.go`, text format 0.0.4.

mod names;
mod protobuf;

use std::borrow::Cow;

use self::names::{escape_legacy, exposed_labels};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::text::parse_in_turn;
use super::{external_labels, labels};
use crate::http::app::App;
use crate::http::body::{BODY_CHUNK_BYTES, ChunkedBody, response_of};
use crate::http::params::Params;
use crate::http::reply::read_error;
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenants;
use metrolith_model::Histogram;
use metrolith_model::buckets::buckets;
use metrolith_model::labels::{is_legacy_label_name, is_legacy_metric_name};
use metrolith_model::number::format_g;
use metrolith_promql::exec::column::Sample;
use metrolith_query::json::{count_escaped, push_number};
use metrolith_query::{JobOutput, NewestSample, QueryJob, QueryKind};

/// `Accept` parameter of clients that support quoted UTF-8 names.
const ALLOW_UTF8: &str = "escaping=allow-utf-8";
/// Protobuf message type of a metric family.
const METRIC_FAMILY_PROTO: &str = "io.prometheus.client.MetricFamily";

/// `GET /federate`.
pub(in crate::http) async fn federate(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenants(tenant): Tenants,
    headers: HeaderMap,
    params: Params,
) -> Response {
    let selectors = match parse_in_turn(&app, &tenant, &params, labels::selectors).await {
        Ok(selectors) => selectors,
        Err(e) => return (e.error_type.parts().1, e.message).into_response(),
    };
    let external = match external_labels::of_request(&app, &params) {
        Ok(labels) => labels,
        Err(e) => return (StatusCode::BAD_REQUEST, e.message).into_response(),
    };
    let text = params.all("match[]").collect::<Vec<_>>().join(", ");
    let job = QueryJob { tenant, kind: QueryKind::Federate, text, times: None, reach: Default::default() };
    let accept = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let allow_utf8 = accept.contains(ALLOW_UTF8);
    match app.queries.newest(&reader, job, selectors, app.queries.now_ms(), external).await {
        Err(e) => read_error(&e),
        Ok(JobOutput { value, active }) => {
            let format = FederateFormat::preferred(accept);
            let mut response = match format {
                FederateFormat::Protobuf => response_of(protobuf::FederateProtobuf::new(value, allow_utf8), active),
                FederateFormat::Text => {
                    response_of(FederateText { rest: value.into_iter(), family: None, allow_utf8 }, active)
                }
            };
            let content_type = HeaderValue::from_static(format.content_type(allow_utf8));
            response.headers_mut().insert(header::CONTENT_TYPE, content_type);
            response
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FederateFormat {
    Text,
    Protobuf,
}

impl FederateFormat {
    /// The supported format with the highest weight in `accept`; the first on a tie, and text by default.
    fn preferred(accept: &str) -> Self {
        let (mut best, mut best_weight) = (Self::Text, 0.0);
        for range in accept.split(',') {
            let mut parts = range.split(';').map(str::trim);
            let kind = parts.next().unwrap_or_default();
            let parameter = |name: &str| parts.clone().find_map(|p| p.strip_prefix(name)?.strip_prefix('='));
            let format = match (kind, parameter("proto"), parameter("encoding")) {
                ("text/plain", ..) => Self::Text,
                ("application/vnd.google.protobuf", Some(METRIC_FAMILY_PROTO), Some("delimited")) => Self::Protobuf,
                _ => continue,
            };
            let weight = parameter("q").map_or(1.0, |q| q.parse().unwrap_or(0.0));
            if weight > best_weight {
                (best, best_weight) = (format, weight);
            }
        }
        best
    }

    fn content_type(self, allow_utf8: bool) -> &'static str {
        match (self, allow_utf8) {
            (Self::Text, false) => "text/plain; version=0.0.4; charset=utf-8",
            (Self::Text, true) => "text/plain; version=0.0.4; charset=utf-8; escaping=allow-utf-8",
            (Self::Protobuf, false) => {
                "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
            }
            (Self::Protobuf, true) => {
                "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited; \
                 escaping=allow-utf-8"
            }
        }
    }
}

/// Incremental encoder for the text format.
struct FederateText {
    rest: std::vec::IntoIter<NewestSample>,
    /// Name of the previous family, and whether it is a histogram.
    family: Option<(String, bool)>,
    allow_utf8: bool,
}

impl ChunkedBody for FederateText {
    fn fill(&mut self, out: &mut Vec<u8>) -> bool {
        while out.len() < BODY_CHUNK_BYTES {
            let Some(newest) = self.rest.next() else { return false };
            self.write(out, &newest);
        }
        true
    }
}

impl FederateText {
    fn write(&mut self, out: &mut Vec<u8>, newest: &NewestSample) {
        let name = newest.labels.metric();
        let histogram = match &newest.sample {
            Sample::Histogram(h) if h.is_custom() => Some(h),
            Sample::Histogram(_) => return,
            Sample::Float(_) => None,
        };
        if name.is_empty() {
            return;
        }
        if self.family.as_ref().is_none_or(|(n, h)| *n != name || *h != histogram.is_some()) {
            out.extend_from_slice(b"# TYPE ");
            self.write_metric_name(out, name, "");
            out.extend_from_slice(if histogram.is_some() { b" histogram\n" } else { b" untyped\n" });
            self.family = Some((name.to_owned(), histogram.is_some()));
        }
        match (&newest.sample, histogram) {
            (_, Some(h)) => self.write_histogram(out, newest, h),
            (Sample::Float(v), None) => self.write_sample(out, newest, "", None, *v),
            _ => {}
        }
    }

    /// Writes cumulative buckets, sum and count.
    fn write_histogram(&self, out: &mut Vec<u8>, newest: &NewestSample, h: &Histogram) {
        let populated = buckets(h);
        let mut populated = populated.iter().peekable();
        let mut cumulative = 0.0;
        for bound in &h.custom_values {
            while let Some(bucket) = populated.next_if(|b| b.upper <= *bound) {
                cumulative += bucket.count;
            }
            self.write_sample(out, newest, "_bucket", Some(&format_g(*bound)), cumulative);
        }
        self.write_sample(out, newest, "_bucket", Some("+Inf"), h.count);
        self.write_sample(out, newest, "_sum", None, h.sum);
        self.write_sample(out, newest, "_count", None, h.count);
    }

    fn write_sample(&self, out: &mut Vec<u8>, newest: &NewestSample, suffix: &str, le: Option<&str>, v: f64) {
        // Hardly any label needs an escape, and one check of the whole line is faster than one of each value.
        let start = out.len();
        let values = self.write_series(out, newest, (suffix, le), |out, text| out.extend_from_slice(text.as_bytes()));
        if count_escaped(&out[start..]) != 2 * values {
            out.truncate(start);
            self.write_series(out, newest, (suffix, le), push_escaped);
        }
        out.push(b' ');
        push_value(out, v);
        out.push(b' ');
        out.extend_from_slice(itoa::Buffer::new().format(newest.t).as_bytes());
        out.push(b'\n');
    }

    /// Writes the name and the labels. Returns the number of label values.
    fn write_series(
        &self,
        out: &mut Vec<u8>,
        NewestSample { labels, .. }: &NewestSample,
        (suffix, le): (&str, Option<&str>),
        push_text: impl Fn(&mut Vec<u8>, &str),
    ) -> usize {
        let (metric, mut values) = (labels.metric(), 0);
        let is_quoted = self.allow_utf8 && !is_legacy_metric_name(metric);
        if is_quoted {
            out.push(b'{');
        }
        self.write_metric_name(out, metric, suffix);
        // There is always at least `instance`.
        for (name, value) in exposed_labels(labels).chain(le.map(|le| ("le", le))) {
            out.push(if is_quoted || values > 0 { b',' } else { b'{' });
            self.write_name(out, name, is_legacy_label_name(name));
            out.extend_from_slice(b"=\"");
            push_text(out, value);
            out.push(b'"');
            values += 1;
        }
        out.push(b'}');
        values
    }

    fn write_metric_name(&self, out: &mut Vec<u8>, name: &str, suffix: &str) {
        let whole = if suffix.is_empty() { Cow::Borrowed(name) } else { Cow::Owned(format!("{name}{suffix}")) };
        self.write_name(out, &whole, is_legacy_metric_name(name));
    }

    /// Writes a name. A non-legacy name is quoted if the client supports UTF-8, and escaped with `_` otherwise.
    fn write_name(&self, out: &mut Vec<u8>, name: &str, is_legacy: bool) {
        if is_legacy {
            out.extend_from_slice(name.as_bytes());
        } else if self.allow_utf8 {
            out.push(b'"');
            push_escaped(out, name);
            out.push(b'"');
        } else {
            out.extend_from_slice(escape_legacy(name).as_bytes());
        }
    }
}

/// Appends `format_g(v)`. The usual magnitudes take their digits from the faster writer of JSON.
fn push_value(out: &mut Vec<u8>, v: f64) {
    if v == 0.0 || (1e-4..1e6).contains(&v) {
        return push_number(out, v);
    }
    if !(1e6..1e15).contains(&v) {
        return out.extend_from_slice(format_g(v).as_bytes());
    }
    let start = out.len();
    push_number(out, v);
    let point = out[start..].iter().position(|b| *b == b'.');
    let exponent = point.unwrap_or(out.len() - start) as u8 - 1;
    if let Some(at) = point {
        out.remove(start + at);
    }
    while out.pop_if(|b| *b == b'0').is_some() {}
    if out.len() > start + 1 {
        out.insert(start + 1, b'.');
    }
    out.extend_from_slice(&[b'e', b'+', b'0' + exponent / 10, b'0' + exponent % 10]);
}

fn push_escaped(out: &mut Vec<u8>, text: &str) {
    for b in text.bytes() {
        match b {
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'"' => out.extend_from_slice(b"\\\""),
            b'\n' => out.extend_from_slice(b"\\n"),
            b => out.push(b),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use metrolith_model::Labels;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        #[test]
        fn values_have_the_digits_that_go_writes(mantissa in any::<i64>(), shift in 0..64, power in -8..8, bits in 0..30) {
            for v in [(mantissa >> shift) as f64 * 10f64.powi(power), (mantissa >> shift) as f64 / 2f64.powi(bits)] {
                let mut out = b"0".to_vec();
                push_value(&mut out, v);
                prop_assert_eq!(str::from_utf8(&out[1..]).unwrap(), format_g(v));
            }
        }
    }

    #[test]
    fn names_and_values_are_escaped() {
        for (metric, value, allow_utf8, expected) in [
            ("m", "a\tb", false, "m{a=\"a\tb\",instance=\"\"} 1e+06 -7\n"),
            ("m.x", "\"\n\\", false, concat!(r#"m_x{a="\"\n\\",instance=""} 1e+06 -7"#, "\n")),
            ("m.x", "\"", true, concat!(r#"{"m.x",a="\"",instance=""} 1e+06 -7"#, "\n")),
        ] {
            let labels = Labels::from_pairs([("__name__", metric), ("a", value)]);
            let (newest, mut out) = (NewestSample { labels, t: -7, sample: Sample::Float(1e6) }, Vec::new());
            let text = FederateText { rest: Vec::new().into_iter(), family: None, allow_utf8 };
            text.write_sample(&mut out, &newest, "", None, 1e6);
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }

    #[test]
    fn legacy_names_are_escaped_as_in_prometheus() {
        assert_eq!(["a.b1", "1a", "é:_"].map(escape_legacy), ["a_b1", "_a", "_:_"]);
    }

    #[test]
    fn accept_selects_the_format() {
        let protobuf_type =
            "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited";
        for (accept, expected) in [
            (String::new(), FederateFormat::Text),
            ("*/*".into(), FederateFormat::Text),
            (protobuf_type.to_owned(), FederateFormat::Protobuf),
            (
                format!("{protobuf_type};q=0.6,application/openmetrics-text;version=1.0.0;q=0.9,*/*;q=0.1"),
                FederateFormat::Protobuf,
            ),
            (format!("text/plain;version=0.0.4;q=0.5, {protobuf_type};q=0.4"), FederateFormat::Text),
            (format!("text/plain;q=0.5,{}", protobuf_type.replace(";", " ; ")), FederateFormat::Protobuf),
            (protobuf_type.replace("delimited", "text"), FederateFormat::Text),
            (format!("{protobuf_type};q=0"), FederateFormat::Text),
        ] {
            assert_eq!(FederateFormat::preferred(&accept), expected, "{accept}");
        }
    }
}
