//! One life: takes steps, and while they wait, writes samples and causes mishaps.
//!
//! *Invariants:* a step's choices depend only on its number and on the model, so any steps can be left out. When a step
//! ends, all members are ready and no write is in flight. A fault is a panic.
//!
//! *Not here:* the steps (`operations`), the comparisons (`views`).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{Request, Response};
use futures::FutureExt;
use metrolith::env::{Rng, SeededRng};
use metrolith::testkit::programs;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::oneshot::error::TryRecvError;

use crate::machine::{Host, MINUTE, Reply, SECOND, START_MS, World};
use crate::model::{Key, Model};
use crate::nodes::{Node, draw_settings, http};
use crate::operations::{self, Notes};
use crate::receivers::{self, Receivers};
use crate::scheduler::Scheduler;
use crate::views::{Incident, Readers};
use crate::wire;

/// What takes longer is stuck.
const PATIENCE: i64 = 6 * MINUTE;
/// Timers fire up to so much late.
const LONGEST_TICK_MS: i64 = 50;

pub(crate) struct Dice(SeededRng);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SeededRng::new(seed))
    }

    pub(crate) fn below(&self, n: i64) -> i64 {
        self.0.below(n.unsigned_abs()).cast_signed()
    }

    pub(crate) fn percent(&self, chance: i64) -> bool {
        self.below(100) < chance
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> Option<T> {
        choices.get(self.0.below(choices.len() as u64) as usize).cloned()
    }

    pub(crate) fn among<T: Clone>(&self, choices: &[T]) -> T {
        self.pick(choices).unwrap()
    }
}

/// Something that happens in the middle of a step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Event {
    Write,
    NodeCrash,
    ClusterCrash,
    CommandCrash,
    BucketOutage,
}

/// A write that is repeated until it is acknowledged.
struct Flight {
    key: Key,
    value: i64,
    reply: Option<Reply>,
    retry_ms: i64,
}

pub(crate) struct Life {
    pub(crate) world: &'static World,
    pub(crate) scheduler: Scheduler,
    pub(crate) home: PathBuf,
    pub(crate) settings: Value,
    pub(crate) archive_interval_ms: i64,
    /// All that ever ran.
    pub(crate) nodes: Vec<Node>,
    pub(crate) members: Vec<usize>,
    pub(crate) copies: usize,
    pub(crate) bucket: String,
    pub(crate) receivers: Arc<Mutex<Receivers>>,
    /// The samples that the mirror has yet to get.
    pub(crate) unsent: BTreeSet<(Key, i64)>,
    pub(crate) incident: Incident,
    pub(crate) model: Model,
    pub(crate) notes: Notes,
    pub(crate) readers: Readers,
    /// The number of steps taken.
    pub(crate) age: usize,
    pub(crate) dice: Dice,
    pub(crate) tenant: &'static str,
    /// With the round in which they are due.
    pub(crate) events: Vec<(u64, Event)>,
    pub(crate) outage_end_ms: i64,
    flight: Option<Flight>,
    command: Option<&'static Host>,
}

impl Life {
    pub(crate) fn begin(world: &'static World, seed: u64, home: PathBuf) -> Self {
        let dice = Dice::new(seed);
        let (size, archive_interval_ms) = (dice.among(&[1, 1, 3]), dice.among(&[SECOND, 5 * SECOND, MINUTE]));
        let mut life = Self {
            world,
            scheduler: Scheduler::new(world),
            settings: draw_settings(&dice, &home, archive_interval_ms),
            home,
            archive_interval_ms,
            nodes: Vec::new(),
            members: Vec::new(),
            copies: 3,
            bucket: "s3://production".into(),
            receivers: Arc::default(),
            unsent: BTreeSet::new(),
            incident: Incident::default(),
            model: Model::default(),
            notes: Notes::default(),
            readers: Readers::default(),
            age: 0,
            dice,
            tenant: "a",
            events: Vec::new(),
            outage_end_ms: 0,
            flight: None,
            command: None,
        };
        println!("  {size} nodes with {}", life.settings);
        life.scheduler.start("receivers", receivers::serve(world, Arc::clone(&life.receivers)));
        life.found(size, "");
        // Retention waits for a day unless a compactor has recorded the time before the first sample.
        life.call("POST /api/v1/admin/compact", "");
        life.readers.node = life.add_node(json!({"bucket": life.bucket, "read_only": true}));
        life.start(&[life.readers.node]);
        life
    }

