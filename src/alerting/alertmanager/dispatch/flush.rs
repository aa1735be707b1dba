//! Carries out a plan: commits the claim, sends to each integration with retries, and records the outcomes.
//!
//! *Invariants:*
//! - Unless the node is alone, a request starts only while the claim stands and a pulse has just committed.
//! - No request under way is cancelled, because the receiver may act on it all the same.
//! - A node that gets no answer passes its claim on, because its own network or files may be at fault.
//! - A flush that is interrupted keeps its claim, so it is flushed again, here or by a successor.
//! - A failure or an interruption takes back the alerts that the claim listed, so it leads to no resolution.
//!   The exception is a failure that may have left an issue, which must be closed.
//! - A drill records attempts but no notification, so a promotion finds every firing alert new, and none to resolve.
//!
//! *Not here:* making plans (`plan`), limits on requests (`lanes`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{SemaphorePermit, SetOnce};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::context::Context;
use super::index::labels_hash;
use super::lanes::{Lane, Lanes};
use super::message::{Subject, withheld};
use super::plan::{Notice, Plan};
use super::standing::Mode;
use crate::alertmanager::messages::{self as proto, GroupUpdate, Notified};
use metrolith_env::problems::{Problem, kinds};
use metrolith_env::work::offload;
use metrolith_env::{Backoff, Rng, SystemRng};
use metrolith_model::NodeId;
use metrolith_rules::alertmanager::receivers::{Attempt, Delivery, Integration, Kind, KnownIssue, Verdict};

/// Retries end at the next tick, but not sooner than this.
const MIN_RETRY_TIME: Duration = Duration::from_secs(10);
/// How long a node tries a receiver that does not answer before the next node does. Upstream waits as long for a peer.
const PASS_ON_AFTER: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::growing(50, Duration::from_millis(500), Duration::from_secs(60));
const PULSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A larger message is rendered again for a retry, so that a receiver's outage does not fill the memory.
const MAX_KEPT_BYTES: usize = 16 << 10;

const LANE_IS_BUSY: &str = "not sent: the receiver is busy with other groups, or has asked for a pause";
const RATE_IS_EXCEEDED: &str = "not sent: the tenant exceeds limits.alertmanager_notification_rate_limit";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Delivered,
    /// The next tick tries again.
    Failed,
    Interrupted,
}

/// What the running flushes of a group share. A slow integration lets them overlap, so that it delays no other.
#[derive(Default)]
pub(super) struct Progress {
    pub busy: Mutex<Vec<(Kind, usize)>>,
    /// Whether a job is still committing its decision, which the next plan must build on.
    pub is_deciding: AtomicBool,
    /// Two flushes have overlapped. The claim then stays, and one more flush serves whoever missed the later tick.
    pub is_overtaken: AtomicBool,
    /// The node to which the claim passes. Once it is set, no retry and no further flush begins here.
    pub next_sender: SetOnce<NodeId>,
    /// The last claim that was committed, without its sender.
    claimed: Mutex<proto::Flush>,
}

impl Progress {
    pub(super) fn holds_up_flushes(&self) -> bool {
        self.is_deciding.load(Ordering::SeqCst) || self.next_sender.initialized()
    }

    fn end(&self, integration: &Integration) {
        self.busy.lock().retain(|key| *key != (integration.kind, integration.index));
    }
}

pub(super) struct Flush {
    pub context: Arc<Context>,
    pub lanes: Arc<Lanes>,
    pub progress: Arc<Progress>,
    pub id: u64,
    pub subject: Subject,
    pub plan: Plan,
    /// The version of the record that the plan builds on, or `None` if the node is alone.
    pub based_on: Option<u64>,
    /// The record's flush with the new tick, and without a sender.
    pub ticked: proto::Flush,
}

impl Flush {
    /// Returns `false` if the tick must be flushed again.
    pub(super) async fn run(self: Arc<Self>) -> bool {
        let version = Box::pin(self.claim()).await;
        if version.is_some() {
            *self.progress.claimed.lock() = self.ticked;
        }
        self.progress.is_deciding.store(false, Ordering::SeqCst);
        let Some(version) = version else {
            self.plan.notices.iter().for_each(|notice| self.progress.end(&notice.integration));
            return false;
        };
        let ends = join_all((0..self.plan.notices.len()).map(|notice| self.notify(notice, version))).await;
        let Some(end) = ends.into_iter().max() else { return true };
        if let flush @ Some(_) = self.conclusion(end) {
            self.context.recorder.record(&self.subject.tenant, GroupUpdate { flush, ..self.update() }, false);
        }
        end != End::Interrupted
    }

