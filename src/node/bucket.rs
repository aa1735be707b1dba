//! Opens the bucket and verifies that it belongs to this node's cluster.
//!
//! *Terms:* the *owner* here is the cluster named in the bucket's *owner marker* file. To *claim* a bucket is to write
//! that file.
//!
//! *Invariants:*
//! - A cluster member does not start if its bucket is an empty directory, which may be the mount point of an unmounted
//!   disk. The node would flush into that directory and drop the data from its log. Mounting the disk later would
//!   then hide the only copy.
//! - A node does not start if it is told a bucket that its cluster does not own. It may be a copy of another node.
//! - A cluster is never bootstrapped on another cluster's bucket, because that cluster would delete the new files.
//!
//! *Not here:* the owner marker (`store::owner`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use tokio::task::JoinSet;

use super::PermanentFailure;
use super::components::Components;
use super::identity::NodeIdentity;
use metrolith_catalog::meta::{self, Command, HorizonKeeper, MetaReply};
use metrolith_catalog::store::DEPOSED;
use metrolith_catalog::store::catalog::HorizonFile;
use metrolith_catalog::store::catalog::tables::newest_version;
use metrolith_catalog::store::generation::{Generation, Marker};
use metrolith_catalog::store::{self, Bucket, layout, relocation};
use metrolith_config::Config;
use metrolith_config::LiveConfig;
use metrolith_env::work::SpawnBoxed;
use metrolith_env::{Backoff, StateFile, SystemDisk};

/// Timeout for reading the bucket's owner at start-up.
pub(super) const OWNER_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens the bucket recorded in the node's identity. The configured bucket is used instead if there is no cluster yet,
/// or if this cluster owns it: the bucket has then been moved, possibly along with the data directory.
pub(super) async fn open(config: &LiveConfig, identity: Option<&NodeIdentity>) -> anyhow::Result<Bucket> {
    let config_error =
        |e: store::Error| metrolith_config::Error::InvalidSetting { key: "bucket".into(), message: e.to_string() };
    if config.read_only {
        // The directory may yet be mounted, so the exit code must let a service manager try again.
        return match Bucket::open(&config.bucket) {
            Err(e) if store::directory_of(&config.bucket).is_some() => bail!("setting bucket: {e}"),
            opened => Ok(opened.map_err(config_error)?.read_only()),
        };
    }
    let Some(me) = identity.filter(|me| !me.bucket.is_empty()) else {
        Bucket::create_directory(&config.bucket).map_err(config_error)?;
        return Ok(Bucket::open(&config.bucket).map_err(config_error)?);
    };
    let cluster = &me.cluster;
    let (own, told) = (&present_location(&me.bucket, cluster).await, &present_location(&config.bucket, cluster).await);
    if !told.is_empty() && own != told && !relocation::is_link_to(told, own) {
        if is_owned_by(told, cluster).await {
            return Ok(Bucket::open(told).map_err(config_error)?);
        }
        if *told == config.default_bucket()? && !config.reloaded().origins.contains_key("bucket") {
            tracing::warn!(used = own, "setting bucket: the default is not this cluster's bucket, and is not used");
        } else if normalised(told) != normalised(own) {
            bail!(
                "setting bucket: {told} is unavailable, or is not the bucket of cluster {cluster}. The data directory \
                 belongs to that cluster, which uses {own}. If this node is a copy of another, start it with an empty \
                 data directory. Otherwise correct the setting, or see \"Move data\" in docs/backup.md"
            );
        }
    }
    // This bucket has worked before, so the exit code must let a service manager try again.
    Bucket::open(own).map_err(|e| match e {
        store::Error::NoDirectory { url } => not_mounted(&url, cluster),
        e => anyhow!("{e}: check that it is mounted and accessible"),
    })
}

/// Returns `url`, or where the cluster's bucket is if it has moved out of the data directory there. The link that it
/// left is lost with that directory.
async fn present_location(url: &str, cluster: &str) -> String {
    let Some(beside) = metrolith_config::bucket_beside(url) else { return url.to_owned() };
    let has_moved = is_owned_by(&beside, cluster).await
        && (relocation::is_link_to(url, &beside) || !is_owned_by(url, cluster).await);
    if has_moved { beside } else { url.to_owned() }
}

/// Another spelling of its own bucket must not keep a node from starting while that bucket is unavailable.
fn normalised(url: &str) -> String {
    let url = percent_encoding::percent_decode_str(url.trim_end_matches('/')).decode_utf8_lossy();
    url.replace("s3a://", "s3://").replace("azure://", "az://")
}

