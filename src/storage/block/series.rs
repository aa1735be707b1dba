//! Encodes the series file, which holds the labels of every series.
//!
//! *Invariants:* `series_id` is the row number. A label is in its promoted column or in the map, never in both.
//!
//! *Not here:* decoding and finding series (`index`).

use std::sync::Arc;

use arrow_array::builder::{MapBuilder, MapFieldNames, StringBuilder};
use arrow_array::cast::AsArray;
use arrow_array::{ArrayRef, Int32Array, Int64Array, StringArray, TimestampMillisecondArray};
use hashbrown::HashMap;

use metrolith_model::{Labels, METRIC_NAME};

/// One row of the file.
#[derive(Debug, Clone)]
pub(crate) struct SeriesFileRow {
    pub(crate) labels: Labels,
    pub(crate) hash: u64,
    pub(crate) min_ts: i64,
    pub(crate) max_ts: i64,
}

/// Maps the name of a promoted label to its index.
type PromotedColumns<'a> = HashMap<&'a str, usize>;

/// The columns of `rows`, the first of which has the id `first_row`.
pub(super) fn columns(
    rows: &[SeriesFileRow],
    first_row: usize,
    block: &str,
    store_hashes: bool,
    promoted: &PromotedColumns<'_>,
) -> Vec<ArrayRef> {
    let ids = first_row as i32..(first_row + rows.len()) as i32;
    let times = |field: fn(&SeriesFileRow) -> i64| {
        TimestampMillisecondArray::from_iter_values(rows.iter().map(field)).with_timezone("UTC")
    };
    let mut values: Vec<Vec<Option<&str>>> = vec![vec![None; rows.len()]; promoted.len()];
    for (i, row) in rows.iter().enumerate() {
        for (name, value) in row.labels.iter() {
            if let Some(at) = promoted.get(name) {
                values[*at][i] = Some(value);
            }
        }
    }
    let mut columns: Vec<ArrayRef> = vec![
        Arc::new(StringArray::from_iter_values(rows.iter().map(|_| block))),
        Arc::new(Int32Array::from_iter_values(ids)),
    ];
    if store_hashes {
        columns.push(Arc::new(Int64Array::from_iter_values(rows.iter().map(|r| r.hash as i64))));
    }
    columns.push(Arc::new(times(|r| r.min_ts)));
    columns.push(Arc::new(times(|r| r.max_ts)));
    columns.push(Arc::new(StringArray::from_iter_values(rows.iter().map(|r| r.labels.metric()))));
    columns.extend(values.into_iter().map(|v| Arc::new(StringArray::from(v)) as ArrayRef));
    let in_map = |name: &str| name != METRIC_NAME && !promoted.contains_key(name);
    columns.push(label_map(rows.iter().map(|r| r.labels.iter().filter(|(name, _)| in_map(name)))));
    columns
}

/// Builds a column of label maps that matches the schema.
pub(crate) fn label_map<'a>(rows: impl Iterator<Item = impl Iterator<Item = (&'a str, &'a str)>>) -> ArrayRef {
    let names = MapFieldNames { entry: "key_value".into(), key: "key".into(), value: "value".into() };
    let mut map = MapBuilder::new(Some(names), StringBuilder::new(), StringBuilder::new())
        .with_values_field(arrow_schema::Field::new("value", arrow_schema::DataType::Utf8, false));
    for row in rows {
        for (name, value) in row {
            map.keys().append_value(name);
            map.values().append_value(value);
        }
        // Fails only if the numbers of keys and values differ.
        let _ = map.append(true);
    }
    Arc::new(map.finish())
}

/// Calls `each` for every pair in row `i` of a label map column.
pub(crate) fn read_map<'a>(
    maps: &'a arrow_array::MapArray,
    i: usize,
    mut each: impl FnMut(&'a str, &'a str),
) -> std::result::Result<(), String> {
    let keys = maps.keys().as_string_opt::<i32>().ok_or("column labels has the wrong type")?;
    let values = maps.values().as_string_opt::<i32>().ok_or("column labels has the wrong type")?;
    let offsets = maps.value_offsets();
    for at in offsets[i] as usize..offsets[i + 1] as usize {
        each(keys.value(at), values.value(at));
    }
    Ok(())
}
