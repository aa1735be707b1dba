//! Bucket ownership: `_metrolith/cluster` holds, as text, the id of the only cluster that writes to the bucket.
//!
//! *Invariants:* a claim writes the id only if it is absent. Only a take-over replaces a cluster's id. On a store
//! without conditional puts, two simultaneous claims may overwrite each other.
//!
//! *Not here:* handling a bucket owned by another cluster (`node::bucket`).

use bytes::Bytes;
use object_store::path::Path;

use super::bucket::Bucket;
use super::error::Error;
use super::layout;

impl Bucket {
    /// Returns the id of the cluster that owns the bucket, if any.
    pub async fn owner(&self) -> Result<Option<String>, Error> {
        let key = Path::from(layout::OWNER);
        let Some(bytes) = self.get_if_exists(&key).await? else { return Ok(None) };
        let id = std::str::from_utf8(&bytes).map_err(|e| Error::corrupt(&key, e))?;
        self.note_owner(id.trim());
        Ok(Some(id.trim().to_owned()))
    }

    pub async fn set_owner(&self, owner: &str) -> Result<(), Error> {
        self.put(&layout::OWNER.into(), format!("{owner}\n").into()).await
    }

    /// Claims the bucket for `cluster` unless it already has an owner. Returns the owner's id.
    #[metrolith_macros::boxed]
    pub async fn claim(&self, cluster: &str) -> Result<String, Error> {
        if let Some(owner) = self.owner().await? {
            return Ok(owner);
        }
        let (key, id) = (Path::from(layout::OWNER), Bytes::from(format!("{cluster}\n")));
        let result = match self.create(&key, id.clone()).await {
            Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                self.put(&key, id).await
            }
            result => result.map_err(|e| Error::bucket("create", &key, e)),
        };
        // Read back regardless of the result: two claims may race, and a response may be lost.
        match self.owner().await? {
            Some(owner) => Ok(owner),
            None => Err(result.err().unwrap_or_else(|| Error::corrupt(&key, "missing right after being written"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_cluster_owns_the_bucket_until_its_id_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for bucket in [Bucket::open("memory://").unwrap(), Bucket::open_dir(dir.path()).unwrap()] {
            assert_eq!(bucket.owner().await.unwrap(), None);
            assert_eq!(bucket.claim("a").await.unwrap(), "a");
            assert_eq!(bucket.claim("b").await.unwrap(), "a");
            assert_eq!(bucket.owner().await.unwrap().as_deref(), Some("a"));
            bucket.delete(&Path::from(layout::OWNER)).await.unwrap();
            assert_eq!(bucket.claim("b").await.unwrap(), "b");
        }
    }
}
