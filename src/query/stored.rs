//! Gives the ingest path read access to a tenant's stored samples.
//!
//! *Invariants:* a read sees every write acknowledged before it, whether in a head or in a block.
//!
//! *Not here:* classifying late samples (`ingest::backfill`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::BoxFuture;

use super::budget::{NodeBudget, QueryBudget};
use super::querier::Querier;
use super::remote::wire::HeadQuery;
use super::rollups::ReadMode;
use super::select::SeriesOrder;
use crate::error::Error;
use crate::head::{HeadPartKind, HeadReader};
use crate::ingest::stored::{StoredSamples, StoredValues};
use crate::model::{Batch, Columns, Labels, METRIC_NAME, Matcher, TenantId, TimeRange};
use crate::promql::exec::control::CancelToken;
use crate::promql::source::SelectRequest;

/// Up to this many series are selected by their full label sets; more are selected by metric name.
const MAX_EXACT_SELECTORS: usize = 10;

/// Reads heads and tables.
pub(crate) struct StoredReader {
    pub querier: Arc<Querier>,
    /// The budget of all queries of the node.
    pub node: Arc<NodeBudget>,
    /// Memory limit per read.
    pub max_bytes: u64,
}

impl StoredReader {
    fn budget(&self) -> QueryBudget {
        QueryBudget::new(Arc::clone(&self.node), self.max_bytes, CancelToken::default())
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

    fn read(&self, tenant: TenantId, samples: Batch) -> BoxFuture<'static, Result<StoredValues, Error>> {
        let (querier, budget) = (Arc::clone(&self.querier), self.budget());
        Box::pin(async move { querier.stored_at(&tenant, &samples, &budget).await })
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

    /// Reads the stored samples of the series in `samples`, over the time range of that batch.
    async fn stored_at(&self, tenant: &TenantId, samples: &Batch, budget: &QueryBudget) -> Result<StoredValues, Error> {
        let (mut stored, mut scratch) = (StoredValues::default(), Columns::default());
        let (Some(first), Some(last)) = (samples.times().min(), samples.times().max()) else { return Ok(stored) };
        let local = self.barrier().await;
        let hash_by_labels: HashMap<Labels, u64> = samples
            .series
            .iter()
            .filter_map(|row| Some((Labels::from_canonical(samples.labels_of(row))?, row.hash)))
            .collect();
        let exact_matchers = |labels: &Labels| labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
        let selectors: Vec<Vec<Matcher>> = if hash_by_labels.len() <= MAX_EXACT_SELECTORS {
            hash_by_labels.keys().map(exact_matchers).collect()
        } else {
            let metrics: BTreeSet<&str> = hash_by_labels.keys().map(Labels::metric).collect();
            metrics.into_iter().map(|metric| vec![Matcher::equal(METRIC_NAME, metric)]).collect()
        };
        for matchers in selectors {
            let request = SelectRequest { matchers, sight: TimeRange::new(first, last).into() };
            for mut series in
                self.select(&local, tenant, (&request, ReadMode::Raw), SeriesOrder::Labels, budget).await?.series
            {
                // Read each series once: if its labels are a superset of another's, it matches both selectors.
                if let Some(hash) = hash_by_labels.get(&series.labels).filter(|hash| !stored.0.contains_key(hash)) {
                    series.cursor.read_into(stored.0.entry(*hash).or_default(), &mut scratch)?;
                }
            }
        }
        Ok(stored)
    }
}
