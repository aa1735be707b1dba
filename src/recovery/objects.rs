//! The names and contents of the archive's objects (`format.md`).
//!
//! *Invariants:* names alone tell a chain, so one listing shows where to go on. Other names are ignored.
//!
//! *Not here:* when they are written and removed (`archiver`, `replay`).

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use prost::Message;

use crate::inventory::Inventory;
use metrolith_catalog::meta::META;
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::generation::Divergence;
use metrolith_env::work::offload;
use metrolith_formats::proto::compressed::{compress, decode};
use metrolith_model::cold::ColdSort;
use metrolith_model::error::{Error, Kind};
use metrolith_raft::{Group, GroupId, LogMark};

pub const ARCHIVE: &str = "_metrolith/archive";
/// The largest uncompressed size at which snapshots and entries are split.
pub const OBJECT_BYTES: usize = 64 << 20;
const REQUESTS_IN_FLIGHT: usize = 16;
/// In a versioned bucket, each object is looked for once in so many rounds. For a usual chain, those requests cost about
/// as much as a listing in every round.
const ROUNDS_UNSEEN: u32 = 5;
/// Begins the name of a source that `metrolith import` has uploaded.
const UPLOADED: &str = "import.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Snapshot { last: LogMark, crc: u64, part: u64, parts: u64 },
    Log { first: u64, last: LogMark },
    Metadata { hash: u64 },
    Versions,
    Settings { index: u64, hash: u64 },
    Complete,
    Failed,
    QueuesKept,
    Firing { index: u64, alerts: u64 },
    Lost { count: u64 },
}

impl Object {
    pub fn parse(name: &str) -> Option<Self> {
        let (numbers, kind) = name.split_once('.')?;
        let numbers: Vec<u64> = numbers.split('-').map(|n| u64::from_str_radix(n, 16).ok()).collect::<Option<_>>()?;
        let object = match (kind, &numbers[..]) {
            ("snapshot", &[index, fingerprint, crc, part, parts]) if part < parts => {
                Self::Snapshot { last: LogMark { index, fingerprint }, crc, part, parts }
            }
            ("log", &[first, index, fingerprint]) => Self::Log { first, last: LogMark { index, fingerprint } },
            ("metadata", &[hash]) => Self::Metadata { hash },
            ("versions", _) => Self::Versions,
            ("settings", &[index, hash]) => Self::Settings { index, hash },
            ("complete", _) => Self::Complete,
            ("failed", _) => Self::Failed,
            ("kept", _) => Self::QueuesKept,
            ("firing", &[index, alerts]) => Self::Firing { index, alerts },
            ("lost", &[count]) => Self::Lost { count },
            _ => return None,
        };
        (object.to_string() == name).then_some(object)
    }

    /// The last entry that the object covers, if it holds samples.
    pub fn last(&self) -> Option<LogMark> {
        match self {
            Self::Snapshot { last, .. } | Self::Log { last, .. } => Some(*last),
            _ => None,
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot { last, crc, part, parts } => {
                write!(f, "{:x}-{:x}-{crc:x}-{part:x}-{parts:x}.snapshot", last.index, last.fingerprint)
            }
            Self::Log { first, last } => write!(f, "{first:x}-{:x}-{:x}.log", last.index, last.fingerprint),
            Self::Metadata { hash } => write!(f, "{hash:x}.metadata"),
            Self::Versions => f.write_str("0.versions"),
            Self::Settings { index, hash } => write!(f, "{index:x}-{hash:x}.settings"),
            Self::Complete => f.write_str("0.complete"),
            Self::Failed => f.write_str("0.failed"),
            Self::QueuesKept => f.write_str("0.kept"),
            Self::Firing { index, alerts } => write!(f, "{index:x}-{alerts:x}.firing"),
            Self::Lost { count } => write!(f, "{count:x}.lost"),
        }
    }
}

/// The chain among the sorted objects of a shard. The entries of two leaders may overlap.
pub(crate) fn chain(objects: &[Object]) -> Vec<Object> {
    let snapshot = |object: &Object| match *object {
        Object::Snapshot { last, crc, parts, .. } => Some((last, crc, parts)),
        _ => None,
    };
    let is_whole = |parts: &&[Object]| snapshot(&parts[0]).is_some_and(|(.., count)| count == parts.len() as u64);
    let mut chain = objects.chunk_by(|a, b| snapshot(a) == snapshot(b)).rfind(is_whole).unwrap_or_default().to_vec();
    for object in objects {
        if matches!(object, Object::Log { first, last } if (*first..=last.index).contains(&next_index(&chain))) {
            chain.push(*object);
        }
    }
    chain
}

/// The first index that a chain lacks.
pub(crate) fn next_index(chain: &[Object]) -> u64 {
    chain.last().and_then(Object::last).map_or(0, |last| last.index.saturating_add(1))
}

/// Runs long work beside the async tasks. `what` begins its error.
pub(crate) async fn compute<T: Send + 'static>(
    what: String,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = offload(async move { work() }).await.map_err(io::Error::other).and_then(|result| result);
    result.map_err(|e| Error::new(Kind::Corrupt, format!("{what}: {e}")))
}

