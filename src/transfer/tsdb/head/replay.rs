//! Rebuilds the series of a head from its files.
//!
//! *Invariants:* of two samples with one timestamp, an in-order one wins, and then the one that was written first.
//!
//! *Not here:* the formats (`segment`, `records`, `chunk_files`).

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::HeadFiles;
use super::chunk_files::{self, HeadChunk};
use super::logged::LoggedSamples;
use super::records::{self, Item, Sample, Value};
use super::segment::read_segment;
use crate::tsdb::Damage;
use crate::tsdb::file::{Buffer, Fields};
use crate::tsdb::index::build_labels;
use crate::tsdb::merge::{merge, trim};
use crate::tsdb::ranges::RangeSet;
use crate::tsdb::subset::{Allowance, Subset};
use crate::{Error, Series};
use metrolith_model::cold::Tree;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Columns, Labels, TimeRange, TimeRanges};
use metrolith_storage::block::order;

/// The tombstone with which Prometheus evicts a series. It does not concern a later series with the same labels.
const EVICTION: TimeRange = TimeRange { start: i64::MIN, end: i64::MAX };
/// About what a sample of the logs takes in memory.
const SAMPLE_BYTES: usize = 16;

pub struct TsdbHead<'a> {
    files: &'a HeadFiles,
    floor: i64,
    /// In block order, then by reference.
    entries: Vec<(Labels, Entry)>,
    /// Includes the times of all samples.
    pub times: TimeRanges,
    /// Describes each part of the logs that is left out.
    pub damage: Vec<String>,
}

/// What the files have under one reference.
#[derive(Default)]
struct Entry {
    labels: Option<Labels>,
    /// A hash of the labels before any were added.
    origin: u64,
    chunks: Vec<HeadChunk>,
    in_order: LoggedSamples,
    newest_t: Option<i64>,
    out_of_order: LoggedSamples,
    deleted: Vec<TimeRange>,
}

impl Entry {
    fn within(allowance: &mut Allowance) -> Self {
        // Its table may be half empty.
        allowance.add(2 * size_of::<Self>());
        Self::default()
    }
}

struct Replay<'a> {
    floor: i64,
    defaults: &'a Labels,
    entries: HashMap<u64, Entry, foldhash::fast::RandomState>,
    /// The numbers of the first and last two-hour window of each sample and chunk.
    windows: BTreeSet<[i64; 2]>,
    left_out: Vec<[u64; 2]>,
    /// The run of `left_out` that was found last. The series of a scrape are mostly neighbours.
    last_run: usize,
    allowance: Allowance,
}

/// Returns the references of the series outside `subset`, in ascending runs. This takes a pass of its own over the log,
/// because samples and chunks may come before the labels of their series.
fn left_out(files: &HeadFiles, defaults: &Labels, subset: &Subset<'_>) -> Result<Vec<[u64; 2]>, Error> {
    let mut references: Vec<u64> = Vec::new();
    for input in files.checkpoint.iter().chain(&files.wal).filter(|_| subset.takes.is_some()) {
        // The replay reports the damage.
        read_segment(input, true, &mut |record| {
            if !records::is_of_series(record) {
                return Ok(());
            }
            records::decode(record, &mut |reference, item| {
                if let Item::Series(pairs) = item
                    && build_labels(pairs, &Labels::empty(), defaults)
                        .is_some_and(|labels| subset.admit(labels).is_none())
                {
                    references.push(reference);
                }
            })
        })?;
    }
    references.sort_unstable();
    Ok(references.chunk_by(|a, b| b - a <= 1).map(|run| [run[0], run[run.len() - 1]]).collect())
}

impl<'a> TsdbHead<'a> {
    /// Every series gets those of `defaults` that it lacks. Calls `report` with the fraction that is read.
    pub fn replay(
        files: &'a HeadFiles,
        floor: i64,
        defaults: &Labels,
        subset: &Subset<'_>,
        report: &mut dyn FnMut(f64),
    ) -> Result<Self, Error> {
        let mut replay = Replay::new(floor, defaults, left_out(files, defaults, subset)?, subset.allowance());
        let (mut damage, mut done) = (files.missing.clone(), 0);
        let mut advance = |bytes: u64| {
            done += bytes;
            report(done as f64 / files.bytes() as f64);
        };
        for (input, file) in files.chunks.iter().zip(0..) {
            chunk_files::scan(input, file, &mut |reference, chunk| replay.add_chunk(reference, chunk))?;
            replay.allowance.check()?;
            advance(input.len());
        }
        for (log, is_open, is_in_order) in
            [(&files.checkpoint, false, true), (&files.wal, true, true), (&files.out_of_order, true, false)]
        {
            for (input, number) in log.iter().zip(1..) {
                damage.extend(read_segment(input, is_open && number == log.len(), &mut |record| {
                    records::decode(record, &mut |reference, item| replay.apply(reference, item, is_in_order))
                })?);
                replay.allowance.check()?;
                advance(input.len());
            }
        }
        Ok(replay.finish(files, subset, damage))
    }

