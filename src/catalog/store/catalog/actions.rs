//! Delta actions: the JSON lines of a table's log.
//!
//! *Invariants:* serialisation is deterministic: fields have a fixed order and maps are sorted. The lines of a commit
//! do not contain its version number, so they can be rendered before meta assigns it.
//!
//! *Not here:* version ordering (`meta::state`), checkpoints (`checkpoint`).

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use super::tags::BlockTags;
use crate::store::layout::{DataFile, HOURLY, IMPORT_APP_PREFIX};
use metrolith_model::TimeRange;
use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::time::format_timestamp;
use metrolith_storage::block;

/// The table's partition columns, in directory order.
pub const PARTITION_COLUMNS: [&str; 3] = ["resolution", "kind", "date"];
/// From the year 1 to 9998, in milliseconds. Not every reader parses other times.
const WRITABLE_TIMES: std::ops::Range<i64> = -62_135_596_800_000..253_370_764_800_000;
/// The table property that stores [`TableSchema::version`].
pub const SCHEMA_VERSION_KEY: &str = "metrolith.schemaVersion";

/// Metrolith's writer feature. Other Delta tools do not support it, so they can read the tables but refuse to write
/// them.
pub const WRITER_FEATURE: &str = "metrolith";

/// The table's columns, and the rules that other Delta tools must follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableSchema {
    /// Increases with every change to the columns or rules. A table accepts only a newer schema, so an older node
    /// cannot downgrade it.
    pub version: u32,
    /// Delta's schema string: a JSON struct type that includes the partition columns.
    pub json: Arc<str>,
    /// `None` in schema version 1, which lets any Delta tool write the table.
    pub rules: Option<TableRules>,
}

impl TableSchema {
    /// The schema of this build.
    pub fn newest() -> Self {
        static NEWEST: LazyLock<TableSchema> = LazyLock::new(|| {
            let json = block::schema::delta_schema_json(&block::schema::DEFAULT_PROMOTED.map(Arc::from)).into();
            TableSchema { version: 5, json, rules: Some(TableRules::read_only()) }
        });
        NEWEST.clone()
    }
}

/// The protocol and properties that restrict other Delta tools. The proposing node sends them in its meta command, so
/// that replicas running different releases produce the same bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableRules {
    /// The log line with the `protocol` action, without the newline.
    pub protocol: Arc<str>,
    /// Table properties besides [`SCHEMA_VERSION_KEY`].
    pub properties: BTreeMap<String, String>,
}

impl TableRules {
    /// Makes the table read-only for other tools. Also stops them from expiring log entries: only the sweep may trim
    /// the log.
    pub fn read_only() -> Self {
        let mut line = BytesMut::new();
        push(&mut line, &ActionLine { protocol: Some(Protocol::restricted()), ..ActionLine::default() });
        let properties = BTreeMap::of([("delta.logRetentionDuration".to_owned(), "interval 36500 days".to_owned())]);
        Self { protocol: String::from_utf8_lossy(&line).trim_end().into(), properties }
    }
}

/// Statistics of a data file, which external readers use to skip files.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct FileStats {
    pub rows: u64,
    /// Lowest value per column, in the JSON form Delta gives the column's type.
    pub min: BTreeMap<String, Value>,
    /// Highest value per column.
    pub max: BTreeMap<String, Value>,
    /// Number of nulls per column.
    pub nulls: BTreeMap<String, u64>,
    /// The lowest and highest shard key, which is no column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_keys: Option<(u32, u32)>,
}

impl FileStats {
    /// Like [`Self::of_finished`], for the tests of version 1.
    #[cfg(any(test, feature = "testkit"))]
    pub fn of(file: &block::EncodedFile) -> Self {
        Self::of_bounds(file.rows, &file.stats)
    }

    /// Extracts the row count and the bounds of `metric` and `series_hash` from a block file.
    pub fn of_finished(file: &block::FinishedFile) -> Self {
        Self::of_bounds(file.rows, &file.stats)
    }

