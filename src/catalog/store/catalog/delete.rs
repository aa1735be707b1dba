//! Requests to delete samples. The catalog stores each as one file, whose tags hold the selectors and time range.
//!
//! *Terms:* a delete is *live* from its commit until the compactor has removed its samples everywhere. It is identified
//! by the table version that added it.
//!
//! *Invariants:* a live delete hides its samples in exactly the blocks for which [`Delete::hides_in`] is true. Every
//! reader of blocks (queries, look-ups, compactions) follows that one rule.
//!
//! *Not here:* registering deletes and applying them to heads (`ingest::delete`), rewriting blocks (`compact`).

use std::collections::BTreeMap;

use super::actions::{Add, BlockTags};
use crate::store::layout::DataFile;
use metrolith_model::cold::CollectTree;
use metrolith_model::promql::parse_selector;
use metrolith_model::{Epoch, Matcher, TimeRange};

/// The value of the partition column `kind` for the file of a delete.
pub const KIND: &str = "deletes";

/// The Delta transaction id that records the version of the newest delete that is no longer live.
pub const FINISHED_APP_ID: &str = "deletes-finished";

const VERSION_TAG: &str = "metrolith.delete";

/// A live delete.
#[derive(Debug, Clone, PartialEq)]
pub struct Delete {
    /// The table version that added the delete; at least 1.
    pub version: u64,
    /// The newest epoch when the delete was committed.
    pub epoch: Epoch,
    pub range: TimeRange,
    /// The selectors as the client sent them.
    pub selectors: Vec<String>,
    /// The parsed `selectors`.
    pub matchers: Vec<Vec<Matcher>>,
    /// Time of the request, in milliseconds.
    pub created_ms: i64,
    pub file: DataFile,
    /// File size in bytes.
    pub size: u64,
}

impl Delete {
    /// Whether the block may hold samples that were written before this delete and lie in the delete's range.
    pub fn hides_in(&self, block: &BlockTags) -> bool {
        // Shards of a later epoch were created after the delete. They hold only later writes, although their
        // `deletes_applied` does not include the delete.
        let is_from_later_epoch = block.shard.is_some() && block.epoch > Some(self.epoch);
        self.version > block.deletes_applied && !is_from_later_epoch && self.range.overlaps(&block.range)
    }

    /// Whether an `add` action is that of a delete.
    pub(crate) fn is_added_by(add: &Add) -> bool {
        add.tags.as_ref().is_some_and(|tags| tags.contains_key(VERSION_TAG))
    }

    pub fn action(&self) -> Add {
        let part = |it: &Matcher| serde_json::json!({"name": &*it.name, "op": it.op.as_str(), "value": &*it.value});
        let parts = |selector: &Vec<Matcher>| Vec::from_iter(selector.iter().map(part));
        let tags = [
            (VERSION_TAG, self.version.to_string()),
            ("metrolith.deleteEpoch", self.epoch.to_string()),
            ("metrolith.deleteStart", self.range.start.to_string()),
            ("metrolith.deleteEnd", self.range.end.to_string()),
            ("metrolith.selectors", serde_json::json!(self.selectors).to_string()),
            // For SQL, which cannot parse selectors.
            ("metrolith.matchers", serde_json::json!(Vec::from_iter(self.matchers.iter().map(parts))).to_string()),
        ];
        Add {
            path: self.file.relative(),
            partition_values: super::actions::partition_values(&self.file),
            size: self.size as i64,
            modification_time: self.created_ms,
            data_change: true,
            stats: Some(serde_json::json!({ "numRecords": self.selectors.len() }).to_string()),
            tags: Some(tags.into_iter().map(|(name, value)| (name.to_owned(), Some(value))).collect_tree()),
        }
    }

    /// The inverse of [`Delete::action`]. A delete that cannot be read is an error, because ignoring it would reveal
    /// its samples.
    pub(crate) fn from_action(add: &Add) -> Result<Self, String> {
        let no_tags = BTreeMap::new();
        let tags = add.tags.as_ref().unwrap_or(&no_tags);
        let invalid = |part: &str| format!("the delete {} has an invalid {part}", add.path);
        let text = |name: &str| tags.get(name).and_then(Option::as_deref).ok_or_else(|| invalid(name));
        let time = |name: &str| text(name)?.parse::<i64>().map_err(|_| invalid(name));
        let number = |name: &str| text(name)?.parse::<u64>().map_err(|_| invalid(name));
        let selectors: Vec<String> =
            serde_json::from_str(text("metrolith.selectors")?).map_err(|_| invalid("list of selectors"))?;
        let parse = |text: &String| parse_selector(text).map_err(|e| format!("{}: {e}", invalid("selector")));
        Ok(Self {
            version: number(VERSION_TAG)?,
            epoch: Epoch(number("metrolith.deleteEpoch")?),
            range: TimeRange::new(time("metrolith.deleteStart")?, time("metrolith.deleteEnd")?),
            matchers: selectors.iter().map(parse).collect::<Result<_, _>>()?,
            selectors,
            created_ms: add.modification_time,
            file: DataFile::parse(&add.path).ok_or_else(|| invalid("path"))?,
            size: add.size.max(0) as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::{BlockName, ShardId};

    fn delete() -> Delete {
        let selector = r#"{job=~"a\"|b"}"#;
        Delete {
            version: 412,
            epoch: Epoch(2),
            range: TimeRange::new(i64::MIN, 100),
            selectors: vec![selector.to_owned()],
            matchers: vec![parse_selector(selector).unwrap()],
            created_ms: 7,
            file: DataFile::new("raw", KIND, 7, BlockName::of_delete(412).stored(1)),
            size: 9,
        }
    }

    #[test]
    fn a_delete_survives_the_catalog_or_fails_to_load() {
        let mut add = delete().action();
        assert_eq!(Delete::from_action(&add), Ok(delete()));
        add.tags.as_mut().unwrap().insert("metrolith.selectors".into(), Some(r#"["{"]"#.into()));
        assert!(Delete::from_action(&add).unwrap_err().contains("has an invalid selector"));
    }

    #[test]
    fn a_delete_hides_only_in_blocks_that_predate_it() {
        for (case, (shard, epoch), deletes_applied, start, hides) in [
            ("a flush from before the drop", (Some(0), Some(2)), 411, 0, true),
            ("a flush from after the drop", (Some(0), Some(2)), 412, 0, false),
            ("a flush of an earlier epoch", (Some(0), Some(1)), 0, 0, true),
            ("a flush of a later epoch", (Some(0), Some(3)), 0, 0, false),
            ("an import that began earlier and ended in a later epoch", (None, Some(3)), 400, 0, true),
            ("a compaction planned earlier", (None, None), 400, 0, true),
            ("a compaction planned later", (None, None), 413, 0, false),
            ("a block after the range", (None, None), 0, 101, false),
        ] {
            let (range, shard, epoch) = (TimeRange::new(start, 200), shard.map(ShardId), epoch.map(Epoch));
            let tags = BlockTags { shard, epoch, deletes_applied, ..BlockTags::new(range, 0, 1) };
            assert_eq!(delete().hides_in(&tags), hides, "{case}");
        }
    }
}