/// Whether the bucket's owner marker names `cluster`.
pub(super) async fn is_owned_by(url: &str, cluster: &str) -> bool {
    let Ok(bucket) = Bucket::open(url) else { return false };
    let owner = tokio::time::timeout(OWNER_TIMEOUT, bucket.owner()).await;
    matches!(owner, Ok(Ok(Some(owner))) if owner == cluster)
}

/// If `open` found that the bucket has moved, records the new URL in meta and in the node's identity. All nodes must
/// use one location, so a multi-node cluster refuses the move while the old location still has its owner marker.
pub(super) async fn resolve_location(
    config: &Config,
    bucket: Bucket,
    mut me: NodeIdentity,
    meta: &meta::Client,
) -> anyhow::Result<(Bucket, NodeIdentity)> {
    if me.bucket.is_empty() || me.bucket == bucket.url() {
        return Ok((bucket, me));
    }
    let (state, new_url) = (meta.views.current(), bucket.url().to_owned());
    let current_url = if state.bucket.is_empty() { me.bucket.clone() } else { state.bucket.clone() };
    // A directory that left a link is no copy, and needs no check.
    let is_new_to_meta = current_url != new_url && relocation::moved_from(&current_url).as_ref() != Some(&new_url);
    if is_new_to_meta && state.nodes.len() > 1 && is_owned_by(&current_url, &me.cluster).await {
        bail!(PermanentFailure(format!(
            "setting bucket: {new_url} is a copy of {current_url}, which the cluster uses. Set bucket to {current_url}; or, to \
                 move it, stop all nodes, update the copy and remove {} from {current_url}",
            layout::OWNER
        )));
    }
    if is_new_to_meta {
        // The replayed log may not have the newest table versions yet.
        meta.barrier().await.context("check the bucket's new location, which needs a majority of the nodes")?;
        check_up_to_date(&bucket, &meta.views.current(), &current_url).await?;
        match meta.propose(Command::MoveBucket(new_url.clone())).await? {
            MetaReply::Done => {}
            reply => bail!("BUG: meta rejected the bucket's new location: {reply:?}"),
        }
    }
    me.bucket = new_url;
    me.write(&config.data_dir)?;
    tracing::info!(from = current_url, to = me.bucket, "the bucket has moved");
    Ok((bucket, me))
}

/// Rejects an outdated copy of the bucket: new versions would leave gaps in its catalogs and make tables unreadable.
async fn check_up_to_date(copy: &Bucket, state: &meta::State, original: &str) -> anyhow::Result<()> {
    for (tenant, table) in &state.tables {
        // `copied` is the newest version that is known to have reached the original bucket.
        let Some(expected) = table.copied else { continue };
        let newest = newest_version(copy, &table.dir(tenant)).await.with_context(|| {
            let url = copy.url();
            format!("setting bucket: make the table of tenant {tenant} readable in {url}, or set bucket to {original}")
        })?;
        if newest < Some(expected) {
            bail!(PermanentFailure(format!(
                "setting bucket: {} is an outdated copy, without version {expected} of the table of tenant {tenant}. \
                 Set bucket to {original}, or copy it again. If the original lacks that version too, restore the \
                 table or delete the tenant there before the move (\"A damaged table\" in docs/backup.md)",
                copy.url()
            )));
        }
    }
    Ok(())
}

