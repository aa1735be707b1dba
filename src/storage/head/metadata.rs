//! Metadata of metric families: type, help and unit.
//!
//! *Invariants:* at most [`HeadOptions::metadata_metrics`](super::HeadOptions) metrics are stored, each with a few
//! distinct rows. A row that comes with the time at which it was sent goes before its metric's other rows, and is
//! forgotten once nobody sends it any more. Rows below protocol level 13 have no time, and go last. Times are compared
//! in both directions, so that a clock that was once ahead keeps no row for ever.
//!
//! *Not here:* receiving metadata (`ingest`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::core::{Head, TenantIdx};
use super::matching::infallible;
use super::reader::{HeadReader, ITEMS_PER_SLICE};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{MetadataRow, TenantId};

/// Distinct rows kept per metric.
const MAX_ROWS_PER_METRIC: usize = 4;
/// A row that is sent again is logged again after this long.
const RENEWAL_MS: u64 = 6 * HOUR_MS as u64;
/// A row outlives a pause of 26 hours, so that a daily job keeps it.
const LIFETIME_MS: u64 = RENEWAL_MS + 26 * HOUR_MS as u64;
/// The same two times while senders disagree about a metric. A scrape repeats its rows every ten minutes.
const RIVAL_RENEWAL_MS: u64 = 5 * 60_000;
const RIVAL_LIFETIME_MS: u64 = 30 * 60_000;
pub(super) const NO_TIME: i64 = 0;

#[derive(Debug, Clone)]
pub struct StoredRow {
    pub row: MetadataRow,
    /// When it was last logged, or [`NO_TIME`].
    pub sent_ms: i64,
}

