//! CSV, with columns described as for VictoriaMetrics' `/api/v1/import/csv`.
//!
//! *Flow:* `rows` reads the first rows, from which `shape` detects the separator and the header, and `numbers` the
//! decimal mark. Then each row becomes one sample per metric column.
//!
//! *Invariants:* a row that has two readings is invalid. A field is ignored only if the format or the header accounts
//! for its column.
//!
//! *Not here:* calendar times (`layout`), line endings and encodings (`lines`).

mod format;
mod numbers;
mod rows;
mod shape;

pub use format::CsvFormat;

use super::lines::{Lines, TEXT_LIMIT, time_or_default};
use super::series::{Pairs, build_labels};
use super::sink::Sink;
use super::truncation::TruncationCheck;
use super::{Error, Options};
use format::{Column, TimeFormat};
use metrolith_formats::known::KnownSeries;
use metrolith_model::{Labels, METRIC_NAME};
use numbers::DecimalMarks;
use rows::{Fields, Row};
use shape::{Shape, cells};

/// The number of rows that are examined before the first one is decoded.
const PREVIEW_ROWS: usize = 1000;

pub(super) fn decode(format: &CsvFormat, mut lines: Lines, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let (mut preview, mut bytes) = (Vec::new(), 0);
    while preview.len() < PREVIEW_ROWS
        && bytes < TEXT_LIMIT.bytes
        && let Some(row) = Row::read(&mut lines, sink)?
    {
        bytes += row.text.len();
        preview.push(row);
    }
    let shape = Shape::detect(format, &mut preview).ok_or_else(|| {
        lines.error_at(1, "the separator is ambiguous; declare it in a first line such as `sep=;` or `sep=,`")
    })?;
    preview.retain(|row| Some(row.line) != shape.header);
    let mut parser = Parser::new(format, options, shape, &preview);
    preview.into_iter().for_each(|row| parser.decode(&row, sink));
    while let Some(row) = Row::read(&mut lines, sink)? {
        parser.decode(&row, sink);
    }
    Ok(())
}

struct Parser<'f> {
    format: &'f CsvFormat,
    options: &'f Options,
    shape: Shape,
    marks: DecimalMarks,
    truncation: TruncationCheck,
    known: KnownSeries,
    /// The key into `known`: position, length and contents of each label cell, then the metric name.
    key: Vec<u8>,
    values: Vec<(&'f str, f64)>,
    samples: Vec<(Labels, (i64, f64))>,
}

impl<'f> Parser<'f> {
    fn new(format: &'f CsvFormat, options: &'f Options, shape: Shape, preview: &[Row]) -> Self {
        let mut marks = DecimalMarks {
            has_comma: format.has_decimal_comma,
            has_point: format.has_decimal_point,
            has_semicolons: shape.separator == b';',
        };
        for fields in preview.iter().filter_map(|row| row.fields(shape.separator).ok()) {
            let values = cells(format, &fields).filter(|(_, column, _)| matches!(column, Column::Metric(_)));
            values.for_each(|(.., cell)| marks.learn(cell));
        }
        let known = options.known_series(&format!("CSV {:?}", format.columns));
        let (truncation, key, values, samples) = Default::default();
        Self { format, options, shape, marks, truncation, known, key, values, samples }
    }

    fn decode(&mut self, row: &Row, sink: &mut Sink) {
        let lines = || row.line..=row.line + memchr::memchr_iter(b'\n', &row.text).count() as u64;
        match self.parse(row) {
            Ok(()) => self.samples.iter().for_each(|(labels, sample)| sink.push(labels, [*sample])),
            Err(_) if self.shape.header.is_some_and(|header| row.line < header) => {
                sink.skip_all("line", lines(), "only one header may precede the data; remove this line");
            }
            Err(reason) => sink.skip_all("line", lines(), reason),
        }
    }

    /// Leaves the samples of `row` in `self.samples`.
    fn parse(&mut self, row: &Row) -> Result<(), String> {
        let (format, options, fields) = (self.format, self.options, row.fields(self.shape.separator)?);
        self.shape.check(format, &fields)?;
        self.key.clear();
        self.values.clear();
        self.samples.clear();
        let mut time = None;
        for (position, column, cell) in cells(format, &fields) {
            let in_column = |reason| format!("column {position}: {reason}");
            match column {
                Column::Time(format) => {
                    if position == fields.len() && !matches!(format, TimeFormat::Calendar(_)) {
                        self.truncation.check(cell, row.has_line_break)?;
                    }
                    time = Some(format.parse(cell).map_err(in_column)?);
                }
                Column::Metric(name) => self.values.push((name, self.marks.parse(cell).map_err(in_column)?)),
                Column::Label(_) => {
                    self.key.extend_from_slice(&position.to_le_bytes());
                    self.key.extend_from_slice(&cell.len().to_le_bytes());
                    self.key.extend_from_slice(cell);
                }
                Column::Skip => {}
            }
        }
        if time.is_none()
            && !self.values.is_empty()
            && let Some((position, _)) = format.columns.iter().find(|(_, column)| matches!(column, Column::Time(_)))
        {
            return Err(format!("column {position}: the sample has no timestamp"));
        }
        // No column has position 0, so this ends the labels.
        self.key.extend_from_slice(&0usize.to_le_bytes());
        let labels_end = self.key.len();
        for (metric, value) in &self.values {
            self.key.truncate(labels_end);
            self.key.extend_from_slice(metric.as_bytes());
            let labels = self.known.labels(&self.key, 0, || row_labels(format, &fields, metric, options))?;
            self.samples.push((labels.clone(), (time_or_default(time, options)?, *value)));
        }
        Ok(())
    }
}

fn row_labels(format: &CsvFormat, fields: &Fields, metric: &str, options: &Options) -> Result<Labels, String> {
    let mut pairs = Pairs::new();
    for (_, column, cell) in cells(format, fields) {
        if let Column::Label(name) = column {
            pairs.push((name.as_bytes().into(), cell.into()));
        }
    }
    if !pairs.iter().any(|(name, _)| **name == *METRIC_NAME.as_bytes()) {
        pairs.push((METRIC_NAME.as_bytes().into(), metric.as_bytes().into()));
    }
    build_labels(&pairs, &options.extra_labels)
}
