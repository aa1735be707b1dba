//! The exemplars file: one row per exemplar.
//!
//! *Invariants:* rows are in the order of `series_id`.
//!
//! *Not here:* reading (`reader`).

use std::sync::Arc;

use arrow_array::{ArrayRef, Float64Array, Int32Array, RecordBatch, StringArray, TimestampMillisecondArray};
use parquet::errors::Result;

use super::encoding::ArrowFile;
use super::schema::{FileKind, file_schema};
use super::series;
use crate::model::Exemplar;

/// Writes exemplars, each with the id of its series, as one row group.
pub(super) fn write(file: &mut ArrowFile, block: &str, rows: &[(u32, Exemplar)]) -> Result<()> {
    let times = TimestampMillisecondArray::from_iter_values(rows.iter().map(|(_, e)| e.t)).with_timezone("UTC");
    let columns: Vec<ArrayRef> = vec![
        Arc::new(StringArray::from_iter_values(rows.iter().map(|_| block))),
        Arc::new(Int32Array::from_iter_values(rows.iter().map(|(id, _)| *id as i32))),
        Arc::new(times),
        Arc::new(Float64Array::from_iter_values(rows.iter().map(|(_, e)| e.value))),
        series::label_map(rows.iter().map(|(_, e)| e.labels.iter())),
    ];
    file.write(&RecordBatch::try_new(Arc::new(file_schema(FileKind::Exemplars, &[])), columns)?)?;
    file.flush()
}
