//! A cache of the newest known snapshots of tables, refreshed incrementally.
//!
//! *Invariants:* [`Tables::at`] never returns an older version than requested. A refresh reads each version once: from
//! the caller if the version is pending, otherwise from the bucket. Concurrent callers share one refresh. Every
//! refresh updates the [`Horizons`]. Small tables get the memory that large ones leave, so that they cannot evict a
//! large one, which takes seconds to read. The least recently used are evicted first, and the last used of each size
//! never.
//!
//! *Not here:* tracking the newest version (`meta::state`; a reader without a cluster lists the bucket).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::actions::ActionLine;
use super::base::ReplayBase;
use super::history::PastCommit;
use super::horizon::{Horizon, Horizons};
use super::snapshot::TableSnapshot;
use super::uncompared::Uncompared;
use super::{Delete, checkpoint, foreign, log};
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::{self, TableDir};
use crate::store::metrics::Metrics;
use metrolith_model::TenantId;
use metrolith_model::cold::ColdSort;

/// Maximum number of log entries fetched concurrently.
const MAX_CONCURRENT_FETCHES: usize = 16;

/// Estimated memory per live or removed file in a snapshot.
const BYTES_PER_FILE: usize = 1000;
/// Estimated memory of a snapshot without files.
const EMPTY_TABLE_BYTES: usize = 8 << 10;
/// Small tables get this much even if large ones fill the budget.
const MIN_SMALL_TABLES_BYTES: usize = 32 << 20;
/// The memory that all tables share, unless it is configured.
const DEFAULT_MAX_BYTES: usize = 512 << 20;
/// Tables are evicted after this much has been loaded, so that many loads share the cost of sorting.
const EVICTION_BATCH_BYTES: usize = 4 << 20;
/// A table of at least this size is large.
const LARGE_TABLE_BYTES: usize = 2 << 20;

/// The tables of a bucket, loaded on demand.
#[derive(metrolith_macros::SendSync)]
pub struct Tables {
    bucket: Bucket,
    metrics: Metrics,
    cache: Mutex<TableCache>,
    max_bytes: usize,
    horizons: Horizons,
    uncompared: Mutex<Uncompared>,
}

#[derive(Default)]
struct TableCache {
    /// Each table with the time of its last use, on the logical clock `uses`.
    tables: HashMap<TableDir, (Arc<CachedTable>, u64)>,
    uses: u64,
    /// Bytes that were loaded since the last eviction.
    loaded_bytes: usize,
}

impl TableCache {
    fn record_load(&mut self, snapshot: &TableSnapshot, max_bytes: usize) {
        self.loaded_bytes += estimated_bytes(snapshot);
        if self.loaded_bytes >= EVICTION_BATCH_BYTES.min(max_bytes / 8) {
            self.loaded_bytes = 0;
            let large_bytes = self.evict(true, max_bytes);
            self.evict(false, max_bytes.saturating_sub(large_bytes).max(MIN_SMALL_TABLES_BYTES));
        }
    }

    /// Evicts the large or the small tables that exceed `limit`. Returns the bytes of those that stay.
    fn evict(&mut self, is_large: bool, limit: usize) -> usize {
        let bytes_of = |table: &CachedTable| {
            table
                .current
                .load()
                .as_deref()
                .map(estimated_bytes)
                .filter(|bytes| (*bytes >= LARGE_TABLE_BYTES) == is_large)
        };
        let mut by_use: Vec<_> =
            self.tables.values().filter_map(|(table, used)| Some((*used, bytes_of(table)?))).collect();
        by_use.sort_unstable_by(|a, b| b.cmp(a));
        let mut total = 0;
        for (last_use, bytes) in by_use {
            if total > 0 && total + bytes > limit {
                self.tables.retain(|_, (table, used)| *used > last_use || bytes_of(table).is_none());
                break;
            }
            total += bytes;
        }
        total
    }
}

fn estimated_bytes(snapshot: &TableSnapshot) -> usize {
    EMPTY_TABLE_BYTES + (snapshot.files.len() + snapshot.removed.len()) * BYTES_PER_FILE
}