/// Checks that the bucket is writable and, if the cluster does not exist yet, that it has no owner.
pub(super) async fn probe(bucket: &Bucket, config: &Config, cluster_exists: bool) -> anyhow::Result<()> {
    let url = bucket.url();
    match bucket.probe(&config.node_name).await {
        Ok(put) => tracing::info!(bucket = url, conditional_put = ?put, "bucket is writable"),
        // An unavailable bucket must not stop ingestion. Windows are flushed once it is back.
        Err(e) if cluster_exists => {
            tracing::warn!(bucket = url, error = %e, "bucket cannot be written, keeping data on local disk for now");
            return Ok(());
        }
        Err(e @ store::Error::Probe { step: "written conditionally" | "deleted from", .. }) => bail!(
            "setting bucket: {e}. Nodes replace and delete objects: allow that, and remove a retention policy or an \
             immutability policy (docs/buckets.md)"
        ),
        Err(e) => return Err(e).with_context(|| format!("write to bucket {url} (setting bucket)")),
    }
    // A take-over is a recovery, which must not wait for a change of the bucket's rules.
    if !cluster_exists
        && config.take_over_bucket.is_empty()
        && let Some(rule) = bucket.find_object_expiry().await
    {
        bail!("setting bucket: {rule}. Remove it or choose another prefix, and set limits.retention (docs/buckets.md)");
    }
    let owner = bucket.owner().await.with_context(|| format!("read the owner of bucket {url}"))?;
    match owner.as_deref().filter(|_| !cluster_exists).map(|owner| Marker::parse(owner.trim_start_matches(DEPOSED))) {
        Some(Marker::Backups(_)) => {
            bail!("{url} is a backup: copy it to a bucket with `metrolith restore`, or serve it with --read-only true")
        }
        Some(Marker::Restoring(_)) => {
            bail!("{url} is not restored completely: run `metrolith restore` again")
        }
        Some(copy @ Marker::Copy { id, .. }) => {
            let (given, marker) = (&config.take_over_bucket, copy.to_string());
            // Earlier releases printed the id of the backup's cluster, so procedures may have that one.
            let is_meant = given == id
                || *given == marker
                || bucket.generation().await?.is_some_and(|generation| generation.cluster == *given);
            ensure!(
                is_meant,
                "bucket {url} is a restored copy: to make a cluster of it, start with --take-over-bucket {id}"
            );
            tracing::info!(bucket = url, copy = id, "taking over the restored bucket");
            bucket.depose(&marker).await.with_context(|| format!("take over bucket {url}"))
        }
        Some(Marker::Cluster(_))
            if matches!(Marker::parse(&config.take_over_bucket), Marker::Copy { .. })
                && bucket.generation().await?.is_none_or(|generation| generation.id != config.take_over_bucket) =>
        {
            bail!(
                "setting take_over_bucket: that is the id of a restored copy, but {url} belongs to a cluster. \
                 Set bucket to the location of the copy"
            )
        }
        Some(Marker::Cluster(owner)) if owner == config.take_over_bucket => {
            tracing::warn!(bucket = url, former_cluster = owner, "taking over the bucket");
            bucket.depose(owner).await.with_context(|| format!("take over bucket {url}"))
        }
        Some(owner) => bail!(
            "bucket {url} belongs to cluster {owner}, and two clusters on one bucket destroy each other's data. \
             To add this node to that cluster, set join. \
             If that cluster is gone for good, or this is a copy of its bucket, start with --take-over-bucket {owner}: \
             the new cluster then takes over the data"
        ),
        None if cluster_exists || config.take_over_bucket.is_empty() => Ok(()),
        None => match bucket.list_directories(&layout::tables()).await?.is_empty() {
            true => bail!("setting take_over_bucket: {url} is empty. Correct the setting bucket, or omit this one"),
            false => Ok(()),
        },
    }
}

/// Whether a cluster member may claim a bucket without an owner marker (early releases wrote none). An empty directory
/// is never claimed: it may be an unmounted disk, or a local directory with the same path.
pub(super) fn may_claim(bucket: &Bucket) -> bool {
    let Some(dir) = bucket.directory() else { return true };
    // The node that bootstrapped the cluster wrote a test file, which left its parent directory behind.
    let probe = Path::new(layout::PROBE);
    dir.join(layout::TABLES).exists() || probe.parent().is_some_and(|parent| dir.join(parent).exists())
}

/// Verifies that `cluster` owns the bucket. Claims an unowned bucket if `may_claim` is set.
pub(super) async fn verify_owner(bucket: &Bucket, cluster: &str, may_claim: bool) -> anyhow::Result<()> {
    let url = bucket.url();
    let owner = async { if may_claim { bucket.claim(cluster).await.map(Some) } else { bucket.owner().await } };
    let owner = match tokio::time::timeout(OWNER_TIMEOUT, owner).await {
        Ok(Ok(owner)) => owner,
        // An unavailable bucket must not stop ingestion.
        Ok(Err(e)) => {
            tracing::warn!(bucket = url, error = %e, "cannot read which cluster the bucket belongs to");
            return Ok(());
        }
        Err(_) => {
            tracing::warn!(bucket = url, "timed out reading which cluster the bucket belongs to");
            return Ok(());
        }
    };
    match owner {
        Some(owner) if owner == cluster => Ok(()),
        // The running cluster decides whether to claim it (`recovery::restored`).
        Some(owner) if Marker::parse(&owner).is_of_restore() => Ok(()),
        Some(owner) => bail!(taken_over(bucket, &format!("cluster {owner}"), cluster)),
        None => Err(not_mounted(url, cluster)),
    }
}

fn not_mounted(url: &str, cluster: &str) -> anyhow::Error {
    anyhow!(
        "{url} on this machine is not the bucket of cluster {cluster}: is it not mounted? All nodes need the same \
         directory (\"Grow\" in docs/clusters.md). If it has moved, set bucket to its new location. If this is \
         the right directory, write the cluster id to its file {}",
        layout::OWNER
    )
}

