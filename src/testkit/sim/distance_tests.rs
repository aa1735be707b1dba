//! Tests that a slow network or disk makes a cluster with default settings slower, and nothing else.
//!
//! Each test prints its events, its requests and the nodes' logs with their simulated times. `RUST_LOG` selects the logs,
//! and `metrolith::testkit=trace` adds every message. `METROLITH_SEED` and `METROLITH_SIM_CONDITIONS` vary a test.
//!
//! *Invariants:* time is paused, and the only faults are those that a test injects. Only after a fault do clients retry.
//!
//! *Not here:* random faults under such conditions (`faults`), the queues of real connections (`peers`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use super::Options;
use super::clock::SimClock;
use super::conditions::{Conditions, FAR_NODE};
use super::history::value;
use super::invariants::reads_see_acks;
use super::node::SimNode;
use super::rules::{self, ALERTMANAGERS};
use super::workload::{labels_of, tenant};
use super::world::{DISK_LATENCY_US, World};
use metrolith_config::Config;
use metrolith_env::{Rng, rng};
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::Rejections;
use metrolith_model::{Batch, Labels, SampleRow, TimeRange};
use metrolith_raft::{Group, GroupId};

const SECOND: Duration = Duration::from_secs(1);
/// The series that are written through each node: enough to reach every shard.
const SERIES: u64 = 12;
/// Enough to give each node one.
const RULE_GROUPS: usize = 6;
const ZONES: u64 = 3;
/// How soon after a kill writes must succeed again on a slow network or disk.
const SLOW_FAILOVER: Duration = Duration::from_secs(15);

struct Cluster {
    world: Arc<World>,
    _logs: DefaultGuard,
}

impl Cluster {
    /// Returns once the leaders have settled.
    async fn start(nodes: u64, shards: u32, conditions: Conditions) -> Self {
        let seed = std::env::var("METROLITH_SEED").map_or(1, |seed| seed.parse().unwrap());
        rng::seed_thread(seed);
        let mut world = World::new(Options { seed, seconds: 0, planted: None, print: true });
        let (settings, mut config) = (Arc::get_mut(&mut world).unwrap(), Config::default());
        (config.query.threads, config.alerting) = (1, rules::alerting());
        (settings.config, settings.has_expiring_client) = (config.into(), false);
        (settings.compares_clocks, settings.clock) = (true, SimClock::new(true));
        (settings.shards, settings.zones) = (shards, ZONES);
        settings.nodes = (1..=nodes).map(|id| (id, SimNode::new(id, DISK_LATENCY_US, SimClock::new(true)))).collect();

        let targets: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or("metrolith=info").parse().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_test_writer();
        let logs = tracing_subscriber::registry().with(lines.with_timer(world.trace.log_time())).with(targets);
        let cluster = Self { world, _logs: tracing::subscriber::set_default(logs) };
        cluster.world.heal();
        cluster.world.set_conditions(conditions.overridden().unwrap());
        let started = timeout(180 * SECOND, async {
            cluster.world.start_cluster().await;
            cluster.settle().await;
        });
        assert!(Box::pin(started).await.is_ok(), "the leaders do not settle:\n{}", cluster.describe());
        cluster
    }

    /// Waits until all groups have leaders, and keep them for longer than the pause between two transfers.
    async fn settle(&self) {
        let (mut elections, mut since) = (0, Instant::now());
        while since.elapsed() < 8 * SECOND {
            sleep(SECOND).await;
            let is_led = self.world.meta_state().groups.keys().all(|group| self.leader(*group).is_some());
            if !is_led || self.elections() != elections {
                (elections, since) = (self.elections(), Instant::now());
            }
        }
    }

    fn elections(&self) -> usize {
        self.world.leaders.lock().elections()
    }

    fn running(&self) -> Vec<u64> {
        self.world.nodes.keys().copied().filter(|node| self.world.process(*node).is_some()).collect()
    }

    fn replica(&self, node: u64, group: GroupId) -> Option<Group> {
        self.world.process(node)?.host.group(group)
    }

    fn leader(&self, group: GroupId) -> Option<u64> {
        self.running().into_iter().find(|node| self.replica(*node, group).is_some_and(|replica| replica.is_leader()))
    }

    fn describe(&self) -> String {
        let mut lines = Vec::new();
        for node in self.running() {
            let host = self.world.process(node).unwrap().host;
            lines.push(format!("node {node}: {:?}", host.timing()));
            for replica in host.groups() {
                let (group, leader) = (replica.id(), replica.leader().map(|(_, node)| node.0));
                let (durable, applied) = (replica.durable_index(), replica.applied_index());
                lines.push(format!(
                    "node {node}, group {group}: leader {leader:?}, durable {durable}, applied {applied}"
                ));
            }
        }
        lines.join("\n")
    }

    /// A test goes on after a miss, so that one run shows all of them.
    fn require(&self, holds: bool, details: String) {
        if holds {
            self.world.trace.event(|| details)
        } else {
            self.world.record_violation("slowness_is_harmless", details)
        }
    }

