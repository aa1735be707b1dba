//! Cardinality statistics of a tenant's series in the heads.
//!
//! *Invariants:* a series and a label value count once, however many shards hold them.
//!
//! *Not here:* series that exist only in blocks, which use no memory.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};

use foldhash::fast::FixedState;
use futures::FutureExt;
use hashbrown::HashMap;
use hashbrown::hash_map::EntryRef;

use super::tally::SERIES_HASH_BYTES;
use crate::jobs::budget::{BatchedCharge, ChargeGuard, QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::federated::Branch;
use crate::storage::heads::LocalShards;
use crate::storage::rollups::TableBlocks;
use metrolith_catalog::meta::shard_of_group;
use metrolith_model::error::Error;
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Labels, METRIC_NAME, Matcher, ORIGINAL_TENANT_LABEL, TENANT_LABEL, TenantId, TimeRange};
use metrolith_storage::head::{HeadPartKind, HeadReader, Reduction};

/// The series of another server count if they have a sample this recent, which its head always holds.
const REMOTE_HEAD_MS: i64 = HOUR_MS;

/// So many pairs are added to the counts before a waiting writer gets the head.
const PAIRS_PER_PAUSE: usize = 128;

/// A name and its count.
pub type NamedCount = (String, u64);

/// Head statistics of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Statistics {
    pub series: u64,
    /// Distinct pairs of label name and value.
    pub label_pairs: u64,
    pub chunks: u64,
    /// From the oldest sample of any tenant in the heads to this tenant's newest sample, in milliseconds.
    pub range: Option<TimeRange>,
    /// Metrics with the most series.
    pub series_by_metric: Vec<NamedCount>,
    /// Label names with the most values.
    pub values_by_label: Vec<NamedCount>,
    /// Label names with the most bytes of values. A value counts once for every series that has it.
    pub bytes_by_label: Vec<NamedCount>,
    /// Label pairs (`name=value`) with the most series.
    pub series_by_pair: Vec<NamedCount>,
}

/// Values of one label name, with the number of series of each.
pub type LabelValueCounts = HashMap<String, u64, FixedState>;

/// Series counts by label name and value.
#[derive(Debug, Default)]
pub struct LabelCounts {
    /// Number of matching series.
    pub series: u64,
    pub names: HashMap<String, LabelValueCounts, FixedState>,
}

impl LabelCounts {
    /// The list is charged already, and is larger than its counts.
    fn add_listed(&mut self, series: &[Labels]) {
        self.series += series.len() as u64;
        for (name, value) in series.iter().flat_map(Labels::iter) {
            *self.names.entry_ref(name).or_default().entry_ref(value).or_default() += 1;
        }
    }

    /// Adds the counts of one head. `seen` has the hashes of the series counted so far, if heads can share series.
    fn add(
        &mut self,
        head: &mut HeadReader<'_>,
        matchers: &[Matcher],
        seen: Option<&mut HashSet<u64>>,
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let (matchers, mut charge_guard) = (cancellable(matchers, budget), ChargeGuard::new(budget));
        let admit = |bytes| charge_guard.charge(bytes as u64);
        let pairs = match seen {
            None => head.label_pairs(None, &matchers, admit)?,
            Some(seen) => {
                let pairs = head.unseen_label_pairs(&matchers, seen, admit)?;
                budget.charge(pairs.series * SERIES_HASH_BYTES)?;
                pairs
            }
        };
        self.series += pairs.series;
        let mut charges = BatchedCharge::new(budget);
        pairs.by_name(PAIRS_PER_PAUSE).try_for_each(|(name, values)| {
            head.pause();
            let (counts, mut new_bytes) = (self.names.entry_ref(name).or_default(), 0);
            for (value, series) in values {
                match counts.entry_ref(value) {
                    EntryRef::Occupied(entry) => *entry.into_mut() += series,
                    EntryRef::Vacant(new) => {
                        new.insert(series);
                        new_bytes += size_of::<(String, u64)>() * 2 + value.len();
                    }
                }
            }
            // Charging zero bytes still checks for cancellation.
            charges.charge(new_bytes as u64)
        })
    }
}

