//! The view `points` of `docs/table.md`, joined here from the Parquet files that `metrolith table sql` names.

use std::collections::{BTreeMap, BTreeSet};

use parquet::file::reader::SerializedFileReader;
use parquet::record::Field;
use parquet::record::reader::RowIter;

use super::fits;
use crate::life::Life;
use crate::machine::MINUTE;
use crate::model::{Key, STALE, State, Values};
use crate::wire;

type Row = BTreeMap<String, Field>;

/// A table as it was last read.
#[derive(Default)]
pub(super) struct Table {
    log: Vec<(String, Option<String>)>,
    /// By the file of their values.
    points: BTreeMap<String, Vec<(Key, i64)>>,
}

fn integer(field: &Field) -> Option<i64> {
    match field {
        Field::Null => None,
        Field::TimestampMillis(ms) => Some(*ms),
        Field::TimestampMicros(us) => Some(us / 1000),
        Field::Double(value) => (!value.is_nan()).then_some(*value as i64),
        other => Some(other.to_string().parse().unwrap()),
    }
}

fn list(field: &Field) -> Option<Vec<Option<i64>>> {
    let Field::ListInternal(list) = field else { return None };
    Some(list.elements().iter().map(integer).collect())
}

/// A string, or the only value of a map.
fn text(field: &Field) -> Option<&str> {
    match field {
        Field::Str(text) => Some(text),
        Field::MapInternal(map) => text(&map.entries().first()?.1),
        _ => None,
    }
}

fn points_of(tenant: &'static str, [samples, timelines, series]: [Vec<Row>; 3]) -> Vec<(Key, i64)> {
    let mut points = Vec::new();
    for row in samples {
        let [timeline, labels] = [(&timelines, "timeline_id"), (&series, "series_id")]
            .map(|(rows, id)| rows.iter().find(|other| other[id] == row[id]).unwrap());
        let i = ["l_i", "labels"].into_iter().find_map(|column| text(labels.get(column)?)).unwrap();
        let series = wire::series(text(&row["metric"]).unwrap(), i);
        let scaled =
            |value: Option<i64>| Some(value? * integer(&row["mul"])? / 10_i64.pow(integer(&row["scale"])? as u32));
        let values = list(&row["value_i"]).map(|values| values.into_iter().map(scaled).collect());
        for (at, value) in
            list(&timeline["ts"]).unwrap().into_iter().zip(values.or_else(|| list(&row["value_f"])).unwrap())
        {
            points.push((Key::sample(tenant, series, at.unwrap()), value.unwrap_or(STALE)));
        }
    }
    points.retain(|(key, _)| key.series.0 != 'r');
    points
}

impl Life {
    /// The command fails for a table without samples. If it fails for another, the comparison misses them.
    pub(crate) fn table_files(&mut self, tenant: &str) -> Vec<String> {
        let views =
            self.try_command(&format!("table sql --bucket {} --tenant {tenant}", self.bucket)).unwrap_or_default();
        views
            .split('\'')
            .filter_map(|url| Some(url.strip_prefix(&self.bucket)?[1..].to_owned()))
            .filter(|key| key.ends_with(".parquet"))
            .collect()
    }

    fn points(&mut self, tenant: &'static str) -> Vec<(Key, i64)> {
        let (bucket, mut table) =
            (self.world.bucket(&self.bucket), self.readers.tables.remove(tenant).unwrap_or_default());
        let log = bucket.tags(&format!("tables/{tenant}/_delta_log"));
        if log != table.log {
            let mut earlier = std::mem::replace(&mut table, Table { log, points: BTreeMap::new() }).points;
            let files = BTreeSet::from_iter(self.table_files(tenant));
            files.iter().for_each(|file| assert!(bucket.read(file).is_some(), "the table lacks a file: {file}"));
            for file in files.iter().filter(|file| file.contains("kind=samples/")) {
                let rows = |kind: &str| {
                    let reader = SerializedFileReader::new(bucket.read(&file.replace("samples", kind)).unwrap());
                    RowIter::from_file_into(Box::new(reader.unwrap()))
                        .map(|row| Row::from_iter(row.unwrap().into_columns()))
                        .collect()
                };
                let points = earlier
                    .remove(file)
                    .unwrap_or_else(|| points_of(tenant, ["samples", "timelines", "series"].map(rows)));
                table.points.insert(file.clone(), points);
            }
        }
        self.readers.tables.entry(tenant).or_insert(table).points.values().flatten().copied().collect()
    }

    /// The log in the bucket follows the cluster's catalog in the background.
    pub(super) fn compare_sql(&mut self, tenant: &'static str, table: &State) {
        let expected = table.only(|key| key.tenant == tenant && key.series.0 != 'h');
        self.within(MINUTE, |life| {
            let (mut seen, is_tidy) = (Values::new(), !life.model.untidy.contains(tenant));
            for (key, value) in life.points(tenant) {
                let is_outdated =
                    life.model.values.get(&key) != Some(&value) && life.model.ever.contains(&(key, value));
                let is_repeated = (is_tidy || !is_outdated) && seen.insert(key, value).is_some();
                if is_tidy && is_repeated {
                    return Err(format!("SQL repeats: {key:?}"));
                }
            }
            fits("SQL", &seen, &expected)
        });
    }
}
