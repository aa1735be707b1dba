//! The log's single writer: batches the operations of all groups into one write and one sync.
//!
//! *Invariants:*
//! - Operations reach the log in queue order. Each completes only after everything up to it is synced, unless it is
//!   expendable (`Group::set_expendable`).
//! - The first failed write or sync is fatal: all later operations fail too.
//! - Every segment begins with a checkpoint of each group's vote, purged id and committed id, so older segments are
//!   needed only for their entries. Segments are deleted oldest first, once they hold no needed entry.
//!
//! *Not here:* reading (`log`), recovery (`recover`), frame encoding (`frame`).

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::thread::sleep;
use std::time::Duration;

use tokio::sync::Notify;

use crate::codec::{self, GroupCheckpoint};
use crate::context::{LogContext, LogUsage};
use crate::frame::{BatchBuf, FrameHeader, FrameKind};
use crate::index::{FrameLocation, GroupLog};
use crate::log_limit::log_limit;
use crate::ops::{BATCH_BYTES, LogOp, LogOpKind, defer, dequeue_batch, wait_for_batch};
use crate::segment::{HEADER, Segment, SegmentHeader, Segments};
use crate::types::GroupId;

/// A group's state as of the end of the log.
struct GroupTail {
    group: Arc<GroupLog>,
    checkpoint: GroupCheckpoint,
    /// One more than the last entry's index.
    next: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LogWriterOptions {
    pub(crate) segment_bytes: u64,
    /// The lowest limit of the log's size.
    pub(crate) log_bytes: u64,
    pub(crate) cache_bytes: u64,
    /// Whether the file of a deleted segment is reused for a new one.
    pub(crate) recycle: bool,
}

/// The writer's state; [`LogWriter::run`] is its thread.
pub(crate) struct LogWriter {
    segments: Segments,
    options: LogWriterOptions,
    shared: Arc<LogContext>,
    tails: HashMap<GroupId, GroupTail>,
    /// Older segments, oldest first, with their lengths.
    old_segments: VecDeque<(Arc<Segment>, u64)>,
    active: Arc<Segment>,
    /// The offset in `active` at which the next group commit is written.
    end: u64,
    buf: BatchBuf,
    /// The group, index and size in bytes of each cached entry, oldest first.
    cached: VecDeque<(Arc<GroupLog>, u64, usize)>,
    cached_bytes: u64,
    /// Segments below this number are being erased: they are due for deletion, and their files are not reused.
    first_reusable: u64,
    /// Total size of all segments above which the oldest are due for deletion.
    limit_bytes: u64,
    /// How long the last sync took.
    last_sync: Duration,
}

impl LogWriter {
    /// Creates a writer that continues in a new segment after `old_segments`. The segment is durable on return.
    pub(crate) fn start(
        segments: Segments,
        options: LogWriterOptions,
        shared: Arc<LogContext>,
        groups: &[Arc<GroupLog>],
        old_segments: Vec<(Arc<Segment>, u64)>,
        last_batch: u64,
    ) -> io::Result<Self> {
        let (previous, previous_end) = old_segments.last().map_or((0, HEADER as u64), |(s, end)| (s.number, *end));
        let header = SegmentHeader { number: previous + 1, previous_end, previous_batch: last_batch };
        let active = Arc::new(shared.wait_for_space(|| segments.create(header, &[], false))?);
        let buf = BatchBuf { bytes: Vec::new(), segment: active.number, batch: last_batch + 1 };
        let tails = groups.iter().map(|group| (group.id, GroupTail::of(group))).collect();
        let mut this = Self {
            segments,
            options,
            shared,
            tails,
            old_segments: old_segments.into(),
            active,
            end: HEADER as u64,
            buf,
            cached: VecDeque::new(),
            cached_bytes: 0,
            first_reusable: 0,
            limit_bytes: options.log_bytes,
            last_sync: Duration::ZERO,
        };
        this.encode_checkpoints();
        this.shared.wait_for_space(|| this.write_buffer())?;
        this.sync()?;
        this.delete_unused_segments(|| false)?;
        Ok(this)
    }

