//! Sends the parcels of one queue to one destination.
//!
//! *Invariants:* a parcel begins only after the position of the one before is committed, and after the shards of
//! earlier epochs have sent all. So each series arrives in order.
//!
//! *Not here:* retrying a request (`destination`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::destination::Destination;
use super::encode::{Encoder, Requests};
use super::queue::LedQueue;
use super::rows::LabelSource;
use crate::env::LongLock;
use crate::env::work::run_blocking;
use crate::ingest::shard::ingester::Shard;
use crate::ingest::shard::outbox::FINISHED;
use crate::ingest::shard::propose::propose_on_leader;
use crate::proto::outbox::update::Change;
use crate::proto::outbox::{Parcel, Sent, Span, Spill};
use crate::raft::GroupId;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const REQUESTS_IN_FLIGHT: usize = 8;
/// Shards work off a backlog side by side, because receivers refuse what is an hour behind their newest sample.
const MAX_LEAD_MS: u64 = 600_000;

pub(super) struct Delivery {
    queue: LedQueue,
    to: Arc<Destination>,
    encoder: Arc<Mutex<Encoder>>,
    /// The spill that is being sent.
    spill: Option<(Span, Arc<Spill>)>,
    /// The shards of earlier epochs that have sent all.
    finished: BTreeSet<GroupId>,
    next_seal: Instant,
    /// The next parcel may have been sent without its position being committed.
    may_repeat: bool,
}

impl Delivery {
    pub(super) fn new(queue: LedQueue, to: Arc<Destination>) -> Self {
        let encoder = Arc::new(Mutex::new(Encoder::new(&to)));
        Self { queue, to, encoder, spill: None, finished: BTreeSet::new(), next_seal: Instant::now(), may_repeat: true }
    }

    pub(super) async fn run(mut self) {
        // A new leader may not have applied the last position yet.
        while self.queue.commit(Change::ElapsedMs(0)).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        loop {
            match self.step().await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) if self.queue.shard.group.is_leader() => self.to.record_failure(&error),
                Err(error) => tracing::debug!(error, "another leader goes on with remote write"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether there may be more to do at once.
    async fn step(&mut self) -> Result<bool, String> {
        let next = self.queue.read(|queue| {
            let (number, parcel) = queue.unsent(&self.to.config.name).next()?;
            Some((number, parcel.is_sealed.then(|| parcel.clone())))
        });
        match next {
            Some((number, None)) if Instant::now() >= self.next_seal => self.queue.commit(Change::Seal(number)).await?,
            Some((number, Some(parcel))) if !self.is_ahead() && self.are_earlier_epochs_sent().await => {
                self.send(number, parcel).await?
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn send(&mut self, number: u64, parcel: Parcel) -> Result<(), String> {
        self.next_seal = Instant::now() + self.to.config.queue_config.batch_send_deadline;
        self.spill.take_if(|(span, _)| Some(*span) != parcel.spill);
        if let (Some(span), None) = (parcel.spill, &self.spill) {
            match self.queue.spills().read(span).await? {
                Ok(spill) => self.spill = Some((span, Arc::new(spill))),
                Err(reason) => return self.queue.give_up(span, &reason).await,
            }
        }
        let Requests { rounds, dropped } = self.encode(number, parcel).await?;
        let (may_repeat, to) = (std::mem::replace(&mut self.may_repeat, true), &self.to);
        let deliver = async {
            for round in rounds {
                let deliver = |body| async move { to.deliver(&body, may_repeat).await };
                stream::iter(round).for_each_concurrent(REQUESTS_IN_FLIGHT, deliver).await;
            }
        };
        tokio::select! {
            () = deliver => {}
            () = self.given_up(number) => return Ok(()),
        }
        self.queue.commit(Change::Sent(Sent { destination: to.config.name.clone(), parcel: number })).await?;
        to.metrics.dropped.inc_by(dropped);
        self.may_repeat = false;
        Ok(())
    }

    async fn encode(&self, number: u64, parcel: Parcel) -> Result<Requests, String> {
        let (encoder, spill, queue) = (Arc::clone(&self.encoder), self.spill.clone(), self.queue.clone());
        let encode = move || {
            let (parcel, source) = match &spill {
                Some((span, spill)) => {
                    (spill.parcels.get((number - span.first) as usize), LabelSource::Spill(&spill.labels))
                }
                None => (Some(&parcel), LabelSource::Head(&queue.shard.state, &queue.tenant)),
            };
            encoder.lock().encode(parcel.ok_or("a spill lacks a parcel")?, source, queue.shard.group.now_ms())
        };
        run_blocking(encode).await.map_err(|e| e.to_string())?
    }

    async fn given_up(&self, number: u64) {
        while self.queue.read(|queue| queue.unsent(&self.to.config.name).next().is_some_and(|(next, _)| next == number))
        {
            sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Compares with the replicas on this node whose leaders have the destination.
    fn is_ahead(&self) -> bool {
        let (name, own) = (&self.to.config.name, &self.queue.shard);
        let lag_ms = |shard: &Arc<Shard>| {
            let state = shard.state.lock_read();
            let queue = state.head.outbox.queue(&self.queue.tenant)?;
            let is_served = shard.group.leader().is_some() && queue.positions.get(name)?.named_ms == queue.clock_ms;
            queue
                .unsent(name)
                .next()
                .filter(|_| is_served && shard.epoch == own.epoch)
                .map(|(_, parcel)| queue.age_ms(parcel))
        };
        let longest = self.queue.context.shards.all().iter().filter_map(lag_ms).max();
        lag_ms(own).zip(longest).is_some_and(|(own, longest)| own + MAX_LEAD_MS < longest)
    }

    async fn are_earlier_epochs_sent(&mut self) -> bool {
        let (context, own) = (&self.queue.context, self.queue.shard.epoch);
        let state = context.meta.views.current();
        for group in state.groups.keys() {
            let is_earlier = group.shard().is_some_and(|(epoch, _)| epoch < own);
            if is_earlier && !state.emptied.contains(group) && !self.finished.contains(group) {
                let question = self.queue.entry(Change::Ask(self.to.config.name.clone()));
                let reply = Box::pin(propose_on_leader(
                    (context.me, &context.shards, &context.meta),
                    *group,
                    &question,
                    ASK_TIMEOUT,
                ))
                .await;
                if reply.as_deref() != Some(FINISHED) {
                    return false;
                }
                self.finished.insert(*group);
            }
        }
        true
    }
}
