//! The backups in one location (`format.md` of `recovery`).
//!
//! *Terms:* a *manifest* names one version of each table. With the settings of that time, it is one *backup*.
//!
//! *Invariants:* a data file's name identifies its bytes, so all backups share them. A version's number does not: a
//! successor may use it again. The logs in `tables/` are therefore the newest cluster's, and others are set aside.
//!
//! *Not here:* which cluster may write to a location (`backup`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use serde::{Deserialize, Serialize};

use crate::cli::table::print;
use crate::cli::units;
use metrolith_catalog::store::catalog::{checkpoint, foreign};
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_catalog::store::{Bucket, TableSnapshot};
use metrolith_model::cold::Tree;
use metrolith_recovery::messages::Settings;

const BACKUPS: &str = "_metrolith/backups";
const SET_ASIDE: &str = "_metrolith/set-aside";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::cli) struct Manifest {
    pub(super) cluster: String,
    pub(super) bucket: String,
    /// The cluster is a drill or a read-only node.
    #[serde(default, rename = "secondary")]
    pub(super) is_secondary: bool,
    /// By the key of their directory.
    pub(super) tables: BTreeMap<String, u64>,
    /// What could not be copied.
    pub(super) problems: Vec<String>,
    /// From the name of its file.
    #[serde(skip)]
    pub(super) time_ms: i64,
}

impl Manifest {
    pub(in crate::cli) fn tables(&self) -> anyhow::Result<Vec<(TableDir, u64)>> {
        let dir = |key: &String| TableDir::parse(&Path::parse(key)?).with_context(|| format!("{key} is no table"));
        self.tables.iter().map(|(key, version)| Ok((dir(key)?, *version))).collect()
    }

    pub(super) fn version_of(&self, dir: &TableDir) -> Option<u64> {
        self.tables.get(&dir.to_string()).copied()
    }

    pub(super) async fn read(location: &Bucket, time_ms: i64) -> anyhow::Result<Self> {
        let key = key_of(time_ms, "json");
        let stored: Self =
            serde_json::from_slice(&location.get(&key).await?).with_context(|| format!("{key} is damaged"))?;
        Ok(Self { time_ms, ..stored })
    }

    /// The part of `location` that has this backup's log of a table.
    pub(super) async fn log_in(&self, location: &Bucket, dir: &TableDir) -> anyhow::Result<Bucket> {
        let (aside, version) = (aside(location, self.time_ms), self.version_of(dir).unwrap_or(0));
        Ok(if aside.exists(&layout::checkpoint(dir, version)).await? { aside } else { location.clone() })
    }

    pub(super) async fn table(&self, location: &Bucket, dir: &TableDir, version: u64) -> anyhow::Result<TableSnapshot> {
        Ok(checkpoint::read(&self.log_in(location, dir).await?, dir, version).await?.snapshot)
    }
}

pub(super) struct Backup {
    pub bucket: Bucket,
    pub manifest: Manifest,
    pub settings: Settings,
}

impl Backup {
    pub(super) async fn table(&self, dir: &TableDir, version: u64) -> anyhow::Result<TableSnapshot> {
        self.manifest.table(&self.bucket, dir, version).await
    }
}

pub(super) fn key_of(time_ms: i64, extension: &str) -> Path {
    Path::from(BACKUPS).join(format!("{time_ms}.{extension}"))
}

fn aside(location: &Bucket, time_ms: i64) -> Bucket {
    let prefix = format!("{SET_ASIDE}/{time_ms}");
    let store = PrefixStore::new(Arc::clone(location.store()), Path::from(prefix.as_str()));
    Bucket::over(Arc::new(store), &format!("{}/{prefix}", location.url()))
}

/// The times of the backups, oldest first.
pub(super) async fn backups(location: &Bucket) -> anyhow::Result<Vec<i64>> {
    let files = location.sizes(&BACKUPS.into()).await?;
    let times = files.keys().filter_map(|key| key.filename()?.strip_suffix(".json")?.parse().ok());
    Ok(BTreeSet::of(times).into_iter().collect())
}

/// All files that a backup has of a table.
pub(super) fn files_of(table: &TableSnapshot) -> Vec<Path> {
    let (dir, version) = (table.dir(), table.version().unwrap_or(0));
    let log = [layout::checkpoint(dir, version), layout::log_entry(dir, version), layout::last_checkpoint(dir)];
    let files = table.blocks().iter().flat_map(|block| &block.files).map(|file| file.key.clone());
    files.chain(table.deletes().iter().map(|delete| delete.file.key(dir))).chain(log).collect()
}

/// Before the first backup of a successor, frees the version numbers that it may use now or later.
pub(super) async fn make_way(location: &Bucket, successor: &Manifest) -> anyhow::Result<()> {
    for time_ms in backups(location).await? {
        let aside = aside(location, time_ms);
        for (dir, version) in Manifest::read(location, time_ms).await?.tables()? {
            let checkpoint = layout::checkpoint(&dir, version);
            if Some(version) < successor.version_of(&dir) || aside.exists(&checkpoint).await? {
                continue;
            }
            for key in [layout::log_entry(&dir, version), checkpoint] {
                if let Some(bytes) = location.get_if_exists(&key).await? {
                    aside.put(&key, bytes).await?;
                }
            }
        }
    }
    for dir in location.list_directories(&layout::tables()).await?.iter().filter_map(TableDir::parse) {
        let (log, first) = (foreign::versions(location, &dir).await?, successor.version_of(&dir).unwrap_or(0));
        for version in log.entries.range(first..) {
            location.delete(&layout::log_entry(&dir, *version)).await?;
        }
        checkpoint::remove_from(location, &dir, log.checkpoints, first).await?;
    }
    Ok(())
}

/// Removes the older backups, and then the files that no other needs.
pub(super) async fn prune(bucket: &Bucket, keep: usize, applies: bool) -> anyhow::Result<()> {
    let times = backups(bucket).await?;
    let ((old, kept), mut unneeded) = (times.split_at(times.len().saturating_sub(keep)), BTreeMap::new());
    let mut files = bucket.list(&layout::tables(), None);
    while let Some(file) = files.try_next().await? {
        // A later file may belong to a backup that is still running.
        let is_earlier = Some(&file.last_modified.timestamp_millis()) < kept.last();
        unneeded.extend(is_earlier.then_some((file.location, file.size)));
    }
    let mut logs = bucket.sizes(&SET_ASIDE.into()).await?;
    for time_ms in kept {
        let (manifest, own) =
            (Manifest::read(bucket, *time_ms).await?, Path::from(SET_ASIDE).join(time_ms.to_string()));
        logs.retain(|key, _| !key.prefix_matches(&own));
        for (dir, version) in manifest.tables()? {
            for key in files_of(&manifest.table(bucket, &dir, version).await?) {
                unneeded.remove(&key);
            }
        }
    }
    unneeded.append(&mut logs);
    let what = format!("{} older backups and {}", old.len(), units::bytes(unneeded.values().sum()));
    if !applies {
        return print(&format!("would remove {what}: confirm with --yes\n"));
    }
    for key in old
        .iter()
        .flat_map(|time_ms| ["json", "settings"].map(|kind| key_of(*time_ms, kind)))
        .chain(unneeded.into_keys())
    {
        bucket.delete(&key).await?;
    }
    print(&format!("removed {what}\n"))
}
