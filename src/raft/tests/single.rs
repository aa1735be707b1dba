//! Groups of one replica on a shared log.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::*;
use crate::peers::Peers;
use metrolith_env::clock::ManualClock;

#[tokio::test]
async fn proposal_returns_once_applied_and_survives_a_restart() {
    let disk = SimDisk::new(1);
    let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
    assert!(group.is_leader());
    let mut last = 0;
    for n in 0..50 {
        let applied = group.propose(payload(n)).await.unwrap();
        assert_eq!(applied.reply, (n + 1).to_string());
        assert!(
            applied.index > last && group.applied_index() >= applied.index && group.durable_index() >= applied.index
        );
        last = applied.index;
    }
    assert!(group.read_index().await.unwrap() >= last);
    assert_eq!(journal.entries().len(), 50);
    host.shutdown().await;
    disk.crash();

    let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
    assert_eq!(journal.entries(), (0..50).map(payload).collect::<Vec<_>>());
    assert_eq!(group.propose(payload(50)).await.unwrap().reply, "51");
    assert_eq!(host.stored_groups(), [GROUP]);
    host.shutdown().await;
}

#[tokio::test]
async fn many_proposals_at_once_share_group_commits() {
    let disk = SimDisk::new(1);
    let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
    let before = disk.operations();
    let handles = (0..200).map(|n| {
        let group = group.clone();
        tokio::spawn(async move { group.propose(payload(n)).await.unwrap() })
    });
    let handles: Vec<_> = handles.collect();
    for handle in handles {
        handle.await.unwrap();
    }
    assert_eq!(journal.entries().len(), 200);
    assert!(
        disk.operations() - before < 400,
        "proposals did not share writes and syncs: {}",
        disk.operations() - before
    );
    host.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_frees_the_log_and_bounds_the_replay() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    for n in 0..100 {
        group.propose(payload(n)).await.unwrap();
    }
    let segments = || disk.list("/node1/log".as_ref()).unwrap().into_iter().filter(|n| n.ends_with(".log")).count();
    assert!(segments() > 4);
    let covered = group.snapshot_now().await.unwrap();
    assert!(covered >= 100);
    group.propose(payload(100)).await.unwrap();
    group.propose(payload(101)).await.unwrap();
    assert_eq!(segments(), 1);
    group.snapshot_now().await.unwrap();
    assert_eq!(disk.list("/node1/snapshots".as_ref()).unwrap().len(), 1);
    group.propose(payload(102)).await.unwrap();
    host.shutdown().await;
    disk.crash();

    let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
    assert_eq!(journal.entries(), (0..103).map(payload).collect::<Vec<_>>());
    assert_eq!(group.propose(payload(103)).await.unwrap().reply, "104");
    host.shutdown().await;
}

#[tokio::test]
async fn a_small_state_is_snapshotted_long_before_the_log_is_full() {
    let disk = SimDisk::new(1);
    let options = || HostOptions { snapshot_log_bytes: 1 << 20, ..options(1) };
    let (host, group, _) = single_replica(&disk, options()).await.unwrap();
    let log = Arc::clone(&group.inner.log);
    let first_segment = log.oldest_segment();
    let mut written = 0;
    while log.snapshot_bytes.load(Ordering::Relaxed) == 0 {
        group.propose(payload(written)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        written += 1;
        assert!(written < 3000, "the log has {} bytes", host.log_bytes());
    }
    assert_eq!(log.oldest_segment(), first_segment, "followers and the archive may need the entries");
    // A journal is as large as its entries, so a further snapshot would not pay.
    for n in written..2 * written {
        group.propose(payload(n)).await.unwrap();
        assert!(!host.has_long_replay(&group));
    }
    drop(log);
    host.shutdown().await;
    disk.crash();

    let (host, group, journal) = single_replica(&disk, options()).await.unwrap();
    assert_eq!(journal.entries(), (0..2 * written).map(payload).collect::<Vec<_>>());
    assert_ne!(group.inner.log.snapshot_bytes.load(Ordering::Relaxed), 0);
    host.shutdown().await;
}

/// Writes past the log's size limit, and continues until the log has been trimmed.
async fn write_until_trimmed(host: &Host, busy: &Group) {
    for n in 0..2000 {
        busy.propose(payload(n)).await.unwrap();
    }
    // Trimming runs concurrently with the proposals, so poll the log's size.
    for n in 2000.. {
        busy.propose(payload(n)).await.unwrap();
        let log_bytes = host.log_bytes();
        if log_bytes < 40 << 10 {
            break;
        }
        assert!(n < 20_000, "{log_bytes} bytes of log");
    }
}

#[tokio::test]
async fn groups_that_pin_a_long_log_are_snapshotted() {
    let disk = SimDisk::new(1);
    let (host, busy, _) =
        single_replica(&disk, HostOptions { snapshot_log_bytes: 20 << 10, ..options(1) }).await.unwrap();
    let idle = host.start_group(GroupId(9), Box::new(Journal::default()), Bootstrap::SingleVoter).await.unwrap();
    idle.propose(payload(0)).await.unwrap();
    write_until_trimmed(&host, &busy).await;
    host.shutdown().await;
}

#[tokio::test]
async fn group_without_a_majority_does_not_prevent_trimming() {
    let disk = SimDisk::new(1);
    let (host, busy, _) =
        single_replica(&disk, HostOptions { snapshot_log_bytes: 20 << 10, ..options(1) }).await.unwrap();
    // This group's first entry, its membership, is never committed.
    let members = (1..=3).map(|n| (ReplicaId(n), Peer { node: NodeId(n) })).collect();
    let bootstrap = Bootstrap::Members { replica: ReplicaId(1), members };
    host.start_group(GroupId(9), Box::new(Journal::default()), bootstrap).await.unwrap();
    write_until_trimmed(&host, &busy).await;
    host.shutdown().await;
    disk.crash();

    let (host, _, _) = single_replica(&disk, options(1)).await.unwrap();
    assert_eq!(host.open_group_log(GroupId(9), 1).await.unwrap().flushed(), Some(0));
    host.shutdown().await;
}

#[tokio::test]
async fn failed_sync_is_fatal() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    disk.set_failing_syncs(true);
    assert!(matches!(group.propose(payload(0)).await, Err(RaftError::Fatal { .. })));
    assert!(matches!(host.fatal().await, RaftError::Fatal { .. }));
    disk.set_failing_syncs(false);
    assert!(group.propose(payload(1)).await.is_err(), "no retry of a failed sync");
    host.shutdown().await;
    disk.crash();
    let (host, _, journal) = single_replica(&disk, options(1)).await.unwrap();
    assert!(journal.entries().is_empty());
    host.shutdown().await;
}

