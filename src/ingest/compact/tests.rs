//! Tests of block merging (series order, duplicates, exemplars) and compaction planning.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::expiry::Retention;
use super::merge::{MergeInput, MergedSeries, SeriesMerger, merge_samples};
use super::plan::{Eligibility, MAX_LONG_SAMPLES, jobs};
use metrolith_catalog::store::TableSnapshot;
use metrolith_catalog::store::catalog::actions::{commit_lines, parse_lines};
use metrolith_catalog::store::catalog::{AddFile, BlockTags, FileStats};
use metrolith_catalog::store::layout::{DataFile, DirEncoding, TableDir};
use metrolith_config::Limits;
use metrolith_model::labels::series_hash;
use metrolith_model::time::DAY_MS;
use metrolith_model::{
    BlockName, Columns, Epoch, Exemplar, Histogram, Labels, NodeId, ResetHint, ShardId, TenantId, TimeRange,
};
use metrolith_storage::block::{
    BlockReader, BlockWriter, FileRef, SeriesHistograms, SeriesInput, WriterOptions, order,
};

pub(super) fn floats(samples: &[(i64, f64)]) -> Columns {
    let mut columns = Columns::default();
    samples.iter().for_each(|(t, v)| columns.push_float(*t, *v));
    columns
}

pub(super) fn labels(metric: &str, i: usize) -> Labels {
    Labels::from_pairs([("__name__", metric), ("job", "j"), ("i", &i.to_string())])
}

/// Writes the series as a block to an in-memory store and opens it.
pub(super) async fn block(name: &str, rank: u64, mut series: Vec<(Labels, Columns, Vec<Exemplar>)>) -> MergeInput {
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
    MergeInput { name, mask: None, rank: (1, rank), reader: BlockReader::open(store, files).await.unwrap() }
}

async fn merge_all(inputs: Vec<MergeInput>) -> Vec<MergedSeries> {
    let (mut merge, mut found) = (SeriesMerger::new(inputs).await.unwrap(), Vec::new());
    while let Some(series) = merge.next().await.unwrap() {
        found.push(series);
    }
    found
}

#[tokio::test]
async fn merge_yields_each_series_once_in_block_order() {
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
    let found = merge_all(vec![late.await, early.await]).await;
    let summary: Vec<_> = found.iter().map(|m| (m.labels.clone(), m.samples.clone(), m.exemplars.len())).collect();
    assert_eq!(
        summary,
        [
            (labels("a", 1), floats(&[(1, 5.0)]), 0),
            (labels("m", 7), floats(&[(9, 9.0)]), 0),
            (labels("z", 1), floats(&[(1, 1.0), (2, 2.0), (3, 3.0)]), 2),
        ]
    );
}

#[tokio::test]
async fn blocks_larger_than_one_batch_are_merged_completely() {
    let series = |from: usize| {
        (from..from + 5000).map(|i| (labels("m", i), floats(&[(from as i64, i as f64)]), vec![])).collect::<Vec<_>>()
    };
    let found = merge_all(vec![block("a", 1, series(0)).await, block("b", 2, series(2500)).await]).await;
    assert_eq!(found.len(), 7500);
    assert!(found.is_sorted_by(|a, b| order::compare(&a.labels, &b.labels).is_lt()));
    assert_eq!(found.iter().map(|m| m.samples.len()).sum::<usize>(), 10_000);
}

#[tokio::test]
async fn histograms_stay_in_runs_unless_inputs_overlap_mask_or_have_floats() {
    let histograms = |times: &[i64]| {
        let mut columns = Columns::default();
        for t in times {
            columns.push_histogram(*t, Arc::new(Histogram { count: *t as f64, ..Histogram::default() }));
        }
        columns
    };
    let cases = [
        (histograms(&[3, 4]), None, vec![1, 2, 3, 4], true),
        (histograms(&[2, 4]), None, vec![1, 2, 4], false),
        (floats(&[(3, 1.0)]), None, vec![1, 2, 3], false),
        (histograms(&[0, 2]), Some(TimeRange::all()), vec![1], false),
    ];
    for (other, mask, times, are_runs) in cases {
        let own = block("a", 2, vec![(labels("m", 1), histograms(&[1, 2]), vec![])]).await;
        let other = MergeInput { mask, ..block("b", 1, vec![(labels("m", 1), other, vec![])]).await };
        let (mut merger, mut found) = (SeriesMerger::new(vec![other, own]).await.unwrap(), SeriesHistograms::default());
        let mut samples = merger.next_either(&mut found).await.unwrap().unwrap().samples;
        assert_eq!((samples.is_empty(), found.runs.is_empty()), (are_runs, !are_runs));
        found.runs.append_to(&mut samples);
        assert_eq!(samples.timestamps, times);
    }
}

