//! A real Alertmanager, and the webhook that it notifies.
//!
//! *Invariants:* each alert is a group of its own, which waits for no other alert. Every call of the webhook is kept in
//! `notifications.jsonl`.
//!
//! *Not here:* TLS and tenants (`gateway`).

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use hyper::body::Bytes;
use hyper::{Request, Response};
use serde_json::{Value, json};

use super::HOST;
use super::groups::CONDITION_LABEL;
use super::observations::{Alert, Notification, SharedObservations, Status};
use super::tool::Tool;
use crate::run::now_ms;
use crate::server;

/// Starts the webhook, and an Alertmanager that listens on `address`.
pub async fn start(dir: &Path, address: &str, seen: SharedObservations) -> Result<Tool> {
    let log = Arc::new(File::create(dir.join("notifications.jsonl"))?);
    let webhook = server::start(HOST, move |request| std::future::ready(receive(&request, &log, &seen))).await?;
    let config = json!({
        // The short interval lets even a brief false resolution through.
        "route": {"receiver": "webhook", "group_by": ["..."], "group_wait": "0s", "group_interval": "200ms"},
        "receivers": [{"name": "webhook", "webhook_configs": [{"url": format!("http://{webhook}")}]}],
    });
    let args = ["--storage.path=data", "--cluster.listen-address=", &format!("--web.listen-address={address}")];
    Tool::start("alertmanager", dir, &config, &args)
}

fn receive(request: &Request<Bytes>, mut log: &File, seen: &SharedObservations) -> Result<Response<Bytes>> {
    let (message, at): (Value, _) = (serde_json::from_slice(request.body())?, now_ms());
    for alert in message["alerts"].as_array().context("no alerts")? {
        log.write_all(format!("{}\n", json!({"at": at, "alert": alert})).as_bytes())?;
        let label = |name: &str| alert["labels"][name].as_str();
        // `rule_group` is `namespace;name`.
        let subject = label(CONDITION_LABEL).or_else(|| label("rule_group")?.rsplit(';').next());
        seen.lock().notifications.push(Notification {
            alert: Alert::new(label("alertname").unwrap_or_default(), subject.unwrap_or_default()),
            node: label("node").unwrap_or_default().to_owned(),
            status: if alert["status"] == "firing" { Status::Firing } else { Status::Resolved },
            at,
        });
    }
    Ok(Response::default())
}