#[tokio::test]
async fn full_disk_stalls_the_log_until_space_is_freed() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    disk.set_full(true);
    let proposal = tokio::spawn({
        let group = group.clone();
        async move { group.propose(payload(0)).await }
    });
    while !host.is_stalled() {
        tokio::task::yield_now().await;
    }
    assert!(matches!(group.propose(payload(1)).await, Err(RaftError::Unavailable { .. })));
    group.read_index().await.unwrap();
    disk.set_full(false);
    proposal.await.unwrap().unwrap();
    assert!(!host.is_stalled());
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_on_a_full_disk_waits_for_space() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    group.propose(payload(0)).await.unwrap();
    host.shutdown().await;
    disk.restart();
    disk.set_full(true);
    let startup = tokio::spawn({
        let disk = disk.clone();
        async move { single_replica(&disk, options(1)).await }
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!startup.is_finished());
    disk.set_full(false);
    let (host, group, journal) = startup.await.unwrap().unwrap();
    assert_eq!(journal.entries().len(), 1);
    group.propose(payload(1)).await.unwrap();
    host.shutdown().await;
}

#[tokio::test]
async fn snapshot_waits_for_space_without_blocking_reads() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    group.propose(payload(0)).await.unwrap();
    disk.set_full(true);
    let snapshot = tokio::spawn({
        let group = group.clone();
        async move { group.snapshot_now().await }
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!snapshot.is_finished());
    group.read_index().await.unwrap();
    disk.set_full(false);
    assert!(snapshot.await.unwrap().unwrap() > 0);
    group.propose(payload(1)).await.unwrap();
    host.shutdown().await;
}

#[tokio::test]
async fn rejects_oversized_entries_and_duplicate_or_unknown_groups() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    let huge = Bytes::from(vec![0; (64 << 20) + 1]);
    assert!(matches!(group.propose(huge).await, Err(RaftError::TooLarge { .. })));
    let duplicate = host.start_group(GROUP, Box::new(Journal::default()), Bootstrap::SingleVoter).await;
    assert!(matches!(duplicate, Err(RaftError::NoSuchGroup { .. })));
    let unknown = host.start_group(GroupId(1), Box::new(Journal::default()), Bootstrap::Resume).await;
    assert!(matches!(unknown, Err(RaftError::NoSuchGroup { .. })));
    host.shutdown().await;
}

#[tokio::test]
async fn a_deleted_group_does_not_come_back() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    let other = host.start_group(GroupId(9), Box::new(Journal::default()), Bootstrap::SingleVoter).await.unwrap();
    for n in 0..50 {
        group.propose(payload(n)).await.unwrap();
    }
    group.snapshot_now().await.unwrap();
    host.delete_group(GROUP).await.unwrap();
    other.propose(payload(0)).await.unwrap();
    host.shutdown().await;
    disk.crash();
    let host = super::host(&disk, options(1)).await.unwrap();
    assert_eq!(host.stored_groups(), [GroupId(9)]);
    assert!(disk.list("/node1/snapshots".as_ref()).unwrap().iter().all(|n| n.starts_with("0000000000000009")));
    host.shutdown().await;
}

