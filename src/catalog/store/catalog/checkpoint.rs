//! Checkpoints: a table's state at one version as a Parquet file, so that readers need not replay the log.
//!
//! *Invariants:* the format is Delta's classic single-file checkpoint. The hint `_last_checkpoint` is written after the
//! file that it points to. A file with a checksum is verified before its pages are decoded.
//!
//! *Not here:* scheduling checkpoints (`meta::copier`), deleting them (`store::gc`).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow_array::builder::{ArrayBuilder, MapBuilder, MapFieldNames, StringBuilder};
use arrow_array::cast::AsArray;
use arrow_array::types::{Int32Type, Int64Type};
use arrow_array::{
    Array, ArrayRef, BooleanArray, Int32Array, Int64Array, ListArray, RecordBatch, RecordBatchReader, StringArray,
    StructArray,
};
use arrow_buffer::{NullBuffer, OffsetBuffer};
use arrow_schema::{ArrowError, DataType, Field, Fields};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::properties::WriterProperties;
use serde::{Deserialize, Serialize};

use super::actions::{ActionLine, Add, Format, MetaData, Protocol, Remove, Txn};
use super::checksum;
use super::snapshot::TableSnapshot;
use crate::store::bucket::Bucket;
use crate::store::error::Error;
use crate::store::layout::{self, TableDir};
use metrolith_env::work;
use metrolith_model::cold::CollectTree;

/// A checkpoint is written each time a table's version is a multiple of this.
pub const VERSION_INTERVAL: u64 = 50;

/// The number of actions that are rendered at once. All actions of a large table would take a gigabyte.
const BATCH_ROWS: usize = 1024;

/// The content of `_last_checkpoint`.
#[derive(Serialize, Deserialize)]
struct CheckpointHint {
    version: u64,
    /// Number of actions in the checkpoint.
    size: u64,
}

/// The fields of `add` in Metrolith's checkpoints. Other tools write more fields, so this list identifies the writer.
const ADD_FIELDS: [&str; 7] = ["path", "partitionValues", "size", "modificationTime", "dataChange", "stats", "tags"];

pub struct Checkpoint {
    pub snapshot: TableSnapshot,
    /// Whether Metrolith wrote this checkpoint.
    pub(crate) is_ours: bool,
    /// Whether the file has a checksum, which proves that it is intact.
    pub(crate) is_verified: bool,
    /// Number of actions in the checkpoint.
    size: u64,
}

/// Writes a checkpoint of `snapshot`, then points the hint at it. Idempotent.
pub async fn write(bucket: &Bucket, snapshot: &TableSnapshot) -> Result<(), Error> {
    let Some(version) = snapshot.version() else { return Ok(()) };
    let key = layout::checkpoint(snapshot.dir(), version);
    let (bytes, size) = encode(snapshot, version).map_err(|e| Error::corrupt(&key, e))?;
    bucket.put(&key, bytes).await?;
    write_hint(bucket, snapshot.dir(), version, size).await
}

async fn write_hint(bucket: &Bucket, dir: &TableDir, version: u64, size: u64) -> Result<(), Error> {
    let key = layout::last_checkpoint(dir);
    let hint = serde_json::to_vec(&CheckpointHint { version, size }).map_err(|e| Error::corrupt(&key, e))?;
    bucket.put(&key, hint.into()).await
}

/// Points the hint at the newest checkpoint before `first`, or deletes the hint if that checkpoint is missing or
/// unreadable. Then deletes the checkpoints in `versions` from `first` onwards.
#[metrolith_macros::boxed]
pub async fn remove_from(bucket: &Bucket, dir: &TableDir, versions: BTreeSet<u64>, first: u64) -> Result<(), Error> {
    let remaining = match versions.range(..first).next_back() {
        Some(version) => read(bucket, dir, *version).await.ok().map(|checkpoint| (*version, checkpoint.size)),
        None => None,
    };
    match remaining {
        Some((version, size)) => write_hint(bucket, dir, version, size).await?,
        None => bucket.delete(&layout::last_checkpoint(dir)).await?,
    }
    for version in versions.range(first..) {
        bucket.delete(&layout::checkpoint(dir, *version)).await?;
    }
    Ok(())
}

