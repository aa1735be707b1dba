//! Stores the scrapes of one target in order, and keeps them while the cluster cannot take them.
//!
//! *Terms:* a tick is *contested* if another node may have scraped it too.
//!
//! *Invariants:*
//! - A write begins only while the node is in contact. A retry repeats the batch, never the scrape.
//! - A contested tick is written only if it has no `up`, or if that cannot be read.
//! - A node that was out of contact may have an outdated list, so it does not revive a target that has ended meanwhile.
//!   If nobody scraped the previous tick, the target may be about to end, and the scrape waits for the current list.
//! - An unanswered scrape is written only if the node stayed in contact beyond it, or other targets answered. Otherwise
//!   its own network may have failed, and the stale markers would land in living series.
//! - Its markers are *withheld* while another node may reach the target, because they would resolve its alerts.
//! - After a tick that it has not written, the writer marks the stored series that the next scrape lacks.
//!
//! *Not here:* when to scrape (`target_task`), the markers of a removed target (`removed`), samples with old timestamps
//! (`old_samples`), scrapes that only the disk has (`replay`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use crate::context::Context;
use crate::homes::Homes;
use crate::lane::Combined;
use crate::old_samples::OldSamples;
use crate::pending::{Pending, Start};
use crate::refusals::{is_refusal, limit_of, report_of, store_report};
use crate::scraper::{Scraped, Status, stale_markers};
use crate::stored::selector_of;
use crate::target::Target;
use crate::ticks::Ticks;
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_ingest::outcome::{Reason, Rejections};
use metrolith_ingest::unstored::Queue;
use metrolith_ingest::{IngestError, Origin};
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::labels::{LabelBounds, series_hash};
use metrolith_model::{Batch, BatchBuilder, Labels, Matcher, TenantId, TimeRange, is_stale};

/// The memory of a large node for scrapes that cannot be stored at once.
const MAX_BUFFER_BYTES: usize = 256 << 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes take turns, in cluster time, to read contested ticks.
const TURNS: u64 = 5;
const TURN_MS: i64 = 100;
/// A node that is back in contact has the current list of targets after this time.
const LIST_RECOVERY: Duration = Duration::from_secs(10);
/// A node that resumes from a pause is back in contact within this time, unless it is cut off too.
const CONTACT_RECOVERY: Duration = Duration::from_secs(30);
/// Stranded nodes have the same ticks. The first few in a target's order store theirs this far apart.
const STRANDED_TURNS: (usize, Duration) = (4, Duration::from_secs(2));
const READ_ATTEMPTS: u32 = 3;
/// One for each scrape. Reads time out while a node takes over many targets.
const HANDOVER_ATTEMPTS: u32 = 20;
const NO_CONTACT: &str = "this node cannot reach a majority, and buffers its scrapes";

/// What the task of a target tells others.
#[derive(Default)]
pub(crate) struct TargetState {
    pub last_scrape: Option<Status>,
    pub write_error: Option<String>,
    pub old_samples: Arc<OldSamples>,
    /// The limit that has refused samples of the last scrape.
    pub limit: Option<String>,
    /// The target does not answer, and no other node will take it.
    pub is_down_for_all: bool,
    /// A batch was not written, so the next one must repeat the metadata.
    pub has_lost_batch: bool,
    /// Once the task has ended: its series that a read by the target's labels and ticks would miss.
    pub unfindable_series: Vec<Labels>,
}

/// Tells whether the pool still has the target, whoever owns it.
pub(crate) type IsListed = dyn Fn(&Target) -> bool + Send + Sync;

