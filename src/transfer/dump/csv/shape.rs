//! Detects the separator and the header of a CSV file from its first rows, and checks the number of fields in a row.
//!
//! *Invariants:* the separator is the one with which most rows fit the format. A tie is an error.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::format::{Column, CsvFormat};
use super::numbers::looks_numeric;
use super::rows::{Fields, Row, SEPARATORS};
use metrolith_model::cold::ColdSort;

pub(super) struct Shape {
    pub separator: u8,
    /// The line of the header.
    pub header: Option<u64>,
    /// The position of the last column that the format describes or the header names.
    width: usize,
    /// The number of fields in the header, including empty ones at its end.
    header_fields: usize,
}

impl Shape {
    /// Returns `None` if the separator is ambiguous. Removes a first row such as `sep=;`, Excel's way to declare it.
    pub(super) fn detect(format: &CsvFormat, rows: &mut Vec<Row>) -> Option<Self> {
        if let Some(&[separator]) = rows.first().and_then(|row| row.text.strip_prefix(b"sep=")) {
            rows.remove(0);
            return Some(Self::new(format, rows, separator));
        }
        let mut candidates = Vec::new();
        for separator in SEPARATORS {
            let split = || rows.iter().filter_map(|row| row.fields(separator).ok());
            // A tab after another separator is padding.
            let is_padded = |fields: &Fields| separator == b'\t' && matches!(fields[0].last(), Some(b',' | b';'));
            let separated = split().filter(|fields| fields.len() > 1 && !is_padded(fields)).count();
            if separated > 0 {
                let shape = Self::new(format, rows, separator);
                let data = split().filter(|fields| is_data(format, fields)).count();
                let fitting = data + usize::from(data > 0 && shape.header.is_some());
                candidates.push((fitting, separated, shape));
            }
        }
        // If no row fits, the most common separator gives the most useful errors.
        candidates.cold_sort_by_key(|(fitting, separated, _)| Reverse((*fitting, *separated)));
        match &candidates[..] {
            [] => Some(Self::new(format, rows, b',')),
            [(best @ 1.., ..), (second, ..), ..] if best == second => None,
            _ => Some(candidates.swap_remove(0).2),
        }
    }

    /// Titles and units may surround the header, so it is the row above the data that names the most columns.
    fn new(format: &CsvFormat, rows: &[Row], separator: u8) -> Self {
        let split = rows.iter().filter_map(|row| Some((row.line, row.fields(separator).ok()?)));
        let header = split
            .filter(|(_, fields)| fields.len() >= format.width())
            .take_while(|(_, fields)| is_text(format, fields))
            .min_by_key(|(_, fields)| Reverse(fields.iter().filter(|field| !field.is_empty()).count()));
        let width = header.as_ref().map_or(0, |(_, fields)| used_width(fields)).max(format.width());
        let header_fields = header.as_ref().map_or(0, |(_, fields)| fields.len());
        Self { separator, header: header.map(|(line, _)| line), width, header_fields }
    }

    /// Fails if a row lacks a described column, or has a field beyond the known ones. Empty fields at the end pass,
    /// unless a decimal comma may have pushed them there.
    pub(super) fn check(&self, format: &CsvFormat, fields: &Fields) -> Result<(), String> {
        let (width, found) = (self.width, fields.len());
        if found < format.width() {
            return Err(format!("column {} is missing", found + 1));
        }
        let is_shifted =
            found > width.max(self.header_fields) && self.separator == b',' && may_split_number(format, fields);
        if used_width(fields) <= width && !is_shifted {
            return Ok(());
        }
        Err(format!(
            "expected {width} fields, found {found}: put a number or text that contains {:?} in double quotes; if it is \
             an unwanted column, name it in a header or add {found}:skip to the format",
            char::from(self.separator)
        ))
    }
}

/// The described columns that are not empty in a row, with their positions and contents.
pub(super) fn cells<'f, 'a>(
    format: &'f CsvFormat,
    fields: &'a [Cow<'a, [u8]>],
) -> impl Iterator<Item = (usize, &'f Column, &'a [u8])> {
    format.columns.iter().filter_map(move |(position, column)| {
        let field: &[u8] = fields.get(position - 1)?;
        let cell = if matches!(column, Column::Label(_)) { field } else { field.trim_ascii() };
        (!cell.is_empty()).then_some((*position, column, cell))
    })
}

fn used_width(fields: &Fields) -> usize {
    fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1)
}

fn is_data(format: &CsvFormat, fields: &Fields) -> bool {
    fields.len() >= format.width()
        && cells(format, fields).all(|(_, column, cell)| match column {
            Column::Time(time) => time.parse(cell).is_ok(),
            Column::Metric(_) => looks_numeric(cell),
            Column::Label(_) | Column::Skip => true,
        })
}

/// Whether a row has no time or number in any column that needs one. This is stricter than VictoriaMetrics, which
/// silently treats a first row with any invalid value as a header.
fn is_text(format: &CsvFormat, fields: &Fields) -> bool {
    !cells(format, fields).any(|(_, column, cell)| {
        let starts_with_digit = cell.iter().find(|byte| byte.is_ascii_alphanumeric()).is_some_and(u8::is_ascii_digit);
        match column {
            Column::Time(time) => starts_with_digit || time.parse(cell).is_ok(),
            Column::Metric(_) => starts_with_digit || looks_numeric(cell),
            Column::Label(_) | Column::Skip => false,
        }
    })
}

/// Whether digits follow a value that has no decimal point.
fn may_split_number(format: &CsvFormat, fields: &Fields) -> bool {
    cells(format, fields).any(|(position, column, cell)| {
        let next = fields.get(position).and_then(|field| field.first());
        matches!(column, Column::Metric(_)) && !cell.contains(&b'.') && next.is_some_and(u8::is_ascii_digit)
    })
}
