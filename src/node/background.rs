//! Background tasks of a node: monitoring and repacking heads, self-monitoring, readiness, bucket sweeps and signal
//! handling.
//!
//! *Invariants:* these tasks may be dropped at any moment.
//!
//! *Not here:* flushing (`ingest::flush::flusher`), copying catalogs (`meta::copier`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior};

use super::bucket;
use metrolith_alerting::notify::Notifier;
use metrolith_api::http::Readiness;
use metrolith_catalog::meta::sweep::Sweep;
use metrolith_catalog::meta::{self, Command};
use metrolith_catalog::store::gc::LogRetention;
use metrolith_catalog::store::{self, Bucket, Tables, staged};
use metrolith_config::LiveConfig;
use metrolith_config::telemetry::exposition::filter_by_label;
use metrolith_config::telemetry::{Exposition, Metrics};
use metrolith_env::clock::until_next;
use metrolith_env::machine;
use metrolith_env::work::{busy_time, run_blocking};
use metrolith_env::{Clock, LongLock, long_work};
use metrolith_ingest::decode::exposition;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::{Ingest, Origin};
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, Labels, NodeId, TenantId};
use metrolith_scrape::sending;

/// How often head statistics are read.
const HEAD_STATS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the heads are checked for newly sealed chunks.
const REPACK_INTERVAL: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Reads head statistics for limits and metrics, and requests a flush under memory pressure. How late it
/// wakes tells the gate whether the node is short of CPU time.
pub(super) async fn monitor_heads(ingest: Arc<Ingest>) {
    loop {
        if ingest.observe() > ingest.flusher.options.pressure_bytes || ingest.flusher.is_pass_due() {
            ingest.flusher.trigger.notify_one();
        }
        let (start, busy_before) = (Instant::now(), busy_time());
        let due = start + until_next(HEAD_STATS_INTERVAL, &*ingest.clock);
        tokio::time::sleep_until(due).await;
        // Workers that mostly sleep are late because of other threads or programs, and fewer pushes would not help.
        let is_busy = busy_time().saturating_sub(busy_before) > start.elapsed() / 3;
        ingest.gate.observe_delay(if is_busy { due.elapsed() } else { Duration::ZERO });
    }
}

/// Counts the active series of all tenants once a minute.
pub(super) async fn count_active(ingest: Arc<Ingest>) {
    // Count before the first sleep: series restored from the log or a snapshot may have been idle for a long time.
    loop {
        let idle_minutes = |tenant: &TenantId| {
            let timeout = ingest.config.limits_of(tenant).active_series_idle_timeout;
            u16::try_from(timeout.as_secs() / 60).unwrap_or(u16::MAX)
        };
        let context = &ingest.distributor.context;
        long_work::run(|| ingest.shaping.sweep(ingest.clock.monotonic()));
        long_work::run(|| ingest.ha_senders.sweep(ingest.clock.monotonic()));
        ingest.quotas.sweep(ingest.clock.monotonic());
        context.shards.age(&context.views.current().epochs);
        for shard in context.shards.all().iter() {
            let started_at = Instant::now();
            long_work::run(|| shard.state.lock_write().head.count_active(idle_minutes));
            // Without a rest, a write would follow the count from shard to shard, and wait for all of them.
            tokio::time::sleep(started_at.elapsed()).await;
        }
        tokio::time::sleep(MINUTE).await;
    }
}

/// Repacks the newly sealed chunks of the heads.
pub(super) async fn repack_heads(ingest: Arc<Ingest>) {
    let context = &ingest.distributor.context;
    loop {
        let mut due = Vec::clone(&context.shards.all());
        due.retain(|shard| shard.state.lock_read().head.needs_repacking());
        // Waking a thread costs more than the few chunks that a shard seals in a second, so all shards share a job.
        while !due.is_empty() {
            due = match run_blocking(move || Vec::from_iter(due.into_iter().filter(|shard| repack_batch(shard)))).await
            {
                Ok(unfinished) => unfinished,
                Err(e) => return tracing::error!(error = %e, "stopped repacking the chunks of the heads"),
            };
        }
        tokio::time::sleep(until_next(REPACK_INTERVAL, &*ingest.clock)).await;
    }
}

