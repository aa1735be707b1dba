//! Evaluates a share on this node, in pieces, of which each free core takes one at a time.
//!
//! *Invariants:* the query holds the merged results, and one piece for each thread. A piece that fails leaves nothing behind.
//!
//! *Not here:* threads and halving (`queue`), batches of the series of blocks (`storage::scan`), which shards this node gets (`placement`).

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::queue::{MAX_PARTS, Piece, run_pieces};
use super::shapes::has_join;
use crate::evaluation::stage_timer::StageTimer;
use crate::jobs::accounts::call_with_account;
use crate::jobs::active::ActiveQuery;
use crate::rule::{RuleQuery, call_with_rule};
use crate::storage::partitions::{HashPart, ShardSubset};
use crate::storage::source::{Subsets, TenantSource};
use metrolith_catalog::meta::{self, ShardMap, TenantMap};
use metrolith_env::work::WaitFor;
use metrolith_model::{Epoch, ShardId, TenantId};
use metrolith_promql::batches::{Delivery, Selected};
use metrolith_promql::exec::divided::{Read, Results, Work};
use metrolith_promql::exec::error::Error;
use metrolith_promql::plan::Plan;

/// The assumed memory of a selected series, with its labels and samples.
const SERIES_BYTES: u64 = 1 << 10;
/// A piece aims at the query's available memory divided by this, because series may be larger.
const HEADROOM: u64 = 2;
/// Shards that share no block are not joined beyond this, because the processor's caches would not hold them.
const HEAD_PIECE_BYTES: u64 = 16 << 20;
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

    /// How many of `series` one shard has.
    pub(super) fn per_shard(&self, series: u64) -> u64 {
        series / u64::from(self.tenants.iter().map(TenantMap::width).fold(1, u32::max))
    }

    /// The shards that have series of the tenants.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.map.ids().filter(|shard| self.tenants.iter().any(|tenant| tenant.uses(*shard)))
    }
}

/// Refuses selectors with more than about `series`. A share reads blocks as a large query does, so there only a join gains
/// by that.
fn small_delivery(plan: &Plan, layout: &Layout, series: u64) -> Delivery {
    let block_series = if has_join(plan) { series } else { u64::MAX };
    Delivery::UpTo { head_series: layout.per_shard(series), block_series }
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
        let timer = Mutex::new(timer);
        let evaluate = |piece: Piece<'_>, delivery: Delivery, threads: usize| {
            self.active.record_cost(|cost| cost.evaluate += timer.lock().next());
            let (budget, subsets) = (Arc::new(budget.for_piece(threads)), self.subsets(piece));
            let source = self.source.for_piece(&budget);
            let selects = reads.iter().map(|read| source.select_in(Some(&subsets), read.clone(), delivery));
            let selected = self
                .runtime
                .wait_for(stream::iter(selects).buffered(READS_IN_FLIGHT).try_collect::<Vec<Selected<'_>>>());
            self.active.record_cost(|cost| cost.prepare += timer.lock().next());
            work.evaluate(selected.map_err(Error::Storage)?, &self.active.cancel, Some(budget as _))
        };
        let charge = |results: &Results| {
            budget.check_series(results.reads().map(|read| read.series).max().unwrap_or(0)).map_err(Error::Storage)?;
            budget.set_held(held);
            budget.charge(results.bytes() as u64).map_err(Error::Bytes)
        };
        let mut merge = |found: Results| {
            work.merge(results, found)?;
            charge(results)?;
            Ok(if work.is_void(results) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        if work.division.sizes.is_none() {
            let delivery = small_delivery(&work.division.plan, self.layout, small_series);
            return merge(evaluate(Piece { shards: self.shards, part: HashPart::ALL }, delivery, 1)?).map(drop);
        }
        let (rule, account) = (RuleQuery::current(), &self.active.claim.account);
        let on_any_thread = |piece: Piece<'_>, threads: usize| {
            let _context = self.runtime.enter();
            let evaluate = || evaluate(piece, Delivery::WholeOrBatches, threads);
            call_with_rule(rule.clone(), || call_with_account(account, evaluate))
        };
        let (pieces, fitting) = self.first_pieces(&reads, work.engine.helpers().has_free());
        let helpers = work.engine.helpers().borrow(pieces.len().min(fitting).saturating_sub(1));
        run_pieces(pieces, helpers, &on_any_thread, &mut merge)?;
        charge(results)
    }

    /// Pieces whose series of the heads probably fit. A node without replicas cannot count them. Also returns how many
    /// fit side by side.
    fn first_pieces(&self, reads: &[Read<'_>], has_helper: bool) -> (VecDeque<Piece<'a>>, usize) {
        let series: u64 = reads.iter().map(|read| self.source.head_series(read.request, read.narrowing)).sum();
        let bytes = (self.active.budget.available() / HEADROOM).max(1);
        let shard_bytes = match self.runtime.wait_for(self.source.local()).is_empty() {
            true => bytes.min(HEAD_PIECE_BYTES),
            false => (series * SERIES_BYTES / self.layout.shards().count().max(1) as u64).max(1),
        };
        let reads_shared_blocks = |read: &Read<'_>| {
            let mut tenants = self.source.tenants().iter().zip(&self.layout.tenants);
            tenants.any(|(tenant, map)| self.source.querier.has_shared_blocks(tenant, map, read.request.sight.range))
        };
        // Each piece tests all matching series of a compacted block, so helpers divide such reads within a piece.
        let piece_bytes = match reads.iter().any(reads_shared_blocks) {
            true => bytes,
            false => HEAD_PIECE_BYTES.max(shard_bytes).min((bytes / (1 + u64::from(has_helper))).max(1)),
        };
        let count = shard_bytes.div_ceil(piece_bytes).min(MAX_PARTS);
        let parts = |shards| (0..count).map(move |index| Piece { shards, part: HashPart { index, count } });
        let pieces = self.shards.chunks((piece_bytes / shard_bytes).max(1) as usize).flat_map(parts);
        (pieces.collect(), (bytes / piece_bytes) as usize)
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