    /// What takes the place of the claim, unless it stays.
    fn conclusion(&self, end: End) -> Option<proto::Flush> {
        let Progress { busy, is_overtaken, next_sender, claimed, .. } = &*self.progress;
        if end == End::Interrupted || self.based_on.is_none() {
            return None;
        }
        match next_sender.get() {
            Some(next) => busy.lock().is_empty().then(|| proto::Flush { sender: Some(next.0), ..*claimed.lock() }),
            None if is_overtaken.load(Ordering::SeqCst) => None,
            None => self.plan.settled.filter(|_| end == End::Delivered).or(Some(self.ticked)),
        }
    }

    /// A plan without notices is finished by this one update.
    async fn claim(&self) -> Option<u64> {
        if self.based_on.is_none() {
            return Some(0);
        }
        let flush = match self.plan.notices.is_empty() {
            true => self.plan.settled.unwrap_or(self.ticked),
            false => proto::Flush { sender: Some(self.context.me.0), ..self.ticked },
        };
        let now_ms = self.context.clock.now_ms();
        let integrations = self.plan.notices.iter().filter_map(|notice| notice.claimed(now_ms)).collect();
        let update = GroupUpdate { based_on: self.based_on, flush: Some(flush), integrations, ..self.update() };
        let version = self.unless_closed(self.context.recorder.decide(update)).await.flatten();
        if version.is_none() {
            // The claim may commit all the same.
            self.plan.notices.iter().for_each(|notice| self.record_unsent(notice));
        }
        version.filter(|version| *version > 0)
    }

    fn record_unsent(&self, notice: &Notice) {
        if notice.claimed(self.ticked.tick_ms).is_some() {
            let update = GroupUpdate { integrations: vec![notice.unsent()], ..self.update() };
            self.context.recorder.record(&self.subject.tenant, update, false);
        }
    }

    fn update(&self) -> GroupUpdate {
        GroupUpdate {
            tenant: self.subject.tenant.as_str().to_owned(),
            id: self.id,
            node: self.context.me.0,
            key: self.subject.key.clone(),
            receiver: self.subject.receiver.to_string(),
            labels_hash: labels_hash(&self.subject.compiled, &self.subject.labels),
            ..GroupUpdate::default()
        }
    }