/// Checks the hint, its checkpoint and the newest two `listed` checkpoints. If any is missing or damaged, writes a
/// checkpoint of `snapshot` in their place and returns `true`. The version of `snapshot` must not be pending.
pub(crate) async fn repair(bucket: &Bucket, snapshot: &TableSnapshot, listed: &BTreeSet<u64>) -> Result<bool, Error> {
    let dir = snapshot.dir();
    let hinted = match hinted_version(bucket, dir).await {
        Err(Error::Corrupt { .. }) => None,
        Ok(None) if listed.is_empty() => return Ok(false),
        hinted => hinted?,
    };
    let mut damaged = Vec::new();
    for version in listed.iter().rev().take(2).copied().chain(hinted).collect::<BTreeSet<_>>() {
        match read(bucket, dir, version).await {
            Err(e @ Error::Corrupt { .. }) => {
                tracing::warn!(table = %dir, error = %e, "replacing a damaged checkpoint");
                damaged.push(version);
            }
            result => drop(result?),
        }
    }
    if hinted.is_some() && damaged.is_empty() {
        return Ok(false);
    }
    write(bucket, snapshot).await?;
    for version in
        damaged.into_iter().filter(|version| Some(*version) != snapshot.version() && listed.contains(version))
    {
        bucket.delete(&layout::checkpoint(dir, version)).await?;
    }
    Ok(true)
}

/// Returns the checkpoint version that `_last_checkpoint` points to.
pub(crate) async fn hinted_version(bucket: &Bucket, dir: &TableDir) -> Result<Option<u64>, Error> {
    let key = layout::last_checkpoint(dir);
    let Some(bytes) = bucket.get_if_exists(&key).await? else { return Ok(None) };
    let hint: CheckpointHint = serde_json::from_slice(&bytes).map_err(|e| Error::corrupt(&key, e))?;
    Ok(Some(hint.version))
}

/// Fetches and decodes the checkpoint of `version`. A missing file is [`Error::Corrupt`].
#[metrolith_macros::boxed]
pub async fn read(bucket: &Bucket, dir: &TableDir, version: u64) -> Result<Checkpoint, Error> {
    let key = layout::checkpoint(dir, version);
    let Some(bytes) = bucket.get_if_exists(&key).await? else {
        return Err(Error::corrupt(&key, "the checkpoint is missing or uses the unsupported multi-part format"));
    };
    // A corrupt page can be slow to decode, so decode outside the async runtime's threads.
    let dir = dir.clone();
    let decoded = work::offload(async move { decode(&dir, version, bytes) }).await;
    match decoded {
        Ok(checkpoint) => checkpoint.map_err(|e| Error::corrupt(&key, e)),
        Err(e) => Err(Error::corrupt(&key, e)),
    }
}

/// One row of a checkpoint: exactly one action.
enum ActionRow<'a> {
    Protocol(&'a Protocol),
    MetaData(&'a MetaData),
    Txn(&'a String, u64),
    Add(Box<Cow<'a, Add>>),
    Remove(&'a Remove),
}

pub fn encode(
    snapshot: &TableSnapshot,
    version: u64,
) -> Result<(Bytes, u64), Box<dyn std::error::Error + Send + Sync>> {
    let mut rows = (snapshot.protocol.iter().map(ActionRow::Protocol))
        .chain(snapshot.meta_data.iter().map(ActionRow::MetaData))
        .chain(snapshot.txns.iter().map(|(app, version)| ActionRow::Txn(app, *version)))
        .chain(snapshot.removed.values().map(|remove| ActionRow::Remove(remove)))
        .chain(snapshot.files.actions().map(|add| ActionRow::Add(Box::new(add))));
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::try_new(3)?))
        .set_key_value_metadata(Some(vec![checksum::placeholder()]))
        .build();
    let (mut out, mut size) = (Vec::new(), 0);
    let mut writer = ArrowWriter::try_new(&mut out, record_batch(&[])?.schema(), Some(properties))?;
    loop {
        let batch: Vec<ActionRow> = rows.by_ref().take(BATCH_ROWS).collect();
        if batch.is_empty() {
            break;
        }
        writer.write(&record_batch(&batch)?)?;
        size += batch.len() as u64;
    }
    writer.close()?;
    checksum::fill(&mut out, version)?;
    Ok((out.into(), size))
}

fn record_batch(rows: &[ActionRow]) -> Result<RecordBatch, ArrowError> {
    let columns = [
        ("txn", txn_column(rows)?),
        ("add", add_column(rows)?),
        ("remove", remove_column(rows)?),
        ("metaData", meta_data_column(rows)?),
        ("protocol", protocol_column(rows)?),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.map(|(name, column)| (name, Arc::new(column) as ArrayRef, true)))
}

/// Builds a struct column that is null in the rows where `present` is false.
fn struct_column(present: Vec<bool>, children: Vec<(&str, ArrayRef)>) -> Result<StructArray, ArrowError> {
    let (fields, arrays): (Vec<Field>, Vec<ArrayRef>) =
        children.into_iter().map(|(name, array)| (Field::new(name, array.data_type().clone(), true), array)).unzip();
    StructArray::try_new(Fields::from(fields), arrays, Some(NullBuffer::from(present)))
}

fn strings<'a>(values: impl Iterator<Item = Option<&'a str>>) -> ArrayRef {
    Arc::new(values.collect::<StringArray>())
}

fn longs(values: impl Iterator<Item = Option<i64>>) -> ArrayRef {
    Arc::new(values.collect::<Int64Array>())
}

fn bools(values: impl Iterator<Item = Option<bool>>) -> ArrayRef {
    Arc::new(values.collect::<BooleanArray>())
}

type Pairs<'a> = Vec<(&'a str, Option<&'a str>)>;

fn optional_pairs(map: &BTreeMap<String, Option<String>>) -> Pairs<'_> {
    map.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect()
}

