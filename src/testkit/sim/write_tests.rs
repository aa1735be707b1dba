//! Tests of remote write that need minutes to pass, or an exact order of events.
//!
//! *Invariants:* time is paused, and the only faults are those that a test injects.
//!
//! *Not here:* random faults (`faults`), status codes (`tests/api_http`).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures::future::join_all;
use prometheus_client::registry::Registry;
use prost::Message;
use tokio::time::sleep;

use super::Options;
use super::node::SimProcess;
use super::workload::{select_series, tenant};
use super::world::{NODES, World, has_compared_clocks};
use metrolith_alerting::ha_tracker::ReplicaElections;
use metrolith_alerting::metrics::Metrics;
use metrolith_config::Config;
use metrolith_env::rng;
use metrolith_formats::proto::prometheus::{Label, Sample, TimeSeries, WriteRequest};
use metrolith_ingest::decode::WriteProtocol;
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::{Reason, Rejections};
use metrolith_ingest::{IngestError, Origin};
use metrolith_model::time::DAY_MS;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Batch, BatchBuilder, Labels, Matcher, SampleRow, TENANT_LABEL, TenantId, TimeRange};
use metrolith_storage::head::Head;

fn sample_of_up(t: i64, v: f64) -> Batch {
    let mut batch = Batch::default();
    push(&mut batch, &tenant(), &Labels::from_pairs([("__name__", "up")]), SampleRow { t, v, start: 0 });
    batch
}

/// A cluster without faults. Its tenant sends from HA pairs, and may have two series.
struct Cluster {
    world: Arc<World>,
    node: SimProcess,
}

impl Cluster {
    async fn start() -> Self {
        Self::start_with(Config::default()).await
    }

    async fn start_with(mut config: Config) -> Self {
        let seed = (0..100).find(|seed| has_compared_clocks(*seed)).unwrap();
        rng::seed_thread(seed);
        (config.limits.accept_ha_samples, config.limits.max_global_series_per_user) = (true, 2);
        config.query.threads = 1;
        let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
        let settings = Arc::get_mut(&mut world).unwrap();
        (settings.config, settings.has_expiring_client) = (config.into(), false);
        world.heal();
        world.start_cluster().await;
        sleep(Duration::from_secs(10)).await;
        for node in (1..=NODES).filter_map(|id| world.process(id)) {
            let client = node.rules.as_ref().unwrap().client.clone();
            let elections = ReplicaElections::new(client.clone(), Metrics::register(&mut Registry::default()));
            assert!(node.ingest.elections.set(Arc::new(elections)).is_ok());
            node.ingest.history.retries.share_through(Arc::new(client));
        }
        Self { node: world.process(NODES).unwrap(), world }
    }

    /// The same cluster, reached through another node.
    fn through(&self, node: u64) -> Self {
        Self { world: Arc::clone(&self.world), node: self.world.process(node).unwrap() }
    }

    /// Returns the numbers of written and rejected samples.
    async fn write(&self, labels: &[(&str, &str)], times: &[i64]) -> Result<(u64, u64), IngestError> {
        let series = TimeSeries {
            labels: labels.iter().map(|&(name, value)| Label { name: name.into(), value: value.into() }).collect(),
            samples: times.iter().map(|&timestamp| Sample { timestamp, value: 1.0 }).collect(),
            ..TimeSeries::default()
        };
        let request = WriteRequest { timeseries: vec![series], ..WriteRequest::default() };
        let body = snap::raw::Encoder::new().compress_vec(&request.encode_to_vec()).unwrap();
        let permit = self.node.ingest.gate.enter(body.len())?;
        let outcome = self.node.ingest.write(permit, None, &tenant(), WriteProtocol::V1, &body).await?;
        Ok((outcome.samples, outcome.rejected.total()))
    }

    async fn write_as(&self, replica: &str, metric: &str, times: &[i64]) -> (u64, u64) {
        self.write(&[("__name__", metric), ("__replica__", replica), ("cluster", "c")], times).await.unwrap()
    }

    /// Writes a sample of `up`, and returns whether it was accepted.
    async fn write_value(&self, t: i64, v: f64) -> Result<bool, IngestError> {
        let outcome = self.node.ingest.store(&tenant(), &mut sample_of_up(t, v), Rejections::default()).await?;
        assert_eq!(outcome.samples + outcome.rejected.count(Reason::NewValueForTimestamp), 1);
        Ok(outcome.samples == 1)
    }

    async fn flush(&self) {
        for node in (1..=NODES).filter_map(|id| self.world.process(id)) {
            node.ingest.flush_now().await.unwrap();
        }
    }

