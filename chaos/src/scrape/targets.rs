//! The targets: one server, with a path for each.
//!
//! *Invariants:* each value is the time of its scrape, so a sample shows whether it was stored at the right tick.
//!
//! *Not here:* judging the samples (`judge`).

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use hyper::Response;
use hyper::body::Bytes;
use serde_json::{Value, json};

use super::judge::{INTERVAL_MS, SERIES_PER_TARGET, TIMEOUT_MS};
use crate::run::now_ms;
use crate::server;

pub const JOB: &str = "chaos";
pub const METRIC: &str = "chaos_scraped_at";

pub struct Targets {
    /// The entry for `scrape_configs`. A target's `instance` is its number.
    pub job: Value,
    requests: Arc<Mutex<Vec<Vec<i64>>>>,
}

impl Targets {
    pub async fn start(host: &str, count: usize) -> Result<Self> {
        let requests = Arc::new(Mutex::new(vec![Vec::new(); count]));
        let shared = Arc::clone(&requests);
        let address = server::start(host, move |request| {
            std::future::ready(respond(
                request.uri().path(),
                &mut shared.lock().unwrap_or_else(PoisonError::into_inner),
            ))
        })
        .await?;
        let target = |number: usize| {
            let labels = json!({"instance": number.to_string(), "__metrics_path__": format!("/{number}")});
            json!({"targets": [address.to_string()], "labels": labels})
        };
        let job = json!({
            "job_name": JOB,
            "scrape_interval": format!("{INTERVAL_MS}ms"),
            "scrape_timeout": format!("{TIMEOUT_MS}ms"),
            "static_configs": (0..count).map(target).collect::<Value>(),
        });
        Ok(Self { job, requests })
    }

    /// The times at which each target was scraped.
    pub fn requests(&self) -> Vec<Vec<i64>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn respond(path: &str, requests: &mut [Vec<i64>]) -> Result<Response<Bytes>> {
    let now = now_ms();
    requests.get_mut(path.trim_start_matches('/').parse::<usize>()?).context("no such target")?.push(now);
    let body: String =
        (0..SERIES_PER_TARGET).map(|series| format!("{METRIC}{{series=\"{series}\"}} {now}\n")).collect();
    Ok(Response::builder().header("content-type", "text/plain; version=0.0.4").body(body.into())?)
}
