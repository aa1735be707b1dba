//! Sends requests until each of their samples is stored or refused. It halves a refused request, because a receiver
//! may refuse all of it for one series.
//!
//! *Invariants:*
//! - A sample counts as sent only if an answer confirms it.
//! - The extra requests have a budget. When it runs out, a refused request is given up whole, as in Prometheus.
//! - Series that were given up travel apart until they are stored, so the search goes on where it has stopped.
//!
//! *Not here:* the meaning of a status (`answer`, `probe`), the order of parcels (`delivery`).

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use roaring::RoaringBitmap;
use tokio::time::{Instant, sleep};

use super::answer::{Answer, Attempt, Outcome};
use super::destination::Destination;
use super::encode::Round;
use super::probe::Doubt;
use super::run::{Run, samples_in};
use metrolith_env::Backoff;
use metrolith_env::rng::random_u64;

const REQUESTS_IN_FLIGHT: usize = 8;
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BUDGET: u64 = 1024;
/// A search that could wait begins only with so many requests, because fewer would not get down to single series.
const MIN_SEARCH: u64 = 128;
/// A request that is too large is halved down to so many series even without a budget.
const SMALL_REQUEST: usize = 32;

/// The extra requests that a node may send to a destination. Each ordinary request and each second earn one.
pub(super) struct Budget {
    left: u64,
    earned_until: Instant,
}

impl Budget {
    pub(super) fn full() -> Mutex<Self> {
        Mutex::new(Self { left: MAX_BUDGET, earned_until: Instant::now() })
    }

    fn earn(&mut self, requests: u64) {
        let seconds = self.earned_until.elapsed().as_secs();
        self.earned_until += Duration::from_secs(seconds);
        self.left = (self.left + requests + seconds).min(MAX_BUDGET);
    }

    fn spend(&mut self, requests: u64, reserve: u64) -> bool {
        let has_enough = self.left >= requests + reserve;
        self.left -= if has_enough { requests } else { 0 };
        has_enough
    }

    /// What a search must leave, so that a new refusal finds a budget.
    fn reserve(&self, standing: Standing) -> u64 {
        let reserve = match standing {
            Standing::Good => return 0,
            Standing::Suspect => MIN_SEARCH,
            Standing::Refused => MAX_BUDGET - MIN_SEARCH,
        };
        if self.left >= reserve + MIN_SEARCH { reserve } else { MAX_BUDGET }
    }
}

/// What has become of the last samples of a series.
#[derive(Clone, Copy, PartialEq)]
enum Standing {
    Good,
    /// They were given up together with other series.
    Suspect,
    /// They were refused in a request of their own.
    Refused,
}

const STANDINGS: [Standing; 3] = [Standing::Good, Standing::Suspect, Standing::Refused];

struct Request {
    runs: Vec<Run>,
    standing: Standing,
    /// The receiver may have these samples already, and refuse them for that reason.
    may_repeat: bool,
}

struct Refusal {
    request: Request,
    answer: Answer,
}

/// Serves one shard, because it remembers series by their ids.
pub(super) struct Sender {
    to: Arc<Destination>,
    attempt: Arc<Attempt>,
    suspect: RoaringBitmap,
    refused: RoaringBitmap,
    /// The samples of the current parcel that are not confirmed, but are no known loss either.
    unconfirmed: u64,
}

impl Sender {
    pub(super) fn new(to: Arc<Destination>, attempt: Arc<Attempt>) -> Self {
        Self { to, attempt, suspect: RoaringBitmap::new(), refused: RoaringBitmap::new(), unconfirmed: 0 }
    }

    /// `may_repeat` says that an earlier leader may have sent these requests.
    pub(super) async fn send(&mut self, rounds: Vec<Round>, may_repeat: bool) {
        for round in rounds {
            let ordinary = round.len() as u64;
            let requests = Vec::from_iter(round.into_iter().flat_map(|runs| self.by_standing(runs, may_repeat)));
            let mut refusals = self.offer(requests).await;
            self.to.budget.lock().earn(ordinary);
            for standing in STANDINGS {
                let alike = refusals.extract_if(.., |refusal| refusal.request.standing == standing).collect();
                let reserve = self.to.budget.lock().reserve(standing);
                self.search(alike, reserve).await;
            }
        }
        if let samples @ 1.. = std::mem::take(&mut self.unconfirmed) {
            let name = &self.to.config.name;
            tracing::info!(name, samples, "a receiver has refused repeated samples, which it may have already");
        }
    }

    fn by_standing(&self, runs: Vec<Run>, may_repeat: bool) -> Vec<Request> {
        let mut requests = STANDINGS.map(|standing| Request { runs: Vec::new(), standing, may_repeat });
        for run in runs {
            let standing = match run.series {
                id if self.refused.contains(id) => Standing::Refused,
                id if self.suspect.contains(id) => Standing::Suspect,
                _ => Standing::Good,
            };
            requests[standing as usize].runs.push(run);
        }
        requests.into_iter().filter(|request| !request.runs.is_empty()).collect()
    }

