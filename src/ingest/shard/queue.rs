//! A shard's proposal queue, which batches the sections of concurrent requests into one entry.
//!
//! *Terms:* a *batch* here is the sections collected for one entry, not a decoded request.
//!
//! *Invariants:*
//! - Sections keep their queue order. Each gets exactly one result, even when the node stops.
//! - Few entries of a shard are in flight at once, and those of a replicated shard start [`BATCH_INTERVAL`] apart
//!   unless they are full. Entries therefore grow under load, while an idle shard waits only for its node's `pace`.
//!
//! *Not here:* building sections (`ingest::shard::ingester`), replication (`raft`).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::entry::append_entry;
use super::pace::Pace;
use super::reply::{SectionReply, read_append_reply};
use crate::IngestError;
use metrolith_env::work::spawn;
use metrolith_raft::Group;

/// Maximum entries in flight: `[unreplicated, replicated]`. An unreplicated shard proposes an entry while the previous
/// one syncs. A replicated shard collects sections until the previous entry is applied, because the messages for one
/// entry cost more than appending a few hundred samples.
const MAX_IN_FLIGHT: [usize; 2] = [2, 1];

/// Full entries gain nothing by waiting, and a tenant's only shard may have to take its backlog over a long link.
const MAX_FULL_IN_FLIGHT: usize = 8;

/// Minimum and maximum interval between entries of a replicated shard. Within these limits, it is twice the latency of
/// the previous entry: slow entries indicate busy nodes, and fewer entries mean fewer messages
/// (`docs/decisions/0004-gathering-under-load.md`).
const BATCH_INTERVAL: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(60)];

/// Maximum section bytes per entry. A larger section gets an entry of its own.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Sections queued per shard before callers have to wait.
const QUEUE_CAPACITY: usize = 1024;

type SectionResult = Result<SectionReply, IngestError>;

struct PendingSection {
    section: Vec<u8>,
    result_tx: oneshot::Sender<SectionResult>,
}

/// The sending end of the queue.
#[derive(Clone)]
pub(crate) struct AppendQueue {
    sender: mpsc::Sender<PendingSection>,
}

impl AppendQueue {
    /// Starts the task that proposes to `group`; it ends when all senders are gone.
    pub(super) fn paced(group: Group, pace: Arc<Pace>) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        spawn(run(group, pace, receiver));
        Self { sender }
    }

    /// Proposes a section and waits until it is applied: then it is durable on a majority.
    pub(crate) async fn append(&self, section: Vec<u8>) -> SectionResult {
        let (result_tx, result_rx) = oneshot::channel();
        self.sender.send(PendingSection { section, result_tx }).await.map_err(|_| IngestError::Stopping)?;
        result_rx.await.map_err(|_| IngestError::Stopping)?
    }
}

/// Sections collected for the next entry.
#[derive(Default)]
struct SectionBatch {
    sections: Vec<PendingSection>,
    bytes: usize,
    /// The first section that did not fit.
    overflow: Option<PendingSection>,
}

impl SectionBatch {
    fn push(&mut self, pending: PendingSection) {
        let bytes = self.bytes + pending.section.len();
        if bytes > MAX_ENTRY_BYTES && !self.sections.is_empty() {
            self.overflow = Some(pending);
            return;
        }
        self.bytes = bytes;
        self.sections.push(pending);
    }

    fn is_full(&self) -> bool {
        self.overflow.is_some() || self.bytes >= MAX_ENTRY_BYTES
    }

    /// Whether to propose now. A full batch does not wait for the batch interval to end.
    fn is_ready(&self, in_flight: usize, replicated: bool, within_interval: bool) -> bool {
        match self.is_full() {
            true => in_flight < MAX_FULL_IN_FLIGHT,
            false => {
                !self.sections.is_empty() && in_flight < MAX_IN_FLIGHT[usize::from(replicated)] && !within_interval
            }
        }
    }

    /// Takes the sections of one entry. A section that did not fit starts the next.
    fn take(&mut self) -> Vec<PendingSection> {
        let overflow = self.overflow.take();
        let taken = std::mem::take(self).sections;
        overflow.into_iter().for_each(|pending| self.push(pending));
        taken
    }
}

/// The time from the start of an entry with this latency to the start of the next.
fn batch_interval(latency: Duration) -> Duration {
    (latency * 2).clamp(BATCH_INTERVAL[0], BATCH_INTERVAL[1])
}

