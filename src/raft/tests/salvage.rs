//! Damaged logs: intact entries are replayed in order, and the rebuilt log is usable.

use std::path::PathBuf;

use super::*;
use crate::{NewLog, ReplayStep, ReplaySummary, Salvage};

const ENTRIES: usize = 60;

/// Writes a log of [`ENTRIES`] entries, and returns its disk and the paths of its segments.
async fn filled_log(with_snapshot: bool) -> (SimDisk, Vec<PathBuf>) {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    for n in 0..ENTRIES {
        group.propose(payload(n)).await.unwrap();
        if with_snapshot && n == ENTRIES / 2 {
            group.snapshot_now().await.unwrap();
        }
    }
    host.shutdown().await;
    let names = disk.list("/node1/log".as_ref()).unwrap().into_iter().filter(|name| name.ends_with(".log"));
    let segments = names.map(|name| PathBuf::from("/node1/log").join(name)).collect();
    (disk, segments)
}

fn read(disk: &SimDisk) -> Salvage {
    Salvage::read(Arc::new(disk.clone()), "/node1".into(), clock(), metrics()).unwrap()
}

/// Replays the group into a journal.
fn replay(salvage: &mut Salvage) -> (Journal, ReplaySummary) {
    let mut journal = Journal::default();
    let summary = salvage.replay(GROUP, &mut |step| {
        match step {
            ReplayStep::Restore(from) => journal.restore(from)?,
            ReplayStep::Entry(index, entry) => drop(journal.apply(index, entry)),
            ReplayStep::Lost(lost) => assert!(lost > 0),
        }
        Ok(())
    });
    (journal, summary.unwrap())
}

#[tokio::test]
async fn intact_log_has_no_damage() {
    for with_snapshot in [false, true] {
        let (disk, _) = filled_log(with_snapshot).await;
        let mut salvage = read(&disk);
        let (journal, summary) = replay(&mut salvage);
        assert_eq!((salvage.damage.as_slice(), summary.lost), (&[][..], 0));
        assert_eq!(journal.entries(), (0..ENTRIES).map(payload).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn only_damaged_entries_are_lost_and_the_new_log_works() {
    let (disk, segments) = filled_log(true).await;
    let mut gaps = 0;
    for path in &segments {
        let good = disk.contents(path).unwrap();
        for at in (0..good.len()).step_by(211) {
            let disk = disk.fork(1);
            let mut bad = good.clone();
            bad[at..].iter_mut().take(16).for_each(|byte| *byte ^= 0x5a);
            disk.corrupt(path, bad);
            let scenario = format!("{} at {at}", path.display());
            let mut salvage = read(&disk);
            let (journal, summary) = replay(&mut salvage);
            let entries = journal.entries();
            // The 16 damaged bytes touch at most two frames, or the end of the last group commit.
            assert!(entries.len() + 2 >= ENTRIES, "{scenario}: {} entries are left", entries.len());
            let mut expected = (0..ENTRIES).map(payload);
            assert!(entries.iter().all(|entry| expected.any(|other| other == *entry)), "{scenario}: out of order");
            gaps += u64::from(summary.lost > 0);

            assert_rebuilt_log_works(&disk, &salvage, &summary, journal).await;
        }
    }
    assert!(gaps > 5, "{gaps} of the damaged logs lack entries in their middle");
}

#[tokio::test]
async fn damaged_snapshot_is_reported_and_later_entries_are_replayed() {
    let (disk, _) = filled_log(true).await;
    let name = disk.list("/node1/snapshots".as_ref()).unwrap().pop().unwrap();
    let path = PathBuf::from("/node1/snapshots").join(name);
    let mut bad = disk.contents(&path).unwrap();
    let middle = bad.len() / 2;
    bad[middle] ^= 1;
    disk.corrupt(&path, bad);
    let mut salvage = read(&disk);
    let (journal, summary) = replay(&mut salvage);
    assert_eq!(salvage.damage[0].file, path);
    assert!(summary.lost > 0 && !journal.entries().is_empty());
    assert_rebuilt_log_works(&disk, &salvage, &summary, journal).await;
}

/// Builds a new log and checks that its group elects itself and accepts entries.
async fn assert_rebuilt_log_works(disk: &SimDisk, salvage: &Salvage, summary: &ReplaySummary, journal: Journal) {
    let entries = journal.entries();
    let new_log = NewLog::create(Arc::new(disk.clone()), ("/new".into(), NodeId(1)), clock(), metrics()).unwrap();
    new_log.add(salvage, GROUP, summary, journal.clone().snapshot().unwrap()).await.unwrap();
    new_log.finish().unwrap();
    let host = host(disk, HostOptions { dir: "/new".into(), ..options(1) }).await.unwrap();
    let new_journal = Journal::default();
    let group = host.start_group(GROUP, Box::new(new_journal.clone()), Bootstrap::Resume).await.unwrap();
    assert_eq!(new_journal.entries(), entries);
    group.propose(payload(ENTRIES)).await.unwrap();
    assert_eq!(new_journal.entries().len(), entries.len() + 1);
    host.shutdown().await;
}

#[tokio::test]
async fn group_that_lost_everything_is_rebuilt() {
    let disk = SimDisk::new(1);
    let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
    group.propose(payload(0)).await.unwrap();
    group.snapshot_now().await.unwrap();
    host.shutdown().await;
    let snapshots = PathBuf::from("/node1/snapshots");
    for name in disk.list(&snapshots).unwrap() {
        disk.remove(&snapshots.join(name)).unwrap();
    }
    let result = single_replica(&disk, options(1)).await.map(drop);
    assert!(result.unwrap_err().to_string().contains("the snapshot of shard 6 is missing"));
    let mut salvage = read(&disk);
    let (journal, summary) = replay(&mut salvage);
    assert!(summary.lost > 0 && journal.entries().is_empty(), "{summary:?}");
    assert_rebuilt_log_works(&disk, &salvage, &summary, journal).await;
}
