//! Horizons: the newest timestamp in each table. They are available without loading the table, so queries of recent
//! samples do not depend on the bucket.
//!
//! *Invariants:* a [`Horizon`] is never earlier than the last sample in any block of its version. It is derived from a
//! snapshot, or from the previous version's horizon and the next log entry, so it covers every earlier commit.
//!
//! *Not here:* persistence on the local disk (`horizon_file`), the task that updates horizons (`meta::horizons`).

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::actions::{ActionLine, BlockTags};
use super::delete::Delete;
use super::snapshot::{TableSnapshot, is_flush_or_compaction};
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;

/// An upper bound on the sample timestamps in one version of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Horizon {
    pub version: u64,
    /// The last version that added or deleted samples other than by a flush; see `TableSnapshot::history_version`.
    pub history: Option<u64>,
    /// No block holds a sample after this time, in milliseconds.
    pub newest_ms: i64,
}

impl Horizon {
    /// Computes the horizon of a snapshot; `None` before the table's first version.
    pub fn of(table: &TableSnapshot) -> Option<Self> {
        let newest_ms = table.blocks().iter().map(|block| block.tags.range.end).max().unwrap_or(i64::MIN);
        Some(Self { version: table.version()?, history: table.history_version(), newest_ms })
    }

    /// Computes the horizon of `version` from its `lines` and the `previous` version's horizon.
    pub(super) fn next(previous: Option<Self>, version: u64, lines: &[ActionLine]) -> Self {
        let newest_ms = previous.map_or(i64::MIN, |previous| previous.newest_ms);
        let history =
            if is_flush_or_compaction(lines) { previous.and_then(|previous| previous.history) } else { Some(version) };
        let added = lines.iter().filter_map(|line| line.add.as_ref()).map(|add| {
            match add.tags.as_ref().and_then(BlockTags::from_map) {
                Some(tags) => tags.range.end,
                // The file holds no samples that were not in the table already.
                None if !add.data_change || Delete::is_added_by(add) => i64::MIN,
                // Another tool added the file. Its effect is unknown until the table is loaded.
                None => i64::MAX,
            }
        });
        Self { version, history, newest_ms: added.fold(newest_ms, i64::max) }
    }
}

/// The known horizons, by tenant.
#[derive(Default)]
pub struct Horizons {
    state: Mutex<HorizonMap>,
    /// Notified when there is a change to save.
    changed: Notify,
}

#[derive(Default)]
struct HorizonMap {
    all: HashMap<TenantId, HorizonEntry>,
    unsaved: BTreeMap<TenantId, Horizon>,
}

struct HorizonEntry {
    horizon: Horizon,
    /// Whether the horizon was restored from disk. If so, a horizon that this process computes replaces it, even if the
    /// computed one has an older version.
    is_restored: bool,
}

impl Horizons {
    pub fn get(&self, tenant: &TenantId) -> Option<Horizon> {
        self.state.lock().all.get(tenant).map(|entry| entry.horizon)
    }

    /// Records a horizon, unless this process has already recorded one of a newer version.
    pub fn record(&self, tenant: &TenantId, horizon: Horizon) {
        let mut state = self.state.lock();
        let has_newer_version = |entry: &HorizonEntry| !entry.is_restored && entry.horizon.version > horizon.version;
        if state.all.get(tenant).is_some_and(|entry| has_newer_version(entry) || entry.horizon == horizon) {
            return;
        }
        state.all.insert(tenant.clone(), HorizonEntry { horizon, is_restored: false });
        state.unsaved.insert(tenant.clone(), horizon);
        drop(state);
        self.changed.notify_one();
    }

    pub(super) fn forget(&self, tenant: &TenantId) {
        self.state.lock().all.remove(tenant);
    }

    /// Restores the horizons that an earlier process saved, for tenants that have none yet.
    pub fn restore(&self, saved: impl IntoIterator<Item = (TenantId, Horizon)>) {
        let mut state = self.state.lock();
        for (tenant, horizon) in saved {
            state.all.entry(tenant).or_insert(HorizonEntry { horizon, is_restored: true });
        }
    }

    /// Returns the horizons that changed since the last call.
    pub fn take_unsaved(&self) -> BTreeMap<TenantId, Horizon> {
        std::mem::take(&mut self.state.lock().unsaved)
    }

    pub fn all(&self) -> BTreeMap<TenantId, Horizon> {
        self.state.lock().all.iter().map(|(tenant, entry)| (tenant.clone(), entry.horizon)).collect_tree()
    }

