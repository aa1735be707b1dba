//! The decided results of one rule group on their way to the shards.
//!
//! *Terms:* a rule is *stalled* from when its results meet full heads or outlast [`PATIENCE`], until none are left.
//!
//! *Invariants:*
//! - A rule's results are retried oldest first, and hold up no other rule.
//! - Full heads still accept known series, so new results are also tried once ahead of their turn.
//! - Beyond the node's [`Budget`] or [`MAX_AGE_MS`], results are left to the disk queue, except for each rule's newest.
//! - Each other sample is counted once: as written, refused or dropped.
//!
//! *Not here:* storing batches (`writer`), the disk queue (`ingest::unstored`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::completeness::{Source, Verdict, judge};
use crate::metrics::Metrics;
use metrolith_env::Backoff;
use metrolith_ingest::unstored::{Listed, Unstored, Work};
use metrolith_model::{BatchBuilder, HistogramRow, Labels, SampleRow, TenantId, TimeRange};
use metrolith_promql::exec::column::Sample;
use metrolith_raft::peers::Timing;

/// How long evaluation waits for a write. Only a rule's newest results are replicated, so older ones are lost if their
/// node dies. Waiting out an election avoids that, and costs nothing, because queries wait for it too.
const PATIENCE: Duration = Duration::from_secs(10);
/// The delay before a retry doubles between these. New results end it.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// How many rules that need writes of their own share a round trip.
const MAX_CONCURRENT_WRITES: usize = 16;
/// Samples wait no longer than this, the lateness that every tenant accepts.
pub(super) const MAX_AGE_MS: i64 = 60 * 60_000;

/// The samples and stale markers of one rule at one slot.
pub(crate) struct Results {
    pub t: i64,
    pub samples: Vec<(Labels, Sample)>,
}

impl Results {
    fn bytes(&self) -> usize {
        let heap_bytes = |(labels, sample): &(Labels, Sample)| match sample {
            Sample::Float(_) => labels.canonical().len(),
            Sample::Histogram(h) => labels.canonical().len() + size_of_val(&**h) + h.heap_bytes(),
        };
        size_of::<Self>() + size_of_val(&self.samples[..]) + self.samples.iter().map(heap_bytes).sum::<usize>()
    }
}

pub(super) fn build_batch(tenant: &TenantId, all: &[Arc<Results>]) -> BatchBuilder {
    let mut builder = BatchBuilder::new(tenant);
    for results in all {
        for (labels, sample) in &results.samples {
            push(&mut builder, labels, [(results.t, sample.clone())]);
        }
    }
    builder
}

/// Appends a series of a query's result.
pub(super) fn push(builder: &mut BatchBuilder, labels: &Labels, samples: impl IntoIterator<Item = (i64, Sample)>) {
    for (t, sample) in samples {
        match sample {
            Sample::Float(v) => builder.float(SampleRow { t, v, start: 0 }),
            Sample::Histogram(h) => builder.histogram(HistogramRow { t, h, start: 0 }),
        };
    }
    builder.end_series(labels.canonical());
}

/// The outcome of one write.
pub(crate) enum Attempt {
    /// A retry would change nothing. `error` says why samples were refused.
    Done {
        written: u64,
        refused: u64,
        error: Option<String>,
    },
    /// The heads have no room for some of the samples.
    Full(String),
    Unavailable(String),
}

/// Makes one attempt to write results.
pub(crate) type Store = Box<dyn Fn(&[Arc<Results>]) -> BoxFuture<'static, Attempt> + Send + Sync>;

/// The memory that all queues of a node share.
pub(crate) struct Budget {
    max_bytes: usize,
    used_bytes: AtomicUsize,
    unstored: Unstored,
}

impl Budget {
    pub(crate) fn new(max_bytes: usize, unstored: Unstored) -> Arc<Self> {
        Arc::new(Self { max_bytes, used_bytes: AtomicUsize::new(0), unstored })
    }

    fn is_exceeded(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.max_bytes
    }
}