fn pairs(map: &BTreeMap<String, String>) -> Pairs<'_> {
    map.iter().map(|(key, value)| (key.as_str(), Some(value.as_str()))).collect()
}

fn maps<'a>(values: impl Iterator<Item = Option<Pairs<'a>>>) -> Result<ArrayRef, ArrowError> {
    let names = MapFieldNames { entry: "key_value".into(), key: "key".into(), value: "value".into() };
    let mut builder = MapBuilder::new(Some(names), StringBuilder::new(), StringBuilder::new());
    for value in values {
        for (key, value) in value.iter().flatten() {
            builder.keys().append_value(key);
            builder.values().append_option(*value);
        }
        builder.append(value.is_some())?;
    }
    Ok(ArrayBuilder::finish(&mut builder))
}

fn lists<'a>(values: impl Iterator<Item = Option<&'a [String]>> + Clone) -> Result<ListArray, ArrowError> {
    let names = values.clone().flatten().flatten().map(|name| Some(name.as_str()));
    ListArray::try_new(
        Arc::new(Field::new("element", DataType::Utf8, true)),
        OffsetBuffer::from_lengths(values.clone().map(|list| list.map_or(0, <[String]>::len))),
        strings(names),
        Some(values.map(|list| list.is_some()).collect::<Vec<bool>>().into()),
    )
}

fn txn_column(rows: &[ActionRow]) -> Result<StructArray, ArrowError> {
    let txns =
        || rows.iter().map(|row| if let ActionRow::Txn(app, version) = row { Some((*app, *version)) } else { None });
    struct_column(
        txns().map(|t| t.is_some()).collect(),
        vec![
            ("appId", strings(txns().map(|t| t.map(|(app, _)| app.as_str())))),
            ("version", longs(txns().map(|t| t.map(|(_, version)| version as i64)))),
            ("lastUpdated", longs(txns().map(|_| None))),
        ],
    )
}

fn add_column(rows: &[ActionRow]) -> Result<StructArray, ArrowError> {
    let adds = || rows.iter().map(|row| if let ActionRow::Add(add) = row { Some(&***add) } else { None });
    struct_column(
        adds().map(|a| a.is_some()).collect(),
        vec![
            ("path", strings(adds().map(|a| a.map(|a| a.path.as_str())))),
            ("partitionValues", maps(adds().map(|a| a.map(|a| optional_pairs(&a.partition_values))))?),
            ("size", longs(adds().map(|a| a.map(|a| a.size)))),
            ("modificationTime", longs(adds().map(|a| a.map(|a| a.modification_time)))),
            // A checkpoint records existing state, so its actions never change data.
            ("dataChange", bools(adds().map(|a| a.map(|_| false)))),
            ("stats", strings(adds().map(|a| a.and_then(|a| a.stats.as_deref())))),
            ("tags", maps(adds().map(|a| a.and_then(|a| a.tags.as_ref()).map(optional_pairs)))?),
        ],
    )
}