    async fn unless_closed<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.lanes.closed.wait() => None,
            output = wait => Some(output),
        }
    }

    /// Returns whether the claim now passes to another node.
    fn passes_on(&self, lane: &Lane) -> bool {
        let next = self.context.standing.borrow().next_sender(self.id, self.context.me);
        next.is_some_and(|next| {
            lane.is_unreachable.load(Ordering::Relaxed) && self.progress.next_sender.set(next).is_ok()
        }) || self.progress.next_sender.initialized()
    }

    async fn notify(self: &Arc<Self>, at: usize, version: u64) -> End {
        let notice = &self.plan.notices[at];
        let end = if notice.alerts.firing.is_empty() && !notice.integration.send_resolved {
            self.record(notice, None, notice.issue);
            End::Delivered
        } else {
            let lane = self.lanes.of(&self.subject.receiver, &notice.integration);
            let left_ms = self.ticked.tick_ms + self.subject.route().group_interval_ms - self.context.clock.now_ms();
            let deadline = Instant::now() + Duration::from_millis(left_ms.max(0).unsigned_abs()).max(MIN_RETRY_TIME);
            let mut sending = Sending {
                flush: self,
                at,
                version,
                lane: &lane,
                deadline,
                delivery: None,
                issue: notice.issue,
                failures: 0,
            };
            let end = match self.context.withheld(&self.subject.tenant) {
                Some(reason) => Box::pin(sending.withhold(reason)).await,
                None => sending.run().await.unwrap_or(End::Interrupted),
            };
            if end == End::Interrupted && sending.failures == 0 {
                self.record_unsent(notice);
            }
            end
        };
        self.progress.end(&notice.integration);
        end
    }

    /// `group` is `None` if the failure says nothing about the message, so that the success of any group ends it.
    fn failure(&self, kind: &'static kinds::Kind, notice: &Notice, group: Option<u64>) -> Problem {
        let (Subject { tenant, compiled, receiver, .. }, name) = (&self.subject, notice.integration.to_string());
        let start = if *kind == kinds::TEMPLATE_FAILING { "A template fails for" } else { "Alerts do not reach" };
        let problem = Problem::new(kind, format!("{start} {name} of receiver {receiver} (tenant {tenant})."))
            .labelled(&[("receiver", receiver), ("integration", &name)])
            .about(format!("{tenant}/{receiver}/{name}/{group:?}"));
        let is_of_object = compiled.config.receiver(receiver).is_some_and(|receiver| receiver.is_of_object);
        if compiled.is_own || is_of_object { problem.of(tenant) } else { problem }
    }

    /// A failure counts until the next flush has had time to try again, because its group or receiver may be gone.
    fn report(&self, notice: &Notice, attempt: &Attempt) {
        let [own, any] = [Some(self.id), None].map(|group| self.failure(&kinds::RECEIVER_FAILING, notice, group));
        let interval = Duration::from_millis(self.subject.route().group_interval_ms.unsigned_abs());
        let (problems, lifetime) = (&self.context.notifier.problems, interval + notice.integration.timeout);
        match attempt.verdict {
            Verdict::Delivered => problems.end(own.kind, |subject| subject == own.subject || subject == any.subject),
            Verdict::Retry if attempt.status.is_none() => problems.report(any, lifetime),
            _ => problems.report(own, lifetime),
        }
    }

    /// A failure counts until the group is repeated. Built-in alerts do not count, or the report would renew itself.
    fn report_templates(&self, notice: &Notice, lane: &Lane, error: Option<&str>) {
        let (Subject { tenant, receiver, .. }, route) = (&self.subject, self.subject.route());
        if let Some(error) = error.filter(|_| lane.may_warn()) {
            tracing::warn!(%tenant, %receiver, error, "a template failed, sending the default text");
        }
        if !notice.alerts.firing.iter().chain(&notice.alerts.resolved).all(|alert| alert.is_built_in()) {
            let failure = self.failure(&kinds::TEMPLATE_FAILING, notice, Some(self.id));
            let lifetime = Duration::from_millis((route.repeat_interval_ms + route.group_interval_ms).unsigned_abs());
            match error {
                Some(_) => self.context.notifier.problems.report(failure, lifetime),
                None => self.context.notifier.problems.end(failure.kind, |subject| subject == failure.subject),
            }
        }
    }

    /// Without an attempt, only the log changes.
    fn record(&self, notice: &Notice, attempt: Option<&Attempt>, issue: KnownIssue) {
        // The tick may come from a clock that is a little ahead.
        let at_ms = self.context.clock.now_ms().max(self.ticked.tick_ms);
        let ok = attempt.is_none_or(|attempt| attempt.verdict == Verdict::Delivered);
        let notified = ok.then(|| {
            let [firing, resolved] = notice.alerts.fingerprints();
            Notified { at_ms, firing, resolved, memo: attempt.map(|attempt| attempt.memo.clone()).unwrap_or_default() }
        });
        let answer = attempt.map(|attempt| attempt.text.clone());
        let attempts =
            Vec::from_iter(answer.map(|answer| proto::Attempt { at_ms, ok, answer, reason: notice.reason.into() }));
        let mut log = proto::Integration { notified, attempts, ..notice.attempted(issue) };
        if ok {
            log.unconfirmed.clear();
        }
        let update = GroupUpdate { integrations: vec![log], ..self.update() };
        self.context.recorder.record(&self.subject.tenant, update, self.based_on.is_none());
    }

    /// Waits out an election. Returns whether the claim that made `version` still belongs to this node.
    async fn holds_claim(&self, version: u64) -> bool {
        let (context, state) = (&self.context, &self.context.service.client().state);
        if self.based_on.is_none() {
            return true;
        }
        while !context.is_current() || state.read().applied < version {
            sleep(PULSE_POLL_INTERVAL).await;
        }
        let tenant = state.alertmanager.tenant(&self.subject.tenant);
        tenant.groups.get(&self.id).and_then(|record| record.flush?.sender) == Some(context.me.0)
    }
}

/// One notice on its way. `run` and `attempt` return `None` if the flush is interrupted.
struct Sending<'a> {
    flush: &'a Arc<Flush>,
    /// The position of the notice in the plan.
    at: usize,
    version: u64,
    lane: &'a Lane,
    deadline: Instant,
    delivery: Option<Box<Delivery>>,
    /// As the last attempt has left it.
    issue: KnownIssue,
    failures: u32,
}

