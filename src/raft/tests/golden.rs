//! Reads a segment written by the previous release.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::*;
use crate::codec::{GroupCheckpoint, put_checkpoint};
use crate::context::LogContext;
use crate::frame::{BatchBuf, FrameHeader, FrameKind};
use crate::log::Log;
use crate::segment::{SegmentHeader, Segments};
use crate::types::{Command, Entry, LeaderId, LogId, Membership, Payload, Peer, Vote};
use crate::writer::LogWriterOptions;
use metrolith_fixtures::golden::golden;

const OPTIONS: LogWriterOptions =
    LogWriterOptions { segment_bytes: 4096, log_bytes: u64::MAX, cache_bytes: 0, recycle: false };

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 6 }, index)
}

/// Entries 4 to 7 of the second group.
fn entries() -> Vec<Entry> {
    let members = Membership::new(
        vec![BTreeSet::from([6]), BTreeSet::from([6, 9])],
        BTreeMap::from([(6, Peer { node: NodeId(1) }), (9, Peer { node: NodeId(2) })]),
    );
    let payloads = [
        Payload::Blank,
        Payload::Normal(Command(Bytes::from_static(b"one"))),
        Payload::Membership(members.unwrap()),
        Payload::Normal(Command(Bytes::from_static(b"another one"))),
    ];
    payloads.into_iter().zip(4..).map(|(payload, index)| Entry { log_id: id(3, index), payload }).collect()
}

/// Writes a segment with every frame kind, for a deleted group and a group that starts from a checkpoint.
fn write_segment(disk: &SimDisk) {
    let mut buf = BatchBuf { bytes: Vec::new(), segment: 1, batch: 12 };
    let (deleted_group, group) = (GroupId(1), GroupId(5));
    let vote = Vote { leader_id: LeaderId { term: 2, node_id: 6 }, committed: true };
    let checkpoint =
        GroupCheckpoint { replica: 6, vote: Some(vote), purged: Some(id(2, 3)), committed: Some(id(2, 3)) };
    buf.push(FrameHeader::new(FrameKind::Checkpoint, group), |out| put_checkpoint(out, &checkpoint));
    buf.push(FrameHeader::new(FrameKind::GroupCreated, deleted_group).with_replica(8), |_| {});
    buf.push(FrameHeader::new(FrameKind::Vote, group).with_vote(3, 6, true), |_| {});
    let mut all = entries();
    let overwritten = Entry { log_id: id(2, 7), payload: Payload::Blank };
    let last = all.pop().unwrap();
    for entry in all.iter().chain([&overwritten]) {
        buf.push_entry(group, entry);
    }
    buf.push(FrameHeader::new(FrameKind::TruncateAfter, group).with_log_id(Some(&id(3, 6))), |_| {});
    buf.push_entry(group, &last);
    buf.push(FrameHeader::new(FrameKind::Purged, group).with_log_id(Some(&id(3, 4))), |_| {});
    buf.push(FrameHeader::new(FrameKind::Committed, group).with_log_id(Some(&id(3, 6))), |_| {});
    buf.push(FrameHeader::new(FrameKind::GroupDeleted, deleted_group), |_| {});
    let segments = Segments::new(Arc::new(disk.clone()), PathBuf::from("/log"));
    let header = SegmentHeader { number: 1, previous_end: 48, previous_batch: 11 };
    segments.create(header, &buf.bytes, false).unwrap();
}

#[tokio::test]
async fn reads_a_log_of_the_previous_release() {
    let disk = SimDisk::new(1);
    write_segment(&disk);
    let path = Segments::new(Arc::new(disk.clone()), PathBuf::from("/log")).path(1);
    let golden_segment = golden("log_segment_1.bin", &disk.contents(&path).unwrap());
    disk.corrupt(&path, golden_segment);
    let shared = LogContext::new(clock(), metrics());
    let log = Log::open(Arc::new(disk.clone()), PathBuf::from("/log"), OPTIONS, shared).unwrap();
    assert!(log.group(GroupId(1)).is_none());
    let group = log.group(GroupId(5)).unwrap();
    assert_eq!(group.replica, 6);
    assert_eq!(log.read(&group, 0, u64::MAX, usize::MAX).unwrap(), entries()[1..]);
    let state = group.state.lock();
    assert_eq!((state.purged, state.committed), (Some(id(3, 4)), Some(id(3, 6))));
    assert_eq!(
        state.vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id, vote.committed)),
        Some((3, 6, true))
    );
}
