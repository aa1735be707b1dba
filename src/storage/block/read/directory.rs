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

use super::pieces::Piece;
use crate::block::parquet::columns::{Column, ColumnReader, Integers};
use crate::block::schema::FileKind;
use metrolith_model::TimeRange;
use metrolith_model::decimal::Decimal;

/// The scalar columns of a row group.
#[derive(Debug)]
pub(crate) struct RowDirectory {
    /// Each series id with its row, ascending. The rows do not ascend where they are ordered by stripe.
    series: Vec<(u32, u32)>,
    timeline: Vec<u32>,
    min_ts: Column<Integers>,
    max_ts: Column<Integers>,
    /// These two are null where a row holds doubles, and empty for histograms.
    scale: Column<Integers>,
    mul: Column<Integers>,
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
    /// Decodes and validates the directory of a file of this `kind`.
    pub(super) fn decode(reader: &ColumnReader<'_>, kind: FileKind) -> Result<Self, String> {
        let ids = |name: &str| {
            let column = reader.required::<Integers>(name)?;
            match u32::try_from(column.values.iter().fold(0, |bits, n| bits | n)) {
                Ok(_) => Ok(Vec::from_iter(reader.rows.clone().map(|row| column.at(row) as u32))),
                Err(_) => Err(format!("column {name} has numbers that are negative or too large")),
            }
        };
        let mut series = Vec::from_iter(ids("series_id")?.into_iter().zip(0..));
        // Histograms are never striped.
        if kind != FileKind::Histograms {
            // Each stripe is sorted already, which the stable sort exploits.
            series.sort_by_key(|(id, _)| *id);
        }
        if !series.is_sorted_by(|a, b| a.0 < b.0) {
            return Err("series_id repeats or is out of order".into());
        }
        let directory = Self {
            series,
            timeline: ids("timeline_id")?,
            min_ts: reader.required("min_ts")?,
            max_ts: reader.required("max_ts")?,
            scale: reader.optional("scale")?.unwrap_or_default(),
            mul: reader.optional("mul")?.unwrap_or_default(),
            forms: if kind == FileKind::Hours { ids("forms")? } else { Vec::new() },
        };
        for row in reader.rows.clone().filter(|row| directory.decimal(*row).is_none()) {
            match (directory.scale.get(row), directory.mul.get(row)) {
                (None, None) => {}
                (Some(scale), Some(mul)) => return Err(format!("invalid scale {scale} or mul {mul}")),
                _ => return Err("only one of scale and mul is null".into()),
            }
        }
        Ok(directory)
    }

    #[inline]
    fn decimal(&self, row: u32) -> Option<Decimal> {
        Decimal::from_stored(i8::try_from(self.scale.get(row)?).ok()?.into(), self.mul.get(row)?)
    }

    /// Returns the rows that may have a sample in `range`, for the ascending series ids in `wanted`, in that order.
    pub(crate) fn hits(&self, wanted: &[u32], range: TimeRange) -> Vec<RowHit> {
        let mut hits = Vec::new();
        let (Some((first, _)), Some((last, _))) = (self.series.first(), self.series.last()) else { return hits };
        let from = wanted.partition_point(|id| id < first);
        let mut position = 0;
        for (at, id) in wanted.iter().enumerate().skip(from).take_while(|(_, id)| *id <= last) {
            // Ids are distinct, and mostly consecutive.
            let furthest = (position + id.saturating_sub(self.series[position].0) as usize).min(self.series.len() - 1);
            position = match self.series[furthest].0 == *id {
                true => furthest,
                false => position + self.series[position..furthest].partition_point(|(series, _)| series < id),
            };
            let (found, row) = self.series[position];
            let span = TimeRange::new(self.min_ts.at(row), self.max_ts.at(row));
            if found == *id && range.overlaps(&span) {
                let (timeline, forms) =
                    (self.timeline[row as usize], self.forms.get(row as usize).copied().unwrap_or(0));
                hits.push(RowHit { row, series_index: at, timeline, forms, span, decimal: self.decimal(row) });
            }
        }
        hits
    }
}

impl Piece for RowDirectory {
    fn heap_bytes(&self) -> usize {
        4 * (self.timeline.capacity() + self.forms.capacity())
            + 8 * self.series.capacity()
            + [&self.min_ts, &self.max_ts, &self.scale, &self.mul].map(Column::heap_bytes).iter().sum::<usize>()
    }
}
