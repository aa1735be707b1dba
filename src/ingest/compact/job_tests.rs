//! Tests of the planning that lets jobs run side by side: parts and scopes.
//!
//! *Invariants:* blocks are catalog entries without files.
//!
//! *Not here:* running jobs (`tests/api_http`).

use std::collections::BTreeSet;

use super::flushes::flush_jobs;
use super::parts::{ALL_KEYS, Division};
use super::plan::{Eligibility, jobs, part_jobs};
use super::rollup_plan::{MergeSize, merge_jobs};
use super::scope::{JobLease, Scope};
use super::tests::{compacted_days, flushed_file, table};
use metrolith_catalog::meta::{ShardMap, TenantMap};
use metrolith_catalog::store::catalog::{AddFile, Block, FileStats};
use metrolith_catalog::store::layout::{DataFile, HOURLY};
use metrolith_model::time::{DAY_MS, WINDOW_MS};
use metrolith_model::{BlockName, Epoch, ShardId, TenantId, TimeRange};

const QUARTER: u64 = 1 << 62;

/// Gives a block 100 series in each of the quarters `first..=last` of all keys and hashes.
fn in_quarters(mut add: AddFile, first: u64, last: u64) -> AddFile {
    let hashes = || (first..=last).flat_map(|n| [n * QUARTER, n * QUARTER + (QUARTER - 1)]).map(|hash| hash as i64);
    add.file.block = BlockName(format!("{}-{first}", add.file.block).into());
    add.stats.rows = 100 * (last - first + 1);
    add.stats.min.insert("series_hash".into(), hashes().min().unwrap().into());
    add.stats.max.insert("series_hash".into(), hashes().max().unwrap().into());
    add.stats.shard_keys = Some(((first << 30) as u32, (((last + 1) << 30) - 1) as u32));
    add
}

fn flush_of_quarter(quarter: u64, window_start: i64, sequence: u64) -> AddFile {
    let mut add = in_quarters(flushed_file(window_start, sequence, 0), quarter, quarter);
    add.tags.shard = Some(ShardId(quarter as u32));
    add
}

/// The first and last quarter, the number of blocks and the cut of each job.
fn planned(adds: &[AddFile], max_series: u64, shards: u32) -> Vec<(u64, u64, usize, Option<u64>)> {
    let jobs = part_jobs(
        &table(adds),
        Eligibility::ALWAYS,
        &BTreeSet::new(),
        i64::MAX,
        Division { max_series, shards, ..Division::NONE },
    );
    jobs.iter().map(|p| (p.keys.start() / QUARTER, p.keys.end() / QUARTER, p.job.blocks.len(), p.cut)).collect()
}

#[test]
fn a_large_period_is_halved_down_to_single_shards() {
    let flushes = Vec::from_iter((0..12).map(|n| flush_of_quarter(n % 4, (n / 4) as i64 * WINDOW_MS, n)));
    assert_eq!(planned(&flushes, 400, 4), [(0, 3, 12, None)]);
    assert_eq!(planned(&flushes, 399, 4), [(0, 1, 6, None), (2, 3, 6, None)]);
    assert_eq!(planned(&flushes, 1, 4), [0, 1, 2, 3].map(|n| (n, n, 3, None)));
}

#[test]
fn a_window_that_was_flushed_twice_counts_its_series_once() {
    let mut blocks = Vec::from_iter((0..8).map(|n| flush_of_quarter(n % 4, 0, n)));
    assert_eq!(planned(&blocks, 400, 4), [(0, 3, 8, None)]);
    blocks.iter_mut().for_each(|block| block.tags.shard = None);
    assert_eq!(planned(&blocks, 400, 4), [(0, 1, 4, None), (2, 3, 4, None)], "imports may have other series each");
}

#[test]
fn finished_parts_are_rewritten_only_for_their_own_late_samples() {
    let parts = [0, 2].map(|n| in_quarters(compacted_days(0, 0, 1 + n, 1000), n, n + 1));
    let with_late = |first, last| [&parts[..], &[in_quarters(flushed_file(0, 9, 0), first, last)]].concat();
    assert_eq!(planned(&parts, 300, 4), []);
    assert_eq!(planned(&with_late(3, 3), 300, 4), [(2, 3, 2, None)]);
    assert_eq!(planned(&with_late(0, 3), 300, 4), [(0, 3, 1, Some(2 * QUARTER))]);
    let quarters = [0, 1, 2, 3].map(|n| in_quarters(compacted_days(0, 0, 1 + n, 1000), n, n));
    assert_eq!(planned(&quarters, 100, 3), [], "after a reshard");
    let by_hashes = quarters.map(|add| AddFile { stats: FileStats { shard_keys: None, ..add.stats }, ..add });
    assert_eq!(planned(&by_hashes, 100, 4), [], "of an earlier release");
}

#[test]
fn days_that_were_compacted_side_by_side_are_merged() {
    let days = [0, 1].map(|day| compacted_days(day, day, 5, 1000));
    assert_eq!(jobs(&table(&days), Eligibility::ALWAYS, &BTreeSet::new(), i64::MAX).len(), 1);
}

