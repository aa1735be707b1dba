//! Reads the intact parts of a damaged log and builds a new log from them.
//!
//! *Invariants:* the damaged log is never modified. Only intact frames are used; the ranges between them are reported
//! as [`Damage`]. Entries are replayed in index order, and missing indexes are reported as a *gap*.
//!
//! *Not here:* how state machines handle a gap (`node::repair`); a torn final commit, which is not damage (`recover`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::context::LogContext;
use crate::error::RaftError;
use crate::frame::{self, FrameHeader, FrameKind};
use crate::log::{Log, read_entry};
use crate::metrics::Metrics;
use crate::recover::{RecoveredGroup, Replay, len_without_zeros};
use crate::segment::{HEADER, Segment, SegmentHeader, Segments};
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::state_machine::SnapshotWriter;
use crate::types::{
    Command, GroupId, LeaderId, LogId, Membership, Payload, Peer, ReplicaId, SnapshotMeta, StoredMembership, Vote,
    next_index,
};
use crate::writer::LogWriterOptions;
use metrolith_env::{Clock, Disk, DiskFile};
use metrolith_model::cold::Tree;
use metrolith_model::ids::NodeId;

/// Granularity, in bytes, at which unreadable data is skipped.
const SECTOR: usize = 4096;
/// Limit on how far a frame's group commit number may be ahead of the last intact frame's. Bytes that claim a higher
/// number are skipped without computing their checksum.
const MAX_MISSING_COMMITS: u64 = 1 << 32;

/// An unusable byte range of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    pub file: PathBuf,
    /// Start offset, inclusive.
    pub from: u64,
    /// End offset, exclusive; `u64::MAX` if the whole file is missing or unusable.
    pub to: u64,
}

/// The readable part of a log.
pub struct Salvage {
    pub damage: Vec<Damage>,
    /// Number of segments.
    pub segments: usize,
    /// Size of an incomplete write at the end of the log.
    pub torn_bytes: u64,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    shared: Arc<LogContext>,
    groups: HashMap<GroupId, RecoveredGroup>,
}

