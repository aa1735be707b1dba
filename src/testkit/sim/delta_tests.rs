//! Tests that the totals of delta points stay exact through failures, flushes and reshards.
//!
//! *Invariants:* time is paused, and the only faults are those that a test injects. Point `n` has the value 4ⁿ in every
//! series, so a total shows how often each point was counted.
//!
//! *Not here:* the arithmetic (`head::totals`), OTLP itself (`tests/api_http`).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::node::SimProcess;
use super::workload::{select_series, tenant};
use super::world::{NODES, World, has_compared_clocks, initial_groups};
use super::{Options, Planted};
use metrolith_catalog::meta::placement::place_epoch;
use metrolith_catalog::meta::{Command, MetaReply, shard_group};
use metrolith_config::Config;
use metrolith_env::{Rng, rng};
use metrolith_ingest::delete::DeleteRequest;
use metrolith_ingest::outcome::{Reason, WriteOutcome};
use metrolith_ingest::{IngestError, Origin};
use metrolith_model::delta::DeltaInterval;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{BatchBuilder, Epoch, Labels, Matcher, SampleRow, ShardId, TimeRange};
use metrolith_raft::{GroupId, ReplicaId};

/// Enough series to reach every shard.
const SERIES: u64 = 12;
const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    world: Arc<World>,
    /// Point 0 starts here, and each point lasts a second.
    start_ms: i64,
    metric: &'static str,
}

impl Cluster {
    /// Unless nodes compare their clocks, hours pass in seconds.
    async fn start(compares_clocks: bool, planted: Option<Planted>, series_limit: u64) -> Self {
        let seed = (0..100).find(|seed| has_compared_clocks(*seed) == compares_clocks).unwrap();
        rng::seed_thread(seed);
        let mut config = Config::default();
        (config.write.timeout, config.flush.check_interval, config.query.threads) = (SECOND, SECOND / 2, 1);
        config.limits.max_global_series_per_user = series_limit;
        let mut world = World::new(Options { seed, seconds: 0, planted, print: false });
        let settings = Arc::get_mut(&mut world).unwrap();
        (settings.config, settings.has_expiring_client) = (config.into(), false);
        world.heal();
        world.start_cluster().await;
        wait_until(&|| initial_groups().all(|group| world.leader(group).is_some())).await;
        sleep(SECOND).await;
        Self { start_ms: world.now_ms() - 60_000, world, metric: "requests" }
    }

    /// The same cluster, once it has counted point 0 of another metric. Starting a cluster for each case is too slow.
    async fn case(&self, metric: &'static str) -> Self {
        let case = Self { world: Arc::clone(&self.world), start_ms: self.start_ms, metric };
        case.count(NODES, 0).await;
        case
    }

    fn node(&self, id: u64) -> SimProcess {
        self.world.process(id).unwrap()
    }

    /// The leader of the first shard, and another node.
    fn leader_and_other(&self) -> (u64, u64) {
        let (leader, _) = self.world.leader(first_shard(1)).unwrap();
        (leader, leader % NODES + 1)
    }

    /// Sends point `n` of some series, and with it a plain sample if asked.
    async fn send(&self, node: u64, n: i64, series: u64, with_sample: bool) -> Result<WriteOutcome, IngestError> {
        let nanos = |n: i64| (self.start_ms + n * 1000) as u64 * 1_000_000 + 7;
        let ((t, start), mut rows) =
            (DeltaInterval::new(nanos(n), nanos(n + 1)).to_row(), BatchBuilder::new(&tenant()));
        for i in 0..series {
            let labels = Labels::from_pairs([("__name__", self.metric), ("i", i.to_string().as_str())]);
            rows.float(SampleRow { t, v: 4f64.powi(n as i32), start }).end_series(labels.canonical());
        }
        if with_sample {
            let labels = Labels::from_pairs([("__name__", "target_info")]);
            rows.float(SampleRow { t, v: 1.0, start: 0 }).end_series(labels.canonical());
        }
        let ((mut batch, bounds), ingest, tenant) = (rows.finish(), self.node(node).ingest, tenant());
        Box::pin(ingest.store_from(Origin::Otlp, &tenant, (&mut batch, bounds))).await
    }

