//! Remembers when a query on this node last named each metric.
//!
//! *Invariants:* the record is complete from [`LastQueried::since_ms`] on. It holds at most [`MAX_METRICS`] hashes of
//! tenant and name, and is lost on restart.
//!
//! *Not here:* metrics that a query selects without naming them, as `{job="a"}` and `{__name__=~"a.+"}` do.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::model::labels::series_hash;
use crate::model::{METRIC_NAME, Matcher, TenantId};
use crate::promql::ast::{Ast, Expr};

/// About 9 MB. Clients can invent any number of names.
const MAX_METRICS: usize = 400_000;

pub(crate) struct LastQueried(Mutex<QueryTimes>);

struct QueryTimes {
    by_metric: HashMap<u64, i64>,
    since_ms: i64,
}

/// For each selector of a query, its matchers of the metric name.
pub(crate) fn name_matchers(ast: &Ast) -> impl Iterator<Item = Vec<&Matcher>> {
    ast.nodes.iter().filter_map(|node| match &node.expr {
        Expr::Vector(selector) => Some(selector.matchers.iter().filter(|m| *m.name == *METRIC_NAME).collect()),
        _ => None,
    })
}

impl LastQueried {
    pub(super) fn new(now_ms: i64) -> Self {
        Self(Mutex::new(QueryTimes { by_metric: HashMap::new(), since_ms: now_ms }))
    }

    pub(super) fn record(&self, tenant: &TenantId, ast: &Ast, now_ms: i64) {
        for name in name_matchers(ast).flatten().filter_map(Matcher::literals).flatten() {
            let mut times = self.0.lock();
            if times.by_metric.len() >= MAX_METRICS {
                times.forget_older_half();
            }
            let last = times.by_metric.entry(series_hash(tenant.as_str(), name)).or_insert(now_ms);
            *last = now_ms.max(*last);
        }
    }

    pub(crate) fn get(&self, tenant: &TenantId, metric: &str) -> Option<i64> {
        self.0.lock().by_metric.get(&series_hash(tenant.as_str(), metric)).copied()
    }

    pub(crate) fn since_ms(&self) -> i64 {
        self.0.lock().since_ms
    }
}

impl QueryTimes {
    fn forget_older_half(&mut self) {
        let mut times: Vec<i64> = self.by_metric.values().copied().collect();
        let median = *times.select_nth_unstable(self.by_metric.len() / 2).1;
        self.by_metric.retain(|_, time| *time > median);
        self.since_ms = self.since_ms.max(median + 1);
    }
}
