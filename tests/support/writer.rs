//! A remote write client that records acknowledgements.
//!
//! *Invariants:* a sample's value derives from its series and timestamp, so any sample read back can be verified.

use std::collections::BTreeMap;

use metrolith::proto::prometheus::{Label, Sample, TimeSeries, WriteRequest};
use prost::Message;
use serde_json::Value;

use super::http::Api;

/// A timestamp and value.
pub(crate) type Point = (i64, f64);

/// A series to send: labels, sorted, and samples.
pub(crate) type Row<'a> = (Vec<(&'a str, String)>, Vec<Point>);

/// Encodes series as a remote write 1.0 body.
pub(crate) fn encode(series: &[Row<'_>]) -> Vec<u8> {
    let timeseries = series
        .iter()
        .map(|(labels, points)| TimeSeries {
            labels: labels.iter().map(|(n, v)| Label { name: (*n).to_owned(), value: v.clone() }).collect(),
            samples: points.iter().map(|(t, v)| Sample { timestamp: *t, value: *v }).collect(),
            ..TimeSeries::default()
        })
        .collect();
    let request = WriteRequest { timeseries, ..WriteRequest::default() };
    snap::raw::Encoder::new().compress_vec(&request.encode_to_vec()).unwrap()
}

/// Sends an encoded body; returns the response's status and body.
pub(crate) async fn send(api: &Api, body: Vec<u8>) -> Result<(u16, String), String> {
    send_as(api, "anonymous", body).await
}

/// Like `send`, for the given tenant.
pub(crate) async fn send_as(api: &Api, tenant: &str, body: Vec<u8>) -> Result<(u16, String), String> {
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
        ("X-Scope-OrgID", tenant),
    ];
    api.post("/api/v1/write", &headers, body).await
}

/// The value of `series` at `t`: a whole number that no other sample is likely to have.
pub(crate) fn value_of(series: usize, t: i64) -> f64 {
    let mixed = (t as u64 ^ ((series as u64) << 44)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 20) as f64
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckStatus {
    /// The response was 2xx, so the sample must be stored.
    Acknowledged,
    /// The sample may or may not be stored.
    Unknown,
}

/// The outcome of every write to one metric, by series and timestamp.
#[derive(Default)]
pub(crate) struct Ledger {
    sent: BTreeMap<(usize, i64), AckStatus>,
}

impl Ledger {
    /// Like [`Self::send`], but returns whether the write was acknowledged.
    pub(crate) async fn write(&mut self, api: &Api, metric: &str, mut series: std::ops::Range<usize>, t: i64) -> bool {
        self.send(api, metric, series.clone(), t).await && series.all(|s| self.sent[&(s, t)] == AckStatus::Acknowledged)
    }

    /// Sends one sample at `t` for each of `series` and records the outcome. Returns whether the server responded,
    /// which includes 429 and 5xx responses.
    pub(crate) async fn send(&mut self, api: &Api, metric: &str, series: std::ops::Range<usize>, t: i64) -> bool {
        let rows: Vec<_> = series
            .clone()
            .map(|s| {
                let labels = vec![("__name__", metric.to_owned()), ("series", s.to_string())];
                (labels, vec![(t, value_of(s, t))])
            })
            .collect();
        let response = send(api, encode(&rows)).await;
        let outcome = match &response {
            Ok((200..=299, _)) => AckStatus::Acknowledged,
            Ok((status, text)) if *status < 500 && *status != 429 => panic!("refused: {status}: {text}"),
            _ => AckStatus::Unknown,
        };
        for s in series {
            // A failed retry does not undo an acknowledgement.
            if self.sent.get(&(s, t)) != Some(&AckStatus::Acknowledged) {
                self.record(s, t, outcome);
            }
        }
        response.is_ok()
    }

    /// Adds another writer's records.
    pub(crate) fn merge(&mut self, other: Self) {
        self.sent.extend(other.sent);
    }

    /// Number of acknowledged samples.
    pub(crate) fn acknowledged(&self) -> usize {
        self.sent.values().filter(|o| **o == AckStatus::Acknowledged).count()
    }

    /// Compares the recorded writes with a server's samples. The range `from..=to` must include every recorded write.
    pub(crate) async fn check(&self, api: &Api, metric: &str, from: i64, to: i64) -> Result<(), String> {
        let range = (to - from + 1).max(1);
        self.compare(&api.instant(&format!("{metric}[{range}ms]"), to).await?)
    }

    /// Records the outcome for the sample of `series` at `t`.
    pub(crate) fn record(&mut self, series: usize, t: i64, outcome: AckStatus) {
        self.sent.insert((series, t), outcome);
    }

    /// Checks that a matrix has every acknowledged sample, and none that is duplicated, wrong in value or never sent.
    pub(crate) fn compare(&self, found: &Value) -> Result<(), String> {
        let mut seen = BTreeMap::new();
        for row in found.as_array().ok_or("no matrix")? {
            let series: usize =
                row["metric"]["series"].as_str().and_then(|s| s.parse().ok()).ok_or("no series label")?;
            let mut last = i64::MIN;
            for point in row["values"].as_array().ok_or("no values")? {
                let (t, value) = parse_point(point).ok_or_else(|| format!("not a sample: {point}"))?;
                if t <= last {
                    return Err(format!("series {series} has {t} after {last}: twice or out of order"));
                }
                last = t;
                if value != value_of(series, t) {
                    return Err(format!("series {series} at {t} is {value}, was sent as {}", value_of(series, t)));
                }
                if seen.insert((series, t), value).is_some() {
                    return Err(format!("series {series} was returned twice"));
                }
            }
        }
        let lost: Vec<_> =
            self.sent.iter().filter(|(key, o)| **o == AckStatus::Acknowledged && !seen.contains_key(key)).collect();
        if let Some((first, _)) = lost.first() {
            return Err(format!("{} acknowledged samples are lost, the first {first:?}", lost.len()));
        }
        match seen.keys().find(|key| !self.sent.contains_key(key)) {
            Some(phantom) => Err(format!("{phantom:?} was never sent")),
            None => Ok(()),
        }
    }
}

fn parse_point(point: &Value) -> Option<Point> {
    let t = (point[0].as_f64()? * 1000.0).round() as i64;
    Some((t, point[1].as_str()?.parse().ok()?))
}

/// Imports samples. Old ones go straight into the tenant's table, while those of remote write first wait in the heads.
pub(crate) async fn import(api: &Api, rows: &[Row<'_>]) {
    let mut text = String::new();
    for (labels, points) in rows {
        let name = &labels[0].1;
        let labels = Vec::from_iter(labels[1..].iter().map(|(name, value)| format!("{name}={value:?}"))).join(",");
        text.extend(points.iter().map(|(t, value)| format!("{name}{{{labels}}} {value} {t}\n")));
    }
    let (status, body) = api.post("/api/v1/import/prometheus", &[], text.into_bytes()).await.unwrap();
    assert_eq!(status, 204, "{body}");
}
