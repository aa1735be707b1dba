//! The in-memory index of one group's log: the location of each entry, and a cache of the newest entries.
//!
//! *Invariants:* entries are contiguous from `first`. Every entry is cached, stored in a segment, or both. A truncation
//! or purge passes the removed `EntrySlot`s to the writer, which drops them once that operation is durable; until then
//! they keep their segments from being deleted.
//!
//! *Not here:* the on-disk format (`segment`, `frame`), writing (`writer`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::election::ElectionTimer;
use crate::segment::Segment;
use crate::types::{Command, Entry, GroupId, LeaderId, LogId, Payload, Vote, next_index};

/// Minimum time that a replica has after a snapshot transfer to fetch the following entries.
const MIN_CATCH_UP_TIME: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct FrameLocation {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    /// Header and payload, without padding.
    pub(crate) len: u32,
}

/// The index record of one log entry.
pub(crate) struct EntrySlot {
    pub(crate) leader: LeaderId,
    /// Boxed, because a long log has millions of entries, and few are cached.
    pub(crate) cached: Option<Box<Entry>>,
    pub(crate) location: Option<FrameLocation>,
}

/// One group's part of the log.
pub(crate) struct GroupLog {
    pub(crate) id: GroupId,
    /// This node's replica of the group.
    pub(crate) replica: u64,
    pub(crate) state: Mutex<GroupState>,
    /// The size of the group's newest snapshot.
    pub(crate) snapshot_bytes: AtomicU64,
    /// The size of the entries that were applied since.
    pub(crate) replay_bytes: AtomicU64,
    /// Whether the applied membership has other replicas.
    pub(crate) is_replicated: AtomicBool,
    pub(crate) expendable: OnceLock<fn(&[u8]) -> bool>,
    pub(crate) election: ElectionTimer,
    /// One past the last locally durable index.
    flushed: AtomicU64,
    /// Replicas whose log ends before this index receive a snapshot instead of entries.
    snapshot_below: AtomicU64,
    /// The target index of the last purge that had to wait, because a follower still needed the entries.
    blocked_purge: AtomicU64,
    /// Entries before this index are applied, and no other replica exists that could need them.
    evictable_below: AtomicU64,
    /// Per snapshot recipient: the snapshot's last index, and until when the following entries are retained.
    recipients: Mutex<BTreeMap<u64, (u64, Option<Instant>)>>,
}

/// Retains the entries after a snapshot during its transfer, and afterwards for as long as the transfer took, at least
/// [`MIN_CATCH_UP_TIME`]. Otherwise a replica whose transfer outlasts the log's retention would need another snapshot
/// straight away, and would never catch up.
pub(crate) struct LogRetentionGuard {
    log: Arc<GroupLog>,
    replica: u64,
    started_at: Instant,
    pub(crate) was_sent: bool,
}

impl Drop for LogRetentionGuard {
    fn drop(&mut self) {
        let mut recipients = self.log.recipients.lock();
        match recipients.get_mut(&self.replica) {
            Some((_, until)) if self.was_sent => {
                *until = Some(Instant::now() + MIN_CATCH_UP_TIME.max(self.started_at.elapsed()))
            }
            _ => drop(recipients.remove(&self.replica)),
        }
    }
}

/// The mutable part of a group's log.
#[derive(Default)]
pub(crate) struct GroupState {
    /// The last vote whose term and candidate are durable.
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    /// `committed` has moved since it was last written.
    pub(crate) is_committed_dirty: bool,
    /// The heartbeats since `committed` last changed, while it is dirty.
    pub(crate) dirty_beats: u8,
    pub(crate) purged: Option<LogId>,
    pub(crate) first: u64,
    pub(crate) slots: VecDeque<EntrySlot>,
}

impl GroupLog {
    pub(crate) fn new(id: GroupId, replica: u64, state: GroupState) -> Arc<Self> {
        let flushed = AtomicU64::new(next_index(state.last().as_ref()));
        let (snapshot_below, blocked_purge, evictable_below, recipients) = Default::default();
        Arc::new(Self {
            id,
            replica,
            state: Mutex::new(state),
            snapshot_bytes: AtomicU64::new(0),
            replay_bytes: AtomicU64::new(0),
            is_replicated: AtomicBool::new(false),
            expendable: OnceLock::new(),
            election: ElectionTimer::default(),
            flushed,
            snapshot_below,
            blocked_purge,
            evictable_below,
            recipients,
        })
    }

    /// Records that this is the only replica and has applied everything before `next`.
    pub(crate) fn allow_eviction_below(&self, next: u64) {
        self.evictable_below.store(next, Ordering::Relaxed);
    }

    /// Whether a crash may lose `entry`. No other replica may learn of it before it is durable. That holds if this
    /// replica proposed it, is alone, and has applied all earlier entries, so that no change of members is under way.
    pub(crate) fn is_expendable(&self, entry: &Entry) -> bool {
        let (Some(is_expendable), Payload::Normal(Command(bytes))) = (self.expendable.get(), &entry.payload) else {
            return false;
        };
        entry.log_id.committed_leader_id().node_id == self.replica
            && entry.log_id.index() == self.evictable_below.load(Ordering::Relaxed)
            && is_expendable(bytes)
    }

    /// Whether the state machine or a follower may still read the entry.
    pub(crate) fn may_be_read(&self, index: u64) -> bool {
        index >= self.evictable_below.load(Ordering::Relaxed)
    }

