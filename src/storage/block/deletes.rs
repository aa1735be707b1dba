//! The Parquet file that describes a delete request. It tells SQL readers which samples are deleted but still stored.
//!
//! Nodes never read the file: the catalog holds the same information.

use std::sync::Arc;

use arrow_array::{ArrayRef, Int64Array, RecordBatch, StringArray, TimestampMillisecondArray};
use bytes::Bytes;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;

use super::schema::deletes_schema;
use super::write::encoding;
use super::{Error, Result};
use metrolith_model::{BlockName, TimeRange};

/// 0001-01-01, the earliest time that all SQL engines represent. The write path accepts no earlier sample.
const EARLIEST_MS: i64 = -62_135_596_800_000;

/// Encodes the file, with one row per selector. `version` is the table version that commits the delete.
pub fn encode(version: u64, selectors: &[String], range: TimeRange) -> Result<Bytes> {
    let (name, rows) = (BlockName::of_delete(version), selectors.len());
    let times = |t: i64| TimestampMillisecondArray::from(vec![t.max(EARLIEST_MS); rows]).with_timezone("UTC");
    let columns: Vec<ArrayRef> = vec![
        Arc::new(StringArray::from(vec![&*name.0; rows])),
        Arc::new(Int64Array::from(vec![version as i64; rows])),
        Arc::new(StringArray::from_iter_values(selectors)),
        Arc::new(times(range.start)),
        Arc::new(times(range.end)),
    ];
    let write = || -> std::result::Result<Vec<u8>, ParquetError> {
        let schema = Arc::new(deletes_schema());
        let mut file = encoding::new_arrow_file(Vec::new(), &schema, WriterProperties::default())?;
        file.write(&RecordBatch::try_new(schema, columns)?)?;
        file.into_inner()
    };
    write().map(Bytes::from).map_err(|source| Error::Encode { block: name.to_string(), source })
}