    async fn stored_value(&self, t: i64) -> f64 {
        let found = select_series(&self.node, tenant(), Matcher::equal("__name__", "up"), TimeRange::all()).await;
        found.unwrap()[0].1.iter().find(|sample| sample.0 == t).unwrap().1
    }

    async fn stored_times(&self, metric: &str) -> Vec<i64> {
        let found = select_series(&self.node, tenant(), Matcher::equal("__name__", metric), TimeRange::all()).await;
        found.unwrap().into_iter().flat_map(|(_, samples)| samples).map(|(t, _)| t).collect()
    }
}

pub async fn each_origin_passes_its_stages() {
    let mut config = Config::default();
    (config.limits.request_rate, config.limits.ingestion_rate) = (10.0, 10.0);
    let cluster = Cluster::start_with(config).await;
    let ingest = &cluster.node.ingest;
    let labels = Labels::from_pairs([("__name__", "up"), ("__replica__", "a"), ("cluster", "c"), (TENANT_LABEL, "x")]);
    for (origin, expected) in [
        (Origin::RemoteWrite, "tenant_label ha lateness sample_rate request_rate gate"),
        (Origin::MutualMirror, "tenant_label lateness sample_rate request_rate gate"),
        (Origin::Otlp, "tenant_label ha lateness sample_rate request_rate gate"),
        (Origin::Influx, "tenant_label ha lateness sample_rate request_rate gate"),
        (Origin::Scrape, "tenant_label lateness sample_rate gate"),
        (Origin::Import, "sample_rate request_rate gate"),
        (Origin::Rule, "lateness"),
        (Origin::SelfMonitoring, "lateness"),
        (Origin::Backfill, ""),
    ] {
        let (tenant, now) = (TenantId::new(&format!("{origin:?}")).unwrap(), cluster.world.now_ms());
        let store = async |t: i64| {
            let mut rows = BatchBuilder::new(&tenant);
            rows.float(SampleRow { t, v: 1.0, start: 0 }).end_series(labels.canonical());
            Box::pin(ingest.store_from(origin, &tenant, (&mut rows.batch, rows.bounds))).await
        };
        store(now).await.unwrap();
        let found = select_series(&cluster.node, tenant.clone(), Matcher::equal("__name__", "up"), TimeRange::all());
        let (stored, limits) = (found.await.unwrap().remove(0).0, ingest.config.limits_of(&tenant));
        let mut stages = vec![("tenant_label", !stored.has(TENANT_LABEL)), ("ha", !stored.has("__replica__"))];
        stages.push(("lateness", store(now - 2 * DAY_MS).await.unwrap().samples == 0));
        ingest.rates.admit_samples(&tenant, &limits, 1000).unwrap();
        stages.push(("sample_rate", matches!(store(now).await, Err(IngestError::RateLimited { what: "samples", .. }))));
        while ingest.rates.admit_request(&tenant, &limits).is_ok() {}
        let result = store(now).await;
        stages.push(("request_rate", matches!(result, Err(IngestError::RateLimited { what: "requests", .. }))));
        ingest.gate.observe(0, u64::MAX);
        stages.push(("gate", ingest.begin(origin, &tenant, 0).is_err_and(|e| matches!(e, IngestError::Overloaded(_)))));
        ingest.observe();
        let passed: Vec<&str> = stages.iter().filter(|stage| stage.1).map(|stage| stage.0).collect();
        assert_eq!(passed.join(" "), expected, "{origin:?}");
    }
}

pub async fn a_replica_whose_samples_are_all_rejected_is_not_elected() {
    let cluster = Cluster::start().await;
    let now = cluster.world.now_ms();
    cluster.write(&[("__name__", "other")], &[now]).await.unwrap();
    for (metric, t) in [("up", now + DAY_MS), ("up", now - DAY_MS), (&"x".repeat(20_000), now)] {
        assert_eq!(cluster.write_as("a", metric, &[t]).await, (0, 1));
    }
    cluster.write_as("b", "up", &[now]).await;
    assert_eq!(cluster.stored_times("up").await, [now]);
}

pub async fn a_replica_stays_elected_only_while_samples_of_it_are_stored() {
    let cluster = Cluster::start().await;
    cluster.write(&[("__name__", "other")], &[cluster.world.now_ms()]).await.unwrap();
    for (metric, rejected) in [("up", 0), ("beyond_the_series_limit", 1)] {
        for _ in 0..3 {
            assert_eq!(cluster.write_as("a", metric, &[cluster.world.now_ms()]).await.1, rejected);
            sleep(Duration::from_secs(11)).await;
        }
        let now = cluster.world.now_ms();
        cluster.write_as("b", "up", &[now]).await;
        assert_eq!(cluster.stored_times("up").await.contains(&now), rejected > 0, "{metric}");
    }
}