pub(crate) struct Writer<'a> {
    context: &'a Context,
    tenant: &'a TenantId,
    target: &'a Target,
    state: &'a Mutex<TargetState>,
    is_listed: &'a IsListed,
    job_turns: &'a Semaphore,
    queue: Queue<Pending>,
    /// When this node took the target, in monotonic time and in cluster time.
    owned_since: (Duration, i64),
    last_written_tick: Option<i64>,
    /// The last tick before the clock was set back. Up to it, the earlier samples win over stale markers.
    rewound_from: Option<i64>,
    /// The attempts that are left to mark the series that ended during a gap.
    handover_attempts: u32,
    /// Some of the last scrape was refused, so the next would spoil a combined write.
    was_refused: bool,
    withheld: Option<Box<Batch>>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        context: &'a Context,
        tenant: &'a TenantId,
        target: &'a Target,
        state: &'a Mutex<TargetState>,
        is_listed: &'a IsListed,
        job_turns: &'a Semaphore,
    ) -> Self {
        Self {
            context,
            tenant,
            target,
            state,
            is_listed,
            job_turns,
            queue: Queue::new(&context.ingest.unstored, RETRY_INTERVAL),
            owned_since: (context.clock.monotonic(), context.clock.now_ms()),
            last_written_tick: None,
            rewound_from: None,
            handover_attempts: 0,
            was_refused: false,
            withheld: None,
        }
    }

    /// Returns once the channel is closed and no scrape waits.
    pub(crate) async fn run(mut self, scrapes: UnboundedReceiver<Box<Pending>>) {
        let (context, tenant, old) = (self.context, self.tenant, Arc::clone(&self.state.lock().old_samples));
        tokio::select! {
            biased;
            () = self.write_all(scrapes) => Box::pin(old.finish(context, tenant)).await,
            () = old.run(context, tenant) => {}
        }
    }

    async fn write_all(&mut self, mut scrapes: UnboundedReceiver<Box<Pending>>) {
        loop {
            if self.withheld.is_some() && self.state.lock().is_down_for_all {
                Box::pin(self.release_markers()).await;
            }
            if self.queue.entries.is_empty() {
                tokio::select! {
                    biased;
                    first = scrapes.recv() => match first {
                        Some(first) => self.queue.entries.push_back(*first),
                        None => return,
                    },
                    () = sleep(RETRY_INTERVAL), if self.withheld.is_some() => continue,
                }
            }
            self.queue.entries.extend(std::iter::from_fn(|| scrapes.try_recv().ok().map(|pending| *pending)));
            if self.queue.entries.len() > 1 && self.context.liveness.has_lost_contact() {
                self.save();
            }
            self.spill(true);
            // Boxed, so that a target that waits for its tick holds no room for the write path.
            let attempt = Box::pin(self.write_oldest()).await;
            self.queue.record(attempt.is_err() && !self.was_refused);
            let delay = self.queue.delay_after(attempt.is_ok());
            if let Err(reason) = attempt {
                self.state.lock().write_error = Some(reason);
                self.queue.entries.iter_mut().for_each(|pending| pending.start.running = None);
                self.save();
                self.spill(false);
                sleep(delay).await;
            }
        }
    }

    /// Puts the waiting scrapes on disk, unless they would not be stored.
    fn save(&self) {
        let contact_since = self.context.contact_since().unwrap_or(Duration::MAX);
        let is_own_failure = |pending: &Pending| pending.may_be_own_failure(self.context, self.target, contact_since);
        let is_wanted = |pending: &&Pending| {
            !self.was_refused && !pending.awaits_list && (pending.is_settled || !is_own_failure(pending))
        };
        self.queue.entries.iter().filter(is_wanted).for_each(|pending| pending.save(self.tenant, self.target));
    }

    /// Leaves the oldest scrapes to the disk queue while the node's buffer is full.
    fn spill(&mut self, keeps_newest: bool) {
        let Self { context, state, .. } = *self;
        let kept = self.queue.entries.back().filter(|_| keeps_newest).map(Pending::tick);
        let is_full = || is_over(context, MAX_BUFFER_BYTES);
        self.queue.spill(
            context.clock.now_ms(),
            is_full,
            |one| Some(one.tick()) != kept,
            |_| count_loss(context, state),
        );
    }

    /// An error means that the scrape still waits.
    async fn write_oldest(&mut self) -> Result<(), String> {
        let context = self.context;
        if let Some(delay) =
            self.queue.entries.front().and_then(|oldest| oldest.due.checked_sub(context.clock.monotonic()))
        {
            sleep(delay).await;
        }
        let contact_since = self.contact_since()?;
        if self.queue.entries.front().is_some_and(|oldest| !oldest.is_settled) {
            self.await_turn(contact_since).await;
            self.settle(contact_since).await;
            return Ok(());
        }
        let Some(mut pending) = self.queue.entries.pop_front() else { return Ok(()) };
        if pending.awaits_list && !(self.is_listed)(self.target) {
            return Ok(());
        }
        let may_move = pending.scraped.status.is_unanswered
            && !context.is_alone()
            && !self.target.is_local
            && !self.state.lock().is_down_for_all;
        match may_move {
            true => self.withhold_markers(&mut pending.scraped.batch),
            false => Box::pin(self.release_markers()).await,
        }
        let (old, tick) = (Arc::clone(&self.state.lock().old_samples), pending.tick());
        // They leave half of the buffer to current scrapes.
        old.take_from(context, &mut pending.scraped.batch, tick, is_over(context, MAX_BUFFER_BYTES / 2));
        match self.store(&mut pending.scraped).await {
            Ok(true) => {
                context.senders.record_own(self.tenant, tick, &pending.scraped.batch);
                self.follow_up(pending, may_move).await;
            }
            Ok(false) => count_loss(context, self.state),
            Err(reason) => {
                self.queue.entries.push_front(pending);
                return Err(reason);
            }
        }
        Ok(())
    }

    /// Only the first of several failed scrapes has markers.
    fn withhold_markers(&mut self, batch: &mut Batch) {
        let count =
            batch.series.iter().take_while(|row| batch.samples_of(row).iter().all(|sample| is_stale(sample.v))).count();
        if count > 0 {
            let series = batch.series.drain(..count).collect();
            self.withheld = Some(Box::new(Batch { series, ..batch.clone() }));
        }
    }

    async fn release_markers(&mut self) {
        let Some(mut markers) = self.withheld.take() else { return };
        let lane = self.context.lane_of(self.tenant);
        let _turn = lane.turn(self.job_turns).await;
        if let Err(error) =
            self.context.ingest.store_from(Origin::Scrape, self.tenant, (&mut markers, LabelBounds::UNKNOWN)).await
        {
            tracing::debug!(%error, "cannot end the series of a target that is down, trying again after its next scrape");
            self.handover_attempts = HANDOVER_ATTEMPTS;
        }
    }

    /// Nobody contests a local target, so even a node without the role `rule` may write it.
    fn contact_since(&self) -> Result<Duration, &'static str> {
        self.context.contact_since().or(self.target.is_local.then_some(Duration::ZERO)).ok_or(NO_CONTACT)
    }

    async fn await_turn(&mut self, contact_since: Duration) {
        if !self.queue.entries.iter().any(|pending| pending.start.is_stranded) {
            return;
        }
        let (context, clock) = (self.context, &self.context.clock);
        let nodes = context.client.state.read().scrape_jobs.keys().copied().collect();
        let order = Homes::spread(nodes).candidates(self.target);
        let turn = order.take(STRANDED_TURNS.0).take_while(|node| *node != context.me).count();
        sleep((contact_since + turn as u32 * STRANDED_TURNS.1).saturating_sub(clock.monotonic())).await;
        // A node that started alone had only its own clock.
        let began_ms = |start: &Start| clock.now_ms() - clock.monotonic().saturating_sub(start.at).as_millis() as i64;
        let (count, tolerance_ms) =
            (self.queue.entries.len(), CLOCK_TOLERANCE_MS + self.target.timeout.as_millis() as i64);
        self.queue.entries.retain(|pending| {
            !pending.start.is_stranded || (began_ms(&pending.start) - pending.tick()).abs() <= tolerance_ms
        });
        (self.queue.entries.len()..count).for_each(|_| count_loss(context, self.state));
    }

    /// Returns `false` if the scrape is refused for good, and an error if it should wait.
    async fn store(&mut self, scraped: &mut Scraped) -> Result<bool, String> {
        let (context, tenant, lane) = (self.context, self.tenant, self.context.lane_of(self.tenant));
        if !self.was_refused && !self.target.is_local {
            let write = |rows| Box::pin(store_combined(context, tenant, rows));
            match lane.combine((&scraped.batch, scraped.bounds), write).await {
                Combined::Stored => {
                    let mut state = self.state.lock();
                    (state.write_error, state.limit) = (None, None);
                    return Ok(true);
                }
                Combined::Failed(reason) => return Err(reason),
                Combined::Alone => {}
            }
        }
        let _turn = lane.turn(self.job_turns).await;
        self.contact_since()?;
        let result =
            Box::pin(context.ingest.store_from(Origin::Scrape, tenant, (&mut scraped.batch, scraped.bounds))).await;
        self.was_refused = result.as_ref().map_or_else(is_refusal, |outcome| outcome.rejected.total() > 0);
        let limit = limit_of(&result);
        if limit.is_some() {
            Box::pin(store_report(context, tenant, report_of(tenant, self.target, scraped, &result))).await?;
        }
        if !result.as_ref().is_err_and(|e| self.is_worth_a_retry(e)) {
            self.state.lock().limit = limit;
        }
        match &result {
            Ok(outcome) => self.record(&outcome.rejected, scraped.status.tick_ms),
            Err(e) if self.is_worth_a_retry(e) => return Err(e.to_string()),
            Err(e) => self.state.lock().write_error = Some(e.to_string()),
        }
        Ok(result.is_ok())
    }

    fn is_worth_a_retry(&self, error: &IngestError) -> bool {
        match error {
            // A backlog would only make all samples of the tenant late.
            IngestError::RateLimited { .. } => self.queue.entries.is_empty(),
            _ => error.kind() != Kind::Invalid,
        }
    }

    /// Decides which of the scrapes that are due this node writes, and drops the others.
    async fn settle(&mut self, contact_since: Duration) {
        let now = self.context.clock.monotonic();
        let is_open = |pending: &Pending| !pending.is_settled && pending.due <= now;
        let ((owned_since, owned_since_ms), recovered_at) = (self.owned_since, contact_since + LIST_RECOVERY);
        let (is_former_owner, has_returned) = (owned_since < contact_since, self.context.is_return(contact_since));
        let may_be_outdated = |pending: &Pending| (is_former_owner || has_returned) && pending.start.at < recovered_at;
        let lookback_ms = self.context.config.lookback_ms();
        let unknown_from = if is_former_owner { owned_since_ms } else { owned_since_ms - lookback_ms };
        let read_from = |pending: &Pending| match may_be_outdated(pending) {
            true => Some(self.last_written_tick.unwrap_or(unknown_from).min(pending.tick())),
            false => pending.start.is_near_move.then(|| pending.tick()),
        };
        let stored = match self.queue.entries.iter().filter(|pending| is_open(pending)).filter_map(read_from).min() {
            Some(tick) => self.stored_ticks(tick).await,
            None => BTreeMap::new(),
        };
        let (count, interval_ms) = (self.queue.entries.len(), Ticks::of(self.target).interval_ms);
        let mut own_tick = self.last_written_tick;
        self.queue.entries.retain_mut(|pending| {
            if !is_open(pending) {
                return true;
            }
            pending.is_settled = true;
            let is_own_failure = pending.may_be_own_failure(self.context, self.target, contact_since);
            let last_stored = stored.range(..pending.tick()).next_back();
            let has_ended = last_stored.is_some_and(|(_, is_marker)| *is_marker);
            let previous_tick = own_tick.max(last_stored.map(|(tick, _)| *tick));
            let follows_gap = has_ended || previous_tick.is_some_and(|tick| tick < pending.tick() - interval_ms);
            if follows_gap && may_be_outdated(pending) && pending.start.at + CONTACT_RECOVERY > contact_since {
                (pending.awaits_list, pending.due) = (true, recovered_at);
            } else if !is_own_failure {
                own_tick = Some(pending.tick());
            }
            let would_revive = has_ended && is_former_owner && may_be_outdated(pending);
            !(is_own_failure || stored.contains_key(&pending.tick()) || would_revive)
        });
        self.state.lock().has_lost_batch |= self.queue.entries.len() < count;
    }

    /// Empty if they cannot be read: a shard keeps the first value of a tick, so writing it again does less harm than
    /// losing it.
    async fn stored_ticks(&self, from: i64) -> BTreeMap<i64, bool> {
        // After two quick moves, or when a partition heals, two owners would look for the other's scrape at one moment.
        let turn_ms = (self.context.me.0 % TURNS) as i64 * TURN_MS;
        let wait_ms = (turn_ms - self.context.clock.now_ms()).rem_euclid(TURNS as i64 * TURN_MS);
        sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;
        for _ in 0..READ_ATTEMPTS {
            let range = TimeRange::new(from, self.context.clock.latest_ms());
            match self.context.stored.ticks(self.tenant, &self.target.labels, range).await {
                Ok(ticks) => return ticks,
                Err(error) => tracing::debug!(%error, "cannot read which scrapes are stored"),
            }
            sleep(RETRY_INTERVAL).await;
        }
        BTreeMap::new()
    }

    /// Rejections are final, even those of a full head: retries would hold up the target's other series.
    fn record(&mut self, rejected: &Rejections, tick: i64) {
        self.context
            .metrics
            .too_old
            .inc_by(rejected.count(Reason::SampleTooOld) + rejected.count(Reason::SampleOutOfOrder));
        let conflicts = rejected.count(Reason::NewValueForTimestamp);
        if conflicts > 0 {
            self.context.metrics.conflicts.inc();
            // The clock may have been set back before this node took the target.
            self.rewound_from = self.rewound_from.max(Some(tick));
        }
        self.state.lock().write_error = (rejected.total() > conflicts).then(|| rejected.to_string());
    }

    async fn follow_up(&mut self, written: Pending, may_move: bool) {
        let tick = written.tick();
        let previous = self.last_written_tick.replace(tick);
        self.rewound_from = self.rewound_from.max(previous.filter(|previous| *previous >= tick));
        let has_caught_up = self.rewound_from.take_if(|from| *from < tick).is_some();
        if has_caught_up || previous != Some(tick - Ticks::of(self.target).interval_ms) {
            self.handover_attempts = HANDOVER_ATTEMPTS;
        }
        if self.handover_attempts == 0 || may_move {
            return;
        }
        let present: HashSet<u64> = written.scraped.batch.series.iter().map(|row| row.hash).collect();
        let selector = selector_of(self.target, &written.scraped.batch);
        drop(written);
        self.handover_attempts = match Box::pin(async { self.mark_ended(tick, selector?, &present).await }).await {
            Ok(()) => 0,
            Err(error) => {
                tracing::debug!(%error, "cannot mark the series that ended while a target moved");
                self.handover_attempts - 1
            }
        };
    }

    /// Marks the series of earlier scrapes whose hashes are not `present` at `tick`.
    async fn mark_ended(&self, tick: i64, selector: Vec<Matcher>, present: &HashSet<u64>) -> Result<(), Error> {
        let (context, tenant, target) = (self.context, self.tenant, self.target);
        // For a new target, one series shows that there is nothing to read.
        let visible = TimeRange::new(tick - context.config.lookback_ms(), tick - 1);
        if context.stored.ticks(tenant, &target.labels, visible).await?.is_empty() {
            return Ok(());
        }
        let mut ended = context
            .stored
            .silent_series(tenant, target, selector, TimeRange::new(tick, context.clock.latest_ms()))
            .await?;
        ended.retain(|(labels, _)| !present.contains(&series_hash(tenant.as_str(), labels.canonical())));
        mark_stale(context, tenant, ended, tick).await
    }
}

