//! Runs the work of a divided query over all shards: some on this node, and meanwhile the others on peers.
//! A share that takes twice the median, and at least 3 s longer, is also started on an idle node.
//!
//! *Invariants:* each shard enters the results once. The share of a failed node moves to other replicas, and at last to
//! this node, so a user sees only the query's own errors and those of this node.
//!
//! *Not here:* choosing nodes (`placement`), one call (`client`), pieces within a share (`local`).

use std::collections::BTreeSet;
use std::pin::pin;

use futures::FutureExt;
use futures::future::maybe_done;

use super::client::PieceClient;
use super::dispatch::FanOut;
use super::local::LocalShare;
use super::placement::{Asker, Shares};
use super::shapes::Route;
use crate::frontend::QueryEvaluator;
use crate::metrics::Distribution;
use metrolith_catalog::meta::shard_group;
use metrolith_env::work::WaitFor;
use metrolith_model::{NodeId, ShardId};
use metrolith_promql::exec::divided::{Results, Scheduler, Work};
use metrolith_promql::exec::error::Error;

pub(super) struct PieceScheduler<'s, 'q> {
    pub query: &'s mut QueryEvaluator<'q>,
    pub route: &'s mut Route,
    /// `None` until a peer has answered or failed.
    pub distribution: Option<Distribution>,
}

impl Scheduler for PieceScheduler<'_, '_> {
    fn run(&mut self, work: &Work<'_>) -> Result<Results, Error> {
        let (budget, held) = (&self.query.active.budget, self.query.active.budget.held());
        let (mut results, mut failed) = (work.no_results()?, BTreeSet::new());
        let has_shards = self.query.remote_tenants().count() < self.query.source.tenants().len();
        let mut missing = Ok(Vec::from_iter(self.route.layout.shards().filter(|_| has_shards)));
        while let Some(shards) = missing.as_ref().ok().filter(|shards| !shards.is_empty() && !work.is_void(&results)) {
            let shares = self.place(work, shards, &failed);
            missing = self.run_shares(work, &shares, &mut results, &mut failed);
        }
        let outcome = missing.and_then(|_| self.query.evaluate_on_servers(work, &mut results));
        budget.set_held(held);
        outcome.map(|()| results)
    }
}

impl PieceScheduler<'_, '_> {
    fn place(&self, work: &Work<'_>, shards: &[ShardId], failed: &BTreeSet<NodeId>) -> Shares {
        let (QueryEvaluator { source, runtime, ast, .. }, route) = (&*self.query, &*self.route);
        let (querier, local) = (&source.querier, runtime.wait_for(source.local()));
        let samples = work.requests().filter_map(|request| route.estimate.samples.get(request));
        let nodes = (samples.fold(0, |sum, n| n.saturating_add(sum)) / route.samples_per_node).max(1) as usize;
        if !route.has_peers || (nodes == 1 && route.estimate.is_historical && local.is_empty()) {
            return Shares::here(shards);
        }
        let (state, avoided, me) = (querier.meta.current(), querier.remote.avoided(), querier.remote.me());
        let asker =
            Asker { state: &state, map: route.layout.map, me, groups: &local.groups(), avoided: &avoided, failed };
        let candidates = if nodes > 1 && failed.is_empty() { asker.candidates(&ast.text) } else { Vec::new() };
        let shares = match route.estimate.is_historical && !candidates.is_empty() {
            true => asker.adjacent_shares(shards, &candidates[..nodes.min(candidates.len())]),
            false => asker.replica_shares(shards, nodes.min(state.nodes.len())),
        };
        Shares { peers: FanOut { candidates, ..shares.peers }, ..shares }
    }

    /// Returns the shards that are still missing.
    fn run_shares(
        &mut self,
        work: &Work<'_>,
        Shares { here, peers }: &Shares,
        results: &mut Results,
        failed: &mut BTreeSet<NodeId>,
    ) -> Result<Vec<ShardId>, Error> {
        let request = (!peers.shares.is_empty()).then(|| self.query.request(work, self.route)).flatten();
        let QueryEvaluator { source, active, runtime, timer, .. } = &mut *self.query;
        let (source, active, runtime, layout) = (&*source, *active, *runtime, &self.route.layout);
        let (away, small_series) =
            (peers.shares.iter().flat_map(|share| share.work.clone()), self.route.small_series());
        let mut run_here = |shards: &[ShardId], results: &mut Results| match shards {
            [] => Ok(()),
            _ => LocalShare { source, active, runtime, layout, shards }.evaluate(work, small_series, timer, results),
        };
        let Some((request, call)) = request.zip(source.querier.evaluate.as_ref()) else {
            if !peers.shares.is_empty() {
                self.distribution = Some(Distribution::Whole);
            }
            return run_here(&Vec::from_iter(here.iter().copied().chain(away)), results).map(|()| Vec::new());
        };
        let client = PieceClient { call, request, work, source, active, verdict: Default::default() };
        let groups = Vec::from_iter(away.clone().map(|shard| shard_group(layout.map.epoch, shard)));
        let mut replies = pin!(maybe_done(peers.run(|node, shards| client.call(node, shards))));
        // The first poll sends the requests.
        runtime.wait_for(async { futures::poll!(replies.as_mut()).is_ready() });
        run_here(here, results)?;
        active.record_cost(|cost| cost.evaluate += timer.next());
        let awaited = runtime.wait_for(source.querier.remote.unless_quorum_lost(&groups, replies.as_mut().map(Ok)));
        active.record_cost(|cost| cost.prepare += timer.next());
        if let Some(verdict) = client.verdict.lock().take() {
            self.route.head_series = verdict.head_series;
            return Err(verdict.error);
        }
        let mut missing = Vec::new();
        match awaited.and_then(|()| replies.take_output().unwrap_or_else(|| unreachable!("BUG: no replies"))) {
            Ok(replies) => {
                for (share, reply) in peers.shares.iter().zip(replies) {
                    self.distribution.get_or_insert(Distribution::Merged);
                    failed.extend(reply.is_none().then_some(share.leaf));
                    missing.extend(share.work.iter().filter(|_| reply.is_none()));
                    reply.map_or(Ok(()), |reply| work.merge(results, reply))?;
                }
            }
            Err(e) => {
                tracing::debug!(error = %e, "peers cannot evaluate their shares of a query, evaluating them here");
                (self.route.has_peers, self.distribution) = (false, Some(Distribution::Whole));
                missing.extend(away);
            }
        }
        Ok(missing)
    }
}
