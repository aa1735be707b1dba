//! Pushes aggregations down to other nodes, and merges the partial results.
//!
//! *Invariants:*
//! - The result, annotations included, is bit-identical to local evaluation. If that cannot be guaranteed, or anything
//!   fails, the query falls back to local evaluation. The user sees only the errors of the local evaluation.
//! - Each shard enters the result once.
//! - Remote evaluation is cancelled when the query stops waiting.
//! - Received data is charged to the query before it is decompressed.
//!
//! *Not here:* the serving side (`query::remote::fragments_server`), which aggregations merge (`promql::plan`), merging
//! (`promql::exec`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;

use super::heads_client::{MAX_IDLE_POLLS, RemoteHeads, RemoteReadError, next, nodes_of};
use super::rounds::{LocalFragments, shapes, to_error};
use super::routing::Route;
use super::wire::{EvaluateRpc, decompress};
use crate::env::work::WaitFor;
use crate::error::{Error, HasKind, Kind};
use crate::meta;
use crate::model::{NodeId, ShardId};
use crate::promql::exec::Times;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::partial::{self, Partial, Partials, Reader, Shape};
use crate::promql::exec::result::QueryResult;
use crate::promql::plan::{Fragment, Plan};
use crate::proto::v1::failure::Kind as FailureKind;
use crate::proto::v1::{EvaluateRequest, Failure, FragmentReads};
use crate::query::frontend::QueryEvaluator;
use crate::query::jobs::active::ActiveQuery;
use crate::query::jobs::budget::{ChargeGuard, QueryBudget};
use crate::query::metrics::Distribution;
use crate::query::partitions::ShardSubset;
use crate::query::querier::Querier;
use crate::store::fetch_stats::{FetchStats, FetchTotals};

/// Requests the fragments of one query from other nodes.
pub(super) struct FragmentClient<'a> {
    call: &'a EvaluateRpc,
    /// Template; the shard list is filled in per node.
    request: EvaluateRequest,
    shapes: Vec<Shape>,
    budget: &'a QueryBudget,
    stats: &'a FetchStats,
    remote: &'a RemoteHeads,
}

