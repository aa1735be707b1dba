//! The operations that groups queue for the log's writer, and how they are gathered into group commits.
//!
//! *Invariants:* operations keep their order. Waiting only delays a sync, and the acknowledgements that follow it.
//!
//! *Not here:* writing them (`writer`).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use crate::frame::entry_size;
use crate::index::{EntrySlot, GroupLog};
use crate::types::{Entry, GroupId, LogId, TypeConfig, Vote};

/// Maximum size of a group commit; a larger operation gets a commit of its own.
pub(crate) const BATCH_BYTES: usize = 8 << 20;

/// How long an idle writer waits for the entries that other leaders make of the same request. A replicated shard
/// proposes at most every 20 ms, so this does not limit its rate.
const COMMIT_DELAY: Duration = Duration::from_millis(4);
/// A smaller append, such as the result of a rule, mostly comes alone.
const MIN_SPREAD_BYTES: usize = 400;

/// So many expendable appends get a group commit of their own.
const MAX_DEFERRED: usize = 512;

/// The recipient to notify once an operation is durable.
pub(crate) enum WriteCallback {
    Raft(IOFlushed<TypeConfig>),
    /// Like `Raft`, for entries that a crash may lose. `None` once it has been notified.
    Expendable(Option<IOFlushed<TypeConfig>>),
    Waiter(oneshot::Sender<io::Result<()>>),
    Ignore,
}

impl WriteCallback {
    pub(crate) fn notify(self, result: io::Result<()>) {
        match self {
            WriteCallback::Raft(callback) | WriteCallback::Expendable(Some(callback)) => callback.io_completed(result),
            // The caller may have been cancelled.
            WriteCallback::Waiter(waiter) => drop(waiter.send(result)),
            WriteCallback::Ignore | WriteCallback::Expendable(None) => {}
        }
    }
}

/// One operation of one group.
pub(crate) struct LogOp {
    pub(crate) group: Arc<GroupLog>,
    pub(crate) kind: LogOpKind,
    pub(crate) callback: WriteCallback,
}

pub(crate) enum LogOpKind {
    Append(Vec<Entry>),
    /// Rewrites existing entries so that their old segment can be deleted.
    CarryOver(Vec<Entry>),
    Vote(Vote),
    /// Holds the index records of the removed entries until the frame is durable, so that their segments are not
    /// deleted earlier.
    TruncateAfter(Option<LogId>, VecDeque<EntrySlot>),
    Purged(LogId, VecDeque<EntrySlot>),
    Created,
    Deleted,
    /// Writes only the newest commit index, if it is still unwritten.
    Flush,
    /// Starts a segment in a new file, and marks all earlier segments for erasure.
    Rotate,
}

impl LogOp {
    /// The shard for which this may be a part of a request.
    pub(crate) fn written_shard(&self) -> Option<GroupId> {
        let is_part = matches!(self.kind, LogOpKind::Append(_)) && self.size() >= MIN_SPREAD_BYTES;
        (self.group.id.shard().is_some() && is_part).then_some(self.group.id)
    }

    fn size(&self) -> usize {
        match &self.kind {
            LogOpKind::Append(entries) | LogOpKind::CarryOver(entries) => entries.iter().map(entry_size).sum(),
            _ => 128,
        }
    }
}

/// Waits for the first operation of a group commit. If several shards are written to, as a change from the `last_shard`
/// shows, the others get the time to join it.
pub(crate) fn wait_for_batch(
    queue: &Receiver<LogOp>,
    last_shard: Option<GroupId>,
    last_sync: Duration,
    sleep: impl FnOnce(Duration),
) -> Option<LogOp> {
    let first = queue.recv().ok()?;
    if first.written_shard().is_some_and(|shard| Some(shard) != last_shard) {
        // Parts that miss this sync would wait for its end anyway, so waiting as long does not delay their request.
        let is_replicated = first.group.is_replicated.load(Ordering::Relaxed);
        sleep(if is_replicated { COMMIT_DELAY } else { last_sync.min(COMMIT_DELAY) });
    }
    Some(first)
}

/// Dequeues up to one group commit into `ops` and returns its estimated size. An operation that does not fit goes into
/// `next`.
pub(crate) fn dequeue_batch(
    first: LogOp,
    queue: &Receiver<LogOp>,
    ops: &mut Vec<LogOp>,
    next: &mut Option<LogOp>,
) -> usize {
    let mut bytes = first.size();
    ops.push(first);
    while let Ok(op) = queue.try_recv() {
        if bytes + op.size() > BATCH_BYTES {
            *next = Some(op);
            break;
        }
        bytes += op.size();
        ops.push(op);
    }
    bytes
}

/// If all of `ops` are expendable, acknowledges them and returns `true`: they then wait for the next group commit.
pub(crate) fn defer(ops: &mut [LogOp]) -> bool {
    let is_deferred =
        ops.len() < MAX_DEFERRED && ops.iter().all(|op| matches!(op.callback, WriteCallback::Expendable(_)));
    if is_deferred {
        ops.iter_mut()
            .for_each(|op| std::mem::replace(&mut op.callback, WriteCallback::Expendable(None)).notify(Ok(())));
    }
    is_deferred
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::GroupState;
    use crate::types::{Command, Payload};

    const SHARD: GroupId = GroupId(1);

    fn append(id: GroupId, is_replicated: bool, bytes: usize) -> LogOp {
        let group = GroupLog::new(id, 1, GroupState::default());
        group.is_replicated.store(is_replicated, Ordering::Relaxed);
        let payload = Payload::Normal(Command(vec![0; bytes].into()));
        let kind = LogOpKind::Append(vec![Entry { log_id: crate::codec::log_id(1, 1, 0), payload }]);
        LogOp { group, kind, callback: WriteCallback::Ignore }
    }

    #[test]
    fn only_a_large_append_to_one_of_several_shards_waits_for_the_others() {
        const LAST_SYNC: Duration = Duration::from_micros(300);
        for (group, is_replicated, bytes, last_shard, expected) in [
            (SHARD, true, 2000, GroupId(2), COMMIT_DELAY),
            (SHARD, true, 2000, SHARD, Duration::ZERO),
            (SHARD, true, 50, GroupId(2), Duration::ZERO),
            (SHARD, false, 2000, GroupId(2), LAST_SYNC),
            (SHARD, false, 2000, SHARD, Duration::ZERO),
            (GroupId::ALERTING, true, 2000, SHARD, Duration::ZERO),
        ] {
            let ((sender, queue), mut waited) = (std::sync::mpsc::channel(), Duration::ZERO);
            sender.send(append(group, is_replicated, bytes)).unwrap();
            assert!(wait_for_batch(&queue, Some(last_shard), LAST_SYNC, |delay| waited = delay).is_some());
            assert_eq!(waited, expected);
        }
    }
}
