//! Remote write into a side, and out of it.
//!
//! *Invariants:* all sides are sent the same samples. A sender retries in order, and gives up only what is rejected.
//!
//! *Not here:* comparing what has arrived (`judge`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use hyper::StatusCode;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::files::REPLICA_LABEL;
use super::plan::Profile;
use super::world::{PUSHED_JOBS, SURPLUS, World};
use crate::alerts::groups::CONDITION_LABEL;
use crate::api::{self, Api, AttemptOutcome, LabelledSample};
use crate::run::now_ms;
use crate::server;

pub type Labels = BTreeMap<String, String>;
/// The values of each series, by timestamp.
pub type Samples = BTreeMap<Labels, BTreeMap<i64, f64>>;

#[derive(Debug, Clone, Default)]
pub struct Received {
    /// Without the external label.
    pub samples: Samples,
    /// The values of that label.
    pub replicas: BTreeSet<String>,
    pub refused_requests: usize,
}

impl Received {
    /// Like Prometheus, it refuses a whole request for one old sample. Like Mimir at its limit, it answers 429 for
    /// surplus series, and takes the others.
    fn take(&mut self, samples: Vec<LabelledSample>) -> StatusCode {
        let (oldest, mut status) = (now_ms() - 3_600_000, StatusCode::NO_CONTENT);
        if samples.iter().any(|sample| sample.timestamp < oldest) {
            self.refused_requests += 1;
            return StatusCode::BAD_REQUEST;
        }
        for LabelledSample { mut labels, timestamp, value } in samples {
            if labels.get("__name__").is_some_and(|name| name == SURPLUS) {
                status = StatusCode::TOO_MANY_REQUESTS;
                continue;
            }
            self.replicas.insert(labels.remove(REPLICA_LABEL).unwrap_or_default());
            self.samples.entry(labels).or_default().entry(timestamp).or_insert(value);
        }
        self.refused_requests += usize::from(!status.is_success());
        status
    }
}

/// The destination of one side's `remote_write`.
#[derive(Clone, Default)]
pub struct Receiver(Arc<Mutex<Received>>);

impl Receiver {
    pub fn lock(&self) -> MutexGuard<'_, Received> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn serve(&self, host: &str, world: World) -> Result<SocketAddr> {
        let receiver = self.clone();
        server::start(host, move |request| {
            let status = match world.lock().is_receiver_away {
                true => Ok(StatusCode::SERVICE_UNAVAILABLE),
                false => api::decode(request.body()).map(|samples| receiver.lock().take(samples)),
            };
            std::future::ready(status.map(|status| server::response(status, "")))
        })
        .await
    }
}

/// Plays the senders until it is dropped. `sides` has the URLs of each side.
pub async fn send(profile: Profile, world: World, sides: [Vec<String>; 3]) -> Result<()> {
    let (mut queues, mut tasks) = (Vec::new(), JoinSet::new());
    // Rules give a new Prometheus 15 s, which would use up the allowance of shortened intervals.
    let program = if profile.shares_machine { "chaos" } else { "Prometheus" };
    for (version, job) in PUSHED_JOBS.into_iter().enumerate() {
        for urls in &sides {
            let (queue, bodies) = mpsc::unbounded_channel();
            tasks.spawn(deliver(Api::for_agent(&format!("{program}/3.{version}.0"))?, urls.clone(), bodies));
            queues.push((job, queue));
        }
    }
    let mut ticks = tokio::time::interval(profile.duration(1.0));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let timestamp = now_ms();
        for (job, queue) in &queues {
            let mut samples = Vec::new();
            for (name, source) in world.lock().present(job, timestamp) {
                samples.extend(source.counters(timestamp).map(|(metric, value)| {
                    let labels = [("__name__", metric), ("job", *job), (CONDITION_LABEL, name.as_str())];
                    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
                    LabelledSample { labels, timestamp, value: value as f64 }
                }));
            }
            if !samples.is_empty() {
                queue.send(api::encode(samples)?)?;
            }
        }
    }
}

async fn deliver(api: Api, urls: Vec<String>, mut bodies: mpsc::UnboundedReceiver<Vec<u8>>) {
    let mut urls = urls.iter().cycle();
    while let Some(body) = bodies.recv().await {
        for url in &mut urls {
            match api.write(url, body.clone(), Duration::from_secs(30)).await {
                AttemptOutcome::Acked => break,
                AttemptOutcome::Rejected(reason) => {
                    println!("{url} rejected a write: {reason}");
                    break;
                }
                _ => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    }
}
