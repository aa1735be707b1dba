//! The HTTP client for the nodes.
//!
//! *Invariants:* a write that never connected is distinguished from one with an unknown outcome.
//!
//! *Not here:* interpreting responses (`check`, `cluster`).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use prost::Message;
use reqwest::Method;
use reqwest::header::{ACCEPT_ENCODING, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use serde_json::Value;

use crate::history::WorkloadShape;

/// Name of the metric that is written.
pub const METRIC: &str = "chaos_sample";
/// The request header that names the tenant.
pub const TENANT_HEADER: &str = "x-scope-orgid";

#[derive(Clone, PartialEq, Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    timeseries: Vec<TimeSeries>,
}

#[derive(Clone, PartialEq, Message)]
struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    timestamp: i64,
}

/// Encodes the remote-write body for one step of a batch.
pub fn body(shape: &WorkloadShape, batch: usize, step: usize) -> Result<Vec<u8>> {
    let t = shape.time(step);
    encode((0..shape.series).map(|series| {
        let labels = [("__name__", METRIC.to_owned()), ("batch", batch.to_string()), ("series", series.to_string())];
        let labels = labels.map(|(name, value)| (name.to_owned(), value)).into();
        LabelledSample { labels, timestamp: t, value: shape.value(batch, series, t) }
    }))
}

/// A sample with the labels of its series.
#[derive(Debug)]
pub struct LabelledSample {
    pub labels: BTreeMap<String, String>,
    pub timestamp: i64,
    pub value: f64,
}

/// Encodes a remote-write body.
pub fn encode(samples: impl IntoIterator<Item = LabelledSample>) -> Result<Vec<u8>> {
    let timeseries = samples.into_iter().map(|LabelledSample { labels, timestamp, value }| TimeSeries {
        labels: labels.into_iter().map(|(name, value)| Label { name, value }).collect(),
        samples: vec![Sample { value, timestamp }],
    });
    let request = WriteRequest { timeseries: timeseries.collect() };
    Ok(snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())?)
}

/// Decodes a remote-write body.
pub fn decode(body: &[u8]) -> Result<Vec<LabelledSample>> {
    let request = WriteRequest::decode(snap::raw::Decoder::new().decompress_vec(body)?.as_slice())?;
    let mut samples = Vec::new();
    for series in request.timeseries {
        let labels: BTreeMap<_, _> = series.labels.into_iter().map(|label| (label.name, label.value)).collect();
        let label = |Sample { value, timestamp }| LabelledSample { labels: labels.clone(), timestamp, value };
        samples.extend(series.samples.into_iter().map(label));
    }
    Ok(samples)
}

/// The timestamps and values of one series of a matrix.
pub fn points(row: &Value) -> Result<Vec<(i64, f64)>> {
    let point = |point: &Value| Some(((point[0].as_f64()? * 1000.0).round() as i64, point[1].as_str()?.parse().ok()?));
    let points: Option<_> = row["values"].as_array().context("no samples")?.iter().map(point).collect();
    points.context("non-numeric sample")
}

#[derive(Debug)]
pub enum AttemptOutcome {
    /// The node returned 2xx.
    Acked,
    /// No connection was made: nothing was sent.
    Unsent,
    /// The outcome is unknown: no response, or a retryable error.
    Unknown(String),
    /// The node rejected the samples permanently.
    Rejected(String),
}

#[derive(Debug, Clone)]
pub struct Api {
    client: reqwest::Client,
}

impl Api {
    /// Creates a client with its own connection pool.
    pub fn new() -> Result<Self> {
        Self::with_headers(HeaderMap::new())
    }

    /// Like [`Self::new`], for another tenant than the default one.
    pub fn for_tenant(tenant: &str) -> Result<Self> {
        Self::with_headers(HeaderMap::from_iter([(TENANT_HEADER.parse()?, tenant.parse()?)]))
    }

    /// Like [`Self::new`], with a `User-Agent`, by which nodes tell senders apart.
    pub fn for_agent(agent: &str) -> Result<Self> {
        Self::with_headers(HeaderMap::from_iter([(USER_AGENT, agent.parse()?)]))
    }

