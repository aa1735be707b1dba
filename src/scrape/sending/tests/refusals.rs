//! Sends to models of receivers, in simulated time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::super::answer::Answer;
use super::super::destination::Destination;
use super::super::rows::{Row, Value};
use super::super::run::{Run, samples_in};
use super::super::sender::Sender;
use super::{destination, response};
use metrolith_env::rng::{random_u64, seed_thread};
use metrolith_model::SampleRow;

/// Like Prometheus, it takes the newest sample of a series again, and answers 400 to an older one.
#[derive(Default)]
struct Store {
    series: BTreeMap<u32, Vec<i64>>,
    requests: u64,
}

impl Store {
    fn append(&mut self, runs: &[Run]) -> u16 {
        let rows = || runs.iter().flat_map(|run| &run.rows[run.samples.clone()]);
        if rows().any(|row| self.series.get(&row.series).and_then(|times| times.last()) > Some(&row.t())) {
            return 400;
        }
        for row in rows() {
            let times = self.series.entry(row.series).or_default();
            times.extend((times.last() != Some(&row.t())).then_some(row.t()));
        }
        204
    }
}

struct World {
    to: Arc<Destination>,
    sender: Sender,
    store: Arc<Mutex<Store>>,
    series: u32,
    scrapes: i64,
}

impl World {
    /// The store takes one request with series 0 before `receive` takes over.
    async fn new(series: u32, receive: impl FnMut(&mut Store, &[Run]) -> u16 + Send + 'static) -> Self {
        seed_thread(1);
        let (to, store, receive) = (destination(""), Arc::new(Mutex::new(Store::default())), Mutex::new(receive));
        let (config, shared) = (Arc::clone(&to.config), Arc::clone(&store));
        let attempt = move |runs: Vec<Run>| {
            let mut store = shared.lock();
            store.requests += 1;
            let status = if store.requests == 1 { store.append(&runs) } else { receive.lock()(&mut store, &runs) };
            let answer = Answer::of(&response(status), &config, samples_in(&runs));
            sleep(Duration::from_millis(10)).map(|()| answer).boxed()
        };
        let sender = Sender::new(Arc::clone(&to), Arc::new(attempt));
        let mut world = Self { to, sender, store, series: 1, scrapes: 0 };
        world.send(false).await;
        Self { series, ..world }
    }

    /// Sends the next two samples of each series. Returns the number of requests and of series that have both.
    async fn send(&mut self, may_repeat: bool) -> (u64, usize) {
        let (times, before) = ([self.scrapes, self.scrapes + 1], self.store.lock().requests);
        self.scrapes += 2;
        let run = |series| {
            let row = |t| Row { series, is_late: false, value: Value::Float(SampleRow { t, v: 0.0, start: 0 }) };
            Run { series, labels: "".into(), rows: Arc::new(times.map(row).into()), samples: 0..2, exemplars: 0..0 }
        };
        let round = Vec::from_iter((0..self.series).map(run)).chunks(500).map(<[Run]>::to_vec).collect();
        timeout(Duration::from_hours(6), self.sender.send(vec![round], may_repeat)).await.unwrap();
        let store = self.store.lock();
        assert!(self.to.metrics.sent.get() <= store.series.values().map(|times| times.len() as u64).sum());
        (store.requests - before, store.series.values().filter(|stored| stored.ends_with(&times)).count())
    }

    fn failed(&self) -> u64 {
        self.to.metrics.failed.get()
    }

    fn reports_loss(&self) -> bool {
        !self.to.problems.findings(|_| true).is_empty()
    }
}

fn has_bad(runs: &[Run]) -> bool {
    runs.iter().any(|run| run.series % 100 == 7)
}