    /// Sends point `n` until it is acknowledged.
    async fn count(&self, node: u64, n: i64) {
        for _ in 0..30 {
            match self.send(node, n, SERIES, true).await {
                Ok(outcome) => return assert_eq!(outcome.samples, SERIES + 1, "{outcome:?}"),
                Err(e) => assert_eq!(e.kind(), Kind::Unavailable, "{e}"),
            }
            sleep(SECOND / 5).await;
        }
        panic!("node {node} does not accept point {n}");
    }

    async fn assert_unavailable(&self, node: u64, n: i64) -> String {
        let error = self.send(node, n, SERIES, false).await.unwrap_err();
        assert_eq!(error.kind(), Kind::Unavailable, "{error}");
        error.to_string()
    }

    async fn values(&self, node: u64, metric: &str) -> Vec<Vec<f64>> {
        let (node, matcher) = (self.node(node), Matcher::equal("__name__", metric));
        let found = Box::pin(select_series(&node, tenant(), matcher, TimeRange::all())).await.unwrap();
        found.iter().map(|(_, samples)| samples.iter().map(|(_, v)| *v).collect()).collect()
    }

    /// Repeats points 0 and 1, sends point 2, and checks every sample of every series.
    async fn assert_exact(&self, node: u64) {
        for n in 0..3 {
            self.count(node, n).await;
        }
        assert_eq!(self.values(node, self.metric).await, [[0.0, 1.0, 5.0, 21.0]; SERIES as usize], "{}", self.metric);
        assert_eq!(self.values(node, "target_info").await, [[1.0; 3]]);
        assert_eq!(self.world.outcome().violations, []);
    }

    fn cut_off(&self, node: u64) {
        self.world.network.cut((1..=NODES).flat_map(|other| [(node, other), (other, node)]));
    }

    async fn flush(&self) {
        for node in 1..=NODES {
            Box::pin(self.node(node).ingest.flush_now()).await.unwrap();
        }
        let series = |group| self.world.leader(group).unwrap().1.state.read().head.stats().series;
        assert_eq!(initial_groups().map(series).sum::<usize>(), 0, "all series are retired");
    }

    async fn propose(&self, command: Command) {
        let reply = Box::pin(self.node(1).meta.propose(command)).await.unwrap();
        assert!(!matches!(reply, MetaReply::Refused(_)), "{reply:?}");
    }

    async fn reshard(&self, epoch: u64, shards: u32) {
        let (state, epoch) = (self.world.meta_state(), Epoch(epoch));
        let shards = place_epoch(&state, epoch, shards, &|_| true, &mut || ReplicaId(self.world.rng.next_u64()));
        self.propose(Command::Reshard { epoch, shards, spread: None }).await;
    }

    fn is_handing_over(&self, group: GroupId) -> bool {
        self.world.leader(group).is_some_and(|(_, shard)| shard.state.read().is_handing_over())
    }
}

fn first_shard(epoch: u64) -> GroupId {
    shard_group(Epoch(epoch), ShardId(0))
}

async fn wait_until(is_reached: &dyn Fn() -> bool) {
    for _ in 0..30_000 {
        if is_reached() {
            return;
        }
        sleep(Duration::from_millis(2)).await;
    }
    panic!("not reached within a minute");
}

pub async fn totals_stay_exact_through_each_kind_of_failure() {
    let cluster = Cluster::start(true, None, 0).await;
    Box::pin(a_minority_refuses_and_a_shard_that_took_its_part_sees_a_repeat(cluster.case("minority").await)).await;
    Box::pin(no_node_accepts_a_point_without_a_majority(cluster.case("no_majority").await)).await;
    Box::pin(a_paused_node_resumes_with_a_point_that_was_counted_meanwhile(cluster.case("pause").await)).await;
    Box::pin(all_nodes_restart_from_snapshot_and_log(cluster.case("restart").await)).await;
    Box::pin(a_leader_dies_before_its_answer_arrives(cluster.case("death").await)).await;
}

async fn a_leader_dies_before_its_answer_arrives(cluster: Cluster) {
    let (leader, other) = cluster.leader_and_other();
    let state = Arc::clone(&cluster.world.shard(leader, first_shard(1)).unwrap().state);
    let samples = || state.read().head.stats().samples;
    let before = samples();
    let kill = async {
        wait_until(&|| samples() > before).await;
        cluster.cut_off(leader);
        cluster.world.crash(leader, true, 600 * SECOND, "test");
    };
    tokio::join!(cluster.count(other, 1), kill);
    cluster.assert_exact(other).await;
}