impl QueryEvaluator<'_> {
    /// Evaluates a plan with pushdown. Returns `None` if pushdown does not apply or fails.
    pub(crate) fn evaluate_distributed(&mut self, plan: &Plan, times: Times) -> Result<Option<QueryResult>, EvalError> {
        // Fragments cannot count samples per step or allow a partial response.
        if self.engine.options().count_samples || self.source.is_partial() || !self.source.is_known_to_peers() {
            return Ok(None);
        }
        // Other nodes know only the requested windows.
        if self.engine.borders().is_some() {
            return Ok(None);
        }
        let fragments = plan.fragments();
        // Dividing the series would leave the other selectors to this node.
        if fragments.iter().map(|f| f.request).collect::<BTreeSet<_>>().len() < plan.requests.len()
            && let Some(result) = self.evaluate_by_steps(plan).map_err(EvalError::Storage)?
        {
            return Ok(Some(result));
        }
        if fragments.is_empty() {
            return Ok(None);
        }
        let route = self.runtime.wait_for(self.route(plan, &fragments)).map_err(EvalError::Storage)?;
        Ok(route.and_then(|route| self.push_down(plan, fragments, times, &route)))
    }

    fn push_down(&mut self, plan: &Plan, fragments: Vec<Fragment>, times: Times, route: &Route) -> Option<QueryResult> {
        let (engine, source, active, runtime) = (&self.engine, &self.source, self.active, self.runtime);
        let here = LocalFragments { engine, plan, fragments: &fragments, source, active, runtime };
        let subset = ShardSubset::of(route.map, |shard| route.map.uses(shard) && !route.shards.contains(&shard));
        let (mut rounds, held_before) = (here.rounds(&subset), active.budget.held());
        let last = rounds.pop().filter(|_| !rounds.is_empty() || !route.shards.is_empty())?;
        let earlier = (!rounds.is_empty()).then(|| here.evaluate(&rounds)).transpose();
        let result = earlier.and_then(|earlier| self.merge(plan, &fragments, times, route, (earlier, &last)));
        if !route.shards.is_empty() {
            self.metrics.record_distribution(if result.is_ok() { Distribution::Merged } else { Distribution::Whole });
        }
        if let Err(e) = &result {
            tracing::debug!(error = %e, "distributed evaluation failed, evaluating locally");
            active.budget.set_held(held_before);
        }
        result.ok()
    }

    /// Evaluates the plan over the `last` round, with the results of the `earlier` ones and of the other nodes.
    fn merge(
        &mut self,
        plan: &Plan,
        fragments: &[Fragment],
        times: Times,
        route: &Route,
        (earlier, last): (Option<Vec<Partial>>, &ShardSubset),
    ) -> Result<QueryResult, Error> {
        let (querier, map, unavailable) =
            (&self.source.querier, route.map.map, |why| Error::new(Kind::Unavailable, why));
        let call = querier.evaluate.as_ref().ok_or_else(|| unavailable("this querier has no peers"))?;
        let requests = fragments.iter().map(|f| &plan.requests[f.request]).collect();
        let (request, shapes) = (self.request(plan, fragments, map), shapes(plan, fragments));
        let client = FragmentClient::new(call, request, shapes, self.active, querier);
        let source = self.runtime.wait_for(self.source.restricted(last, requests));
        let source = source.ok_or_else(|| unavailable("a reshard has begun"))?;
        let fetched =
            async { self.engine.select(&source, plan, |_| true, &self.active.cancel).await.map_err(to_error) };
        let groups: Vec<_> = route.shards.iter().map(|s| meta::shard_group(map.epoch, *s)).collect();
        let remote_partials = querier.remote.unless_quorum_lost(&groups, querier.fetch_partials(&client, route));
        let (fetched, mut responses) = self.runtime.wait_for(async { futures::try_join!(fetched, remote_partials) })?;
        responses.extend(earlier);
        self.active.record_cost(|s| s.prepare += self.timer.next());
        let (parts, meter) = ((fetched, by_fragment(fragments, responses)), Arc::clone(&self.active.budget) as _);
        self.engine.evaluate_selected(plan, parts, times, &self.active.cancel, Some(meter)).map_err(to_error)
    }

    pub(super) fn request(&self, plan: &Plan, fragments: &[Fragment], map: meta::ShardMap) -> EvaluateRequest {
        let (options, parser_options) = (self.engine.options(), self.parser_options);
        EvaluateRequest {
            version: partial::VERSION,
            tenant: self.source.tenant.as_str().to_owned(),
            query: self.ast.text.to_string(),
            start: plan.grid.start,
            end: plan.grid.end,
            step: plan.grid.step,
            lookback: options.lookback,
            hours_span: options.hours_span,
            experimental_functions: parser_options.experimental_functions,
            extended_range_selectors: parser_options.extended_range_selectors,
            fill_modifiers: parser_options.fill_modifiers,
            delayed_name_removal: options.delayed_name_removal,
            use_start_timestamps: options.use_start_timestamps,
            type_and_unit_labels: options.type_and_unit_labels,
            nodes: fragments.iter().map(|f| f.node.0).collect(),
            epoch: map.epoch.0,
            shards: map.shards,
            shard_ids: Vec::new(),
            max_samples: options.limits.max_samples as u64,
            max_bytes: options.limits.max_bytes as u64,
        }
    }
}

/// Regroups responses by fragment. Each response holds all fragments in order.
fn by_fragment(fragments: &[Fragment], responses: Vec<Vec<Partial>>) -> Partials {
    let mut all: Partials = fragments.iter().map(|f| (f.node, Vec::new())).collect();
    for response in responses {
        for (fragment, partial) in fragments.iter().zip(response) {
            all.entry(fragment.node).or_default().push(partial);
        }
    }
    all
}

impl Querier {
    /// Fetches partial results for the shards of `route`, retrying on other nodes after a failure.
    async fn fetch_partials(&self, client: &FragmentClient<'_>, route: &Route) -> Result<Vec<Vec<Partial>>, Error> {
        if let Some(fan_out) = &route.fan_out {
            return fan_out.run(|node, shards| client.call(node, shards)).await;
        }
        let (mut responses, mut failed, mut missing_shards) = (Vec::new(), BTreeSet::new(), route.shards.clone());
        while !missing_shards.is_empty() {
            let assigned =
                assign_shards(&self.meta.current(), route.map.map, &missing_shards, &failed, &self.remote.avoided())?;
            let calls = assigned
                .into_iter()
                .map(|(node, shards)| async move { (client.call(node, &shards).await, node, shards) });
            for (response, node, shards) in join_all(calls).await {
                match response {
                    Ok(response) => {
                        missing_shards.retain(|shard| !shards.contains(shard));
                        responses.push(response);
                    }
                    Err(RemoteReadError::Fatal(e)) => return Err(e),
                    Err(RemoteReadError::Retryable(_)) => {
                        failed.insert(node);
                    }
                }
            }
        }
        Ok(responses)
    }
}

