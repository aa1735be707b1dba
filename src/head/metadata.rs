//! Metadata of metric families: type, help and unit.
//!
//! *Invariants:* at most [`HeadOptions::metadata_metrics`](super::HeadOptions) metrics are stored, each with a few
//! distinct rows. A metric's oldest row is evicted first.
//!
//! *Not here:* receiving metadata (`ingest`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::core::{Head, TenantIdx};
use super::matching::infallible;
use super::reader::{HeadReader, ITEMS_PER_SLICE};
use crate::model::{MetadataRow, TenantId};

/// Distinct rows kept per metric.
const MAX_ROWS_PER_METRIC: usize = 4;

#[derive(Debug, Clone, Default)]
pub(super) struct MetadataStore {
    rows: BTreeMap<Arc<str>, Vec<MetadataRow>>,
    bytes: usize,
}

fn row_bytes(row: &MetadataRow) -> usize {
    // 32 here and 96 in `put` are estimates of the allocation overhead per row and per metric.
    size_of::<MetadataRow>() + row.help.len() + row.unit.len() + 32
}

impl MetadataStore {
    /// Stores a row. Returns `false` if its metric is new and there are already `max` metrics.
    pub(super) fn put(&mut self, row: MetadataRow, max: usize) -> bool {
        if !self.rows.contains_key(&row.metric) {
            if self.rows.len() >= max {
                return false;
            }
            self.bytes += row.metric.len() + 96;
        }
        let rows = self.rows.entry(Arc::clone(&row.metric)).or_default();
        if rows.contains(&row) {
            return true;
        }
        if rows.len() == MAX_ROWS_PER_METRIC {
            self.bytes -= row_bytes(&rows.remove(0));
        }
        self.bytes += row_bytes(&row);
        rows.push(row);
        true
    }

    pub(super) fn of(&self, metric: &str) -> &[MetadataRow] {
        self.rows.get(metric).map_or(&[], Vec::as_slice)
    }

    /// Metrics that sort after `metric`, or all metrics for `None`.
    fn after(&self, metric: Option<&str>) -> impl Iterator<Item = (&Arc<str>, &Vec<MetadataRow>)> {
        let begin = metric.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range::<str, _>((begin, Bound::Unbounded))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &MetadataRow> {
        self.rows.values().flatten()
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
            return rows.unwrap_or_default().iter().try_for_each(visit);
        }
        let mut last: Option<Arc<str>> = None;
        loop {
            let Some((_, tenant)) = self.current() else { return Ok(()) };
            let (mut end, mut metrics) = (None, 0);
            for (metric, rows) in tenant.metadata.after(last.as_deref()).take(ITEMS_PER_SLICE) {
                rows.iter().try_for_each(&mut visit)?;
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
    pub(crate) fn has_metadata(&self, tenant: TenantIdx, row: &MetadataRow) -> bool {
        self.tenants[tenant.0 as usize].metadata.of(&row.metric).contains(row)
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
