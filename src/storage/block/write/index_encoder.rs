//! Collects the series of a block that is being written, and encodes its series and postings files at the end.
//!
//! The series file has a column for each promoted label that occurs, so it cannot begin before the last series.
//!
//! *Invariants:* all but the last [`GROUP_ROWS`] series are held compressed, in some tens of bytes each.
//!
//! *Not here:* the columns (`series`, `postings_writer`), creating and closing files (`writer`).

use std::io::Write;
use std::sync::Arc;

use arrow_array::RecordBatch;
use arrow_schema::Schema;
use hashbrown::HashSet;
use parquet::arrow::ArrowWriter;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;

use super::options::WriterOptions;
use super::postings_writer::{PostingsLimits, PostingsWriter};
use crate::block::FileBounds;
use crate::block::schema::{FileKind, TENANT_KEY, file_schema};
use crate::block::series::{self, SeriesFileRow};
use metrolith_model::{Labels, ShardKey, TimeRange};

/// Rows per row group of a series file of version 2. A block with a single group needs no postings.
pub(in crate::block) const GROUP_ROWS: usize = 1024;

/// Rows per record batch and per row group in version 1.
const V1_BATCH_ROWS: usize = 8192;
const V1_GROUP_ROWS: usize = 1 << 18;

#[derive(Default)]
pub(crate) struct IndexEncoder {
    /// [`GROUP_ROWS`] rows each.
    packed: Vec<Box<[u8]>>,
    /// The rows after those. Empty only before the first series.
    recent: Vec<SeriesFileRow>,
    label_names: HashSet<Box<str>>,
    bounds: FileBounds,
}

impl IndexEncoder {
    /// Adds the next series in block order.
    pub(crate) fn push(&mut self, row: SeriesFileRow, key: ShardKey) -> Result<()> {
        if self.recent.is_empty() {
            (self.bounds.min_ts, self.bounds.max_ts) = (row.min_ts, row.max_ts);
        } else if self.recent.len() == GROUP_ROWS {
            self.packed.push(pack(&self.recent)?);
            self.recent.clear();
        }
        for (name, _) in row.labels.iter() {
            if !self.label_names.contains(name) {
                self.label_names.insert(name.into());
            }
        }
        let (bounds, hash, metric) = (&mut self.bounds, row.hash as i64, row.labels.metric());
        (bounds.min_ts, bounds.max_ts) = (bounds.min_ts.min(row.min_ts), bounds.max_ts.max(row.max_ts));
        bounds.series_hash = Some(bounds.series_hash.map_or((hash, hash), |(lo, hi)| (lo.min(hash), hi.max(hash))));
        bounds.shard_keys = Some(bounds.shard_keys.map_or((key, key), |(lo, hi)| (lo.min(key), hi.max(key))));
        metric.clone_into(&mut bounds.metric.get_or_insert_with(|| (metric.to_owned(), String::new())).1);
        self.recent.push(row);
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.packed.len() * GROUP_ROWS + self.recent.len()
    }

    pub(crate) fn last(&self) -> Option<&Labels> {
        self.recent.last().map(|row| &row.labels)
    }

    /// The bounds of the series file. Its timestamps are those of the block, or 0 without series.
    pub(crate) fn bounds(&self) -> FileBounds {
        self.bounds.clone()
    }

    fn used_promoted(&self, options: &WriterOptions) -> Vec<Arc<str>> {
        options.promoted.iter().filter(|name| self.label_names.contains(&name[..])).cloned().collect()
    }

    /// Unused promoted labels get no column, since a missing column reads as null. Neither do hashes, if a reader can
    /// compute them from the tenant's name.
    pub(crate) fn series_schema(&self, options: &WriterOptions) -> Schema {
        let fields = file_schema(FileKind::Series, &self.used_promoted(options)).fields;
        let is_stored = |name: &str| options.tenant.is_none() || name != "series_hash";
        Schema::new(fields.iter().filter(|f| is_stored(f.name())).cloned().collect::<Vec<_>>())
    }

    /// Writes all row groups of the series file: small ones if `is_indexed`, else those of version 1.
    pub(crate) fn write_series<W: Write + Send>(
        &self,
        file: &mut ArrowWriter<W>,
        options: &WriterOptions,
        is_indexed: bool,
    ) -> Result<()> {
        let (schema, names) = (Arc::new(self.series_schema(options)), self.used_promoted(options));
        let promoted = names.iter().enumerate().map(|(i, name)| (&**name, i)).collect();
        if let Some(tenant) = &options.tenant {
            file.append_key_value_metadata(KeyValue::new(TENANT_KEY.to_owned(), tenant.to_string()));
        }
        let (batch_rows, group_rows) =
            if is_indexed { (GROUP_ROWS, GROUP_ROWS) } else { (V1_BATCH_ROWS, V1_GROUP_ROWS) };
        let (mut batch, mut written) = (Vec::<SeriesFileRow>::new(), 0usize);
        for rows in self.groups() {
            batch.extend(rows?);
            if batch.len() == batch_rows || written + batch.len() == self.len() {
                let columns = series::columns(&batch, written, &options.block.0, options.tenant.is_none(), &promoted);
                file.write(&RecordBatch::try_new(Arc::clone(&schema), columns)?)?;
                written += batch.len();
                batch.clear();
                if written.is_multiple_of(group_rows) {
                    file.flush()?;
                }
            }
        }
        file.flush()
    }

    pub(crate) fn needs_postings(&self) -> bool {
        self.len() > GROUP_ROWS
    }

    /// Writes all row groups of the postings file, and returns its number of rows.
    pub(crate) fn write_postings<W: Write + Send>(
        &self,
        file: &mut ArrowWriter<W>,
        options: &WriterOptions,
    ) -> Result<u64> {
        let mut postings = PostingsWriter::new(file, &options.block.0, PostingsLimits::DEFAULT, options.is_schema_5);
        for rows in self.groups() {
            rows?.iter().try_for_each(|row| postings.push(&row.labels, TimeRange::new(row.min_ts, row.max_ts)))?;
        }
        postings.finish()
    }

    fn groups(&self) -> impl Iterator<Item = Result<Vec<SeriesFileRow>>> {
        self.packed.iter().map(|packed| unpack(packed)).chain([Ok(self.recent.clone())])
    }
}

fn pack(rows: &[SeriesFileRow]) -> Result<Box<[u8]>> {
    let mut bytes: Vec<u8> = Vec::new();
    for row in rows {
        let text = row.labels.canonical();
        for number in [row.hash, row.min_ts as u64, row.max_ts as u64, text.len() as u64] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(text.as_bytes());
    }
    Ok(zstd::bulk::compress(&bytes, 1)?.as_slice().into())
}

fn unpack(packed: &[u8]) -> Result<Vec<SeriesFileRow>> {
    let bytes = zstd::stream::decode_all(packed)?;
    let mut rest = bytes.as_slice();
    let rows: Option<Vec<SeriesFileRow>> = (0..GROUP_ROWS).map(|_| take_row(&mut rest)).collect();
    rows.ok_or_else(|| ParquetError::General("BUG: packed series do not unpack".into()))
}

fn take_row(rest: &mut &[u8]) -> Option<SeriesFileRow> {
    let mut number = || Some(u64::from_le_bytes(*rest.split_off(..8)?.first_chunk::<8>()?));
    let (hash, min_ts, max_ts, len) = (number()?, number()? as i64, number()? as i64, number()? as usize);
    let labels = Labels::from_canonical(std::str::from_utf8(rest.split_off(..len)?).ok()?)?;
    Some(SeriesFileRow { labels, hash, min_ts, max_ts })
}