async fn a_minority_refuses_and_a_shard_that_took_its_part_sees_a_repeat(cluster: Cluster) {
    cluster.world.network.isolate(Some(first_shard(1)));
    cluster.assert_unavailable(NODES, 1).await;
    cluster.world.network.isolate(None);
    cluster.count(1, 1).await;
    let (leader, other) = cluster.leader_and_other();
    cluster.cut_off(leader);
    cluster.assert_unavailable(leader, 2).await;
    cluster.count(other, 2).await;
    cluster.world.network.heal();
    cluster.assert_exact(leader).await;
}

async fn no_node_accepts_a_point_without_a_majority(cluster: Cluster) {
    (1..=NODES).for_each(|node| cluster.cut_off(node));
    futures::future::join_all((1..=NODES).map(|node| cluster.assert_unavailable(node, 1))).await;
    cluster.world.network.heal();
    cluster.assert_exact(1).await;
}

async fn a_paused_node_resumes_with_a_point_that_was_counted_meanwhile(cluster: Cluster) {
    let (leader, other) = cluster.leader_and_other();
    cluster.world.healed.store(false, Ordering::Relaxed);
    cluster.world.pause(leader, 3 * SECOND);
    cluster.world.healed.store(true, Ordering::Relaxed);
    let meanwhile = async {
        cluster.count(other, 1).await;
        cluster.count(other, 2).await;
    };
    _ = tokio::join!(cluster.send(leader, 1, SERIES, false), meanwhile);
    cluster.assert_exact(leader).await;
}

async fn all_nodes_restart_from_snapshot_and_log(cluster: Cluster) {
    for shard in (1..=NODES).flat_map(|node| cluster.node(node).shards.all().to_vec()) {
        shard.group.snapshot_now().await.unwrap();
    }
    cluster.count(1, 1).await;
    (1..=NODES).for_each(|node| cluster.world.crash(node, true, SECOND / 10, "test"));
    wait_until(&|| (1..=NODES).all(|node| cluster.world.process(node).is_some())).await;
    cluster.assert_exact(2).await;
}

pub async fn a_total_outlives_a_flush_but_not_a_delete_of_its_last_sample() {
    let cluster = Cluster::start(true, None, SERIES + 1).await.case("requests").await;
    futures::future::join_all((1..=NODES).map(|node| cluster.count(node, 1))).await;
    cluster.flush().await;
    cluster.assert_exact(1).await;
    let over_limit = cluster.send(2, 2, SERIES + 1, false).await.unwrap();
    assert_eq!((over_limit.samples, over_limit.rejected.count(Reason::MaxSeriesPerUser)), (SERIES, 1));
    cluster.flush().await;
    for (selector, end) in [("{i='0'}", i64::MAX), ("{i='1'}", cluster.start_ms + 2000)] {
        let request = DeleteRequest { selectors: vec![selector.to_owned()], range: TimeRange::new(0, end) };
        Box::pin(cluster.node(1).compactor.deleter.delete(&tenant(), &request)).await.unwrap();
    }
    cluster.count(3, 3).await;
    let mut values = cluster.values(1, "requests").await;
    values.retain(|values| *values != [0.0, 1.0, 5.0, 21.0, 85.0]);
    values.sort_by_key(|values| values[0] as u64);
    assert_eq!(values, [[0.0, 64.0], [21.0, 85.0]]);
}

pub async fn a_retry_across_reshards_counts_once() {
    let cluster = Cluster::start(true, None, 0).await;
    cluster.world.bucket.failures_per_mille.store(1000, Ordering::Relaxed);
    Box::pin(deltas_do_not_follow_samples_past_a_shard_that_still_has_their_totals(cluster.case("held").await)).await;
    cluster.world.bucket.heal();
    Box::pin(a_new_leader_ends_a_handover_two_epochs_later(cluster.case("moved").await)).await;
}

