//! Stops a cluster from changing a bucket that it no longer owns.
//!
//! *Invariants:* a write or delete through a fenced handle begins only if the owner marker has just named the cluster.
//! A take-over waits that long before it reads the tables. A request that is already under way is not stopped.
//!
//! *Not here:* the marker (`owner`), when to take a bucket over (`node::bucket`).

use std::time::Duration;

use futures::FutureExt;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::bucket::Bucket;
use super::error::Error;
use super::layout;

/// How long one read of the marker permits writes, so that a flush of many files needs few reads.
const LEASE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Fence {
    cluster: String,
    lease_end: Mutex<Instant>,
}

impl Bucket {
    /// Returns a handle that changes the bucket only while `cluster` owns it.
    pub(crate) fn fenced(mut self, cluster: &str) -> Self {
        self.fence = Some(Fence { cluster: cluster.to_owned(), lease_end: Instant::now().into() }.into());
        self
    }

    /// Removes the marker, and waits until the former owner begins no more writes.
    pub(crate) async fn depose_owner(&self) -> Result<(), Error> {
        self.delete(&layout::OWNER.into()).await?;
        tokio::time::sleep(2 * LEASE).await;
        Ok(())
    }

    /// The marker itself is exempt, so that a bucket without an owner can be claimed.
    pub(super) async fn check_fence(&self, key: &Path) -> Result<(), object_store::Error> {
        let Some(Fence { cluster, lease_end }) = self.fence.as_deref() else { return Ok(()) };
        let (now, url, marker) = (Instant::now(), self.url(), layout::OWNER);
        if now < *lease_end.lock() || key.as_ref() == marker {
            return Ok(());
        }
        let source = match self.owner().boxed().await {
            Ok(Some(owner)) if owner == *cluster => {
                *lease_end.lock() = now + LEASE;
                return Ok(());
            }
            Ok(Some(owner)) => {
                format!("cluster {owner} has taken over {url}: stop this cluster, and keep its data directories").into()
            }
            Ok(None) => format!(
                "{url} has no {marker}: unless the bucket was moved or is being taken over, write {cluster} to it"
            )
            .into(),
            Err(e) => e.into(),
        };
        Err(object_store::Error::Generic { store: "bucket", source })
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
        bucket.depose_owner().await.unwrap();
        for reason in ["has no _metrolith/cluster", "cluster next has taken over"] {
            let errors = [
                former.put(&new, Bytes::new()).await.unwrap_err().to_string(),
                former.put_parts::<Error>(&new, [Ok(Bytes::new())].into_iter()).await.unwrap_err().to_string(),
                former.create(&new, Bytes::new()).await.unwrap_err().to_string(),
                former.fail_fast().delete(&kept).await.unwrap_err().to_string(),
            ];
            assert!(errors.iter().all(|error| error.contains(reason)), "{errors:?}");
            assert!(former.exists(&kept).await.unwrap() && !former.exists(&new).await.unwrap());
            bucket.claim("next").await.unwrap();
        }
    }
}