#[test]
fn first_committed_sample_wins_for_duplicate_timestamps() {
    let first = floats(&[(10, 1.0), (20, 2.0), (30, 3.0)]);
    let late = floats(&[(5, 0.5), (20, -2.0), (25, 2.5)]);
    let want = floats(&[(5, 0.5), (10, 1.0), (20, 2.0), (25, 2.5), (30, 3.0)]);
    assert_eq!(merge_samples(vec![((1, 9), late.clone()), ((1, 1), first.clone())]), want);
    assert_eq!(merge_samples(vec![((1, 1), first), ((1, 9), late)]), want);
}

#[test]
fn interleaving_blocks_clears_not_reset_hints() {
    let histograms = |samples: &[(i64, ResetHint)]| {
        let mut columns = Columns::default();
        for (t, reset_hint) in samples {
            columns.push_histogram(*t, Arc::new(Histogram { reset_hint: *reset_hint, ..Histogram::default() }));
        }
        columns
    };
    use ResetHint::{NotReset, Unknown};
    let merged = merge_samples(vec![
        ((1, 1), histograms(&[(1, Unknown), (3, NotReset), (4, NotReset)])),
        ((1, 2), histograms(&[(2, Unknown)])),
    ]);
    let hints: Vec<_> = merged.histograms.iter().map(|(_, h)| h.reset_hint).collect();
    assert_eq!(hints, [Unknown, Unknown, Unknown, NotReset]);
}

pub(super) fn flushed_file(window_start: i64, sequence: u64, modified_ms: i64) -> AddFile {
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
            ..BlockTags::new(TimeRange::all(), 0, 0)
        },
    }
}

pub(super) fn table(adds: &[AddFile]) -> TableSnapshot {
    let tenant = TenantId::new("t").unwrap();
    let mut table = TableSnapshot::empty(&TableDir::new(&tenant, DirEncoding::At));
    for line in parse_lines(&commit_lines("shard-1-0", 1, 0, adds, &[])).unwrap() {
        table.apply_line(line).unwrap();
    }
    table.rebuild_blocks().unwrap();
    table
}

#[test]
fn finished_idle_periods_with_several_blocks_are_eligible() {
    const HOUR: i64 = 3_600_000;
    let table = table(&[
        flushed_file(-2 * HOUR, 1, 50),
        flushed_file(-4 * HOUR, 2, 60),
        flushed_file(0, 3, 50),
        flushed_file(2 * HOUR, 4, 70),
        flushed_file(DAY_MS, 5, 50),
    ]);
    let periods = |eligibility, excluded: &[BlockName]| -> Vec<(i64, usize)> {
        jobs(&table, eligibility, &excluded.iter().cloned().collect::<BTreeSet<_>>(), i64::MAX)
            .iter()
            .filter(|j| j.length <= DAY_MS)
            .map(|j| (j.start, j.blocks.len()))
            .collect()
    };
    assert_eq!(periods(Eligibility::ALWAYS, &[]), [(-DAY_MS, 2), (0, 2)]);
    // The day has not ended, but its first 8 h period has.
    assert_eq!(periods(Eligibility { ended_by_ms: DAY_MS - 1, quiet_since_ms: 100 }, &[]), [(-DAY_MS, 2), (0, 2)]);
    assert_eq!(periods(Eligibility { ended_by_ms: 8 * HOUR - 1, quiet_since_ms: 100 }, &[]), [(-DAY_MS, 2)]);
    assert_eq!(periods(Eligibility { ended_by_ms: DAY_MS, quiet_since_ms: 69 }, &[]), [(-DAY_MS, 2)]);
    let quarantined = BlockName::of_flush(Epoch(1), ShardId(0), 0, 3);
    assert_eq!(periods(Eligibility::ALWAYS, &[quarantined]), [(-DAY_MS, 2)]);
}

#[test]
fn a_job_is_interim_only_if_its_day_is_merged_later() {
    let table = table(&[flushed_file(0, 1, 0), flushed_file(7_200_000, 2, 0)]);
    let is_interim = |ended_by_ms, longest_ms| {
        let planned = jobs(&table, Eligibility { ended_by_ms, ..Eligibility::ALWAYS }, &BTreeSet::new(), longest_ms);
        planned.iter().map(|job| job.is_interim(longest_ms)).collect::<Vec<_>>()
    };
    assert_eq!(is_interim(DAY_MS / 2, i64::MAX), [true]);
    assert_eq!(is_interim(DAY_MS, i64::MAX), [false]);
    assert_eq!(is_interim(DAY_MS, DAY_MS / 2), [false], "the retention is too short for blocks of a day");
}

