//! Scrapes one target at its ticks, for as long as this node owns it.
//!
//! *Invariants:* writing never delays scraping. A task that is told to end finishes its scrape, stores what waits, and
//! writes no stale marker: the target may live on with another owner.
//!
//! *Not here:* the scrape itself (`scraper`), storing it (`writer`), who owns a target (`pool`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::context::Context;
use crate::job::Job;
use crate::metrics::Share;
use crate::pending::{Pending, Start};
use crate::scraper::{Fetch, FetchError, Scraped, Scraper, TARGET_BYTES};
use crate::stored::is_named_like_a_rule;
use crate::target::Target;
use crate::ticks::Ticks;
use crate::writer::{IsListed, TargetState, Writer};
use metrolith_model::Labels;

/// Two nodes may learn of a move this far apart, plus a commit. So the new owner also scrapes a tick just past.
const MOVE_SKEW_MS: i64 = 500;

/// Rules wait for a target whose answers take at most this long, twice as long as its last one and a margin.
const MAX_AWAITED_ANSWER: Duration = Duration::from_secs(5);
const ANSWER_MARGIN: Duration = Duration::from_secs(1);

/// How the targets of a pool are scraped.
#[derive(Clone)]
pub(crate) struct Plan {
    pub job: Arc<Job>,
    pub fetch: Arc<dyn Fetch>,
}

impl Plan {
    /// Whether the target answers this node, with whatever status.
    pub(crate) async fn reaches(&self, target: &Target) -> bool {
        let answer = tokio::time::timeout(target.timeout, self.fetch.fetch(&self.job, target)).await;
        !matches!(answer, Err(_) | Ok(Err(FetchError::Unanswered(_))))
    }
}

pub(crate) struct TargetTask {
    pub context: Arc<Context>,
    pub target: Arc<Target>,
    pub state: Arc<Mutex<TargetState>>,
    pub is_listed: Box<IsListed>,
    /// Adds to the skew of a move that follows from a list, and not from the replicated state.
    pub list_lag: Duration,
}

impl TargetTask {
    /// Runs until `plans` is closed or the node halts.
    pub(crate) async fn run(self, plans: watch::Receiver<Plan>) {
        let tenant = plans.borrow().job.tenant.clone();
        let turns = Arc::clone(&plans.borrow().job.write_turns);
        let mut is_halted = self.context.signals.is_halted.subscribe();
        // The writer takes scrapes out after each attempt, and bounds them.
        let (sender, receiver) = mpsc::unbounded_channel();
        let writer = Writer::new(&self.context, &tenant, &self.target, &self.state, &*self.is_listed, &turns);
        tokio::join!(self.scrape_ticks(plans, &mut is_halted, sender), writer.run(receiver));
    }

