//! A real Alertmanager, and the webhook that it notifies.
//!
//! *Invariants:* each alert is a group of its own, which waits for no other alert. Every call of the webhook is logged.
//!
//! *Not here:* TLS and tenants (`gateway`).

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use hyper::body::Bytes;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::HOST;
use super::groups::CONDITION_LABEL;
use super::observations::{Alert, Notification, SharedObservations, Status};
use super::tool::Tool;
use crate::run::now_ms;
use crate::server;

/// Starts the webhook, and an Alertmanager that listens on `address`.
pub async fn start(dir: &Path, address: &str, seen: SharedObservations) -> Result<Tool> {
    let webhook = start_webhook(HOST, &dir.join("notifications.jsonl"), Duration::ZERO, seen).await?;
    // The short interval lets even a brief false resolution through.
    start_alertmanager(dir, address, &config(webhook, "0s", "200ms"))
}

/// Starts an Alertmanager without peers.
pub fn start_alertmanager(dir: &Path, address: &str, config: &Value) -> Result<Tool> {
    let args = ["--storage.path=data", "--cluster.listen-address=", &format!("--web.listen-address={address}")];
    Tool::start("alertmanager", dir, config, &args)
}

/// An Alertmanager's configuration.
pub fn config(webhook: SocketAddr, group_wait: &str, group_interval: &str) -> Value {
    json!({
        "route": {"receiver": "hook", "group_by": ["..."], "group_wait": group_wait, "group_interval": group_interval},
        "receivers": [{"name": "hook", "webhook_configs": [{"url": format!("http://{webhook}")}]}],
    })
}

/// Starts a webhook that records each call at once, and answers it after `delay`.
pub async fn start_webhook(host: &str, log: &Path, delay: Duration, seen: SharedObservations) -> Result<SocketAddr> {
    let log = Arc::new(File::create(log)?);
    let connected = move |stream: TcpStream| {
        let (log, seen, caller) = (Arc::clone(&log), seen.clone(), stream.peer_addr().ok());
        server::serve(stream, move |request| {
            let answer =
                caller.context("the caller is gone").and_then(|from| receive(&request, from.ip(), &log, &seen));
            async move {
                tokio::time::sleep(delay).await;
                answer
            }
        })
    };
    server::listen(host, connected).await
}

fn receive(
    request: &Request<Bytes>,
    caller: IpAddr,
    mut log: &File,
    seen: &SharedObservations,
) -> Result<Response<Bytes>> {
    let (message, at): (Value, _) = (serde_json::from_slice(request.body())?, now_ms());
    for alert in message["alerts"].as_array().context("no alerts")? {
        log.write_all(format!("{}\n", json!({"at": at, "caller": caller, "alert": alert})).as_bytes())?;
        let label = |name: &str| alert["labels"][name].as_str();
        // `rule_group` is `namespace;name`.
        let subject = label(CONDITION_LABEL).or_else(|| label("rule_group")?.rsplit(';').next());
        seen.lock().notifications.push(Notification {
            alert: Alert::new(label("alertname").unwrap_or_default(), subject.unwrap_or_default()),
            node: label("node").unwrap_or_default().to_owned(),
            status: if alert["status"] == "firing" { Status::Firing } else { Status::Resolved },
            caller,
            at,
        });
    }
    Ok(Response::default())
}