#[test]
fn large_rollups_are_merged_by_the_parts_of_their_fullest_day() {
    let rollup = |n: u64| {
        let day = (n / 4) as i64;
        let mut add = in_quarters(compacted_days(day, day, 1 + n, 1000), n % 4, n % 4);
        let name = BlockName(format!("{}-v2-{n:016x}", add.file.block).into());
        add.file = DataFile::new(HOURLY, "rollup_series", day * DAY_MS, name);
        add
    };
    let week = table(&Vec::from_iter((0..28).map(rollup)));
    let inputs = |size, max_series, max_inputs| {
        let division = Division { max_series, shards: 4, max_inputs };
        let jobs = merge_jobs(&week, (7 * DAY_MS, i64::MAX), size, division, &|_| true);
        Vec::from_iter(jobs.iter().map(|(_, job)| job.units[0].stored.len()))
    };
    assert_eq!(inputs(MergeSize::Small, 10_000, 100), [28]);
    assert_eq!(inputs(MergeSize::Small, 400, 100), [0; 0]);
    assert_eq!(inputs(MergeSize::Any, 400, 100), [28]);
    assert_eq!(inputs(MergeSize::Any, 200, 100), [14, 14]);
    assert_eq!(inputs(MergeSize::Any, 200, 13), [0; 0], "too little memory");
}

#[test]
fn only_another_job_in_the_same_scope_prevents_a_commit() {
    let scope = Scope { times: TimeRange::new(DAY_MS, 2 * DAY_MS - 1), keys: 0..=QUARTER - 1 };
    let input = in_quarters(flushed_file(DAY_MS, 1, 0), 0, 0);
    let (planned, mut retagged) = (table(std::slice::from_ref(&input)), input.clone());
    retagged.tags.deletes_applied = 7;
    for (case, current, may_commit) in [
        ("a flush", vec![input.clone(), flushed_file(DAY_MS, 2, 0)], true),
        ("another day", vec![input.clone(), compacted_days(2, 2, 1, 1)], true),
        ("another part", vec![input.clone(), in_quarters(compacted_days(1, 1, 1, 1), 1, 1)], true),
        ("a longer period", vec![input.clone(), compacted_days(0, 6, 1, 1)], false),
        ("a delete that can finish", vec![retagged], false),
        ("an expiry", vec![], false),
    ] {
        assert_eq!(scope.is_unchanged(&planned, &table(&current)), may_commit, "{case}");
    }
}

#[test]
fn the_name_of_a_lease_is_pinned() {
    let lease = JobLease { scope: Scope { times: TimeRange::new(-5, 9), keys: ALL_KEYS }, sequence: 12 };
    let name = lease.name(&TenantId::new("team-1").unwrap());
    assert_eq!(name, "compact-team-1/-5/9/0/ffffffffffffffff/12");
    assert_eq!(JobLease::parse(&name), Some(lease));
}

#[test]
fn a_window_is_merged_once_each_shard_of_a_part_has_flushed_it() {
    let flush = |shard: u64, sequence, samples| {
        let mut add = flush_of_quarter(shard, 0, sequence);
        add.tags.samples = samples;
        add
    };
    let all = [0, 1, 2, 3].map(|shard| flush(shard, 1, 60_000));
    let with_history = [&all[..], &[flush(0, Block::HEAD_SEQUENCE + 1, 1)]].concat();
    for (case, adds, max_series, ended_by_ms, inputs) in [
        ("all shards", &all[..], 1000, WINDOW_MS, &[4][..]),
        ("one is missing", &all[..3], 1000, WINDOW_MS, &[]),
        ("flushed before its time", &all, 1000, WINDOW_MS - 1, &[]),
        ("a trickle", &[0, 1, 2, 3].map(|shard| flush(shard, 1, 10)), 1000, WINDOW_MS, &[]),
        ("history waits for the heads", &with_history, 1000, WINDOW_MS, &[4]),
        ("two parts", &all, 200, WINDOW_MS, &[2, 2]),
        ("one part is complete", &all[..3], 200, WINDOW_MS, &[2]),
    ] {
        let (map, division) =
            (ShardMap { epoch: Epoch(1), shards: 4 }, Division { max_series, shards: 4, ..Division::NONE });
        let jobs = flush_jobs(
            table(adds).blocks().iter(),
            &TenantMap { map, is_by_key: true, ..Default::default() },
            division,
            ended_by_ms,
        );
        assert_eq!(Vec::from_iter(jobs.iter().map(|part| part.job.blocks.len())), inputs, "{case}");
    }
}

#[test]
fn the_flush_of_a_shard_that_has_split_is_cut_for_the_parts() {
    let mut map =
        TenantMap { map: ShardMap { epoch: Epoch(1), shards: 4 }, home: Some(ShardId(0)), ..TenantMap::default() };
    map.splits.add(map.plan_split(ShardId(0), 4).unwrap().into());
    let flush = |shard: Option<u32>, first, last| {
        let mut add = in_quarters(flushed_file(0, 1, 0), first, last);
        (add.tags.shard, add.tags.samples) = (shard.map(ShardId), 60_000);
        add
    };
    let planned = |own: &[AddFile]| {
        let adds = [own, &[1, 2, 3].map(|shard| flush(Some(shard), shard.into(), shard.into()))].concat();
        let division = Division { max_series: 400, shards: 4, ..Division::NONE };
        let jobs = flush_jobs(table(&adds).blocks().iter(), &map, division, WINDOW_MS);
        Vec::from_iter(jobs.iter().map(|part| (part.job.blocks.len(), part.cut)))
    };
    assert_eq!(planned(&[flush(Some(0), 0, 3)]), [(1, Some(2 * QUARTER))]);
    let mut upper = flush(None, 2, 3);
    upper.file.block = BlockName("upper".into());
    assert_eq!(planned(&[flush(None, 0, 1), upper]), [(2, None), (3, None)]);
}