    async fn scrape_ticks(
        &self,
        mut plans: watch::Receiver<Plan>,
        is_halted: &mut watch::Receiver<bool>,
        writer: mpsc::UnboundedSender<Box<Pending>>,
    ) {
        let Self { context, target, state, .. } = self;
        let _counted = Share::new(&context.metrics.targets, 1);
        let Plan { mut job, fetch } = plans.borrow_and_update().clone();
        let mut scraper = Scraper::new(&context.scrapers, Arc::clone(&job), Arc::clone(target), fetch);
        // After a restart every target is new. A few are no flood, and must not wait for one of pushed samples to end.
        scraper.first_need = context.memory().need_of(context.metrics.targets.get() as usize * TARGET_BYTES);
        let (ticks, max_delay_ms) = (Ticks::of(target), target.timeout.as_millis() as i64 / 2);
        let apart_ms =
            MOVE_SKEW_MS + (context.client.meta.peers.timing().commit_time() + self.list_lag).as_millis() as i64;
        let (moved_ms, skew_ms) = (context.clock.now_ms(), if context.is_alone() { 0 } else { apart_ms });
        let mut tick = ticks.after(moved_ms - skew_ms.min(max_delay_ms));
        while !*is_halted.borrow_and_update() {
            tokio::select! {
                biased;
                _ = is_halted.changed() => continue,
                changed = plans.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let plan = plans.borrow_and_update().clone();
                    job = plan.job;
                    scraper.reconfigure(Arc::clone(&job), Arc::clone(target), plan.fetch);
                    continue;
                }
                reached = self.wait_for(tick) => tick = reached,
            }
            if std::mem::take(&mut state.lock().has_lost_batch) {
                scraper.resend_metadata();
            }
            let running = Some(context.senders.expect_scrape(&job.tenant, tick));
            let mut start = Start {
                at: context.clock.monotonic(),
                is_near_move: (tick - moved_ms).abs() < skew_ms,
                is_stranded: context.signals.is_stranded.load(Ordering::Relaxed),
                is_overdue: false,
                running,
            };
            let scraped = Box::pin(self.scrape(&mut scraper, &job, tick, &mut start)).await;
            // A tick from before the move leaves a slow target less than its timeout.
            let is_cut_short = tick < moved_ms && context.clock.now_ms() >= tick + target.timeout.as_millis() as i64;
            if let Some(mut scraped) = scraped.filter(|scraped| !(is_cut_short && scraped.status.is_unanswered)) {
                if !scraped.status.is_unanswered && !target.is_local && target.url.starts_with("http") {
                    context.signals.answers.record(context.clock.monotonic());
                }
                state.lock().last_scrape = Some(scraped.status.clone());
                context.stranded_head().inspect(|head| head.append(&job.tenant, &mut scraped.batch, tick));
                let pending = Pending::new(context, target, scraped, start);
                if !pending.scraped.status.is_unanswered && context.liveness.has_lost_contact() {
                    pending.save(&job.tenant, target);
                }
                let is_sent = writer.send(Box::new(pending)).is_ok();
                assert!(is_sent, "BUG: the writer of a target has ended before its scraper");
            }
            tick = ticks.after(tick.max(context.clock.now_ms() - max_delay_ms));
        }
        if !*is_halted.borrow() {
            let mut series = scraper.series();
            series.retain(|labels| job.config.track_timestamps_staleness || !is_findable(labels, target));
            series.shrink_to_fit();
            state.lock().unfindable_series = series;
        }
    }

    /// Lets rules go on while the target hangs. Those of later slots wait again, for the write.
    async fn scrape(&self, scraper: &mut Scraper, job: &Job, tick: i64, start: &mut Start) -> Option<Scraped> {
        let patience = match &self.state.lock().last_scrape {
            None => MAX_AWAITED_ANSWER,
            Some(last) if last.error.is_none() && last.duration <= MAX_AWAITED_ANSWER => {
                2 * last.duration + ANSWER_MARGIN
            }
            Some(_) => ANSWER_MARGIN,
        };
        let mut scrape = std::pin::pin!(scraper.scrape(tick));
        if let Ok(scraped) = tokio::time::timeout(patience, &mut scrape).await {
            return scraped;
        }
        (start.running, start.is_overdue) = (None, true);
        let scraped = scrape.await;
        start.running = Some(self.context.senders.expect_scrape(&job.tenant, self.context.clock.now_ms()));
        scraped
    }

    /// Returns `tick` when it is due, or an earlier one if the clock was set back.
    async fn wait_for(&self, mut tick: i64) -> i64 {
        let ticks = Ticks::of(&self.target);
        loop {
            let now = self.context.clock.now_ms();
            if now >= tick {
                return tick;
            }
            if tick - now > ticks.interval_ms + metrolith_env::CLOCK_TOLERANCE_MS {
                tick = ticks.after(now);
            }
            tokio::time::sleep(Duration::from_millis((tick - now).unsigned_abs())).await;
        }
    }
}

fn is_findable(series: &Labels, target: &Target) -> bool {
    !is_named_like_a_rule(series) && target.labels.iter().all(|(name, value)| series.get(name) == value)
}