/// Returns whether the shard has more to repack.
fn repack_batch(shard: &Shard) -> bool {
    let batch = shard.state.lock_write().head.take_repack_batch();
    match batch.convert() {
        Ok(repacked) => shard.state.lock_write().head.put_repacked(&repacked),
        Err(e) => tracing::error!(shard = %shard.id, error = %e, "a chunk of a head cannot be decoded"),
    }
    shard.state.lock_read().head.needs_repacking()
}

/// Ingests the node's own metrics, so that a new user has something to query.
pub(super) async fn ingest_own_metrics(
    ingest: Arc<Ingest>,
    metrics: Metrics,
    me: NodeId,
    views: meta::Views,
    notifier: Arc<Notifier>,
) {
    let settings = &ingest.config.self_monitoring;
    let tenant = settings.tenant_id();
    let mut ticks = tokio::time::interval(settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut batch, mut has_warned) = (Batch::default(), false);
    loop {
        ticks.tick().await;
        batch.clear();
        let now = ingest.clock.now_ms();
        // The node name is unique in the cluster, whereas all nodes may have the same listen address.
        let state = views.current();
        let name = state.nodes.get(&me).map_or(&ingest.config.node_name, |node| &node.name);
        let target = Labels::from_pairs([("job", "metrolith"), ("instance", name)]);
        // Only the operator's tenant may see the metrics about other tenants.
        let text = match settings.is_operator(&tenant) {
            true => metrics.encode(Exposition::OpenMetrics),
            false => metrics
                .encode_for(&tenant)
                .map(|text| filter_by_label(&text, "alertmanager", &notifier.alertmanagers(Some(&tenant))[0])),
        };
        let result = text
            .map_err(|e| e.to_string())
            .map(|text| format!("# TYPE up gauge\nup 1\n{text}"))
            .and_then(|text| exposition::read(&text, now, &tenant, &target, &mut batch));
        if let Err(e) = result {
            tracing::warn!(error = e, "this node's own metrics cannot be read");
            continue;
        }
        match ingest.store_from(Origin::SelfMonitoring, &tenant, (&mut batch, LabelBounds::UNKNOWN)).await {
            Ok(outcome) if outcome.rejected.is_empty() => has_warned = false,
            Ok(_) if has_warned => {}
            Ok(outcome) => {
                tracing::warn!(error = %outcome.rejected, "some of this node's own metrics are rejected");
                has_warned = true;
            }
            Err(e) => tracing::warn!(error = %e, "this node's own metrics could not be stored"),
        }
    }
}

/// Check intervals: the first applies while some peer is reachable, the second while none is.
const ISOLATION_CHECK_INTERVALS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1));
/// A response this recent spares the check its own probes.
const RECENT_PROBE_AGE: Duration = Duration::from_millis(1500);
const ISOLATION_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Reports the node as not ready while it cannot reach any other stateful node.
pub(super) async fn watch_isolation(me: NodeId, meta: meta::Client, ready: Arc<Readiness>) {
    loop {
        let is_isolated = is_isolated(me, &meta).await;
        ready.set_isolated(is_isolated);
        tokio::time::sleep(if is_isolated { ISOLATION_CHECK_INTERVALS.1 } else { ISOLATION_CHECK_INTERVALS.0 }).await;
    }
}

async fn is_isolated(me: NodeId, meta: &meta::Client) -> bool {
    let (state, probes, now) = (meta.views.current(), meta.peers.probes(), meta.clock.monotonic());
    // The entry of a replaced disk stays until it is removed, but never answers.
    let others: Vec<NodeId> =
        state.stateful_nodes().filter(|node| node.id != me && !node.is_lost()).map(|node| node.id).collect();
    let has_just_answered =
        |node: &NodeId| probes.of(*node).is_some_and(|probe| now.saturating_sub(probe.at) < RECENT_PROBE_AGE);
    if others.is_empty() || others.iter().any(has_just_answered) {
        return false;
    }
    let answers: FuturesUnordered<_> =
        others.into_iter().map(|node| meta.peers.is_reachable(node, ISOLATION_PROBE_TIMEOUT)).collect();
    !answers.any(std::future::ready).await
}

/// Maximum delay before the first sweep, so that a node that restarts more often than `store.gc_interval` still sweeps.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(600);

/// Removes the files that tables no longer need from the bucket.
pub(crate) struct Sweeper {
    pub bucket: Bucket,
    pub tables: Arc<Tables>,
    pub meta: meta::Client,
    pub clock: Arc<dyn Clock>,
    pub config: LiveConfig,
    pub metrics: store::Metrics,
}

