//! Encodes and decodes the series file, which holds the labels of every series.
//!
//! *Invariants:* `series_id` is the row number. A label is in its promoted column or in the map, never in both.
//!
//! *Not here:* finding series (`index`).

use std::sync::Arc;

use arrow_array::builder::{MapBuilder, MapFieldNames, StringBuilder};
use arrow_array::cast::AsArray;
use arrow_array::types::{Int32Type, Int64Type, TimestampMillisecondType};
use arrow_array::{Array, ArrayRef, Int32Array, Int64Array, RecordBatch, StringArray, TimestampMillisecondArray};
use hashbrown::HashMap;

use super::schema::promoted_column;
use crate::model::labels::{SeriesHasher, push_canonical};
use crate::model::{Labels, METRIC_NAME, TimeRange};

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

/// The typed, validated columns of a decoded record batch.
pub(crate) struct SeriesBatch<'a> {
    hash: Option<&'a Int64Array>,
    min_ts: &'a TimestampMillisecondArray,
    max_ts: &'a TimestampMillisecondArray,
    metric: &'a StringArray,
    promoted: Vec<(&'a str, &'a StringArray)>,
    maps: &'a arrow_array::MapArray,
}

impl<'a> SeriesBatch<'a> {
    /// Looks up and validates the columns; `rows` are the batch's row numbers in the file.
    pub(crate) fn new(
        batch: &'a RecordBatch,
        promoted: &'a [Arc<str>],
        rows: &[u32],
    ) -> std::result::Result<Self, String> {
        let column = |name: &str| batch.column_by_name(name).ok_or_else(|| format!("no column {name}"));
        let invalid_column = |name: &str| format!("column {name} has the wrong type or nulls");
        let required =
            |name: &str| column(name).and_then(|c| if c.null_count() > 0 { Err(invalid_column(name)) } else { Ok(c) });
        let ids = required("series_id")?.as_primitive_opt::<Int32Type>().ok_or_else(|| invalid_column("series_id"))?;
        if !ids.values().iter().zip(rows).all(|(id, row)| *id as u32 == *row) {
            return Err("series_id is not the row number".into());
        }
        let time = |name: &str| {
            required(name)?.as_primitive_opt::<TimestampMillisecondType>().ok_or_else(|| invalid_column(name))
        };
        let mut found = Vec::with_capacity(promoted.len());
        for name in promoted {
            let column_name = promoted_column(name);
            let values = column(&column_name)?.as_string_opt::<i32>().ok_or_else(|| invalid_column(&column_name))?;
            found.push((&**name, values));
        }
        Ok(Self {
            hash: match batch.column_by_name("series_hash") {
                Some(_) => {
                    let found = required("series_hash")?.as_primitive_opt::<Int64Type>();
                    Some(found.ok_or_else(|| invalid_column("series_hash"))?)
                }
                None => None,
            },
            min_ts: time("min_ts")?,
            max_ts: time("max_ts")?,
            metric: required("metric")?.as_string_opt::<i32>().ok_or_else(|| invalid_column("metric"))?,
            promoted: found,
            maps: required("labels")?.as_map_opt().ok_or_else(|| invalid_column("labels"))?,
        })
    }

    /// Calls `each` with the sorted labels, the hash and the span of every row. A missing hash is computed from `tenant`.
    pub(crate) fn for_each(
        &self,
        tenant: Option<&str>,
        mut each: impl FnMut(&[(&str, &str)], u64, TimeRange) -> std::result::Result<(), String>,
    ) -> std::result::Result<(), String> {
        let (hasher, mut canonical) = (tenant.map(SeriesHasher::new), String::new());
        let (mut pairs, mut order, mut sorted) = (Vec::new(), Vec::new(), Vec::new());
        for i in 0..self.metric.len() {
            pairs.clear();
            self.labels(i, |name, value| pairs.push((name, value)))?;
            // Neighbours mostly have the same names, so the previous order needs only a check.
            if order.len() != pairs.len() {
                order.clear();
                order.extend(0..pairs.len());
            }
            order.sort_unstable_by_key(|at| pairs[*at].0);
            sorted.clear();
            sorted.extend(order.iter().map(|at| pairs[*at]));
            let hash = match (self.hash, &hasher) {
                (Some(hashes), _) => hashes.value(i) as u64,
                (None, Some(hasher)) => {
                    canonical.clear();
                    sorted.iter().for_each(|(name, value)| push_canonical(&mut canonical, name, value));
                    hasher.hash(&canonical)
                }
                (None, None) => return Err("file has neither series_hash nor a tenant name".into()),
            };
            each(&sorted, hash, TimeRange { start: self.min_ts.value(i), end: self.max_ts.value(i) })?;
        }
        Ok(())
    }

    /// Calls `each` for every label of row `i`, in unspecified order.
    fn labels(&self, i: usize, mut each: impl FnMut(&'a str, &'a str)) -> std::result::Result<(), String> {
        if !self.metric.value(i).is_empty() {
            each(METRIC_NAME, self.metric.value(i));
        }
        for (name, values) in self.promoted.iter().filter(|(_, v)| v.is_valid(i)) {
            each(name, values.value(i));
        }
        read_map(self.maps, i, each)
    }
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
