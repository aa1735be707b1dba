//! Rebuilds the groups from the segments when the log is opened.
//!
//! *Terms:* a *batch* is a group commit; batches are numbered consecutively. A frame's `head` is its header.
//!
//! *Invariants:*
//! - Only the last segment may end in a torn group commit, which is ignored. Any other frame that fails verification
//!   is [`RaftError::Corrupt`], never skipped.
//! - A group commit is written only after the previous one is synced. A bad frame followed by a later group commit was
//!   therefore once durable, and is corruption even in the last segment.
//! - During replay a group may lack entries that were rewritten into a later segment. At the end it must have every
//!   entry after the last purged one.
//!
//! *Not here:* writing (`writer`), frame encoding (`frame`).

use std::collections::{BTreeMap, HashMap, HashSet, hash_map};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::codec;
use crate::context::LogContext;
use crate::error::RaftError;
use crate::frame::{self, Frame, FrameKind};
use crate::index::{EntrySlot, FrameLocation, GroupLog, GroupState};
use crate::segment::{HEADER, Segment, SegmentReader, Segments};
use crate::types::{GroupId, LeaderId, LogId, Vote, next_index};

/// The state of the log after recovery.
pub(crate) struct RecoveredLog {
    pub(crate) groups: Vec<Arc<GroupLog>>,
    /// All segments, oldest first, with their lengths; none is written to any more.
    pub(crate) segments: Vec<(Arc<Segment>, u64)>,
    pub(crate) last_batch: u64,
    /// Bytes of a torn group commit that were truncated.
    pub(crate) truncated_bytes: u64,
}

/// The state built from the frames replayed so far.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) groups: HashMap<GroupId, RecoveredGroup>,
    pub(crate) last_batch: u64,
    /// Groups with a checkpoint or creation frame in the current segment. Each segment must have such a frame for each
    /// of its groups, because all earlier segments may be deleted.
    pub(crate) checkpointed: HashSet<GroupId>,
}

/// The state of one group during replay.
#[derive(Default)]
pub(crate) struct RecoveredGroup {
    pub(crate) replica: u64,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    pub(crate) entries: BTreeMap<u64, EntrySlot>,
}

/// Reads all segments up to a torn tail, and makes what it has read durable. Waits for space if the disk is full.
pub(crate) fn recover(segments: &Segments, shared: &LogContext) -> Result<RecoveredLog, RaftError> {
    segments.remove_leftovers()?;
    let numbers = segments.numbers()?;
    let (mut replay, mut recovered_segments, mut truncated_bytes) = (Replay::default(), Vec::new(), 0);
    let (mut previous, mut buffer) = (None::<(u64, u64)>, Vec::new());
    for (at, &number) in numbers.iter().enumerate() {
        let is_last = at + 1 == numbers.len();
        let segment = Arc::new(Segment { number, file: segments.open(number)? });
        let corrupt = |reason: String| RaftError::corrupt(segments.path(number).display(), reason);
        let header = segments.header(number)?.ok_or_else(|| corrupt("bad segment header".into()))?;
        if header.number != number {
            return Err(corrupt(format!("header has segment number {}", header.number)));
        }
        match previous {
            None => replay.last_batch = header.previous_batch,
            Some((previous_number, _)) if previous_number + 1 != number => {
                return Err(corrupt(format!("the previous segment is missing, found {previous_number}")));
            }
            Some((_, end)) if (end, replay.last_batch) != (header.previous_end, header.previous_batch) => {
                return Err(corrupt(format!(
                    "the previous segment ends at {end} in commit {}, expected {} in {}",
                    replay.last_batch, header.previous_end, header.previous_batch
                )));
            }
            Some(_) => {}
        }
        let expected_end = if is_last { None } else { Some(previous_segment_end(segments, numbers[at + 1])?) };
        let disk_error = |action| RaftError::disk(format!("{action} log segment {}", segments.path(number).display()));
        let mut reader = SegmentReader::new(&segment, &mut buffer).map_err(disk_error("read"))?;
        let frames = replay.segment(&segment, &mut reader, expected_end).map_err(disk_error("read"))?;
        let Range { start: last_commit, end } = frames.map_err(corrupt)?;
        if is_last {
            truncated_bytes = len_without_zeros(reader.from(end, usize::MAX).map_err(disk_error("read"))?);
            // The last group commit may be readable yet not durable. After a failed sync, only a new write makes it so.
            let commit = &reader.from(last_commit, end - last_commit).map_err(disk_error("read"))?[..end - last_commit];
            shared.wait_for_space(|| segments.rewrite(&segment, last_commit, commit)).map_err(disk_error("rewrite"))?;
        }
        recovered_segments.push((segment, end as u64));
        previous = Some((number, end as u64));
    }
    let into_group_log = |(id, group): (GroupId, RecoveredGroup)| {
        let replica = group.replica;
        let corrupt = |reason| RaftError::corrupt(segments.dir().display(), format!("group {id}: {reason}"));
        Ok(GroupLog::new(id, replica, group.into_state().map_err(corrupt)?))
    };
    let groups = replay.groups.into_iter().map(into_group_log).collect::<Result<_, RaftError>>()?;
    Ok(RecoveredLog { groups, segments: recovered_segments, last_batch: replay.last_batch, truncated_bytes })
}

