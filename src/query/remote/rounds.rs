//! Aggregates many series of the heads in *rounds* of a few shards, so that a query holds one round and the groups.
//!
//! *Invariants:* rounds merge like the shares of other nodes, so the result is bit-identical to a single evaluation.
//!
//! *Not here:* batches of the series of blocks (`query::scan`).

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::runtime::Handle;

use crate::env::LongLock;
use crate::env::work::WaitFor;
use crate::error::{Error, HasKind, Kind};
use crate::head::HeadReader;
use crate::ingest::shard::machine::LockedShard;
use crate::promql::exec::Engine;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::partial::{Partial, Shape};
use crate::promql::plan::{Fragment, Op, Plan};
use crate::query::federated::Branch;
use crate::query::jobs::active::ActiveQuery;
use crate::query::jobs::budget::cancellable;
use crate::query::partitions::ShardSubset;
use crate::query::source::TenantSource;

/// The assumed memory of a selected series, with its labels and samples.
const SERIES_BYTES: u64 = 1 << 10;
/// A round aims at the query's available memory divided by this, because series may be larger.
const HEADROOM: u64 = 2;
/// Larger rounds over heads alone would only sort longer.
const MAX_ROUND_BYTES: u64 = 128 << 20;

/// The fragments of a query, for evaluation on this node.
pub(super) struct LocalFragments<'a> {
    pub engine: &'a Engine,
    pub plan: &'a Plan,
    pub fragments: &'a [Fragment],
    pub source: &'a TenantSource,
    pub active: &'a ActiveQuery,
    pub runtime: &'a Handle,
}

impl LocalFragments<'_> {
    /// Divides `subset` into at least one round. Series are spread by their hash, so one head stands for all.
    pub(super) fn rounds(&self, subset: &ShardSubset) -> Vec<ShardSubset> {
        let (budget, shards) = (&*self.active.budget, Vec::from_iter(subset.shards()));
        let max_series = self.round_bytes() / SERIES_BYTES;
        let Some(shard) = shards.iter().find_map(|shard| self.source.querier.shards.get(subset.group(*shard))) else {
            return vec![subset.clone()];
        };
        let (mut locked, mut series) = (LockedShard(shard.state.lock_read()), 0);
        let held: u64 = self.source.tenants().iter().map(|tenant| locked.0.series_of(tenant)).sum();
        if held * (self.fragments.len() * shards.len()) as u64 <= max_series {
            return vec![subset.clone()];
        }
        let oldest = locked.0.head.windows().iter().map(|window| window.min_t).min().unwrap_or(i64::MAX);
        let requests = BTreeSet::from_iter(self.fragments.iter().map(|fragment| fragment.request));
        for request in requests.into_iter().map(|at| &self.plan.requests[at]).filter(|r| r.sight.range.end >= oldest) {
            for Branch { tenant, matchers, .. } in self.source.branches(request) {
                series += HeadReader::new(&mut locked, &tenant).series_ids(&cancellable(&matchers, budget)).len();
            }
        }
        let rounds = shards.chunks((max_series / series.max(1)).max(1) as usize);
        rounds.map(|round| ShardSubset::of(subset.map, |shard| round.binary_search(&shard).is_ok())).collect()
    }

    fn round_bytes(&self) -> u64 {
        let start = self.fragments.iter().map(|fragment| self.plan.requests[fragment.request].sight.range.start).min();
        let horizon = |tenant| self.source.querier.tables.horizons().get(tenant).map(|horizon| horizon.newest_ms);
        let bytes = self.active.budget.available() / HEADROOM;
        match self.source.tenants().iter().any(|tenant| horizon(tenant) >= start) {
            // Each round decodes the labels of all matching series of a compacted block.
            true => bytes,
            false => (bytes / HEADROOM).min(MAX_ROUND_BYTES),
        }
    }

    /// Returns one partial result for each fragment. They stay charged to the query.
    pub(super) fn evaluate(&self, rounds: &[ShardSubset]) -> Result<Vec<Partial>, Error> {
        let (budget, shapes) = (&self.active.budget, shapes(self.plan, self.fragments));
        let mut merged = Vec::from_iter(shapes.iter().map(|_| Partial::default()));
        for round in rounds {
            let held = budget.held();
            let partials = self.evaluate_round(round)?;
            budget.set_held(held);
            for ((merged, partial), shape) in merged.iter_mut().zip(partials).zip(&shapes) {
                budget.charge(partial.rows.iter().map(|row| row.bytes(*shape) as u64).sum())?;
                merged.append(partial).map_err(to_error)?;
            }
        }
        Ok(merged)
    }

    fn evaluate_round(&self, shards: &ShardSubset) -> Result<Vec<Partial>, Error> {
        let Self { engine, plan, fragments, source, active, runtime } = *self;
        let requests = fragments.iter().map(|f| &plan.requests[f.request]).collect();
        let resharding = || Error::new(Kind::Unavailable, "a reshard has begun");
        let source = runtime.wait_for(source.restricted(shards, requests)).ok_or_else(resharding)?;
        let is_wanted = |request| fragments.iter().any(|f| f.request == request);
        let fetched = runtime.wait_for(engine.select(&source, plan, is_wanted, &active.cancel)).map_err(to_error)?;
        let meter = Some(Arc::clone(&active.budget) as _);
        engine.partials_of_selected(plan, fragments, fetched, &active.cancel, meter).map_err(to_error)
    }
}

pub(super) fn to_error(e: EvalError) -> Error {
    Error::new(e.kind(), e.to_string())
}

/// Returns the shape of each fragment's partial result: its aggregation and number of steps.
pub(super) fn shapes(plan: &Plan, fragments: &[Fragment]) -> Vec<Shape> {
    let shape = |f: &Fragment| match &plan.node(f.node).op {
        Op::Aggregate { op, .. } => Shape { op: *op, steps: plan.node(f.node).grid.len() },
        _ => unreachable!("BUG: a fragment ends with an aggregation"),
    };
    fragments.iter().map(shape).collect()
}
