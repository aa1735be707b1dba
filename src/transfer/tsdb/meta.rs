//! The `meta.json` of a TSDB block, and the names of block directories.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::Error;
use metrolith_model::{Labels, TimeRange};

/// The external label in which Mimir names the shard of a block, as in `1_of_4`.
const SHARD_LABEL: &str = "__compactor_shard_id__";

/// The contents of a block's `meta.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockMeta {
    pub ulid: String,
    /// Inclusive at both ends, unlike `maxTime` in the file.
    pub range: TimeRange,
    /// The number of series, or 0 if the file does not say.
    pub series: u64,
    /// The number of samples, or 0 if the file does not say.
    pub samples: u64,
    /// The external labels, without those named `__…__`, which are bookkeeping of Mimir and Cortex.
    pub external_labels: Labels,
    /// The downsampling interval; 0 for raw samples.
    pub resolution_ms: i64,
    /// The blocks that were compacted into this one.
    pub parents: Vec<String>,
    /// The level 1 blocks that this one descends from.
    pub sources: Vec<String>,
    /// The compaction level; 1 for a block written from the head.
    pub level: u32,
    /// Whether Prometheus is about to delete the block.
    pub is_deletable: bool,
    /// `(index from 0, count)` if Mimir or Cortex split the series of the sources over several blocks.
    pub shard: Option<(u64, u64)>,
}

impl BlockMeta {
    /// Parses the content of a `meta.json`. `place` names the file in errors.
    pub fn parse(place: &str, json: &[u8]) -> Result<Self, Error> {
        let invalid = |reason: String| Error::invalid(place, format!("{reason}; restore the file or remove the block"));
        let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
        let file: MetaFile =
            serde_json::from_slice(json).map_err(|e| invalid(format!("not the meta.json of a TSDB block: {e}")))?;
        if file.version != 1 {
            return Err(Error::invalid(place, format!("version {} is not supported, only version 1", file.version)));
        }
        if !is_block_name(&file.ulid) {
            return Err(invalid(format!("{:?} is not a ULID", file.ulid)));
        }
        let Some(end) = file.max_time.checked_sub(1).filter(|_| file.min_time <= file.max_time) else {
            return Err(invalid(format!("minTime {} to maxTime {} is not a time range", file.min_time, file.max_time)));
        };
        let (stats, compaction) = (file.stats.unwrap_or_default(), file.compaction.unwrap_or_default());
        let thanos = file.thanos.unwrap_or_default();
        let shard = thanos.shard().map_err(invalid)?;
        let is_external = |name: &str| !(name.is_empty() || name.starts_with("__") && name.ends_with("__"));
        Ok(Self {
            ulid: file.ulid,
            range: TimeRange::new(file.min_time, end),
            series: stats.num_series,
            samples: stats.num_samples,
            external_labels: Labels::from_pairs(thanos.labels.iter().flatten().filter(|(name, _)| is_external(name))),
            resolution_ms: thanos.downsample.unwrap_or_default().resolution,
            parents: compaction.parents.into_iter().flatten().map(|parent| parent.ulid).collect(),
            sources: compaction.sources.unwrap_or_default(),
            level: compaction.level,
            is_deletable: compaction.deletable,
            shard,
        })
    }
}

/// Whether the block with this `meta.json` took all in-order samples up to its end out of the head. Prometheus marks
/// the others with a hint, such as `from-out-of-order` or `from-stale-series`.
pub fn is_in_order(json: &[u8]) -> bool {
    serde_json::from_slice::<Value>(json).is_ok_and(|meta| meta["compaction"]["hints"][0].is_null())
}

/// Whether `name` is a ULID: 128 bits as 26 digits of Crockford's base 32.
pub fn is_block_name(name: &str) -> bool {
    let is_digit = |b: u8| b.is_ascii_alphanumeric() && !b"ILOU".contains(&b.to_ascii_uppercase());
    name.len() == 26 && name.starts_with(|c| ('0'..='7').contains(&c)) && name.bytes().all(is_digit)
}

/// Go writes an empty list or map as `null`, so such fields are `Option`s here and below.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetaFile {
    version: i64,
    ulid: String,
    min_time: i64,
    max_time: i64,
    stats: Option<Stats>,
    compaction: Option<Compaction>,
    thanos: Option<Thanos>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Stats {
    num_series: u64,
    num_samples: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Compaction {
    level: u32,
    sources: Option<Vec<String>>,
    parents: Option<Vec<Parent>>,
    deletable: bool,
}

#[derive(Deserialize)]
struct Parent {
    ulid: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Thanos {
    labels: Option<BTreeMap<String, String>>,
    downsample: Option<Downsample>,
    extensions: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Downsample {
    resolution: i64,
}

impl Thanos {
    /// Mimir names the shard in a label and counts from 1. Cortex calls it a partition and counts from 0.
    fn shard(&self) -> Result<Option<(u64, u64)>, String> {
        let label = self.labels.as_ref().and_then(|labels| labels.get(SHARD_LABEL));
        let Some(text) = label.filter(|text| !text.is_empty()) else {
            let partition = &self.extensions["partition_info"];
            let count = partition["partition_count"].as_u64().filter(|count| *count > 1);
            return Ok(count.map(|count| (partition["partition_id"].as_u64().unwrap_or(0), count)));
        };
        match text.split_once("_of_").map(|(number, count)| (number.parse::<u64>(), count.parse())) {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => Ok(Some((number - 1, count))),
            _ => Err(format!("{SHARD_LABEL} is {text:?}, which is not of the form 1_of_4")),
        }
    }
}
