//! The clients: writers record every outcome, and readers check acknowledged samples during faults.
//!
//! *Invariants:* a write is recorded before it is sent. Requests start on a fixed schedule, so a hanging node cannot
//! hide that others respond. The number of requests in flight is limited.
//!
//! *Not here:* correctness rules (`check`), the summary (`report`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::api::{Api, Written, body};
use crate::check::{self, Asked};
use crate::cluster::Targets;
use crate::history::{History, Outcome};

const PATIENCE: Duration = Duration::from_secs(5);
/// Maximum attempts per request, each to a random node.
const TRIES: usize = 4;
/// Maximum concurrent requests per batch; a step that gets no permit is skipped.
const IN_FLIGHT: usize = 32;
const READ_EVERY: Duration = Duration::from_millis(70);
const READINESS_EVERY: Duration = Duration::from_millis(200);
/// Maximum number of steps in a typical read, and in an occasional long one.
const READ_STEPS: (usize, usize) = (30, 300);
/// Maximum number of violation messages, and of distinct error messages, to keep.
const KEPT: usize = 20;

/// Statistics and violations recorded by the clients.
#[derive(Debug, Default)]
pub struct Seen {
    /// Times of acknowledgements in milliseconds since the start, in order.
    pub acks: Vec<u64>,
    /// When each node last acknowledged something.
    pub served: BTreeMap<String, u64>,
    /// Times of successful reads.
    pub reads: Vec<u64>,
    /// Unacknowledged writes, excluding connection failures.
    pub unknown: u64,
    /// Requests that failed to connect.
    pub unsent: u64,
    /// Steps skipped for lack of a permit.
    pub skipped: u64,
    /// Steps that no node acknowledged.
    pub given_up: u64,
    /// Failed reads, excluding connection failures.
    pub unanswered: u64,
    /// The first distinct errors: message, count and time of first occurrence.
    pub errors: Vec<(String, u64, u64)>,
    /// Messages of the first violations.
    pub violations: Vec<String>,
    /// Total number of violations.
    pub broken: u64,
}

impl Seen {
    pub fn violation(&mut self, text: String) {
        self.broken += 1;
        if self.violations.len() < KEPT {
            self.violations.push(text);
        }
    }

    fn error(&mut self, now: u64, text: String) {
        if let Some((_, times, _)) = self.errors.iter_mut().find(|(known, ..)| *known == text) {
            *times += 1;
        } else if self.errors.len() < KEPT {
            self.errors.push((text, 1, now));
        }
    }
}

/// State shared by all clients.
pub struct Clients {
    pub api: Api,
    pub targets: Targets,
    history: Mutex<History>,
    seen: Mutex<Seen>,
    began: Instant,
    ended: AtomicBool,
    seed: u64,
    /// The nodes that are not ready; `None` unless clients are load-balanced.
    unready: Option<Mutex<BTreeSet<String>>>,
}

impl Clients {
    /// Creates clients that record into `history`. If `balanced`, they send only to ready nodes.
    pub fn new(api: Api, targets: Targets, history: History, balanced: bool) -> Arc<Self> {
        let (ended, seed) = (AtomicBool::new(false), history.shape.seed);
        let (history, seen) = (Mutex::new(history), Mutex::new(Seen::default()));
        let unready = balanced.then(Mutex::default);
        Arc::new(Self { api, targets, history, seen, began: Instant::now(), ended, seed, unready })
    }

    /// Milliseconds since the clients were created.
    pub fn now(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops new requests; those in flight run to completion.
    pub fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
    }

    /// Writes and reads until stopped, then waits for requests in flight.
    pub async fn work(self: Arc<Self>) {
        let batches = self.history().shape.batches;
        let mut all = JoinSet::new();
        for batch in 0..batches {
            all.spawn(Arc::clone(&self).write_batch(batch));
        }
        all.spawn(Arc::clone(&self).read_all());
        all.spawn(Arc::clone(&self).follow_readiness());
        while all.join_next().await.is_some() {}
    }