    pub fn series_count(&self) -> usize {
        self.series().count()
    }

    /// The number of series that became equal to another one, because a label was added.
    pub fn merged_series(&self) -> usize {
        let origins = |entries: &[(Labels, Entry)]| BTreeSet::of(entries.iter().map(|(_, e)| e.origin)).len();
        self.series().map(|entries| origins(entries) - 1).sum()
    }

    /// Like [`TsdbBlock::read`](crate::tsdb::TsdbBlock::read).
    pub fn read(&self, range: TimeRange, each: &mut dyn FnMut(Series) -> ControlFlow<()>) -> Result<Damage, Error> {
        let mut damage = Damage::default();
        for entries in self.series() {
            let mut samples = Columns::default();
            for is_out_of_order in [false, true] {
                for (labels, entry) in entries {
                    let mut report = |range: TimeRange, reason: &str| damage.record(labels, range, reason);
                    self.read_entry(entry, is_out_of_order, range, &mut samples, &mut report)?;
                }
            }
            // After a restart, a tombstone names only one of the references of its series.
            let deleted = entries.iter().flat_map(|(_, entry)| entry.deleted.iter().copied());
            trim(&mut samples, range, &RangeSet::new(deleted.collect()));
            if !samples.is_empty() && each(Series { labels: entries[0].0.clone(), samples }).is_break() {
                break;
            }
        }
        Ok(damage)
    }

    fn series(&self) -> impl Iterator<Item = &[(Labels, Entry)]> {
        self.entries.chunk_by(|a, b| a.0 == b.0)
    }

    /// Merges either the in-order or the out-of-order samples into `samples`.
    fn read_entry(
        &self,
        entry: &Entry,
        is_out_of_order: bool,
        range: TimeRange,
        samples: &mut Columns,
        report: &mut dyn FnMut(TimeRange, &str),
    ) -> Result<(), Error> {
        let (logged, range) = match is_out_of_order {
            true => (&entry.out_of_order, range),
            false => (&entry.in_order, TimeRange::new(range.start.max(self.floor), range.end)),
        };
        let mut decoded = Columns::default();
        for chunk in entry.chunks.iter().filter(|c| c.is_out_of_order == is_out_of_order && c.range.overlaps(&range)) {
            let mut buffer = Buffer::default();
            let data = buffer.read(&self.files.chunks[chunk.file as usize], chunk.offset.into(), chunk.len.into())?;
            match metrolith_model::chunk::tsdb::decode(chunk.encoding, data, &mut decoded) {
                Ok(()) => {
                    trim(&mut decoded, range, RangeSet::EMPTY);
                    merge(samples, &decoded);
                }
                Err(reason) => report(chunk.range, &reason),
            }
        }
        merge(samples, &columns_of(logged.iter().filter(|sample| range.contains(sample.t)).collect(), report));
        Ok(())
    }
}

fn columns_of(mut samples: Vec<Sample<'_>>, report: &mut dyn FnMut(TimeRange, &str)) -> Columns {
    samples.sort_by_key(|sample| sample.t);
    samples.dedup_by_key(|sample| sample.t);
    let mut columns = Columns::default();
    for Sample { t, start, value } in samples {
        match value {
            Value::Float(v) => columns.push_float(t, v),
            Value::Histogram { is_integer, bytes } => {
                let h = records::histogram(&mut Fields(bytes), is_integer).ok_or("malformed histogram".to_owned());
                match h.and_then(|h| h.validate().map(|()| h)) {
                    Ok(h) => columns.push_histogram(t, Arc::new(h)),
                    Err(reason) => {
                        report(TimeRange::new(t, t), &reason);
                        continue;
                    }
                }
            }
        }
        columns.set_last_start(start);
    }
    columns
}

impl<'a> Replay<'a> {
    fn new(floor: i64, defaults: &'a Labels, left_out: Vec<[u64; 2]>, allowance: Allowance) -> Self {
        let (entries, windows) = (HashMap::default(), BTreeSet::new());
        Self { floor, defaults, entries, windows, left_out, last_run: 0, allowance }
    }

    /// Whether to hold more of a series. After a refusal of memory, the replay fails at the end of the file.
    fn takes(&mut self, reference: u64) -> bool {
        let is_in = |run: &[u64; 2]| (run[0]..=run[1]).contains(&reference);
        if !self.left_out.get(self.last_run).is_some_and(is_in) {
            self.last_run = self.left_out.partition_point(|run| run[1] < reference);
        }
        !self.left_out.get(self.last_run).is_some_and(is_in) && !self.allowance.is_refused()
    }

