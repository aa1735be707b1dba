//! Counts the series of metrics, and finds their newest samples, without decoding any sample.
//!
//! *Invariants:* a series counts once, however many heads, blocks and selectors have it. Memory grows with the
//! distinct series, and is charged to the query.
//!
//! *Not here:* samples and bytes (`query::stats::usage`).

use futures::FutureExt;
use hashbrown::HashSet;
use parking_lot::Mutex;

use super::tally::{SERIES_HASH_BYTES, Tally};
use crate::jobs::budget::{ChargeGuard, QueryBudget, cancellable};
use crate::lookups::lookup::{branches, distinct_selectors};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::blocks::Files;
use crate::storage::federated::Branch;
use metrolith_model::error::Error;
use metrolith_model::labels::{Labels, series_hash};
use metrolith_model::{METRIC_NAME, MatchOp, Matcher, TenantId, TimeRange};
use metrolith_storage::block::{self, OpenBlock, SeriesOutline, SeriesRow};
use metrolith_storage::head::{HeadPartKind, HeadReader, Reduction};

/// Up to this many metrics are selected by name. For more, all series are scanned.
const MAX_SELECTED_NAMES: usize = 1000;

#[derive(Debug, Clone, Copy, Default)]
pub struct MetricSeries {
    pub series: u64,
    /// The last timestamp of these series in the chunks and blocks that overlap the range.
    pub newest_ms: Option<i64>,
}

impl Querier {
    /// Visits each matching series that has a sample within the tenant's idle timeout once. `visit` may keep 64 bytes.
    pub async fn for_each_active(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        budget: &QueryBudget,
        mut visit: impl FnMut(Labels) + Send,
    ) -> Result<(), Error> {
        let timeout = self.config.limits_of(tenant).active_series_idle_timeout.as_millis() as i64;
        let Some(range) = budget.visible(TimeRange::new(budget.now_ms() - timeout, i64::MAX)) else { return Ok(()) };
        let (local, mut seen, mut charge) =
            (self.barrier().await.sequential(), HashSet::new(), ChargeGuard::new(budget));
        let mut add = |labels: Labels| {
            if seen.insert(series_hash("", labels.canonical())) {
                visit(labels);
            }
            charge.charge(3 * SERIES_HASH_BYTES)
        };
        for Branch { tenant, matchers, .. } in &Branch::all_of(tenant, &cancellable(matchers, budget), budget) {
            let query = HeadQuery { tenant, kind: HeadPartKind::Labels, reduction: None, matchers, range };
            let read_head =
                |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.series_labels(matchers, range, &mut add);
            let (heads, blocks) = self.read(&local, query, budget, read_head).await?;
            heads.into_iter().try_for_each(|head| head.found)?;
            let add = &Mutex::new(&mut add);
            let read = |block: OpenBlock| async move {
                let mut each = |series: SeriesRow| (**add.lock())(series.labels).map_err(block::Error::Refused);
                block.for_each_series(matchers, range, &mut each).await
            };
            self.blocks.read_each(&blocks.raw, Files::Labels, read).await?;
        }
        budget.check()
    }

    /// For each of `names`, which are distinct, counts the series that match any selector and may have a sample in `range`.
    #[metrolith_macros::boxed]
    pub async fn metric_series(
        &self,
        tenant: &TenantId,
        names: &[&str],
        (selectors, range): (&[Vec<Matcher>], TimeRange),
        budget: &QueryBudget,
    ) -> Result<Vec<MetricSeries>, Error> {
        let Some(range) = budget.visible(range).filter(|_| !names.is_empty()) else {
            return Ok(vec![MetricSeries::default(); names.len()]);
        };
        let mut tally = Tally::<Option<i64>>::new(budget);
        names.iter().try_for_each(|name| tally.find_or_add(name).map(drop))?;
        let mut add = |name: &str, hash: u64, last_ms: Option<i64>| {
            let Some(position) = tally.find(name) else { return budget.check() };
            let newest_ms = tally.count(position, Some(hash))?;
            *newest_ms = last_ms.max(*newest_ms);
            Ok(())
        };
        let (local, by_name) = (self.barrier().await.sequential(), cancellable(name_matcher(names).as_slice(), budget));
        for branch in branches(tenant, distinct_selectors(selectors, budget), budget) {
            if self.config.is_remote(&branch.tenant) {
                // A server lists no times. The names would make too long a request.
                for labels in self.search_of(&branch, range, budget).series(usize::MAX).boxed().await? {
                    add(labels.metric(), series_hash(branch.tenant.as_str(), labels.canonical()), None)?;
                }
                if !self.is_stored(&branch.tenant) {
                    continue;
                }
            }
            let Branch { ref tenant, mut matchers, .. } = branch;
            matchers.extend(by_name.iter().cloned());
            let reduction = Some(Reduction::Outlines(METRIC_NAME));
            let query = HeadQuery { tenant, kind: HeadPartKind::Samples, reduction, matchers: &matchers, range };
            let read_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
                head.for_each_end((matchers, range), METRIC_NAME, |name, hash, last_ms| add(name, hash, Some(last_ms)))
            };
            let (heads, blocks) = self.read(&local, query, budget, read_head).await?;
            heads.into_iter().try_for_each(|head| head.found)?;
            let (add, matchers) = (&Mutex::new(&mut add), &matchers);
            let read = |block: OpenBlock| async move {
                let mut each = |group: &[SeriesOutline<'_>]| {
                    let mut add = add.lock();
                    let added = group.iter().try_for_each(|it| add(it.value, it.hash, Some(it.span.end)));
                    added.map_err(block::Error::Refused)
                };
                block.outlines((matchers, range), METRIC_NAME, &mut each).await
            };
            self.blocks.read_each(&self.blocks_with_series(query, blocks, budget), Files::Labels, read).await?;
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Ok(tally.into_rows().iter().map(|row| MetricSeries { series: row.series(), newest_ms: row.sums }).collect())
    }
}

/// A matcher of exactly these names; `None` if they are too many or too long for a regular expression.
fn name_matcher(names: &[&str]) -> Option<Matcher> {
    if names.len() > MAX_SELECTED_NAMES {
        return None;
    }
    let pattern = names.iter().map(|name| regex::escape(name)).collect::<Vec<_>>().join("|");
    Matcher::new(METRIC_NAME, MatchOp::Regex, &pattern).ok()
}
