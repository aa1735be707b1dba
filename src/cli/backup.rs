//! `metrolith backup`: copies a cluster's tables and settings to another bucket, through one of its nodes.
//!
//! *Terms:* a *manifest* names one version of each table. With the settings of that time, it is one *backup*. The
//! backups in a bucket share their data files (`format.md` of `recovery`).
//!
//! *Flow:* flush the cluster, fetch a manifest and the settings, copy each table, and write the manifest last.
//!
//! *Invariants:* an interrupted run leaves the earlier backups whole. The owner marker keeps nodes from writing to
//! the bucket, and another cluster's backups out of it.
//!
//! *Not here:* copying a table (`copy`), the way back (`restore`).

mod copy;
pub(super) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;
use prost::Message;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::server::{RetryingClient, ServerArgs};
use super::table::print;
use super::units;
use crate::config::{bucket_url, new_directory_warning};
use crate::env::work::WaitFor;
use crate::env::{Clock, SystemClock, crash};
use crate::node::survivor::Survivor;
use crate::proto::archive::Settings;
use crate::proto::archive::tenant_settings::Receivers;
use crate::recovery::objects::compress;
use crate::store::Bucket;
use crate::store::catalog::checkpoint;
use crate::store::layout::{self, BACKUP_OF, TableDir};
use copy::{Copier, Origin};

const BACKUPS: &str = "_metrolith/backups";
const EXAMPLES: &str = "\
Examples:
  metrolith backup --to s3://backups/metrolith
  metrolith backup --to /mnt/backup --url http://node-1:9009 --keep 14 --yes

The node needs --enable-admin-api true. Each run copies only what is new. See docs/backup.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Where to keep the backups: a directory, s3://BUCKET/PREFIX, gs://… or az://…
    #[arg(long, value_name = "URL")]
    to: String,
    /// URL of any node. To authenticate, use https://user:password@host or set METROLITH_AUTHORIZATION='Bearer TOKEN'
    #[arg(long, env = "METROLITH_URL", hide_env_values = true, default_value = "http://127.0.0.1:9009", value_parser = super::server::first_address)]
    url: String,
    /// Also read the files of earlier runs again, and replace the damaged ones
    #[arg(long)]
    verify: bool,
    /// Afterwards remove all but the newest N backups
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Confirm --keep; without this flag it only shows what it would remove
    #[arg(long, requires = "keep")]
    yes: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    cluster: String,
    bucket: String,
    /// By the key of their directory.
    tables: BTreeMap<String, u64>,
    /// What could not be copied.
    problems: Vec<String>,
}

impl Manifest {
    pub(super) fn tables(&self) -> anyhow::Result<Vec<(TableDir, u64)>> {
        let dir = |key: &String| TableDir::parse(&Path::parse(key)?).with_context(|| format!("{key} is no table"));
        self.tables.iter().map(|(key, version)| Ok((dir(key)?, *version))).collect()
    }

    async fn read(bucket: &Bucket, time_ms: i64) -> anyhow::Result<Self> {
        let key = key_of(time_ms, "json");
        serde_json::from_slice(&bucket.get(&key).await?).with_context(|| format!("{key} is damaged"))
    }
}

fn key_of(time_ms: i64, extension: &str) -> Path {
    Path::from(BACKUPS).join(format!("{time_ms}.{extension}"))
}

/// The times of the backups in a bucket, oldest first.
async fn backups(bucket: &Bucket) -> anyhow::Result<Vec<i64>> {
    let files = bucket.sizes(&BACKUPS.into()).await?;
    let times = files.keys().filter_map(|key| key.filename()?.strip_suffix(".json")?.parse().ok());
    Ok(BTreeSet::from_iter(times).into_iter().collect())
}

fn runtime() -> anyhow::Result<Runtime> {
    super::serve::restrict_umask();
    tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")
}

/// The URL of `--to`. Warns if it may have lost its scheme.
fn target_url(to: &str) -> anyhow::Result<String> {
    if let Some(warning) = new_directory_warning("--to", to) {
        eprintln!("warning: {warning}");
    }
    bucket_url(to).context("--to")
}