#[derive(Default)]
pub struct Listing {
    /// Sorted.
    pub groups: BTreeMap<GroupId, Vec<Object>>,
    pub modified_ms: i64,
}

impl Listing {
    pub(crate) fn objects(&self) -> impl Iterator<Item = (GroupId, Object)> {
        self.groups.iter().flat_map(|(group, objects)| objects.iter().map(|object| (*group, *object)))
    }

    pub(crate) fn has(&self, marker: Object) -> bool {
        self.groups.get(&META).is_some_and(|markers| markers.contains(&marker))
    }
}

#[derive(Clone)]
pub struct Source {
    pub bucket: Bucket,
    pub name: String,
    /// Set if these shards have followed another generation of the bucket.
    pub divergence: Option<Divergence>,
    pub(crate) inventory: Arc<Inventory>,
}

impl Source {
    pub fn new(bucket: &Bucket, name: impl Into<String>) -> Self {
        Self { bucket: bucket.clone(), name: name.into(), divergence: None, inventory: Arc::default() }
    }

    pub fn uploaded(bucket: &Bucket, id: u128) -> Self {
        Self::new(bucket, format!("{UPLOADED}{id:x}"))
    }

    pub(crate) async fn all(bucket: &Bucket) -> Result<Vec<Self>, Error> {
        let directories = bucket.list_directories(&ARCHIVE.into()).await.map_err(to_error)?;
        Ok(directories.iter().filter_map(Path::filename).map(|name| Self::new(bucket, name)).collect())
    }

    /// Whether a running cluster has kept this source current.
    pub(crate) fn is_of_cluster(&self) -> bool {
        !self.name.contains('.')
    }

    /// Whether its epochs are those of the bucket's tables. An upload may come from any cluster.
    pub(crate) fn shares_epochs(&self) -> bool {
        self.divergence.is_none() && !self.name.starts_with(UPLOADED)
    }

    pub fn sibling(&self, suffix: impl fmt::Display) -> Self {
        Self::new(&self.bucket, format!("{}.{suffix}", self.name))
    }

    pub(crate) fn dir(&self) -> Path {
        Path::from(ARCHIVE).join(&*self.name)
    }

    fn group_dir(&self, group: GroupId) -> Path {
        self.dir().join(format!("{:x}", group.0))
    }

    pub(crate) fn key(&self, group: GroupId, object: Object) -> Path {
        self.group_dir(group).join(object.to_string())
    }

    pub async fn list(&self) -> Result<Listing, Error> {
        self.list_under(self.dir()).await
    }

    pub async fn objects(&self, group: GroupId) -> Result<Vec<Object>, Error> {
        Ok(self.list_under(self.group_dir(group)).await?.groups.remove(&group).unwrap_or_default())
    }

    /// Like [`Self::objects`], for the group's leader, which asks every `interval`. A versioned bucket is listed only
    /// if the inventory may be wrong.
    pub(crate) async fn objects_of_leader(&self, group: &Group, interval: Duration) -> Result<Vec<Object>, Error> {
        match group.term_at(group.applied_index()).filter(|_| self.bucket.is_versioned()) {
            Some(term) => self.known_objects(group.id(), term, interval * ROUNDS_UNSEEN).await,
            None => self.objects(group.id()).await,
        }
    }

    async fn known_objects(&self, group: GroupId, term: u64, max_unseen: Duration) -> Result<Vec<Object>, Error> {
        if let Some(known) = self.inventory.objects(group, term) {
            let mut doubtful = self.inventory.unseen(group, max_unseen);
            // The likely losses: an expiry takes the first object, and an older copy of the bucket lacks the last.
            doubtful.extend(known.first().into_iter().chain(chain(&known).last()));
            doubtful.cold_sort();
            doubtful.dedup();
            if self.has_all(group, doubtful).await? {
                return Ok(known);
            }
        }
        self.objects(group).await.inspect(|objects| self.inventory.record_listing(group, term, objects))
    }

    async fn has_all(&self, group: GroupId, objects: Vec<Object>) -> Result<bool, Error> {
        let look = |object| async move {
            self.bucket.exists(&self.key(group, object)).await.map(|exists| exists.then_some(object))
        };
        let mut sightings = stream::iter(objects).map(look).buffer_unordered(REQUESTS_IN_FLIGHT).boxed();
        while let Some(sighting) = sightings.try_next().await.map_err(to_error)? {
            let Some(object) = sighting else { return Ok(false) };
            self.inventory.record_sighting(group, object);
        }
        Ok(true)
    }

    async fn list_under(&self, prefix: Path) -> Result<Listing, Error> {
        let (mut listing, mut found) = (Listing::default(), self.bucket.list(&prefix, None));
        while let Some(file) = found.try_next().await.map_err(to_error)? {
            let mut parts = file.location.as_ref().rsplit('/');
            if let Some(object) = parts.next().and_then(Object::parse)
                && let Some(group) = parts.next().and_then(|group| u64::from_str_radix(group, 16).ok())
            {
                listing.groups.entry(GroupId(group)).or_default().push(object);
                listing.modified_ms = listing.modified_ms.max(file.last_modified.timestamp_millis());
            }
        }
        listing.groups.values_mut().for_each(|objects| objects.cold_sort());
        Ok(listing)
    }