/// A table's cached snapshot, and the lock that serialises its refreshes.
#[derive(Default)]
struct CachedTable {
    current: arc_swap::ArcSwapOption<TableSnapshot>,
    refresh: tokio::sync::Mutex<()>,
    /// The last result of [`Tables::past_deletes`]. The web UI polls it.
    past_deletes: Mutex<BTreeMap<u64, Arc<Delete>>>,
}

impl Tables {
    /// Creates an empty cache without accessing `bucket`.
    pub fn new(bucket: Bucket, metrics: Metrics) -> Self {
        Self::without_fail_fast(bucket.fail_fast(), metrics)
    }

    /// Like [`Self::new`], for callers that serve no queries and so can wait for a slow or throttling bucket.
    pub fn without_fail_fast(bucket: Bucket, metrics: Metrics) -> Self {
        let (cache, horizons, uncompared) = Default::default();
        Self { bucket, metrics, cache, max_bytes: DEFAULT_MAX_BYTES, horizons, uncompared }
    }

    pub fn with_max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    pub fn set_uncompared(&self, tables: Uncompared) {
        *self.uncompared.lock() = tables;
    }

    /// Whether this node has reached the bucket since its start.
    pub fn are_listed(&self) -> bool {
        !matches!(*self.uncompared.lock(), Uncompared::All)
    }