    /// Waits until a horizon changes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::tests::files_of_flush;
    use super::super::{AddFile, RemoveFile, TableSchema, Tables, actions, write_version};
    use super::*;
    use crate::store::faulty::{Fault, FaultyStore};
    use crate::store::layout::{DirEncoding, TableDir};
    use crate::store::{Bucket, Metrics};

    fn tenant() -> TenantId {
        TenantId::new("team-1").unwrap()
    }

    fn dir() -> TableDir {
        TableDir::new(&tenant(), DirEncoding::At)
    }

    /// Log entries of a table: flushes, a compaction, a removal, an import and a foreign file.
    fn contents() -> Vec<Bytes> {
        let commit =
            |app: &str, n, adds: &[AddFile], removes: &[RemoveFile]| actions::commit_lines(app, n, 1, adds, removes);
        let removes = |n, data_change| {
            let remove = |add: AddFile| RemoveFile { file: add.file, size: add.size, data_change };
            files_of_flush(n).into_iter().map(remove).collect::<Vec<_>>()
        };
        let schema = TableSchema { version: 1, json: "{}".into(), rules: None };
        let foreign =
            r#"{"add":{"path":"a.parquet","partitionValues":{},"size":1,"modificationTime":1,"dataChange":true}}"#;
        let mut merged = files_of_flush(1);
        merged.iter_mut().for_each(|add| add.tags.sequence = 9);
        vec![
            [actions::table_lines("id", &schema, 1, true), commit("shard-1-3", 0, &files_of_flush(0), &[])]
                .concat()
                .into(),
            commit("shard-1-3", 1, &files_of_flush(1), &[]),
            commit("compactor", 2, &merged, &removes(0, false)),
            commit("shard-1-3", 3, &files_of_flush(3), &[]),
            commit("compactor", 4, &[], &removes(3, true)),
            commit("importer", 5, &files_of_flush(2), &[]),
            foreign.into(),
        ]
    }

    #[tokio::test]
    async fn horizon_is_derived_from_pending_versions_without_the_bucket() {
        let (bucket, contents) = (Bucket::open("memory://").unwrap(), contents());
        let offline = Tables::new(FaultyStore::over(bucket.store().clone(), |_, _| Fault::Reject), Metrics::default());
        let online = Tables::new(bucket.clone(), Metrics::default());
        for (version, content) in (0..).zip(&contents) {
            write_version(&bucket, &Metrics::default(), &dir(), version, content).await.unwrap();
            let from_snapshot = Horizon::of(&online.at(&dir(), Some(version), |_| None).await.unwrap()).unwrap();
            let from_entries = offline.horizon(&dir(), version, |n| contents.get(n as usize).cloned()).unwrap();
            assert_eq!(
                (from_entries.version, from_entries.history),
                (version, from_snapshot.history),
                "version {version}"
            );
            assert!(from_entries.newest_ms >= from_snapshot.newest_ms, "version {version}");
            let is_exact = version < 4;
            assert!(!is_exact || from_entries == from_snapshot, "version {version}");
            assert_eq!(from_entries.newest_ms == i64::MAX, version == 6, "a foreign file makes the horizon unbounded");
            assert_eq!(online.horizons().get(&tenant()), Some(from_snapshot));
        }
    }

    #[test]
    fn missing_version_makes_the_horizon_unknown() {
        let (tables, contents) = (Tables::new(Bucket::open("memory://").unwrap(), Metrics::default()), contents());
        let pending = |from: u64| {
            let contents = &contents;
            move |n: u64| contents.get(n as usize).filter(|_| n >= from).cloned()
        };
        assert_eq!(tables.horizon(&dir(), 1, pending(1)), None);
        assert_eq!(tables.horizon(&dir(), 1, pending(0)).map(|h| h.version), Some(1));
        assert_eq!(tables.horizon(&dir(), 3, pending(3)), None);
        assert_eq!(tables.horizon(&dir(), 3, pending(2)).map(|h| h.version), Some(3));
    }

    #[test]
    fn recorded_horizons_override_restored_ones() {
        let (horizons, horizon) = (Horizons::default(), |version| Horizon { version, history: None, newest_ms: 5 });
        horizons.restore([(tenant(), horizon(9))]);
        horizons.record(&tenant(), horizon(3));
        horizons.record(&tenant(), horizon(2));
        horizons.restore([(tenant(), horizon(9))]);
        assert_eq!(horizons.get(&tenant()), Some(horizon(3)));
        assert_eq!(horizons.take_unsaved(), [(tenant(), horizon(3))].into());
    }
}