/// Assigns shards greedily, so as to use few nodes. Ties follow the order of `nodes_of`, which differs by shard to
/// spread load. Nodes in `failed` get no shards. Nodes in `avoided`, which failed recently, get only the shards that no
/// other node has.
fn assign_shards(
    state: &meta::State,
    map: meta::ShardMap,
    missing_shards: &BTreeSet<ShardId>,
    failed: &BTreeSet<NodeId>,
    avoided: &BTreeSet<NodeId>,
) -> Result<BTreeMap<NodeId, Vec<ShardId>>, Error> {
    let mut unassigned = missing_shards.clone();
    let mut assigned = BTreeMap::new();
    while let Some(first) = unassigned.first().copied() {
        let nodes_of = |shard: ShardId| {
            let nodes = nodes_of(state, meta::shard_group(map.epoch, shard), false).into_iter();
            let (avoided_nodes, preferred): (Vec<NodeId>, Vec<NodeId>) =
                nodes.filter(|node| !failed.contains(node)).partition(|node| avoided.contains(node));
            if preferred.is_empty() { avoided_nodes } else { preferred }
        };
        let shards_on = |node: NodeId| unassigned.iter().copied().filter(move |shard| nodes_of(*shard).contains(&node));
        // Reversed because `max_by_key` returns the last of equal elements.
        let Some(node) = nodes_of(first).into_iter().rev().max_by_key(|node| shards_on(*node).count()) else {
            return Err(Error::new(Kind::Unavailable, format!("no node evaluates shard {}", first.0)));
        };
        let shards: Vec<ShardId> = shards_on(node).collect();
        unassigned.retain(|shard| !shards.contains(shard));
        assigned.insert(node, shards);
    }
    Ok(assigned)
}

impl<'a> FragmentClient<'a> {
    pub(super) fn new(
        call: &'a EvaluateRpc,
        request: EvaluateRequest,
        shapes: Vec<Shape>,
        active: &'a ActiveQuery,
        querier: &'a Querier,
    ) -> Self {
        Self { call, request, shapes, budget: &active.budget, stats: &active.fetched, remote: &querier.remote }
    }

    /// Fetches one node's partial results for `shards`. If the node is at fault, later queries avoid it.
    pub(super) async fn call(&self, node: NodeId, shards: &[ShardId]) -> Result<Vec<Partial>, RemoteReadError> {
        let response = self.receive(node, shards).await;
        if let Err(RemoteReadError::Retryable(e)) = &response {
            tracing::debug!(%node, error = %e, "node failed to evaluate a query fragment");
            self.remote.avoid(node);
        }
        response
    }

    async fn receive(&self, node: NodeId, shards: &[ShardId]) -> Result<Vec<Partial>, RemoteReadError> {
        let shard_ids = shards.iter().map(|shard| shard.0).collect();
        let mut replies = (self.call)(node, EvaluateRequest { shard_ids, ..self.request.clone() });
        let mut charge_guard = ChargeGuard::new(self.budget);
        let mut reader = Reader::new(self.shapes.clone());
        // `MAX_IDLE_POLLS` holds a short and a long timeout for a silent node. Use the short one, because the query can
        // still fall back to local evaluation.
        while let Some(reply) = next(&mut replies, self.budget, MAX_IDLE_POLLS[0]).await? {
            let reply = reply.map_err(|e| RemoteReadError::Retryable(Error::new(e.kind(), e.to_string())))?;
            if let Some(failure) = reply.failure {
                return Err(classify_failure(node, &failure));
            }
            if let Some(FragmentReads { requests, bytes, cache_hits, cache_misses, hours, rollups }) = reply.reads {
                self.stats.add(FetchTotals { requests, bytes, cache_hits, cache_misses });
                self.stats.hours.fetch_add(hours, Ordering::Relaxed);
                self.stats.rollups.fetch_add(rollups, Ordering::Relaxed);
            }
            let bytes = reply.data.len() as u64 + u64::from(reply.raw_bytes);
            charge_guard.charge(bytes).map_err(RemoteReadError::Fatal)?;
            let data = decompress(&reply.data, reply.raw_bytes).map_err(|e| corrupt_response(node, &e))?;
            reader.read(&data, &mut |bytes| charge_guard.charge(bytes as u64)).map_err(RemoteReadError::Fatal)?;
            charge_guard.release(bytes);
        }
        let partials =
            reader.finish().map_err(|e| RemoteReadError::Retryable(Error::new(Kind::Unavailable, e.to_string())))?;
        self.check(&partials, shards).map_err(|e| corrupt_response(node, &e))?;
        charge_guard.keep();
        Ok(partials)
    }

