//! Gives the write path and the scraper read access to a tenant's stored samples.
//!
//! *Invariants:* a read sees every write acknowledged before it, whether in a head or in a block.
//!
//! *Not here:* classifying late samples (`ingest::backfill`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::jobs::budget::{NodeBudget, QueryBudget};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::rollups::ReadMode;
use crate::storage::sample_filter::SampleFilter;
use crate::storage::select::SeriesOrder;
use metrolith_env::long_work;
use metrolith_ingest::stored::{StoredSamples, StoredValues};
use metrolith_model::error::{Error, Kind};
use metrolith_model::labels::LabelIter;
use metrolith_model::{Batch, Columns, Labels, MatchOp, Matcher, TenantId, TimeRange};
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::source::SelectRequest;
use metrolith_storage::head::{HeadPartKind, HeadReader};

/// Reads heads and tables.
pub struct StoredReader {
    pub querier: Arc<Querier>,
    /// The budget of all queries of the node.
    pub node: Arc<NodeBudget>,
    /// Memory limit per read.
    pub max_bytes: u64,
}

impl StoredReader {
    pub(crate) fn budget(&self) -> QueryBudget {
        QueryBudget::new(Arc::clone(&self.node), self.max_bytes, CancelToken::default())
    }

    /// Calls `visit` with each selected series and its samples, stale markers included.
    #[metrolith_macros::boxed]
    pub async fn visit(
        &self,
        tenant: &TenantId,
        request: &SelectRequest,
        visit: &mut (dyn FnMut(&Labels, &Columns) + Send),
    ) -> Result<(), Error> {
        let (budget, local) = (self.budget(), self.querier.barrier().await);
        let selected = self.querier.select(&local, tenant, (request, ReadMode::Raw), SeriesOrder::Any, &budget).await?;
        let (mut samples, mut scratch) = (Columns::default(), Columns::default());
        for mut series in selected.series {
            samples.clear();
            series.cursor.read_into(&mut samples, &mut scratch)?;
            visit(&series.labels, &samples);
        }
        Ok(())
    }
}

impl StoredSamples for StoredReader {
    fn newest(&self, tenant: TenantId) -> BoxFuture<'static, Result<Option<i64>, Error>> {
        let (querier, budget) = (Arc::clone(&self.querier), self.budget());
        Box::pin(async move { querier.newest_sample(&tenant, &budget).await })
    }

    fn newest_in_table(&self, tenant: &TenantId) -> Option<i64> {
        let horizon = self.querier.tables.horizons().get(tenant)?;
        // The horizon is `i64::MAX` if another Delta tool added files, because their time range is unknown.
        Some(horizon.newest_ms).filter(|newest| *newest != i64::MAX)
    }

    fn is_horizon_outdated(&self, tenant: &TenantId) -> bool {
        let committed = self.querier.meta.current().tables.get(tenant).and_then(|table| table.version);
        self.querier.tables.horizons().get(tenant).map(|horizon| horizon.version) < committed
    }

    fn overlapped_series<'a>(
        &'a self,
        tenant: &'a TenantId,
        samples: &'a Batch,
    ) -> BoxFuture<'a, Result<Option<HashSet<u64>>, Error>> {
        Box::pin(async { self.querier.overlapped_series(tenant, samples, &self.budget()).await })
    }

    fn bucket_silence(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.querier.blocks.probe.silence(self.querier.tables.bucket().store(), duration))
    }

    fn read_around(
        &self,
        tenant: TenantId,
        samples: Batch,
        margin_ms: i64,
    ) -> BoxFuture<'static, Result<StoredValues, Error>> {
        let (querier, budget) = (Arc::clone(&self.querier), self.budget());
        Box::pin(long_work::poll(Box::pin(
            async move { querier.stored_at(&tenant, &samples, margin_ms, &budget).await },
        )))
    }
}

