//! Tells the compactor at which times the heads may hold samples of a tenant.
//!
//! *Invariants:* the answer covers every write acknowledged before the call. It may cover more, because the tenants of
//! a head share its windows.
//!
//! *Not here:* why the compactor asks (`compact::precedence`).

use std::sync::Arc;

use futures::future::BoxFuture;

use super::stored::StoredReader;
use crate::jobs::budget::QueryBudget;
use crate::remote::wire::HeadQuery;
use metrolith_ingest::compact::precedence::UnflushedTimes;
use metrolith_model::error::Error;
use metrolith_model::{METRIC_NAME, Matcher, TenantId, TimeRange, TimeRanges};
use metrolith_promql::exec::control::CancelToken;
use metrolith_storage::head::{HeadPartKind, HeadReader};

impl UnflushedTimes for StoredReader {
    fn of<'a>(&'a self, tenant: &'a TenantId) -> BoxFuture<'a, Result<TimeRanges, Error>> {
        Box::pin(async move {
            let budget = QueryBudget::new(Arc::clone(&self.node), self.max_bytes, CancelToken::default());
            // Only a `Counts` part has the windows. Its series are not needed.
            let no_series = [Matcher::equal(METRIC_NAME, "")];
            let query = HeadQuery { matchers: &no_series, ..HeadQuery::all(tenant, HeadPartKind::Counts) };
            let times = |head: &mut HeadReader<'_>, _: &[Matcher]| times_in(head, tenant);
            let heads = self.querier.read_heads(&self.querier.barrier().await, query, &budget, times).await?;
            Ok(heads.into_iter().flat_map(|head| head.found).collect())
        })
    }
}

/// The times at which a head may hold samples of `tenant`. Some of the ranges may be empty.
pub(crate) fn times_in(head: &mut HeadReader<'_>, tenant: &TenantId) -> Vec<TimeRange> {
    let newest = head.head().tenant_stats(tenant).map_or(i64::MIN, |stats| stats.newest_t);
    head.head().windows().iter().map(|w| TimeRange { start: w.min_t, end: w.max_t.min(newest) }).collect()
}
