//! Decides where the fragments of a query run.
//!
//! *Invariants:* a single node, and a query that reads only heads, decide without reading the bucket.
//!
//! *Not here:* the size of a query (`estimate`), dividing shards (`leaves`), evaluating (`fragments_client`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::dispatch::FanOut;
use super::estimate::{Estimate, Selector};
use super::leaves::{adjacent_shares, candidates, replica_shares};
use crate::error::{Error, Kind};
use crate::meta::{self, TenantMap, protocol};
use crate::model::ShardId;
use crate::promql::plan::{Fragment, Plan};
use crate::query::frontend::QueryEvaluator;
use crate::query::partitions::sole_shard_map;
use crate::query::rule::RuleQuery;
use crate::store::fetch_stats::with_fetch_stats;

pub(super) struct Route {
    pub(super) map: TenantMap,
    /// The shards that are sent away.
    pub(super) shards: BTreeSet<ShardId>,
    /// Set for a large query, which sends all shards away, to this node too, so that all are evaluated side by side.
    /// A small query sends those without a local replica, to few nodes.
    pub(super) fan_out: Option<FanOut<Vec<ShardId>>>,
}

impl QueryEvaluator<'_> {
    /// Returns `None` if this node should evaluate the whole query at once.
    pub(super) async fn route(&self, plan: &Plan, fragments: &[Fragment]) -> Result<Option<Route>, Error> {
        let (querier, local) = (&self.source.querier, self.source.local().await);
        let state = querier.meta.current();
        let Some(map) = sole_shard_map(&state, &self.source.tenant) else { return Ok(None) };
        if let Some(per_leaf) = self.samples_per_leaf().await {
            let is_divisible = map.home.is_none() && map.map.shards > 1;
            let min_samples = if is_divisible { per_leaf.saturating_mul(2) } else { u64::MAX };
            let requests = fragments.iter().map(|fragment| fragment.request).collect();
            let Estimate { samples, is_historical, .. } = self.estimate(plan, requests, min_samples).await?;
            if samples >= min_samples {
                let avoided = querier.remote.avoided();
                let candidates = candidates(&state, &self.ast.text, &avoided);
                let leaves = (samples / per_leaf) as usize;
                let shares = match is_historical && !candidates.is_empty() {
                    true => Some(adjacent_shares(map.map, &candidates[..leaves.min(candidates.len())])),
                    false => replica_shares(&state, map.map, leaves.min(state.nodes.len()), &avoided),
                };
                if let Some(shares) = shares {
                    let fan_out = Some(FanOut { shares, candidates });
                    return Ok(Some(Route { map, shards: map.map.ids().collect(), fan_out }));
                }
            }
            // A node without replicas is there to keep such reads away from the nodes that ingest.
            if is_historical && local.groups().is_empty() {
                return Ok(None);
            }
        }
        let is_missing = |shard: &ShardId| map.uses(*shard) && !local.has(meta::shard_group(map.map.epoch, *shard));
        let shards: BTreeSet<ShardId> = map.map.ids().filter(is_missing).collect();
        Ok(Some(Route { map, shards, fan_out: None }))
    }

    /// Returns `None` if the query must not be divided by its size.
    pub(super) async fn samples_per_leaf(&self) -> Option<u64> {
        let (querier, local) = (&self.source.querier, self.source.local().await);
        let state = querier.meta.current();
        // An explanation lists the reads of this node only.
        let may_divide = state.nodes.len() > 1 && local.trace.is_none() && state.protocol_level() >= protocol::FAN_OUT;
        Some(querier.config.query.samples_per_node).filter(|samples| may_divide && *samples > 0)
    }

    /// Estimates the storage requests of `plan` that have the indexes in `requests`.
    pub(super) async fn estimate(
        &self,
        plan: &Plan,
        requests: BTreeSet<usize>,
        min_samples: u64,
    ) -> Result<Estimate, Error> {
        let hours = self.engine.hours_requests(plan);
        let selector = |n: usize| Selector { request: &plan.requests[n], rollups: hours.get(n).copied() };
        let selectors: Vec<Selector<'_>> = requests.into_iter().map(selector).collect();
        let estimate = self.source.querier.estimate(&self.source.tenant, &selectors, min_samples, &self.active.budget);
        match with_fetch_stats(Arc::clone(&self.active.fetched), self.source.unless_cancelled(Box::pin(estimate))).await
        {
            // The query reports the error if it needs that file. The replicas may not.
            Err(e) if matches!(e.kind, Kind::Corrupt | Kind::Unavailable) => {
                if let Some(rule) = RuleQuery::current() {
                    rule.take_bucket_failure();
                }
                Ok(Estimate { samples: 0, is_historical: false, row_ms: i64::MAX })
            }
            estimate => estimate,
        }
    }
}
