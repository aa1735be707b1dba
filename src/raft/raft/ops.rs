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

use super::frame::entry_size;
use super::index::{EntrySlot, GroupLog};
use super::types::{Entry, LogId, TypeConfig, Vote};

/// Maximum size of a group commit; a larger operation gets a commit of its own.
pub(super) const BATCH_BYTES: usize = 8 << 20;

/// How long an idle writer waits after an append. A request appends to all shards within about this time. Without the
/// delay, the first would get a sync of its own, for which the others would have to wait.
const COMMIT_DELAY: Duration = Duration::from_micros(200);
/// The same in a cluster, where the entries of one request come from several leaders. A replicated shard proposes at
/// most every 20 ms, so this does not limit its rate.
const REPLICATED_COMMIT_DELAY: Duration = Duration::from_millis(4);
/// A smaller append, such as a pulse or the result of a rule, mostly comes alone.
const MIN_SPREAD_BYTES: usize = 400;
/// Where requests are rare, a commit waits up to so many further delays for the shards that it lacks.
const MAX_EXTRA_DELAYS: u32 = 12;
/// And so many for each entry that it has, because a lone entry may be all that comes.
const DELAYS_PER_ENTRY: usize = 3;
/// All delays take at most the time since the last request divided by this, so they cost a busy sender nothing.
const PAUSE_DIVISOR: u32 = 8;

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
    pub(super) fn notify(self, result: io::Result<()>) {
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
    fn appends_to_replicated_shard(&self) -> bool {
        matches!(self.kind, LogOpKind::Append(_)) && is_replicated_shard(&self.group)
    }

    fn size(&self) -> usize {
        match &self.kind {
            LogOpKind::Append(entries) | LogOpKind::CarryOver(entries) => entries.iter().map(entry_size).sum(),
            _ => 128,
        }
    }
}

pub(super) fn is_replicated_shard(group: &GroupLog) -> bool {
    group.id.shard().is_some() && group.is_replicated.load(Ordering::Relaxed)
}

/// Lets the entries of one request share a sync, and so their acknowledgements a socket write. A request has rows for
/// nearly every shard, but their leaders propose at different moments.
#[derive(Default)]
pub(super) struct Stragglers {
    /// The monotonic time at which the last commit for replicated shards ended.
    committed_at: Option<Duration>,
}

impl Stragglers {
    /// The waits that a group commit may take, while it [`lacks_shards`].
    pub(super) fn delays(&self, now: Duration) -> impl Iterator<Item = Duration> + use<> {
        let allowed = now.saturating_sub(self.committed_at.unwrap_or(now)) / PAUSE_DIVISOR;
        let fits = move |count: &u32| REPLICATED_COMMIT_DELAY * (count + 1) <= allowed;
        (1..=MAX_EXTRA_DELAYS).take_while(fits).map(|_| REPLICATED_COMMIT_DELAY)
    }

    pub(super) fn record_commit(&mut self, ops: &[LogOp], now: Duration) {
        if ops.iter().any(LogOp::appends_to_replicated_shard) {
            self.committed_at = Some(now);
        }
    }
}

/// Whether `ops` look like the beginning of a request to all `shards`, after so many extra `delays`. Votes and other
/// groups' entries must not wait.
pub(super) fn lacks_shards(ops: &[LogOp], shards: usize, delays: usize) -> bool {
    ops.len() < shards
        && delays < ops.len() * DELAYS_PER_ENTRY
        && ops.iter().all(LogOp::appends_to_replicated_shard)
        && ops.iter().any(|op| op.size() >= MIN_SPREAD_BYTES)
}

/// Waits for the first operation of a group commit, and gives others the time to join an append.
pub(super) fn wait_for_batch(queue: &Receiver<LogOp>, sleep: impl FnOnce(Duration)) -> Option<LogOp> {
    let first = queue.recv().ok()?;
    if matches!(first.kind, LogOpKind::Append(_)) {
        let is_spread = first.group.is_replicated.load(Ordering::Relaxed) && first.size() >= MIN_SPREAD_BYTES;
        sleep(if is_spread { REPLICATED_COMMIT_DELAY } else { COMMIT_DELAY });
    }
    Some(first)
}