/// Claims the bucket for a new cluster, also from a deposed owner.
pub(super) async fn succeed(bucket: &Bucket, cluster: &str) -> anyhow::Result<()> {
    let owner = bucket.owner().await.context("read the owner of the bucket")?.unwrap_or_default();
    ensure!(
        !Marker::parse(&owner).is_of_restore(),
        "{} was restored meanwhile: start with an empty data directory",
        bucket.url()
    );
    if owner.starts_with(DEPOSED) {
        bucket.join_generation(cluster).await?;
        bucket.set_owner(cluster).await?;
    }
    verify_owner(bucket, cluster, true).await
}

pub(super) fn taken_over(bucket: &Bucket, owner: &str, cluster: &str) -> String {
    format!(
        "bucket {} belongs to {owner}, but this node is in cluster {cluster}. After a take-over, `metrolith import` \
         brings the samples of this data directory into the new cluster (docs/backup.md)",
        bucket.url()
    )
}

/// Holds the id of the node's cluster, and the restored copy that it owns.
pub(super) fn generation_file(data_dir: &Path) -> StateFile<(String, Generation)> {
    StateFile::json(data_dir.join("generation.json"))
}

async fn save_generation(bucket: &Bucket, cluster: &str, data_dir: &Path) -> anyhow::Result<()> {
    if let Some(generation) = bucket.generation_of(cluster).await? {
        let saved = (cluster.to_owned(), generation);
        generation_file(data_dir).offload(move |file| file.write(&saved)).await?;
    }
    Ok(())
}

impl Components {
    /// An original knows nothing of its copies, so a directory that is imported there must tell where it parted.
    pub(crate) fn persist_generation(&self, background: &mut JoinSet<()>) {
        let (bucket, cluster, data_dir) = (self.bucket.clone(), self.me.cluster.clone(), self.config.data_dir.clone());
        background.spawn_boxed(async move {
            let mut backoff = Backoff::doubling(Duration::from_secs(5), Duration::from_secs(300));
            while let Err(error) = save_generation(&bucket, &cluster, &data_dir).await {
                tracing::warn!(%error, "cannot record whether the bucket is a restored copy, trying again");
                tokio::time::sleep(backoff.next_delay()).await;
            }
            // The end of a background task would stop the node.
            std::future::pending::<()>().await;
        });
    }

    /// Restores and persists table horizons, so recent samples can be queried after a restart without the bucket.
    pub(crate) fn persist_horizons(&self, background: &mut JoinSet<()>) {
        let (disk, cluster) = (Arc::new(SystemDisk), &self.me.cluster);
        let (file, saved) =
            HorizonFile::open(Arc::clone(&disk) as _, &self.config.data_dir, cluster, self.bucket.url());
        self.tables.horizons().restore(saved);
        let keeper = HorizonKeeper { tables: Arc::clone(&self.tables), views: self.meta.views.clone(), disk };
        background.spawn_boxed(keeper.run(file));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_rejects_a_directory_that_its_cluster_does_not_own() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::open_dir(dir.path()).unwrap();
        let unmounted = verify_owner(&bucket, "a", false).await.unwrap_err().to_string();
        assert!(unmounted.contains("is it not mounted?"), "{unmounted}");
        assert_eq!(bucket.owner().await.unwrap(), None, "the bucket stays unclaimed");

        verify_owner(&bucket, "a", true).await.unwrap();
        verify_owner(&bucket, "a", false).await.unwrap();
        let foreign = verify_owner(&bucket, "b", false).await.unwrap_err().to_string();
        assert!(foreign.contains("belongs to cluster a"), "{foreign}");
    }

    #[test]
    fn spellings_of_one_bucket_are_equal() {
        assert_eq!(
            ["s3a://b/p/", "file:///a%20b", "s3://b/q"].map(normalised),
            ["s3://b/p", "file:///a b", "s3://b/q"]
        );
    }

    #[tokio::test]
    async fn an_empty_directory_is_not_claimed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(may_claim(&Bucket::open("memory://").unwrap()));
        for name in ["tables", "probed"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            let bucket = Bucket::open_dir(&dir.path().join(name)).unwrap();
            assert!(!may_claim(&bucket));
            match name {
                "tables" => std::fs::create_dir(dir.path().join(name).join(name)).unwrap(),
                _ => drop(bucket.probe("n1").await.unwrap()),
            }
            assert!(may_claim(&bucket), "the bucket predates owner markers");
        }
    }
}