#[derive(Default)]
struct RuleQueue {
    /// In the order of their timestamps.
    waiting: VecDeque<Arc<Results>>,
    /// The waiting results that a later evaluation has replaced in the replicated state, by their timestamps.
    replaced: BTreeMap<i64, Listed>,
    /// The timestamp of the newest results that met full heads.
    tried_t: Option<i64>,
    is_stalled: bool,
    /// Why results wait.
    obstacle: Option<String>,
    /// Why samples of the last results were refused.
    refusal: Option<String>,
}

impl RuleQueue {
    /// Whether its results are likely to fail a shared write, which would then have to be repeated rule by rule.
    fn needs_own_write(&self) -> bool {
        self.refusal.is_some() || self.tried_t.is_some()
    }
}

struct Shared {
    tenant: TenantId,
    rules: Mutex<Vec<RuleQueue>>,
    attempted: Notify,
    store: Store,
    budget: Arc<Budget>,
    metrics: Metrics,
}

/// The evaluating side of a queue. Rules are named by their index.
pub(crate) struct WriteQueue {
    shared: Arc<Shared>,
    pushed: watch::Sender<()>,
}

impl WriteQueue {
    /// Returns a queue and the task that empties it. The task outlives the queue until all results are written.
    pub(crate) fn new(
        tenant: TenantId,
        rules: usize,
        store: Store,
        budget: Arc<Budget>,
        metrics: Metrics,
    ) -> (Self, BoxFuture<'static, ()>) {
        let rules = Mutex::new((0..rules).map(|_| RuleQueue::default()).collect());
        let shared = Arc::new(Shared { tenant, rules, attempted: Notify::new(), store, budget, metrics });
        let (pushed, pushes) = watch::channel(());
        (Self { shared: Arc::clone(&shared), pushed }, Box::pin(shared.drain(pushes)))
    }

    pub(crate) fn push(&self, new: Vec<(usize, Results)>) {
        let (shared, mut rules) = (&*self.shared, self.shared.rules.lock());
        for (rule, results) in new {
            let (queue, t) = (&mut rules[rule], results.t);
            if let Some(last) = queue.waiting.back() {
                queue.replaced.entry(last.t).or_insert_with(|| shared.save(last));
            }
            // The newest results stay until others replace them.
            let kept = usize::from(results.samples.is_empty());
            while let Some(oldest_t) = queue.waiting.front().map(|oldest| oldest.t)
                && (t - oldest_t > MAX_AGE_MS || (shared.budget.is_exceeded() && queue.waiting.len() > kept))
            {
                shared.discard(queue, oldest_t);
            }
            if results.samples.is_empty() {
                queue.refusal = None;
            } else {
                shared.budget.used_bytes.fetch_add(results.bytes(), Ordering::Relaxed);
                queue.waiting.push_back(Arc::new(results));
                self.pushed.send_replace(());
            }
            queue.is_stalled &= !queue.waiting.is_empty();
        }
    }

    /// Waits until each rule's results are written, or the rule is stalled.
    pub(crate) async fn settle(&self, timing: &Timing) {
        let is_settled = || self.shared.rules.lock().iter().all(|queue| queue.is_stalled || queue.waiting.is_empty());
        let settled = async {
            while !is_settled() {
                self.shared.attempted.notified().await;
            }
        };
        if tokio::time::timeout(timing.deadline(PATIENCE), settled).await.is_err() {
            self.shared.rules.lock().iter_mut().for_each(|queue| queue.is_stalled = !queue.waiting.is_empty());
        }
    }

    /// The rules whose results up to `t` are not all stored.
    pub(super) fn unwritten(&self, t: i64) -> BTreeSet<usize> {
        let rules = self.shared.rules.lock();
        let is_incomplete = |rule: &usize| {
            let source = rules[*rule].waiting.front().map(|oldest| Source::stopped_at(oldest.t - 1));
            judge(source.as_slice(), TimeRange::new(t, t), t) == Verdict::Keep
        };
        (0..rules.len()).filter(is_incomplete).collect()
    }

