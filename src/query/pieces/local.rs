//! Evaluates a share on this node, one piece after the other.
//!
//! *Invariants:* the query holds one piece and the merged results. A piece that fails leaves nothing behind.
//!
//! *Not here:* batches of the series of blocks (`storage::scan`), which shards this node gets (`placement`).

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::runtime::Handle;

use super::shapes::has_join;
use crate::evaluation::stage_timer::StageTimer;
use crate::jobs::active::ActiveQuery;
use crate::storage::partitions::{HashPart, ShardSubset};
use crate::storage::source::{Subsets, TenantSource};
use metrolith_catalog::meta::{self, ShardMap, TenantMap};
use metrolith_env::work::WaitFor;
use metrolith_model::{Epoch, ShardId, TenantId};
use metrolith_promql::batches::{Delivery, Selected};
use metrolith_promql::exec::divided::{Read, Results, Work};
use metrolith_promql::exec::error::{Error, Remedy};
use metrolith_promql::plan::Plan;

/// The assumed memory of a selected series, with its labels and samples.
const SERIES_BYTES: u64 = 1 << 10;
/// A piece aims at the query's available memory divided by this, because series may be larger.
const HEADROOM: u64 = 2;
/// Shards that lie in heads alone are not joined beyond this, because the processor's caches would not hold them.
const HEAD_PIECE_BYTES: u64 = 16 << 20;
/// Each part of a shard looks at all its matching series.
const MAX_PARTS: u64 = 64;
const READS_IN_FLIGHT: usize = 16;

/// Assigns the series of a query to shards. Peers get it from the asking node, whose view may differ from theirs.
pub(super) struct Layout {
    pub map: ShardMap,
    /// The shards of each tenant that is read.
    pub tenants: Vec<TenantMap>,
}

impl Layout {
    pub(super) fn of(state: &meta::State, tenants: &[TenantId]) -> Self {
        let map = state.shard_map;
        Self { map, tenants: tenants.iter().map(|tenant| state.tenant_map(map, tenant)).collect() }
    }

    /// Divides history among all nodes, however few shards its tenants use today. Shards of an epoch that does not
    /// exist are mere ranges of keys, which any head and block may overlap.
    pub(super) fn spread_history(&mut self, is_by_key: bool) {
        if !self.tenants.iter().all(TenantMap::is_spread) {
            self.map.epoch = Epoch(u32::MAX.into());
            self.tenants.fill(TenantMap { map: self.map, is_by_key, ..TenantMap::default() });
        }
    }

    /// Gives each tenant's map its first `counts` splits. Returns `None` if `state` lacks some.
    pub(super) fn with_splits(&self, state: &meta::State, tenants: &[TenantId], counts: &[u32]) -> Option<Self> {
        let mut maps = self.tenants.clone();
        for ((map, tenant), count) in maps.iter_mut().zip(tenants).zip(counts) {
            map.splits = state.splits_of(self.map.epoch, tenant).get(..*count as usize)?.iter().cloned().collect();
        }
        Some(Self { map: self.map, tenants: maps })
    }

    /// The shards that have series of the tenants.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.map.ids().filter(|shard| self.tenants.iter().any(|tenant| tenant.uses(*shard)))
    }
}

/// Refuses selectors with more than about `series`. Blocks come in batches anyway, so only a join gains by that.
pub(super) fn small_delivery(plan: &Plan, layout: &Layout, series: u64) -> Delivery {
    let shards = layout.tenants.iter().map(TenantMap::width).fold(1, u32::max);
    let block_series = if has_join(plan) { series } else { u64::MAX };
    Delivery::UpTo { head_series: series / u64::from(shards), block_series }
}

#[derive(Clone, Copy)]
struct Piece<'s> {
    shards: &'s [ShardId],
    part: HashPart,
}

impl Piece<'_> {
    /// Only the piece itself, if it is too small.
    fn halves(self, max_parts: u64) -> Vec<Self> {
        match self.shards.len() {
            2.. => self.shards.chunks(self.shards.len().div_ceil(2)).map(|shards| Self { shards, ..self }).collect(),
            _ if self.part.count < max_parts => self.part.halves().map(|part| Self { part, ..self }).into(),
            _ => vec![self],
        }
    }
}

pub(super) struct LocalShare<'a> {
    pub source: &'a TenantSource,
    pub active: &'a ActiveQuery,
    pub runtime: &'a Handle,
    pub layout: &'a Layout,
    pub shards: &'a [ShardId],
}

