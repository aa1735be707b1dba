//! Tests of block merging (series order, duplicates, exemplars) and compaction planning.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::merge::{Input, Merge, Merged, together};
use super::plan::{DAY_MS, MAX_LONG_SAMPLES, Ripe, jobs};
use crate::block::{BlockReader, BlockWriter, FileRef, SeriesInput, WriterOptions, order};
use crate::model::labels::series_hash;
use crate::model::{
    BlockName, Columns, Epoch, Exemplar, Histogram, Labels, NodeId, ResetHint, ShardId, TenantId, TimeRange,
};
use crate::store::TableSnapshot;
use crate::store::catalog::actions::{commit_lines, parse_lines};
use crate::store::catalog::{AddFile, BlockTags, FileStats};
use crate::store::layout::{DataFile, Spelling, TableDir};

fn floats(samples: &[(i64, f64)]) -> Columns {
    let mut columns = Columns::default();
    samples.iter().for_each(|(t, v)| columns.push_float(*t, *v));
    columns
}

fn labels(metric: &str, i: usize) -> Labels {
    Labels::from_pairs([("__name__", metric), ("job", "j"), ("i", &i.to_string())])
}

/// Writes the series as a block to an in-memory store and opens it.
async fn block(name: &str, rank: u64, mut series: Vec<(Labels, Columns, Vec<Exemplar>)>) -> Input {
    series.sort_by(|a, b| order::compare(&a.0, &b.0));
    let name = BlockName(name.into());
    let mut writer = BlockWriter::new(WriterOptions::flush(name.clone())).unwrap();
    for (labels, samples, exemplars) in &series {
        let hash = series_hash("t", &labels.to_string());
        writer.push(SeriesInput { labels, hash, samples, exemplars }).unwrap();
    }
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let mut files = Vec::new();
    for file in writer.finish().unwrap().files {
        let path = Path::from(format!("{}/{}", name, file.kind.as_str()));
        let size = file.bytes.len() as u64;
        store.put(&path, Bytes::clone(&file.bytes).into()).await.unwrap();
        files.push(FileRef { kind: file.kind, path, size });
    }
    Input { name, rank: (1, rank), reader: BlockReader::open(store, files).await.unwrap() }
}

async fn all(inputs: Vec<Input>) -> Vec<Merged> {
    let (mut merge, mut found) = (Merge::new(inputs).await.unwrap(), Vec::new());
    while let Some(series) = merge.next().await.unwrap() {
        found.push(series);
    }
    found
}

#[tokio::test]
async fn series_of_all_blocks_come_once_and_in_block_order() {
    let exemplar = |t: i64| Exemplar { labels: Labels::from_pairs([("trace", "x")]), value: 1.0, t };
    let early = block(
        "a",
        1,
        vec![
            (labels("z", 1), floats(&[(1, 1.0), (2, 2.0)]), vec![exemplar(2)]),
            (labels("a", 1), floats(&[(1, 5.0)]), vec![]),
        ],
    );
    let late = block(
        "b",
        2,
        vec![
            (labels("z", 1), floats(&[(3, 3.0)]), vec![exemplar(3), exemplar(2)]),
            (labels("m", 7), floats(&[(9, 9.0)]), vec![]),
        ],
    );
    // The order of the inputs does not matter.
    let found = all(vec![late.await, early.await]).await;
    let brief: Vec<_> = found.iter().map(|m| (m.labels.clone(), m.samples.clone(), m.exemplars.len())).collect();
    assert_eq!(
        brief,
        [
            (labels("a", 1), floats(&[(1, 5.0)]), 0),
            (labels("m", 7), floats(&[(9, 9.0)]), 0),
            (labels("z", 1), floats(&[(1, 1.0), (2, 2.0), (3, 3.0)]), 2),
        ]
    );
}

#[tokio::test]
async fn blocks_of_more_series_than_are_fetched_at_once_are_merged_whole() {
    let series = |from: usize| {
        (from..from + 5000).map(|i| (labels("m", i), floats(&[(from as i64, i as f64)]), vec![])).collect::<Vec<_>>()
    };
    let found = all(vec![block("a", 1, series(0)).await, block("b", 2, series(2500)).await]).await;
    assert_eq!(found.len(), 7500);
    assert!(found.is_sorted_by(|a, b| order::compare(&a.labels, &b.labels).is_lt()));
    assert_eq!(found.iter().map(|m| m.samples.len()).sum::<usize>(), 10_000);
}

#[test]
fn of_samples_at_one_time_the_one_committed_first_stays() {
    let first = floats(&[(10, 1.0), (20, 2.0), (30, 3.0)]);
    let late = floats(&[(5, 0.5), (20, -2.0), (25, 2.5)]);
    let want = floats(&[(5, 0.5), (10, 1.0), (20, 2.0), (25, 2.5), (30, 3.0)]);
    assert_eq!(together(vec![((1, 9), late.clone()), ((1, 1), first.clone())]), want);
    assert_eq!(together(vec![((1, 1), first), ((1, 9), late)]), want);
}

