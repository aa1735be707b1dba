//! Finds out whether an unclear status, such as 429 or 500, refuses some series or all of them.
//!
//! *Terms:* the *control* is a sample that the receiver has taken. The *proof* is a series of requests with one sample
//! each, in which the control always passes and another sample never does. An outage, a rate limit or random failures
//! treat both alike.
//!
//! *Invariants:* without a proof, samples wait. A probe has only a sample that is stored already or is the next of its
//! series, so it never overtakes another. Probes are not counted as sent.
//!
//! *Not here:* splitting a refused request (`sender`), the candidates for a first control (`delivery`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::answer::{Attempt, Outcome};
use super::run::Run;
use metrolith_env::Backoff;

/// How long a request is only repeated. It is shorter than the lag that raises a finding.
const PATIENCE: Duration = Duration::from_secs(15);
/// A store that has lost some of its nodes answers 500 for some series. Prometheus keeps their samples
/// until it truncates its log, which takes up to this long.
const PATIENCE_WITH_500: Duration = Duration::from_hours(3);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(120);
/// Random failures pass a proof less than once in `2^PROOF_REQUESTS` times.
const PROOF_REQUESTS: u32 = 24;
const PROOF_VALIDITY: Duration = Duration::from_secs(60);
/// So long after a proof, the next one needs no patience.
const PROOF_MEMORY: Duration = Duration::from_secs(600);
const MAX_CANDIDATE_SAMPLES: usize = 64;

/// Serves one destination on one node.
#[derive(Default)]
pub(super) struct Prober {
    control: Mutex<Option<Run>>,
    lacks_control: AtomicBool,
    /// Shards take turns to offer candidates for a control.
    turn: tokio::sync::Mutex<()>,
    proofs: tokio::sync::Mutex<BTreeMap<Subject, Proof>>,
}

/// What a proof is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    status: u16,
    is_histogram: bool,
}

struct Proof {
    made_at: Option<Instant>,
    valid_until: Instant,
    next_try: Instant,
    /// A search uses up a rate limit, so the pauses grow until the request itself gets through.
    pauses: Backoff,
}

/// A request that has got an unclear status.
pub(super) struct Doubt<'a> {
    pub runs: &'a [Run],
    pub status: u16,
    pub first_attempt: Instant,
    pub last_attempt: Instant,
}

impl Prober {
    pub(super) fn note_stored(&self, runs: &[Run]) {
        if let Some(sample) = runs.iter().find_map(|run| run.single_samples().next_back()) {
            *self.control.lock() = Some(sample);
            self.lacks_control.store(false, Ordering::Relaxed);
        }
    }

    /// Whether a proof held before the last attempt, and the control passes after it.
    pub(super) async fn blames_content(&self, attempt: &Attempt, doubt: Doubt<'_>) -> bool {
        let subject = Subject { status: doubt.status, is_histogram: doubt.runs.iter().any(Run::starts_with_histogram) };
        let mut proofs = self.proofs.lock().await;
        let (now, pauses) = (Instant::now(), Backoff::doubling(PROBE_INTERVAL, MAX_SEARCH_INTERVAL));
        let proof = proofs.entry(subject).or_insert(Proof { made_at: None, valid_until: now, next_try: now, pauses });
        if proof.made_at.is_some_and(|at| (at..proof.valid_until).contains(&doubt.last_attempt)) {
            drop(proofs);
            let passes = self.control_passes(attempt).await;
            if !passes && let Some(proof) = self.proofs.lock().await.get_mut(&subject) {
                proof.valid_until = doubt.last_attempt;
            }
            return passes;
        }
        // Prometheus answers 500 to native histograms unless they are enabled.
        let patience = if subject.status == 500 && !subject.is_histogram { PATIENCE_WITH_500 } else { PATIENCE };
        let is_due = now - doubt.first_attempt >= patience || proof.made_at.is_some_and(|at| now - at < PROOF_MEMORY);
        if !is_due || now < proof.next_try.max(proof.valid_until) {
            return false;
        }
        if !self.control_passes(attempt).await {
            proof.next_try = Instant::now() + PROBE_INTERVAL;
        } else if self.prove(attempt, &doubt).await {
            (proof.made_at, proof.valid_until) = (Some(Instant::now()), Instant::now() + PROOF_VALIDITY);
            proof.pauses.reset();
        } else {
            proof.next_try = Instant::now() + proof.pauses.next_delay();
        }
        false
    }

    async fn control_passes(&self, attempt: &Attempt) -> bool {
        let control = self.control.lock().clone();
        let passes = match control {
            // A receiver that calls the repeat out of order has looked at it too.
            Some(control) => matches!(attempt(vec![control]).await.outcome, Outcome::Stored(_) | Outcome::Refused),
            None => false,
        };
        self.lacks_control.store(!passes, Ordering::Relaxed);
        passes
    }

    async fn prove(&self, attempt: &Attempt, doubt: &Doubt<'_>) -> bool {
        let refusal = Outcome::Unclear(doubt.status);
        let mut suspects = Vec::from_iter(doubt.runs.iter().filter_map(|run| run.single_samples().next()));
        while suspects.len() > 1 {
            let half = suspects.split_off(suspects.len() / 2);
            if attempt(half.clone()).await.outcome == refusal {
                suspects = half;
            }
        }
        for number in 0..PROOF_REQUESTS {
            // The Thue-Morse sequence has no period that a load balancer could match.
            let is_as_expected = match number.count_ones() % 2 {
                0 => attempt(suspects.clone()).await.outcome == refusal,
                _ => self.control_passes(attempt).await,
            };
            if !is_as_expected {
                return false;
            }
        }
        true
    }

    /// Waits until a control is needed, and it is the caller's turn to offer a candidate.
    pub(super) async fn candidate_wanted(&self) {
        let _turn = self.turn.lock().await;
        loop {
            sleep(PROBE_INTERVAL).await;
            if self.lacks_control.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    /// No earlier sample of the candidate's series may be waiting.
    pub(super) async fn try_candidate(&self, attempt: &Attempt, candidate: &Run) {
        for sample in Vec::from_iter(candidate.single_samples().take(MAX_CANDIDATE_SAMPLES)) {
            match attempt(vec![sample.clone()]).await.outcome {
                Outcome::Stored(_) => return self.note_stored(&[sample]),
                // If the receiver has the run already, it takes only the last sample again.
                Outcome::Refused => {}
                _ => return,
            }
        }
    }
}
