//! What a node does unasked: watches its heads, ingests its own metrics, waits for a signal.
//!
//! *Invariants:* these tasks may be dropped at any moment.
//!
//! *Not here:* flushing (`ingest::flush`), copying catalogs (`meta::copier`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

use super::bucket;
use crate::api::http::Readiness;
use crate::env::Clock;
use crate::ingest::outcome::Rejections;
use crate::ingest::{Ingest, exposition};
use crate::meta;
use crate::meta::sweep::sweep;
use crate::model::{Batch, Labels, NodeId, TenantId};
use crate::store::{self, Bucket, Tables, staged};
use crate::telemetry::{Exposition, Metrics};

/// How often the heads' figures are read.
const OBSERVE: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Reads the heads' figures, for bounds and metrics; asks for a flush when they are pressed for memory.
pub async fn observe(ingest: Arc<Ingest>) {
    let mut ticks = tokio::time::interval(OBSERVE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if ingest.observe() > ingest.flusher.options.pressure_bytes {
            ingest.flusher.wanted.notify_one();
        }
    }
}

/// Counts the active series of all tenants once a minute.
pub async fn count_active(ingest: Arc<Ingest>) {
    // Series of the log and of snapshots may have been idle for long.
    loop {
        let idle_minutes = |tenant: &TenantId| {
            let timeout = ingest.config.limits_of(tenant).active_series_idle_timeout;
            u16::try_from(timeout.as_secs() / 60).unwrap_or(u16::MAX)
        };
        for shard in ingest.distributor.ways.shards.all().iter() {
            shard.state.write().head.count_active(idle_minutes);
            // Between two shards others get their turn.
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(MINUTE).await;
    }
}

/// Ingests the node's own metrics, so that a newcomer has something to query.
pub async fn watch_self(ingest: Arc<Ingest>, metrics: Metrics, me: NodeId, views: meta::Views) {
    let settings = &ingest.config.self_monitoring;
    let tenant = settings.owner();
    let mut ticks = tokio::time::interval(settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut batch = Batch::default();
    loop {
        ticks.tick().await;
        batch.clear();
        let now = ingest.clock.now_ms();
        // By its name in the cluster, which no other node has: all of them may listen on the same address, each on its machine.
        let state = views.current();
        let name = state.nodes.get(&me).map_or(&ingest.config.node_name, |node| &node.name);
        let target = Labels::from_pairs([("job", "metrolith"), ("instance", name)]);
        let text = match settings.is_operator(&tenant) {
            true => metrics.encode(Exposition::OpenMetrics),
            false => metrics.encode_for(&tenant),
        };
        let read = text
            .map_err(|e| e.to_string())
            .map(|text| format!("# TYPE up gauge\nup 1\n{text}"))
            .and_then(|text| exposition::read(&text, now, &tenant, &target, &mut batch));
        if let Err(e) = read {
            tracing::warn!(error = e, "this node's own metrics cannot be read");
            continue;
        }
        if let Err(e) = ingest.store(&tenant, &mut batch, Rejections::default()).await {
            tracing::warn!(error = %e, "this node's own metrics could not be stored");
        }
    }
}

/// How often the others are asked for a sign of life: while one gives it, and while none does.
const COMPANY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1));

/// Sends clients elsewhere while this node reaches none of the others.
pub async fn watch_company(meta: meta::Client, ready: Arc<Readiness>) {
    loop {
        // Itself is one of both.
        let alone = meta.views.current().nodes.len() > 1 && meta.answering().await.len() <= 1;
        ready.set_alone(alone);
        tokio::time::sleep(if alone { COMPANY.1 } else { COMPANY.0 }).await;
    }
}

/// Sends clients elsewhere once the cluster has removed this node: what is decided from then on it does not hear.
pub async fn watch_removal(me: NodeId, mut views: meta::Views, ready: Arc<Readiness>) {
    loop {
        if !views.current().has(me) {
            ready.set_stopping();
        }
        if views.changed().await.is_none() {
            return std::future::pending().await;
        }
    }
}

/// When the bucket is first searched for files that belong to nothing: some nodes never get old.
const FIRST_SWEEP: Duration = Duration::from_secs(600);

/// When that is done if it is done every `interval`.
pub fn sweeps(interval: Duration) -> (Duration, Duration) {
    (interval.min(FIRST_SWEEP), interval)
}

/// Removes what dead flushes left in the bucket.
pub struct Sweeper {
    /// Where.
    pub bucket: Bucket,
    /// Catalogs.
    pub tables: Arc<Tables>,
    /// What is decided.
    pub meta: meta::Client,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Age from which a file without an entry is removed.
    pub age: Duration,
    /// Until the first search, and from one to the next.
    pub waits: (Duration, Duration),
    /// Figures.
    pub metrics: store::Metrics,
}

impl Sweeper {
    /// Sweeps every table from time to time.
    pub async fn run(self) {
        let (mut wait, mut was_ours) = (self.waits.0, false);
        loop {
            tokio::time::sleep(wait).await;
            wait = self.waits.1;
            // One node of a cluster is enough.
            if !self.meta.group.is_leader() {
                continue;
            }
            if let Err(reason) = self.may_remove(was_ours).await {
                tracing::error!(bucket = self.bucket.url(), reason, "nothing is removed from the bucket");
                continue;
            }
            was_ours = true;
            let (bucket, tables, views) = (&self.bucket, &self.tables, &self.meta.views);
            let now_ms = match bucket.agreed_ms(&*self.clock).await {
                Ok(now_ms) => now_ms,
                Err(e) => {
                    tracing::warn!(error = %e, "nothing is removed from the bucket: its time is unknown");
                    continue;
                }
            };
            let swept = sweep(bucket, tables, views, &self.metrics, now_ms, self.age).await;
            self.remove_staged(now_ms).await;
            tracing::info!(
                removed = swept.removed,
                waiting = swept.waiting,
                foreign = swept.foreign,
                "swept the bucket"
            );
        }
    }

    async fn remove_staged(&self, now_ms: i64) {
        let Some(dir) = self.bucket.directory().map(Path::to_owned) else { return };
        let before_ms = now_ms - self.age.as_millis() as i64;
        let Ok(removed) = tokio::task::spawn_blocking(move || staged::remove(&dir, before_ms)).await else { return };
        if removed.pieces > 0 {
            tracing::info!(removed = removed.pieces, "removed parts of incomplete uploads");
        }
        if let Some((path, e)) = removed.failure {
            let path = path.display();
            tracing::warn!(%path, error = %e, "parts of incomplete uploads not removed, the next pass tries again");
        }
    }

    /// Another cluster's files look like those of dead flushes. A bucket that was away when the nodes started says only now
    /// whose it is; one that `was_ours` and does not say so any more is another one, or not mounted.
    async fn may_remove(&self, was_ours: bool) -> Result<(), String> {
        let cluster = self.meta.views.current().cluster.ok_or("this node is of no cluster yet")?.to_string();
        let owner = match self.bucket.owner().await {
            Ok(None) if !was_ours && bucket::may_claim(&self.bucket) => self.bucket.claim(&cluster).await.map(Some),
            owner => owner,
        };
        match owner {
            Ok(Some(owner)) if owner == cluster => Ok(()),
            Ok(Some(owner)) => Err(format!("it is that of cluster {owner}")),
            Ok(None) => Err("it does not say whose it is".to_owned()),
            Err(e) => Err(e.to_string()),
        }
    }
}

/// Waits for SIGTERM or SIGINT; says which.
pub async fn stop_signal() -> &'static str {
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        // Without handlers the default action ends the process, which is safe at any time.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