impl Querier {
    /// Returns a tenant's statistics, with the `top` entries of each list.
    pub async fn statistics(&self, tenant: &TenantId, top: usize, budget: &QueryBudget) -> Result<Statistics, Error> {
        let mut out = Statistics::default();
        let describe = |head: &mut HeadReader<'_>, tenant: &TenantId| {
            let Some(stats) = head.head().tenant_stats(tenant).filter(|s| s.series > 0) else { return false };
            out.chunks += head.chunks();
            if let Some(oldest) = head.head().windows().iter().filter(|w| w.samples > 0).map(|w| w.min_t).min() {
                let before = out.range.unwrap_or(TimeRange::new(oldest, stats.newest_t));
                out.range = Some(TimeRange::new(before.start.min(oldest), before.end.max(stats.newest_t)));
            }
            true
        };
        let labels = self.count_labels(tenant, &[], budget, describe).await?;
        out.series = labels.series;
        rank(&labels.names, top, &mut out);
        Ok(out)
    }

    /// Counts the matching series in the heads by label name and value.
    pub async fn label_counts(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        budget: &QueryBudget,
    ) -> Result<LabelCounts, Error> {
        self.count_labels(tenant, matchers, budget, |_, _| true).await
    }

    /// Counts in the heads for which `visit` returns true.
    async fn count_labels(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        budget: &QueryBudget,
        mut visit: impl FnMut(&mut HeadReader<'_>, &TenantId) -> bool,
    ) -> Result<LabelCounts, Error> {
        // The barrier waits until the local replicas have applied all acknowledged writes, and returns their shards.
        let (local, mut by_tenant) = (self.barrier().await.sequential(), LabelValueCounts::default());
        let (mut counts, mut seen) = (LabelCounts::default(), self.spans_epochs(&local).then(HashSet::new));
        let reduction = seen.is_none().then_some(Reduction::PairCounts(None));
        for branch @ Branch { tenant, matchers, .. } in &Branch::all_of(tenant, matchers, budget) {
            let (query, before) =
                (HeadQuery { matchers, reduction, ..HeadQuery::all(tenant, HeadPartKind::Counts) }, counts.series);
            let read_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| match visit(head, tenant) {
                true => counts.add(head, matchers, seen.as_mut(), budget),
                false => Ok(()),
            };
            if !self.is_stored(tenant) {
                let recent = TimeRange::new(budget.now_ms() - REMOTE_HEAD_MS, i64::MAX);
                counts.add_listed(&self.search_of(branch, recent, budget).series(usize::MAX).boxed().await?);
            } else {
                self.read_heads(&local, query, budget, read_head).await?.into_iter().try_for_each(|h| h.found)?;
            }
            if counts.series > before {
                *by_tenant.entry_ref(tenant.as_str()).or_default() += counts.series - before;
            }
        }
        if tenant.is_union() && !by_tenant.is_empty() {
            for (value, series) in counts.names.insert(TENANT_LABEL.to_owned(), by_tenant).unwrap_or_default() {
                *counts.names.entry_ref(ORIGINAL_TENANT_LABEL).or_default().entry(value).or_default() += series;
            }
        }
        Ok(counts)
    }

    /// Whether a read visits the heads of several epochs, which hold the same series.
    fn spans_epochs(&self, local: &LocalShards) -> bool {
        let state = self.meta.current();
        let mut local_shards = local.groups().into_iter().filter_map(shard_of_group);
        state.epochs.len() > 1 || local_shards.any(|(epoch, _)| epoch != state.shard_map.epoch)
    }

    /// The raw blocks and the rollups of a tenant's table, each by first timestamp.
    #[metrolith_macros::boxed]
    pub async fn table_blocks(&self, tenant: &TenantId, budget: &QueryBudget) -> Result<TableBlocks, Error> {
        let (local, query) = (self.barrier().await, HeadQuery::all(tenant, HeadPartKind::Tenant));
        Ok(self.read(&local, query, budget, |_, _| ()).await?.1)
    }
}

fn rank(labels: &HashMap<String, LabelValueCounts, FixedState>, top: usize, out: &mut Statistics) {
    let top_labels_by = |measure: &dyn Fn(&str, &LabelValueCounts) -> u64| {
        highest(labels.iter().map(|(name, values)| (name.clone(), measure(name, values))), top)
    };
    out.label_pairs = labels.values().map(|v| v.len() as u64).sum();
    out.values_by_label = top_labels_by(&|_, values| values.len() as u64);
    out.bytes_by_label = top_labels_by(&|_, values| values.iter().map(|(value, n)| value.len() as u64 * n).sum());
    let metrics = labels.get(METRIC_NAME).into_iter().flatten();
    // Allocate strings only for the entries returned.
    let metrics = highest(metrics.map(|(value, n)| (value, *n)), top).into_iter();
    out.series_by_metric = metrics.map(|(value, n)| (value.clone(), n)).collect();
    let pairs = labels.iter().flat_map(|(name, values)| values.iter().map(move |(value, n)| ((name, value), *n)));
    let pairs = highest(pairs, top).into_iter();
    out.series_by_pair = pairs.map(|((name, value), n)| (format!("{name}={value}"), n)).collect();
}

/// Returns the `top` entries by descending count, then by name.
pub fn highest<K: Ord>(entries: impl Iterator<Item = (K, u64)>, top: usize) -> Vec<(K, u64)> {
    let mut heap = BinaryHeap::with_capacity(top);
    for (key, n) in entries {
        // The heap pops the lowest count first.
        let entry = (Reverse(n), key);
        if heap.len() < top {
            heap.push(entry);
        } else if let Some(mut lowest) = heap.peek_mut().filter(|lowest| entry < **lowest) {
            *lowest = entry;
        }
    }
    heap.into_sorted_vec().into_iter().map(|(n, key)| (key, n.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_sorted_by_descending_count_then_name() {
        let all = [("a", 1), ("d", 3), ("c", 2), ("b", 2), ("e", 0)];
        assert_eq!(highest(all.into_iter(), 3), [("d", 3), ("b", 2), ("c", 2)]);
        assert_eq!(highest(all.into_iter(), 0), []);
    }
}
