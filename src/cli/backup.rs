//! `metrolith backup`: copies a cluster's tables and settings to another bucket, through one of its nodes.
//!
//! *Flow:* flush the cluster, fetch a manifest and the settings, copy each table, and write the manifest last.
//!
//! *Invariants:* an interrupted run leaves the earlier backups whole. The owner marker keeps nodes from writing to
//! the bucket. Only the cluster of the newest backup or its successor adds one.
//!
//! *Not here:* manifests (`location`), copying a table (`copy`), the way back (`restore`).

mod copy;
mod location;
mod purpose;
pub(super) mod restore;
mod tenant;

use std::num::NonZeroUsize;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use prost::Message;
use reqwest::Method;
use tokio::runtime::{Builder, Runtime};

use super::server::{RetryingClient, ServerArgs};
use super::table::print;
use super::units;
use crate::node::survivor::Survivor;
use copy::{Copier, Origin};
pub(super) use location::Manifest;
use location::{backups, key_of, make_way, prune};
use metrolith_catalog::store::generation::Marker;
use metrolith_catalog::store::{Bucket, layout};
use metrolith_config::{bucket_url, new_directory_warning};
use metrolith_env::work::WaitFor;
use metrolith_env::{Clock, SystemClock, crash, rng};
use metrolith_formats::proto::compressed::compress;
use metrolith_recovery::messages::Settings;
use metrolith_recovery::messages::tenant_settings::Receivers;

const MARKER_ATTEMPTS: usize = 5;

const EXAMPLES: &str = "\
Examples:
  metrolith backup --to s3://backups/metrolith
  metrolith backup --to /mnt/backup --url http://node-1:9009 --keep 14 --yes

The node needs --enable-admin-api true. Each run copies only what is new. See docs/backup.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Where to keep the backups: a directory, s3://BUCKET/PREFIX, gs://… or az://…
    #[arg(long, value_name = "URL", required_unless_present = "stopped")]
    to: Option<String>,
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
    /// Go on with the backups of this former cluster, which had another bucket
    #[arg(long, value_name = "ID")]
    take_over: Option<String>,
    /// Take no backup, but tell the cluster that its backups have stopped on purpose
    #[arg(long, conflicts_with_all = ["to", "verify", "keep", "take_over"])]
    stopped: bool,
}

fn runtime() -> anyhow::Result<Runtime> {
    super::serve::restrict_umask();
    // Workers would start at a moment that no seed determines.
    let mut builder = if rng::is_seeded() { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.enable_all().build().context("starting the runtime")
}

/// The URL of `--to`. Warns if it may have lost its scheme.
fn target_url(to: &str) -> anyhow::Result<String> {
    if let Some(warning) = new_directory_warning("--to", to) {
        eprintln!("warning: {warning}");
    }
    bucket_url(to).context("--to")
}

fn open_target(url: &str) -> anyhow::Result<Bucket> {
    Bucket::create_directory(url).context("--to")?;
    Bucket::open_for_command(url).context("--to")
}

async fn has_tables(bucket: &Bucket) -> anyhow::Result<bool> {
    Ok(bucket.list(&layout::tables(), None).try_next().await?.is_some())
}

/// Only the read waits out an outage, so that each write follows a fresh look at the owner.
async fn replace_marker(target: &Bucket, expected: Option<&str>, new: &str) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for _ in 0..MARKER_ATTEMPTS {
        let owner = target.owner().await?;
        // A write that has failed may still have arrived.
        if outcome.is_err() && owner.as_deref() == Some(new) {
            return Ok(());
        }
        ensure!(owner.as_deref() == expected, "{} has got another owner meanwhile", target.url());
        outcome = target.set_owner(new).await;
        if outcome.is_ok() {
            break;
        }
    }
    Ok(outcome?)
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(to) = &args.to {
        crate::cli::ownership::write_to_bucket(to)?;
    }
    let (runtime, server) = (runtime()?, ServerArgs { url: args.url.clone(), tenant: None });
    let client = RetryingClient::new(&server, &runtime)?;
    let Some(to) = args.to.as_ref().filter(|_| !args.stopped) else {
        client.send(Method::DELETE, "admin/backups", Bytes::new())?;
        return print("the cluster expects no further backups\n");
    };
    let fetch_manifest = || client.data::<Manifest>(Method::GET, "admin/tables");
    let (current, url) = (fetch_manifest()?, target_url(to)?);
    let target = open_target(&url)?;
    let is_in_data_dir = target.directory().is_some_and(|dir| dir.ancestors().any(Survivor::is_data_dir));
    if is_in_data_dir || url.starts_with(&format!("{}/", current.bucket.trim_end_matches('/'))) {
        eprintln!("warning: {url} lies in the cluster's bucket or a data directory, and would be lost with it");
    }
    let (marker, mut previous) = runtime.wait_for(claim(&target, &current))?;
    let fenced = target.clone().fenced(&marker);
    let mut copier = Copier::new(&runtime, Origin::Node(&client), &fenced);
    if previous.cluster != current.cluster {
        check_successor(&copier, &current, &previous, args).context(url)?;
    }
    let time_ms = SystemClock::new().now_ms();
    eprintln!("flushing the cluster");
    let unflushed = client.send(Method::POST, "admin/cluster/flush", Bytes::new()).err();
    let (settings, mut manifest) =
        (client.send(Method::GET, "admin/archive/settings", Bytes::new())?, fetch_manifest()?);
    ensure!(manifest.cluster == current.cluster, "another cluster has begun to answer at --url");
    if previous.cluster != current.cluster {
        runtime.wait_for(make_way(&fenced, &manifest))?;
        previous.tables.retain(|key, version| Some(&*version) < manifest.tables.get(key));
    }
    copier.problems.extend(unflushed.map(|e| format!("unflushed samples are left out: {e}")));
    copier.problems.append(&mut manifest.problems);
    copier.trusts_previous = !args.verify && previous.problems.is_empty();
    copier.copy_tables(&mut manifest, &previous)?;
    manifest.problems.clone_from(&copier.problems);
    runtime.wait_for(fenced.put(&key_of(time_ms, "settings"), compress(&settings)?))?;
    crash::point("backup-copied");
    runtime.wait_for(fenced.put(&key_of(time_ms, "json"), serde_json::to_vec_pretty(&manifest)?.into()))?;
    let own_marker = Marker::Backups(&current.cluster).to_string();
    if !marker.starts_with(&own_marker) {
        // The suffix keeps out earlier releases, whose --keep would not see what the logs that are set aside need.
        runtime.wait_for(replace_marker(&target, Some(&marker), &format!("{own_marker}-and-predecessors")))?;
    }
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
    record(&client)?;
    args.keep.map_or(Ok(()), |keep| runtime.wait_for(prune(&target, keep.get(), args.yes)))
}