#[test]
fn no_reset_is_not_claimed_across_blocks() {
    let histograms = |samples: &[(i64, ResetHint)]| {
        let mut columns = Columns::default();
        for (t, reset_hint) in samples {
            columns.push_histogram(*t, Arc::new(Histogram { reset_hint: *reset_hint, ..Histogram::default() }));
        }
        columns
    };
    use ResetHint::{NotReset, Unknown};
    let merged = together(vec![
        ((1, 1), histograms(&[(1, Unknown), (3, NotReset), (4, NotReset)])),
        ((1, 2), histograms(&[(2, Unknown)])),
    ]);
    let hints: Vec<_> = merged.histograms.iter().map(|(_, h)| h.reset_hint).collect();
    assert_eq!(hints, [Unknown, Unknown, Unknown, NotReset]);
}

fn added(window_start: i64, sequence: u64, modified_ms: i64) -> AddFile {
    let name = BlockName::of_flush(Epoch(1), ShardId(0), window_start, sequence);
    AddFile {
        file: DataFile::new("raw", "series", window_start, name),
        size: 1,
        modified_ms,
        stats: FileStats::default(),
        tags: BlockTags {
            range: TimeRange::new(window_start, window_start + 1),
            shard: Some(ShardId(0)),
            epoch: Some(Epoch(1)),
            window_start,
            generation: 0,
            sequence,
            samples: 1,
        },
    }
}

fn table(adds: &[AddFile]) -> TableSnapshot {
    let tenant = TenantId::new("t").unwrap();
    let mut table = TableSnapshot::empty(&TableDir::new(&tenant, Spelling::At));
    for line in parse_lines(&commit_lines("shard-1-0", 1, 0, adds, &[])).unwrap() {
        table.apply_line(line).unwrap();
    }
    table.index();
    table
}

#[test]
fn a_period_is_ripe_when_it_is_over_and_quiet_and_has_several_blocks() {
    const HOUR: i64 = 3_600_000;
    let table = table(&[
        added(-2 * HOUR, 1, 50),
        added(-4 * HOUR, 2, 60),
        added(0, 3, 50),
        added(2 * HOUR, 4, 70),
        added(DAY_MS, 5, 50),
    ]);
    let periods = |ripe, except: &[BlockName]| -> Vec<(i64, usize)> {
        jobs(&table, ripe, &except.iter().cloned().collect::<BTreeSet<_>>(), i64::MAX)
            .iter()
            .filter(|j| j.length <= DAY_MS)
            .map(|j| (j.start, j.blocks.len()))
            .collect()
    };
    assert_eq!(periods(Ripe::ALWAYS, &[]), [(-DAY_MS, 2), (0, 2)]);
    // The day has not ended, but its first 8 h period has.
    assert_eq!(periods(Ripe { ended_by_ms: DAY_MS - 1, quiet_since_ms: 100 }, &[]), [(-DAY_MS, 2), (0, 2)]);
    assert_eq!(periods(Ripe { ended_by_ms: 8 * HOUR - 1, quiet_since_ms: 100 }, &[]), [(-DAY_MS, 2)]);
    assert_eq!(periods(Ripe { ended_by_ms: DAY_MS, quiet_since_ms: 69 }, &[]), [(-DAY_MS, 2)]);
    let bad = BlockName::of_flush(Epoch(1), ShardId(0), 0, 3);
    assert_eq!(periods(Ripe::ALWAYS, &[bad]), [(-DAY_MS, 2)]);
}

#[test]
fn the_parts_of_one_compaction_are_not_merged_again_unless_something_came_late() {
    let part = |part: usize, sequence: u64| {
        let mut add = added(0, sequence, 50);
        add.file.block = BlockName::of_compaction(0, sequence, part);
        (add.tags.shard, add.tags.epoch) = (None, None);
        add
    };
    let sizes = |adds: &[AddFile]| -> Vec<usize> {
        jobs(&table(adds), Ripe::ALWAYS, &BTreeSet::new(), i64::MAX).iter().map(|j| j.blocks.len()).collect()
    };
    assert!(sizes(&[part(0, 3), part(1, 3)]).is_empty());
    assert_eq!(sizes(&[part(0, 3), part(1, 3), added(0, 9, 50)]), [3]);
    assert_eq!(sizes(&[part(0, 3), part(0, 4)]), [2]);
}

#[test]
fn history_that_is_being_loaded_is_left_alone_unless_it_makes_very_many_blocks() {
    let history = |sequence: u64, modified_ms: i64| {
        let mut add = added(0, sequence, modified_ms);
        add.file.block = BlockName::of_history(NodeId(1), sequence, 0);
        add.tags.shard = None;
        add
    };
    let ripe = Ripe { ended_by_ms: DAY_MS, quiet_since_ms: 100 };
    let found = |blocks: u64, modified_ms: i64| {
        let adds: Vec<_> = (1..=blocks).map(|sequence| history(sequence, modified_ms)).collect();
        jobs(&table(&adds), ripe, &BTreeSet::new(), i64::MAX).first().map(|job| job.blocks.len())
    };
    assert_eq!([found(2, 100), found(2, 101), found(255, 101), found(256, 101)], [Some(2), None, None, Some(256)]);
}