impl<'a> LocalShare<'a> {
    /// Merges the share into `results`, and charges these. A small query is one piece, with up to `small_series`.
    pub(super) fn evaluate(
        &self,
        work: &Work<'_>,
        small_series: u64,
        timer: &mut StageTimer,
        results: &mut Results,
    ) -> Result<(), Error> {
        let (reads, budget, held) = (work.reads(), &self.active.budget, self.active.budget.held());
        let mut evaluate = |subsets: &Subsets, delivery: Delivery| {
            self.active.record_cost(|cost| cost.evaluate += timer.next());
            let selects = reads.iter().map(|read| self.source.select_in(Some(subsets), read.clone(), delivery));
            let selected = self
                .runtime
                .wait_for(stream::iter(selects).buffered(READS_IN_FLIGHT).try_collect::<Vec<Selected<'_>>>());
            self.active.record_cost(|cost| cost.prepare += timer.next());
            work.evaluate(selected.map_err(Error::Storage)?, &self.active.cancel, Some(Arc::clone(budget) as _))
        };
        let mut merge = |found: Results| {
            work.merge(results, found)?;
            budget.check_series(results.reads().map(|read| read.series).max().unwrap_or(0)).map_err(Error::Storage)?;
            budget.set_held(held);
            budget.charge(results.bytes() as u64).map_err(Error::Bytes)?;
            Ok(if work.is_void(results) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        if work.division.sizes.is_some() {
            return self.in_pieces(
                &reads,
                MAX_PARTS,
                &mut |subsets| evaluate(subsets, Delivery::WholeOrBatches),
                &mut merge,
            );
        }
        let subsets = self.subsets(Piece { shards: self.shards, part: HashPart::ALL });
        merge(evaluate(&subsets, small_delivery(&work.division.plan, self.layout, small_series))?).map(drop)
    }

    /// Calls `evaluate` for each piece, releases what that has charged, and passes its result to `merge`.
    pub(super) fn in_pieces<T>(
        &self,
        reads: &[Read<'_>],
        max_parts: u64,
        evaluate: &mut dyn FnMut(&Subsets) -> Result<T, Error>,
        merge: &mut dyn FnMut(T) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let (budget, mut pieces) = (&self.active.budget, self.first_pieces(reads, max_parts));
        while let Some(piece) = pieces.pop_front() {
            let held = budget.held();
            let outcome = evaluate(&self.subsets(piece));
            budget.set_held(held);
            match outcome {
                // Series are spread by their key, so the other pieces would not fit either.
                Err(e) if e.remedy() == Remedy::SmallerPieces && piece.halves(max_parts).len() > 1 => {
                    pieces = [piece].into_iter().chain(pieces).flat_map(|piece| piece.halves(max_parts)).collect();
                }
                outcome => {
                    if merge(outcome?)?.is_break() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Pieces whose series of the heads probably fit. A node without replicas cannot count them.
    fn first_pieces(&self, reads: &[Read<'_>], max_parts: u64) -> VecDeque<Piece<'a>> {
        let series: u64 = reads.iter().map(|read| self.source.head_series(read.request, read.narrowing)).sum();
        let bytes = (self.active.budget.available() / HEADROOM).max(1);
        let shard_bytes = match self.runtime.wait_for(self.source.local()).is_empty() {
            true => bytes.min(HEAD_PIECE_BYTES),
            false => (series * SERIES_BYTES / self.layout.shards().count().max(1) as u64).max(1),
        };
        let reads_blocks = |read: &Read<'_>| {
            self.source
                .tenants()
                .iter()
                .any(|tenant| self.source.querier.has_blocks_from(tenant, read.request.sight.range.start))
        };
        // Each piece decodes the labels of all matching series of a compacted block.
        let joined_bytes = if reads.iter().any(reads_blocks) { bytes } else { bytes.min(HEAD_PIECE_BYTES) };
        let count = shard_bytes.div_ceil(bytes).min(max_parts);
        let parts = |shards| (0..count).map(move |index| Piece { shards, part: HashPart { index, count } });
        self.shards.chunks((joined_bytes / shard_bytes).max(1) as usize).flat_map(parts).collect()
    }

    fn subsets(&self, piece: Piece<'_>) -> Subsets {
        let (local, mut subsets) = (self.runtime.wait_for(self.source.local()), Subsets::new());
        for (tenant, map) in self.source.tenants().iter().zip(&self.layout.tenants) {
            if piece.shards.iter().any(|shard| map.uses(*shard)) {
                subsets
                    .insert(tenant.clone(), local.restricted(ShardSubset::of(map.clone(), piece.shards, piece.part)));
            }
        }
        subsets
    }
}