    fn with_headers(mut headers: HeaderMap) -> Result<Self> {
        // Ask for uncompressed responses, which saves the nodes CPU time.
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let client = reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(1));
        let client = client.default_headers(headers).build()?;
        Ok(Self { client })
    }

    /// Sends a remote-write request.
    pub async fn write(&self, url: &str, body: Vec<u8>, timeout: Duration) -> AttemptOutcome {
        let headers = [
            ("content-type", "application/x-protobuf"),
            ("content-encoding", "snappy"),
            ("x-prometheus-remote-write-version", "0.1.0"),
        ];
        let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        self.forward_write(url, HeaderMap::from_iter(headers), body, timeout).await
    }

    /// Sends a remote-write request with the headers of its sender, by which nodes tell senders apart.
    pub async fn forward_write(
        &self,
        url: &str,
        headers: HeaderMap,
        body: Vec<u8>,
        timeout: Duration,
    ) -> AttemptOutcome {
        let request = self.client.post(format!("{url}/api/v1/write")).headers(headers).timeout(timeout).body(body);
        attempt(request).await.err().unwrap_or(AttemptOutcome::Acked)
    }

    /// Sends an OTLP request. A partial success counts as a rejection.
    pub async fn export(&self, url: &str, body: &Value, timeout: Duration) -> AttemptOutcome {
        let request = self.client.post(format!("{url}/otlp/v1/metrics")).header("content-type", "application/json");
        match attempt(request.timeout(timeout).body(body.to_string())).await {
            Ok(text) if text.contains("partialSuccess") => AttemptOutcome::Rejected(text),
            result => result.err().unwrap_or(AttemptOutcome::Acked),
        }
    }

    /// Queries the samples in `range` (batch, first step, last step) and returns the response body.
    pub async fn read(
        &self,
        url: &str,
        shape: &WorkloadShape,
        range: (usize, usize, usize),
        timeout: Duration,
    ) -> Result<Vec<u8>> {
        self.query(url, &selector(shape, range), shape.time(range.2), timeout).await
    }

    /// Counts the samples in `range` (batch, first step, last step) with an aggregation query.
    pub async fn count(
        &self,
        url: &str,
        shape: &WorkloadShape,
        range: (usize, usize, usize),
        timeout: Duration,
    ) -> Result<usize> {
        let query = format!("sum(count_over_time({}))", selector(shape, range));
        let response: Value = serde_json::from_slice(&self.query(url, &query, shape.time(range.2), timeout).await?)?;
        match response["data"]["result"].as_array().map(Vec::as_slice) {
            Some([]) => Ok(0),
            Some([sum]) => Ok(sum["value"][1].as_str().context("no number in the response")?.parse()?),
            _ => bail!("not a sum: {response}"),
        }
    }

    /// Runs an instant query and returns the response body.
    pub async fn query(&self, url: &str, query: &str, t: i64, timeout: Duration) -> Result<Vec<u8>> {
        let time = format!("{}.{:03}", t / 1000, t % 1000);
        let path = format!("{url}/api/v1/query");
        let request = self.client.get(&path).query(&[("query", query), ("time", &time)]).timeout(timeout);
        let response = request.send().await.map_err(|e| anyhow::anyhow!(format_causes(&e)))?;
        if response.status() != 200 {
            bail!("{}: {}", response.status().as_u16(), text(response).await);
        }
        Ok(response.bytes().await.map_err(|e| anyhow::anyhow!(format_causes(&e)))?.to_vec())
    }

    /// Whether a node's `/-/ready` returns 200.
    pub async fn ready(&self, url: &str) -> bool {
        let request = self.client.get(format!("{url}/-/ready")).timeout(Duration::from_secs(1));
        request.send().await.is_ok_and(|response| response.status() == 200)
    }

    /// Fetches the cluster status from a node.
    pub async fn status(&self, url: &str) -> Result<Value> {
        let request = self.client.get(format!("{url}/api/v1/cluster")).timeout(Duration::from_secs(5));
        let response = request.send().await.map_err(|e| anyhow::anyhow!(format_causes(&e)))?;
        let mut value: Value = serde_json::from_slice(&response.bytes().await?).context("status of the cluster")?;
        Ok(value["data"].take())
    }

    /// Calls an endpoint under `/api/v1` and returns the `data` of its response.
    pub async fn get(&self, url: &str, path: &str, query: &[(&str, &str)], timeout: Duration) -> Result<Value> {
        let response =
            send(self.client.get(format!("{url}/api/v1/{path}")).query(query).timeout(timeout), path).await?;
        let mut value: Value = serde_json::from_slice(&response.bytes().await?).context(path.to_owned())?;
        Ok(value["data"].take())
    }

    /// Creates or replaces a rule group.
    pub async fn set_rule_group(&self, url: &str, group: &Value, timeout: Duration) -> Result<()> {
        let request = self.client.post(format!("{url}/prometheus/config/v1/rules/chaos")).timeout(timeout);
        // JSON is valid YAML.
        send(request.header("Content-Type", "application/yaml").body(group.to_string()), "rules").await.map(drop)
    }

    /// Calls an Alertmanager's endpoint under `/api/v2`. An empty response is null.
    pub async fn call_v2(&self, method: Method, url: &str, path: &str, body: Option<Value>) -> Result<Value> {
        let mut request = self.client.request(method, format!("{url}/api/v2/{path}")).timeout(Duration::from_secs(10));
        if let Some(body) = body {
            request = request.header("Content-Type", "application/json").body(body.to_string());
        }
        let body = send(request, path).await?.bytes().await?;
        if body.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(&body).context(path.to_owned()) }
    }

    /// A node's own metrics, as text.
    pub async fn metrics(&self, url: &str) -> Result<String> {
        let request = self.client.get(format!("{url}/metrics")).timeout(Duration::from_secs(5));
        Ok(request.send().await.map_err(|e| anyhow::anyhow!(format_causes(&e)))?.text().await?)
    }

    /// The value of one of a node's own metrics, which must have no labels.
    pub async fn metric(&self, url: &str, name: &str) -> Result<f64> {
        let page = self.metrics(url).await?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no {name} in the metrics"))?.parse()?)
    }

    /// Imports lines of Prometheus' text format.
    pub async fn import(&self, url: &str, lines: String, timeout: Duration) -> Result<()> {
        let request = self.client.post(format!("{url}/api/v1/import/prometheus")).timeout(timeout).body(lines);
        send(request, "import").await.map(drop)
    }

    /// Posts to an endpoint under `/api/v1/admin`.
    pub async fn admin(&self, url: &str, path: &str, form: &[(&str, &str)], timeout: Duration) -> Result<()> {
        let request = self.client.post(format!("{url}/api/v1/admin/{path}")).timeout(timeout).form(form);
        send(request, path).await.map(drop)
    }
}

