//! The tags of a block's files in the catalog (`store/format.md`).
//!
//! *Not here:* the actions that carry them (`actions`).

use std::collections::BTreeMap;

use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::{BlockName, Epoch, ShardId, TimeRange};

/// Block metadata stored with each file's `add` action, so that planning need not open the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockTags {
    /// First and last timestamp of the block's samples, in milliseconds.
    pub range: TimeRange,
    /// The shard that flushed the block; `None` if no flush wrote the block, or if it has since been rewritten.
    pub shard: Option<ShardId>,
    /// The epoch in which the block was flushed or written as history; `None` for a compacted block.
    pub epoch: Option<Epoch>,
    /// Start of the window, in milliseconds.
    pub window_start: i64,
    /// 0 for the first flush of a window, incremented for each late generation. In a rollup, 1 says that it was written
    /// with the key samples of native histograms (`model::hours`).
    pub generation: u32,
    /// Sequence number of the flush or compaction. For history and imports, see `ingest::precedence`.
    pub sequence: u64,
    /// In a flush, the number of splits that the tenant had in its epoch. It orders the flushes of different shards.
    pub splits: u32,
    /// Samples in the block (floats and histograms).
    pub samples: u64,
    /// All deletes up to this table version have been applied to the block; 0 if the writer knew of no delete.
    pub deletes_applied: u64,
    /// Whether the table's rollups include the samples of this raw block.
    pub is_rolled_up: bool,
    /// Identifies the retention rules whose expired series have been removed from the block. No rules have the mark 0.
    /// Any mark on a rollup also says that raw samples of its time have expired.
    pub expiry_mark: Option<u64>,
}

impl BlockTags {
    /// The tags of a block that no shard flushed, without a sample count.
    pub fn new(range: TimeRange, window_start: i64, sequence: u64) -> Self {
        Self {
            range,
            shard: None,
            epoch: None,
            window_start,
            generation: 0,
            sequence,
            splits: 0,
            samples: 0,
            deletes_applied: 0,
            is_rolled_up: false,
            expiry_mark: None,
        }
    }

    pub(super) fn to_map(&self, block: &BlockName) -> BTreeMap<String, Option<String>> {
        let mut map = BTreeMap::of([
            ("block", block.to_string()),
            ("minTs", self.range.start.to_string()),
            ("maxTs", self.range.end.to_string()),
            ("windowStart", self.window_start.to_string()),
            ("generation", self.generation.to_string()),
            ("sequence", self.sequence.to_string()),
            ("samples", self.samples.to_string()),
        ]);
        map.extend(self.shard.map(|shard| ("shard", shard.to_string())));
        map.extend(self.epoch.map(|epoch| ("epoch", epoch.to_string())));
        map.extend((self.splits > 0).then(|| ("splits", self.splits.to_string())));
        map.extend((self.deletes_applied > 0).then(|| ("deletesApplied", self.deletes_applied.to_string())));
        map.extend(self.is_rolled_up.then(|| ("rolledUp", "true".to_owned())));
        map.extend(self.expiry_mark.map(|mark| ("expired", mark.to_string())));
        map.into_iter().map(|(name, value)| (format!("metrolith.{name}"), Some(value))).collect_tree()
    }

    /// Parses the tags of an `add` action; `None` if a required Metrolith tag is missing or invalid.
    pub(crate) fn from_map(map: &BTreeMap<String, Option<String>>) -> Option<Self> {
        let text = |name: &str| map.get(&format!("metrolith.{name}"))?.as_deref();
        let number = |name: &str| text(name)?.parse::<i64>().ok();
        Some(Self {
            range: TimeRange::new(number("minTs")?, number("maxTs")?),
            shard: text("shard").and_then(|n| n.parse().ok()).map(ShardId),
            epoch: text("epoch").and_then(|n| n.parse().ok()).map(Epoch),
            window_start: number("windowStart")?,
            generation: text("generation")?.parse().ok()?,
            sequence: text("sequence")?.parse().ok()?,
            splits: text("splits").map_or(Some(0), |n| n.parse().ok())?,
            samples: text("samples")?.parse().ok()?,
            deletes_applied: text("deletesApplied").map_or(Some(0), |n| n.parse().ok())?,
            is_rolled_up: text("rolledUp") == Some("true"),
            expiry_mark: text("expired").and_then(|n| n.parse().ok()),
        })
    }
}