#[test]
fn compaction_output_is_merged_again_only_with_new_blocks() {
    let part = |part: usize, sequence: u64| {
        let mut add = flushed_file(0, sequence, 50);
        add.file.block = BlockName::of_compaction(0, sequence, part);
        (add.tags.shard, add.tags.epoch) = (None, None);
        add
    };
    let sizes = |adds: &[AddFile]| -> Vec<usize> {
        jobs(&table(adds), Eligibility::ALWAYS, &BTreeSet::new(), i64::MAX).iter().map(|j| j.blocks.len()).collect()
    };
    assert!(sizes(&[part(0, 3), part(1, 3)]).is_empty());
    assert_eq!(sizes(&[part(0, 3), part(1, 3), flushed_file(0, 9, 50)]), [3]);
    assert_eq!(sizes(&[part(0, 3), part(0, 4)]), [2]);
}

#[test]
fn exemplars_alone_do_not_rewrite_a_day() {
    let mut adds = [compacted_days(0, 0, 1, 1000), flushed_file(0, 2, 50), flushed_file(0, 3, 50)];
    adds[1..].iter_mut().for_each(|add| add.tags.samples = 0);
    let sizes = |adds: &[AddFile]| -> Vec<usize> {
        jobs(&table(adds), Eligibility::ALWAYS, &BTreeSet::new(), i64::MAX).iter().map(|j| j.blocks.len()).collect()
    };
    assert_eq!([sizes(&adds[..2]), sizes(&adds)], [vec![], vec![2]]);
}

#[test]
fn raw_samples_that_arrive_expired_stay_for_a_day() {
    let [retention, retention_1h] = [10, 100].map(|days| Duration::from_secs(days * 86_400));
    let limits = Arc::new(Limits { retention, retention_1h, ..Limits::default() });
    let expires = |written_ms: i64, after_ms: i64, is_forced: bool| {
        let mut add = flushed_file(0, 1, written_ms);
        add.tags.is_rolled_up = true;
        let retention = Retention { limits: Arc::clone(&limits), now: written_ms + after_ms, is_forced };
        !retention.expired(&table(&[add])).is_empty()
    };
    assert!(!expires(20 * DAY_MS, DAY_MS - 1, false) && expires(20 * DAY_MS, DAY_MS, false));
    assert!(expires(20 * DAY_MS, 0, true) && expires(10 * DAY_MS, DAY_MS - 1, false));
}

#[test]
fn ongoing_backfill_is_compacted_only_at_the_input_limit() {
    let history = |sequence: u64, modified_ms: i64| {
        let mut add = flushed_file(0, sequence, modified_ms);
        add.file.block = BlockName::of_history(NodeId(1), sequence, 0);
        (add.tags.shard, add.tags.samples) = (None, metrolith_catalog::store::catalog::Block::MIN_EAGER_SAMPLES);
        add
    };
    let eligibility = Eligibility { ended_by_ms: DAY_MS, quiet_since_ms: 100 };
    let first_job_size = |blocks: u64, modified_ms: i64| {
        let adds: Vec<_> = (1..=blocks).map(|sequence| history(sequence, modified_ms)).collect();
        jobs(&table(&adds), eligibility, &BTreeSet::new(), i64::MAX).first().map(|job| job.blocks.len())
    };
    assert_eq!(
        [first_job_size(2, 100), first_job_size(2, 101), first_job_size(255, 101), first_job_size(256, 101)],
        [Some(2), None, None, Some(256)]
    );
}

#[test]
fn blocks_above_the_input_limit_are_merged_in_commit_order() {
    let mut adds: Vec<_> = (0..1000).map(|n| flushed_file(0, 1000 - n, 50)).collect();
    let job = |adds: &[AddFile]| {
        let job =
            jobs(&table(adds), Eligibility { ended_by_ms: DAY_MS, quiet_since_ms: 50 }, &BTreeSet::new(), i64::MAX)
                .remove(0);
        job.blocks.iter().map(|block| block.tags.sequence).collect::<Vec<_>>()
    };
    assert_eq!(job(&adds), (1..=256).collect::<Vec<_>>());
    // The next job is eligible at once, although the first job's output is newer than `quiet_since_ms`. That output is
    // left out until all remaining blocks fit into one job.
    adds.retain(|add| add.tags.sequence > 256);
    let mut compacted = flushed_file(0, 1, 99);
    compacted.file.block = BlockName::of_compaction(0, 1, 0);
    (compacted.tags.shard, compacted.tags.epoch) = (None, None);
    adds.push(compacted);
    assert_eq!(job(&adds), (257..=512).collect::<Vec<_>>());
    adds.retain(|add| add.tags.sequence < 257 || add.tags.sequence > 1000 - 255);
    assert_eq!(job(&adds), (746..=1000).chain([1]).collect::<Vec<_>>());
}