async fn run(group: Group, pace: Arc<Pace>, mut receiver: mpsc::Receiver<PendingSection>) {
    let mut in_flight = FuturesUnordered::new();
    let mut batch = SectionBatch::default();
    let (mut started_at, mut interval_end, mut is_open) = (Instant::now(), None::<Instant>, true);
    let mut is_replicated = false;
    let (mut counted_in, mut has_waited) = (None, false);
    loop {
        while is_open && !batch.is_full() {
            match receiver.try_recv() {
                Ok(pending) => batch.push(pending),
                Err(e) => {
                    is_open = e != TryRecvError::Disconnected;
                    break;
                }
            }
        }
        if !batch.sections.is_empty() && !has_waited {
            is_replicated = group.is_replicated();
        }
        // Without sections, the end of the interval is not worth a wake-up.
        let wait_until = interval_end.filter(|end| is_open && !batch.sections.is_empty() && Instant::now() < *end);
        if batch.is_ready(in_flight.len(), is_replicated, wait_until.is_some()) {
            if !std::mem::replace(&mut has_waited, true)
                && let Some(beat) = pace.next_beat(if is_replicated { 3 } else { 1 }, &mut counted_in)
                && !batch.is_full()
            {
                // Sections that arrive until then do not wake this task.
                tokio::join!(tokio::time::sleep_until(beat), in_flight.next());
                continue;
            }
            in_flight.push(propose(&group, batch.take()));
            (started_at, interval_end, has_waited) = (Instant::now(), None, false);
            continue;
        }
        if !is_open && batch.sections.is_empty() && in_flight.is_empty() {
            return;
        }
        tokio::select! {
            Some(()) = in_flight.next() => {
                interval_end = is_replicated.then(|| started_at + batch_interval(started_at.elapsed()));
            }
            Some(()) = OptionFuture::from(wait_until.map(tokio::time::sleep_until)) => {}
            received = receiver.recv(), if is_open && !batch.is_full() => match received {
                Some(pending) => batch.push(pending),
                None => is_open = false,
            },
        }
    }
}

async fn propose(group: &Group, batch: Vec<PendingSection>) {
    let entry = append_entry(batch.iter().map(|queued| queued.section.as_slice()));
    let outcome = match group.propose(entry).await {
        // A sealed shard applies the entry without storing it, and replies with no bytes.
        Ok(applied) if applied.reply.is_empty() => Err(IngestError::Sealed),
        Ok(applied) => read_append_reply(&applied.reply, batch.len()).map_err(IngestError::Reply),
        Err(e) => Err(IngestError::from(e)),
    };
    match outcome {
        Ok(replies) => {
            for (pending, reply) in batch.into_iter().zip(replies) {
                // The request may have been cancelled; its rows are stored regardless.
                let _ = pending.result_tx.send(Ok(reply));
            }
        }
        Err(e) => {
            for pending in batch {
                let _ = pending.result_tx.send(Err(e.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_entries_lengthen_the_batch_interval_within_its_limits() {
        for (latency, interval) in [(0, 20), (10, 20), (15, 30), (30, 60), (5000, 60)] {
            assert_eq!(batch_interval(Duration::from_millis(latency)), Duration::from_millis(interval));
        }
    }

    #[test]
    fn a_batch_is_proposed_when_it_is_full_or_the_interval_has_ended() {
        // Section sizes, entries in flight, replicated, within the interval, ready.
        for (sizes, in_flight, replicated, within_interval, ready) in [
            (&[][..], 0, true, false, false),
            (&[1], 0, true, false, true),
            (&[1], 0, true, true, false),
            (&[MAX_ENTRY_BYTES], 0, true, true, true),
            (&[1, MAX_ENTRY_BYTES], 0, true, true, true),
            (&[MAX_ENTRY_BYTES], 1, true, false, true),
            (&[MAX_ENTRY_BYTES], MAX_FULL_IN_FLIGHT, true, false, false),
            (&[1], 1, true, false, false),
            (&[1], 1, false, false, true),
            (&[1], 2, false, false, false),
        ] {
            let mut batch = SectionBatch::default();
            for size in sizes {
                batch.push(PendingSection { section: vec![0; *size], result_tx: oneshot::channel().0 });
            }
            let case = (sizes, in_flight, replicated, within_interval);
            assert_eq!(batch.is_ready(in_flight, replicated, within_interval), ready, "{case:?}");
        }
    }
}