#[test]
fn of_very_many_blocks_those_that_were_committed_first_are_merged_first() {
    let mut adds: Vec<_> = (0..1000).map(|n| added(0, 1000 - n, 50)).collect();
    let job = |adds: &[AddFile]| {
        let job =
            jobs(&table(adds), Ripe { ended_by_ms: DAY_MS, quiet_since_ms: 50 }, &BTreeSet::new(), i64::MAX).remove(0);
        job.blocks.iter().map(|block| block.tags.sequence).collect::<Vec<_>>()
    };
    assert_eq!(job(&adds), (1..=256).collect::<Vec<_>>());
    // Further rounds start immediately, although the first round's output is newer than `quiet_since_ms`. That block is
    // skipped until all remaining blocks fit into one job.
    adds.retain(|add| add.tags.sequence > 256);
    let mut made = added(0, 1, 99);
    made.file.block = BlockName::of_compaction(0, 1, 0);
    (made.tags.shard, made.tags.epoch) = (None, None);
    adds.push(made);
    assert_eq!(job(&adds), (257..=512).collect::<Vec<_>>());
    adds.retain(|add| add.tags.sequence < 257 || add.tags.sequence > 1000 - 255);
    assert_eq!(job(&adds), (746..=1000).chain([1]).collect::<Vec<_>>());
}

/// A compacted block that spans the days `first..=last`.
fn of_days(first: i64, last: i64, sequence: u64, samples: u64) -> AddFile {
    let mut add = added(first * DAY_MS, sequence, 50);
    add.file.block = BlockName::of_compaction(first * DAY_MS, sequence, 0);
    add.tags = BlockTags {
        range: TimeRange::new(first * DAY_MS, (last + 1) * DAY_MS - 1),
        shard: None,
        epoch: None,
        samples,
        ..add.tags
    };
    add
}

#[test]
fn days_become_weeks_and_weeks_become_four_while_they_fit_into_a_block() {
    let found = |adds: &[AddFile], ended_by_ms: i64| -> Vec<(i64, i64, usize)> {
        let ripe = Ripe { ended_by_ms, quiet_since_ms: 100 };
        let jobs = jobs(&table(adds), ripe, &BTreeSet::new(), i64::MAX);
        jobs.iter().map(|j| (j.start / DAY_MS, j.length / DAY_MS, j.blocks.len())).collect()
    };
    let days = |samples: u64| (0..7).map(|day| of_days(day, day, day as u64, samples)).collect::<Vec<_>>();
    assert_eq!(found(&days(1000), 7 * DAY_MS), [(0, 7, 7)]);
    assert_eq!(found(&days(1000), 7 * DAY_MS - 1), [], "the week is not over");
    assert_eq!(found(&days(MAX_LONG_SAMPLES / 7 + 1), 7 * DAY_MS), [], "too much for one block");

    // A day with several blocks is compacted before its week.
    let pieces = [&days(1000)[..], &[added(3 * DAY_MS, 20, 50)]].concat();
    assert_eq!(found(&pieces, 7 * DAY_MS), [(3, 1, 2)]);

    let weeks = |samples: u64| (0..4).map(|w| of_days(7 * w, 7 * w + 6, w as u64, samples)).collect::<Vec<_>>();
    assert_eq!(found(&weeks(1000), 28 * DAY_MS), [(0, 28, 4)]);
    assert_eq!(found(&weeks(1000), 28 * DAY_MS - 1), []);
}

#[test]
fn a_few_late_samples_do_not_rewrite_a_week() {
    let week_and = |late: u64| {
        let adds = [of_days(0, 6, 1, 1600), of_days(3, 3, 2, late)];
        jobs(&table(&adds), Ripe::ALWAYS, &BTreeSet::new(), i64::MAX).len()
    };
    assert_eq!([week_and(99), week_and(200)], [0, 1]);
}

#[test]
fn a_block_is_as_long_as_an_eighth_of_the_retention_at_most() {
    const HOUR: i64 = 3_600_000;
    let windows: Vec<_> =
        (0..28 * 12).flat_map(|n| [1, 2].map(|k| added(n * 2 * HOUR, 2 * n as u64 + k, 50))).collect();
    let days: Vec<_> = (0..28).map(|day| of_days(day, day, day as u64, 1000)).collect();
    let longest = |adds: &[AddFile], retention: Option<i64>| {
        let jobs =
            jobs(&table(adds), Ripe::ALWAYS, &BTreeSet::new(), retention.map_or(i64::MAX, |hours| hours * HOUR / 8));
        jobs.iter().map(|job| job.length / HOUR).max()
    };
    let kept = [Some(6), Some(64), Some(8 * 24), None];
    assert_eq!(kept.map(|kept| longest(&windows, kept)), [Some(2), Some(8), Some(24), Some(24)]);
    let kept = [Some(55), Some(56), None].map(|days| days.map(|days: i64| days * 24));
    assert_eq!(kept.map(|kept| longest(&days, kept)), [None, Some(7 * 24), Some(7 * 24)]);
}
