//! Parses query responses of the Prometheus API.
//!
//! *Invariants:* values stay as the text the server sent, so printing them loses no precision.

use anyhow::{Context, bail};
use serde::Deserialize;
use serde_json::Value;

use crate::cli::columns::printable;

/// The contents of a successful response.
#[derive(Debug)]
pub(super) struct SuccessResponse {
    pub data: Value,
    pub warnings: Vec<String>,
    pub infos: Vec<String>,
}

/// One sample: seconds and the value as text (a histogram as `count=… sum=…`).
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TextPoint {
    pub seconds: f64,
    pub value: String,
}

/// One series of a result. Labels are sorted, with the metric name first.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TextSeries {
    pub labels: Vec<(String, String)>,
    pub points: Vec<TextPoint>,
}

#[derive(Debug, PartialEq)]
pub(super) struct ParsedResult {
    /// Each series has one point, or several if `ranged`.
    pub series: Vec<TextSeries>,
    /// Whether the result is a matrix.
    pub ranged: bool,
}

#[derive(Deserialize)]
struct ResponseEnvelope {
    status: String,
    #[serde(default)]
    data: Value,
    #[serde(default, rename = "errorType")]
    error_type: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    warnings: Vec<String>,
    #[serde(default)]
    infos: Vec<String>,
}

/// Parses the response envelope. A server error is returned with the server's message.
pub(super) fn parse(body: &[u8]) -> anyhow::Result<SuccessResponse> {
    let envelope: ResponseEnvelope =
        serde_json::from_slice(body).context("the response is not in the Prometheus API format")?;
    if envelope.status != "success" {
        bail!("the server refused ({}): {}", envelope.error_type, envelope.error);
    }
    Ok(SuccessResponse { data: envelope.data, warnings: envelope.warnings, infos: envelope.infos })
}

#[derive(Deserialize)]
struct JsonSeries {
    #[serde(default)]
    metric: serde_json::Map<String, Value>,
    value: Option<(f64, String)>,
    #[serde(default)]
    values: Vec<(f64, String)>,
    histogram: Option<(f64, JsonHistogram)>,
    #[serde(default)]
    histograms: Vec<(f64, JsonHistogram)>,
}

#[derive(Deserialize)]
struct JsonHistogram {
    count: String,
    sum: String,
}

impl ParsedResult {
    /// Reads the `data` of `query` or `query_range`.
    pub(super) fn from_data(data: &Value) -> anyhow::Result<Self> {
        let result = data.get("result").cloned().unwrap_or_default();
        match data.get("resultType").and_then(Value::as_str) {
            Some(kind @ ("vector" | "matrix")) => {
                let rows: Vec<JsonSeries> =
                    serde_json::from_value(result).with_context(|| format!("reading the {kind}"))?;
                Ok(Self { series: rows.into_iter().map(TextSeries::from_row).collect(), ranged: kind == "matrix" })
            }
            Some(kind @ ("scalar" | "string")) => {
                let (seconds, value) = serde_json::from_value(result).with_context(|| format!("reading the {kind}"))?;
                let points = vec![TextPoint { seconds, value }];
                Ok(Self { series: vec![TextSeries { labels: Vec::new(), points }], ranged: false })
            }
            other => bail!("the server returned the unknown result type {other:?}"),
        }
    }

    /// Names of all labels, the metric's name first, the others sorted.
    pub(super) fn label_names(&self) -> Vec<&str> {
        let mut names: Vec<&str> =
            self.series.iter().flat_map(|s| s.labels.iter().map(|(name, _)| name.as_str())).collect();
        names.sort_unstable_by_key(|name| (*name != "__name__", *name));
        names.dedup();
        names
    }
}

impl TextSeries {
    fn from_row(row: JsonSeries) -> Self {
        let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut labels: Vec<_> = row.metric.into_iter().map(|(name, value)| (name, text(value))).collect();
        labels.sort_by(|a, b| (a.0 != "__name__", &a.0).cmp(&(b.0 != "__name__", &b.0)));
        let floats = row.value.into_iter().chain(row.values);
        let histograms = row.histogram.into_iter().chain(row.histograms);
        let mut points: Vec<TextPoint> = floats
            .map(|(seconds, value)| TextPoint { seconds, value })
            .chain(
                histograms.map(|(seconds, h)| TextPoint { seconds, value: format!("count={} sum={}", h.count, h.sum) }),
            )
            .collect();
        points.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
        Self { labels, points }
    }

    /// Formats the series as `name{a="b"}`, on one line.
    pub(super) fn name(&self) -> String {
        let quoted = |(name, value): &(String, String)| format!("{name}={value:?}");
        let name = match self.labels.split_first() {
            Some(((first, metric), [])) if first == "__name__" => metric.clone(),
            Some(((first, metric), rest)) if first == "__name__" => {
                format!("{metric}{{{}}}", rest.iter().map(quoted).collect::<Vec<_>>().join(", "))
            }
            _ => format!("{{{}}}", self.labels.iter().map(quoted).collect::<Vec<_>>().join(", ")),
        };
        printable(&name).into_owned()
    }
}