/// A compacted block that spans the days `first..=last`.
pub(super) fn compacted_days(first: i64, last: i64, sequence: u64, samples: u64) -> AddFile {
    let mut add = flushed_file(first * DAY_MS, sequence, 50);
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
fn days_and_weeks_are_merged_while_they_fit_into_one_block() {
    let planned_jobs = |adds: &[AddFile], ended_by_ms: i64| -> Vec<(i64, i64, usize)> {
        let eligibility = Eligibility { ended_by_ms, quiet_since_ms: 100 };
        let jobs = jobs(&table(adds), eligibility, &BTreeSet::new(), i64::MAX);
        jobs.iter().map(|j| (j.start / DAY_MS, j.length / DAY_MS, j.blocks.len())).collect()
    };
    let days = |samples: u64| (0..7).map(|day| compacted_days(day, day, day as u64, samples)).collect::<Vec<_>>();
    assert_eq!(planned_jobs(&days(1000), 7 * DAY_MS), [(0, 7, 7)]);
    assert_eq!(planned_jobs(&days(1000), 7 * DAY_MS - 1), [], "the week is not over");
    assert_eq!(planned_jobs(&days(MAX_LONG_SAMPLES / 7 + 1), 7 * DAY_MS), [], "too many samples for one block");

    // A day with several blocks is compacted before its week.
    let with_late_block = [&days(1000)[..], &[flushed_file(3 * DAY_MS, 20, 50)]].concat();
    assert_eq!(planned_jobs(&with_late_block, 7 * DAY_MS), [(3, 1, 2)]);

    let weeks = |samples: u64| (0..4).map(|w| compacted_days(7 * w, 7 * w + 6, w as u64, samples)).collect::<Vec<_>>();
    assert_eq!(planned_jobs(&weeks(1000), 28 * DAY_MS), [(0, 28, 4)]);
    assert_eq!(planned_jobs(&weeks(1000), 28 * DAY_MS - 1), []);
}

#[test]
fn a_few_late_samples_do_not_rewrite_a_week() {
    let job_count = |late_samples: u64| {
        let adds = [compacted_days(0, 6, 1, 1600), compacted_days(3, 3, 2, late_samples)];
        jobs(&table(&adds), Eligibility::ALWAYS, &BTreeSet::new(), i64::MAX).len()
    };
    assert_eq!([job_count(99), job_count(200)], [0, 1]);
}

#[test]
fn late_blocks_stay_few_and_are_rewritten_few_times() {
    // They keep coming, so their period is never quiet.
    let eligibility = Eligibility { ended_by_ms: i64::MAX, quiet_since_ms: 0 };
    for last_day in [1, 3, 20] {
        let late = |sequence, samples| {
            let mut add = flushed_file(DAY_MS, sequence, 50);
            (add.tags.range.end, add.tags.samples) = (last_day * DAY_MS + 1, samples);
            add
        };
        let (mut adds, mut rewritten) = (vec![compacted_days(0, 27, 1, 1 << 24)], 0);
        for flush in 2..258 {
            adds.push(late(flush, 1));
            for job in jobs(&table(&adds), eligibility, &BTreeSet::new(), i64::MAX) {
                let samples = job.blocks.iter().map(|block| block.tags.samples).sum();
                adds.retain(|add| job.blocks.iter().all(|block| block.name != add.file.block));
                adds.push(late(flush, samples));
                rewritten += samples;
            }
            assert!(adds.len() <= 14, "{} blocks after flush {flush}", adds.len());
        }
        assert!((256..=256 * 6).contains(&rewritten), "{rewritten} samples were rewritten");
    }
}

#[test]
fn a_block_spans_at_most_an_eighth_of_the_retention() {
    const HOUR: i64 = 3_600_000;
    let windows: Vec<_> =
        (0..28 * 12).flat_map(|n| [1, 2].map(|k| flushed_file(n * 2 * HOUR, 2 * n as u64 + k, 50))).collect();
    let days: Vec<_> = (0..28).map(|day| compacted_days(day, day, day as u64, 1000)).collect();
    let longest_job_hours = |adds: &[AddFile], retention: Option<i64>| {
        let jobs = jobs(
            &table(adds),
            Eligibility::ALWAYS,
            &BTreeSet::new(),
            retention.map_or(i64::MAX, |hours| hours * HOUR / 8),
        );
        jobs.iter().map(|job| job.length / HOUR).max()
    };
    let retention_hours = [Some(6), Some(64), Some(8 * 24), None];
    assert_eq!(
        retention_hours.map(|retention_hours| longest_job_hours(&windows, retention_hours)),
        [Some(2), Some(8), Some(24), Some(24)]
    );
    let retention_hours = [Some(55), Some(56), None].map(|days| days.map(|days: i64| days * 24));
    assert_eq!(
        retention_hours.map(|retention_hours| longest_job_hours(&days, retention_hours)),
        [None, Some(7 * 24), Some(7 * 24)]
    );
}
