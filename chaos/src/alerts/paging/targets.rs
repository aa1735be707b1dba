//! Targets that fail at known times, and the rules on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use hyper::Response;
use serde_json::{Value, json};

use crate::alerts::groups::CONDITION_LABEL;
use crate::run::now_ms;
use crate::server;

pub const DOWN: &str = "Down";
/// Fires throughout.
pub const BUSY: &str = "Busy";

/// When each failing target answered with 500, by its number.
pub type Failures = BTreeMap<usize, Range<i64>>;

#[derive(Default)]
pub struct State {
    pub failures: Failures,
    /// The host that gets no answers.
    pub blind: Option<IpAddr>,
}

#[derive(Clone, Default)]
pub struct Targets(Arc<Mutex<State>>);

impl Targets {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves `count` targets, and returns their job.
    pub async fn serve(&self, host: &str, count: usize) -> Result<Value> {
        let targets = self.clone();
        let connected = move |stream: tokio::net::TcpStream| {
            let (targets, caller) = (targets.clone(), stream.peer_addr().ok().map(|address| address.ip()));
            server::serve(stream, move |request| {
                let targets = targets.clone();
                async move {
                    if targets.lock().blind == caller {
                        std::future::pending::<()>().await;
                    }
                    let (number, now): (usize, _) = (request.uri().path()[1..].parse()?, now_ms());
                    let fails = targets.lock().failures.get(&number).is_some_and(|period| period.contains(&now));
                    let response = Response::builder().status(if fails { 500 } else { 200 });
                    Ok(response.header("content-type", "text/plain").body(format!("ms_total {now}\n").into())?)
                }
            })
        };
        let address = server::listen(host, connected).await?;
        let target = |number: usize| {
            let labels = json!({CONDITION_LABEL: number.to_string(), "__metrics_path__": format!("/{number}")});
            json!({"targets": [address], "labels": labels})
        };
        Ok(json!({"job_name": "app", "static_configs": (0..count).map(target).collect::<Value>()}))
    }
}

/// `Idle` and `Gone` must never fire.
pub fn rules() -> Value {
    json!({"groups": [{"name": "app", "rules": [
        {"alert": DOWN, "expr": "up == 0", "for": "15s"},
        {"alert": BUSY, "expr": "max(rate(ms_total[30s])) > 700", "for": "15s"},
        {"alert": "Idle", "expr": "max(rate(ms_total[30s])) < 500", "for": "15s"},
        {"alert": "Gone", "expr": "absent(up)", "for": "5s"},
    ]}]})
}