    fn of_bounds(rows: u64, bounds: &block::FileBounds) -> Self {
        let shard_keys = bounds.shard_keys.map(|(lowest, highest)| (lowest.0, highest.0));
        let mut stats = Self { rows, shard_keys, ..Self::default() };
        if let Some((first, last)) = &bounds.metric {
            stats.min.insert("metric".into(), first.as_str().into());
            stats.max.insert("metric".into(), last.as_str().into());
        }
        if let Some((lowest, highest)) = bounds.series_hash {
            stats.min.insert("series_hash".into(), lowest.into());
            stats.max.insert("series_hash".into(), highest.into());
        }
        stats
    }
}

/// A data file to add to the table.
#[derive(Debug, Clone, PartialEq)]
pub struct AddFile {
    pub file: DataFile,
    /// File size in bytes.
    pub size: u64,
    /// Modification time, in Unix milliseconds.
    pub modified_ms: i64,
    pub stats: FileStats,
    pub tags: BlockTags,
}

/// A data file to remove from the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoveFile {
    pub file: DataFile,
    /// File size in bytes.
    pub size: u64,
    /// False if the data was only rewritten into other files (compaction).
    pub data_change: bool,
}

/// One JSON line of a log entry.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ActionLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) commit_info: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) protocol: Option<Protocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) meta_data: Option<MetaData>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) txn: Option<Txn>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) add: Option<Add>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) remove: Option<Remove>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Protocol {
    pub(crate) min_reader_version: i32,
    pub(crate) min_writer_version: i32,
    /// Features that a tool must support to write the table; present only with writer version 7.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) writer_features: Option<Vec<String>>,
}

impl Protocol {
    /// Highest supported reader version. Every Delta tool can read version 1.
    pub(crate) const READER_VERSION: i32 = 1;
    /// The protocol of schema 1: any Delta tool may write the table.
    pub(crate) const UNRESTRICTED: Self =
        Self { min_reader_version: Self::READER_VERSION, min_writer_version: 2, writer_features: None };