impl Sweeper {
    /// Sweeps every table periodically.
    pub(crate) async fn run(self) {
        let interval = self.config.store.gc_interval;
        let (mut delay, mut was_owned) = (interval.min(FIRST_SWEEP_DELAY), false);
        loop {
            tokio::time::sleep(delay).await;
            delay = interval;
            // One sweeper per cluster is enough.
            if !self.meta.group.is_leader() {
                continue;
            }
            self.forget_retired_flushes().await;
            if let Err(reason) = self.check_ownership(was_owned).await {
                tracing::error!(bucket = self.bucket.url(), reason, "skipping the sweep: ownership check failed");
                continue;
            }
            was_owned = true;
            let (bucket, tables, views) = (&self.bucket, &self.tables, &self.meta.views);
            let now_ms = match bucket.conservative_now_ms(&*self.clock).await {
                Ok(now_ms) => now_ms,
                Err(e) => {
                    tracing::warn!(error = %e, "skipping the sweep: cannot determine the bucket's time");
                    continue;
                }
            };
            let sweep =
                Sweep { bucket, tables, views, metrics: &self.metrics, now_ms, grace: self.config.store.gc_age };
            let stats = sweep.run(|tenant| self.log_retention(tenant)).await;
            self.remove_staged(now_ms).await;
            if let Err(e) = sending::sweep(bucket, &views.current()).await {
                tracing::warn!(error = %e, "cannot remove old backlogs of remote write, the next sweep tries again");
            }
            tracing::info!(
                removed = stats.removed,
                waiting = stats.waiting,
                foreign = stats.foreign,
                "swept the bucket"
            );
        }
    }

    /// Asks meta to drop the flush sequence numbers of shards whose epoch has been removed.
    async fn forget_retired_flushes(&self) {
        if self.meta.views.current().has_retired_flushes()
            && let Err(e) = self.meta.propose(Command::ForgetRetiredFlushes).await
        {
            tracing::debug!(error = %e, "cannot forget the flushes of retired epochs, the next sweep tries again");
        }
    }

    /// How much of a tenant's catalog the sweep keeps. A tenant that keeps its samples for ever keeps every commit, so
    /// that any Delta checkpoint can be rebuilt.
    fn log_retention(&self, tenant: &TenantId) -> LogRetention {
        match self.config.limits_of(tenant).retention_ms() {
            Some(_) => LogRetention::SinceCheckpoint,
            None => LogRetention::All,
        }
    }

    /// Removes the files that incomplete uploads left in a directory bucket, once they are older than `store.gc_age`.
    async fn remove_staged(&self, now_ms: i64) {
        let Some(dir) = self.bucket.directory().map(Path::to_owned) else { return };
        let before_ms = now_ms - self.config.store.gc_age.as_millis() as i64;
        let Ok(removed) = run_blocking(move || staged::remove(&dir, before_ms)).await else { return };
        if removed.files > 0 {
            tracing::info!(removed = removed.files, "removed parts of incomplete uploads");
        }
        if let Some((path, e)) = removed.failure {
            let path = path.display();
            tracing::warn!(%path, error = %e, "parts of incomplete uploads not removed, the next pass tries again");
        }
    }

    /// Checks that this cluster owns the bucket, because another cluster's files would look like orphans. May claim a
    /// bucket without an owner marker, since the bucket may have been unavailable at start-up. Never claims it after an
    /// earlier check has passed (`was_owned`): the bucket was then swapped or is not mounted.
    async fn check_ownership(&self, was_owned: bool) -> Result<(), String> {
        let cluster = self.meta.views.current().cluster.ok_or("this node has no cluster yet")?.to_string();
        let owner = match self.bucket.owner().await {
            Ok(None) if !was_owned && bucket::may_claim(&self.bucket) => self.bucket.claim(&cluster).await.map(Some),
            owner => owner,
        };
        match owner {
            Ok(Some(owner)) if owner == cluster => Ok(()),
            Ok(Some(owner)) => Err(format!("the bucket belongs to cluster {owner}")),
            Ok(None) => Err("the bucket has no owner marker".to_owned()),
            Err(e) => Err(e.to_string()),
        }
    }
}

/// Waits for SIGTERM or SIGINT, and returns the signal's name.
pub(super) async fn stop_signal() -> &'static str {
    if let Some(machine) = machine::current() {
        machine.terminated().await;
        return "SIGTERM";
    }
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
