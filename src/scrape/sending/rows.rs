//! Reads the samples of a parcel, and finds their labels.
//!
//! *Not here:* the format of a section (`ingest::shard::entry`).

use std::collections::BTreeMap;

use metrolith_env::LongLock;
use metrolith_ingest::shard::entry::{Section, SeriesRef};
use metrolith_ingest::shard::machine::SharedShard;
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::{ExemplarRow, HistogramRow, SampleRow};
use metrolith_storage::head::messages::Parcel;

/// Writes wait for the labels of at most so many series.
const SERIES_PER_LOCK: usize = 128;

pub(super) struct Row {
    pub series: u32,
    /// The series had a newer sample when this one was stored.
    pub is_late: bool,
    pub value: Value,
}

pub(super) enum Value {
    Float(SampleRow),
    Histogram(HistogramRow),
    Exemplar(Box<ExemplarRow>),
}

impl Row {
    pub(super) fn t(&self) -> i64 {
        match &self.value {
            Value::Float(row) => row.t,
            Value::Histogram(row) => row.t,
            Value::Exemplar(row) => row.t,
        }
    }

    pub(super) fn is_exemplar(&self) -> bool {
        matches!(self.value, Value::Exemplar(_))
    }
}

/// The stored rows by series, the late ones last. A series has its samples by time, and then its exemplars.
pub(super) fn of(parcel: &Parcel, is_mirror: bool) -> Result<Vec<Row>, Malformed> {
    let mut rows = Vec::new();
    for_each(parcel, is_mirror, |row| rows.push(row))?;
    let rest = |row: &Row| (row.is_exemplar(), row.t());
    rows.sort_by(|a, b| (a.is_late, a.series).cmp(&(b.is_late, b.series)).then_with(|| rest(a).cmp(&rest(b))));
    Ok(rows)
}

/// Visits the stored rows without holding them, which takes several times the parcel's memory.
pub(super) fn for_each(parcel: &Parcel, is_mirror: bool, mut visit: impl FnMut(Row)) -> Result<(), Malformed> {
    for record in parcel.records.iter().filter(|record| record.is_own || is_mirror) {
        let (section, mut number) = (Section::decode(ByteReader::new(&record.section))?, 0);
        let mut add = |series: SeriesRef, value: Value| {
            let series = match series {
                SeriesRef::Known(id) => Some(id),
                SeriesRef::New(index) => record.new_ids.get(index as usize).copied(),
            };
            if let Some(series) = series.filter(|_| record.skipped_rows.binary_search(&number).is_err()) {
                visit(Row { series, is_late: record.late_rows.binary_search(&number).is_ok(), value });
            }
            number += 1;
        };
        section.floats().try_for_each(|row| row.map(|(series, row)| add(series, Value::Float(row))))?;
        section.histograms().try_for_each(|row| row.map(|(series, row)| add(series, Value::Histogram(row))))?;
        section.exemplars().try_for_each(|row| row.map(|(series, row)| add(series, Value::Exemplar(row.into()))))?;
    }
    Ok(())
}

#[derive(Clone, Copy)]
pub(super) enum LabelSource<'a> {
    /// With the tenant.
    Head(&'a SharedShard, &'a str),
    Spill(&'a BTreeMap<u32, String>),
}

impl LabelSource<'_> {
    /// Calls `visit` with the canonical labels of each series in turn, without holding a lock.
    pub(super) fn visit(self, ids: &[u32], mut visit: impl FnMut(u32, Option<&str>)) {
        let (shard, tenant) = match self {
            Self::Spill(labels) => return ids.iter().for_each(|id| visit(*id, labels.get(id).map(String::as_str))),
            Self::Head(shard, tenant) => (shard, tenant),
        };
        let (mut text, mut places) = (String::new(), Vec::new());
        for ids in ids.chunks(SERIES_PER_LOCK) {
            text.clear();
            let state = shard.lock_read();
            for id in ids {
                let start = text.len();
                places.push(state.head.write_queued_labels(tenant, *id, &mut text).then_some(start..text.len()));
            }
            drop(state);
            ids.iter().zip(places.drain(..)).for_each(|(id, place)| visit(*id, place.map(|place| &text[place])));
        }
    }
}