/// Whether the node's buffer is full, if it may hold `max_bytes`.
fn is_over(context: &Context, max_bytes: usize) -> bool {
    context.memory().is_queue_full(context.metrics.buffer_bytes.get() as usize, max_bytes)
}

fn count_loss(context: &Context, state: &Mutex<TargetState>) {
    context.metrics.dropped.inc();
    state.lock().has_lost_batch = true;
}

async fn store_combined(context: &Context, tenant: &TenantId, mut rows: BatchBuilder) -> Combined {
    if context.contact_since().is_none() {
        return Combined::Failed(NO_CONTACT.to_owned());
    }
    match context.ingest.store_from(Origin::Scrape, tenant, (&mut rows.batch, rows.bounds)).await {
        Ok(outcome) if outcome.rejected.total() == 0 => Combined::Stored,
        Err(e) if !is_refusal(&e) => Combined::Failed(e.to_string()),
        _ => Combined::Alone,
    }
}

/// Makes one attempt to write stale markers for the result of a read.
pub(crate) async fn mark_stale(
    context: &Context,
    tenant: &TenantId,
    silent: Vec<(Labels, i64)>,
    t: i64,
) -> Result<(), Error> {
    if silent.is_empty() {
        return Ok(());
    }
    let series: Vec<Labels> = silent.into_iter().map(|(labels, _)| labels).collect();
    let mut batch = stale_markers(tenant, &series, t);
    let outcome =
        Box::pin(context.ingest.store_from(Origin::TargetState, tenant, (&mut batch, LabelBounds::UNKNOWN))).await;
    outcome.map(drop).map_err(|e| Error::new(e.kind(), e.to_string()))
}
