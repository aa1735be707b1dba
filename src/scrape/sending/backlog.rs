//! Bounds one queue: it moves a backlog to the bucket, and gives up what is too old or finds no room.
//!
//! *Invariants:* the bounds never wait for the bucket. While destinations keep up, no request goes to the bucket.
//!
//! *Not here:* the objects (`spill`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::delivery::ENCODED_SAMPLE_BYTES;
use super::queue::LedQueue;
use metrolith_env::LongLock;
use metrolith_storage::head::messages::update::Change;
use metrolith_storage::head::messages::{Parcel, Queue, Span};

const TICK: Duration = Duration::from_secs(5);
const SPILL_INTERVAL: Duration = Duration::from_secs(1);
const SPILL_TIMEOUT: Duration = Duration::from_secs(60);
/// Each spill repeats the labels of its series, so it should hold several samples of each.
const SPILL_BYTES: u64 = 8 << 20;
/// A parcel is sealed at this age, so that it spans less time than shards may differ by.
const MAX_OPEN_MS: u64 = 60_000;

pub(super) async fn run(queue: LedQueue) {
    let is_spilling = AtomicBool::new(true);
    tokio::join!(keep_bounded(&queue, &is_spilling), keep_spilling(&queue, &is_spilling));
}

async fn keep_bounded(queue: &LedQueue, is_spilling: &AtomicBool) {
    loop {
        sleep(TICK).await;
        if let Err(error) = tick(queue, is_spilling.load(Ordering::Relaxed)).await {
            tracing::debug!(error, "cannot update a queue of remote write, trying again");
        }
    }
}

async fn tick(queue: &LedQueue, is_spilling: bool) -> Result<(), String> {
    if queue.read(|queue| queue.parcels.is_empty()) {
        return Ok(());
    }
    queue.commit(Change::ElapsedMs(TICK.as_millis() as u64)).await?;
    let settings = &queue.context.config.sending;
    let max_age_ms = settings.max_backlog.as_millis() as u64;
    let (total, share) = memory(queue);
    let overdue = queue.read(|queue| {
        let open = queue.parcels.last().filter(|last| !last.is_sealed)?;
        (queue.age_ms(open) >= MAX_OPEN_MS.min(max_age_ms / 2) || open.bytes > share / 4).then(|| queue.end() - 1)
    });
    if let Some(number) = overdue {
        queue.commit(Change::Seal(number)).await?;
    }
    let expired = queue.read(|queue| {
        let (last, _) = queue.since(0).take_while(|(_, parcel)| queue.age_ms(parcel) > max_age_ms).last()?;
        Some(Span { first: queue.first, end: last + 1 })
    });
    if let Some(span) = expired {
        queue.give_up(span, "they have waited for longer than sending.max_backlog").await?;
    }
    // A bucket that works gets some room for a burst.
    let max_bytes = settings.max_memory_bytes.0 + if is_spilling { 32 * SPILL_BYTES } else { 0 };
    let is_full = queue.context.config.memory().is_queue_full(total as usize, max_bytes as usize);
    match queue.read(|queue| oldest_in_memory(queue, queue.memory_bytes().checked_sub(share).filter(|_| is_full)?)) {
        Some(span) => {
            let limit =
                if total > max_bytes { "sending.max_memory_bytes" } else { "their share of memory_limit_bytes" };
            queue.give_up(span, &format!("they exceed {limit}, and the bucket does not take them")).await
        }
        None => Ok(()),
    }
}

/// The bytes of all queues on this node, and the share of the limit that each has.
fn memory(queue: &LedQueue) -> (u64, u64) {
    let mut sizes = Vec::new();
    for shard in queue.context.shards.all().iter() {
        sizes.extend(shard.state.lock_read().head.outbox.queues.by_tenant.values().map(Queue::memory_bytes));
    }
    let config = &queue.context.config;
    let limit = config.memory().buffer_bytes(config.sending.max_memory_bytes.0 as usize) as u64;
    (sizes.iter().sum(), limit / sizes.len().max(1) as u64)
}

/// The oldest sealed parcels in memory that have `bytes` together, if there are as many.
fn oldest_in_memory(queue: &Queue, bytes: u64) -> Option<Span> {
    let (first, mut sum) = (queue.spilled_until.max(queue.first), 0);
    let (last, _) = queue.since(first).take_while(|(_, parcel)| parcel.is_sealed).find(|(_, parcel)| {
        sum += parcel.bytes;
        sum >= bytes.max(1)
    })?;
    Some(Span { first, end: last + 1 })
}

async fn keep_spilling(queue: &LedQueue, is_spilling: &AtomicBool) {
    let mut removed_before = 0;
    loop {
        let outcome = timeout(SPILL_TIMEOUT, spill(queue)).await.unwrap_or_else(|_| Err("timed out".into()));
        if let (true, Err(error)) = (is_spilling.swap(outcome.is_ok(), Ordering::Relaxed), &outcome) {
            tracing::warn!(shard = %queue.shard.id, error, "cannot move the backlog of remote write to the bucket, so it stays in memory");
        }
        let needed_from = queue.read(|queue| {
            let oldest = queue.parcels.first().and_then(|parcel| parcel.spill);
            oldest.map_or(queue.first.min(queue.spilled_until), |span| span.first)
        });
        if needed_from > removed_before {
            match queue.spills().remove_before(needed_from).await {
                Ok(()) => removed_before = needed_from,
                Err(error) => tracing::debug!(%error, "cannot remove a sent backlog from the bucket, trying again"),
            }
        }
        match outcome {
            Ok(true) => {}
            Ok(false) => sleep(SPILL_INTERVAL).await,
            Err(_) => sleep(TICK).await,
        }
    }
}

/// Returns whether there was enough to spill.
async fn spill(queue: &LedQueue) -> Result<bool, String> {
    if queue.read(|queue| queue.parcels.len() < 2) {
        return Ok(false);
    }
    let bytes = SPILL_BYTES.min(memory(queue).1 / 4);
    let due = queue.read(|queue| {
        let span = oldest_in_memory(queue, bytes)?;
        let parcels = queue.since(span.first).take_while(|(number, _)| *number < span.end);
        Some((span, parcels.map(|(_, parcel)| parcel.clone()).collect::<Vec<Parcel>>()))
    });
    let Some((span, parcels)) = due else { return Ok(false) };
    // After a start, all queues spill at once. One always may, because that frees memory.
    let samples: usize = parcels.iter().map(|parcel| parcel.samples as usize).sum();
    let room = queue.context.config.memory().reserve_spare(samples * ENCODED_SAMPLE_BYTES);
    let _turn = if room.is_none() { Some(queue.context.spill_turn.lock().await) } else { None };
    queue.spills().write(span, parcels, (Arc::clone(&queue.shard.state), queue.tenant.clone())).await?;
    queue.commit(Change::Spilled(span)).await.map(|()| true)
}