    fn add_chunk(&mut self, reference: u64, chunk: HeadChunk) {
        if (chunk.is_out_of_order || chunk.range.end >= self.floor) && self.takes(reference) {
            self.windows.insert([chunk.range.start, chunk.range.end].map(|t| t.div_euclid(WINDOW_MS)));
            self.allowance.add(size_of::<HeadChunk>());
            self.entries.entry(reference).or_insert_with(|| Entry::within(&mut self.allowance)).chunks.push(chunk);
        }
    }

    fn apply(&mut self, reference: u64, item: Item<'_>, is_in_order: bool) {
        if !self.takes(reference) {
            return;
        }
        // Concurrent writes may log a sample before its series.
        let entry = self.entries.entry(reference).or_insert_with(|| Entry::within(&mut self.allowance));
        match item {
            Item::Series(pairs) => {
                entry.origin = std::hash::BuildHasher::hash_one(&foldhash::quality::FixedState::default(), &pairs);
                entry.labels = build_labels(pairs, &Labels::empty(), self.defaults);
                self.allowance.add(entry.labels.as_ref().map_or(0, Labels::heap_bytes));
            }
            Item::Tombstone(range) if range == EVICTION => {
                *entry = Entry { labels: entry.labels.take(), origin: entry.origin, ..Entry::default() };
            }
            Item::Tombstone(range) => entry.deleted.push(range),
            // The write-ahead log also has the samples that then turned out to be duplicates or out of order.
            Item::Sample(Sample { t, .. }) if is_in_order && (t < self.floor || Some(t) <= entry.newest_t) => {}
            Item::Sample(sample) => {
                self.windows.insert([sample.t.div_euclid(WINDOW_MS); 2]);
                if !is_in_order {
                    self.allowance.add(SAMPLE_BYTES);
                    return entry.out_of_order.push(sample);
                }
                entry.newest_t = Some(sample.t);
                if !entry.chunks.iter().any(|chunk| !chunk.is_out_of_order && chunk.range.contains(sample.t)) {
                    self.allowance.add(SAMPLE_BYTES);
                    entry.in_order.push(sample);
                }
            }
        }
    }

    fn finish<'f>(self, files: &'f HeadFiles, subset: &Subset<'_>, mut damage: Vec<String>) -> TsdbHead<'f> {
        let mut by_reference = Vec::from_iter(self.entries);
        by_reference.sort_unstable_by_key(|(reference, _)| *reference);
        let (mut entries, mut unknown) = (Vec::new(), 0);
        for (_, mut entry) in by_reference {
            // Out-of-order chunks stay in their file after they were written to a block, and may outlive their series.
            let has_samples = entry.newest_t.is_some()
                || entry.out_of_order.iter().next().is_some()
                || entry.chunks.iter().any(|chunk| !chunk.is_out_of_order);
            match entry.labels.take() {
                Some(labels) => entries.extend(subset.relabelled(labels).map(|labels| (labels, entry))),
                None => unknown += usize::from(has_samples),
            }
        }
        if unknown > 0 {
            damage.push(format!("the write-ahead log lacks the labels of {unknown} series that have samples"));
        }
        entries.sort_by(|a, b| order::compare(&a.0, &b.0));
        let times_of = |[first, last]: [i64; 2]| {
            TimeRange::new(
                first.saturating_mul(WINDOW_MS),
                last.saturating_mul(WINDOW_MS).saturating_add(WINDOW_MS - 1),
            )
        };
        TsdbHead { files, floor: self.floor, entries, times: self.windows.into_iter().map(times_of).collect(), damage }
    }
}

/// Replays `bytes` as a segment, as a file of chunks, and as records of every type.
#[cfg(any(test, feature = "testkit"))]
pub(in crate::tsdb) fn replay_arbitrary(bytes: &[u8]) {
    use crate::tsdb::file::Input;
    let (wal, chunks) =
        (vec![Input::in_memory(bytes)], vec![Input::in_memory(&[&chunk_files::HEADER, bytes].concat())]);
    let (files, defaults) = (HeadFiles { wal, chunks, ..HeadFiles::default() }, &Labels::empty());
    let _ = TsdbHead::replay(&files, 0, defaults, &Subset::default(), &mut |_| ());
    let mut replay = Replay::new(i64::MIN, defaults, Vec::new(), Allowance::default());
    replay.apply(0, Item::Series(vec![("a", "b")]), true);
    for kind in 1..=13 {
        let _ = records::decode(&[&[kind], bytes].concat(), &mut |_, item| replay.apply(0, item, kind < 9));
    }
    let _ = replay.finish(&files, &Subset::default(), Vec::new()).read(TimeRange::all(), &mut |series| {
        assert!(series.samples.timestamps.is_sorted_by(|a, b| a < b), "BUG: replayed timestamps do not ascend");
        ControlFlow::Continue(())
    });
}