    /// Serves operations until all senders are gone.
    pub(crate) fn run(mut self, queue: &Receiver<LogOp>) {
        let mut ops = Vec::new();
        let mut next = None;
        let mut last_shard = None;
        while let Some(first) = next
            .take()
            .or_else(|| queue.try_recv().ok())
            .or_else(|| wait_for_batch(queue, last_shard, self.last_sync, sleep))
        {
            let bytes = dequeue_batch(first, queue, &mut ops, &mut next);
            last_shard = ops.iter().rev().find_map(LogOp::written_shard).or(last_shard);
            if defer(&mut ops) {
                self.delete_until_needed(queue, &mut next);
                continue;
            }
            self.shared.set_writing(true);
            let write_result = self.write(&mut ops, bytes);
            let sync_result = write_result.and_then(|locations| self.sync().map(|()| locations));
            self.complete_batch(&mut ops, sync_result);
            self.delete_until_needed(queue, &mut next);
            self.shared.set_writing(false);
        }
    }

    /// Like [`LogWriter::run`], for a disk with simulated latency: other tasks run between a write and its sync.
    pub(crate) async fn run_as_task(mut self, queue: Receiver<LogOp>, wake: Arc<Notify>) {
        let mut ops = Vec::new();
        let mut next = None;
        loop {
            let first = match next.take().map_or_else(|| queue.try_recv(), Ok) {
                Ok(first) => first,
                Err(TryRecvError::Empty) => {
                    wake.notified().await;
                    continue;
                }
                Err(TryRecvError::Disconnected) => return,
            };
            let bytes = dequeue_batch(first, &queue, &mut ops, &mut next);
            if defer(&mut ops) {
                self.delete_until_needed(&queue, &mut next);
                continue;
            }
            self.shared.set_writing(true);
            let write_result = self.write(&mut ops, bytes);
            tokio::time::sleep(self.segments.device_time().unwrap_or_default()).await;
            let sync_result = write_result.and_then(|locations| self.sync().map(|()| locations));
            self.complete_batch(&mut ops, sync_result);
            self.delete_until_needed(&queue, &mut next);
            self.shared.set_writing(false);
        }
    }

    /// Completes a group commit and reports the result to each operation.
    fn complete_batch(&mut self, ops: &mut Vec<LogOp>, sync_result: io::Result<VecDeque<(u64, u32)>>) {
        match sync_result {
            Ok(mut locations) => {
                for op in ops.drain(..) {
                    self.finish(op, &mut locations);
                }
                self.evict();
            }
            Err(e) => {
                let describe_failure = || format!("write log in {}: {e}", self.segments.dir().display());
                let reason = self.shared.fatal().unwrap_or_else(describe_failure);
                self.shared.fail(reason.clone());
                ops.drain(..).for_each(|op| op.callback.notify(Err(io::Error::other(reason.clone()))));
            }
        }
    }

    /// Writes a group commit and returns the offset and length of each entry.
    fn write(&mut self, ops: &mut [LogOp], bytes: usize) -> io::Result<VecDeque<(u64, u32)>> {
        if let Some(reason) = self.shared.fatal() {
            return Err(io::Error::other(reason));
        }
        let mut locations = VecDeque::new();
        let is_rotation_requested = ops.iter().any(|op| matches!(op.kind, LogOpKind::Rotate));
        if is_rotation_requested {
            self.segments.remove_spare()?;
            self.first_reusable = self.active.number + 1;
        }
        if is_rotation_requested || (self.end + bytes as u64 > self.options.segment_bytes && self.end > HEADER as u64) {
            let shared = Arc::clone(&self.shared);
            shared.wait_for_space(|| self.rotate())?;
        }
        let mut entries = 0;
        for op in ops.iter_mut() {
            entries += self.encode(op, &mut locations);
        }
        for op in ops.iter() {
            self.encode_committed(&op.group);
        }
        let metrics = &self.shared.metrics;
        metrics.log_entries.inc_by(entries);
        metrics.log_batch_entries.observe(entries as f64);
        metrics.log_batch_bytes.observe(self.buf.bytes.len() as f64);
        self.shared.wait_for_space(|| self.write_buffer())?;
        Ok(locations)
    }