    /// The warning for every answer to `tenant`, while its table is [`Uncompared`].
    pub fn caveat(&self, tenant: &TenantId) -> Option<&'static str> {
        tenant.members().iter().any(|member| self.uncompared.lock().contains(member)).then_some(
            "the answer may be incomplete: since its start, this node could not check with the bucket that its data \
             directory is current",
        )
    }

    pub fn horizons(&self) -> &Horizons {
        &self.horizons
    }

    /// Returns the table's horizon at `version` or newer; `None` if that would require reading the bucket. `pending`
    /// supplies the bytes of versions that may not be in the bucket yet.
    pub fn horizon(&self, dir: &TableDir, version: u64, pending: impl Fn(u64) -> Option<Bytes>) -> Option<Horizon> {
        let mut horizon = self.horizons.get(dir.tenant());
        if horizon.is_some_and(|known| known.version >= version) {
            return horizon;
        }
        for next in horizon.map_or(0, |known| known.version + 1)..=version {
            let lines = log::parse(&layout::log_entry(dir, next), &pending(next)?).ok()?;
            horizon = Some(Horizon::next(horizon, next, &lines));
        }
        horizon.inspect(|horizon| self.horizons.record(dir.tenant(), *horizon))
    }

    /// Forgets a table whose versions have got another meaning.
    pub async fn forget(&self, dir: &TableDir) {
        let cached = self.cached(dir);
        let _guard = cached.refresh.lock().await;
        cached.current.store(None);
        self.horizons.forget(dir.tenant());
    }

    /// Whether some version of a table is in memory.
    pub fn is_cached(&self, dir: &TableDir) -> bool {
        self.cache.lock().tables.get(dir).is_some_and(|(table, _)| table.current.load().is_some())
    }

    /// Whether [`Self::at`] has this version or a newer one in memory.
    pub fn has_version(&self, dir: &TableDir, version: u64) -> bool {
        self.loaded(dir).is_some_and(|snapshot| snapshot.version() >= Some(version))
    }

    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Returns the table at `version` or newer. `pending` supplies the bytes of versions that may not be in the bucket
    /// yet. A `version` of `None` means that the caller has seen no commit, and returns the cached or the empty table.
    pub async fn at(
        &self,
        dir: &TableDir,
        version: Option<u64>,
        pending: impl Fn(u64) -> Option<Bytes> + Send + Sync,
    ) -> Result<Arc<TableSnapshot>, Error> {
        let Some(version) = version else {
            return Ok(self.loaded(dir).unwrap_or_else(|| Arc::new(TableSnapshot::empty(dir))));
        };
        let cached = self.cached(dir);
        let current = || cached.current.load_full().filter(|snapshot| snapshot.version() >= Some(version));
        if let Some(snapshot) = current() {
            return Ok(snapshot);
        }
        let _guard = cached.refresh.lock().await;
        if let Some(snapshot) = current() {
            return Ok(snapshot);
        }
        let snapshot = self.refresh(dir, cached.current.load_full(), version, &pending).await;
        let snapshot = Arc::new(snapshot.inspect_err(|e| self.bucket.note_error(dir, e))?);
        self.bucket.troubles.note_table(&snapshot);
        if let Some(horizon) = Horizon::of(&snapshot) {
            self.horizons.record(dir.tenant(), horizon);
        }
        cached.current.store(Some(snapshot.clone()));
        self.cache.lock().record_load(&snapshot, self.max_bytes);
        Ok(snapshot)
    }

    #[metrolith_macros::boxed]
    async fn refresh(
        &self,
        dir: &TableDir,
        known: Option<Arc<TableSnapshot>>,
        version: u64,
        pending: &(dyn Fn(u64) -> Option<Bytes> + Send + Sync),
    ) -> Result<TableSnapshot, Error> {
        // Queries of recent samples do not refresh the table, so the cached snapshot may be far behind. Starting
        // from a checkpoint is then cheaper.
        let known = known.filter(|known| known.version() >= version.checked_sub(checkpoint::VERSION_INTERVAL));
        let Some(known) = known else { return self.read(dir, version, pending).await };
        let last_loss = |table: &TableSnapshot| table.transactions().get(&layout::loss_app_id(dir.tenant())).copied();
        match self.advance((*known).clone(), version, pending).await {
            // A checkpoint may replace the damaged entry.
            Err(first) if first.is_damage() => {
                self.read(dir, version, pending).await.map_err(|e| if e.is_damage() { first } else { e })
            }
            // The cached snapshot may include the versions that were given up.
            Ok(table) if last_loss(&table) != last_loss(&known) => self.read(dir, version, pending).await,
            advanced => advanced,
        }
    }

    /// Returns the table at the newest version in the bucket. For readers that run without a cluster.
    pub async fn latest(&self, dir: &TableDir) -> Result<Arc<TableSnapshot>, Error> {
        let version = newest_version(&self.bucket, dir).await?;
        self.at(dir, version, |_| None).await
    }

    /// Returns the table at exactly `version`, ignoring pending commits. Does not cache the result.
    pub async fn at_exact(&self, dir: &TableDir, version: u64) -> Result<Arc<TableSnapshot>, Error> {
        if let Some(snapshot) = self.loaded(dir).filter(|s| s.version() == Some(version)) {
            return Ok(snapshot);
        }
        Ok(Arc::new(self.read(dir, version, &|_| None).await?))
    }

    /// Lists the tables in the bucket, sorted by tenant. Logs and skips directories that are not valid tenant names.
    pub async fn all(&self) -> Result<Vec<TableDir>, Error> {
        let mut tables = Vec::new();
        for directory in self.bucket.list_directories(&layout::tables()).await? {
            match TableDir::parse(&directory) {
                Some(table) => tables.push(table),
                None => tracing::warn!(%directory, "skipping a directory that is not a tenant's table"),
            }
        }
        tables.cold_sort();
        Ok(tables)
    }

    /// The deletes that the commits `versions` have registered, as far as the bucket has those. A snapshot has only the
    /// live ones.
    #[metrolith_macros::boxed]
    pub async fn past_deletes(&self, dir: &TableDir, versions: Vec<u64>) -> Result<BTreeMap<u64, Arc<Delete>>, Error> {
        let cached = self.cached(dir);
        let mut found = cached.past_deletes.lock().clone();
        found.retain(|version, _| versions.contains(version));
        let missing = Vec::from_iter(versions.into_iter().filter(|version| !found.contains_key(version)));
        let read = |version| async move {
            let lines = log::read_version(&self.bucket, dir, version).await?.unwrap_or_default();
            PastCommit { version, lines }.delete().map_err(|e| Error::corrupt(layout::log_entry(dir, version), e))
        };
        let read: Vec<_> = stream::iter(missing).map(read).buffered(MAX_CONCURRENT_FETCHES).try_collect().await?;
        found.extend(read.into_iter().flatten().map(|delete| (delete.version, Arc::new(delete))));
        cached.past_deletes.lock().clone_from(&found);
        Ok(found)
    }

    /// The cached snapshot, however old. Leaves no entry for a tenant without a table.
    pub fn loaded(&self, dir: &TableDir) -> Option<Arc<TableSnapshot>> {
        self.is_cached(dir).then(|| self.cached(dir))?.current.load_full()
    }

    fn cached(&self, dir: &TableDir) -> Arc<CachedTable> {
        let cache = &mut *self.cache.lock();
        cache.uses += 1;
        let (table, used) = cache.tables.entry(dir.clone()).or_default();
        *used = cache.uses;
        Arc::clone(table)
    }

    /// Loads the table at version `to` without using the cached snapshot.
    /// The future is boxed, so that it is not compiled again for each caller.
    pub fn read<'a>(
        &'a self,
        dir: &'a TableDir,
        to: u64,
        pending: &'a (dyn Fn(u64) -> Option<Bytes> + Send + Sync),
    ) -> BoxFuture<'a, Result<TableSnapshot, Error>> {
        Box::pin(async move {
            // Replay starts from a base: a checkpoint or the empty table. A checkpoint of a pending version is no valid
            // base, because another tool may have written its own entry and checkpoint with that number.
            let is_copied = |version| version <= to && pending(version).is_none();
            if let Some(base) = ReplayBase::from_hint(&self.bucket, dir, is_copied).await? {
                match self.advance(base, to, pending).await {
                    // The log has been trimmed, and the hint is missing or outdated.
                    Err(Error::NoVersion { .. }) => {}
                    outcome => return outcome,
                }
            }
            let base = ReplayBase::from_listing(&self.bucket, dir, is_copied).await?;
            match (self.advance(base.snapshot, to, pending).await, base.fallback) {
                (Err(Error::NoVersion { .. }), Some(fallback)) => {
                    tracing::warn!(table = %dir, "entries of the table's log are missing, using another tool's checkpoint");
                    self.advance(fallback, to, pending).await
                }
                (outcome, _) => outcome,
            }
        })
    }

    #[metrolith_macros::boxed]
    async fn advance(
        &self,
        mut snapshot: TableSnapshot,
        to: u64,
        pending: &(dyn Fn(u64) -> Option<Bytes> + Send + Sync),
    ) -> Result<TableSnapshot, Error> {
        let dir = snapshot.dir().clone();
        let first = snapshot.version().map_or(0, |v| v + 1);
        let read = |version: u64| {
            let dir = &dir;
            async move { self.lines(dir, version, pending(version)).await.map(|lines| (version, lines)) }
        };
        let mut versions = stream::iter(first..=to).map(read).buffered(MAX_CONCURRENT_FETCHES);
        while let Some((version, lines)) = versions.try_next().await? {
            snapshot.apply(version, lines).map_err(|e| Error::corrupt(layout::log_entry(&dir, version), e))?;
        }
        drop(versions);
        snapshot.rebuild_blocks().map_err(|e| Error::corrupt(layout::log_entry(&dir, to), e))?;
        Ok(snapshot)
    }

    async fn lines(&self, dir: &TableDir, version: u64, pending: Option<Bytes>) -> Result<Vec<ActionLine>, Error> {
        if let Some(bytes) = pending {
            return log::parse(&layout::log_entry(dir, version), &bytes);
        }
        self.metrics.versions_read.inc();
        let lines = log::read_version(&self.bucket, dir, version).await?;
        lines.ok_or_else(|| Error::NoVersion { tenant: dir.tenant().clone(), version })
    }
}

/// The newest version whose entry or checkpoint is in the bucket, `None` if there is no table.
#[metrolith_macros::boxed]
pub async fn newest_version(bucket: &Bucket, dir: &TableDir) -> Result<Option<u64>, Error> {
    let hint = match checkpoint::hinted_version(bucket, dir).await {
        Err(Error::Corrupt { .. }) => None, // the entire log is listed instead
        hint => hint?,
    };
    // If the table was copied while it was being written, the hint may be newer than the last copied entry.
    let from_hint = newest_after(bucket, dir, hint.and_then(|version| version.checked_sub(1))).await?;
    if from_hint.is_some() || hint.is_none() { Ok(from_hint) } else { newest_after(bucket, dir, None).await }
}

/// The newest version after `offset` that has an entry or a checkpoint. An `offset` of `None` lists the entire log.
async fn newest_after(bucket: &Bucket, dir: &TableDir, offset: Option<u64>) -> Result<Option<u64>, Error> {
    Ok(foreign::versions_after(bucket, dir, offset).await?.newest())
}
