//! Tests of job listing, queueing, cancellation and memory accounting, and of reads across epochs.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::RwLock;
use prometheus_client::registry::Registry;

use crate::error::QueryError;
use crate::evaluation::estimated::Precision;
use crate::evaluation::observers::QueryObservers;
use crate::frontend::{Queries, QueryOptions, QueryOutput, QueryRequest};
use crate::jobs::active::{ActiveQuery, QueryJob, QueryKind};
use crate::jobs::budget::{NodeBudget, QueryBudget};
use crate::jobs::scheduler::Scheduler;
use crate::reader::Reader;
use crate::rule::{RuleQuery, with_rule};
use crate::storage::blocks::BlockReaders;
use crate::{Metrics, Querier, RemoteHeads};
use metrolith_catalog::meta::{self, ClusterId, Command, Init, Views, shard_group};
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_config::Features;
use metrolith_env::{SeededRng, SimDisk, SystemClock};
use metrolith_ingest::Shards;
use metrolith_ingest::limits::series_budget::SeriesBudgets;
use metrolith_ingest::shard::entry::{SectionBuilder, append_entry};
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::machine::{ShardMachine, ShardState};
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Epoch, Labels, MetadataRow, MetricType, NodeId, SampleRow, ShardId, StepGrid, TenantId};
use metrolith_promql::exec::Times;
use metrolith_promql::exec::control::{CancelToken, Limits};
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_raft::{Bootstrap, Host, HostOptions, ReplicaId, StateMachine};
use metrolith_storage::head::{Head, HeadOptions};

fn querier(shards: Shards, meta: Views, registry: &mut Registry) -> Querier {
    let bucket = Bucket::open("memory://").unwrap();
    let blocks = BlockReaders::new(Arc::clone(bucket.store()), 1 << 20);
    let tables = Arc::new(Tables::new(bucket, store::Metrics::register(registry)));
    let remote = RemoteHeads::new(Arc::new(|_, _| Box::pin(futures::stream::empty())), Arc::new(SystemClock::new()));
    Querier { shards, tables, meta, meta_barrier: None, blocks, config: Default::default(), remote, evaluate: None }
}

/// A query frontend with no data and a concurrency of one.
fn queries(timeout: Duration) -> (Arc<Queries>, Registry) {
    let mut registry = Registry::default();
    let querier = querier(Shards::default(), meta::MetaMachine::new().1, &mut registry);
    let limits = Limits { max_bytes: 20_000, ..Limits::default() };
    let options = QueryOptions {
        timeout,
        lookback_ms: 300_000,
        concurrency: 1,
        queue: 100,
        threads: 2,
        limits,
        features: Features::default(),
        results_cache_bytes: 1 << 20,
    };
    let metrics = Metrics::register(&mut registry);
    let scheduler = Scheduler::new(NodeBudget::new(40_000), 2, Arc::new(SystemClock::new()), &metrics);
    (Arc::new(Queries::new(Arc::new(querier), scheduler, options, metrics)), registry)
}

fn job(text: &str) -> QueryJob {
    QueryJob {
        tenant: TenantId::anonymous(),
        kind: QueryKind::Series,
        text: text.into(),
        times: None,
        reach: Default::default(),
    }
}

/// Runs a query for an unrestricted reader.
async fn run(queries: &Queries, request: QueryRequest) -> Result<QueryOutput, QueryError> {
    queries.run(&Reader::UNRESTRICTED, request, QueryObservers::default(), Precision::Exact).await
}

fn instant_request(text: &str) -> QueryRequest {
    let (tenant, text) = (TenantId::anonymous(), text.to_owned());
    let times = Times::Instant(0);
    let (timeout, lookback_ms, count_samples, no_cache, partial) = Default::default();
    QueryRequest {
        resolution: Default::default(),
        tenant,
        sources: Vec::new(),
        text,
        times,
        timeout,
        lookback_ms,
        count_samples,
        no_cache,
        partial,
    }
}

/// A running job that blocks until it is released.
struct BlockedJob {
    release: mpsc::Sender<()>,
    task: tokio::task::JoinHandle<Result<(), Error>>,
}

async fn start_blocked_job(queries: &Arc<Queries>, text: &str) -> (BlockedJob, Arc<ActiveQuery>) {
    let (release, release_rx) = mpsc::channel::<()>();
    let (started_tx, started_rx) = tokio::sync::oneshot::channel();
    let (task_queries, job) = (Arc::clone(queries), job(text));
    let task = tokio::spawn(async move {
        let work = move |_: &Arc<Querier>, active: &Arc<ActiveQuery>, _: &tokio::runtime::Handle| {
            started_tx.send(Arc::clone(active)).unwrap();
            release_rx.recv().unwrap();
            Ok::<_, Error>(())
        };
        task_queries.job(&Reader::UNRESTRICTED, job, None, work).await.map(|_| ())
    });
    (BlockedJob { release, task }, started_rx.await.unwrap())
}