    /// Records that a slow follower blocks the purge up to `index`. This takes effect one call later, to give followers
    /// time to catch up: those that are still behind `index` at the next call receive a snapshot instead of entries.
    pub(crate) fn record_blocked_purge(&self, index: u64) {
        self.snapshot_below.store(self.blocked_purge.swap(index, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Retains the entries after a snapshot while it is being sent to `replica`.
    pub(crate) fn retain_for(self: &Arc<Self>, replica: u64, covered: Option<&LogId>) -> LogRetentionGuard {
        self.recipients.lock().insert(replica, (covered.map_or(0, LogId::index), None));
        LogRetentionGuard { log: self.clone(), replica, started_at: Instant::now(), was_sent: false }
    }

    /// The index after which snapshot recipients need entries; `None` if there are no recipients.
    pub(crate) fn retained_after(&self) -> Option<u64> {
        let (mut recipients, now) = (self.recipients.lock(), Instant::now());
        recipients.retain(|_, (_, until)| until.is_none_or(|until| until > now));
        recipients.values().map(|(covered, _)| *covered).min()
    }

    /// Whether a replica whose log ends at `last` should receive entries rather than a snapshot.
    pub(crate) fn serves_entries_after(&self, last: Option<&LogId>) -> bool {
        last.map_or(0, LogId::index) >= self.snapshot_below.load(Ordering::Relaxed)
    }

    /// The last locally durable index.
    pub(crate) fn flushed(&self) -> Option<u64> {
        self.flushed.load(Ordering::Acquire).checked_sub(1)
    }

    /// Locates the entries in segments up to `segment`: about `budget` bytes of them, but at least one.
    pub(crate) fn stored_up_to(&self, segment: u64, budget: usize) -> Vec<(LogId, FrameLocation)> {
        let state = self.state.lock();
        let stored = state.slots.iter().enumerate().filter_map(|(at, slot)| {
            let location = slot.location.as_ref().filter(|location| location.segment.number <= segment)?;
            Some((LogId::new(slot.leader, state.first + at as u64), location.clone()))
        });
        let mut bytes = 0;
        let fits = |(_, location): &(LogId, FrameLocation)| {
            bytes += location.len as usize;
            bytes <= budget || bytes == location.len as usize
        };
        stored.take_while(fits).collect()
    }

    /// The number of the oldest segment this group needs; `u64::MAX` if it needs none.
    pub(crate) fn oldest_segment(&self) -> u64 {
        let state = self.state.lock();
        let locations = state.slots.iter().filter_map(|slot| slot.location.as_ref());
        locations.map(|location| location.segment.number).min().unwrap_or(u64::MAX)
    }

    /// Records where an entry was durably written, replacing any earlier location.
    pub(crate) fn record_write(&self, id: &LogId, location: FrameLocation) {
        let mut state = self.state.lock();
        if let Some(slot) = state.slot_mut(id.index())
            && slot.leader == *id.committed_leader_id()
        {
            slot.location = Some(location);
        }
        self.flushed.fetch_max(id.index() + 1, Ordering::AcqRel);
    }

    /// Records that the entries after `last` were truncated.
    pub(crate) fn record_truncation(&self, last: Option<&LogId>) {
        self.flushed.fetch_min(next_index(last), Ordering::AcqRel);
    }

    /// Records that the entries up to `upto` were purged; a snapshot keeps them durable.
    pub(crate) fn record_purge(&self, upto: &LogId) {
        self.flushed.fetch_max(upto.index() + 1, Ordering::AcqRel);
    }

    /// Drops an entry's bytes from memory if they can be read back.
    pub(crate) fn evict(&self, index: u64) {
        let mut state = self.state.lock();
        if let Some(slot) = state.slot_mut(index)
            && slot.location.is_some()
        {
            slot.cached = None;
        }
    }
}

impl GroupState {
    /// The id of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => Some(LogId::new(slot.leader, self.first + self.slots.len() as u64 - 1)),
            None => self.purged,
        }
    }

    pub(crate) fn next(&self) -> u64 {
        next_index(self.last().as_ref())
    }

    /// The id of the entry at `index`, if it is in the log or is the last purged entry.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        let slot = index.checked_sub(self.first).and_then(|at| self.slots.get(at as usize));
        slot.map(|slot| LogId::new(slot.leader, index)).or(self.purged.filter(|purged| purged.index() == index))
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut EntrySlot> {
        let at = index.checked_sub(self.first)?;
        self.slots.get_mut(usize::try_from(at).ok()?)
    }

    /// Appends an entry. Returns the expected index as an error if `index` would leave a gap or overwrite an entry.
    pub(crate) fn push(&mut self, index: u64, slot: EntrySlot) -> Result<(), u64> {
        if self.slots.is_empty() {
            self.first = index;
        } else if index != self.next() {
            return Err(self.next());
        }
        self.slots.push_back(slot);
        Ok(())
    }

    /// Removes everything after `last`.
    pub(crate) fn truncate_after(&mut self, last: Option<&LogId>) -> VecDeque<EntrySlot> {
        let keep = next_index(last).saturating_sub(self.first).min(self.slots.len() as u64);
        self.slots.split_off(keep as usize)
    }

    /// Removes everything up to `upto`, which may lie beyond the end.
    pub(crate) fn purge(&mut self, upto: LogId) -> VecDeque<EntrySlot> {
        if self.purged >= Some(upto) {
            return VecDeque::new();
        }
        let purge_count = (upto.index() + 1).saturating_sub(self.first).min(self.slots.len() as u64);
        let rest = self.slots.split_off(purge_count as usize);
        self.first = self.first.max(upto.index() + 1);
        self.purged = Some(upto);
        std::mem::replace(&mut self.slots, rest)
    }
}