pub enum ReplayStep<'a> {
    /// A snapshot to restore.
    Restore(&'a mut dyn Read),
    /// An entry with its index.
    Entry(u64, &'a Bytes),
    /// A gap of this many entries.
    Lost(u64),
}

/// The result of replaying a group.
#[derive(Debug, Clone, Default)]
pub struct ReplaySummary {
    /// Number of intact entries.
    pub entries: u64,
    /// Number of missing entries.
    pub lost: u64,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl Salvage {
    /// Reads the log and the snapshots in `dir`.
    pub fn read(disk: Arc<dyn Disk>, dir: PathBuf, clock: Arc<dyn Clock>, metrics: Metrics) -> Result<Self, RaftError> {
        let segments = Segments::new(Arc::clone(&disk), dir.join("log"));
        let (numbers, mut replay, mut damage) = (segments.numbers()?, Replay::default(), Vec::new());
        let mut torn_bytes = 0;
        for (at, &number) in numbers.iter().enumerate() {
            let mut on_damage = |from: usize, to: usize| {
                damage.push(Damage { file: segments.path(number), from: from as u64, to: to as u64 });
            };
            let file = segments.open(number)?;
            let bytes = read_sectors(&*file).map_err(RaftError::disk(format!("read log segment {number:016x}")))?;
            let header = SegmentHeader::parse(&bytes).filter(|header| header.number == number);
            match header {
                Some(header) => replay.last_batch = replay.last_batch.max(header.previous_batch),
                None => on_damage(0, HEADER.min(bytes.len())),
            }
            // The next segment's header records where this one ends.
            let next = match numbers.get(at + 1).filter(|next| **next == number + 1) {
                Some(next) => segments.header(*next)?,
                None => None,
            };
            let end = next.map(|next| next.previous_end as usize);
            torn_bytes = replay.read_intact(&Arc::new(Segment { number, file }), &bytes, end, &mut on_damage);
        }
        let gaps = numbers.windows(2).flat_map(|pair| pair[0] + 1..pair[1]);
        damage.extend(gaps.take(1000).map(|number| Damage { file: segments.path(number), from: 0, to: u64::MAX }));
        let (shared, segments) = (LogContext::new(clock, metrics), numbers.len());
        Ok(Self { damage, segments, torn_bytes, disk, dir, shared, groups: replay.groups })
    }

    /// The groups in the log, sorted by id.
    pub fn groups(&self) -> Vec<GroupId> {
        let mut all: Vec<GroupId> = self.groups.keys().copied().collect();
        all.sort_unstable();
        all
    }

    /// Passes the newest snapshot of a group and the entries after it to `on_step`.
    pub fn replay(
        &mut self,
        id: GroupId,
        on_step: &mut dyn FnMut(ReplayStep<'_>) -> io::Result<()>,
    ) -> Result<ReplaySummary, RaftError> {
        let disk_error = || RaftError::disk(format!("replay {}", id.name()));
        let mut summary = ReplaySummary::default();
        if let Some(snapshot) = self.newest_snapshot(id)? {
            on_step(ReplayStep::Restore(&mut io::BufReader::new(snapshot.reader()))).map_err(disk_error())?;
            (summary.last, summary.membership) = (snapshot.meta.last_log_id, snapshot.meta.last_membership);
        }
        let Some(recovered) = self.groups.get(&id) else { return Ok(summary) };
        let mut next = next_index(summary.last.as_ref());
        for (index, slot) in recovered.entries.range(next..) {
            summary.report_gap(&mut next, *index, on_step).map_err(disk_error())?;
            let location =
                slot.location.as_ref().ok_or_else(|| RaftError::fatal("BUG: a replayed entry has no location"))?;
            let entry = read_entry(id, &LogId::new(slot.leader, *index), location).map_err(disk_error())?;
            match entry.payload {
                Payload::Blank => {}
                Payload::Normal(Command(bytes)) => on_step(ReplayStep::Entry(*index, &bytes)).map_err(disk_error())?,
                Payload::Membership(m) => summary.membership = StoredMembership::new(Some(entry.log_id), m),
            }
            (summary.last, next) = (Some(entry.log_id), index + 1);
            summary.entries += 1;
        }
        // An undamaged log may simply not have received all committed entries yet.
        let committed = recovered.committed.filter(|_| !self.damage.is_empty());
        summary
            .report_gap(&mut next, next_index(recovered.purged.max(committed).as_ref()), on_step)
            .map_err(disk_error())?;
        if next > next_index(summary.last.as_ref()) {
            // The indexes of entries lost at the end must not be reused.
            let default_leader = LeaderId { term: 1, node_id: recovered.replica };
            let last = summary.last.map(|last| *last.committed_leader_id());
            let leader = recovered.vote.map(|vote| vote.leader_id).into_iter().chain(last).chain([default_leader]);
            let leader = leader.max_by_key(|leader| leader.term).unwrap_or(default_leader);
            summary.last = Some(LogId::new(leader, next - 1));
        }
        Ok(summary)
    }

    /// The newest intact snapshot of a group.
    fn newest_snapshot(&mut self, id: GroupId) -> Result<Option<SnapshotFile>, RaftError> {
        let dir = self.dir.join("snapshots");
        let snapshots = Snapshots::new(Arc::clone(&self.disk), Arc::clone(&self.shared), dir.clone(), id);
        let disk_error = || RaftError::disk(format!("list snapshots in {}", dir.display()));
        for name in snapshots.names().map_err(disk_error())?.into_iter().rev() {
            let path = dir.join(name);
            match snapshots.open_verified(&path) {
                Ok(snapshot) => return Ok(Some(snapshot)),
                Err(RaftError::Corrupt { .. } | RaftError::Disk { .. }) => {
                    let damage = Damage { file: path, from: 0, to: u64::MAX };
                    if !self.damage.contains(&damage) {
                        self.damage.push(damage);
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }
}

impl ReplaySummary {
    pub fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index())
    }

    /// Reports the entries in `next..upto` as lost, if there are any.
    fn report_gap(
        &mut self,
        next: &mut u64,
        upto: u64,
        on_step: &mut dyn FnMut(ReplayStep<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let lost = upto.saturating_sub(*next);
        (self.lost, *next) = (self.lost + lost, upto.max(*next));
        if lost > 0 { on_step(ReplayStep::Lost(lost)) } else { Ok(()) }
    }
}

/// Reads a file, filling unreadable sectors with zeros so that their frames fail verification.
fn read_sectors(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.len()? as usize];
    if file.read_exact_at(0, &mut bytes).is_err() {
        for (at, sector) in bytes.chunks_mut(SECTOR).enumerate() {
            if file.read_exact_at((at * SECTOR) as u64, sector).is_err() {
                sector.fill(0);
            }
        }
    }
    Ok(bytes)
}

impl Replay {
    /// Applies the intact frames of a segment, up to `end` if known, and passes the other ranges to `on_damage`.
    /// Returns the size of an incomplete final write, which an ordinary crash can also leave.
    fn read_intact(
        &mut self,
        segment: &Arc<Segment>,
        bytes: &[u8],
        end: Option<usize>,
        on_damage: &mut dyn FnMut(usize, usize),
    ) -> u64 {
        let (mut at, mut bad_from) = (HEADER, None);
        let stop = end.map_or(bytes.len(), |end| end.min(bytes.len()));
        while at < stop {
            let plausible_batches = self.last_batch..self.last_batch + MAX_MISSING_COMMITS;
            let rest = &bytes[at..];
            let is_plausible = frame::claimed_batch(rest).is_some_and(|batch| plausible_batches.contains(&batch));
            let frame = if is_plausible { frame::parse(rest, segment.number) } else { None };
            match frame.filter(|frame| frame.head.has_valid_counters() && at + frame.size <= bytes.len()) {
                Some(frame) => {
                    if let Some(from) = bad_from.take() {
                        on_damage(from, at);
                    }
                    self.last_batch = frame.head.batch;
                    self.prepare_for(&frame.head);
                    let is_malformed = frame.head.is_entry() && frame.entry(|_| Bytes::new()).is_none();
                    if is_malformed || self.apply(&frame, Self::location(segment, at, &frame)).is_err() {
                        on_damage(at, at + frame.size);
                    }
                    at += frame.size;
                }
                // A group commit interrupted by a crash is not damage.
                None if bad_from.is_none()
                    && end.is_none()
                    && self.check_torn_tail(&bytes[at..], at, segment.number).is_ok() =>
                {
                    return len_without_zeros(&bytes[at..]);
                }
                None => {
                    bad_from.get_or_insert(at);
                    // Frames are aligned to 8 bytes, so the next intact one starts at such an offset.
                    at += 8;
                }
            }
        }
        match (bad_from, end) {
            (Some(from), Some(_)) => on_damage(from, stop),
            // The file was cut between two frames.
            (None, Some(end)) if at < end => on_damage(at, end),
            _ => {}
        }
        0
    }

    /// Makes up for lost frames, so that the frame `head` can be applied. It creates the frame's group if that is
    /// missing, and removes an existing group or entry that the frame replaces. A group created here gets its replica
    /// id from the leader named in the frame, which is correct only in a one-node cluster.
    fn prepare_for(&mut self, head: &FrameHeader) {
        match head.kind {
            FrameKind::Checkpoint | FrameKind::GroupDeleted => {}
            FrameKind::GroupCreated => drop(self.groups.remove(&head.group)),
            _ => {
                // Replay expects a checkpoint before a group's other frames in a segment, but it may be lost.
                self.checkpointed.insert(head.group);
                let replica = head.replica();
                let recovered = self
                    .groups
                    .entry(head.group)
                    .or_insert_with(|| RecoveredGroup { replica, ..RecoveredGroup::default() });
                let Some(id) = head.log_id().filter(|_| head.is_entry()) else { return };
                if recovered.entries.get(&id.index()).is_some_and(|slot| slot.leader != *id.committed_leader_id()) {
                    recovered.entries.remove(&id.index());
                }
            }
        }
    }
}

/// A log that replaces a damaged one, or that of a lost cluster.
pub struct NewLog {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) shared: Arc<LogContext>,
    pub(crate) log: Arc<Log>,
    pub(crate) node: NodeId,
}

impl NewLog {
    /// Creates an empty log in `dir` for a single-node cluster.
    pub fn create(
        disk: Arc<dyn Disk>,
        (dir, node): (PathBuf, NodeId),
        clock: Arc<dyn Clock>,
        metrics: Metrics,
    ) -> Result<Self, RaftError> {
        let options = LogWriterOptions { segment_bytes: 64 << 20, log_bytes: u64::MAX, cache_bytes: 0, recycle: false };
        let (shared, snapshots) = (LogContext::new(clock, metrics), dir.join("snapshots"));
        let create_result = disk.create_dir(&snapshots);
        create_result.map_err(RaftError::disk(format!("create snapshot directory {}", snapshots.display())))?;
        let log = Log::open(Arc::clone(&disk), dir.join("log"), options, Arc::clone(&shared))?;
        Ok(Self { disk, dir, shared, log, node })
    }

    /// Adds a group from `salvage` with its replayed state.
    #[metrolith_macros::boxed]
    pub async fn add(
        &self,
        salvage: &Salvage,
        id: GroupId,
        summary: &ReplaySummary,
        state: SnapshotWriter,
    ) -> Result<(), RaftError> {
        let Some(recovered) = salvage.groups.get(&id) else { return Ok(()) };
        self.add_replica(id, recovered, summary, state).await
    }

    /// Adds a new group whose only voter is `replica`, and which has `state` as of the entry `index`.
    #[metrolith_macros::boxed]
    pub async fn add_alone(
        &self,
        id: GroupId,
        replica: ReplicaId,
        index: u64,
        state: SnapshotWriter,
    ) -> Result<(), RaftError> {
        let last = Some(LogId::new(LeaderId { term: 1, node_id: replica.0 }, index));
        let new = RecoveredGroup { replica: replica.0, ..RecoveredGroup::default() };
        self.add_replica(id, &new, &ReplaySummary { last, ..ReplaySummary::default() }, state).await
    }

    async fn add_replica(
        &self,
        id: GroupId,
        recovered: &RecoveredGroup,
        summary: &ReplaySummary,
        state: SnapshotWriter,
    ) -> Result<(), RaftError> {
        let disk_error = || RaftError::disk(format!("write {} into {}", id.name(), self.dir.display()));
        let group = self.log.create_group(id, recovered.replica).await.map_err(disk_error())?;
        // The term of a replica's vote is never below that of its last entry.
        let last_entry_vote =
            summary.last.map(|last| Vote { leader_id: *last.committed_leader_id(), committed: false });
        let term = |vote: &Vote| vote.leader_id.term;
        if let Some(vote) = [recovered.vote, last_entry_vote].into_iter().flatten().max_by_key(term) {
            self.log.save_vote(&group, vote).await.map_err(disk_error())?;
        }
        let Some(last) = summary.last else { return Ok(()) };
        let last_membership = match summary.membership.voter_ids().next() {
            Some(_) => summary.membership.clone(),
            // The group is new, or its membership was lost with the first entries. No leader is elected without one.
            None => {
                let (voters, peers) =
                    (BTreeSet::of([recovered.replica]), BTreeMap::of([(recovered.replica, Peer { node: self.node })]));
                let single_voter = Membership::new(vec![voters], peers);
                StoredMembership::new(
                    Some(last),
                    single_voter.map_err(|e| RaftError::fatal(format!("BUG: single-voter membership: {e}")))?,
                )
            }
        };
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        let (disk, shared) = (Arc::clone(&self.disk), Arc::clone(&self.shared));
        let snapshots = Snapshots::new(disk, shared, self.dir.join("snapshots"), id);
        snapshots.save(&meta, state).map_err(disk_error())?;
        self.log.align_with_snapshot(&group, last).map_err(disk_error())
    }

    /// Makes the new log durable and closes it.
    pub fn finish(self) -> Result<(), RaftError> {
        self.log.close();
        self.shared.fatal().map_or(Ok(()), |reason| Err(RaftError::fatal(reason)))
    }
}