fn active_texts(queries: &Queries) -> Vec<String> {
    queries.active().list(None).iter().map(|a| a.job.text.clone()).collect()
}

#[tokio::test]
async fn a_rule_runs_while_clients_hold_all_slots() {
    let (queries, _) = queries(Duration::from_secs(60));
    let (blocked_job, _) = start_blocked_job(&queries, "dashboard").await;
    with_rule(Some(RuleQuery::new(Duration::ZERO)), run(&queries, instant_request("1"))).await.unwrap();
    blocked_job.release.send(()).unwrap();
    blocked_job.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_cancelled_query_returns_at_once_and_keeps_its_slot_until_it_ends() {
    let (queries, _) = queries(Duration::from_secs(600));
    let (blocked_job, active) = start_blocked_job(&queries, "first").await;
    assert_eq!(active_texts(&queries), ["first"]);
    active.cancel();
    assert_eq!(blocked_job.task.await.unwrap().unwrap_err().kind, Kind::Cancelled);
    drop(active);
    // The thread still holds the slot, so the next query waits and can be cancelled too.
    let task_queries = Arc::clone(&queries);
    let second = tokio::spawn(async move { run(&task_queries, instant_request("vector(1)")).await });
    let waiting = loop {
        let all = queries.active().list(None);
        if let [_, waiting] = &all[..] {
            break Arc::clone(waiting);
        }
        tokio::task::yield_now().await;
    };
    assert_eq!((waiting.job.text.as_str(), waiting.job.kind), ("vector(1)", QueryKind::Instant));
    waiting.cancel();
    assert!(matches!(second.await.unwrap(), Err(QueryError::Eval(EvalError::Cancelled))));
    blocked_job.release.send(()).unwrap();
    assert!(run(&queries, instant_request("vector(2)")).await.is_ok());
}

#[tokio::test]
async fn client_disconnect_cancels_and_unlists_the_query() {
    let (queries, registry) = queries(Duration::from_secs(600));
    let (blocked_job, active) = start_blocked_job(&queries, "forgotten").await;
    blocked_job.task.abort();
    assert!(blocked_job.task.await.is_err());
    assert!(active.stop.is_cancelled());
    assert_eq!(active_texts(&queries), ["forgotten"]);
    blocked_job.release.send(()).unwrap();
    drop(active);
    while !active_texts(&queries).is_empty() {
        tokio::task::yield_now().await;
    }
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("queries_total{kind=\"Series\",outcome=\"Failed\"} 1\n"), "{text}");
}

#[tokio::test]
async fn a_queued_query_times_out() {
    let (queries, _) = queries(Duration::from_secs(600));
    let (blocked_job, active) = start_blocked_job(&queries, "first").await;
    let request = QueryRequest { timeout: Some(Duration::from_millis(1)), ..instant_request("1") };
    assert!(matches!(run(&queries, request).await, Err(QueryError::Eval(EvalError::TimedOut))));
    assert_eq!(active_texts(&queries), ["first"]);
    drop(active);
    blocked_job.release.send(()).unwrap();
    blocked_job.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_result_is_charged_until_it_is_dropped() {
    let (queries, _) = queries(Duration::from_secs(600));
    let output = run(&queries, instant_request("vector(1)")).await.unwrap();
    assert!(output.active.budget.held() > 0);
    assert_eq!(active_texts(&queries), ["vector(1)"]);
    drop(output);
    assert!(active_texts(&queries).is_empty());
}

#[tokio::test]
async fn query_cost_is_recorded() {
    let (queries, _) = queries(Duration::from_secs(600));
    let grid = StepGrid { start: 0, end: 30_000, step: 10_000 };
    let query = run(&queries, QueryRequest { times: Times::Range(grid), ..instant_request("vector(time()) + 1") });
    let output = query.await.unwrap();
    assert!(output.active.peak_bytes() >= 32, "four floats at least");
    let cost = *output.active.cost.lock();
    assert!(cost.evaluate > Duration::ZERO);
    let long_grid = StepGrid { start: 0, end: 10_000_000, step: 1000 };
    let result =
        run(&queries, QueryRequest { times: Times::Range(long_grid), ..instant_request("vector(time())") }).await;
    assert!(matches!(result, Err(QueryError::Eval(EvalError::TooManyBytes { limit: 20_000 }))), "{result:?}");
}

#[tokio::test]
async fn shutdown_cancels_queries_and_waits_for_their_threads() {
    let (queries, _) = queries(Duration::from_secs(600));
    let (started_tx, started_rx) = tokio::sync::oneshot::channel();
    let task_queries = Arc::clone(&queries);
    let task = tokio::spawn(async move {
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, handle: &tokio::runtime::Handle| {
            started_tx.send(()).unwrap();
            // Simulates a read from an unavailable bucket.
            let source = querier.source(active);
            handle.block_on(source.unless_cancelled(std::future::pending::<Result<(), Error>>()))
        };
        task_queries.job(&Reader::UNRESTRICTED, job("stuck"), None, work).await.map(|_| ())
    });
    started_rx.await.unwrap();
    queries.shut_down().await;
    assert_eq!(active_texts(&queries), [""; 0]);
    let error = task.await.unwrap().unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert_eq!(error.message, "the node is shutting down: try again, or on another node");
}

/// A querier with one shard in each of three epochs, while meta is at the second.
async fn querier_with_three_epochs() -> (Querier, Host) {
    let mut registry = Registry::default();
    let (disk, rng) = (Arc::new(SimDisk::new(1)), Arc::new(SeededRng::new(1)));
    let (clock, metrics) = (Arc::new(SystemClock::new()), metrolith_raft::Metrics::register(&mut registry));
    let host = Host::open(HostOptions::new("/node", NodeId(1)), disk, clock, rng, metrics).await.unwrap();
    let shards = Shards::default();
    for epoch in (1..=3).map(Epoch) {
        let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), 1))));
        let machine = Box::new(ShardMachine::new(Arc::clone(&state), SeriesBudgets::default()));
        let group = host.start_group(shard_group(epoch, ShardId(0)), machine, Bootstrap::SingleVoter).await.unwrap();
        shards.add(Arc::new(Shard::new(ShardId(0), state, group)));
    }
    let node = meta::Node { id: NodeId(1), name: "one".into(), meta_replica: Some(ReplicaId(1)), ..Default::default() };
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(7)),
        node,
        bucket: "memory://".into(),
        replication: 1,
        shards: 1,
        shard_replicas: vec![ReplicaId(100)],
        epoch: Epoch(2),
        tables: Vec::new(),
    };
    let (mut machine, views) = meta::MetaMachine::new();
    machine.apply(1, &Command::Init(init).encode());
    (querier(shards, views, &mut registry), host)
}

