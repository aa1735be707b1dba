//! Reads the series of one selector from heads and blocks.
//!
//! *Terms:* a shard's *flush floor* is the sequence number of its last completed flush.
//!
//! *Flow:*
//! 1. Read all heads, then the blocks up to each shard's flush floor.
//! 2. Group the samples by series and return one cursor per series, or leave that to `query::cache::flushed` or
//!    `scan`.
//!
//! *Invariants:*
//! - A shard's flush floor is read after its head, and the table is read at a version that includes all those flushes.
//!   Blocks of later flushes are skipped, because the head still held their samples.
//! - Samples flushed during a head read may appear in both head and block; `merge` keeps one copy.
//!
//! *Not here:* local and remote heads (`heads`), assembling series (`gather`, `merge`,
//! `query::cache::label_cache`).

use std::collections::HashMap;
use std::sync::Arc;

use super::gather::{SERIES_BYTES, SeriesCollector, in_any_order};
use super::heads::{HeadRead, LocalShards};
use super::rollups::{BlockSelector, ReadMode, TableBlocks};
use super::scan::{Found, Heads, Scan, not_small};
use crate::cache::label_cache::{HeadSelection, SelectorKey, SeriesList};
use crate::jobs::budget::{BatchedCharge, QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use metrolith_catalog::meta::shard_group;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::Error;
use metrolith_model::hours::ceil_hour;
use metrolith_model::{Matcher, SampleSelection, TenantId, TimeRange};
use metrolith_promql::batches::Delivery;
use metrolith_promql::exec::divided::PartFilter;
use metrolith_promql::source::{SelectRequest, SeriesSet};
use metrolith_raft::GroupId;
use metrolith_storage::head::{Extract, HeadPartKind, HeadReader, HeadSeries, LabelTest};

/// The order in which a selection returns its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeriesOrder {
    Labels,
    Any,
    /// Any order, and the labels may be left out.
    Unlabelled,
}

#[derive(Clone, Copy)]
pub(crate) struct SelectOptions<'a> {
    pub order: SeriesOrder,
    pub delivery: Delivery,
    /// Further matchers. A trace does not show them.
    pub narrowing: &'a [Matcher],
    /// In any order, all other labels may be left out.
    pub labels: Option<&'a [&'a str]>,
    /// Other series may be left out.
    pub part: Option<&'a PartFilter>,
}

/// Lets heads apply a filter of the engine, which they do not know.
struct InPart<'a>(&'a PartFilter);

impl LabelTest for InPart<'_> {
    fn reads(&self, name: &str) -> bool {
        self.0.reads(name)
    }

    fn accepts(&self, pairs: &mut dyn Iterator<Item = (&str, &str)>, buffer: &mut String) -> bool {
        self.0.may_have(pairs, buffer)
    }
}

/// The series selected from one head, unless they exceeded the query's budget.
type SelectedHead = HeadRead<Result<HeadSelection, Error>>;

/// One selector's read.
#[derive(Clone, Copy)]
struct SelectorRead<'a> {
    local: &'a LocalShards,
    query: HeadQuery<'a>,
    selection: SampleSelection,
    budget: &'a QueryBudget,
}

impl Querier {
    /// Selects the matching series with their samples or hourly summaries.
    pub(crate) async fn select(
        &self,
        local: &LocalShards,
        tenant: &TenantId,
        request: (&SelectRequest, ReadMode),
        order: SeriesOrder,
        budget: &QueryBudget,
    ) -> Result<SeriesSet, Error> {
        let options = SelectOptions { order, delivery: Delivery::Whole, narrowing: &[], labels: None, part: None };
        match self.select_as(local, tenant, request, options, budget).await? {
            Found::Whole(set) => Ok(set),
            Found::Batches(_) => unreachable!("BUG: a select has batches that were not asked for"),
        }
    }