/// The end offset of the segment before `number`.
fn previous_segment_end(segments: &Segments, number: u64) -> Result<u64, RaftError> {
    let bad_header = || RaftError::corrupt(segments.path(number).display(), "bad segment header");
    Ok(segments.header(number)?.ok_or_else(bad_header)?.previous_end)
}

/// The length of `bytes` without trailing zeros. Used to measure a torn group commit.
pub(crate) fn len_without_zeros(bytes: &[u8]) -> u64 {
    bytes.iter().rposition(|b| *b != 0).map_or(0, |at| at as u64 + 1)
}

impl Replay {
    /// Applies a segment's frames. Returns the offsets of the last group commit, or how the segment is corrupt. `end` is
    /// the offset that the next segment's header expects; `None` for the last segment, which may have a torn tail.
    fn segment(
        &mut self,
        segment: &Arc<Segment>,
        reader: &mut SegmentReader<'_>,
        end: Option<u64>,
    ) -> io::Result<Result<Range<usize>, String>> {
        self.checkpointed.clear();
        let (mut at, mut last_commit, stop) = (HEADER, HEADER, end.map_or(reader.len, |e| e as usize));
        while at < stop {
            let claimed_size = frame::claimed_size(reader.from(at, frame::HEADER)?);
            let bytes = reader.from(at, claimed_size)?;
            let is_in_sequence = |f: &Frame<'_>| {
                let starts_next_commit = f.head.is_first_of_batch() && f.head.batch == self.last_batch + 1;
                starts_next_commit || (f.head.batch == self.last_batch && !f.head.is_first_of_batch())
            };
            // A final frame without its padding also counts as torn.
            let is_complete = |f: &Frame<'_>| f.size <= bytes.len();
            let Some(frame) = frame::parse(bytes, segment.number).filter(is_in_sequence).filter(is_complete) else {
                return Ok(match end {
                    Some(_) => Err(format!("bad frame at byte {at} of {stop}")),
                    None => {
                        self.check_torn_tail(reader.from(at, usize::MAX)?, at, segment.number).map(|()| last_commit..at)
                    }
                });
            };
            last_commit = if frame.head.is_first_of_batch() { at } else { last_commit };
            self.last_batch = frame.head.batch;
            if let Err(reason) = self.apply(&frame, Self::location(segment, at, &frame)) {
                return Ok(Err(format!("frame at byte {at}: {reason}")));
            }
            at += frame.size;
        }
        Ok(if at == stop { Ok(last_commit..at) } else { Err(format!("frames end at byte {at}, not {stop}")) })
    }

    /// The location of the frame at byte `at` of a segment.
    pub(crate) fn location(segment: &Arc<Segment>, at: usize, frame: &Frame<'_>) -> FrameLocation {
        let len = (frame::HEADER + frame.payload.len()) as u32;
        FrameLocation { segment: Arc::clone(segment), offset: at as u64, len }
    }

    /// Fails if a later group commit follows the bad frame that begins `bytes`, at byte `at` of its segment. The bad
    /// frame may continue the current group commit or start the next, and may even parse if only its padding is torn.
    pub(crate) fn check_torn_tail(&self, bytes: &[u8], at: usize, segment: u64) -> Result<(), String> {
        // Payload bytes can look like the header of a long frame, whose checksum is costly to verify. So parse a
        // candidate frame only if its commit number is plausible.
        let plausible_batches = self.last_batch + 1..=self.last_batch + 1 + ((at + bytes.len()) / frame::HEADER) as u64;
        let mut offset = at;
        while let Some(rest) = bytes.get(offset - at..).filter(|rest| rest.len() >= frame::HEADER) {
            if frame::claimed_batch(rest).is_some_and(|batch| plausible_batches.contains(&batch))
                && let Some(later) = frame::parse(rest, segment)
                && (later.head.batch > self.last_batch + 1
                    || (later.head.batch == self.last_batch + 1 && later.head.is_first_of_batch() && offset > at))
            {
                return Err(format!("bad frame at byte {at}, yet commit {} follows at {offset}", later.head.batch));
            }
            // Frames are padded to multiples of 8 bytes.
            offset += 8;
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, frame: &Frame<'_>, location: FrameLocation) -> Result<(), String> {
        let head = &frame.head;
        if !head.has_valid_counters() {
            return Err("commit number, term or index is out of range".into());
        }
        match head.kind {
            FrameKind::GroupCreated => return self.create(head.group, head.replica()),
            FrameKind::Checkpoint => return self.checkpoint(head.group, frame.payload),
            FrameKind::GroupDeleted => {
                self.groups.remove(&head.group);
                return Ok(());
            }
            _ => {}
        }
        if !self.checkpointed.contains(&head.group) {
            return Err(format!("group {} without a checkpoint in this segment", head.group));
        }
        let group = self.groups.get_mut(&head.group).ok_or_else(|| format!("unknown group {}", head.group))?;
        let id = || head.log_id().ok_or_else(|| "no log id".to_owned());
        match head.kind {
            FrameKind::Vote => {
                let (term, node_id, committed) = head.vote();
                group.vote = Some(Vote { leader_id: LeaderId { term, node_id }, committed });
            }
            FrameKind::TruncateAfter => drop(group.entries.split_off(&next_index(head.log_id().as_ref()))),
            FrameKind::Purged => group.purge(id()?),
            FrameKind::Committed => group.committed = Some(id()?),
            _ => return group.insert_entry(id()?, location),
        }
        Ok(())
    }

    fn create(&mut self, group: GroupId, replica: u64) -> Result<(), String> {
        match self.groups.entry(group) {
            hash_map::Entry::Occupied(_) => Err(format!("group {group} is created twice")),
            hash_map::Entry::Vacant(slot) => {
                slot.insert(RecoveredGroup { replica, ..Default::default() });
                self.checkpointed.insert(group);
                Ok(())
            }
        }
    }

    fn checkpoint(&mut self, group: GroupId, payload: &[u8]) -> Result<(), String> {
        let saved = codec::checkpoint(payload).ok_or("unreadable checkpoint")?;
        self.checkpointed.insert(group);
        let recovered = self.groups.entry(group).or_default();
        (recovered.replica, recovered.vote, recovered.committed) = (saved.replica, saved.vote, saved.committed);
        if let Some(purged) = saved.purged {
            recovered.purge(purged);
        }
        Ok(())
    }
}