    /// Appends an operation's frames to the group commit and returns the number of entries.
    fn encode(&mut self, op: &mut LogOp, locations: &mut VecDeque<(u64, u32)>) -> u64 {
        let id = op.group.id;
        if matches!(op.kind, LogOpKind::Created) {
            self.tails.insert(id, GroupTail::of(&op.group));
        }
        // Queued operations of a deleted group write nothing, even if a new group has the same id.
        let tail = self.tails.get_mut(&id).filter(|tail| Arc::ptr_eq(&tail.group, &op.group));
        let Some(tail) = tail else {
            if let LogOpKind::Append(entries) | LogOpKind::CarryOver(entries) = &mut op.kind {
                entries.clear();
            }
            return 0;
        };
        match &op.kind {
            LogOpKind::Append(entries) | LogOpKind::CarryOver(entries) => {
                for entry in entries {
                    let (at, len) = self.buf.push_entry(id, entry);
                    locations.push_back((self.end + at as u64, len as u32));
                    tail.next = tail.next.max(entry.log_id.index() + 1);
                }
                return entries.len() as u64;
            }
            LogOpKind::Vote(vote) => {
                let leader = vote.leader_id;
                let head = FrameHeader::new(FrameKind::Vote, id).with_vote(leader.term, leader.node_id, vote.committed);
                self.buf.push(head, |_| {});
                tail.checkpoint.vote = Some(*vote);
            }
            LogOpKind::TruncateAfter(last, _) => {
                self.buf.push(FrameHeader::new(FrameKind::TruncateAfter, id).with_log_id(last.as_ref()), |_| {});
                tail.next = tail.next.min(last.map_or(0, |l| l.index() + 1));
            }
            LogOpKind::Purged(upto, _) => {
                self.buf.push(FrameHeader::new(FrameKind::Purged, id).with_log_id(Some(upto)), |_| {});
                tail.checkpoint.purged = tail.checkpoint.purged.max(Some(*upto));
                tail.next = tail.next.max(upto.index() + 1);
            }
            LogOpKind::Created => {
                self.buf.push(FrameHeader::new(FrameKind::GroupCreated, id).with_replica(op.group.replica), |_| {});
            }
            LogOpKind::Deleted => {
                self.buf.push(FrameHeader::new(FrameKind::GroupDeleted, id), |_| {});
                self.tails.remove(&id);
            }
            LogOpKind::Flush | LogOpKind::Rotate => {}
        }
        0
    }

    /// Adds the group's commit index to the buffer, if it has changed and its entry is in the log.
    fn encode_committed(&mut self, group: &GroupLog) {
        let tail = self.tails.get_mut(&group.id).filter(|tail| std::ptr::eq(&*tail.group, group));
        let Some(tail) = tail else { return };
        let mut state = group.state.lock();
        let Some(committed) = state.committed.filter(|c| state.is_committed_dirty && c.index() < tail.next) else {
            return;
        };
        state.is_committed_dirty = false;
        tail.checkpoint.committed = Some(committed);
        self.buf.push(FrameHeader::new(FrameKind::Committed, group.id).with_log_id(Some(&committed)), |_| {});
    }

    fn encode_checkpoints(&mut self) {
        let mut all: Vec<&GroupTail> = self.tails.values().collect();
        all.sort_unstable_by_key(|tail| tail.group.id);
        for tail in all {
            let head = FrameHeader::new(FrameKind::Checkpoint, tail.group.id);
            self.buf.push(head, |out| codec::put_checkpoint(out, &tail.checkpoint));
        }
    }