pub async fn the_backlog_of_a_new_replica_only_fills_what_the_old_one_left_out() {
    let cluster = Cluster::start().await;
    let now = cluster.world.now_ms();
    let at = |seconds: &[i64]| seconds.iter().map(|s| now + s * 1000).collect::<Vec<_>>();
    cluster.write_as("a", "up", &at(&[-900, -885, -60, -45, -30])).await;
    sleep(Duration::from_secs(31)).await;
    for (node, backlog) in [(1, &[-890, -500][..]), (2, &[-50]), (NODES, &[-35, -20, -5, 30]), (NODES, &[15])] {
        assert_eq!(cluster.through(node).write_as("b", "up", &at(backlog)).await, (backlog.len() as u64, 0));
    }
    assert_eq!(cluster.stored_times("up").await, at(&[-900, -885, -500, -60, -45, -30, -20, -5, 15, 30]));
    cluster.write_as("b", "only_on_b", &at(&[-50])).await;
    assert_eq!(cluster.stored_times("only_on_b").await, at(&[-50]));
}

pub async fn a_backlog_that_arrives_scrape_by_scrape_fills_a_hole_to_its_end() {
    let cluster = Cluster::start().await;
    let now = cluster.world.now_ms();
    let at = |seconds: &[i64]| seconds.iter().map(|s| now + s * 1000).collect::<Vec<_>>();
    cluster.write_as("a", "up", &at(&[-600, -540, -120, -60])).await;
    sleep(Duration::from_secs(31)).await;
    for second in (-570..-60).step_by(60) {
        cluster.write_as("b", "up", &at(&[second])).await;
    }
    assert_eq!(cluster.stored_times("up").await, at(&[-600, -540, -510, -450, -390, -330, -270, -120, -60]));
}

/// History in more windows than the heads take, a sample of half a day ago, and `now`. Also counts all but the last.
fn history_for_the_bucket(now: i64) -> (Vec<i64>, usize) {
    let history = (0..=Head::HISTORY_WINDOWS as i64).rev().map(|n| now - 3 * DAY_MS - n * WINDOW_MS);
    (history.chain([now - DAY_MS / 2, now]).collect(), Head::HISTORY_WINDOWS + 2)
}

pub async fn a_request_does_not_become_late_while_it_is_stored() {
    let cluster = Cluster::start().await;
    let (now, labels) = (cluster.world.now_ms(), [("__name__", "up")]);
    let (times, count) = history_for_the_bucket(now);
    let mut first = pin!(cluster.write(&labels, &times[..count]));
    // Suspend the request between its history and its other sample.
    poll_fn(|context| match cluster.world.meta_state().tables.contains_key(&tenant()) {
        true => Poll::Ready(()),
        false => first.as_mut().poll(context).map(|result| panic!("ended early: {result:?}")),
    })
    .await;
    assert_eq!(cluster.write(&labels, &[now]).await.unwrap(), (1, 0));
    assert_eq!(first.await.unwrap(), (count as u64, 0));
    assert_eq!(cluster.stored_times("up").await, times);
}

pub async fn a_request_does_not_become_late_while_it_waits_for_its_retry() {
    let cluster = Cluster::start().await;
    let (now, labels) = (cluster.world.now_ms(), [("__name__", "up")]);
    let (times, count) = history_for_the_bucket(now);
    cluster.world.bucket.failures_per_mille.store(1000, Ordering::Relaxed);
    cluster.write(&labels, &times[..count]).await.unwrap_err();
    assert_eq!(cluster.write(&labels, &[now]).await.unwrap(), (1, 0));
    cluster.world.bucket.heal();
    assert_eq!(cluster.write(&labels, &[now - 2 * DAY_MS]).await.unwrap(), (0, 1), "another request is late");
    assert_eq!(cluster.through(1).write(&labels, &times[..count]).await.unwrap(), (count as u64, 0));
    assert_eq!(cluster.stored_times("up").await, times);
}

pub async fn of_concurrent_values_in_history_only_the_stored_one_is_acknowledged() {
    let cluster = Cluster::start().await;
    let (start, senders) = (cluster.world.now_ms() - 3 * DAY_MS, [1, 1, 1, 2, NODES].map(|node| cluster.through(node)));
    cluster.world.bucket.latency_us.store(50_000, Ordering::Relaxed);
    for t in start..start + 4 {
        let writes = senders.iter().enumerate().map(|(n, sender)| sender.write_value(t, n as f64));
        let accepted = futures::future::try_join_all(writes).await.unwrap();
        let stored = cluster.stored_value(t).await;
        assert_eq!(accepted, [0.0, 1.0, 2.0, 3.0, 4.0].map(|v| v == stored));
    }
}