    /// Returns whether the request succeeded.
    async fn request(&self, node: u64, kind: &str, request: impl Future<Output = Result<(), String>>) -> bool {
        let start = Instant::now();
        let result = timeout(30 * SECOND, Box::pin(request)).await.unwrap_or_else(|e| Err(e.to_string()));
        self.world.trace.event(|| format!("node {node}: a {kind} took {:?}: {result:?}", start.elapsed()));
        result.is_ok()
    }

    async fn store(&self, node: u64, series: &[(Labels, SampleRow)]) -> Result<(), String> {
        let (process, mut batch) = (self.world.process(node).ok_or("node is down")?, Batch::default());
        series.iter().for_each(|(labels, sample)| push(&mut batch, &tenant(), labels, *sample));
        let outcome = Box::pin(process.ingest.store(&tenant(), &mut batch, Rejections::default())).await;
        self.world.process(node).ok_or("node crashed")?;
        match outcome.map_err(|e| e.to_string())? {
            outcome if outcome.samples == series.len() as u64 => Ok(()),
            outcome => Err(format!("rejected: {:?}", outcome.rejected.first())),
        }
    }

    async fn write(&self, node: u64) -> bool {
        let (world, clients) = (&self.world, (node - 1) * SERIES..node * SERIES);
        let series = Vec::from_iter(clients.clone().map(|client| {
            let t = world.history.lock().next(client, world.now_ms());
            (labels_of(client), SampleRow { t, v: value(client, t), start: 0 })
        }));
        let is_acked = self.request(node, "write", self.store(node, &series)).await;
        if is_acked {
            clients.zip(series).for_each(|(client, (_, sample))| world.history.lock().acked(client, sample.t));
        }
        is_acked
    }

    async fn read(&self, node: u64, client: u64) -> bool {
        self.request(node, "read", Box::pin(reads_see_acks::check(&self.world, node, client, TimeRange::all()))).await
    }

    /// Sends each node a write and a read every second. None may fail, and no leader may change.
    async fn serve(&self, seconds: u32) {
        let (elections, world) = (self.elections(), &self.world);
        let turns = (0..seconds).flat_map(|second| self.running().into_iter().map(move |node| (second, node)));
        let results = join_all(turns.map(|(second, node)| async move {
            sleep(second * SECOND + world.random_duration(SECOND)).await;
            let client = world.rng.below(SERIES * world.nodes.len() as u64);
            [self.write(node).await, self.read(node, client).await]
        }));
        let failed = results.await.into_iter().flatten().filter(|is_served| !is_served).count();
        let elections = self.elections() - elections;
        self.require(
            failed + elections == 0,
            format!("{failed} failed requests and {elections} elections without a fault"),
        );
    }

    /// Serves clients, while alerts on their samples become true and must arrive within two intervals and
    /// `extra_seconds`. No group may fall a whole interval behind.
    async fn serve_and_page(&self, extra_seconds: u32) {
        // The value of a sample grows with its time.
        let threshold = value(0, self.world.now_ms() + 10_000);
        let groups = Vec::from_iter((0..RULE_GROUPS).map(|n| {
            let rules = format!("{{record: r{n}, expr: min(sim)}}, {{alert: A{n}, expr: r{n} > {threshold}}}");
            format!("{{name: g{n}, interval: 15s, rules: [{rules}]}}")
        }));
        let file = format!("groups: [{}]", groups.join(", "));
        self.serve(1).await;
        tokio::join!(rules::propose_rules(Arc::clone(&self.world), tenant(), &file), self.serve(40 + extra_seconds));
        let firing = self.world.alertmanagers.firing(&self.world);
        self.require(firing.len() == RULE_GROUPS * ALERTMANAGERS.len(), format!("paged: {firing:?}"));
        let ruler = self.world.process(1).unwrap().rules.unwrap();
        for (key, group) in &ruler.client.state.read().groups {
            let errors = Vec::from_iter(group.rules.iter().flat_map(|rule| &rule.error));
            let age_ms = group.position.map(|at| self.world.now_ms() - at.slot);
            let details =
                format!("{}: {} slots missed, the last is {age_ms:?} ms old, {errors:?}", key.name, group.missed);
            self.require(group.missed == 0 && errors.is_empty() && age_ms.is_some_and(|ms| ms < 30_000), details);
        }
    }

    fn kill(&self, node: u64) {
        self.world.crash(node, true, 86_400 * SECOND, "test");
    }

    /// Checks that each running node acknowledges a write within `limit`.
    async fn resume_within(&self, limit: Duration) {
        let start = Instant::now();
        join_all(self.running().into_iter().map(|node| async move {
            while !self.write(node).await && start.elapsed() < 60 * SECOND {
                sleep(SECOND / 10).await;
            }
        }))
        .await;
        self.require(
            start.elapsed() <= limit,
            format!("writes stopped for {:?}, of {limit:?} allowed", start.elapsed()),
        );
    }

    /// Reads every acknowledged sample, and fails the test if anything was missed.
    async fn finish(&self) {
        let clients = (0..SERIES * self.world.nodes.len() as u64).zip(self.running().into_iter().cycle());
        let reads = join_all(clients.map(|(client, node)| self.read(node, client))).await;
        let outcome = self.world.outcome();
        assert!(outcome.violations.is_empty(), "{:#?}\n{}", outcome.violations, self.describe());
        assert!(outcome.acked > 0 && !reads.contains(&false), "the last reads failed:\n{}", self.describe());
    }
}

