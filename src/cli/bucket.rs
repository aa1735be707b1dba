//! Access to a bucket for the commands that run without a node.

use std::sync::Arc;

use anyhow::{Context, bail};
use object_store::ObjectStore;
use prometheus_client::registry::Registry;

use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_catalog::store::{self, Bucket, CacheConfig, CachedStore, TableSnapshot, Tables};
use metrolith_model::TenantId;
use metrolith_model::cold::ColdSort;
use metrolith_query::Resolution;
use metrolith_query::evaluation::offline::TableSource;

/// Memory for ranges of files that are read twice, such as footers.
const CACHE_BYTES: usize = 64 << 20;

/// An existing bucket and its tables.
pub(super) struct BucketTables {
    pub bucket: Bucket,
    pub tables: Tables,
}

impl BucketTables {
    pub(super) fn new(location: &str) -> anyhow::Result<Self> {
        let url = &metrolith_config::bucket_url(location).context("--bucket")?;
        let bucket = Bucket::open_for_command(url).context("--bucket")?;
        let tables = Tables::without_fail_fast(bucket.clone(), store::Metrics::register(&mut Registry::default()));
        Ok(Self { bucket, tables })
    }

    /// Lists all tables, including registered ones that are gone; fails if there are none.
    pub(super) async fn all(&self) -> anyhow::Result<Vec<TableDir>> {
        let mut tables = self.tables.all().await.with_context(|| format!("listing tables in {}", self.bucket.url()))?;
        match self.bucket.registered_tables().await {
            Ok(registered) => tables.extend(registered),
            // A reader's credentials may cover only the tables.
            Err(e) => eprintln!("warning: cannot tell whether a table is missing: {e}"),
        }
        tables.cold_sort();
        tables.dedup();
        if tables.is_empty() {
            bail!("no tables in bucket {}: nothing was flushed yet, or the URL is wrong", self.bucket.url());
        }
        Ok(tables)
    }

    /// Reads the newest version of a table.
    pub(super) async fn latest(&self, dir: &TableDir) -> anyhow::Result<Arc<TableSnapshot>> {
        let (table, entry) = (self.tables.latest(dir).await?, layout::register_entry(dir));
        // An unregistered table without a version is in the middle of its first flush.
        if table.version().is_none() && self.bucket.exists(&entry).await? {
            bail!("{} is missing, although {entry} shows that the table existed", layout::log(dir));
        }
        Ok(table)
    }

    /// The table of `tenant`, or all tables.
    pub(super) async fn selected(&self, tenant: Option<&str>) -> anyhow::Result<Vec<TableDir>> {
        match tenant {
            Some(name) => Ok(vec![self.table_of(name).await?]),
            None => self.all().await,
        }
    }

    /// Opens the newest version of a tenant's table for queries.
    pub(super) async fn source(&self, tenant: Option<&str>, resolution: Resolution) -> anyhow::Result<TableSource> {
        let table = self.latest(&self.table_of(tenant.unwrap_or(TenantId::anonymous().as_str())).await?).await?;
        Ok(TableSource::new(self.cached_store().await?, table, resolution))
    }

    /// The bucket behind a new cache in memory.
    pub(super) async fn cached_store(&self) -> anyhow::Result<Arc<dyn ObjectStore>> {
        let cache = CacheConfig { memory_bytes: CACHE_BYTES, disk: None, namespace: String::new() };
        let metrics = store::Metrics::register(&mut Registry::default());
        let store = CachedStore::open(Arc::clone(self.bucket.store()), cache, metrics).await?;
        Ok(Arc::new(store))
    }

    /// Finds a tenant's table by tenant name.
    pub(super) async fn table_of(&self, name: &str) -> anyhow::Result<TableDir> {
        let tables = self.all().await?;
        if let Some(table) = tables.iter().find(|table| table.tenant().as_str() == name) {
            return Ok(table.clone());
        }
        let names: Vec<&str> = tables.iter().map(|table| table.tenant().as_str()).collect();
        bail!(
            "no table of tenant {name:?} in bucket {}; tenants: {}",
            self.bucket.url(),
            similar_names(name, &names, 10)
        );
    }
}

/// Lists up to `limit` of `names`, most similar to `name` first.
pub(super) fn similar_names(name: &str, names: &[&str], limit: usize) -> String {
    let mut scored: Vec<(f64, &str)> =
        names.iter().map(|n| (strsim::normalized_damerau_levenshtein(name, n), *n)).collect();
    scored.cold_sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(b.1)));
    let closest: Vec<&str> = scored.iter().take(limit).map(|(_, n)| *n).collect();
    let rest = names.len() - closest.len();
    closest.join(", ") + &if rest > 0 { format!(" and {rest} more") } else { String::new() }
}
