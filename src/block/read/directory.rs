//! The directory of a row group of samples or histograms: the scalar columns that map series to rows, decoded.
//!
//! *Terms:*
//! - *hours file*: the file of a rollup that holds the hourly summaries.
//! - `scale` and `mul`: a row of decimals stores integers, and each value is `integer × mul ÷ 10^scale`.
//! - `forms`: for each field of a summary (such as min, max or sum), whether the row stores it as decimals, as doubles
//!   or not at all.
//!
//! *Invariants:* a series has at most one row; all columns have one entry per row.
//!
//! *Not here:* the list columns, which hold the values (`reader`).

use arrow_array::cast::AsArray;
use arrow_array::types::{Int8Type, Int32Type, Int64Type, TimestampMillisecondType};
use arrow_array::{Array, ArrayRef, RecordBatch};

use super::pieces::Piece;
use crate::model::TimeRange;
use crate::model::decimal::Decimal;

/// The columns of a samples file that form its directory.
pub(crate) const SAMPLE_COLUMNS: [&str; 6] = ["series_id", "min_ts", "max_ts", "timeline_id", "scale", "mul"];

/// The columns of a histograms file that form its directory.
pub(crate) const HISTOGRAM_COLUMNS: [&str; 4] = ["series_id", "min_ts", "max_ts", "timeline_id"];

/// The columns of an hours file that form its directory.
pub(crate) const HOUR_DIRECTORY_COLUMNS: [&str; 7] =
    ["series_id", "min_ts", "max_ts", "timeline_id", "scale", "mul", "forms"];

/// The scalar columns of a row group.
#[derive(Debug, Default)]
pub(crate) struct RowDirectory {
    /// Each series id with its row, ascending. The rows do not ascend where they are ordered by stripe.
    series: Vec<(u32, u32)>,
    timeline: Vec<u32>,
    min_ts: Vec<i64>,
    max_ts: Vec<i64>,
    /// Decimal parameters of each row; `None` if the row holds doubles. Empty for histograms.
    decimal: Vec<Option<Decimal>>,
    /// How each row stores its summary fields (`hours::Form`); empty except in an hours file.
    forms: Vec<u32>,
}

/// A row that matches a selection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowHit {
    /// Row within the row group.
    pub(crate) row: u32,
    /// Index of the row's series among the selected series.
    pub(crate) series_index: usize,
    pub(crate) timeline: u32,
    /// How the row stores its summary fields (`hours::Form`); 0 except in an hours file.
    pub(crate) forms: u32,
    /// First and last timestamp of the row.
    pub(crate) span: TimeRange,
    pub(crate) decimal: Option<Decimal>,
}

impl RowDirectory {
    /// Validates and appends the rows of a batch.
    pub(crate) fn extend(&mut self, batch: &RecordBatch) -> Result<(), String> {
        let from = self.series.len();
        let ids = |name: &str| {
            let values = non_null_column(batch, name)?
                .as_primitive_opt::<Int32Type>()
                .ok_or_else(|| invalid_column(name))?
                .values();
            values.iter().map(|n| u32::try_from(*n).map_err(|_| invalid_column(name))).collect::<Result<Vec<_>, _>>()
        };
        let times = |name: &str| {
            let values = non_null_column(batch, name)?.as_primitive_opt::<TimestampMillisecondType>();
            Ok::<_, String>(values.ok_or_else(|| invalid_column(name))?.values().to_vec())
        };
        self.series.extend(ids("series_id")?.into_iter().zip(from as u32..));
        self.timeline.extend(ids("timeline_id")?);
        if batch.column_by_name("forms").is_some() {
            self.forms.extend(ids("forms")?);
        }
        self.min_ts.extend(times("min_ts")?);
        self.max_ts.extend(times("max_ts")?);
        let ascends = |series: &[(u32, u32)]| series.is_sorted_by(|a, b| a.0 < b.0);
        if !ascends(&self.series[from.saturating_sub(1)..]) {
            // Each stripe is sorted already, which the stable sort exploits.
            self.series.sort();
            // Histograms, which have no scale, are never striped.
            if !ascends(&self.series) || batch.column_by_name("scale").is_none() {
                return Err("series_id repeats or is out of order".into());
            }
        }
        let Some(scale) = batch.column_by_name("scale") else { return Ok(()) };
        let scale = scale.as_primitive_opt::<Int8Type>().ok_or_else(|| invalid_column("scale"))?;
        let mul = column(batch, "mul")?.as_primitive_opt::<Int64Type>().ok_or_else(|| invalid_column("mul"))?;
        for i in 0..scale.len() {
            self.decimal.push(match (scale.is_valid(i), mul.is_valid(i)) {
                (false, false) => None,
                (true, true) => {
                    let found = Decimal::from_stored(scale.value(i).into(), mul.value(i));
                    Some(found.ok_or_else(|| format!("invalid scale {} or mul {}", scale.value(i), mul.value(i)))?)
                }
                _ => return Err("only one of scale and mul is null".into()),
            });
        }
        Ok(())
    }

    /// Returns the rows that may have a sample in `range`, for the ascending series ids in `wanted`, in that order.
    pub(crate) fn hits(&self, wanted: &[u32], range: TimeRange) -> Vec<RowHit> {
        let mut hits = Vec::new();
        let (Some((first, _)), Some((last, _))) = (self.series.first(), self.series.last()) else { return hits };
        let from = wanted.partition_point(|id| id < first);
        let mut position = 0;
        for (at, id) in wanted.iter().enumerate().skip(from).take_while(|(_, id)| *id <= last) {
            position += self.series[position..].partition_point(|(series, _)| series < id);
            let row = self.series[position].1 as usize;
            let span = TimeRange::new(self.min_ts[row], self.max_ts[row]);
            if self.series[position].0 == *id && range.overlaps(&span) {
                let decimal = self.decimal.get(row).copied().flatten();
                let (timeline, forms) = (self.timeline[row], self.forms.get(row).copied().unwrap_or(0));
                hits.push(RowHit { row: row as u32, series_index: at, timeline, forms, span, decimal });
            }
        }
        hits
    }
}

impl Piece for RowDirectory {
    fn heap_bytes(&self) -> usize {
        4 * (self.timeline.capacity() + self.forms.capacity())
            + 8 * (self.series.capacity() + self.min_ts.capacity() + self.max_ts.capacity())
            + size_of::<Option<Decimal>>() * self.decimal.capacity()
    }
}

fn column<'a>(batch: &'a RecordBatch, name: &str) -> Result<&'a ArrayRef, String> {
    batch.column_by_name(name).ok_or_else(|| format!("no column {name}"))
}

fn non_null_column<'a>(batch: &'a RecordBatch, name: &str) -> Result<&'a ArrayRef, String> {
    column(batch, name).and_then(|c| if c.null_count() > 0 { Err(invalid_column(name)) } else { Ok(c) })
}

fn invalid_column(name: &str) -> String {
    format!("column {name} has the wrong type, nulls or negative numbers")
}