    /// Why queries do not find all results of a rule.
    pub(crate) fn error(&self, rule: usize) -> Option<String> {
        let rules = self.shared.rules.lock();
        let queue = &rules[rule];
        if queue.waiting.is_empty() {
            return queue.refusal.clone();
        }
        Some(format!("results wait to be stored: {}", queue.obstacle.as_deref().unwrap_or("a shard does not answer")))
    }
}

impl Shared {
    async fn drain(self: Arc<Self>, mut pushes: watch::Receiver<()>) {
        let (mut backoff, mut abandoned_for) = (Backoff::doubling(MIN_BACKOFF, MAX_BACKOFF), Duration::ZERO);
        while abandoned_for.as_millis() as i64 <= MAX_AGE_MS {
            let is_empty = self.rules.lock().iter().all(|queue| queue.waiting.is_empty());
            if is_empty {
                if pushes.changed().await.is_err() {
                    return;
                }
            } else if self.write_oldest().await {
                backoff.reset();
            } else {
                let delay = backoff.next_delay();
                if let Ok(Err(_closed)) = tokio::time::timeout(delay, pushes.changed()).await {
                    tokio::time::sleep(delay).await;
                    abandoned_for += delay;
                }
            }
        }
        for queue in self.rules.lock().iter_mut() {
            while let Some(t) = queue.waiting.front().map(|oldest| oldest.t) {
                self.discard(queue, t);
            }
        }
    }

    /// Tries the oldest results of each rule. Returns whether any are done.
    async fn write_oldest(&self) -> bool {
        let (mut alone, mut together) = (Vec::new(), Vec::<(usize, Arc<Results>)>::new());
        for (rule, queue) in self.rules.lock().iter().enumerate() {
            let list = if queue.needs_own_write() { &mut alone } else { &mut together };
            list.extend(queue.waiting.front().map(|oldest| (rule, Arc::clone(oldest))));
        }
        let mut has_progressed = false;
        if together.len() > 1 {
            let all: Vec<Arc<Results>> = together.iter().map(|(_, results)| Arc::clone(results)).collect();
            let attempt = (self.store)(&all).await;
            // A rejection does not name its rule. Separate writes find it, and repeating a sample changes nothing.
            if matches!(attempt, Attempt::Done { error: None, .. } | Attempt::Unavailable(_)) {
                has_progressed = self.record(&together, &attempt);
                together.clear();
            }
        }
        together.append(&mut alone);
        for some in together.chunks(MAX_CONCURRENT_WRITES) {
            let writes = Vec::from_iter(some.iter().map(|(rule, oldest)| self.write_alone(*rule, Arc::clone(oldest))));
            has_progressed |= join_all(writes).await.contains(&true);
        }
        has_progressed
    }

    /// Returns whether any results of the rule are done.
    async fn write_alone(&self, rule: usize, oldest: Arc<Results>) -> bool {
        let (mut next, mut is_full, mut has_progressed) = (Some(oldest), false, false);
        while let Some(results) = next.take() {
            let attempt = (self.store)(std::slice::from_ref(&results)).await;
            has_progressed |= self.record(&[(rule, results)], &attempt);
            is_full |= matches!(attempt, Attempt::Full(_));
            if is_full && !matches!(attempt, Attempt::Unavailable(_)) {
                next = self.untried(rule);
            }
        }
        has_progressed
    }

    fn untried(&self, rule: usize) -> Option<Arc<Results>> {
        let rules = self.rules.lock();
        rules[rule].waiting.iter().find(|results| Some(results.t) > rules[rule].tried_t).cloned()
    }

    /// Records an attempt. Returns whether its results are done.
    fn record(&self, tried: &[(usize, Arc<Results>)], attempt: &Attempt) -> bool {
        let (mut rules, mut already_dropped) = (self.rules.lock(), 0);
        for (rule, results) in tried {
            let queue = &mut rules[*rule];
            match attempt {
                Attempt::Done { error, .. } => {
                    already_dropped += results.samples.len() as u64 - self.remove(queue, results.t);
                    queue.refusal.clone_from(error);
                }
                Attempt::Full(reason) => {
                    (queue.is_stalled, queue.tried_t) = (true, queue.tried_t.max(Some(results.t)));
                    queue.obstacle = Some(reason.clone());
                }
                Attempt::Unavailable(reason) => queue.obstacle = Some(reason.clone()),
            }
            if queue.waiting.is_empty() {
                (queue.is_stalled, queue.tried_t, queue.obstacle) = (false, None, None);
            }
        }
        self.attempted.notify_one();
        let Attempt::Done { written, refused, .. } = attempt else { return false };
        self.metrics.written(written.saturating_sub(already_dropped), *refused);
        true
    }

