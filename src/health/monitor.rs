//! Runs the rounds, and publishes their results to other nodes, the API and the metrics.
//!
//! *Invariants:* a node passes on only a verdict that it has reached itself, so an old one cannot circulate. The checks,
//! the bucket's probe and the verdict do not wait for each other.
//!
//! *Not here:* what counts as a symptom (`local`, `bucket`, `cluster`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::task::JoinError;
use tokio::time::{Interval, MissedTickBehavior, sleep, timeout};

use super::bucket;
use super::cluster::Survey;
use super::local::{LocalChecks, Sources};
use super::metrics::Metrics;
use super::symptoms::{ROUND, Symptom, Symptoms};
use crate::env::work::run_blocking;
use crate::meta::{self, Node, protocol};
use crate::model::NodeId;
use crate::proto::v1::{HealthFinding, HealthReport, HealthVerdict};

/// A round has time for two requests in a row.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Verdicts trail the local checks by this much, so that they include the report of the same round.
const VERDICT_DELAY: Duration = Duration::from_millis(200);

pub(crate) struct Monitor {
    me: NodeId,
    meta: meta::Client,
    metrics: Metrics,
    symptoms: Symptoms,
}

impl Monitor {
    pub(crate) fn new(me: NodeId, meta: meta::Client, registry: &mut Registry) -> Self {
        Self { me, meta, metrics: Metrics::register(registry), symptoms: Symptoms::default() }
    }

    /// Runs until dropped, or until a check panics.
    pub(crate) async fn run(self, sources: Sources) {
        let (meta, store, probed) = (self.meta.clone(), sources.ingest.flusher.bucket.clone(), Mutex::default());
        let (editor, config) = (sources.compactor.editor.clone(), sources.ingest.config.clone());
        tokio::select! {
            never = super::recovery::recheck_tables(&editor, &config) => match never {},
            Err(e) = run_checks(LocalChecks::new(sources), &meta, &probed) => {
                tracing::error!(error = %e, "the health checks have stopped");
            }
            never = bucket::watch(&store, &meta, &probed) => match never {},
            never = self.run_verdicts() => match never {},
        }
    }

    async fn run_verdicts(mut self) -> Infallible {
        sleep(VERDICT_DELAY).await;
        let mut rounds = rounds();
        loop {
            rounds.tick().await;
            self.metrics.record_own(&self.meta.peers.health().report().findings);
            let (verdict, is_own) = match self.verdict_of_leader().await {
                Some(verdict) => {
                    self.symptoms = Symptoms::resume(&verdict.findings);
                    (verdict, false)
                }
                None => (self.judge().await, true),
            };
            self.metrics.record(&verdict);
            self.meta.peers.health().set_verdict(verdict, is_own);
        }
    }

    async fn verdict_of_leader(&self) -> Option<HealthVerdict> {
        let ((_, leader), state) = (self.meta.group.leader()?, self.meta.views.current());
        if leader == self.me || !reports_health(state.nodes.get(&leader)?) {
            return None;
        }
        timeout(REQUEST_TIMEOUT, self.meta.peers.health_verdict(leader, REQUEST_TIMEOUT)).await.ok()?.ok()
    }

    async fn judge(&mut self) -> HealthVerdict {
        let (state, this) = (self.meta.views.current(), &*self);
        let ask = |node| async move { timeout(REQUEST_TIMEOUT, this.report_of(node)).await.ok().flatten() };
        let replies = join_all(state.nodes.values().map(ask).collect::<Vec<_>>()).await;
        let reports: BTreeMap<NodeId, HealthReport> =
            state.nodes.keys().zip(replies).filter_map(|(node, reply)| Some((*node, reply?))).collect();
        let survey = Survey { me: self.me, state: &state, reports: &reports };
        let findings = self.symptoms.observe(survey.symptoms());
        log_changes(&self.meta.peers.health().findings(), &findings);
        let unreachable_nodes = survey.unreachable().count() as u32;
        HealthVerdict { findings, reachable_nodes: reports.len() as u32, unreachable_nodes }
    }

    async fn report_of(&self, node: &Node) -> Option<HealthReport> {
        let peers = &self.meta.peers;
        if node.id == self.me {
            return Some(peers.health().report());
        }
        if reports_health(node)
            && let Ok(report) = peers.health_report(node.id, REQUEST_TIMEOUT).await
        {
            return Some(report);
        }
        peers.is_reachable(node.id, REQUEST_TIMEOUT).await.then(HealthReport::default)
    }
}

async fn run_checks(
    mut checks: LocalChecks,
    meta: &meta::Client,
    probed: &Mutex<Option<Symptom>>,
) -> Result<Infallible, JoinError> {
    let mut rounds = rounds();
    loop {
        rounds.tick().await;
        let bucket = probed.lock().clone();
        let mut round = std::pin::pin!(run_blocking(move || (checks.report(bucket), checks)));
        let report;
        (report, checks) = match timeout(6 * ROUND, &mut round).await {
            Ok(result) => result?,
            // A mount that has lost its server does not even tell its free space.
            Err(_) => {
                let name = meta.views.current().name_of(meta.peers.me().unwrap_or_default().node);
                let findings = vec![super::local::hung_disk(&name).finding];
                meta.peers.health().set_report(HealthReport { findings, ..meta.peers.health().report() });
                round.await?
            }
        };
        meta.peers.health().set_report(report);
    }
}

fn rounds() -> Interval {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    rounds
}

fn reports_health(node: &Node) -> bool {
    protocol::level_of(&node.version) >= protocol::HEALTH_REPORTS
}

fn log_changes(before: &[HealthFinding], now: &[HealthFinding]) {
    let lacks =
        |all: &[HealthFinding], one: &HealthFinding| !all.iter().any(|f| f.kind == one.kind && f.node == one.node);
    for new in now.iter().filter(|found| lacks(before, found)) {
        tracing::warn!(kind = new.kind, summary = new.summary, action = new.action, "new health finding");
    }
    for old in before.iter().filter(|found| lacks(now, found)) {
        tracing::info!(kind = old.kind, node = old.node, "a health finding has cleared");
    }
}
