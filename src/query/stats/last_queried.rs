//! Remembers when a query on this node last named each metric.
//!
//! *Invariants:* a tenant's record is complete from [`LastQueried::since_ms`] on, and is lost on restart. All records
//! together hold at most [`MAX_METRICS`] hashes of names; the largest one gives way first.
//!
//! *Not here:* metrics that a query selects without naming them, as `{job="a"}` and `{__name__=~"a.+"}` do.

use std::collections::HashMap;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::model::{METRIC_NAME, Matcher, TenantId};
use crate::promql::ast::{Ast, Expr};

/// About 9 MB. Clients can invent any number of names.
const MAX_METRICS: usize = 400_000;
/// Clients can invent tenants too. The tenants that have been idle longest give way first.
const MAX_TENANTS: usize = 20_000;

pub(crate) struct LastQueried(Mutex<QueryTimes>);

struct QueryTimes {
    tenants: HashMap<TenantId, TenantTimes>,
    /// The number of metrics of all tenants.
    metrics: usize,
    /// A tenant without a record has named no metric since this time.
    since_ms: i64,
}

#[derive(Default)]
struct TenantTimes {
    by_metric: HashMap<u64, i64>,
    since_ms: i64,
    newest_ms: i64,
}

/// For each selector of a query, its matchers of the metric name.
pub(crate) fn name_matchers(ast: &Ast) -> impl Iterator<Item = Vec<&Matcher>> {
    ast.nodes.iter().filter_map(|node| match &node.expr {
        Expr::Vector(selector) => Some(selector.matchers.iter().filter(|m| *m.name == *METRIC_NAME).collect()),
        _ => None,
    })
}

impl LastQueried {
    pub(in crate::query) fn new(now_ms: i64) -> Self {
        Self(Mutex::new(QueryTimes { tenants: HashMap::new(), metrics: 0, since_ms: now_ms }))
    }

    pub(in crate::query) fn record(&self, tenant: &TenantId, ast: &Ast, now_ms: i64) {
        let members = tenant.members();
        for name in name_matchers(ast).flatten().filter_map(Matcher::literals).flatten() {
            members.iter().for_each(|member| self.0.lock().insert(member, name, now_ms));
        }
    }

    pub(crate) fn get(&self, tenant: &TenantId, metric: &str) -> Option<i64> {
        let hash = xxh3_64(metric.as_bytes());
        tenant
            .members()
            .iter()
            .filter_map(|member| self.0.lock().tenants.get(member)?.by_metric.get(&hash).copied())
            .max()
    }

    pub(crate) fn since_ms(&self, tenant: &TenantId) -> i64 {
        let all = self.0.lock();
        let since_ms = |member: &TenantId| all.tenants.get(member).map_or(all.since_ms, |times| times.since_ms);
        tenant.members().iter().map(since_ms).fold(i64::MIN, i64::max)
    }
}

impl QueryTimes {
    fn insert(&mut self, tenant: &TenantId, metric: &str, now_ms: i64) {
        if self.tenants.len() >= MAX_TENANTS {
            self.forget_idle_tenants();
        }
        if self.metrics >= MAX_METRICS {
            self.halve_largest_tenant();
        }
        let since_ms = self.since_ms;
        let times =
            self.tenants.entry(tenant.clone()).or_insert_with(|| TenantTimes { since_ms, ..TenantTimes::default() });
        let last = times.by_metric.entry(xxh3_64(metric.as_bytes())).or_insert_with(|| {
            self.metrics += 1;
            now_ms
        });
        *last = now_ms.max(*last);
        times.newest_ms = now_ms.max(times.newest_ms);
    }

    fn halve_largest_tenant(&mut self) {
        let Some(times) = self.tenants.values_mut().max_by_key(|times| times.by_metric.len()) else { return };
        let Some(cutoff) = median(times.by_metric.values().copied()) else { return };
        let before = times.by_metric.len();
        times.by_metric.retain(|_, time| *time > cutoff);
        times.by_metric.shrink_to_fit();
        times.since_ms = times.since_ms.max(cutoff + 1);
        self.metrics -= before - times.by_metric.len();
    }

    fn forget_idle_tenants(&mut self) {
        let Some(cutoff) = median(self.tenants.values().map(|times| times.newest_ms)) else { return };
        self.tenants.retain(|_, times| times.newest_ms > cutoff);
        self.metrics = self.tenants.values().map(|times| times.by_metric.len()).sum();
        self.since_ms = self.since_ms.max(cutoff + 1);
    }
}

fn median(times: impl Iterator<Item = i64>) -> Option<i64> {
    let mut times: Vec<i64> = times.collect();
    let middle = times.len() / 2;
    (!times.is_empty()).then(|| *times.select_nth_unstable(middle).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_names_displaces_only_those_of_its_tenant() {
        let (record, [quiet, noisy]) = (LastQueried::new(0), ["quiet", "noisy"].map(|t| TenantId::new(t).unwrap()));
        record.0.lock().insert(&quiet, "up", 1);
        (0..MAX_METRICS).for_each(|n| record.0.lock().insert(&noisy, &n.to_string(), 2 + n as i64));
        assert_eq!((record.get(&quiet, "up"), record.since_ms(&quiet)), (Some(1), 0));
        assert_eq!(record.get(&noisy, "0"), None);
        assert!(record.since_ms(&noisy) > 2);
    }

    #[test]
    fn the_record_of_a_forgotten_tenant_starts_after_its_last_query() {
        let (record, tenant) = (LastQueried::new(0), |n: usize| TenantId::new(&n.to_string()).unwrap());
        (0..=MAX_TENANTS).for_each(|n| record.0.lock().insert(&tenant(n), "up", n as i64));
        assert_eq!(record.get(&tenant(5), "up"), None);
        assert!(record.since_ms(&tenant(5)) > 5);
        assert_eq!(record.since_ms(&tenant(MAX_TENANTS - 1)), 0);
    }
}