    /// Takes a step such as `delete:7`, or with a mishap `delete:7!`. Returns whether it applied.
    pub(crate) fn step(&mut self, step: &str) -> bool {
        use Event::{BucketOutage, ClusterCrash, CommandCrash, NodeCrash, Write};
        let (name, number) = step.trim_end_matches('!').split_once(':').expect("a step is NAME:NUMBER");
        self.dice = Dice::new(number.parse().unwrap());
        self.tenant = self.dice.among(&["a", "a", "a", "b"]);
        let events = [Write, Write, self.dice.among(&[NodeCrash, NodeCrash, ClusterCrash, CommandCrash, BucketOutage])];
        let round = || self.scheduler.rounds + self.dice.below(8 << self.dice.below(8)).unsigned_abs();
        self.events = events.map(|event| (round(), event)).into();
        self.events.retain(|(_, event)| *event == Write || step.ends_with('!'));
        println!("step {step} as {} at {} s", self.tenant, wire::seconds(self.now() - START_MS));
        if operations::named(name)(self).is_none() {
            println!("skipped {step}");
            self.events.clear();
            return false;
        }
        self.age += 1;
        self.calm_down();
        self.compare_views();
        true
    }

    /// Cancels the step's events, and waits until those under way are over.
    pub(crate) fn calm_down(&mut self) {
        self.events.clear();
        self.run_until("a write", |life| (life.flight.is_none() && life.now() >= life.outage_end_ms).then_some(()));
        self.await_ready(&self.members.clone());
    }

    /// Takes the step's events, each with the number of rounds until it is due.
    pub(crate) fn suspend_events(&mut self) -> Vec<(u64, Event)> {
        let now = self.scheduler.rounds;
        self.events.drain(..).map(|(round, event)| (round.saturating_sub(now), event)).collect()
    }

    pub(crate) fn resume_events(&mut self, events: Vec<(u64, Event)>) {
        self.events.extend(events.into_iter().map(|(rounds, event)| (self.scheduler.rounds + rounds, event)));
    }

    /// Whether a mishap is still to strike in this step.
    pub(crate) fn has_mishap(&self) -> bool {
        self.events.iter().any(|(_, event)| *event != Event::Write)
    }

    pub(crate) fn now(&self) -> i64 {
        self.world.now()
    }

    pub(crate) fn any_member(&self) -> usize {
        self.members[self.world.rng.below(self.members.len() as u64) as usize]
    }

    pub(crate) fn run_until<T>(&mut self, what: &str, mut outcome: impl FnMut(&Self) -> Option<T>) -> T {
        let started_ms = self.now();
        loop {
            if let Some(outcome) = outcome(self) {
                return outcome;
            }
            let waited_ms = self.now() - started_ms;
            assert!(waited_ms < PATIENCE, "no end of {what}");
            self.scheduler.round((5 + waited_ms).min(LONGEST_TICK_MS));
            if let Some(due) = self.events.iter().position(|(round, _)| *round < self.scheduler.rounds) {
                let (_, event) = self.events.remove(due);
                self.cause(event);
            }
            self.collect_acknowledgement();
            self.send_write();
            self.supervise();
        }
    }

    pub(crate) fn sleep(&mut self, ms: i64) {
        let end_ms = self.now() + ms;
        self.run_until("a pause", |life| (life.now() >= end_ms).then_some(()));
    }

    /// Repeats an attempt for at most `patience_ms`. Its last error is the fault.
    pub(crate) fn within<T>(&mut self, patience_ms: i64, mut attempt: impl FnMut(&mut Self) -> Result<T, String>) -> T {
        let started_ms = self.now();
        loop {
            match attempt(self) {
                Ok(outcome) => return outcome,
                Err(fault) => assert!(self.now() - started_ms < patience_ms, "{fault}"),
            }
            self.sleep(100 + (self.now() - started_ms) / 3);
        }
    }

    fn cause(&mut self, event: Event) {
        println!("  {event:?}");
        match event {
            Event::Write if self.flight.is_none() => {
                let value = self.model.new_value();
                let mut key = Key::sample(self.tenant, ('w', (value % 2) as u8), self.now());
                while self.model.state.0.contains_key(&key) {
                    key.at += 1;
                }
                self.model.attempt(key, Some(value));
                self.flight = Some(Flight { key, value, reply: None, retry_ms: 0 });
            }
            Event::Write => {}
            Event::NodeCrash | Event::ClusterCrash => {
                let mut victims =
                    if event == Event::NodeCrash { vec![self.any_member()] } else { self.members.clone() };
                victims.retain(|node| self.nodes[*node].host.is_some());
                self.kill(&victims);
                victims.into_iter().for_each(|node| self.launch(node));
            }
            Event::CommandCrash => self.command.into_iter().for_each(|command| self.scheduler.kill(command)),
            Event::BucketOutage => {
                let ms = 1 << self.world.rng.below(13);
                self.outage_end_ms = self.now() + ms;
                self.world.bucket(&self.bucket).go_away_for(ms);
            }
        }
    }

