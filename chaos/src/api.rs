//! The HTTP client for the nodes.
//!
//! *Invariants:* a write that never connected is distinguished from one with an unknown outcome.
//!
//! *Not here:* interpreting responses (`check`, `cluster`).

use std::time::Duration;

use anyhow::{Context, Result, bail};
use prost::Message;
use reqwest::header::{ACCEPT_ENCODING, HeaderMap, HeaderValue};
use serde_json::Value;

use crate::history::WorkloadShape;

/// Name of the metric that is written.
pub const METRIC: &str = "chaos_sample";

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
    let label = |name: &str, value: String| Label { name: name.to_owned(), value };
    let timeseries = (0..shape.series).map(|series| TimeSeries {
        labels: vec![
            label("__name__", METRIC.to_owned()),
            label("batch", batch.to_string()),
            label("series", series.to_string()),
        ],
        samples: vec![Sample { value: shape.value(batch, series, t), timestamp: t }],
    });
    let request = WriteRequest { timeseries: timeseries.collect() };
    Ok(snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())?)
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
        // Ask for uncompressed responses, which saves the nodes CPU time.
        let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static("identity"))]);
        let client = reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(1));
        let client = client.default_headers(headers).build()?;
        Ok(Self { client })
    }

    /// Sends a remote-write request.
    pub async fn write(&self, url: &str, body: Vec<u8>, timeout: Duration) -> AttemptOutcome {
        let request = self
            .client
            .post(format!("{url}/api/v1/write"))
            .header("Content-Type", "application/x-protobuf")
            .header("Content-Encoding", "snappy")
            .header("X-Prometheus-Remote-Write-Version", "0.1.0")
            .timeout(timeout)
            .body(body);
        let response = match request.send().await {
            Ok(response) => response,
            Err(e) if e.is_connect() => return AttemptOutcome::Unsent,
            Err(e) => return AttemptOutcome::Unknown(format_causes(&e)),
        };
        let status = response.status().as_u16();
        match status {
            200..=299 => AttemptOutcome::Acked,
            400..=499 if status != 429 => AttemptOutcome::Rejected(format!("{status}: {}", text(response).await)),
            _ => AttemptOutcome::Unknown(format!("{status}: {}", text(response).await)),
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

    /// The clock offset that a node reports, in seconds.
    pub async fn clock_offset(&self, url: &str) -> Result<f64> {
        let request = self.client.get(format!("{url}/metrics")).timeout(Duration::from_secs(5));
        let page = request.send().await.map_err(|e| anyhow::anyhow!(format_causes(&e)))?.text().await?;
        let offset = page.lines().find_map(|line| line.strip_prefix("metrolith_clock_offset_seconds "));
        Ok(offset.context("no clock offset in the metrics")?.parse()?)
    }

    /// Posts to an endpoint under `/api/v1/admin`.
    pub async fn admin(&self, url: &str, path: &str, form: &[(&str, &str)], timeout: Duration) -> Result<()> {
        let request = self.client.post(format!("{url}/api/v1/admin/{path}")).timeout(timeout).form(form);
        let response = request.send().await.map_err(|e| anyhow::anyhow!("{path}: {}", format_causes(&e)))?;
        if !response.status().is_success() {
            bail!("{path}: {}: {}", response.status().as_u16(), text(response).await);
        }
        Ok(())
    }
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
