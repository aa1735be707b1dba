//! Keeps rules independent of the bucket after a flush of recent samples, as on request or for lack of memory.
//!
//! Each ruler runs the tenant's rule queries once, which fills its caches with just what they read.
//!
//! *Not here:* the caches (`store::cache`), a rule that finds the bucket away (`query::storage::bucket_probe`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::queries::{GroupQuerier, RuleQuerier};
use crate::replicated::client::Client;
use metrolith_catalog::store::catalog::Tables;
use metrolith_model::TenantId;
use metrolith_query::storage::bucket_probe::BUCKET_FAILURE;

/// A regular flush takes only older samples.
const RECENT_MS: i64 = 5 * 60_000;
/// How long the request for a flush waits. The work then goes on in the background.
const MAX_WAIT: Duration = Duration::from_secs(30);

pub struct Prefetcher {
    client: Client,
    tables: Arc<Tables>,
    querier: Arc<dyn RuleQuerier>,
    /// The last version of each table that was dealt with.
    versions: tokio::sync::Mutex<BTreeMap<TenantId, u64>>,
}

impl Prefetcher {
    pub fn new(client: Client, tables: Arc<Tables>, querier: Arc<dyn RuleQuerier>) -> Self {
        Self { client, tables, querier, versions: Default::default() }
    }

    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(&self) {
        let mut views = self.client.meta.views.clone();
        while views.changed().await.is_some() {
            // The shards of one flush commit one by one, and the horizons follow.
            tokio::time::sleep(Duration::from_millis(500)).await;
            while !self.pass().await {
                tokio::time::sleep(MAX_WAIT).await;
            }
        }
        std::future::pending().await
    }

    #[metrolith_macros::boxed]
    pub async fn after_flush(&self) {
        let pass = async {
            let seen = self.client.meta.barrier().await;
            self.pass().await;
            seen
        };
        if !matches!(tokio::time::timeout(self.client.deadline(MAX_WAIT), pass).await, Ok(Ok(_))) {
            tracing::warn!("the samples are flushed, but rules still need the bucket for some of them");
        }
    }

    /// Returns whether all rules could read their samples.
    async fn pass(&self) -> bool {
        let mut versions = self.versions.lock().await;
        let (meta, groups) = (self.client.meta.views.current(), self.client.state.read().groups.clone());
        let (now_ms, mut done) = (self.client.meta.clock.now_ms(), BTreeMap::new());
        let (mut seen, mut failed) = (BTreeSet::new(), BTreeSet::new());
        for (key, group) in &groups {
            let mut is_due = false;
            for tenant in group.definition.tenants_read(key) {
                let Some(version) = meta.tables.get(&tenant).and_then(|table| table.version) else { continue };
                let horizon = self.tables.horizons().get(&tenant).filter(|horizon| horizon.version >= version);
                is_due |= !failed.contains(&tenant)
                    && versions.get(&tenant) != Some(&version)
                    && horizon.is_none_or(|known| known.newest_ms > now_ms - RECENT_MS);
                done.insert(tenant, version);
            }
            let querier = GroupQuerier { querier: &*self.querier, tenant: &key.tenant, definition: &group.definition };
            for rule in group.definition.group.rules.iter().filter(|_| is_due) {
                if !seen.insert((group.definition.tenants_read(key), group.definition.query_offset_ms, &rule.expr)) {
                    continue;
                }
                let result = querier.query(&rule.expr, now_ms - group.definition.query_offset_ms).await;
                // The evaluation of the rule reports any other error.
                let lacks_bucket = |own: Result<_, String>| own.err().filter(|error| error.contains(BUCKET_FAILURE));
                if let Some(error) = result.map_or_else(|error| Some(error.to_string()), lacks_bucket) {
                    tracing::warn!(tenant = %key.tenant, error, "rules still need the bucket for flushed samples");
                    failed.extend(group.definition.tenants_read(key));
                    break;
                }
            }
        }
        done.retain(|tenant, _| !failed.contains(tenant));
        *versions = done;
        failed.is_empty()
    }
}
