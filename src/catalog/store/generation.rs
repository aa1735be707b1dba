//! What the owner marker says of a bucket, and which backup the bucket was restored from.
//!
//! *Terms:* a restore into an empty bucket makes a *copy*, which has an id of its own until a cluster owns it. It
//! begins a *generation*: table versions count on from the backup's, so they repeat numbers of the original.
//!
//! *Invariants:* a copy's id is no UUID, so it deposes no cluster (`fence`) and takes over no other bucket.
//!
//! *Not here:* making a copy (`cli::backup`), taking it over (`node::bucket`), claiming it (`recovery::restored`).

use std::collections::BTreeMap;
use std::fmt;

use object_store::path::Path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::bucket::Bucket;
use super::error::Error;
use super::layout::{BACKUP_OF, GENERATION, GENERATION_OWNERS, RESTORING, TableDir};
use metrolith_env::Rng;

const COPY: &str = "copy-";
/// Releases that know no drills take this for an unfinished restore, and so do not start on it.
const DRILL_COPY: &str = "restoring-as-drill-";

/// The text of the owner marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Marker<'a> {
    Cluster(&'a str),
    Backups(&'a str),
    /// Has the id of the unfinished copy. Earlier releases wrote that of the backup's cluster.
    Restoring(&'a str),
    Copy {
        id: &'a str,
        is_drill: bool,
    },
}

impl<'a> Marker<'a> {
    pub fn parse(text: &'a str) -> Self {
        if let Some(id) = text.strip_prefix(DRILL_COPY) {
            Self::Copy { id, is_drill: true }
        } else if let Some(id) = text.strip_prefix(RESTORING) {
            Self::Restoring(id)
        } else if text.starts_with(COPY) {
            Self::Copy { id: text, is_drill: false }
        } else {
            text.strip_prefix(BACKUP_OF).map_or(Self::Cluster(text), Self::Backups)
        }
    }

    /// Whether a restore has written it, and no cluster owns the bucket yet.
    pub fn is_of_restore(self) -> bool {
        matches!(self, Self::Restoring(_) | Self::Copy { .. })
    }
}

impl fmt::Display for Marker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster(id) | Self::Copy { id, is_drill: false } => f.write_str(id),
            Self::Backups(id) => write!(f, "{BACKUP_OF}{id}"),
            Self::Restoring(id) => write!(f, "{RESTORING}{id}"),
            Self::Copy { id, is_drill: true } => write!(f, "{DRILL_COPY}{id}"),
        }
    }
}

pub fn new_copy_id(rng: &dyn Rng) -> String {
    format!("{COPY}{}", uuid::Uuid::from_u64_pair(rng.next_u64(), rng.next_u64()))
}

/// The backup that a bucket was last restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The id of the copy.
    pub id: String,
    /// The cluster that made the backup.
    pub cluster: String,
    pub location: String,
    pub backup_ms: i64,
    /// The restored version of each table, by the key of its directory. It has no default: without it, deletes from
    /// before the backup would count as later ones, and remove what was written after them.
    pub tables: BTreeMap<String, u64>,
}

/// How a bucket's tables relate to those of a cluster of another generation. Either may be the copy.
#[derive(Debug, Clone)]
pub struct Divergence {
    restored: BTreeMap<String, u64>,
    has_made_backup: bool,
}

impl Divergence {
    /// Whether the bucket got this version after the two parted, so that the cluster cannot know it.
    pub fn is_after_backup(&self, dir: &TableDir, version: u64) -> bool {
        self.restored.get(&dir.to_string()).is_none_or(|restored| version > *restored)
    }

    /// Whether this version is certainly the same commit for both. Another cluster's backup may be of a copy too.
    pub fn is_shared(&self, dir: &TableDir, version: u64) -> bool {
        self.has_made_backup && !self.is_after_backup(dir, version)
    }
}

fn owner_key(cluster: &str) -> Path {
    Path::from(format!("{GENERATION_OWNERS}/{cluster}"))
}

impl Bucket {
    /// `None` if the bucket is an original.
    pub async fn generation(&self) -> Result<Option<Generation>, Error> {
        self.get_json(GENERATION).await
    }

    /// Records that `cluster` is an owner of this generation. Does nothing in an original.
    pub async fn join_generation(&self, cluster: &str) -> Result<(), Error> {
        match self.get_if_exists(&Path::from(GENERATION)).await? {
            Some(generation) => self.put(&owner_key(cluster), generation).await,
            None => Ok(()),
        }
    }

    /// The last generation of this bucket that `cluster` has owned, unless that was the original.
    pub async fn generation_of(&self, cluster: &str) -> Result<Option<Generation>, Error> {
        self.get_json(owner_key(cluster).as_ref()).await
    }

    /// Like [`Self::diverged_from`], for a `cluster` that ran on `copy`. That may stem from this bucket of `owner`.
    #[metrolith_macros::boxed]
    pub async fn diverged_from_copy(
        &self,
        owner: &str,
        cluster: &str,
        copy: Generation,
    ) -> Result<Option<Divergence>, Error> {
        let has_made_backup = copy.cluster == owner;
        if self.generation().await?.is_none_or(|current| has_made_backup && current.id != copy.id) {
            return Ok(Some(Divergence { restored: copy.tables, has_made_backup }));
        }
        self.diverged_from(cluster).await
    }

    /// `None` unless this is a copy that `cluster` has never owned.
    #[metrolith_macros::boxed]
    pub async fn diverged_from(&self, cluster: &str) -> Result<Option<Divergence>, Error> {
        let Some(current) = self.generation().await? else { return Ok(None) };
        let owned = self.generation_of(cluster).await?;
        let is_foreign = owned.is_none_or(|owned| owned.id != current.id);
        let has_made_backup = current.cluster == cluster;
        Ok(is_foreign.then_some(Divergence { restored: current.tables, has_made_backup }))
    }

    pub async fn get_json<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, Error> {
        let key = Path::from(key);
        let bytes = self.get_if_exists(&key).await?;
        bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(|e| Error::corrupt(&key, e))).transpose()
    }

    pub async fn put_json(&self, key: &str, value: &(impl Serialize + Sync)) -> Result<(), Error> {
        let key = Path::from(key);
        let bytes = serde_json::to_vec(value).map_err(|e| Error::corrupt(&key, e))?;
        self.put(&key, bytes.into()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_pinned() {
        for (text, marker) in [
            ("a", Marker::Cluster("a")),
            ("backup-of-a", Marker::Backups("a")),
            ("restoring-copy-1", Marker::Restoring("copy-1")),
            ("copy-1", Marker::Copy { id: "copy-1", is_drill: false }),
            ("restoring-as-drill-copy-1", Marker::Copy { id: "copy-1", is_drill: true }),
        ] {
            assert_eq!(Marker::parse(text), marker);
            assert_eq!(marker.to_string(), text);
        }
    }
}
