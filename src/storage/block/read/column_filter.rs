//! Finds the series of a selector in a block without postings, by decoding only the columns of its matchers.
//!
//! *Invariants:* each matcher decodes only the rows that passed the earlier ones. No labels are built.
//!
//! *Not here:* blocks with postings (`postings`).

use arrow_array::RecordBatch;
use arrow_array::cast::AsArray;

use super::fetch::{OpenFile, RowSet};
use super::id_runs::IdRuns;
use crate::block::Result;
use crate::block::schema::promoted_column;
use crate::block::series::read_map;
use metrolith_model::{METRIC_NAME, Matcher};

/// The series of a series `file` that match. There must be a matcher, and all must reject the empty value.
pub(super) async fn filter(file: &OpenFile, matchers: &[Matcher]) -> Result<IdRuns> {
    let mut tests: Vec<(&str, &Matcher)> = matchers.iter().map(|m| (column_of(file, &m.name), m)).collect();
    // A metric leaves one run of rows, and the map is the slowest column.
    tests.sort_by_key(|(column, _)| (*column != "metric", *column == "labels"));
    let columns: Vec<&str> = tests.iter().map(|(column, _)| *column).collect();
    let (mut found, mut first_id) = (Vec::<u32>::new(), 0u32);
    for group in 0..file.groups() {
        let (file, mut rows, mut byte_ranges) = (file.load(&[group]).await?, RowSet::All, Vec::new());
        file.ranges(group, &columns, &rows, &mut byte_ranges)?;
        let bytes = file.fetch(byte_ranges).await?;
        for &(column, matcher) in &tests {
            let mut passed = Vec::new();
            if rows.len(file.rows(group)) > 0 {
                file.decode(&bytes, group, &[column], &rows, |batch| test_rows(batch, matcher, &mut passed))?;
            }
            let positions = (0u32..).zip(passed).filter(|(_, passed)| *passed).map(|(at, _)| at);
            rows = RowSet::Some(match &rows {
                RowSet::All => positions.collect(),
                RowSet::Some(rows) => positions.map(|at| rows[at as usize]).collect(),
            });
        }
        if let RowSet::Some(rows) = rows {
            found.extend(rows.iter().map(|row| first_id + row));
        }
        first_id += file.rows(group) as u32;
    }
    Ok(IdRuns::of_ids(&found))
}

fn column_of<'a>(file: &'a OpenFile, label: &str) -> &'a str {
    let promoted = promoted_column(label);
    let other = if label == METRIC_NAME { "metric" } else { "labels" };
    file.column_names().find(|name| *name == promoted).unwrap_or(other)
}

/// Appends to `passed` whether each row of a batch with one column matches.
fn test_rows(batch: &RecordBatch, matcher: &Matcher, passed: &mut Vec<bool>) -> std::result::Result<(), String> {
    let invalid = || format!("the column of label {} is missing or has the wrong type", matcher.name);
    let column = batch.columns().first().ok_or_else(invalid)?;
    // Neighbours often have the same value.
    let (mut previous, mut is_match) = (String::new(), false);
    let mut test = |value: &str| {
        if value != previous {
            value.clone_into(&mut previous);
            is_match = matcher.matches(value);
        }
        is_match
    };
    if let Some(values) = column.as_string_opt::<i32>() {
        passed.extend(values.iter().map(|value| value.is_some_and(&mut test)));
        return Ok(());
    }
    let maps = column.as_map_opt().ok_or_else(invalid)?;
    for row in 0..batch.num_rows() {
        let mut has_match = false;
        read_map(maps, row, |name, value| has_match |= name == &*matcher.name && test(value))?;
        passed.push(has_match);
    }
    Ok(())
}