/// Dequeues up to one group commit into `ops` and returns its estimated size. An operation that does not fit goes into
/// `next`.
pub(super) fn dequeue_batch(
    first: LogOp,
    queue: &Receiver<LogOp>,
    ops: &mut Vec<LogOp>,
    next: &mut Option<LogOp>,
) -> usize {
    let bytes = first.size();
    ops.push(first);
    extend_batch(bytes, queue, ops, next)
}

/// Like [`dequeue_batch`], for a group commit that already has so many `bytes`.
pub(super) fn extend_batch(
    mut bytes: usize,
    queue: &Receiver<LogOp>,
    ops: &mut Vec<LogOp>,
    next: &mut Option<LogOp>,
) -> usize {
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
pub(super) fn defer(ops: &mut [LogOp]) -> bool {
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
    use crate::raft::index::GroupState;
    use crate::raft::types::{Command, GroupId, Payload};

    const SHARD: GroupId = GroupId(1);

    fn append(id: GroupId, is_replicated: bool, bytes: usize) -> LogOp {
        let group = GroupLog::new(id, 1, GroupState::default());
        group.is_replicated.store(is_replicated, Ordering::Relaxed);
        let payload = Payload::Normal(Command(vec![0; bytes].into()));
        let kind = LogOpKind::Append(vec![Entry { log_id: crate::raft::codec::log_id(1, 1, 0), payload }]);
        LogOp { group, kind, callback: WriteCallback::Ignore }
    }

    #[test]
    fn only_the_beginning_of_a_large_request_waits_for_more() {
        let large = || append(SHARD, true, 2000);
        assert!(lacks_shards(&[large(), large()], 3, 0));
        assert!(!lacks_shards(&[large(), large()], 2, 0));
        assert_eq!([2, 3].map(|delays| lacks_shards(&[large()], 3, delays)), [true, false]);
        assert!(!lacks_shards(&[append(SHARD, true, 50)], 3, 0));
        let vote = LogOp { kind: LogOpKind::Vote(Vote::new(2, 1)), ..large() };
        for urgent in [vote, append(GroupId::ALERTING, true, 2000), append(SHARD, false, 2000)] {
            assert!(!lacks_shards(&[large(), urgent], 3, 0));
        }
    }

    #[test]
    fn the_wait_for_stragglers_is_a_small_part_of_the_pause_before() {
        let mut stragglers = Stragglers::default();
        stragglers.record_commit(&[append(SHARD, true, 2000)], Duration::ZERO);
        stragglers.record_commit(&[append(GroupId::ALERTING, true, 50)], Duration::from_millis(50));
        let wait_ms = |ms| stragglers.delays(Duration::from_millis(ms)).sum::<Duration>().as_millis();
        assert_eq!([60, 130, 500, 60_000].map(wait_ms), [0, 12, 48, 48]);
    }

    #[test]
    fn only_a_large_replicated_append_waits_for_other_leaders() {
        for (is_replicated, bytes, expected) in
            [(true, 2000, REPLICATED_COMMIT_DELAY), (true, 50, COMMIT_DELAY), (false, 2000, COMMIT_DELAY)]
        {
            let ((sender, queue), mut waited) = (std::sync::mpsc::channel(), Duration::ZERO);
            sender.send(append(SHARD, is_replicated, bytes)).unwrap();
            assert!(wait_for_batch(&queue, |delay| waited = delay).is_some());
            assert_eq!(waited, expected);
        }
    }

    #[test]
    fn an_idle_writer_lets_others_join_an_append_and_nothing_else() {
        let group = GroupLog::new(GroupId::ALERTING, 1, GroupState::default());
        for (kind, expected) in [(LogOpKind::Append(Vec::new()), 2), (LogOpKind::Flush, 1)] {
            let ((sender, queue), mut batch) = (std::sync::mpsc::channel(), Vec::new());
            let send =
                |kind| sender.send(LogOp { group: Arc::clone(&group), kind, callback: WriteCallback::Ignore }).unwrap();
            send(kind);
            let first = wait_for_batch(&queue, |delay| {
                assert!((100..1000).contains(&delay.as_micros()), "{delay:?}");
                send(LogOpKind::Append(Vec::new()));
            });
            dequeue_batch(first.unwrap(), &queue, &mut batch, &mut None);
            assert_eq!(batch.len(), expected);
        }
    }
}