/// Sends a write, and returns the text of its acknowledgement.
async fn attempt(request: reqwest::RequestBuilder) -> Result<String, AttemptOutcome> {
    let response = match request.send().await {
        Ok(response) => response,
        Err(e) if e.is_connect() => return Err(AttemptOutcome::Unsent),
        Err(e) => return Err(AttemptOutcome::Unknown(format_causes(&e))),
    };
    let (status, text) = (response.status().as_u16(), text(response).await);
    match status {
        200..=299 => Ok(text),
        400..=499 if status != 429 => Err(AttemptOutcome::Rejected(format!("{status}: {text}"))),
        _ => Err(AttemptOutcome::Unknown(format!("{status}: {text}"))),
    }
}

/// Sends a request, and fails unless the status is 2xx. Errors begin with `name`.
async fn send(request: reqwest::RequestBuilder, name: &str) -> Result<reqwest::Response> {
    let response = request.send().await.map_err(|e| anyhow::anyhow!("{name}: {}", format_causes(&e)))?;
    if !response.status().is_success() {
        bail!("{name}: {}: {}", response.status().as_u16(), text(response).await);
    }
    Ok(response)
}

/// Builds the range selector for steps `from..=to` of a batch.
fn selector(shape: &WorkloadShape, (batch, from, to): (usize, usize, usize)) -> String {
    // A range selector excludes its start.
    let range = shape.time(to) - shape.time(from) + 1;
    format!("{METRIC}{{batch=\"{batch}\"}}[{range}ms]")
}

async fn text(response: reqwest::Response) -> String {
    let text = response.text().await.unwrap_or_default();
    text.trim().chars().take(300).collect()
}

/// Formats an error's causes, because its top-level message is too generic.
fn format_causes(error: &reqwest::Error) -> String {
    let mut causes = Vec::new();
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        causes.push(error.to_string());
        cause = error.source();
    }
    if causes.is_empty() { error.to_string() } else { causes.join(": ") }
}