#[tokio::test]
async fn the_barrier_skips_retired_shards() {
    let (querier, _host) = querier_with_three_epochs().await;
    let local = querier.barrier().await;
    // Meta has dropped the first epoch. The third is also missing from meta, but it is newer and so still read.
    assert_eq!([1, 2, 3].map(|epoch| local.has(shard_group(Epoch(epoch), ShardId(0)))), [false, true, true]);
}

#[tokio::test]
async fn a_sample_before_the_settled_time_changes_the_history_version() {
    let (querier, _host) = querier_with_three_epochs().await;
    let (tenant, now) = (TenantId::anonymous(), 100 * HOUR_MS);
    let shard = querier.shards.get(shard_group(Epoch(2), ShardId(0))).unwrap();
    let budget = QueryBudget::new(NodeBudget::new(1 << 20), 1 << 20, CancelToken::default());
    // The window is that of the node that received the write. The querier's own stays at four hours.
    let write = async |hours_ago: i64, window_hours: i64| {
        let mut section = SectionBuilder::default();
        let series = section.new_series(1, Labels::from_pairs([("__name__", "up")]).canonical());
        section.float(series, &SampleRow { t: now - hours_ago * HOUR_MS, v: 1.0, start: 0 });
        let section = section.finish(tenant.as_str(), window_hours * HOUR_MS);
        shard.group.propose(append_entry([section.as_slice()].into_iter())).await.unwrap();
        querier.settled(&tenant, &budget, now).await.unwrap()
    };
    querier.barrier().await;
    for hours_ago in [6, 7] {
        let before = write(0, 4).await;
        assert!(before.until > now - 5 * HOUR_MS);
        assert_eq!([write(3, 4).await, write(5, 4).await, write(2, 9).await, write(10, 9).await], [before; 4]);
        let raised = write(hours_ago, 9).await;
        assert_ne!(write(0, 4).await.history, before.history, "the window was raised and lowered again");
        assert!(raised.until < now - 9 * HOUR_MS);
    }
}

#[tokio::test]
async fn metadata_is_deduplicated_across_epochs() {
    let (querier, _host) = querier_with_three_epochs().await;
    let tenant = TenantId::anonymous();
    let row =
        |help: &str| MetadataRow { metric: "up".into(), kind: MetricType::Gauge, help: help.into(), unit: "".into() };
    for shard in querier.shards.all().iter() {
        let mut state = shard.state.write();
        for help in ["b", "a"] {
            assert!(state.head.put_metadata(&tenant, row(help)));
        }
    }
    let budget = QueryBudget::new(NodeBudget::new(1 << 20), 1 << 20, CancelToken::default());
    assert_eq!(querier.metadata(&tenant, None, &budget).await.unwrap(), ["b", "a"].map(row));
}