impl RecoveredGroup {
    fn insert_entry(&mut self, id: LogId, location: FrameLocation) -> Result<(), String> {
        if id.index() < next_index(self.purged.as_ref()) {
            // The entry is covered by a purge that was replayed earlier.
            return Ok(());
        }
        let slot = EntrySlot { leader: *id.committed_leader_id(), cached: None, location: Some(location) };
        match self.entries.insert(id.index(), slot) {
            Some(other) if other.leader != *id.committed_leader_id() => {
                Err(format!("entry {id} overwrites {}", LogId::new(other.leader, id.index())))
            }
            _ => Ok(()),
        }
    }

    fn purge(&mut self, upto: LogId) {
        if self.purged < Some(upto) {
            self.entries = self.entries.split_off(&(upto.index() + 1));
            self.purged = Some(upto);
        }
    }

    /// Returns the group's final state, or an error if its entries have a gap.
    fn into_state(self) -> Result<GroupState, String> {
        let first = next_index(self.purged.as_ref());
        if let Some((expected, found)) = (first..).zip(self.entries.keys()).find(|(expected, found)| expected != *found)
        {
            return Err(format!("entry {expected} is missing, found {found}"));
        }
        let slots = self.entries.into_values().collect();
        let mut state = GroupState { vote: self.vote, purged: self.purged, first, slots, ..Default::default() };
        // The committed id may reach the disk before its entry, so the log may have another entry at that index, or
        // none. The purged id is then used until a leader sends the commit index.
        let verified = self.committed.filter(|committed| state.id_at(committed.index()) == Some(*committed));
        state.committed = if self.committed.is_some() { verified.or(state.purged) } else { None };
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn log_id(term: u64, node: u64, index: u64) -> Option<LogId> {
        Some(codec::log_id(term, node, index))
    }

    fn recovered_group(purged: Option<LogId>, entries: impl IntoIterator<Item = u64>) -> RecoveredGroup {
        let slot = || EntrySlot { leader: LeaderId { term: 1, node_id: 1 }, cached: None, location: None };
        let entries = entries.into_iter().map(|index| (index, slot())).collect();
        RecoveredGroup { purged, entries, ..Default::default() }
    }

    #[test]
    fn commit_record_for_missing_entries_commits_nothing() {
        let recovered_commit = |purged: Option<LogId>, committed| {
            let first = next_index(purged.as_ref());
            let recovered_group = RecoveredGroup { committed, ..recovered_group(purged, first..first + 5) };
            recovered_group.into_state().unwrap().committed
        };
        assert_eq!(recovered_commit(None, log_id(1, 1, 3)), log_id(1, 1, 3));
        assert_eq!(recovered_commit(None, log_id(2, 2, 3)), None, "another leader's entry");
        assert_eq!(recovered_commit(None, log_id(1, 1, 9)), None, "a lost entry");
        let purged = log_id(1, 1, 6);
        assert_eq!(recovered_commit(purged, log_id(2, 2, 8)), purged);
    }

    #[test]
    fn a_gap_is_corruption_only_if_it_remains_after_replay() {
        assert!(recovered_group(None, [0, 1, 3]).into_state().is_err());
        assert!(recovered_group(log_id(1, 1, 4), [6]).into_state().is_err());
        // The segments holding 125 to 252 are deleted. Replay sees a purge to 124, entry 254, then a purge to 252.
        let mut group = recovered_group(None, [253]);
        group.purge(log_id(1, 1, 124).unwrap());
        group.entries.extend(recovered_group(None, [254]).entries);
        group.purge(log_id(1, 1, 252).unwrap());
        let state = group.into_state().unwrap();
        assert_eq!((state.first, state.slots.len(), state.next()), (253, 2, 255));
    }
}