fn remove_column(rows: &[ActionRow]) -> Result<StructArray, ArrowError> {
    let removes = || rows.iter().map(|row| if let ActionRow::Remove(remove) = row { Some(*remove) } else { None });
    let values = removes().map(|r| r.and_then(|r| r.partition_values.as_ref()).map(optional_pairs));
    struct_column(
        removes().map(|r| r.is_some()).collect(),
        vec![
            ("path", strings(removes().map(|r| r.map(|r| r.path.as_str())))),
            ("deletionTimestamp", longs(removes().map(|r| r.and_then(|r| r.deletion_timestamp)))),
            ("dataChange", bools(removes().map(|r| r.map(|_| false)))),
            ("extendedFileMetadata", bools(removes().map(|r| r.and_then(|r| r.extended_file_metadata)))),
            ("partitionValues", maps(values)?),
            ("size", longs(removes().map(|r| r.and_then(|r| r.size)))),
        ],
    )
}

fn meta_data_column(rows: &[ActionRow]) -> Result<StructArray, ArrowError> {
    let metas = || rows.iter().map(|row| if let ActionRow::MetaData(meta) = row { Some(*meta) } else { None });
    let present: Vec<bool> = metas().map(|m| m.is_some()).collect();
    let format = struct_column(
        present.clone(),
        vec![
            ("provider", strings(metas().map(|m| m.map(|m| m.format.provider.as_str())))),
            ("options", maps(metas().map(|m| m.map(|m| pairs(&m.format.options))))?),
        ],
    )?;
    let partition_columns = lists(metas().map(|m| m.map(|m| m.partition_columns.as_slice())))?;
    struct_column(
        present,
        vec![
            ("id", strings(metas().map(|m| m.map(|m| m.id.as_str())))),
            ("format", Arc::new(format)),
            ("schemaString", strings(metas().map(|m| m.map(|m| m.schema_string.as_str())))),
            ("partitionColumns", Arc::new(partition_columns)),
            ("configuration", maps(metas().map(|m| m.map(|m| pairs(&m.configuration))))?),
            ("createdTime", longs(metas().map(|m| m.and_then(|m| m.created_time)))),
        ],
    )
}

fn protocol_column(rows: &[ActionRow]) -> Result<StructArray, ArrowError> {
    let protocols =
        || rows.iter().map(|row| if let ActionRow::Protocol(protocol) = row { Some(*protocol) } else { None });
    let version =
        |pick: fn(&Protocol) -> i32| -> ArrayRef { Arc::new(protocols().map(|p| p.map(pick)).collect::<Int32Array>()) };
    let features = lists(protocols().map(|p| p.and_then(|p| p.writer_features.as_deref())))?;
    struct_column(
        protocols().map(|p| p.is_some()).collect(),
        vec![
            ("minReaderVersion", version(|p| p.min_reader_version)),
            ("minWriterVersion", version(|p| p.min_writer_version)),
            ("writerFeatures", Arc::new(features)),
        ],
    )
}

pub fn decode(dir: &TableDir, version: u64, bytes: Bytes) -> Result<Checkpoint, String> {
    let builder = ParquetRecordBatchReaderBuilder::try_new(bytes.clone()).map_err(|e| e.to_string())?;
    let is_verified = checksum::verify(&bytes, builder.metadata().file_metadata(), version)?;
    let reader = builder.build().map_err(|e| e.to_string())?;
    let is_ours = match reader.schema().field_with_name("add").map(|add| add.data_type()) {
        Ok(DataType::Struct(fields)) => fields.iter().map(|field| field.name().as_str()).eq(ADD_FIELDS),
        _ => false,
    };
    let mut size = 0;
    let mut snapshot = TableSnapshot::empty(dir);
    for batch in reader {
        let batch = batch.map_err(|e| e.to_string())?;
        size += batch.num_rows() as u64;
        let action = |name: &str| batch.column_by_name(name).and_then(|column| column.as_struct_opt());
        let (protocol, meta_data, txn) = (action("protocol"), action("metaData"), action("txn"));
        let (add, remove) = (action("add"), action("remove"));
        for row in 0..batch.num_rows() {
            let at = |column: Option<&StructArray>| {
                column.filter(|column| column.is_valid(row)).map(|column| ActionCells { column: column.clone(), row })
            };
            snapshot.apply_line(ActionLine {
                commit_info: None,
                protocol: at(protocol).map(ActionCells::protocol).transpose()?,
                meta_data: at(meta_data).map(ActionCells::meta_data).transpose()?,
                txn: at(txn).map(ActionCells::txn).transpose()?,
                add: at(add).map(ActionCells::add).transpose()?,
                remove: at(remove).map(ActionCells::remove).transpose()?,
            })?;
        }
    }
    if snapshot.protocol.is_none() || snapshot.meta_data.is_none() {
        return Err("lacks protocol or metaData".into());
    }
    snapshot.finish_checkpoint_load(version);
    snapshot.rebuild_blocks()?;
    Ok(Checkpoint { snapshot, is_ours, is_verified, size })
}