    fn save(&self, results: &Arc<Results>) -> Listed {
        let listed = self.budget.unstored.list(Work::RuleResult, results.t);
        listed.save(&self.tenant, &Labels::empty(), &build_batch(&self.tenant, std::slice::from_ref(results)).batch);
        listed
    }

    fn discard(&self, queue: &mut RuleQueue, t: i64) {
        let is_on_disk = queue.replaced.remove(&t).is_some_and(Listed::leave);
        let samples = self.remove(queue, t);
        self.metrics.dropped_samples.inc_by(if is_on_disk { 0 } else { samples });
    }

    /// Removes the results at `t`, and returns the number of their samples.
    fn remove(&self, queue: &mut RuleQueue, t: i64) -> u64 {
        queue.replaced.remove(&t);
        let index = queue.waiting.iter().position(|results| results.t == t);
        let Some(results) = index.and_then(|index| queue.waiting.remove(index)) else { return 0 };
        self.budget.used_bytes.fetch_sub(results.bytes(), Ordering::Relaxed);
        results.samples.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Always refuses the series `bad`, and has no room for `new` while it is full.
    #[derive(Default)]
    struct Shard {
        is_full: bool,
        is_away: bool,
        stored: Vec<String>,
        writes: usize,
    }

    impl Shard {
        fn store(&mut self, all: &[Arc<Results>]) -> Attempt {
            self.writes += 1;
            if self.is_away {
                return Attempt::Unavailable("away".into());
            }
            let (mut written, mut refused, mut lacks_room) = (0, 0, false);
            for results in all {
                for (labels, _) in &results.samples {
                    match labels.metric() {
                        "bad" => refused += 1,
                        "new" if self.is_full => lacks_room = true,
                        name => {
                            written += 1;
                            let sample = format!("{name}@{}", results.t);
                            if !self.stored.contains(&sample) {
                                self.stored.push(sample);
                            }
                        }
                    }
                }
            }
            let error = (refused > 0).then(|| "bad".to_owned());
            if lacks_room { Attempt::Full("full".into()) } else { Attempt::Done { written, refused, error } }
        }
    }

    fn start(shard: Shard, max_bytes: usize) -> (WriteQueue, Arc<Mutex<Shard>>, Metrics) {
        let (shard, metrics) = (Arc::new(Mutex::new(shard)), Metrics::default());
        let target = Arc::clone(&shard);
        let store: Store = Box::new(move |all| std::future::ready(target.lock().store(all)).boxed());
        let (queue, task) = WriteQueue::new(
            TenantId::anonymous(),
            2,
            store,
            Budget::new(max_bytes, Unstored::default()),
            metrics.clone(),
        );
        tokio::spawn(task);
        (queue, shard, metrics)
    }

    fn results(t: i64, names: &str) -> Results {
        let sample = |name: &str| (Labels::from_pairs([("__name__", name)]), Sample::Float(1.0));
        Results { t, samples: names.split_whitespace().map(sample).collect() }
    }

    /// Pushes the series of two rules, and returns how long evaluation has to wait.
    async fn slot(queue: &WriteQueue, t: i64, rules: [&str; 2]) -> Duration {
        let started_at = Instant::now();
        queue.push(rules.into_iter().map(|names| results(t, names)).enumerate().collect());
        queue.settle(&Timing::default()).await;
        started_at.elapsed()
    }

    fn counts(metrics: &Metrics) -> [u64; 3] {
        [metrics.written.get(), metrics.refused.get(), metrics.dropped_samples.get()]
    }

    #[tokio::test(start_paused = true)]
    async fn full_heads_hold_up_neither_evaluation_nor_known_series() {
        let (queue, shard, metrics) = start(Shard { is_full: true, ..Shard::default() }, usize::MAX);
        for t in 1..=2 {
            assert_eq!(slot(&queue, t, ["new a", "b"]).await, Duration::ZERO);
        }
        sleep(MAX_BACKOFF).await;
        assert_eq!(shard.lock().stored, ["a@1", "b@1", "b@2", "a@2"]);
        assert_eq!((queue.unwritten(i64::MAX), queue.error(1)), (BTreeSet::from([0]), None));
        assert_eq!(queue.error(0).unwrap(), "results wait to be stored: full");
        shard.lock().is_full = false;
        sleep(2 * MAX_BACKOFF).await;
        assert_eq!(shard.lock().stored[4..], ["new@1", "new@2"]);
        assert_eq!((queue.error(0), counts(&metrics)), (None, [6, 0, 0]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_shard_is_awaited_once_and_results_outlive_the_ownership() {
        let (queue, shard, _) = start(Shard { is_away: true, ..Shard::default() }, usize::MAX);
        assert_eq!(slot(&queue, 1, ["a", "b"]).await, PATIENCE);
        assert_eq!(slot(&queue, 2, ["a", "b"]).await, Duration::ZERO);
        drop(queue);
        sleep(10 * MAX_BACKOFF).await;
        shard.lock().is_away = false;
        sleep(2 * MAX_BACKOFF).await;
        assert_eq!(shard.lock().stored, ["a@1", "b@1", "a@2", "b@2"]);
        assert_eq!(Arc::strong_count(&shard), 1, "the task has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_results_are_dropped_and_counted() {
        for (max_bytes, interval_ms) in [(results(0, "new").bytes(), 1), (usize::MAX, MAX_AGE_MS)] {
            let (queue, shard, metrics) = start(Shard { is_full: true, ..Shard::default() }, max_bytes);
            for n in 1..=5 {
                slot(&queue, n * interval_ms, ["new", ""]).await;
            }
            shard.lock().is_full = false;
            sleep(2 * MAX_BACKOFF).await;
            assert_eq!(shard.lock().stored, [4_i64, 5].map(|n| format!("new@{}", n * interval_ms)));
            assert_eq!(counts(&metrics), [2, 0, 3]);
            assert_eq!(queue.shared.budget.used_bytes.load(Ordering::Relaxed), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_evaluation_without_results_drops_none() {
        let (queue, shard, _) = start(Shard { is_full: true, ..Shard::default() }, 0);
        slot(&queue, 1, ["new", ""]).await;
        slot(&queue, 2, ["", ""]).await;
        shard.lock().is_full = false;
        sleep(2 * MAX_BACKOFF).await;
        assert_eq!(shard.lock().stored, ["new@1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_names_its_rule_and_is_counted_once() {
        let (queue, shard, metrics) = start(Shard::default(), usize::MAX);
        slot(&queue, 1, ["a", "b"]).await;
        assert_eq!(shard.lock().writes, 1, "healthy rules share a write");
        slot(&queue, 2, ["a", "b bad"]).await;
        assert_eq!((queue.error(0), queue.error(1), counts(&metrics)), (None, Some("bad".to_owned()), [4, 1, 0]));
        slot(&queue, 3, ["a", "b bad"]).await;
        assert_eq!(shard.lock().writes, 1 + 3 + 2, "a known refusal repeats no write");
        slot(&queue, 4, ["a", ""]).await;
        assert_eq!(queue.error(1), None);
    }

    #[tokio::test(start_paused = true)]
    async fn results_are_at_risk_from_the_next_evaluation_until_they_are_stored() {
        let (queue, shard, _) = start(Shard { is_away: true, ..Shard::default() }, usize::MAX);
        let is_at_risk = || queue.shared.budget.unstored.at_risk(Duration::ZERO).is_some();
        slot(&queue, 1, ["a", ""]).await;
        assert!(!is_at_risk());
        slot(&queue, 2, ["a", ""]).await;
        assert!(is_at_risk());
        shard.lock().is_away = false;
        sleep(2 * MAX_BACKOFF).await;
        assert!(!is_at_risk());
    }
}
