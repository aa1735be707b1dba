//! The exemplars file: one row per exemplar.
//!
//! *Invariants:* rows are in the order of `series_id`.
//!
//! *Not here:* selecting series (`selector`).

use std::collections::VecDeque;
use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int32Type, TimestampMillisecondType};
use arrow_array::{ArrayRef, Float64Array, Int32Array, RecordBatch, StringArray, TimestampMillisecondArray};

use super::read::fetch::{OpenFile, Pages, RowSet};
use super::schema::{FileKind, file_schema};
use super::write::encoding::ArrowFile;
use super::{OpenBlock, Result, SeriesRow, series};
use metrolith_model::{Exemplar, Labels, LabelsBuilder, TimeRange};

/// Writes exemplars, each with the id of its series, as one row group.
pub(super) fn write(file: &mut ArrowFile, block: &str, rows: &[(u32, Exemplar)]) -> parquet::errors::Result<()> {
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

/// Returns those of `series` that have exemplars in `range`, with these.
pub(super) async fn read(
    file: &OpenFile,
    series: Vec<SeriesRow>,
    range: TimeRange,
) -> Result<Vec<(Labels, Vec<Exemplar>)>> {
    let ids = SeriesRow::ids(&series);
    let position = |id: u32, t: i64| ids.binary_search(&id).ok().filter(|at| is_visible(&series[*at], range, t));
    let mut found: Vec<Vec<Exemplar>> = vec![Vec::new(); ids.len()];
    for (at, exemplar) in read_groups(file, &file.groups_with(&ids, range), position).await? {
        found[at].push(exemplar);
    }
    Ok(series.into_iter().map(|series| series.labels).zip(found).filter(|(_, found)| !found.is_empty()).collect())
}

/// Reads the exemplars of one block in block order, a row group at a time.
#[derive(Default)]
pub struct ExemplarScan {
    next_group: usize,
    rows: VecDeque<(u32, Exemplar)>,
}

impl ExemplarScan {
    /// Returns the exemplars in `range` of a series, which must come after those of earlier calls.
    #[metrolith_macros::boxed]
    pub async fn take(&mut self, block: &OpenBlock, series: &SeriesRow, range: TimeRange) -> Result<Vec<Exemplar>> {
        let mut found = Vec::new();
        let Some(file) = &block.exemplars else { return Ok(found) };
        loop {
            let passed = self.rows.partition_point(|(id, _)| *id <= series.id);
            for (id, exemplar) in self.rows.drain(..passed) {
                if id == series.id && is_visible(series, range, exemplar.t) {
                    found.push(exemplar);
                }
            }
            // A scan may begin in the middle of the block.
            let is_passed = |group: usize| file.outline(group).ends_before(series.id);
            while self.next_group < file.groups() && self.rows.is_empty() && is_passed(self.next_group) {
                self.next_group += 1;
            }
            if !self.rows.is_empty() || self.next_group == file.groups() {
                return Ok(found);
            }
            self.rows = Box::pin(read_groups(file, &[self.next_group], |id, _| Some(id))).await?.into();
            self.next_group += 1;
        }
    }
}

fn is_visible(series: &SeriesRow, range: TimeRange, t: i64) -> bool {
    range.contains(t) && !series.hidden.as_ref().is_some_and(|hidden| hidden.contains(t))
}

/// Returns the exemplars in `groups` for whose series id and timestamp `key` returns one, each with its key.
async fn read_groups<K>(
    file: &OpenFile,
    groups: &[usize],
    key: impl Fn(u32, i64) -> Option<K>,
) -> Result<Vec<(K, Exemplar)>> {
    let (file, bytes) = file.load_with(groups, Pages::All).await?;
    let (mut found, columns) = (Vec::new(), ["series_id", "exemplar_ts", "exemplar_value", "labels"]);
    for group in groups {
        file.decode(&bytes, *group, &columns, &RowSet::All, |batch| {
            let column = |name: &str| batch.column_by_name(name).ok_or_else(|| format!("no column {name}"));
            let ids = column("series_id")?.as_primitive_opt::<Int32Type>().ok_or("series_id")?;
            let times = column("exemplar_ts")?.as_primitive_opt::<TimestampMillisecondType>().ok_or("exemplar_ts")?;
            let values = column("exemplar_value")?.as_primitive_opt::<Float64Type>().ok_or("exemplar_value")?;
            let labels = column("labels")?.as_map_opt().ok_or("labels")?;
            for i in 0..ids.len() {
                let Some(key) = key(ids.value(i) as u32, times.value(i)) else { continue };
                let mut builder = LabelsBuilder::new();
                series::read_map(labels, i, |name, value| {
                    builder.set(name, value);
                })?;
                found.push((key, Exemplar { labels: builder.build(), value: values.value(i), t: times.value(i) }));
            }
            Ok(())
        })?;
    }
    Ok(found)
}