    fn targets(&self) -> Vec<String> {
        self.targets.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn any_target(&self, rng: &mut StdRng) -> Option<String> {
        let mut targets = self.targets();
        if let Some(unready) = &self.unready {
            let unready = unready.lock().unwrap_or_else(PoisonError::into_inner);
            targets.retain(|target| !unready.contains(target));
        }
        targets.choose(rng).cloned()
    }

    /// Records a node's readiness if clients are load-balanced.
    fn note_ready(&self, target: &str, is_ready: bool) {
        let Some(unready) = &self.unready else { return };
        let mut unready = unready.lock().unwrap_or_else(PoisonError::into_inner);
        match is_ready {
            true => unready.remove(target),
            false => unready.insert(target.to_owned()),
        };
    }

    /// Polls every node's readiness, as a load balancer does.
    async fn follow_readiness(self: Arc<Self>) {
        while self.unready.is_some() && !self.ended.load(Ordering::SeqCst) {
            for target in self.targets() {
                self.note_ready(&target, self.api.ready(&target).await);
            }
            tokio::time::sleep(READINESS_EVERY).await;
        }
    }

    async fn write_batch(self: Arc<Self>, batch: usize) {
        let shape = self.history().shape;
        let step_time = Duration::from_millis(shape.step_ms as u64);
        let places = Arc::new(Semaphore::new(IN_FLIGHT));
        let mut sent = JoinSet::new();
        let mut step = 0;
        while !self.ended.load(Ordering::SeqCst) {
            // Batches are spread over the time of a step.
            let due = self.began + step_time * step as u32 + step_time * batch as u32 / shape.batches as u32;
            tokio::time::sleep_until(due).await;
            match Arc::clone(&places).try_acquire_owned() {
                Ok(place) => {
                    let this = Arc::clone(&self);
                    sent.spawn(async move {
                        this.write_step(batch, step).await;
                        drop(place);
                    });
                }
                Err(_) => self.seen().skipped += 1,
            }
            while sent.try_join_next().is_some() {}
            step += 1;
        }
        while sent.join_next().await.is_some() {}
    }

    async fn write_step(&self, batch: usize, step: usize) {
        let mut rng = StdRng::seed_from_u64(self.seed ^ ((batch as u64) << 40) ^ step as u64);
        let shape = self.history().shape;
        let body = match body(&shape, batch, step) {
            Ok(body) => body,
            Err(e) => return self.seen().error(0, format!("encoding: {e:#}")),
        };
        let mut left = false;
        for _ in 0..TRIES {
            let Some(target) = self.any_target(&mut rng) else { break };
            self.history().sending(batch, step);
            match self.api.write(&target, body.clone(), PATIENCE).await {
                Written::Acked => {
                    // Record the outcome only after the acknowledgement: a reader that sees it must find the samples.
                    self.history().ended(batch, step, Outcome::Ok);
                    let now = self.now();
                    let mut seen = self.seen();
                    seen.served.insert(target, now);
                    return seen.acks.push(now);
                }
                Written::Unsent => {
                    self.note_ready(&target, false);
                    self.seen().unsent += 1;
                    if !left {
                        self.history().ended(batch, step, Outcome::Fail);
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Written::Unknown(text) => {
                    left = true;
                    let mut seen = self.seen();
                    seen.unknown += 1;
                    seen.error(self.now(), format!("write: {text}"));
                }
                Written::Refused(text) => {
                    let t = shape.time(step);
                    return self.seen().violation(format!("batch {batch} at {t}: refused by {target}: {text}"));
                }
            }
            // Some clients give up, which leaves the outcome unknown.
            if left && self.unready.is_none() && rng.random_bool(0.25) {
                break;
            }
        }
        self.seen().given_up += 1;
    }

    async fn read_all(self: Arc<Self>) {
        let mut rng = StdRng::seed_from_u64(!self.seed);
        let places = Arc::new(Semaphore::new(IN_FLIGHT));
        let mut sent = JoinSet::new();
        while !self.ended.load(Ordering::SeqCst) {
            tokio::time::sleep(READ_EVERY).await;
            let (Some(target), Ok(place)) = (self.any_target(&mut rng), Arc::clone(&places).try_acquire_owned()) else {
                continue;
            };
            let (this, seed) = (Arc::clone(&self), rng.random());
            sent.spawn(async move {
                this.read(target, seed).await;
                drop(place);
            });
            while sent.try_join_next().is_some() {}
        }
        while sent.join_next().await.is_some() {}
    }

    /// Reads from a node. Load-balanced clients retry on other nodes.
    async fn read(&self, mut target: String, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let tries = if self.unready.is_some() { TRIES } else { 1 };
        for left in (0..tries).rev() {
            let Err(e) = self.read_some(&target, seed).await else { return };
            match self.any_target(&mut rng).filter(|_| left > 0) {
                Some(next) => target = next,
                None => return self.unanswered(self.now(), &format!("{e:#}")),
            }
        }
    }

    /// Counts samples with a distributed aggregation, which must neither miss nor double-count any.
    async fn count_some(&self, target: &str, part: (usize, usize, usize), before: &[Outcome]) -> Result<()> {
        let (shape, began) = (self.history().shape, self.now());
        let counted = self.api.count(target, &shape, part, PATIENCE).await?;
        let now = self.now();
        let after = self.history().slice(part.0, part.1, part.2);
        let steps = |of: &[Outcome], may: &[Outcome]| of.iter().filter(|outcome| may.contains(outcome)).count();
        let least = steps(before, &[Outcome::Ok]) * shape.series;
        let most = steps(&after, &[Outcome::Ok, Outcome::Info]) * shape.series;
        let mut seen = self.seen();
        seen.reads.push(now);
        if !(least..=most).contains(&counted) {
            let text = format!("counted {counted} samples of batch {}, expected {least} to {most}", part.0);
            seen.violation(format!("read from {target} at {began}-{now} ms: {text}"));
        }
        Ok(())
    }

    fn unanswered(&self, now: u64, text: &str) {
        let mut seen = self.seen();
        // Match only the prefix: a node's error may quote its own failure to connect to a peer.
        if text.starts_with("client error (Connect)") {
            seen.unsent += 1
        } else {
            seen.unanswered += 1
        }
        seen.error(now, format!("read: {text}"));
    }

    /// Reads and checks a range of a random batch, ending at its last acknowledged step.
    async fn read_some(&self, target: &str, seed: u64) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(seed);
        let shape = self.history().shape;
        let batch = rng.random_range(0..shape.batches);
        let Some(to) = self.history().last_ok(batch, usize::MAX - 1) else { return Ok(()) };
        let most = if rng.random_bool(0.9) { READ_STEPS.0 } else { READ_STEPS.1 };
        let from = to.saturating_sub(rng.random_range(0..most));
        let before = self.history().slice(batch, from, to);
        if rng.random_bool(0.2) {
            return self.count_some(target, (batch, from, to), &before).await;
        }
        let began = self.now();
        let bytes = self.api.read(target, &shape, (batch, from, to), PATIENCE).await?;
        let now = self.now();
        let after = self.history().slice(batch, from, to);
        let rows = check::rows(&bytes);
        let mut seen = self.seen();
        match rows {
            Ok(rows) => {
                seen.reads.push(now);
                let asked = Asked { shape, batch, from, before: &before, after: &after };
                for wrong in check::read(&asked, &rows) {
                    seen.violation(format!("read from {target} at {began}-{now} ms: {wrong}"));
                }
            }
            Err(e) => seen.violation(format!("read from {target} at {began}-{now} ms: {e:#}")),
        }
        Ok(())
    }
}
