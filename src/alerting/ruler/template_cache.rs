//! Caches the results of template queries, so that notifications and the API show the values that the evaluation saw.
//!
//! *Terms:* a *template query* is a call of `query` in an alert's label or annotation template. The *source tenants*
//! are the tenants whose data a rule group reads.
//!
//! *Invariants:* a result is keyed by timestamp, source tenants and query text. A result that was evicted or is too
//! large to cache is queried again, and may then differ.
//!
//! *Not here:* running the queries (`evaluation`).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use metrolith_model::TenantId;
use metrolith_rules::template::TemplateQueryResult;

/// Maximum weight of the whole cache and of one entry. An entry weighs 1 plus its number of samples.
const MAX_WEIGHTS: (usize, usize) = (50_000, 100);

/// The evaluation time, the source tenants and the query text.
pub(crate) type TemplateQueryKey = (i64, Vec<TenantId>, String);

/// Template query results from recent evaluations.
#[derive(Default)]
pub struct TemplateQueryCache(Mutex<TemplateCacheEntries>);

#[derive(Default)]
struct TemplateCacheEntries {
    results: BTreeMap<TemplateQueryKey, TemplateQueryResult>,
    /// Number of entries plus the number of samples in them.
    weight: usize,
}

fn weight_of(result: &TemplateQueryResult) -> usize {
    1 + result.as_ref().map_or(0, |found| found.len())
}

impl TemplateQueryCache {
    pub(crate) fn get(&self, key: &TemplateQueryKey) -> Option<TemplateQueryResult> {
        self.0.lock().results.get(key).cloned()
    }

    /// Caches a result, evicting the oldest entries if the cache is full.
    pub(crate) fn insert(&self, key: TemplateQueryKey, result: &TemplateQueryResult) {
        if weight_of(result) > MAX_WEIGHTS.1 {
            return;
        }
        let mut entries = self.0.lock();
        let before = entries.results.insert(key, result.clone());
        entries.weight = entries.weight + weight_of(result) - before.as_ref().map_or(0, weight_of);
        while entries.weight > MAX_WEIGHTS.0
            && let Some((_, oldest)) = entries.results.pop_first()
        {
            entries.weight -= weight_of(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_results_are_evicted() {
        let (cache, key) = (TemplateQueryCache::default(), |t: i64| (t, Vec::new(), "up".to_owned()));
        for t in (0..=MAX_WEIGHTS.0 as i64).chain([MAX_WEIGHTS.0 as i64]) {
            cache.insert(key(t), &Err("no".into()));
        }
        assert!(cache.get(&key(0)).is_none() && cache.get(&key(1)).is_some());
        let entries = cache.0.lock();
        assert_eq!((entries.results.len(), entries.weight), (MAX_WEIGHTS.0, MAX_WEIGHTS.0));
    }
}