/// Returns the location's owner marker and newest manifest. A location without a backup becomes this cluster's.
async fn claim(target: &Bucket, current: &Manifest) -> anyhow::Result<(String, Manifest)> {
    let (owner, url) = (target.owner().await?, target.url());
    let is_own = match owner.as_deref().map(Marker::parse) {
        Some(Marker::Backups(cluster)) => cluster == current.cluster,
        Some(owner) => bail!("{url} is the bucket of cluster {owner}: choose an empty location"),
        None => {
            ensure!(!has_tables(target).await?, "{url} has tables, and is no backup: choose an empty location");
            true
        }
    };
    if let Some((marker, time_ms)) = owner.clone().zip(backups(target).await?.pop()) {
        return Ok((marker, Manifest::read(target, time_ms).await?));
    }
    if !is_own {
        ensure!(!current.is_secondary, "{url} is for the backups of another cluster: choose an empty location");
        make_way(target, &Manifest::default()).await?;
    }
    let marker = Marker::Backups(&current.cluster).to_string();
    replace_marker(target, owner.as_deref(), &marker).await?;
    Ok((marker, Manifest { cluster: current.cluster.clone(), ..Manifest::default() }))
}

/// A bucket has one owner, so a cluster with the same bucket and tables has replaced the former. One on another bucket
/// may be a clone that runs beside it, which only the operator knows.
fn check_successor(copier: &Copier<'_>, current: &Manifest, former: &Manifest, args: &Args) -> anyhow::Result<()> {
    let Manifest { cluster, bucket, .. } = former;
    ensure!(
        !current.is_secondary || former.is_secondary,
        "it holds the backups of another cluster, and --url leads to a drill or a read-only node: choose an empty \
         location"
    );
    // With --keep, the backups of an unrelated cluster would replace these.
    ensure!(
        former.tables.is_empty() || copier.shares_a_table(current, former)?,
        "it holds the backups of another cluster, on {bucket}, and this cluster has none of their tables: choose an \
         empty location"
    );
    let has_same_bucket = current.bucket.trim_end_matches('/') == bucket.trim_end_matches('/');
    let is_successor = args.take_over.as_ref() == Some(cluster) || has_same_bucket;
    ensure!(
        is_successor,
        "it holds the backups of another cluster, on {bucket}: choose an empty location. If this cluster has replaced \
         that one for good, add --take-over {cluster}"
    );
    Ok(())
}

/// Tells the cluster of a complete backup.
fn record(client: &RetryingClient<'_>) -> anyhow::Result<()> {
    let outcome = client.send(Method::POST, "admin/backups", Bytes::new());
    outcome.map(drop).context("the backup is complete, but the cluster has not recorded it")
}
