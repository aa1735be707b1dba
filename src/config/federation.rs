//! The settings and limits of queries across tenants.
//!
//! *Not here:* reading several tenants (`query::storage::federated`).

use crate::Limits;
use crate::section::section;

section! {
    /// Queries across tenants.
    pub struct TenantFederation {
        /// Whether a query may name several tenants in `X-Scope-OrgID`, separated by vertical bars.
        enabled: bool = false;
        /// Maximum number of tenants in one request. 0 means no limit.
        max_tenants: u32 = 256;
    }
}

/// The limits of a query that reads tenants with the limits `all`: of each limit on queries, the strictest.
pub(crate) fn strictest_for_queries(all: &[&Limits]) -> Limits {
    Limits {
        max_query_lookback: strictest(all, |limits| limits.max_query_lookback),
        max_total_query_length: strictest(all, |limits| limits.max_total_query_length),
        max_fetched_series_per_query: strictest(all, |limits| limits.max_fetched_series_per_query),
        ..Limits::default()
    }
}

/// Zero means no limit.
fn strictest<T: Ord + Default>(all: &[&Limits], limit: fn(&Limits) -> T) -> T {
    all.iter().map(|limits| limit(limits)).filter(|value| *value != T::default()).min().unwrap_or_default()
}