    fn send_write(&mut self) {
        let now = self.now();
        if let Some(flight) = self.flight.take_if(|flight| flight.reply.is_none() && now >= flight.retry_ms) {
            let request = wire::write(flight.key.tenant, &[(flight.key, flight.value)].into());
            let reply = Some(self.world.request(&http(self.any_member()), request));
            self.flight = Some(Flight { reply, retry_ms: now + SECOND / 2, ..flight });
        }
    }

    pub(crate) fn collect_acknowledgement(&mut self) {
        let Some(flight) = &mut self.flight else { return };
        match flight.reply.as_mut().map(Reply::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(Ok(response)) if !response.status().is_server_error() => {
                assert!(response.status() == 204, "a write in flight is refused: {response:?}");
                let (key, value) = (flight.key, flight.value);
                self.model.set(key, Some(value));
                self.unsent.extend((key.tenant == "a").then_some((key, value)));
                self.flight = None;
            }
            Some(_) => {
                flight.reply = None;
                self.model.untidy.insert(flight.key.tenant);
            }
        }
    }

    /// A node may exit only because it cannot start without the bucket.
    fn supervise(&mut self) {
        for node in 0..self.nodes.len() {
            let Some(exit) = self.nodes[node].host.and_then(|host| host.exit.lock().clone()) else { continue };
            assert!(self.now() < self.outage_end_ms + SECOND, "a node exits: n{node} with {exit:?}");
            if self.now() >= self.outage_end_ms {
                self.launch(node);
            }
        }
    }

    /// Sends a request until the node is available.
    pub(crate) fn ask(&mut self, node: usize, request: &Request<Bytes>) -> Response<Bytes> {
        let path = request.uri().path();
        self.within(PATIENCE, |life| {
            let mut reply = life.world.request(&http(node), request.clone());
            match life.run_until(path, |_| (&mut reply).now_or_never()) {
                Ok(response) if response.status() != 503 => Ok(response),
                failure => Err(format!("{path} stays unavailable: n{node} answers {failure:?}")),
            }
        })
    }

    /// Like [`Self::ask`], for a request that must succeed.
    pub(crate) fn call_on(&mut self, node: usize, request: &Request<Bytes>) -> Bytes {
        let (response, uri) = (self.ask(node, request), request.uri());
        assert!(
            response.status().is_success(),
            "{} fails: n{node} answers {uri} with {} {:?}",
            uri.path(),
            response.status(),
            response.body()
        );
        response.into_body()
    }

    /// Calls any member, as the step's tenant.
    pub(crate) fn call(&mut self, line: &str, body: impl Into<Bytes>) -> Bytes {
        self.call_on(self.any_member(), &wire::request(line, self.tenant, body))
    }

    /// Runs `metrolith` once, and returns what it prints or its error. `$URL` stands for any member.
    pub(crate) fn try_command(&mut self, line: &str) -> Result<String, String> {
        let line = format!("metrolith {}", line.replace("$URL", &http(self.any_member())));
        let words = Vec::from_iter(line.split_whitespace().map(str::to_owned));
        let program = async move {
            let code = tokio::task::spawn_blocking(move || programs::command(&words)).await.unwrap()?;
            (code == ExitCode::SUCCESS).then_some(()).ok_or(format!("{code:?}"))
        };
        let host = *self.command.insert(self.scheduler.start("command", Box::pin(program)));
        let exit = self.run_until(&format!("a command: {line}"), |_| host.exit.lock().clone());
        println!("  {line}: {exit:?}");
        exit.map(|()| std::mem::take(&mut *host.output.lock()))
    }

    /// Runs a command until it succeeds, as the manual allows after an interruption.
    pub(crate) fn command(&mut self, line: &str) -> String {
        let name = line.split(" --").next().unwrap();
        self.within(MINUTE, |life| life.try_command(line).map_err(|e| format!("`{name}` fails: {e}")))
    }
}