    /// Writes the buffer without syncing it. After `StorageFull` the write may be retried.
    fn write_buffer(&self) -> io::Result<()> {
        if self.buf.bytes.is_empty() { Ok(()) } else { self.active.file.write_at(self.end, &self.buf.bytes) }
    }

    /// Syncs the written group commit, unless it is empty.
    fn sync(&mut self) -> io::Result<()> {
        if self.buf.bytes.is_empty() {
            return Ok(());
        }
        let started_at = self.shared.clock.monotonic();
        // Every sync error is fatal, because the content of the disk is unknown afterwards.
        self.active.file.sync().map_err(|e| io::Error::other(format!("sync: {e}")))?;
        self.last_sync = self.shared.clock.monotonic().saturating_sub(started_at);
        let metrics = &self.shared.metrics;
        metrics.record_fsync(self.last_sync);
        metrics.log_written.inc_by(self.buf.bytes.len() as u64);
        self.end += self.buf.bytes.len() as u64;
        self.buf.bytes.clear();
        if self.buf.bytes.capacity() > 2 * BATCH_BYTES {
            self.buf.bytes.shrink_to(BATCH_BYTES);
        }
        self.buf.batch += 1;
        Ok(())
    }

    /// Switches to a new segment; the old one is complete and durable.
    fn rotate(&mut self) -> io::Result<()> {
        let number = self.active.number + 1;
        let header = SegmentHeader { number, previous_end: self.end, previous_batch: self.buf.batch - 1 };
        let new = Arc::new(self.segments.create(header, &[], self.options.recycle)?);
        let full = std::mem::replace(&mut self.active, new);
        self.old_segments.push_back((full, self.end));
        self.end = HEADER as u64;
        self.buf.segment = number;
        self.encode_checkpoints();
        self.update_limit();
        Ok(())
    }

    fn update_limit(&mut self) {
        let groups = || self.tails.values().map(|tail| &tail.group);
        let snapshot_bytes = groups().map(|group| group.snapshot_bytes.load(Ordering::Relaxed)).sum();
        let space_bytes = self.segments.free_bytes().map(|free| free.saturating_add(self.shared.usage().live_bytes));
        // The ids of replicas are random.
        let salt = groups().map(|group| group.replica).min().unwrap_or(0);
        self.limit_bytes = log_limit(self.options.log_bytes, snapshot_bytes, space_bytes, salt);
    }

    /// Records a durable operation in the group's in-memory state and notifies the caller.
    fn finish(&mut self, op: LogOp, locations: &mut VecDeque<(u64, u32)>) {
        match op.kind {
            // `encode` clears the entries of a deleted group.
            LogOpKind::Append(entries) if entries.is_empty() => {
                op.callback.notify(Err(io::Error::other(format!("group {} is deleted", op.group.id))));
                return;
            }
            LogOpKind::Append(entries) => {
                for entry in &entries {
                    let Some((offset, len)) = locations.pop_front() else { break };
                    op.group.record_write(&entry.log_id, FrameLocation { segment: self.active.clone(), offset, len });
                    self.cached.push_back((op.group.clone(), entry.log_id.index(), len as usize));
                    self.cached_bytes += u64::from(len);
                }
            }
            LogOpKind::CarryOver(entries) => {
                for (entry, (offset, len)) in entries.iter().zip(locations.drain(..entries.len())) {
                    op.group.record_write(&entry.log_id, FrameLocation { segment: self.active.clone(), offset, len });
                }
            }
            LogOpKind::Created | LogOpKind::Deleted | LogOpKind::Flush | LogOpKind::Rotate => {}
            LogOpKind::Vote(vote) => op.group.state.lock().vote = Some(vote),
            LogOpKind::TruncateAfter(last, slots) => {
                op.group.record_truncation(last.as_ref());
                drop(slots);
            }
            LogOpKind::Purged(upto, slots) => {
                op.group.record_purge(&upto);
                drop(slots);
            }
        }
        op.callback.notify(Ok(()));
    }

