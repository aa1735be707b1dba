//! Reads the bucket's clock from the modification time of a newly written object.
//!
//! *Invariants:* the age of data to be deleted is measured with the earlier of the bucket's time and the cluster's
//! time, which the nodes agree on. One wrong clock can therefore delay a deletion, but cannot cause an early one.

use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::path::Path;

use super::bucket::Bucket;
use super::error::Error;
use super::layout;
use metrolith_env::Clock;

/// Minimum skew between the two clocks that logs a warning.
const SKEW_WARNING_MS: u64 = 3_600_000;

impl Bucket {
    /// Returns the bucket's current time, in Unix milliseconds.
    async fn now_ms(&self) -> Result<i64, Error> {
        let key = Path::from(layout::CLOCK);
        self.put(&key, Bytes::from_static(b"The modification time of this object gives the bucket's current time.\n"))
            .await?;
        let object = self.store().head(&key).await.map_err(|e| Error::bucket("head", &key, e))?;
        Ok(object.last_modified.timestamp_millis())
    }

    /// Returns the earlier of the cluster's and the bucket's time, in Unix milliseconds.
    pub async fn conservative_now_ms(&self, clock: &dyn Clock) -> Result<i64, Error> {
        let (bucket_ms, cluster_ms) = (self.now_ms().await?, clock.now_ms());
        if bucket_ms.abs_diff(cluster_ms) >= SKEW_WARNING_MS {
            let ahead_s = (cluster_ms - bucket_ms) / 1000;
            tracing::warn!(
                bucket = self.url(),
                ahead_s,
                "cluster clock differs from bucket clock; check time synchronisation"
            );
        }
        Ok(cluster_ms.min(bucket_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::SystemClock;
    use metrolith_env::clock::ManualClock;

    #[tokio::test]
    async fn uses_the_earlier_clock() {
        let dir = tempfile::tempdir().unwrap();
        for bucket in [Bucket::open("memory://").unwrap(), Bucket::open_dir(dir.path()).unwrap()] {
            let now = SystemClock::new().now_ms();
            let (ahead, behind) = (ManualClock::at(now + 86_400_000), ManualClock::at(now - 86_400_000));
            assert!((now - 10..now + 60_000).contains(&bucket.conservative_now_ms(&ahead).await.unwrap()));
            assert_eq!(bucket.conservative_now_ms(&behind).await.unwrap(), now - 86_400_000);
        }
    }
}