    /// Halves refused requests, depth first.
    async fn search(&mut self, mut stack: Vec<Refusal>, reserve: u64) {
        let mut singles = Vec::new();
        while !stack.is_empty() {
            let mut halves = Vec::new();
            for Refusal { mut request, answer } in stack.split_off(stack.len().saturating_sub(REQUESTS_IN_FLIGHT / 2)) {
                let is_free = answer.outcome == Outcome::TooLarge && request.runs.len() > SMALL_REQUEST;
                if request.runs.len() == 1 {
                    singles.push(Refusal { request, answer });
                } else if is_free || self.to.budget.lock().spend(2, reserve) {
                    let mut pair =
                        [Request { runs: request.runs.split_off(request.runs.len() / 2), ..request }, request];
                    // Searches that run out of budget must not all look at the same series.
                    pair.rotate_left((random_u64() % 2) as usize);
                    halves.extend(pair);
                } else {
                    self.suspect.extend(request.runs.iter().map(|run| run.series));
                    self.give_up(samples_in(&request.runs), &Refusal { request, answer });
                }
            }
            stack.extend(self.offer(halves).await);
        }
        for refusal in singles {
            self.offer_each_sample(refusal, reserve).await;
        }
    }

    /// Takes a refusal of one series, whose samples must stay in order.
    async fn offer_each_sample(&mut self, refusal: Refusal, reserve: u64) {
        let (request, run) = (&refusal.request, &refusal.request.runs[0]);
        let samples = run.samples.len() as u64;
        self.refused.insert(run.series);
        // An unclear status is about the series, as with a limit, and not about a timestamp.
        let is_futile =
            run.samples.len() + run.exemplars.len() == 1 || matches!(refusal.answer.outcome, Outcome::Unclear(_));
        if is_futile || !self.to.budget.lock().spend(samples, reserve) {
            return self.give_up(samples, &refusal);
        }
        for sample in Vec::from_iter(run.single_samples()) {
            for refusal in self.offer(vec![Request { runs: vec![sample], ..*request }]).await {
                self.give_up(1, &refusal);
            }
        }
    }

    /// Sends requests that share no series. Returns those that are worth splitting.
    async fn offer(&mut self, requests: Vec<Request>) -> Vec<Refusal> {
        let (to, attempt, mut refusals) = (Arc::clone(&self.to), Arc::clone(&self.attempt), Vec::new());
        let pending = Vec::from_iter(requests.into_iter().map(|request| final_answer(&to, &*attempt, request)));
        let mut answers = stream::iter(pending).buffer_unordered(REQUESTS_IN_FLIGHT);
        while let Some((request, answer)) = answers.next().await {
            let samples = samples_in(&request.runs);
            match answer.outcome {
                Outcome::Stored(stored) => {
                    to.metrics.sent.inc_by(stored);
                    // The receiver has left the others out on purpose, as it does with a second replica.
                    to.metrics.failed.inc_by(samples - stored);
                    to.prober.note_stored(&request.runs);
                    for run in &request.runs {
                        self.suspect.remove(run.series);
                        self.refused.remove(run.series);
                    }
                }
                Outcome::Partial(stored) => {
                    to.metrics.sent.inc_by(stored);
                    self.give_up(samples - stored, &Refusal { request, answer });
                }
                _ => refusals.push(Refusal { request, answer }),
            }
        }
        refusals
    }

    /// A refused repeat is no known loss, so it pages nobody. A refusal that lasts shows again in the next parcel.
    fn give_up(&mut self, samples: u64, Refusal { request, answer }: &Refusal) {
        if request.may_repeat && matches!(answer.outcome, Outcome::Refused | Outcome::Partial(_)) {
            self.to.metrics.failed.inc_by(samples);
            self.unconfirmed += samples;
        } else {
            self.to.record_loss(samples, &answer.reason);
        }
    }
}

/// Repeats a request until the receiver takes it or refuses its content.
async fn final_answer(to: &Destination, attempt: &Attempt, mut request: Request) -> (Request, Answer) {
    let (queue, first_attempt) = (&to.config.queue_config, Instant::now());
    let mut backoff = Backoff::doubling(queue.min_backoff.max(MIN_BACKOFF), queue.max_backoff.max(MIN_BACKOFF));
    loop {
        let last_attempt = Instant::now();
        let answer = attempt(request.runs.clone()).await;
        let is_final = match answer.outcome {
            Outcome::Failed => false,
            Outcome::Unclear(status) => {
                let doubt = Doubt { runs: &request.runs, status, first_attempt, last_attempt };
                to.prober.blames_content(attempt, doubt).await
            }
            _ => true,
        };
        if is_final {
            return (request, answer);
        }
        to.record_failure(&answer.reason);
        to.metrics.retried.inc_by(samples_in(&request.runs));
        request.may_repeat |= answer.is_ambiguous;
        sleep(backoff.next_delay().max(answer.pause)).await;
    }
}