async fn deltas_do_not_follow_samples_past_a_shard_that_still_has_their_totals(cluster: Cluster) {
    cluster.world.network.isolate(Some(first_shard(2)));
    cluster.reshard(2, 1).await;
    wait_until(&|| initial_groups().all(|group| cluster.is_handing_over(group))).await;
    // The sample teaches the node that a shard is sealed.
    cluster.send(NODES, 0, 0, true).await.unwrap_err();
    cluster.assert_unavailable(NODES, 1).await;
    cluster.world.network.isolate(None);
    cluster.assert_exact(NODES).await;
}

async fn a_new_leader_ends_a_handover_two_epochs_later(cluster: Cluster) {
    cluster.reshard(3, 1).await;
    wait_until(&|| cluster.is_handing_over(first_shard(2))).await;
    let (leader, _) = cluster.world.leader(first_shard(2)).unwrap();
    let other = leader % NODES + 1;
    // The shard is sealed, but can no longer commit the end of its handover.
    cluster.world.network.isolate(Some(first_shard(2)));
    cluster.reshard(4, 2).await;
    cluster.assert_unavailable(leader, 1).await;
    cluster.world.crash(leader, true, 600 * SECOND, "test");
    cluster.world.network.isolate(None);
    cluster.count(other, 1).await;
    wait_until(&|| cluster.world.meta_state().epochs.len() == 1).await;
    cluster.assert_exact(other).await;
}

/// Sends the same events as deltas and as cumulative points, in random order and with retries, amid faults.
pub async fn deltas_add_up_to_what_cumulative_points_say() {
    const POINTS: u64 = 26;
    let mut cluster = Cluster::start(true, None, 0).await;
    let below = {
        let world = Arc::clone(&cluster.world);
        move |n: u64| world.rng.below(n)
    };
    for (epoch, metric) in (2..).zip(["first", "second"]) {
        cluster.metric = metric;
        let mut order =
            Vec::from_iter((0..POINTS).chain((0..10).map(|_| below(POINTS))).map(|n| (below(1000), n as i64)));
        order.sort_unstable();
        let [kill, reshard] = [(); 2].map(|()| below(POINTS));
        for (turn, (_, n)) in (0..).zip(order) {
            if turn == reshard {
                cluster.reshard(epoch, 1 + below(3) as u32).await;
            }
            let fault = async {
                if turn == kill {
                    sleep(Duration::from_millis(below(10))).await;
                    cluster.world.crash(2 + below(NODES - 1), true, SECOND, "test");
                }
            };
            tokio::join!(cluster.count(1, n), fault);
            let (mut rows, total) = (BatchBuilder::new(&tenant()), (0..=n as i32).map(|n| 4f64.powi(n)).sum());
            rows.float(SampleRow { t: cluster.start_ms + (n + 1) * 1000, v: total, start: cluster.start_ms })
                .end_series(Labels::from_pairs([("__name__", "cumulative")]).canonical());
            let (ingest, tenant) = (cluster.node(1).ingest, tenant());
            while let Err(e) = Box::pin(ingest.store_from(Origin::Otlp, &tenant, (&mut rows.batch, rows.bounds))).await
            {
                assert_eq!(e.kind(), Kind::Unavailable, "{e}");
            }
        }
        wait_until(&|| (1..=NODES).all(|node| cluster.world.process(node).is_some())).await;
        let totals = async |metric| {
            Vec::from_iter(cluster.values(1, metric).await.iter().map(|values| values[values.len() - 1]))
        };
        assert_eq!(totals(metric).await, totals("cumulative").await.repeat(SERIES as usize));
    }
}

pub async fn an_idle_total_expires_after_its_retries_are_refused() {
    let mut cluster = Cluster::start(false, None, 0).await;
    cluster.count(1, 0).await;
    wait_until(&|| (1..=NODES).all(|node| !cluster.node(node).shards.have_totals())).await;
    assert!(cluster.world.now_ms() > cluster.start_ms + 7_200_000);
    assert_eq!(cluster.send(2, 0, SERIES, false).await.unwrap().rejected.count(Reason::SampleTooOld), SERIES);
    cluster.start_ms = cluster.world.now_ms();
    cluster.count(2, 1).await;
    assert_eq!(cluster.values(1, "requests").await, [[0.0, 1.0, 0.0, 4.0]; SERIES as usize]);
}
