//! Stops a cluster from changing a bucket that it does not own.
//!
//! *Invariants:* a write or delete through a fenced handle begins only if the owner marker has just named the cluster.
//! A take-over waits that long before it reads the tables. A request that is already under way is not stopped.
//!
//! *Not here:* the marker (`owner`), when to take a bucket over (`node::bucket`).

use std::time::Duration;

use futures::FutureExt;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce};
use tokio::time::Instant;

use super::generation::Marker;
use super::{Bucket, Error, layout};

/// How long one read of the marker permits writes, so that a flush of many files needs few reads.
const LEASE: Duration = Duration::from_secs(1);
/// Precedes the former owner's id in the marker, until the new cluster exists.
pub const DEPOSED: &str = "taken-from-";

#[derive(Debug)]
pub(super) enum Fence {
    Owner { cluster: String, lease_end: Mutex<Instant>, deposed: SetOnce<()>, found_copy: Notify },
    Reader,
}

impl Bucket {
    /// Returns a handle that changes the bucket only while `cluster` owns it.
    pub fn fenced(mut self, cluster: &str) -> Self {
        let (cluster, lease_end) = (cluster.to_owned(), Instant::now().into());
        self.fence =
            Some(Fence::Owner { cluster, lease_end, deposed: SetOnce::new(), found_copy: Notify::new() }.into());
        self
    }

    /// Returns a handle that changes nothing.
    pub fn read_only(mut self) -> Self {
        self.fence = Some(Fence::Reader.into());
        self
    }

    pub fn is_read_only(&self) -> bool {
        matches!(self.fence.as_deref(), Some(Fence::Reader))
    }

    /// Waits until the former owner begins no more writes. The marker stays, or that cluster could claim it again.
    #[metrolith_macros::boxed]
    pub async fn depose(&self, cluster: &str) -> Result<(), Error> {
        // An owner may have got a copy without a take-over. A cluster that is recovered onto one has never owned it.
        if self.owner().await?.is_some_and(|owner| Marker::parse(&owner) == Marker::Cluster(cluster)) {
            self.join_generation(cluster).await?;
        }
        self.set_owner(&format!("{DEPOSED}{cluster}")).await?;
        tokio::time::sleep(2 * LEASE).await;
        Ok(())
    }

    /// Resolves once a read of the marker has shown a take-over.
    pub async fn taken_over(&self) {
        match self.fence.as_deref() {
            Some(Fence::Owner { deposed, .. }) => *deposed.wait().await,
            _ => std::future::pending().await,
        }
    }

    /// Resolves once a read of the marker since the last call has shown a restored copy.
    pub async fn found_copy(&self) {
        match self.fence.as_deref() {
            Some(Fence::Owner { found_copy, .. }) => found_copy.notified().await,
            _ => std::future::pending().await,
        }
    }

    /// A marker that is empty or mistyped is no take-over.
    pub(super) fn note_owner(&self, owner: &str) {
        let Some(Fence::Owner { cluster, deposed, found_copy, .. }) = self.fence.as_deref() else { return };
        if matches!(Marker::parse(owner), Marker::Copy { .. }) {
            found_copy.notify_one();
        } else if owner != cluster && uuid::Uuid::try_parse(owner.trim_start_matches(DEPOSED)).is_ok() {
            // An earlier read may have shown it.
            let _ = deposed.set(());
        }
    }

    /// The marker itself is exempt, so that a bucket without an owner can be claimed.
    pub(super) async fn check_fence(&self, key: &Path) -> Result<(), object_store::Error> {
        let refusal = |source| Err(object_store::Error::Generic { store: "bucket", source });
        let (cluster, lease_end) = match self.fence.as_deref() {
            None => return Ok(()),
            Some(Fence::Reader) => return refusal("this node is read-only".into()),
            Some(Fence::Owner { cluster, lease_end, .. }) => (cluster, lease_end),
        };
        let (url, marker) = (self.url(), layout::OWNER);
        // The second read follows a pause of the process. A bucket that is always this slow must stay writable.
        for _ in 0..2 {
            let now = Instant::now();
            if now < *lease_end.lock() || key.as_ref() == marker {
                break;
            }
            match self.owner().boxed().await {
                Ok(Some(owner)) if owner == *cluster => *lease_end.lock() = now + LEASE,
                Ok(Some(owner)) if Marker::parse(&owner).is_of_restore() => {
                    return refusal(format!("{url} is a restored copy that is not claimed yet").into());
                }
                Ok(Some(owner)) => return refusal(format!("cluster {owner} has taken over {url}").into()),
                Ok(None) => {
                    return refusal(
                        format!("{url} has no {marker}: unless the bucket was moved, write {cluster} to it").into(),
                    );
                }
                // Messages show only the last cause, which would leave out the marker.
                Err(e) => return refusal(format!("cannot tell who owns the bucket: {e}").into()),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_former_owner_changes_nothing_during_and_after_a_take_over() {
        let bucket = Bucket::open("memory://").unwrap();
        let (former, kept, new) = (bucket.clone().fenced("old"), Path::from("kept"), Path::from("new"));
        assert_eq!(former.claim("old").await.unwrap(), "old");
        former.put(&kept, Bytes::new()).await.unwrap();
        bucket.depose("old").await.unwrap();
        assert_eq!(former.claim("old").await.unwrap(), "taken-from-old");
        for reason in ["cluster taken-from-old has taken over", "cluster next has taken over"] {
            let errors = [
                former.put(&new, Bytes::new()).await.unwrap_err().to_string(),
                former.put_parts::<Error>(&new, [Ok(Bytes::new())].into_iter()).await.unwrap_err().to_string(),
                former.create(&new, Bytes::new()).await.unwrap_err().to_string(),
                former.fail_fast().delete(&kept).await.unwrap_err().to_string(),
            ];
            assert!(errors.iter().all(|error| error.contains(reason)), "{errors:?}");
            assert!(former.exists(&kept).await.unwrap() && !former.exists(&new).await.unwrap());
            bucket.set_owner("next").await.unwrap();
        }
    }
}