    /// The protocol that lets any tool read the table, but only Metrolith write it.
    pub(crate) fn restricted() -> Self {
        let writer_features = Some(vec![WRITER_FEATURE.to_owned()]);
        Self { min_reader_version: Self::READER_VERSION, min_writer_version: 7, writer_features }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Format {
    pub(crate) provider: String,
    #[serde(default)]
    pub(crate) options: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MetaData {
    pub(crate) id: String,
    pub(crate) format: Format,
    pub(crate) schema_string: String,
    pub(crate) partition_columns: Vec<String>,
    #[serde(default)]
    pub(crate) configuration: BTreeMap<String, String>,
    pub(crate) created_time: Option<i64>,
}

impl MetaData {
    pub(crate) fn new(id: &str, schema: &TableSchema, created_ms: i64) -> Self {
        let mut configuration = schema.rules.as_ref().map(|rules| rules.properties.clone()).unwrap_or_default();
        configuration.insert(SCHEMA_VERSION_KEY.to_owned(), schema.version.to_string());
        Self {
            id: id.to_owned(),
            format: Format { provider: "parquet".into(), options: BTreeMap::new() },
            schema_string: schema.json.to_string(),
            partition_columns: PARTITION_COLUMNS.map(str::to_owned).to_vec(),
            configuration,
            created_time: Some(created_ms),
        }
    }

    /// The schema version, or 0 if another tool created the table.
    pub(crate) fn schema_version(&self) -> u32 {
        self.configuration.get(SCHEMA_VERSION_KEY).and_then(|v| v.parse().ok()).unwrap_or(0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Txn {
    pub(crate) app_id: String,
    pub(crate) version: i64,
    pub(crate) last_updated: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Add {
    pub path: String,
    #[serde(default)]
    pub(crate) partition_values: BTreeMap<String, Option<String>>,
    pub size: i64,
    pub(crate) modification_time: i64,
    pub data_change: bool,
    pub stats: Option<String>,
    pub(crate) tags: Option<BTreeMap<String, Option<String>>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Remove {
    pub path: String,
    pub deletion_timestamp: Option<i64>,
    pub(crate) data_change: bool,
    pub(crate) extended_file_metadata: Option<bool>,
    pub(crate) partition_values: Option<BTreeMap<String, Option<String>>>,
    pub size: Option<i64>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatsJson {
    num_records: u64,
    #[serde(default)]
    min_values: BTreeMap<String, Value>,
    #[serde(default)]
    max_values: BTreeMap<String, Value>,
    #[serde(default)]
    null_count: BTreeMap<String, Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard_keys: Option<(u32, u32)>,
}

impl StatsJson {
    /// Adds the times of the file's block as the bounds of `min_ts` and `max_ts`.
    fn with_times(mut self, range: TimeRange) -> Self {
        // The kinds of file that have `metric` are those that have these columns.
        if self.min_values.contains_key("metric")
            && WRITABLE_TIMES.contains(&range.start)
            && WRITABLE_TIMES.contains(&range.end)
        {
            for column in ["min_ts", "max_ts"] {
                self.min_values.insert(column.into(), format_timestamp(range.start).into());
                self.max_values.insert(column.into(), format_timestamp(range.end).into());
                self.null_count.insert(column.into(), 0.into());
            }
        }
        self
    }
}

impl Add {
    /// Gives a file of an earlier release the bounds of its times. Other readers find them from the next checkpoint on.
    pub(super) fn complete_stats(&mut self, range: TimeRange) {
        let older =
            self.stats.as_deref().filter(|stats| stats.contains("\"metric\":") && !stats.contains("\"min_ts\":"));
        if let Some(stats) = older.and_then(|stats| serde_json::from_str::<StatsJson>(stats).ok()) {
            self.stats = serde_json::to_string(&stats.with_times(range)).ok();
        }
    }
}

/// Parses the row count from a file's statistics; `None` if it is missing or the JSON is invalid.
pub(crate) fn parse_row_count(stats: &str) -> Option<u64> {
    serde_json::from_str::<StatsJson>(stats).ok().map(|s| s.num_records)
}

pub(super) fn partition_values(file: &DataFile) -> BTreeMap<String, Option<String>> {
    let values = [&file.resolution, &file.kind, &file.date];
    PARTITION_COLUMNS.iter().zip(values).map(|(column, value)| (column.to_string(), Some(value.clone()))).collect_tree()
}

impl AddFile {
    pub fn action(&self, data_change: bool) -> Add {
        let stats = StatsJson {
            num_records: self.stats.rows,
            min_values: self.stats.min.clone(),
            max_values: self.stats.max.clone(),
            shard_keys: self.stats.shard_keys,
            null_count: self.stats.nulls.iter().map(|(column, n)| (column.clone(), Value::from(*n))).collect_tree(),
        };
        Add {
            path: self.file.relative(),
            partition_values: partition_values(&self.file),
            size: self.size as i64,
            modification_time: self.modified_ms,
            data_change,
            stats: serde_json::to_string(&stats.with_times(self.tags.range)).ok(),
            tags: Some(self.tags.to_map(&self.file.block)),
        }
    }
}

impl RemoveFile {
    fn action(&self, timestamp_ms: i64) -> Remove {
        Remove {
            path: self.file.relative(),
            deletion_timestamp: Some(timestamp_ms),
            data_change: self.data_change,
            extended_file_metadata: Some(true),
            partition_values: Some(partition_values(&self.file)),
            size: Some(self.size as i64),
        }
    }
}

fn push(out: &mut BytesMut, line: &ActionLine) {
    // Serialising plain data with string keys cannot fail.
    match serde_json::to_writer(out.writer(), line) {
        Ok(()) => out.put_u8(b'\n'),
        Err(e) => unreachable!("BUG: a log line cannot be rendered: {e}"),
    }
}

/// Renders the actions that create or alter a table: `protocol` (if the table is new or the schema has rules) and
/// `metaData`.
pub fn table_lines(table_id: &str, schema: &TableSchema, created_ms: i64, is_new: bool) -> Bytes {
    let mut out = BytesMut::new();
    match &schema.rules {
        Some(rules) => {
            out.put_slice(rules.protocol.as_bytes());
            out.put_u8(b'\n');
        }
        None if is_new => {
            push(&mut out, &ActionLine { protocol: Some(Protocol::UNRESTRICTED), ..ActionLine::default() })
        }
        None => {}
    }
    let meta_data = Some(MetaData::new(table_id, schema, created_ms));
    push(&mut out, &ActionLine { meta_data, ..ActionLine::default() });
    out.freeze()
}

/// The changes that one commit makes to one table.
#[derive(Debug, Default)]
pub struct TableChange {
    pub adds: Vec<AddFile>,
    pub removes: Vec<RemoveFile>,
    /// `add` actions besides those of `adds`: they register a delete, or give existing files new tags.
    pub actions: Vec<Add>,
    /// Transaction ids besides the commit's own, with their versions. The table stores them, but meta does not track
    /// them.
    pub transactions: Vec<(&'static str, u64)>,
}

impl TableChange {
    /// Renders the actions of the commit: commit info, transaction ids, removed files and added files.
    pub fn lines(&self, app: &str, sequence: u64, timestamp_ms: i64) -> Bytes {
        let mut out = BytesMut::new();
        let info = serde_json::json!({
            "timestamp": timestamp_ms,
            "operation": if self.removes.is_empty() { "WRITE" } else { "OPTIMIZE" },
            "operationParameters": { "appId": app, "sequence": sequence.to_string() },
            "engineInfo": concat!("metrolith/", env!("CARGO_PKG_VERSION")),
        });
        push(&mut out, &ActionLine { commit_info: Some(info), ..ActionLine::default() });
        for (app, version) in [(app, sequence)].iter().chain(&self.transactions) {
            let txn = Txn { app_id: (*app).to_owned(), version: *version as i64, last_updated: Some(timestamp_ms) };
            push(&mut out, &ActionLine { txn: Some(txn), ..ActionLine::default() });
        }
        for file in &self.removes {
            push(&mut out, &ActionLine { remove: Some(file.action(timestamp_ms)), ..ActionLine::default() });
        }
        // A compaction only rewrites existing data, so readers that tail the table must see no change.
        // A rollup is no data change either, because it is derived from raw blocks, unless it is imported.
        let is_import = app.starts_with(IMPORT_APP_PREFIX);
        let data_change = self.removes.is_empty() || self.removes.iter().any(|file| file.data_change);
        for add in self
            .adds
            .iter()
            .map(|add| add.action(data_change && (is_import || add.file.resolution != HOURLY)))
            .chain(self.actions.iter().cloned())
        {
            push(&mut out, &ActionLine { add: Some(add), ..ActionLine::default() });
        }
        out.freeze()
    }
}

/// Renders the actions of a commit that adds and removes files.
pub fn commit_lines(app: &str, sequence: u64, timestamp_ms: i64, adds: &[AddFile], removes: &[RemoveFile]) -> Bytes {
    let change = TableChange { adds: adds.to_vec(), removes: removes.to_vec(), ..TableChange::default() };
    change.lines(app, sequence, timestamp_ms)
}

/// Parses and verifies a log entry, skipping blank lines.
pub fn parse_lines(bytes: &[u8]) -> Result<Vec<ActionLine>, String> {
    let text = std::str::from_utf8(bytes).map_err(|e| e.to_string())?;
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    let parse = |(n, line): (usize, &str)| serde_json::from_str(line).map_err(|e| format!("line {}: {e}", n + 1));
    let actions: Vec<ActionLine> = lines.clone().map(parse).collect::<Result<_, String>>()?;
    if let Some((at, info)) = actions.iter().enumerate().find_map(|(at, line)| Some((at, line.commit_info.as_ref()?))) {
        super::entry_checksum::verify(info, lines.skip(at + 1).map(|(_, line)| line))?;
    }
    Ok(actions)
}