/// The fields of one action in one row.
struct ActionCells {
    column: StructArray,
    row: usize,
}

impl ActionCells {
    fn cell(&self, name: &str) -> Option<&ArrayRef> {
        self.column.column_by_name(name).filter(|array| array.is_valid(self.row))
    }

    fn text(&self, name: &str) -> Option<String> {
        self.cell(name)?.as_string_opt::<i32>().map(|array| array.value(self.row).to_owned())
    }

    fn long(&self, name: &str) -> Option<i64> {
        self.cell(name)?.as_primitive_opt::<Int64Type>().map(|array| array.value(self.row))
    }

    fn int(&self, name: &str) -> Option<i32> {
        self.cell(name)?.as_primitive_opt::<Int32Type>().map(|array| array.value(self.row))
    }

    fn boolean(&self, name: &str) -> Option<bool> {
        self.cell(name)?.as_boolean_opt().map(|array| array.value(self.row))
    }

    fn nested(&self, name: &str) -> Option<Self> {
        Some(Self { column: self.cell(name)?.as_struct_opt()?.clone(), row: self.row })
    }

    fn map(&self, name: &str) -> Option<BTreeMap<String, Option<String>>> {
        let entries = self.cell(name)?.as_map_opt()?.value(self.row);
        let keys = entries.columns().first()?.as_string_opt::<i32>()?;
        let values = entries.columns().get(1)?.as_string_opt::<i32>()?;
        let value = |i| values.is_valid(i).then(|| values.value(i).to_owned());
        Some((0..entries.len()).map(|i| (keys.value(i).to_owned(), value(i))).collect_tree())
    }

    fn plain_map(&self, name: &str) -> BTreeMap<String, String> {
        self.map(name).into_iter().flatten().filter_map(|(key, value)| Some((key, value?))).collect_tree()
    }

    fn texts(&self, name: &str) -> Option<Vec<String>> {
        let list = self.cell(name)?.as_list_opt::<i32>()?.value(self.row);
        Some(list.as_string_opt::<i32>()?.iter().flatten().map(str::to_owned).collect())
    }

    fn protocol(self) -> Result<Protocol, String> {
        let required = |name| self.int(name).ok_or_else(|| format!("protocol without {name}"));
        Ok(Protocol {
            min_reader_version: required("minReaderVersion")?,
            min_writer_version: required("minWriterVersion")?,
            writer_features: self.texts("writerFeatures"),
        })
    }

    fn meta_data(self) -> Result<MetaData, String> {
        let missing = |name: &str| format!("metaData without {name}");
        let format = self.nested("format");
        Ok(MetaData {
            id: self.text("id").ok_or_else(|| missing("id"))?,
            format: Format {
                provider: format.as_ref().and_then(|f| f.text("provider")).ok_or_else(|| missing("format"))?,
                options: format.map(|f| f.plain_map("options")).unwrap_or_default(),
            },
            schema_string: self.text("schemaString").ok_or_else(|| missing("schemaString"))?,
            partition_columns: self.texts("partitionColumns").ok_or_else(|| missing("partitionColumns"))?,
            configuration: self.plain_map("configuration"),
            created_time: self.long("createdTime"),
        })
    }

    fn txn(self) -> Result<Txn, String> {
        Ok(Txn {
            app_id: self.text("appId").ok_or("txn without appId")?,
            version: self.long("version").ok_or("txn without version")?,
            last_updated: self.long("lastUpdated"),
        })
    }

    fn add(self) -> Result<Add, String> {
        Ok(Add {
            path: self.text("path").ok_or("add without path")?,
            partition_values: self.map("partitionValues").unwrap_or_default(),
            size: self.long("size").ok_or("add without size")?,
            modification_time: self.long("modificationTime").unwrap_or(0),
            data_change: self.boolean("dataChange").unwrap_or(false),
            stats: self.text("stats"),
            tags: self.map("tags"),
        })
    }

    fn remove(self) -> Result<Remove, String> {
        Ok(Remove {
            path: self.text("path").ok_or("remove without path")?,
            deletion_timestamp: self.long("deletionTimestamp"),
            data_change: self.boolean("dataChange").unwrap_or(false),
            extended_file_metadata: self.boolean("extendedFileMetadata"),
            partition_values: self.map("partitionValues"),
            size: self.long("size"),
        })
    }
}