pub async fn a_slow_bucket_hides_no_conflict_and_a_silent_one_delays_few_writes() {
    let cluster = Cluster::start().await;
    // Simulated nodes learn horizons only by reading tables, so they would not look up a current sample.
    let t = cluster.world.now_ms() - 600_000;
    assert!(cluster.write_value(t, 1.0).await.unwrap());
    cluster.flush().await;
    sleep(Duration::from_secs(1)).await;
    cluster.world.bucket.latency_us.store(3_000_000, Ordering::Relaxed);
    let slowest = cluster.write_value(t, 2.0).await;
    assert!(matches!(slowest, Ok(false) | Err(IngestError::ReadStored(_))), "{slowest:?}");
    cluster.world.bucket.latency_us.store(500_000, Ordering::Relaxed);
    assert!(!cluster.write_value(t, 2.0).await.unwrap());

    cluster.world.bucket.heal();
    assert!(cluster.write_value(t + 1000, 1.0).await.unwrap());
    cluster.flush().await;
    cluster.world.bucket.latency_us.store(3_600_000_000, Ordering::Relaxed);
    let started_at = tokio::time::Instant::now();
    for _ in 0..10 {
        assert!(cluster.write_value(t + 1000, 1.0).await.unwrap());
    }
    assert!(started_at.elapsed() < Duration::from_secs(8), "{:?}", started_at.elapsed());
}

pub async fn an_imported_value_is_not_replaced_while_the_bucket_is_away() {
    let cluster = Cluster::start().await;
    let now = cluster.world.now_ms();
    // Still young enough for a head.
    let t = now - DAY_MS / 6 + 55_000;
    cluster.through(1).node.ingest.store_imported(&tenant(), &mut sample_of_up(t, 1.0)).await.unwrap();
    cluster.world.bucket.failures_per_mille.store(1000, Ordering::Relaxed);
    let conflict = cluster.write_value(t, 2.0).await;
    assert!(cluster.write_value(now, 1.0).await.unwrap());
    cluster.world.bucket.heal();
    assert_eq!(cluster.stored_value(t).await, 1.0);
    assert!(matches!(conflict, Err(IngestError::ReadStored(_))), "{conflict:?}");
    assert!(!cluster.write_value(t, 2.0).await.unwrap());
}

pub async fn a_node_that_missed_a_flush_rejects_conflicts_with_it() {
    let cluster = Cluster::start().await.through(1);
    let t = cluster.world.now_ms() - 600_000;
    assert!(cluster.write_value(t, 1.0).await.unwrap());
    cluster.world.crash(NODES, false, Duration::from_secs(10), "test");
    sleep(Duration::from_secs(5)).await;
    cluster.flush().await;
    sleep(Duration::from_secs(15)).await;
    assert!(!cluster.through(NODES).write_value(t, 2.0).await.unwrap());
}

/// A flush may fail or leave out a shard while its leader changes, but a shard that it reports is complete.
pub async fn a_flush_during_a_handover_reports_only_complete_shards() {
    let cluster = Cluster::start().await;
    let (world, editor) = (&cluster.world, &cluster.node.compactor.editor);
    for (written, delay_ms) in (1_u64..).zip([0, 1, 2, 4, 8, 16]) {
        assert!(cluster.write_value(world.now_ms(), 1.0).await.unwrap());
        let state = editor.meta.views.current();
        let mut left = Vec::from_iter(state.live_shards());
        for group in &left {
            let (_, leader) = world.group_leader(*group).unwrap();
            let next = leader.members().voters.into_keys().find(|replica| *replica != leader.replica()).unwrap();
            leader.transfer_leader(next).await.unwrap();
        }
        for attempt in 0..20 {
            sleep(Duration::from_millis(delay_ms + attempt * 10)).await;
            let nodes = Vec::from_iter((1..=NODES).filter_map(|id| world.process(id)));
            for flushed in join_all(nodes.iter().map(|node| node.ingest.flush_now())).await.into_iter().flatten() {
                left.retain(|group| !flushed.contains(group));
            }
            if left.is_empty() {
                break;
            }
        }
        assert!(left.is_empty(), "{left:?} are not flushed");
        let table = editor.read(&tenant()).await.unwrap().unwrap().table;
        let stored: u64 =
            table.blocks().iter().filter(|block| !block.is_rollup()).map(|block| block.tags.samples).sum();
        assert_eq!(stored, written, "{delay_ms} ms into the handover");
        sleep(Duration::from_secs(5)).await;
    }
}