async fn has_tables(bucket: &Bucket) -> anyhow::Result<bool> {
    Ok(bucket.list(&layout::tables(), None).try_next().await?.is_some())
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (runtime, server) = (runtime()?, ServerArgs { url: args.url.clone(), tenant: None });
    let client = RetryingClient::new(&server, &runtime)?;
    let fetch_manifest = || client.data::<Manifest>(Method::GET, "admin/tables");
    let (Manifest { cluster, bucket, .. }, url) = (fetch_manifest()?, target_url(&args.to)?);
    let target = Bucket::open(&url).context("--to")?;
    let is_in_data_dir = target.directory().is_some_and(|dir| dir.ancestors().any(Survivor::is_data_dir));
    if is_in_data_dir || url.starts_with(&format!("{}/", bucket.trim_end_matches('/'))) {
        eprintln!("warning: {url} lies in the cluster's bucket or a data directory, and would be lost with it");
    }
    let previous = runtime.wait_for(claim(&target, &cluster))?;
    let time_ms = SystemClock::new().now_ms();
    eprintln!("flushing the cluster");
    let unflushed = client.send(Method::POST, "admin/cluster/flush", Bytes::new()).err();
    let (settings, mut manifest) =
        (client.send(Method::GET, "admin/archive/settings", Bytes::new())?, fetch_manifest()?);
    let mut copier = Copier::new(&runtime, Origin::Node(&client), &target);
    copier.problems.extend(unflushed.map(|e| format!("unflushed samples are left out: {e}")));
    copier.problems.append(&mut manifest.problems);
    copier.trusts_previous = !args.verify && previous.problems.is_empty();
    copier.copy_tables(&mut manifest, &previous)?;
    manifest.problems.clone_from(&copier.problems);
    runtime.wait_for(target.put(&key_of(time_ms, "settings"), compress(&settings)?))?;
    crash::point("backup-copied");
    runtime.wait_for(target.put(&key_of(time_ms, "json"), serde_json::to_vec_pretty(&manifest)?.into()))?;
    print(&format!("backup of {} in {}: {}\n", units::time(time_ms), target.url(), copier.summary()))?;
    let mut tenants = Settings::decode(settings)?.tenants;
    tenants.retain(|_, tenant| tenant.receivers == Some(Receivers::Encrypted(Bytes::new())));
    if !tenants.is_empty() {
        let count = tenants.len();
        copier
            .problems
            .push(format!("it lacks the Alertmanager configurations of {count} tenants: set archive.key_file"));
    }
    copier.check_complete()?;
    args.keep.map_or(Ok(()), |keep| runtime.wait_for(prune(&target, keep.get(), args.yes)))
}

/// Marks the bucket as this cluster's backup, and returns its newest manifest.
async fn claim(target: &Bucket, cluster: &str) -> anyhow::Result<Manifest> {
    let (marker, url) = (format!("{BACKUP_OF}{cluster}"), target.url());
    match target.owner().await? {
        Some(owner) if owner == marker => {}
        Some(owner) if owner.starts_with(BACKUP_OF) => {
            bail!("{url} holds the backups of another cluster: choose an empty location")
        }
        Some(owner) => bail!("{url} is the bucket of cluster {owner}: choose an empty location"),
        None => {
            ensure!(!has_tables(target).await?, "{url} has tables, and is no backup: choose an empty location");
            target.set_owner(&marker).await?;
        }
    }
    match backups(target).await?.pop() {
        Some(time_ms) => Manifest::read(target, time_ms).await,
        None => Ok(Manifest::default()),
    }
}

/// Removes the older backups, and then the files that no other needs.
async fn prune(bucket: &Bucket, keep: usize, applies: bool) -> anyhow::Result<()> {
    let times = backups(bucket).await?;
    let ((old, kept), mut unneeded) = (times.split_at(times.len().saturating_sub(keep)), BTreeMap::new());
    let mut files = bucket.list(&layout::tables(), None);
    while let Some(file) = files.try_next().await? {
        // A later file may belong to a backup that is still running.
        let is_earlier = Some(&file.last_modified.timestamp_millis()) < kept.last();
        unneeded.extend(is_earlier.then_some((file.location, file.size)));
    }
    for time_ms in kept {
        for (dir, version) in Manifest::read(bucket, *time_ms).await?.tables()? {
            let table = checkpoint::read(bucket, &dir, version).await?.snapshot;
            let log =
                [layout::checkpoint(&dir, version), layout::log_entry(&dir, version), layout::last_checkpoint(&dir)];
            let files = table.blocks().iter().flat_map(|block| &block.files).map(|file| file.key.clone());
            files
                .chain(table.deletes().iter().map(|delete| delete.file.key(&dir)))
                .chain(log)
                .for_each(|key| _ = unneeded.remove(&key));
        }
    }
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