impl<'a> Sending<'a> {
    async fn run(&mut self) -> Option<End> {
        let (flush, mut backoff, pass_on_at) = (self.flush, BACKOFF, Instant::now() + PASS_ON_AFTER);
        let (notice, Subject { tenant, receiver, .. }) = (&flush.plan.notices[self.at], &flush.subject);
        loop {
            let attempt = match flush.unless_closed(self.enter_lane()).await? {
                // The box keeps the many notices that only wait small.
                Some(_permit) => Box::pin(self.attempt()).await?,
                None => Attempt::new(Verdict::Rejected, None, LANE_IS_BUSY),
            };
            let mean = backoff.next_delay();
            let delay = mean / 2 + Duration::from_millis(SystemRng.below(mean.as_millis() as u64));
            let retry_at = Instant::now().checked_add(delay.max(attempt.retry_after.unwrap_or_default()));
            let is_last = attempt.verdict != Verdict::Retry || retry_at.is_none_or(|at| at >= self.deadline);
            let is_delivered = attempt.verdict == Verdict::Delivered;
            let has_tried_enough =
                !is_delivered && attempt.status.is_none() && (is_last || retry_at >= Some(pass_on_at));
            let is_last = (has_tried_enough && flush.passes_on(self.lane)) || is_last;
            let issue_before = self.issue;
            self.issue = attempt.issue.unwrap_or(issue_before);
            // The first failure is recorded at once, because somebody may be asking why no page arrives.
            if is_last || self.failures == 0 || self.issue != issue_before {
                flush.record(notice, Some(&attempt), self.issue);
            }
            flush.report(notice, &attempt);
            if !is_delivered && self.lane.may_warn() {
                tracing::warn!(%tenant, %receiver, integration = %notice.integration, error = attempt.text, "a notification failed");
            }
            if is_last {
                flush.context.metrics.notified(notice.integration.kind, is_delivered);
                return Some(if is_delivered { End::Delivered } else { End::Failed });
            }
            self.failures += 1;
            if flush.unless_closed(timeout(delay, flush.progress.next_sender.wait())).await?.is_ok() {
                return Some(End::Failed);
            }
        }
    }

    /// This is no failure: nothing is retried or reported, and resolved alerts leave their group.
    async fn withhold(&mut self, reason: &str) -> End {
        let attempt = match self.render().await {
            Ok(delivery) => withheld(&delivery, reason),
            Err(error) => Attempt::new(Verdict::Rejected, None, error),
        };
        self.flush.record(&self.flush.plan.notices[self.at], Some(&attempt), self.issue);
        End::Delivered
    }

    /// Gives up at the deadline, or if the requests ahead get no answer and another node can try.
    async fn enter_lane(&self) -> Option<SemaphorePermit<'a>> {
        let mut entered = pin!(self.lane.enter());
        loop {
            match timeout_at(self.deadline.min(Instant::now() + PASS_ON_AFTER), &mut entered).await {
                Ok(permit) => return permit,
                Err(_) if Instant::now() >= self.deadline || self.flush.passes_on(self.lane) => return None,
                Err(_) => {}
            }
        }
    }

    async fn attempt(&mut self) -> Option<Attempt> {
        let (flush, context, budget) = (self.flush, &self.flush.context, &self.flush.lanes.budget);
        let rate = context.config.limits_of(&flush.subject.tenant).alertmanager_notification_rate_limit;
        let share = rate / context.standing.borrow().owners.len().max(1) as f64;
        if self.failures == 0 && flush.unless_closed(timeout_at(self.deadline, budget.spend(share))).await?.is_err() {
            context.metrics.rate_limited.inc();
            return Some(Attempt::new(Verdict::Rejected, None, RATE_IS_EXCEEDED));
        }
        let _permit = flush.unless_closed(budget.requests.acquire()).await?;
        let mut delivery = match self.render().await {
            Ok(delivery) => delivery,
            Err(error) => return Some(Attempt::new(Verdict::Rejected, None, error)),
        };
        if !flush.unless_closed(flush.holds_claim(self.version)).await?
            || context.standing.borrow().mode == Mode::Stopping
        {
            return None;
        }
        delivery.issue = self.issue;
        delivery.now_ms = context.clock.now_ms();
        let started_at = Instant::now();
        let attempt = context.sender.attempt(&delivery).await;
        if attempt.verdict == Verdict::Delivered {
            flush.report_templates(&flush.plan.notices[self.at], self.lane, delivery.message.template_error.as_deref());
        }
        context.metrics.requested(
            delivery.integration.kind,
            attempt.verdict == Verdict::Delivered,
            started_at.elapsed(),
        );
        self.lane
            .is_unreachable
            .store(attempt.verdict == Verdict::Retry && attempt.status.is_none(), Ordering::Relaxed);
        if let Some(pause) = attempt.retry_after.filter(|_| attempt.verdict == Verdict::Retry) {
            self.lane.pause(pause);
        }
        self.delivery = Some(delivery).filter(|delivery| delivery.message.len() <= MAX_KEPT_BYTES);
        Some(attempt)
    }

    async fn render(&mut self) -> Result<Box<Delivery>, String> {
        if let Some(delivery) = self.delivery.take() {
            return Ok(delivery);
        }
        let _permit = self.flush.lanes.budget.renderings.acquire().await;
        let (flush, at) = (Arc::clone(self.flush), self.at);
        let rendered = offload(async move { flush.subject.render(&flush.context, &flush.plan.notices[at]) }).await;
        rendered.map_err(|e| format!("render the notification: {e}"))?.map(Box::new)
    }
}
