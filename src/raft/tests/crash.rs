//! Power loss at every write, sync and rename; damage at every frame.

use std::path::PathBuf;

use super::*;
use crate::context::LogContext;
use crate::frame::{BatchBuf, FrameHeader, FrameKind};
use crate::log::Log;
use crate::ops::WriteCallback;
use crate::segment::{SegmentHeader, Segments};
use crate::types::{Command, Entry, LeaderId, LogId, Payload, Vote};
use crate::writer::LogWriterOptions;

const OPTIONS: LogWriterOptions =
    LogWriterOptions { segment_bytes: 700, log_bytes: u64::MAX, cache_bytes: 200, recycle: true };

fn open(disk: &SimDisk) -> Result<Arc<Log>, RaftError> {
    Log::open(Arc::new(disk.clone()), PathBuf::from("/log"), OPTIONS, LogContext::new(clock(), metrics()))
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

fn entry(term: u64, index: u64) -> Entry {
    let text = format!("{term}/{index} {}", "x".repeat((index * 37 % 90) as usize));
    Entry { log_id: id(term, index), payload: Payload::Normal(Command(Bytes::from(text))) }
}

/// The operations that were acknowledged, and those that were only requested.
#[derive(Clone, Default)]
struct Expected {
    /// The acknowledged entries that have not been purged, by index.
    acked: BTreeMap<u64, Entry>,
    /// Everything ever appended.
    appended: Vec<Entry>,
    vote: Option<u64>,
    requested_vote: Option<u64>,
    /// A purge is not synced, so a crash may undo it.
    requested_purge: Option<u64>,
}

/// Runs a mix of operations on two groups until the disk fails.
async fn run_workload(log: &Arc<Log>, expected: &mut [Expected; 2]) -> io::Result<()> {
    for term in 1..4u64 {
        for (group_index, expected) in expected.iter_mut().enumerate() {
            let group = match log.group(GroupId(group_index as u64)) {
                Some(group) => group,
                None => log.create_group(GroupId(group_index as u64), 1).await?,
            };
            expected.requested_vote = Some(term);
            log.save_vote(&group, Vote::new(term, 1)).await?;
            expected.vote = Some(term);

            // A new term overwrites the last two entries of the one before.
            let last = Log::bounds(&group).0.map_or(0, |l| l.index() + 1);
            let from = last.saturating_sub(if term > 1 { 2 } else { 0 });
            if from < last {
                let keep = from.checked_sub(1).map(|index| id(term - 1, index));
                expected.acked.retain(|index, _| *index < from);
                log.truncate_after(&group, keep)?;
            }
            for index in from..from + 4 {
                let new_entry = entry(term, index);
                expected.appended.push(new_entry.clone());
                let (sender, receiver) = tokio::sync::oneshot::channel();
                log.append(&group, vec![new_entry.clone()], WriteCallback::Waiter(sender))?;
                Log::save_committed(&group, index.checked_sub(2).map(|i| id(term, i)).filter(|i| i.index() >= from));
                receiver.await.map_err(io::Error::other)??;
                expected.acked.insert(index, new_entry);
            }
            // Carry the first group's entries over, so that it no longer pins old segments.
            if group_index == 0 {
                let old_segment = log.shared.usage().newest - 1;
                while log.carry_over(&group, old_segment, u64::MAX).await? > 0 {}
            }
            // The second group is slower to purge: it pins segments.
            if term as usize > group_index {
                let upto = from;
                expected.requested_purge = Some(upto);
                log.purge(&group, id(term, upto))?;
                expected.acked.retain(|index, _| *index > upto);
            }
        }
    }
    Ok(())
}

fn assert_log_matches(log: &Log, expected: &[Expected; 2], scenario: &str) {
    for (group_index, expected) in expected.iter().enumerate() {
        let Some(group) = log.group(GroupId(group_index as u64)) else {
            assert!(expected.vote.is_none(), "{scenario}: group {group_index} is gone");
            continue;
        };
        let state = group.state.lock();
        let vote = state.vote.map(|v| v.leader_id.term);
        assert!(
            vote >= expected.vote && vote <= expected.requested_vote,
            "{scenario}: vote {vote:?}, acknowledged {:?}",
            expected.vote
        );
        let purged = state.purged.map(|p| p.index());
        assert!(purged <= expected.requested_purge, "{scenario}: purged {purged:?}");
        assert!(state.committed <= state.last(), "{scenario}: committed beyond the log");
        drop(state);
        let found = log.read(&group, 0, u64::MAX, usize::MAX).unwrap();
        for found in &found {
            assert!(expected.appended.contains(found), "{scenario}: entry {} was never written", found.log_id);
        }
        for (index, acked_entry) in &expected.acked {
            let is_present = found.iter().any(|e| e == acked_entry);
            assert!(
                is_present || purged >= Some(*index),
                "{scenario}: acknowledged entry {} is gone",
                acked_entry.log_id
            );
        }
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_power_loss_at_any_point() {
    let total = {
        let disk = SimDisk::new(0);
        let log = open(&disk).unwrap();
        run_workload(&log, &mut Default::default()).await.unwrap();
        log.close();
        disk.operations()
    };
    assert!(total > 60, "{total} operations");
    for operation in 1..=total {
        let disk = SimDisk::new(operation);
        disk.crash_at(operation);
        let mut expected = <[Expected; 2]>::default();
        if let Ok(log) = open(&disk) {
            drop(run_workload(&log, &mut expected).await);
            log.close();
        }
        for scenario in 0..6 {
            let mut disk = disk.fork(operation * 100 + scenario);
            disk.crash();
            // Power may fail again during recovery.
            if scenario % 2 == 1 {
                disk.crash_at(1 + scenario);
                drop(open(&disk));
                disk = disk.fork(scenario);
                disk.crash();
            }
            let scenario = format!("power lost at operation {operation} of {total}, scenario {scenario}");
            let log = open(&disk).unwrap_or_else(|e| panic!("{scenario}: {e}"));
            assert_log_matches(&log, &expected, &scenario);
            // The recovered log accepts further writes.
            let mut expected_later = expected.clone();
            if let Err(e) = run_workload(&log, &mut expected_later).await {
                panic!("{scenario}: {e}");
            }
            log.close();
        }
    }
}

/// Everything in the log, as text.
fn dump(log: &Log) -> String {
    let mut out = String::new();
    for group in log.groups() {
        let vote = group.state.lock().vote;
        let entries = log.read(&group, 0, u64::MAX, usize::MAX).unwrap();
        out += &format!("{} {vote:?} {:?} {entries:?}\n", group.id, Log::bounds(&group));
    }
    out
}

#[tokio::test]
async fn recovery_makes_cached_bytes_durable() {
    for operation in 1..200 {
        let disk = SimDisk::new(operation);
        if operation % 4 == 0 {
            disk.crash_at(operation);
        }
        if let Ok(log) = open(&disk) {
            if operation % 4 != 0 {
                disk.set_failing_syncs(operation % 4 == 1);
                disk.crash_at(operation);
            }
            drop(run_workload(&log, &mut Default::default()).await);
            log.close();
        }
        disk.set_failing_syncs(false);
        disk.restart();
        let before_power_loss = dump(&open(&disk).unwrap());
        disk.crash();
        assert_eq!(dump(&open(&disk).unwrap()), before_power_loss, "process died at operation {operation}");
    }
}

/// Builds a log with several segments and returns its expected content.
async fn filled_log() -> (SimDisk, [Expected; 2]) {
    let disk = SimDisk::new(5);
    let mut expected = <[Expected; 2]>::default();
    let log = open(&disk).unwrap();
    run_workload(&log, &mut expected).await.unwrap();
    log.close();
    (disk, expected)
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let names = disk.list("/log".as_ref()).unwrap().into_iter().filter(|n| n.ends_with(".log"));
    names.map(|n| PathBuf::from("/log").join(n)).collect()
}

#[tokio::test]
async fn damage_is_an_error_or_truncates_the_last_segment() {
    let (disk, expected) = filled_log().await;
    let files = segments(&disk);
    assert!(files.len() > 2);
    let (mut refused, mut opened) = (0, 0);
    for (at, path) in files.iter().enumerate() {
        let good = disk.contents(path).unwrap();
        for offset in (0..good.len()).step_by(5) {
            for kind in 0..3 {
                let mut bad = good.clone();
                match kind {
                    0 => bad[offset] ^= 0x10,
                    1 => bad[offset..].iter_mut().take(8).for_each(|b| *b = 0),
                    _ => bad.truncate(offset),
                }
                if bad == good {
                    continue;
                }
                let disk = disk.fork(1);
                disk.corrupt(path, bad);
                let scenario = format!("damage {kind} of {} at {offset}", path.display());
                match open(&disk) {
                    Err(RaftError::Corrupt { .. }) => refused += 1,
                    Err(e) => panic!("{scenario}: {e}"),
                    Ok(log) => {
                        // The damage hit padding, stale bytes or the last commit, or truncated the last file.
                        opened += 1;
                        let mut relaxed = expected.clone();
                        if at + 1 == files.len() {
                            relaxed.iter_mut().for_each(|s| s.vote = None);
                            relaxed.iter_mut().for_each(|s| s.acked.clear());
                        }
                        assert_log_matches(&log, &relaxed, &scenario);
                        log.close();
                    }
                }
            }
        }
    }
    assert!(refused > opened && opened > 0, "{refused} refused, {opened} opened");
}

#[tokio::test]
async fn commit_with_missing_padding_is_truncated() {
    for length in 1..=8 {
        let disk = SimDisk::new(1);
        let log = open(&disk).unwrap();
        let group = log.create_group(GroupId(0), 1).await.unwrap();
        let payload = Payload::Normal(Command(Bytes::from("x".repeat(length))));
        let (sender, receiver) = tokio::sync::oneshot::channel();
        log.append(&group, vec![Entry { log_id: id(1, 0), payload }], WriteCallback::Waiter(sender)).unwrap();
        receiver.await.unwrap().unwrap();
        log.close();
        let last = segments(&disk).pop().unwrap();
        let good = disk.contents(&last).unwrap();
        for cut in 1..=8 {
            let disk = disk.fork(1);
            disk.corrupt(&last, good[..good.len() - cut].to_vec());
            let result = open(&disk).map(|log| log.close());
            assert!(result.is_ok(), "{length} bytes, {cut} cut: {result:?}");
        }
    }
}

#[tokio::test]
async fn a_missing_segment_is_damage() {
    let (disk, _) = filled_log().await;
    let files = segments(&disk);
    disk.remove(&files[files.len() / 2]).unwrap();
    assert!(matches!(open(&disk), Err(RaftError::Corrupt { .. })));
}

#[tokio::test]
async fn out_of_range_counters_are_corruption() {
    let open_with = |previous_batch: u64, term, index| {
        let disk = SimDisk::new(1);
        let segments = Segments::new(Arc::new(disk.clone()), PathBuf::from("/log"));
        let mut buf = BatchBuf { bytes: Vec::new(), segment: 1, batch: previous_batch.wrapping_add(1) };
        buf.push(FrameHeader::new(FrameKind::GroupCreated, GroupId(1)).with_replica(1), |_| {});
        buf.push(FrameHeader::new(FrameKind::Purged, GroupId(1)).with_log_id(Some(&id(term, index))), |_| {});
        segments.create(SegmentHeader { number: 1, previous_end: 48, previous_batch }, &buf.bytes, false).unwrap();
        open(&disk).map(drop)
    };
    assert!(open_with(0, 1, 5).is_ok());
    for (batch, term, index) in [(0, 1, u64::MAX), (0, u64::MAX, 5), (u64::MAX, 1, 5)] {
        let result = open_with(batch, term, index);
        assert!(matches!(result, Err(RaftError::Corrupt { .. })), "{batch} {term} {index}: {result:?}");
    }
}

/// Log ids compare by term first, so a committed id with an index beyond the log can still sort before the last id.
#[tokio::test]
async fn commit_index_beyond_the_log_falls_back_to_the_purged_id() {
    let disk = SimDisk::new(1);
    let segments = Segments::new(Arc::new(disk.clone()), PathBuf::from("/log"));
    let mut buf = BatchBuf { bytes: Vec::new(), segment: 1, batch: 1 };
    buf.push(FrameHeader::new(FrameKind::GroupCreated, GroupId(1)).with_replica(1), |_| {});
    buf.push(FrameHeader::new(FrameKind::Purged, GroupId(1)).with_log_id(Some(&id(2, 8))), |_| {});
    buf.push(FrameHeader::new(FrameKind::Committed, GroupId(1)).with_log_id(Some(&id(1, 29))), |_| {});
    segments.create(SegmentHeader { number: 1, previous_end: 48, previous_batch: 0 }, &buf.bytes, false).unwrap();
    let log = open(&disk).unwrap();
    let group = log.group(GroupId(1)).unwrap();
    assert_eq!(group.state.lock().committed, Some(id(2, 8)));
}

#[tokio::test]
async fn segment_of_random_bytes_is_an_error() {
    let (disk, _) = filled_log().await;
    let rng = SeededRng::new(11);
    use metrolith_env::Rng;
    for path in segments(&disk) {
        let len = disk.contents(&path).unwrap().len();
        for _ in 0..20 {
            let disk = disk.fork(1);
            let noise = (0..rng.below(len as u64 * 2)).map(|_| rng.next_u64() as u8).collect();
            disk.corrupt(&path, noise);
            assert!(open(&disk).is_err());
        }
    }
}

#[tokio::test]
async fn snapshots_survive_power_loss_at_every_step_and_damage_is_noticed() {
    let crash_range = {
        let disk = SimDisk::new(0);
        let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
        for n in 0..12 {
            group.propose(payload(n)).await.unwrap();
        }
        let before = disk.operations();
        group.snapshot_now().await.unwrap();
        group.propose(payload(12)).await.unwrap();
        let after = disk.operations();
        host.shutdown().await;
        (before, after)
    };
    for operation in crash_range.0..=crash_range.1 + 1 {
        let disk = SimDisk::new(operation);
        let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
        for n in 0..12 {
            group.propose(payload(n)).await.unwrap();
        }
        disk.crash_at((operation + 1).saturating_sub(disk.operations()).max(1));
        let mut acked = 12;
        if group.snapshot_now().await.is_ok() && group.propose(payload(12)).await.is_ok() {
            acked = 13;
        }
        host.shutdown().await;
        disk.crash();
        let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
        let entries = journal.entries();
        assert!(entries.len() >= acked, "operation {operation}: {} of {acked}", entries.len());
        assert_eq!(entries, (0..entries.len()).map(payload).collect::<Vec<_>>(), "operation {operation}");
        group.snapshot_now().await.unwrap();
        host.shutdown().await;

        if operation == crash_range.1 {
            let name = disk.list("/node1/snapshots".as_ref()).unwrap().pop().unwrap();
            let path = PathBuf::from("/node1/snapshots").join(name);
            let good = disk.contents(&path).unwrap();
            for offset in (0..good.len() - 4).step_by(3) {
                let disk = disk.fork(1);
                let mut bad = good.clone();
                bad[offset] ^= 1;
                disk.corrupt(&path, bad);
                let result = single_replica(&disk, options(1)).await;
                assert!(matches!(result, Err(RaftError::Corrupt { .. })), "flipped byte {offset}");
            }
        }
    }
}
