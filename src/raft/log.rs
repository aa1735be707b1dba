//! The write-ahead log that all groups of a node share: one writer thread, any number of readers.
//!
//! *Terms:*
//! - The log is *stalled* while it waits for disk space.
//! - To *carry over* entries is to copy them to the end of the log, so that their old segments can be deleted.
//! - A *slot* is the in-memory index record of one entry.
//!
//! *Flow:*
//! 1. An append caches its entries in the group's index and queues them for the writer.
//! 2. The writer syncs them, records their locations and runs the callback.
//! 3. Reads use the cache, or the segment once an entry has been evicted.
//!
//! *Invariants:* entries are readable once [`Log::append`] returns, and durable once its callback runs. The first disk
//! failure is stored, and every later write fails with it.
//!
//! *Not here:* the meaning of entries, when to snapshot (`host`).

use std::collections::{HashMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::context::LogContext;
use crate::error::RaftError;
use crate::index::{EntrySlot, FrameLocation, GroupLog, GroupState};
use crate::ops::{LogOp, LogOpKind, WriteCallback};
use crate::segment::Segments;
use crate::types::{Entry, GroupId, LogId, Vote, next_index};
use crate::writer::{LogWriter, LogWriterOptions};
use crate::{frame, recover};
use metrolith_env::Disk;
use metrolith_env::work::spawn;

/// Maximum bytes of entries carried over at once.
const MAX_CARRY_OVER_BYTES: usize = 1 << 20;

/// A group without a commit for so many heartbeats is idle.
const IDLE_BEATS: u8 = 5;

/// The log of a node.
pub(crate) struct Log {
    groups: Mutex<HashMap<GroupId, Arc<GroupLog>>>,
    queue: Mutex<Option<mpsc::Sender<LogOp>>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Wakes the writer when it runs as a task (in simulations).
    wake: Option<Arc<Notify>>,
    pub(crate) shared: Arc<LogContext>,
}

impl Log {
    /// Opens the log in `dir`, creating the directory if necessary. Blocks while reading the segments.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: LogWriterOptions,
        shared: Arc<LogContext>,
    ) -> Result<Arc<Self>, RaftError> {
        disk.create_dir(&dir).map_err(RaftError::disk(format!("create log directory {}", dir.display())))?;
        let wake = disk.device_time().map(|_| Arc::new(Notify::new()));
        let segments = Segments::new(disk, dir.clone());
        let recovered = recover::recover(&segments, &shared)?;
        shared.metrics.log_truncated_bytes.inc_by(recovered.truncated_bytes);
        if recovered.truncated_bytes > 0 {
            tracing::info!(
                bytes = recovered.truncated_bytes,
                "truncated an incomplete write at the end of the log: the node was killed mid-write, or it is corrupt"
            );
        }
        let groups = recovered.groups;
        let start_result =
            LogWriter::start(segments, options, shared.clone(), &groups, recovered.segments, recovered.last_batch);
        let writer = start_result.map_err(RaftError::disk(format!("begin a log segment in {}", dir.display())))?;
        let (queue, ops) = mpsc::channel();
        let thread = match wake.clone() {
            Some(wake) => {
                spawn(writer.run_as_task(ops, wake));
                None
            }
            None => {
                let thread = std::thread::Builder::new().name("raft-log".into()).spawn(move || writer.run(&ops));
                Some(thread.map_err(RaftError::disk("start the log's writer"))?)
            }
        };
        Ok(Arc::new(Self {
            groups: Mutex::new(groups.into_iter().map(|g| (g.id, g)).collect()),
            queue: Mutex::new(Some(queue)),
            writer: Mutex::new(thread),
            wake,
            shared,
        }))
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<GroupLog>> {
        self.groups.lock().get(&id).cloned()
    }

    /// All groups in the log, sorted by id.
    pub(crate) fn groups(&self) -> Vec<Arc<GroupLog>> {
        let mut all: Vec<_> = self.groups.lock().values().cloned().collect();
        all.sort_unstable_by_key(|g| g.id);
        all
    }

    pub(crate) fn group_count(&self) -> usize {
        self.groups.lock().len()
    }

    /// Creates a group; durable when it returns.
    pub(crate) async fn create_group(&self, id: GroupId, replica: u64) -> io::Result<Arc<GroupLog>> {
        let group = GroupLog::new(id, replica, GroupState::default());
        if self.groups.lock().contains_key(&id) {
            return Err(io::Error::other(format!("group {id} already exists")));
        }
        self.write(&group, LogOpKind::Created).await?;
        self.groups.lock().insert(id, group.clone());
        Ok(group)
    }

    /// Deletes a group with all its entries; durable when it returns.
    pub(crate) async fn delete_group(&self, group: &Arc<GroupLog>) -> io::Result<()> {
        self.write(group, LogOpKind::Deleted).await?;
        let slots = std::mem::take(&mut group.state.lock().slots);
        drop(slots);
        self.groups.lock().remove(&group.id);
        Ok(())
    }

    /// Starts a segment in a new file, and marks all earlier segments for erasure.
    pub(crate) async fn rotate(&self) -> io::Result<()> {
        // Every operation names a group, although a rotation affects the whole log.
        let Some(any_group) = self.groups().pop() else { return Ok(()) };
        self.write(&any_group, LogOpKind::Rotate).await
    }

    /// If `vote` differs from the durable one only in that its candidate has won, saves it without waiting and returns
    /// `true`. That promises nothing new, and reaches the disk before any entry of this leader.
    pub(crate) fn save_victory(&self, group: &Arc<GroupLog>, vote: Vote) -> io::Result<bool> {
        let mut state = group.state.lock();
        let is_victory = vote.committed && state.vote.is_some_and(|durable| durable.leader_id == vote.leader_id);
        if is_victory {
            self.send(LogOp { group: group.clone(), kind: LogOpKind::Vote(vote), callback: WriteCallback::Ignore })?;
            state.vote = Some(vote);
        }
        Ok(is_victory)
    }

    /// Saves a vote; durable when it returns.
    pub(crate) async fn save_vote(&self, group: &Arc<GroupLog>, vote: Vote) -> io::Result<()> {
        self.write(group, LogOpKind::Vote(vote)).await
    }

    /// Appends entries. They are readable on return, and durable when `callback` is notified.
    pub(crate) fn append(&self, group: &Arc<GroupLog>, entries: Vec<Entry>, callback: WriteCallback) -> io::Result<()> {
        {
            let mut state = group.state.lock();
            for entry in &entries {
                let leader = *entry.log_id.committed_leader_id();
                let slot = EntrySlot { leader, cached: Some(Box::new(entry.clone())), location: None };
                state.push(entry.log_id.index(), slot).map_err(|expected| {
                    io::Error::other(format!("BUG: append entry {}, expected index {expected}", entry.log_id.index()))
                })?;
            }
            self.send(LogOp { group: group.clone(), kind: LogOpKind::Append(entries), callback })
        }
    }

    /// Removes entries after `last`; ordered before later appends, durable with them.
    pub(crate) fn truncate_after(&self, group: &Arc<GroupLog>, last: Option<LogId>) -> io::Result<()> {
        let slots = group.state.lock().truncate_after(last.as_ref());
        // The founders of a group each write its members and an empty entry, of which the leader's prevail.
        if !slots.is_empty() && next_index(last.as_ref()) + slots.len() as u64 > 2 {
            let hint = "they were never acknowledged, unless another member runs on an old copy (docs/backup.md)";
            tracing::warn!(
                group = group.id.name(),
                entries = slots.len(),
                hint,
                "discarding entries that the leader lacks"
            );
        }
        self.send(LogOp {
            group: group.clone(),
            kind: LogOpKind::TruncateAfter(last, slots),
            callback: WriteCallback::Ignore,
        })
    }

    /// Resets the log to start after a snapshot whose last entry it lacks. Installing a received snapshot does this
    /// too, but power may fail after the snapshot is durable and before the log is reset. openraft would not repair
    /// that: it compares log ids by term first, so a shorter log with a higher term would look newer than the snapshot.
    pub(crate) fn align_with_snapshot(&self, group: &Arc<GroupLog>, snapshot: LogId) -> io::Result<()> {
        let state = group.state.lock();
        let (has_entry, purged) = (state.id_at(snapshot.index()) == Some(snapshot), state.purged);
        drop(state);
        if has_entry || purged.is_some_and(|purged| purged.index() >= snapshot.index()) {
            return Ok(());
        }
        self.truncate_after(group, purged)?;
        self.purge(group, snapshot)
    }

    /// Purges entries up to `upto`; their segments stay until the purge is durable.
    pub(crate) fn purge(&self, group: &Arc<GroupLog>, upto: LogId) -> io::Result<()> {
        let slots = group.state.lock().purge(upto);
        self.send(LogOp { group: group.clone(), kind: LogOpKind::Purged(upto, slots), callback: WriteCallback::Ignore })
    }

    /// Rewrites a group's entries from segments up to `segment` at the end of the log: about `budget` bytes, at most 1
    /// MiB. Returns the bytes written, or 0 if there were no such entries. Blocks briefly while reading.
    pub(crate) async fn carry_over(&self, group: &Arc<GroupLog>, segment: u64, budget: u64) -> io::Result<u64> {
        let stored = group.stored_up_to(segment, MAX_CARRY_OVER_BYTES.min(budget as usize));
        let read = stored.iter().map(|(id, location)| self.read_stored(group.id, id, location));
        let mut entries = read.collect::<io::Result<Vec<Entry>>>()?;
        // Drop these references to the old segments, so that the writer can delete them once the copies are durable.
        drop(stored);
        let (sender, receiver) = oneshot::channel();
        let bytes = {
            // Hold the lock until the copies are queued, or an entry truncated meanwhile would reappear on restart.
            let state = group.state.lock();
            entries.retain(|entry| state.id_at(entry.log_id.index()) == Some(entry.log_id));
            if entries.is_empty() {
                return Ok(0);
            }
            let bytes = entries.iter().map(frame::entry_size).sum::<usize>();
            self.send(LogOp {
                group: group.clone(),
                kind: LogOpKind::CarryOver(entries),
                callback: WriteCallback::Waiter(sender),
            })?;
            bytes as u64
        };
        receiver.await.map_err(|_| self.closed())??;
        Ok(bytes)
    }

    /// Records the commit index in memory. It reaches the disk with the group's next write.
    pub(crate) fn save_committed(group: &GroupLog, committed: Option<LogId>) {
        let mut state = group.state.lock();
        state.committed = committed;
        (state.is_committed_dirty, state.dirty_beats) = (true, 0);
    }

    /// Writes a commit index that no later entry has carried to the disk. After a power failure, it is the only proof
    /// that the last entries were acknowledged. Call this once per heartbeat.
    pub(crate) fn flush_idle_commit(&self, group: &Arc<GroupLog>) {
        let mut state = group.state.lock();
        state.dirty_beats = state.dirty_beats.saturating_add(u8::from(state.is_committed_dirty));
        if state.is_committed_dirty && state.dirty_beats == IDLE_BEATS {
            // A closed log has written its commit indexes.
            drop(self.send(LogOp { group: group.clone(), kind: LogOpKind::Flush, callback: WriteCallback::Ignore }));
        }
    }

    /// Reads the available entries in `from..to`: about `budget` bytes at most, but at least one entry.
    pub(crate) fn read(&self, group: &GroupLog, from: u64, to: u64, budget: usize) -> io::Result<Vec<Entry>> {
        enum EntrySource {
            Cached(Entry),
            Stored(LogId, FrameLocation),
        }
        let mut found = VecDeque::new();
        {
            let state = group.state.lock();
            let (from, to) = (from.max(state.first), to.min(state.next()));
            let mut bytes = 0;
            for index in from..to {
                let Some(slot) = state.slots.get((index - state.first) as usize) else { break };
                let (source, size) = match (&slot.cached, &slot.location) {
                    (Some(entry), _) => (EntrySource::Cached(Entry::clone(entry)), frame::entry_size(entry)),
                    (None, Some(location)) => {
                        (EntrySource::Stored(LogId::new(slot.leader, index), location.clone()), location.len as usize)
                    }
                    (None, None) => return Err(io::Error::other(format!("BUG: entry {index} has no location"))),
                };
                bytes += size;
                if bytes > budget && !found.is_empty() {
                    break;
                }
                found.push_back(source);
            }
        }
        let read = found.into_iter().map(|source| match source {
            EntrySource::Cached(entry) => Ok(entry),
            EntrySource::Stored(id, location) => self.read_stored(group.id, &id, &location),
        });
        read.collect()
    }

    fn read_stored(&self, group: GroupId, id: &LogId, location: &FrameLocation) -> io::Result<Entry> {
        self.shared.metrics.log_reads.inc();
        read_entry(group, id, location)
    }

    async fn write(&self, group: &Arc<GroupLog>, kind: LogOpKind) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.send(LogOp { group: group.clone(), kind, callback: WriteCallback::Waiter(sender) })?;
        receiver.await.map_err(|_| self.closed())?
    }

    fn send(&self, op: LogOp) -> io::Result<()> {
        match &*self.queue.lock() {
            Some(queue) => queue.send(op).map_err(|_| self.closed())?,
            None => return Err(self.closed()),
        }
        if let Some(wake) = &self.wake {
            wake.notify_one();
        }
        Ok(())
    }

    fn closed(&self) -> io::Error {
        io::Error::other(self.shared.fatal().unwrap_or_else(|| "log is closed".into()))
    }

    /// Flushes the queue and stops the writer. If the writer is a thread, blocks until it exits.
    pub(crate) fn close(&self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        for group in self.groups() {
            // An error here only loses commit indexes, which are recovered after the next start.
            drop(self.send(LogOp { group, kind: LogOpKind::Flush, callback: WriteCallback::Ignore }));
        }
        drop(self.queue.lock().take());
        if let Some(wake) = &self.wake {
            wake.notify_one();
        }
        if let Some(thread) = self.writer.lock().take()
            && thread.join().is_err()
        {
            self.shared.fail("BUG: the log's writer panicked".into());
        }
    }

    /// Returns the last log id and the last purged log id.
    pub(crate) fn bounds(group: &GroupLog) -> (Option<LogId>, Option<LogId>) {
        let state = group.state.lock();
        (state.last(), state.purged)
    }

    /// The number of durable entries after `applied`.
    pub(crate) fn lag(group: &GroupLog, applied: Option<&LogId>) -> u64 {
        group.flushed().map_or(0, |last| last + 1).saturating_sub(next_index(applied))
    }
}

/// Reads an entry from its segment.
pub(crate) fn read_entry(group: GroupId, id: &LogId, location: &FrameLocation) -> io::Result<Entry> {
    let mut bytes = vec![0; location.len as usize];
    location.segment.file.read_exact_at(location.offset, &mut bytes)?;
    let bytes = Bytes::from(bytes);
    let frame = frame::parse(&bytes, location.segment.number);
    let entry = frame.filter(|f| f.head.group == group).and_then(|f| f.entry(|payload| bytes.slice_ref(payload)));
    entry.filter(|e| e.log_id == *id).ok_or_else(|| {
        let file = format!("log segment {:016x}", location.segment.number);
        RaftError::corrupt(file, format!("bad frame of group {group}, entry {id} at byte {}", location.offset)).into()
    })
}

impl Drop for Log {
    fn drop(&mut self) {
        self.close();
    }
}