    /// Like [`Querier::select`], in batches if `delivery` allows them and the blocks need them.
    pub(crate) async fn select_as<'a>(
        &'a self,
        local: &'a LocalShards,
        tenant: &TenantId,
        (request, mode): (&SelectRequest, ReadMode),
        options @ SelectOptions { order, delivery, .. }: SelectOptions<'_>,
        budget: &'a QueryBudget,
    ) -> Result<Found<'a>, Error> {
        // `sight` is the samples that the selector needs. The budget clips it to the tenant's `max_query_lookback`.
        let Some(range) = budget.visible(request.sight.range) else { return Ok(Found::Whole(SeriesSet::default())) };
        // Estimates need whole hours, so they go without the hour that the limit cuts.
        let range = match mode {
            ReadMode::Estimated(_) if range != request.sight.range => {
                TimeRange::new(range.end.min(ceil_hour(range.start) + 1), range.end)
            }
            _ => range,
        };
        let mut matchers = cancellable(&request.matchers, budget);
        matchers.extend_from_slice(options.narrowing);
        let trace = local.trace.as_ref().map(|trace| trace.begin(&request.matchers));
        let query = HeadQuery { tenant, kind: HeadPartKind::Samples, reduction: None, matchers: &matchers, range };
        let selection = SampleSelection { range, ..request.sight };
        let read = SelectorRead { local, query, selection, budget };
        let cache = local.label_cache.as_ref().filter(|_| matches!(order, SeriesOrder::Labels));
        let cached = cache.map(|cache| cache.entry(SelectorKey::new(tenant, &matchers, local.groups())));
        let (heads, blocks) = self.select_heads(read, options, cached.as_ref().map(|cached| &*cached.list)).await?;
        if let Some(trace) = &trace {
            for head in &heads {
                let series = head.found.as_ref().map_or(0, |found| found.series.len());
                trace.record_head(head.group, local.has(head.group), series);
            }
        }
        // A range that `max_query_lookback` has clipped may begin within an hour, so it is read as samples.
        let has_whole_hours = range == request.sight.range || matches!(mode, ReadMode::Estimated(_));
        let mode = if has_whole_hours { blocks.mode_for(mode) } else { mode.without_hours() };
        if mode.has_hours() || !has_distinct_series(&heads, &blocks) {
            let (readers, bucket) = (&self.blocks, self.tables.bucket().store());
            let (retention, local) = (Some(self.config.limits_of(tenant)), Some(local));
            let selector = BlockSelector {
                readers,
                bucket,
                budget,
                matchers,
                selection,
                blocks,
                order,
                part: options.part.cloned(),
                retention,
                local,
                trace,
            };
            return Box::pin(select_with_blocks(tenant, selector, with_epochs(heads)?, mode, delivery)).await;
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        // The series of a remote head have other ids in each read.
        let series = if let Some(cached) = cached.filter(|_| heads.iter().all(|head| local.has(head.group))) {
            let heads = heads.into_iter().map(|head| head.found).collect::<Result<_, _>>()?;
            cached.into_sorted(heads)
        } else if matches!(order, SeriesOrder::Labels) {
            SeriesCollector::with_heads(with_epochs(heads)?).into_sorted()
        } else {
            in_any_order(heads.into_iter().map(|head| Ok(head.found?.series)).collect::<Result<_, Error>>()?)
        };
        budget.check_series(series.len() as u64)?;
        Ok(Found::Whole(SeriesSet { series, warnings: local.warnings() }))
    }

    /// Like [`Querier::read`], for samples. Series in `cached` take their labels from there.
    async fn select_heads(
        &self,
        SelectorRead { local, query, selection, budget }: SelectorRead<'_>,
        options: SelectOptions<'_>,
        cached: Option<&SeriesList>,
    ) -> Result<(Vec<SelectedHead>, TableBlocks), Error> {
        let labels = match options.order {
            SeriesOrder::Labels => None,
            SeriesOrder::Any => options.labels,
            SeriesOrder::Unlabelled => Some(&[][..]),
        };
        let mut labels = labels.filter(|_| !self.has_blocks_from(query.tenant, selection.range.start));
        let subset = local.subset.as_ref().filter(|subset| !subset.has_all());
        let is_wanted = |series| subset.is_none_or(|subset| subset.has_series(series));
        let in_part = options.part.map(InPart);
        let max_series = if let Delivery::UpTo { head_series, .. } = options.delivery { head_series } else { u64::MAX };
        loop {
            let (mut charges, mut charged_bytes, mut position) = (BatchedCharge::new(budget), 0, 0);
            let key = || SelectorKey::new(query.tenant, query.matchers, local.groups());
            let mut known = local.label_cache.as_ref().and_then(|cache| cache.matches.entry(query.matchers, key));
            let from_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
                let matches = match &mut known {
                    Some(known) => known.next_head(head, matchers),
                    None => head.matches(matchers, None),
                };
                let mut listed = cached.map(|list| list.cursor(position, &head.token()));
                position += 1;
                if matches.count() > max_series
                    && head.head().windows().iter().any(|window| window.min_t <= selection.range.end)
                {
                    return Err(not_small());
                }
                let known_labels = |id| listed.as_mut()?.labels_of(id);
                let admit = |series: &HeadSeries| {
                    let bytes = (series.bytes() + SERIES_BYTES) as u64;
                    charges.charge(bytes).map(|()| charged_bytes += bytes)
                };
                let label_test = in_part.as_ref().map(|test| test as _);
                HeadSelection::read(
                    head,
                    (&matches, Extract { selection, is_wanted: &is_wanted, label_test, labels }),
                    known_labels,
                    admit,
                )
            };
            let (heads, blocks) = self.read(local, query, budget, from_head).await?;
            if let Some(known) = known {
                known.store(query.matchers);
            }
            if labels.take().is_none() || has_distinct_series(&heads, &blocks) {
                return Ok((heads, blocks));
            }
            // Only its labels tell that a series in several places is the same.
            drop(heads);
            budget.release(charged_bytes);
        }
    }

    /// Reads all heads, and lists the blocks that hold the rest of the range.
    pub(crate) async fn read<T>(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        budget: &QueryBudget,
        from_head: impl FnMut(&mut HeadReader<'_>, &[Matcher]) -> T,
    ) -> Result<(Vec<HeadRead<T>>, TableBlocks), Error> {
        let heads = self.read_heads(local, query, budget, from_head).await?;
        let table = match self.table_for(query.tenant, &heads, query.range).await {
            Err(e) if local.skip_unavailable(&e) => None,
            table => table?,
        };
        let Some(table) = table else { return Ok((heads, TableBlocks::default())) };
        let mut blocks =
            TableBlocks::of(&table, query.range, self.config.limits_of(query.tenant).rollups_outlive_raw());
        let floors: HashMap<GroupId, u64> = heads.iter().map(|h| (h.group, h.flushed)).collect();
        let is_needed = |block: &Arc<Block>| match block.tags.epoch.zip(block.tags.shard) {
            // Skip shards outside the subset; their flush floors were not read.
            _ if local.subset.as_ref().is_some_and(|subset| subset.rules_out(block)) => false,
            Some((epoch, shard)) => {
                floors.get(&shard_group(epoch, shard)).is_none_or(|floor| block.tags.sequence <= *floor)
            }
            None => true,
        };
        blocks.raw.retain(is_needed);
        if let Some(filter) = &local.sample_filter {
            Box::pin(filter.retain(&self.blocks, &mut blocks.raw)).await?;
        }
        Ok((heads, blocks))
    }
}

async fn select_with_blocks<'a>(
    tenant: &TenantId,
    selector: BlockSelector<'a>,
    mut heads: Heads,
    mode: ReadMode,
    delivery: Delivery,
) -> Result<Found<'a>, Error> {
    let max_series = if let Delivery::UpTo { block_series, .. } = delivery { block_series } else { u64::MAX };
    match selector.select_cached(tenant, &mut heads, mode, max_series).await? {
        Some(series) => Ok(Found::Whole(SeriesSet { series, warnings: selector.warnings(None) })),
        None => Box::pin(Scan::select(selector, heads, mode, delivery)).await,
    }
}

fn with_epochs(heads: Vec<SelectedHead>) -> Result<Heads, Error> {
    heads.into_iter().map(|head| Ok((head.epoch(), head.found?.series))).collect()
}

/// Whether each series is known to be in one head, and nowhere else.
fn has_distinct_series(heads: &[SelectedHead], blocks: &TableBlocks) -> bool {
    blocks.raw.is_empty() && blocks.rollups.is_empty() && heads.iter().all(|head| head.epoch() == heads[0].epoch())
}