impl StoredRow {
    fn is_within(&self, max_ms: u64, now_ms: i64) -> bool {
        self.sent_ms.abs_diff(now_ms) < max_ms
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct MetadataStore {
    rows: BTreeMap<Arc<str>, Vec<StoredRow>>,
    bytes: usize,
}

fn metric_bytes(rows: &[StoredRow]) -> usize {
    // 32 and 96 are estimates of the allocation overhead per row and per metric.
    let row_bytes = |stored: &StoredRow| size_of::<StoredRow>() + stored.row.help.len() + stored.row.unit.len() + 32;
    rows.first().map_or(0, |first| first.row.metric.len() + 96) + rows.iter().map(row_bytes).sum::<usize>()
}

impl MetadataStore {
    pub(super) fn metrics(&self) -> impl Iterator<Item = &str> {
        self.rows.keys().map(|metric| &**metric)
    }

    /// Stores a row. Returns `false` if its metric is new and there are already `max` metrics.
    pub(super) fn put(&mut self, row: MetadataRow, sent_ms: Option<i64>, max: usize) -> bool {
        if self.rows.len() >= max && !self.rows.contains_key(&row.metric) {
            return false;
        }
        let rows = self.rows.entry(Arc::clone(&row.metric)).or_insert_with(|| Vec::with_capacity(1));
        self.bytes -= metric_bytes(rows);
        if let Some(now_ms) = sent_ms {
            rows.retain(|stored| stored.is_within(RIVAL_LIFETIME_MS, now_ms));
        }
        match (rows.iter().position(|stored| stored.row == row), sent_ms) {
            // In a rollout or a rollback, the outdated row may be the one that arrived last.
            (Some(at), Some(sent_ms)) => {
                rows[at].sent_ms = sent_ms;
                rows[..=at].rotate_right(1);
            }
            (Some(_), None) => {}
            (None, Some(sent_ms)) => {
                rows.truncate(MAX_ROWS_PER_METRIC - 1);
                rows.insert(0, StoredRow { row, sent_ms });
            }
            (None, None) => {
                if rows.len() == MAX_ROWS_PER_METRIC {
                    rows.remove(0);
                }
                rows.push(StoredRow { row, sent_ms: NO_TIME });
            }
        }
        self.bytes += metric_bytes(rows);
        true
    }

    /// Rows without a time begin their lifetime now.
    fn expire(&mut self, now_ms: i64) {
        self.iter_mut().filter(|stored| stored.sent_ms == NO_TIME).for_each(|stored| stored.sent_ms = now_ms);
        self.rows.retain(|_, rows| {
            rows.retain(|stored| stored.is_within(LIFETIME_MS, now_ms));
            !rows.is_empty()
        });
        self.bytes = self.rows.values().map(|rows| metric_bytes(rows)).sum();
    }

    fn of(&self, metric: &str) -> &[StoredRow] {
        self.rows.get(metric).map_or(&[], Vec::as_slice)
    }

    /// Metrics that sort after `metric`, or all metrics for `None`.
    fn after(&self, metric: Option<&str>) -> impl Iterator<Item = (&Arc<str>, &Vec<StoredRow>)> {
        let begin = metric.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range::<str, _>((begin, Bound::Unbounded))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &StoredRow> {
        self.rows.values().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut StoredRow> {
        self.rows.values_mut().flatten()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes
    }
}

impl HeadReader<'_> {
    /// Calls `visit` with the metadata of one metric, or of all metrics in name order. An error from `visit` aborts.
    pub fn metadata<E>(
        &mut self,
        metric: Option<&str>,
        mut visit: impl FnMut(&MetadataRow) -> Result<(), E>,
    ) -> Result<(), E> {
        if metric.is_some() {
            let rows = self.current().zip(metric).map(|((_, tenant), metric)| tenant.metadata.of(metric));
            return rows.unwrap_or_default().iter().try_for_each(|stored| visit(&stored.row));
        }
        let mut last: Option<Arc<str>> = None;
        loop {
            let Some((_, tenant)) = self.current() else { return Ok(()) };
            let (mut end, mut metrics) = (None, 0);
            for (metric, rows) in tenant.metadata.after(last.as_deref()).take(ITEMS_PER_SLICE) {
                rows.iter().try_for_each(|stored| visit(&stored.row))?;
                (end, metrics) = (Some(metric), metrics + 1);
            }
            if metrics < ITEMS_PER_SLICE {
                return Ok(());
            }
            last = end.cloned();
            // Let a waiting writer take the lock; the scan resumes after `last`.
            self.pause();
        }
    }
}

impl Head {
    /// Whether a row that is sent now need not be logged.
    pub fn has_metadata(&self, tenant: TenantIdx, row: &MetadataRow, now_ms: Option<i64>) -> bool {
        let rows = self.tenants[tenant.0 as usize].metadata.of(&row.metric);
        let renewal_ms = if rows.len() > 1 { RIVAL_RENEWAL_MS } else { RENEWAL_MS };
        rows.iter().any(|stored| stored.row == *row && now_ms.is_none_or(|now_ms| stored.is_within(renewal_ms, now_ms)))
    }

    /// Like [`Self::put_metadata`], with the time at which the row was sent.
    #[inline]
    pub fn put_metadata_at(&mut self, tenant: &TenantId, row: MetadataRow, sent_ms: Option<i64>) -> bool {
        let tenant = self.tenant_or_create(tenant);
        self.tenants[tenant.0 as usize].metadata.put(row, sent_ms, self.options.metadata_metrics)
    }

    /// Whether [`Self::expire_metadata`] would change anything. Both visit every row.
    pub fn has_metadata_to_expire(&self, now_ms: i64) -> bool {
        let mut rows = self.tenants.iter().flat_map(|tenant| tenant.metadata.iter());
        rows.any(|stored| !stored.is_within(LIFETIME_MS, now_ms))
    }

    pub fn expire_metadata(&mut self, now_ms: i64) {
        self.tenants.iter_mut().for_each(|tenant| tenant.metadata.expire(now_ms));
    }

    pub fn delete_metadata(&mut self, tenant: &TenantId, metric: &str) {
        let Some(tenant) = self.tenant(tenant) else { return };
        let store = &mut self.tenants[tenant.0 as usize].metadata;
        store.bytes -= store.rows.remove(metric).as_deref().map_or(0, metric_bytes);
    }

    /// The rows of each metric of each tenant.
    pub fn all_metadata(&self) -> Vec<(TenantId, Vec<StoredRow>)> {
        let tenants = self.tenants.iter();
        tenants.flat_map(|tenant| tenant.metadata.rows.values().map(|rows| (tenant.id.clone(), rows.clone()))).collect()
    }

    /// Takes the rows of one metric from an earlier epoch, unless the metric has been sent since.
    pub fn adopt_metadata(&mut self, tenant: &TenantId, rows: Vec<StoredRow>) {
        let Some(metric) = rows.first().map(|first| Arc::clone(&first.row.metric)) else { return };
        let tenant = self.tenant_or_create(tenant);
        let store = &mut self.tenants[tenant.0 as usize].metadata;
        if store.rows.len() < self.options.metadata_metrics && store.of(&metric).is_empty() {
            store.bytes += metric_bytes(&rows);
            store.rows.insert(metric, rows);
        }
    }

    /// A tenant's rows that were last logged at `end_ms` or before.
    pub fn metadata_until(&self, tenant: &TenantId, end_ms: i64) -> Vec<MetadataRow> {
        let Some(tenant) = self.tenant(tenant) else { return Vec::new() };
        let rows = self.tenants[tenant.0 as usize].metadata.iter();
        rows.filter(|stored| stored.sent_ms <= end_ms).map(|stored| stored.row.clone()).collect()
    }

    /// A tenant's metadata for one metric, or for all metrics in name order.
    pub fn metadata(&self, tenant: &TenantId, metric: Option<&str>) -> Vec<MetadataRow> {
        let mut rows = Vec::new();
        let add = |row: &MetadataRow| {
            rows.push(row.clone());
            Ok(())
        };
        infallible(HeadReader::new(&mut &*self, tenant).metadata(metric, add));
        rows
    }
}