async fn is_only_slower(conditions: Conditions) {
    let cluster = Cluster::start(3, 3, conditions).await;
    // Six commits lead to the first page: rules, pulse, sample, decision, result and decision. Each takes up to three syncs.
    cluster.serve_and_page((6 * 3 * conditions.fsync_ms / 1000) as u32).await;
    // The far node stays, so that every majority needs it.
    let mut leaders = cluster.world.groups().into_iter().filter_map(|group| cluster.leader(group));
    cluster.kill(leaders.find(|node| *node != FAR_NODE).unwrap_or(FAR_NODE));
    cluster.resume_within(SLOW_FAILOVER).await;
    cluster.finish().await;
}

pub async fn round_trips_of_400_ms_fail_nothing() {
    Box::pin(is_only_slower(Conditions { round_trip_ms: 400, ..Conditions::FAST })).await;
}

pub async fn one_far_node_fails_nothing() {
    Box::pin(is_only_slower(Conditions { far_ms: 400, ..Conditions::FAST })).await;
}

pub async fn fsyncs_of_a_second_fail_nothing() {
    Box::pin(is_only_slower(Conditions { fsync_ms: 1000, ..Conditions::FAST })).await;
}

/// A simulated node has no socket to close, so this is the failover from a node that falls silent.
pub async fn on_a_fast_network_writes_resume_within_a_second() {
    let cluster = Cluster::start(3, 3, Conditions::FAST).await;
    cluster.serve(2).await;
    cluster.kill(cluster.leader(cluster.world.groups()[0]).unwrap());
    cluster.resume_within(SECOND).await;
    cluster.finish().await;
}

pub async fn three_regions_lose_one_and_keep_every_acknowledged_sample() {
    let cluster = &Cluster::start(2 * ZONES, 3, Conditions { round_trip_ms: 150, ..Conditions::FAST }).await;
    cluster.serve(3).await;
    let (world, nodes) = (&cluster.world, cluster.running());
    let region = cluster.leader(world.groups()[0]).unwrap() % ZONES;
    let lost = Vec::from_iter(nodes.iter().copied().filter(|node| node % ZONES == region));
    // The region vanishes at the moment of an acknowledgement, while other writes are under way.
    let loss = async {
        assert!(cluster.write(lost[0]).await);
        for node in lost.iter().copied() {
            world.network.cut(nodes.iter().flat_map(|other| [(node, *other), (*other, node)]));
            cluster.kill(node);
        }
        cluster.resume_within(SLOW_FAILOVER).await;
    };
    let writes = nodes.iter().copied().map(|node| async move {
        sleep(world.random_duration(SECOND / 3)).await;
        cluster.write(node).await
    });
    tokio::join!(loss, join_all(writes));
    cluster.finish().await;
}

pub async fn catching_up_over_20_megabits_sends_little_twice() {
    let cluster = Cluster::start(3, 12, Conditions::FAST).await;
    let (world, mut backlog) = (&cluster.world, 0);
    cluster.kill(FAR_NODE);
    cluster.resume_within(SLOW_FAILOVER).await;
    // Long labels make 24 MB of log at little cost. That is ten seconds of the link, and two requests for each shard.
    let (padding, sample) = ("x".repeat(8000), SampleRow { t: world.now_ms(), v: 1.0, start: 0 });
    for request in 0..15 {
        let labels = |n: u32| Labels::from_pairs([("__name__", "long"), ("n", &*format!("{request}-{n}{padding}"))]);
        let series = Vec::from_iter((0..200).map(|n| (labels(n), sample)));
        cluster.store(1, &series).await.unwrap();
        backlog += (series.len() * padding.len()) as u64;
    }
    world.set_conditions(Conditions { megabits: 20, ..Conditions::FAST }.overridden().unwrap());
    let applied = |node: u64, group: GroupId| cluster.replica(node, group).map(|replica| replica.applied_index());
    let goals =
        Vec::from_iter(world.groups().into_iter().map(|group| (group, applied(1, group).max(applied(2, group)))));
    let (before, start) = (world.network.received_bytes(FAR_NODE), Instant::now());
    Box::pin(world.start(FAR_NODE)).await;
    while goals.iter().any(|(group, goal)| applied(FAR_NODE, *group) < *goal) && start.elapsed() < 30 * SECOND {
        let (is_acked, ()) = tokio::join!(cluster.write(1), sleep(SECOND));
        cluster.require(is_acked, format!("a write beside the transfer is acknowledged: {is_acked}"));
    }
    let (sent, time) = (world.network.received_bytes(FAR_NODE) - before, start.elapsed());
    let is_cheap = (backlog..=backlog * 3 / 2).contains(&sent) && time < 30 * SECOND;
    cluster.require(is_cheap, format!("{sent} bytes were sent in {time:?} for a backlog of {backlog}"));
    cluster.finish().await;
}