#[tokio::test(start_paused = true)]
async fn a_series_that_fails_whole_requests_costs_only_itself() {
    for status in [400, 403, 409, 413, 429, 500] {
        let mut world =
            World::new(1000, move |store, runs| if has_bad(runs) { status } else { store.append(runs) }).await;
        assert_eq!(world.send(false).await.1, 990, "{status}");
        let start = Instant::now();
        let (requests, stored) = world.send(false).await;
        assert!(requests <= 6 && start.elapsed() < Duration::from_secs(1), "{status}: {requests}");
        assert_eq!((stored, world.failed(), world.reports_loss()), (990, 40, true), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_stores_the_good_part_gets_all_of_it_in_time() {
    for status in [400, 429] {
        let receive = move |store: &mut Store, runs: &[Run]| {
            let answers = runs.chunks(1).map(|run| if run[0].series % 3 == 1 { status } else { store.append(run) });
            answers.max().unwrap()
        };
        let (mut world, start) = (World::new(3000, receive).await, Instant::now());
        for _ in 0..10 {
            assert_eq!(world.send(false).await.1, 2000, "{status}");
        }
        assert!(start.elapsed() < Duration::from_secs(35) && world.reports_loss(), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn many_refused_series_are_found_within_the_budget() {
    let mut world = World::new(10_000, |store, runs| if has_bad(runs) { 400 } else { store.append(runs) }).await;
    let (requests, mut stored) = world.send(false).await;
    assert!(requests <= 20 + 1024 && stored < 9900);
    for _ in 0..15 {
        sleep(Duration::from_secs(60)).await;
        let (requests, now) = world.send(false).await;
        assert!(requests < 300 && now >= stored, "{requests} {now}");
        stored = now;
    }
    assert_eq!(stored, 9900);
}

#[tokio::test(start_paused = true)]
async fn a_refused_sample_spares_its_series_and_a_series_can_recover() {
    let is_bad = |row: &Row| row.series == 1 || (row.series, row.t()) == (2, 2) || (row.series == 3 && row.t() < 4);
    let receive = move |store: &mut Store, runs: &[Run]| {
        if runs.iter().flat_map(|run| &run.rows[run.samples.clone()]).any(is_bad) { 400 } else { store.append(runs) }
    };
    let mut world = World::new(4, receive).await;
    world.send(false).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!((world.send(false).await.1, world.store.lock().series[&2].clone()), (3, vec![3, 4, 5]));
}

#[tokio::test(start_paused = true)]
async fn an_outage_loses_nothing_and_adds_little_load() {
    for status in [401, 404, 429, 500, 503] {
        let end = Instant::now() + Duration::from_secs(1000);
        let receive =
            move |store: &mut Store, runs: &[Run]| if Instant::now() < end { status } else { store.append(runs) };
        let mut world = World::new(5000, receive).await;
        let (requests, stored) = world.send(false).await;
        assert_eq!((stored, world.failed()), (5000, 0), "{status}");
        assert!(requests < (8 + 1) * 210, "{status}: {requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_after_a_proof_loses_no_good_series() {
    let [start, end] = [40, 400].map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let receive = move |store: &mut Store, runs: &[Run]| {
        if has_bad(runs) || (start..end).contains(&Instant::now()) { 429 } else { store.append(runs) }
    };
    let mut world = World::new(100, receive).await;
    while Instant::now() < end {
        assert_eq!(world.send(false).await.1, 99);
        sleep(Duration::from_secs(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn limits_of_rate_and_size_and_passing_failures_lose_nothing() {
    for fault in ["rate", "size", "random", "some nodes"] {
        let (start, mut used) = (Instant::now(), 0);
        let receive = move |store: &mut Store, runs: &[Run]| match fault {
            "rate" if used + samples_in(runs) > start.elapsed().as_millis() as u64 / 50 => 429,
            "size" if runs.len() > 40 => 413,
            "random" if random_u64() % 10 < 8 => 429,
            "some nodes" if has_bad(runs) && start.elapsed().as_secs() < 7200 => 500,
            _ => {
                used += samples_in(runs);
                store.append(runs)
            }
        };
        let mut world = World::new(2000, receive).await;
        for _ in 0..12 {
            assert_eq!((world.send(false).await.1, world.failed()), (2000, 0), "{fault}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_repeat_is_neither_sent_nor_a_reported_loss() {
    let receive = |store: &mut Store, runs: &[Run]| store.append(runs).max(if store.requests == 2 { 504 } else { 0 });
    let mut world = World::new(10, receive).await;
    assert_eq!((world.send(false).await.1, world.failed(), world.reports_loss()), (10, 10, false));
    // A former leader has sent these, but not the further series.
    (world.scrapes, world.series) = (2, 20);
    assert_eq!((world.send(true).await.1, world.failed(), world.reports_loss()), (20, 20, false));
}