    /// Takes the bytes as they are stored.
    pub async fn put(&self, group: GroupId, object: Object, stored: Bytes) -> Result<(), Error> {
        let key = self.key(group, object);
        self.inventory.track(group, Some(object), &[], self.bucket.put_whole(&key, stored)).await.map_err(to_error)
    }

    pub(crate) async fn get(&self, group: GroupId, object: Object) -> Result<Bytes, Error> {
        self.bucket.get(&self.key(group, object)).await.map_err(to_error)
    }

    pub(crate) async fn write(
        &self,
        group: GroupId,
        object: Object,
        message: impl Message + 'static,
    ) -> Result<(), Error> {
        let stored = compute(format!("compress {object}"), move || compress(&message.encode_to_vec())).await?;
        self.put(group, object, stored).await
    }

    pub async fn read<M: Message + Default + 'static>(&self, group: GroupId, object: Object) -> Result<M, Error> {
        let stored = self.get(group, object).await?;
        compute(format!("{} is damaged", self.key(group, object)), move || decode(&stored)).await
    }

    pub async fn mark(&self, marker: Object) -> Result<(), Error> {
        self.write(META, marker, ()).await
    }

    pub(crate) async fn remove(&self, group: GroupId, objects: &[Object]) -> Result<(), Error> {
        let keys: Vec<_> = objects.iter().map(|object| Ok(self.key(group, *object))).collect();
        let delete = |key: Path| async move { self.bucket.delete(&key).await.map_err(to_error) };
        let deletes = stream::iter(keys).try_for_each_concurrent(REQUESTS_IN_FLIGHT, delete);
        self.inventory.track(group, None, objects, deletes).await
    }

    /// Moves objects to a source of their own, which the cluster then replays.
    pub(crate) async fn set_aside(&self, group: GroupId, objects: &[Object]) -> Result<(), Error> {
        let Some(last) = objects.last() else { return Ok(()) };
        let aside = self.sibling(format_args!("{:x}-{last}", group.0));
        for object in objects {
            aside.put(group, *object, self.get(group, *object).await?).await?;
        }
        aside.mark(Object::Complete).await?;
        self.remove(group, objects).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Entries;

    fn chain_of(names: &str) -> String {
        let mut objects: Vec<_> = names.split(' ').map(|name| Object::parse(name).unwrap()).collect();
        objects.sort();
        chain(&objects).iter().map(Object::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_chain_begins_at_the_newest_whole_snapshot_and_ends_at_a_gap() {
        assert_eq!(chain_of("0-4-0.log 3-6-0.log 5-5-0.log 8-9-0.log"), "0-4-0.log 3-6-0.log");
        assert_eq!(chain_of("1-4-0.log 7.metadata"), "");
        let whole = "5-1-a-0-2.snapshot 5-1-a-1-2.snapshot 4-9-0.log";
        assert_eq!(chain_of(&format!("{whole} 0-3-0.log 8-1-b-0-2.snapshot 8-1-c-1-2.snapshot")), whole);
    }

    #[tokio::test]
    async fn the_inventory_notices_the_loss_of_any_object_and_spares_the_listing_otherwise() {
        let names = ["0-1-0.log", "2-3-0.log", "4-5-0.log", "7.metadata"];
        let (group, all) = (GroupId(7), names.map(|name| Object::parse(name).unwrap()));
        for (lost, is_an_end) in all.into_iter().zip([true, false, true, false]) {
            let source = Source::new(&Bucket::open("memory://").unwrap(), "c");
            let known = async |max_unseen| source.known_objects(group, 1, max_unseen).await.unwrap();
            for object in all {
                source.put(group, object, Bytes::new()).await.unwrap();
                known(Duration::MAX).await;
            }
            // Only a listing would show it.
            source.bucket.put(&source.key(group, Object::Versions), Bytes::new()).await.unwrap();
            assert_eq!(known(Duration::ZERO).await, all);
            source.bucket.delete(&source.key(group, lost)).await.unwrap();
            assert_eq!(known(Duration::MAX).await.contains(&lost), !is_an_end, "{lost}");
            assert!(!known(Duration::ZERO).await.contains(&lost), "{lost}");
        }
    }

    #[test]
    fn no_cut_or_flipped_bit_changes_an_object_unnoticed() {
        let entries = Entries { entries: [(7, "samples".into())].into() };
        let stored = compress(&entries.encode_to_vec()).unwrap();
        for bit in 0..stored.len() * 8 {
            let mut damaged = stored.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<Entries>(&damaged).ok().is_none_or(|read| read == entries), "bit {bit}");
            assert!(decode::<Entries>(&stored[..bit / 8]).is_err(), "{} bytes", bit / 8);
        }
    }
}