    /// Checks that all rows belong to requested shards. A row's partition is its shard, except that an aggregation that
    /// does not depend on order, such as `count`, combines all shards in partition 0.
    fn check(&self, partials: &[Partial], shards: &[ShardId]) -> Result<(), String> {
        for (partial, shape) in partials.iter().zip(&self.shapes) {
            let is_requested = |partition: u32| match shape.op.depends_on_order() {
                true => shards.contains(&ShardId(partition)),
                false => partition == 0,
            };
            if let Some(row) = partial.rows.iter().find(|row| !is_requested(row.partition)) {
                return Err(format!("shard {} was not requested", row.partition));
            }
        }
        Ok(())
    }
}

fn corrupt_response(node: NodeId, e: &dyn std::fmt::Display) -> RemoteReadError {
    RemoteReadError::Fatal(Error::new(
        Kind::Corrupt,
        format!("node {node} sent a partial result that cannot be read: {e}"),
    ))
}

/// Classifies a failure by whether another node is worth trying.
fn classify_failure(node: NodeId, failure: &Failure) -> RemoteReadError {
    let error = Error::new(Kind::Unavailable, format!("node {node}: {}", failure.message));
    match failure.kind() {
        FailureKind::Unavailable | FailureKind::NotFound => RemoteReadError::Retryable(error),
        _ => RemoteReadError::Fatal(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{Placement, ShardMap, shard_group};
    use crate::model::Epoch;
    use crate::raft::ReplicaId;

    /// Builds a meta state; `placements` lists the nodes of each shard.
    fn state(placements: &[&[u64]]) -> (meta::State, ShardMap) {
        let map = ShardMap { epoch: Epoch(1), shards: placements.len() as u32 };
        let mut state = meta::State { epochs: vec![map], ..meta::State::default() };
        for (shard, nodes) in map.ids().zip(placements) {
            let replicas = nodes.iter().map(|n| (ReplicaId(u64::from(shard.0) * 10 + n), NodeId(*n))).collect();
            state.groups.insert(shard_group(map.epoch, shard), Placement { replicas, ..Placement::default() });
        }
        (state, map)
    }

    fn assigned(placements: &[&[u64]], missing_shards: &[u32], failed: &[u64]) -> Result<Vec<(u64, Vec<u32>)>, String> {
        assigned_avoiding(&[], placements, missing_shards, failed)
    }

    fn assigned_avoiding(
        avoided: &[u64],
        placements: &[&[u64]],
        missing_shards: &[u32],
        failed: &[u64],
    ) -> Result<Vec<(u64, Vec<u32>)>, String> {
        let (state, map) = state(placements);
        let missing_shards = missing_shards.iter().copied().map(ShardId).collect();
        let [failed, avoided] = [failed, avoided].map(|nodes| nodes.iter().copied().map(NodeId).collect());
        let assigned = assign_shards(&state, map, &missing_shards, &failed, &avoided).map_err(|e| e.message)?;
        Ok(assigned.into_iter().map(|(node, shards)| (node.0, shards.iter().map(|s| s.0).collect())).collect())
    }

    #[test]
    fn shards_are_assigned_once_and_to_few_nodes() {
        let placements: [&[u64]; 4] = [&[1, 2], &[2, 3], &[3, 4], &[2, 4]];
        assert_eq!(assigned(&placements, &[0, 1, 3], &[]).unwrap(), [(2, vec![0, 1, 3])]);
        let assignment = assigned(&placements, &[0, 1, 2, 3], &[]).unwrap();
        assert_eq!(assignment.len(), 2);
        let mut all: Vec<u32> = assignment.into_iter().flat_map(|(_, shards)| shards).collect();
        all.sort_unstable();
        assert_eq!(all, [0, 1, 2, 3]);
    }

    #[test]
    fn failed_nodes_are_skipped_until_a_shard_has_none_left() {
        let placements: [&[u64]; 2] = [&[1, 2], &[2, 3]];
        assert_eq!(assigned(&placements, &[0, 1], &[2]).unwrap(), [(1, vec![0]), (3, vec![1])]);
        assert_eq!(assigned(&placements, &[0, 1], &[2, 3]).unwrap_err(), "no node evaluates shard 1");
        assert_eq!(assigned(&[&[]], &[0], &[]).unwrap_err(), "no node evaluates shard 0");
    }

    #[test]
    fn an_avoided_node_is_the_last_resort() {
        let placements: [&[u64]; 3] = [&[2], &[1, 2], &[2, 3]];
        assert_eq!(
            assigned_avoiding(&[2], &placements, &[0, 1, 2], &[]).unwrap(),
            [(1, vec![1]), (2, vec![0]), (3, vec![2])]
        );
        assert_eq!(assigned_avoiding(&[2], &placements, &[1], &[1]).unwrap(), [(2, vec![1])]);
    }
}