    /// Evicts the oldest cached entries while the cache is over its limit or they have no readers left.
    fn evict(&mut self) {
        let limit = self.options.cache_bytes;
        while let Some((group, index, len)) = self.cached.front()
            && (self.cached_bytes > limit || !group.may_be_read(*index))
        {
            group.evict(*index);
            self.cached_bytes -= *len as u64;
            self.cached.pop_front();
        }
        self.shared.metrics.log_cached.set(self.cached_bytes as i64);
    }

    /// Deletes unused segments until an operation arrives, which it leaves in `next`. The snapshots of large heads free
    /// gigabytes at once, and no write should wait for the deletion of them all.
    fn delete_until_needed(&mut self, queue: &Receiver<LogOp>, next: &mut Option<LogOp>) {
        let is_needed = || {
            *next = next.take().or_else(|| queue.try_recv().ok());
            next.is_some()
        };
        if self.shared.fatal().is_none()
            && let Err(e) = self.delete_unused_segments(is_needed)
        {
            self.shared.fail(format!("delete a log segment in {}: {e}", self.segments.dir().display()));
        }
    }

    /// Deletes the oldest segments that no entry needs: each index record holds an `Arc` of its segment. Asks
    /// `should_stop` after each. Then publishes the log's size, and in `trim_up_to` the newest segment that the host
    /// should free by snapshotting groups.
    fn delete_unused_segments(&mut self, mut should_stop: impl FnMut() -> bool) -> io::Result<()> {
        while let Some((oldest, len)) = self.old_segments.pop_front() {
            match Arc::try_unwrap(oldest) {
                Ok(unused) => {
                    let recycle = self.options.recycle && unused.number >= self.first_reusable;
                    self.segments.remove(unused, recycle)?;
                    if should_stop() {
                        break;
                    }
                }
                Err(needed) => {
                    self.old_segments.push_front((needed, len));
                    break;
                }
            }
        }
        let live_bytes = self.old_segments.iter().map(|(_, len)| len).sum::<u64>() + self.end;
        let mut remaining_bytes = live_bytes;
        let trim_up_to = self.old_segments.iter().take_while(|(segment, len)| {
            let too_long = remaining_bytes > self.limit_bytes;
            remaining_bytes -= len;
            too_long || segment.number < self.first_reusable
        });
        let trim_up_to = trim_up_to.last().map(|(segment, _)| segment.number);
        self.shared
            .set_usage(LogUsage { newest: self.active.number, live_bytes, trim_up_to }, self.old_segments.len() + 1);
        Ok(())
    }
}

impl GroupTail {
    fn of(group: &Arc<GroupLog>) -> Self {
        let state = group.state.lock();
        let checkpoint = GroupCheckpoint {
            replica: group.replica,
            vote: state.vote,
            purged: state.purged,
            committed: state.committed,
        };
        Self { group: group.clone(), checkpoint, next: state.next() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;
    use metrolith_env::{Disk, SimDisk, SystemClock};

    #[test]
    fn a_waiting_write_waits_for_the_deletion_of_one_segment_and_an_idle_writer_deletes_all() {
        let disk = Arc::new(SimDisk::new(1));
        disk.create_dir("/log".as_ref()).unwrap();
        let options = LogWriterOptions { segment_bytes: 4 << 10, log_bytes: u64::MAX, cache_bytes: 0, recycle: false };
        let shared = LogContext::new(Arc::new(SystemClock::default()), Metrics::register(&mut Default::default()));
        let mut writer = LogWriter::start(Segments::new(disk, "/log".into()), options, shared, &[], vec![], 0).unwrap();
        (0..5).for_each(|_| writer.rotate().unwrap());
        for (is_needed, left) in [(true, 5), (true, 4), (false, 1)] {
            writer.delete_unused_segments(|| is_needed).unwrap();
            assert_eq!(writer.segments.numbers().unwrap().len(), left);
        }
    }
}