#[tokio::test]
async fn reads_on_a_removed_replica_fail_immediately() {
    let disk = SimDisk::new(5);
    // The clock is frozen, so no deadline expires. The router has peers, so reads would normally be retried.
    let (frozen_clock, router) = (Arc::new(ManualClock::at(0)), Arc::new(Router::over(Peers::default())));
    let (rng, disk) = (Arc::new(SeededRng::new(5)), Arc::new(disk));
    let host = Host::open_with_router(options(1), disk, frozen_clock, rng, metrics(), router).await.unwrap();
    let group = host.start_group(GROUP, Box::new(Journal::default()), Bootstrap::SingleVoter).await.unwrap();
    group.read_index().await.unwrap();
    host.delete_group(GROUP).await.unwrap();
    let result = tokio::time::timeout(Duration::from_secs(10), group.read_index()).await;
    assert!(matches!(result.unwrap(), Err(RaftError::Unavailable { .. })));
    host.shutdown().await;
}

#[tokio::test]
async fn snapshot_overrides_a_conflicting_log_tail() {
    use crate::codec::log_id;
    use crate::context::LogContext;
    use crate::log::Log;
    use crate::snapshot::Snapshots;
    use crate::types::{SnapshotMeta, Vote};
    use crate::writer::LogWriterOptions;

    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    for n in 0..6 {
        group.propose(payload(n)).await.unwrap();
    }
    let last = group.applied_index();
    host.shutdown().await;

    // Another leader's snapshot reached the disk, but the truncation of the log did not.
    let writer = LogWriterOptions { segment_bytes: 4 << 10, log_bytes: u64::MAX, cache_bytes: 512, recycle: true };
    let log =
        Log::open(Arc::new(disk.clone()), "/node1/log".into(), writer, LogContext::new(clock(), metrics())).unwrap();
    log.save_vote(&log.group(GROUP).unwrap(), Vote::new(9, 2)).await.unwrap();
    log.close();
    let leader_journal = Journal::default();
    leader_journal.0.lock().push((last - 2, Bytes::from_static(b"theirs")));
    let meta = SnapshotMeta { last_log_id: Some(log_id(9, 2, last - 2)), ..SnapshotMeta::default() };
    let snapshots =
        Snapshots::new(Arc::new(disk.clone()), LogContext::new(clock(), metrics()), "/node1/snapshots".into(), GROUP);
    snapshots.save(&meta, leader_journal.clone().snapshot().unwrap()).unwrap();

    let host = super::host(&disk, options(1)).await.unwrap();
    let journal = Journal::default();
    let group = host.start_group(GROUP, Box::new(journal.clone()), Bootstrap::Resume).await.unwrap();
    assert_eq!((journal.entries(), group.applied_index()), (leader_journal.entries(), last - 2));
    host.shutdown().await;
}

#[tokio::test]
async fn the_only_replica_keeps_no_applied_entry_in_memory() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    for n in 0..50 {
        group.propose(payload(n)).await.unwrap();
    }
    let cached = group.inner.log.state.lock().slots.iter().filter(|slot| slot.cached.is_some()).count();
    assert!(cached <= 2, "{cached} entries are kept, only the last may not have been applied in time");
    host.shutdown().await;
}

#[tokio::test]
async fn a_group_waits_for_its_own_election_however_long_the_disk_takes() {
    let disk = SimDisk::new(1);
    single_replica(&disk, options(1)).await.unwrap().0.shutdown().await;
    let host = host(&disk, options(1)).await.unwrap();
    disk.set_full(true);
    let mut start = std::pin::pin!(host.start_group(GROUP, Box::new(Journal::default()), Bootstrap::Resume));
    tokio::time::pause();
    assert!(tokio::time::timeout(Duration::from_secs(3600), &mut start).await.is_err());
    tokio::time::resume();
    disk.set_full(false);
    assert!(start.await.unwrap().is_leader());
    host.shutdown().await;
}

#[tokio::test]
async fn expendable_entries_wait_for_the_next_write_while_the_replica_is_alone() {
    let disk = SimDisk::new(1);
    let (host, group, journal) = single_replica(&disk, options(1)).await.unwrap();
    group.set_expendable(|entry| entry == b"pulse");
    let is_durable =
        async |entry: &'static str| group.propose(entry.into()).await.unwrap().index <= group.durable_index();
    let operations = disk.operations();
    assert!(!is_durable("pulse").await && !is_durable("pulse").await);
    assert_eq!((disk.operations(), journal.entries().len()), (operations, 2));
    assert!(is_durable("other").await);
    group.add_learner(ReplicaId(2), NodeId(2)).await.unwrap();
    assert!(is_durable("pulse").await);
    host.shutdown().await;
    disk.crash();
    let (host, _, journal) = single_replica(&disk, options(1)).await.unwrap();
    assert_eq!(journal.entries(), ["pulse", "pulse", "other", "pulse"]);
    host.shutdown().await;
}
