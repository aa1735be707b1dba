//! Runs the rounds, and publishes their results to other nodes, the API and the metrics.
//!
//! *Invariants:* a node passes on only a verdict that it has reached itself, so an old one cannot circulate. The checks,
//! the bucket's probe and the verdict do not wait for each other.
//!
//! *Not here:* what counts as a problem (`local`, `bucket`, `cluster`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prometheus_client::registry::Registry;
use tokio::task::JoinError;
use tokio::time::{Interval, MissedTickBehavior, sleep, timeout};

use super::bucket;
use super::cluster::Survey;
use super::local::{LocalChecks, ROUND, Sources, hung_disk};
use super::metrics::Metrics;
use metrolith_catalog::meta::{self, Node};
use metrolith_env::problems::kinds::Kind;
use metrolith_env::problems::{Problem, Register, Source};
use metrolith_env::work::run_blocking;
use metrolith_formats::proto::v1::{HealthFinding, HealthReport, HealthVerdict};
use metrolith_model::NodeId;
use metrolith_model::cold::{ColdSort, CollectTree};

/// A round has time for two requests in a row.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Verdicts trail the local checks by this much, so that they include the report of the same round.
const VERDICT_DELAY: Duration = Duration::from_millis(200);

pub struct Monitor {
    me: NodeId,
    meta: meta::Client,
    metrics: Metrics,
}

impl Monitor {
    pub fn new(me: NodeId, meta: meta::Client, registry: &mut Registry) -> Self {
        let metrics = Metrics::register(registry);
        metrics.drill.set(i64::from(meta.views.current().is_drill()));
        Self { me, meta, metrics }
    }

    /// Runs until dropped, or until a check panics.
    #[metrolith_macros::boxed]
    pub async fn run(self, sources: Arc<Sources>) {
        tokio::select! {
            never = super::recovery::recheck_tables(&sources.compactor.editor, &sources.config) => match never {},
            Err(e) = run_checks(&sources) => {
                tracing::error!(error = %e, "the health checks have stopped");
            }
            never = bucket::watch(&sources.ingest) => match never {},
            never = self.run_verdicts(&sources.problems) => match never {},
        }
    }

    async fn run_verdicts(mut self, register: &Register) -> ! {
        sleep(VERDICT_DELAY).await;
        let mut rounds = rounds();
        let mut earlier = Vec::new();
        loop {
            rounds.tick().await;
            self.metrics.drill.set(i64::from(self.meta.views.current().is_drill()));
            self.metrics.record_own(&self.meta.peers.health().report().findings);
            let (verdict, is_own) = match self.verdict_of_leader().await {
                Some(verdict) => {
                    // This node may have to send their alerts, or to take over as the judge.
                    record_verdict(register, verdict.findings.iter().filter_map(Problem::of_finding).collect());
                    (verdict, false)
                }
                None => (self.judge(register, &earlier).await, true),
            };
            self.metrics.record(&verdict);
            earlier.clone_from(&verdict.findings);
            self.meta.peers.health().set_verdict(verdict, is_own);
        }
    }

    async fn verdict_of_leader(&self) -> Option<HealthVerdict> {
        let (_, leader) = self.meta.group.leader()?;
        if leader == self.me {
            return None;
        }
        let limit = self.meta.peers.timing().reply_deadline(leader, REQUEST_TIMEOUT);
        timeout(limit, self.meta.peers.health_verdict(leader, limit)).await.ok()?.ok()
    }

    async fn judge(&self, register: &Register, earlier: &[HealthFinding]) -> HealthVerdict {
        let state = self.meta.views.current();
        let replies = join_all(state.nodes.values().map(|node| self.report_of(node)).collect::<Vec<_>>()).await;
        let reports: BTreeMap<NodeId, HealthReport> =
            state.nodes.keys().zip(replies).filter_map(|(node, reply)| Some((*node, reply?))).collect_tree();
        let survey = Survey { me: self.me, state: &state, reports: &reports, earlier };
        let mut findings = record_verdict(register, survey.problems());
        findings.extend(survey.reported().into_iter().filter(|unknown| Problem::of_finding(unknown).is_none()));
        findings.cold_sort_by_key(Kind::rank);
        let unreachable_nodes = survey.availability().unreachable().count() as u32;
        HealthVerdict { findings, reachable_nodes: reports.len() as u32, unreachable_nodes }
    }

    async fn report_of(&self, node: &Node) -> Option<HealthReport> {
        let peers = &self.meta.peers;
        if node.id == self.me {
            return Some(peers.health().report());
        }
        let limit = peers.timing().reply_deadline(node.id, REQUEST_TIMEOUT);
        let report = async {
            if let Ok(report) = peers.health_report(node.id, limit).await {
                return Some(report);
            }
            peers.is_reachable(node.id, REQUEST_TIMEOUT).await.then(HealthReport::default)
        };
        timeout(limit, report).await.ok().flatten()
    }
}

fn record_verdict(register: &Register, problems: Vec<Problem>) -> Vec<HealthFinding> {
    register.replace(Source::Verdict, problems);
    register.findings(|source| source == Source::Verdict)
}

async fn run_checks(sources: &Arc<Sources>) -> Result<!, JoinError> {
    let (mut rounds, mut checks, meta) = (rounds(), LocalChecks::new(Arc::clone(sources)), &sources.meta);
    loop {
        rounds.tick().await;
        let mut round = std::pin::pin!(run_blocking(move || (checks.report(), checks)));
        let report;
        (report, checks) = match timeout(6 * ROUND, &mut round).await {
            Ok(result) => result?,
            // A mount that has lost its server does not even tell its free space.
            Err(_) => {
                let hung = hung_disk(&meta.views.current().name_of(sources.me)).after(Duration::ZERO);
                let findings = sources.findings_with(vec![hung]);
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