impl Querier {
    /// The timestamp of a tenant's newest sample, in any head or in its table.
    async fn newest_sample(&self, tenant: &TenantId, budget: &QueryBudget) -> Result<Option<i64>, Error> {
        // The barrier waits until the local replicas have applied all acknowledged writes, and returns them.
        let (local, query) = (self.barrier().await, HeadQuery::all(tenant, HeadPartKind::Tenant));
        let newest =
            |head: &mut HeadReader<'_>, _: &[Matcher]| head.head().tenant_stats(tenant).map(|stats| stats.newest_t);
        let heads = self.read_heads(&local, query, budget, newest).await?;
        let in_table = self.newest_in_table(tenant, &heads).await?;
        // A head that holds only metadata of the tenant reports `i64::MIN`.
        let found = heads.iter().filter_map(|head| head.found).chain(in_table).filter(|t| *t != i64::MIN);
        Ok(found.max())
    }

    /// See [`StoredSamples::read_around`].
    async fn stored_at(
        &self,
        tenant: &TenantId,
        samples: &Batch,
        margin_ms: i64,
        budget: &QueryBudget,
    ) -> Result<StoredValues, Error> {
        let (mut stored, mut scratch) = (StoredValues::default(), Columns::default());
        let (Some(first), Some(last)) = (samples.times().min(), samples.times().max()) else { return Ok(stored) };
        // The hash and the timestamps of each series, by its labels.
        let mut wanted: HashMap<&str, (u64, Vec<i64>)> = HashMap::new();
        for row in &samples.series {
            wanted.entry(samples.labels_of(row)).or_insert((row.hash, Vec::new())).1.extend(samples.times_of(row));
        }
        let range = TimeRange::new(first.saturating_sub(margin_ms), last.saturating_add(margin_ms));
        let request = SelectRequest { matchers: selector_of(wanted.keys().copied())?, sight: range.into() };
        let mut local = self.barrier().await;
        local.sample_filter = (margin_ms == 0).then(|| Arc::new(SampleFilter::of(samples)));
        for mut series in self.select(&local, tenant, (&request, ReadMode::Raw), SeriesOrder::Any, budget).await?.series
        {
            let Some((hash, times)) = wanted.get(series.labels.canonical()) else { continue };
            let mut all = Columns::default();
            series.cursor.read_into(&mut all, &mut scratch)?;
            // No budget covers the result, so its size must follow the request, not the time that the request spans.
            stored.0.insert(*hash, nearest(&all, times));
        }
        Ok(stored)
    }
}

/// One selector for all these canonical label sets. It lists the values of each label that they all have, so it may
/// match other series too.
pub(crate) fn selector_of<'a>(series: impl ExactSizeIterator<Item = &'a str>) -> Result<Vec<Matcher>, Error> {
    let (count, mut values) = (series.len(), BTreeMap::<&str, Vec<&str>>::new());
    for (name, value) in series.flat_map(LabelIter::over) {
        values.entry(name).or_default().push(value);
    }
    let one_of = |(name, values): (&str, Vec<&str>)| {
        let escaped: Vec<String> = BTreeSet::from_iter(values).into_iter().map(regex_syntax::escape).collect();
        Matcher::accepted(name, MatchOp::Regex, &escaped.join("|"))
            .map_err(|e| Error::new(Kind::Internal, format!("select the values of label {name}: {e}")))
    };
    values.into_iter().filter(|(_, values)| values.len() == count).map(one_of).collect()
}

/// For each of `times`, the sample at that time, or else the two before and after it.
fn nearest(all: &Columns, times: &[i64]) -> Columns {
    let positions = times.iter().flat_map(|t| match all.timestamps.binary_search(t) {
        Ok(at) => at..=at,
        Err(next) => next.saturating_sub(2)..=next + 1,
    });
    let kept: BTreeSet<i64> = positions.filter_map(|at| all.timestamps.get(at).copied()).collect();
    let mut nearest = Columns::default();
    nearest.append_where(all, |t| kept.contains(&t));
    nearest
}
