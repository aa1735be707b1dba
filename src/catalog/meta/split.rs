//! A split: a shard that is full of one tenant's series sends most of the tenant's new series to further shards.
//!
//! *Terms:* a split divides the shard's range of keys among the shard and its *targets*. The keys that the shard had
//! then are *kept*.
//!
//! ```text
//! split   shard | count | (first key | shard)... | last key | flushed | queued until | count | kept keys
//! ```
//!
//! All are varints. Kept keys ascend, each as the difference from the one before.
//!
//! *Invariants:* a split moves no series, because kept keys stay. A target had no series of the tenant before, and its
//! range lies within that of its shard. The shard's log has a split before meta has it.
//!
//! *Not here:* choosing targets (`shard_map`), when to split (`ingest::spread`), the log entry (`ingest::shard::split`).

use std::fmt;
use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;

use super::kept_keys::KeptKeys;
use metrolith_model::codec::{ByteReader, Malformed, put_varint};
use metrolith_model::{ShardId, ShardKey};

#[derive(Clone, PartialEq, Eq, Default)]
pub struct Split {
    pub shard: ShardId,
    /// The first key of each range, ascending, and its shard.
    pub ranges: Vec<(ShardKey, ShardId)>,
    pub last_key: ShardKey,
    pub kept: KeptKeys,
    /// The shard's last flush. Its blocks up to there may have series that are not kept.
    pub flushed: u64,
    /// Likewise, the end of the tenant's queue in the shard's outbox.
    pub queued_until: u64,
}

impl Split {
    /// The shard of a key that was this shard's before.
    #[inline]
    pub fn shard_of(&self, key: ShardKey) -> ShardId {
        self.target_of(key).filter(|_| !self.kept.contains(key)).unwrap_or(self.shard)
    }

    #[inline]
    fn target_of(&self, key: ShardKey) -> Option<ShardId> {
        let (_, shard) = self.ranges[..self.ranges.partition_point(|(first, _)| *first <= key)].last()?;
        (*shard != self.shard && key <= self.last_key).then_some(*shard)
    }

    /// Adds those of `keys` that would go to a target.
    pub fn keep(&mut self, keys: impl IntoIterator<Item = ShardKey>) {
        let added = keys.into_iter().filter(|key| self.target_of(*key).is_some());
        self.kept = self.kept.as_slice().iter().copied().chain(added).collect();
    }

    /// The range that the split gives to a shard.
    pub fn keys_of(&self, shard: ShardId) -> Option<RangeInclusive<ShardKey>> {
        let at = self.ranges.iter().position(|(_, own)| *own == shard)?;
        let last = self.ranges.get(at + 1).map_or(self.last_key, |(next, _)| ShardKey(next.0 - 1));
        Some(self.ranges[at].0..=last)
    }

    pub fn targets(&self) -> impl Iterator<Item = ShardId> {
        self.ranges.iter().map(|(_, shard)| *shard).filter(|shard| *shard != self.shard)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        let kept = self.kept.as_slice();
        let ranges = self.ranges.iter().flat_map(|(first, shard)| [first.0, shard.0].map(u64::from));
        let gaps = kept.iter().scan(0, |last, key| Some(u64::from(key.0 - std::mem::replace(last, key.0))));
        let before = [self.shard.0.into(), self.ranges.len() as u64];
        let between = [self.last_key.0.into(), self.flushed, self.queued_until, kept.len() as u64];
        before.into_iter().chain(ranges).chain(between).chain(gaps).for_each(|number| put_varint(out, number));
    }

    pub fn decode(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let number = |r: &mut ByteReader<'_>| u32::try_from(r.varint("split")?).map_err(|_| r.malformed("split"));
        let mut split = Self { shard: ShardId(number(r)?), ..Self::default() };
        for _ in 0..r.count("ranges of a split")? {
            split.ranges.push((ShardKey(number(r)?), ShardId(number(r)?)));
        }
        if !split.ranges.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(r.malformed("ranges of a split"));
        }
        split.last_key = ShardKey(number(r)?);
        split.flushed = r.varint("flush of a split")?;
        split.queued_until = r.varint("queue of a split")?;
        let mut key = 0u32;
        let mut next_key = |r: &mut ByteReader<'_>| {
            key = key.checked_add(number(r)?).ok_or(r.malformed("kept keys"))?;
            Ok(ShardKey(key))
        };
        split.kept = (0..r.count("kept keys")?).map(|_| next_key(r)).collect::<Result<_, _>>()?;
        Ok(split)
    }
}

/// Short enough for the key of a cache. Within an epoch, the ranges identify a tenant's split.
impl fmt::Debug for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} into {:?}", self.shard, self.ranges)
    }
}

/// Splits of one tenant in one epoch, oldest first. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Splits(Option<Arc<[Arc<Split>]>>);

impl Splits {
    /// Follows the splits from the shard that a key had before them.
    #[inline]
    pub fn shard_of(&self, first: ShardId, key: ShardKey) -> ShardId {
        self.iter().fold(first, |shard, split| if split.shard == shard { split.shard_of(key) } else { shard })
    }

    /// Prepares for [`Self::shard_of`].
    #[inline]
    pub fn prefetch(&self, key: ShardKey) {
        self.iter().for_each(|split| split.kept.prefetch(key));
    }

    pub fn of_shard(&self, shard: ShardId) -> impl DoubleEndedIterator<Item = &Arc<Split>> {
        self.iter().filter(move |split| split.shard == shard)
    }

    /// The split that has a shard as its target, the one that has that split's shard as its target, and so on.
    pub fn leading_to(&self, mut shard: ShardId) -> impl Iterator<Item = &Arc<Split>> {
        self.iter().rev().filter(move |split| {
            let is_parent = split.targets().any(|target| target == shard);
            shard = if is_parent { split.shard } else { shard };
            is_parent
        })
    }

    pub fn has(&self, split: &Split) -> bool {
        self.iter().any(|known| known.ranges == split.ranges)
    }

    /// Appends a split, unless it is a repeat.
    pub fn add(&mut self, split: Arc<Split>) {
        if !self.has(&split) {
            *self = self.iter().cloned().chain([split]).collect();
        }
    }
}

impl Deref for Splits {
    type Target = [Arc<Split>];

    #[inline]
    fn deref(&self) -> &Self::Target {
        self.0.as_deref().unwrap_or_default()
    }
}

impl FromIterator<Arc<Split>> for Splits {
    fn from_iter<I: IntoIterator<Item = Arc<Split>>>(splits: I) -> Self {
        Self(Some(Arc::from_iter(splits)).filter(|splits| !splits.is_empty()))
    }
}
