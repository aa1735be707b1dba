//! The way of the samples: an exporter, a real Prometheus, and a load balancer that measures the lag.
//!
//! *Invariants:*
//! - Remote write has Prometheus' default settings.
//! - All series exist from the first scrape, because full heads refuse new ones.
//! - The times of a condition are taken from acknowledged samples, so a lost scrape cannot falsify them.
//!
//! *Not here:* the way of the alerts (`gateway`, `receiver`).

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::Result;
use hyper::body::Bytes;
use hyper::{Request, Response, StatusCode};
use rand::seq::SliceRandom;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::HOST;
use super::groups::{CONDITION_LABEL, CONDITION_METRIC, COUNTER_METRIC};
use super::observations::{Delivery, Observations, SharedObservations};
use super::tool::Tool;
use crate::api::{self, Api, AttemptOutcome, LabelledSample};
use crate::cluster::Targets;
use crate::run::now_ms;
use crate::server;

/// Enough series to reach every shard.
const COUNTERS: usize = 30;
/// Prometheus' default `remote_timeout`.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Sender {
    pub prometheus: Tool,
    holding: watch::Sender<Range<usize>>,
}

impl Sender {
    /// `config` holds further sections of Prometheus' configuration.
    pub async fn start(
        dir: &Path,
        conditions: usize,
        mut config: Value,
        targets: Targets,
        seen: SharedObservations,
    ) -> Result<Self> {
        let ((holding, current), scrapes) = (watch::channel(0..0), Arc::new(AtomicUsize::default()));
        let scrape = move |_| {
            std::future::ready(metrics_page(conditions, &current.borrow(), scrapes.fetch_add(1, Ordering::Relaxed)))
        };
        let api = Api::new()?;
        let write = move |request| forward(request, api.clone(), Arc::clone(&targets), seen.clone());
        let (exporter, balancer) = (server::start(HOST, scrape).await?, server::start(HOST, write).await?);
        config["global"] = json!({"scrape_interval": "1s"});
        config["scrape_configs"] = json!([{"job_name": "chaos", "static_configs": [{"targets": [exporter]}]}]);
        config["remote_write"] = json!([{"url": format!("http://{balancer}/api/v1/write")}]);
        // Prometheus does not retry an alert that nobody took, so it has to resend it while the condition holds.
        let resend = "--rules.alert.resend-delay=20s";
        let args = ["--storage.tsdb.path=data", resend, &format!("--web.listen-address={HOST}:0")];
        Ok(Self { prometheus: Tool::start("prometheus", dir, &config, &args)?, holding })
    }

    /// Lets these conditions hold, and no others.
    pub fn hold(&self, conditions: Range<usize>) {
        self.holding.send_replace(conditions);
    }
}

fn metrics_page(conditions: usize, holding: &Range<usize>, scrapes: usize) -> Result<Response<Bytes>> {
    // Samples with timestamps get no stale markers when a scrape times out. Those would rightly resolve the alerts.
    let now = now_ms();
    let gauge =
        |n| format!("{CONDITION_METRIC}{{{CONDITION_LABEL}=\"{n}\"}} {} {now}\n", u8::from(holding.contains(&n)));
    let counter = |n| format!("{COUNTER_METRIC}{{series=\"{n}\"}} {scrapes} {now}\n");
    let page: String = (0..conditions).map(gauge).chain((0..COUNTERS).map(counter)).collect();
    Ok(Response::builder().header("Content-Type", "text/plain; version=0.0.4").body(page.into())?)
}

/// Passes a request to a random node that accepts the connection. Any other retry is left to Prometheus.
async fn forward(
    request: Request<Bytes>,
    api: Api,
    targets: Targets,
    seen: SharedObservations,
) -> Result<Response<Bytes>> {
    let samples = api::decode(request.body())?;
    let mut urls = targets.lock().unwrap_or_else(PoisonError::into_inner).clone();
    urls.shuffle(&mut rand::rng());
    for url in urls {
        match api.forward_write(&url, request.headers().clone(), request.body().to_vec(), WRITE_TIMEOUT).await {
            AttemptOutcome::Unsent => {}
            AttemptOutcome::Acked => {
                record_delivery(&mut seen.lock(), &samples, now_ms());
                return Ok(Response::default());
            }
            AttemptOutcome::Unknown(reason) => return Ok(server::response(StatusCode::SERVICE_UNAVAILABLE, reason)),
            AttemptOutcome::Rejected(reason) => {
                seen.lock().rejections.push(reason.clone());
                return Ok(server::response(StatusCode::BAD_REQUEST, reason));
            }
        }
    }
    Ok(server::response(StatusCode::SERVICE_UNAVAILABLE, "no node is reachable"))
}

/// Relies on Prometheus sending the samples of a series in order.
fn record_delivery(seen: &mut Observations, samples: &[LabelledSample], at: i64) {
    let oldest_sample = samples.iter().map(|sample| sample.timestamp).min();
    seen.deliveries.extend(oldest_sample.map(|oldest_sample| Delivery { oldest_sample, at }));
    for sample in samples {
        let condition = sample.labels.get(CONDITION_LABEL).and_then(|number| number.parse::<usize>().ok());
        let Some(episode) = condition.and_then(|number| seen.episodes.get_mut(number)) else { continue };
        if sample.value == 1.0 {
            episode.condition_start.get_or_insert(sample.timestamp);
        } else if episode.condition_start.is_some_and(|start| start < sample.timestamp) {
            episode.condition_end.get_or_insert(sample.timestamp);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_request_does_not_move_a_condition() {
        let labels = || [(CONDITION_LABEL.to_owned(), "0".to_owned())].into();
        let sample = |(timestamp, value)| LabelledSample { labels: labels(), timestamp, value };
        let mut seen = Observations { episodes: vec![Default::default()], ..Observations::default() };
        for points in [[(1, 0.0), (2, 1.0)], [(1, 0.0), (2, 1.0)], [(3, 1.0), (4, 0.0)], [(5, 0.0), (6, 0.0)]] {
            record_delivery(&mut seen, &api::decode(&api::encode(points.map(sample)).unwrap()).unwrap(), 10);
        }
        assert_eq!((seen.episodes[0].condition_start, seen.episodes[0].condition_end), (Some(2), Some(4)));
        assert_eq!(seen.lag_ms(0..=10), 9);
    }
}
