//! Compares reads on a node that lacks some shards with reads on a node that has them all.
//!
//! A *head part* is the extract of a head that another node needs for one read.
//!
//! *Invariants:* both nodes read the same in-memory heads, so any difference comes from transferring head parts or
//! shares. In-process functions replace the network; each maps a request to a stream of replies.
//!
//! *Not here:* the encoding of parts (`head::part`), the connection itself (`peers`).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use metrolith::config::Config;
use metrolith::env::{SeededRng, SimDisk, SystemClock};
use metrolith::error::{Error, Kind};
use metrolith::head::{Head, HeadOptions, HeadPartKind, HeadReader, PartReader};
use metrolith::ingest::Shards;
use metrolith::ingest::limits::series_budget::SeriesBudgets;
use metrolith::ingest::shard::ingester::Shard;
use metrolith::ingest::shard::machine::{ShardMachine, ShardState, SharedShard};
use metrolith::meta::{self, ClusterId, Command, Init, MetaReply, Views, shard_group};
use metrolith::model::labels::series_hash;
use metrolith::model::{
    Columns, Epoch, ExemplarRow, Labels, MatchOp, Matcher, MetadataRow, MetricType, NodeId, ShardId, StepGrid,
    TenantId, TimeRange,
};
use metrolith::peers::PeerError;
use metrolith::promql::annotations::Severity;
use metrolith::promql::exec::Times;
use metrolith::promql::exec::column::Sample;
use metrolith::promql::exec::control::Limits;
use metrolith::promql::exec::result::QueryValue;
use metrolith::promql::source::{SelectRequest, Source};
use metrolith::proto::v1::{EvaluateReply, EvaluateRequest, Failure, ReadHeadReply};
use metrolith::query::blocks::BlockReaders;
use metrolith::query::budget::NodeBudget;
use metrolith::query::evaluation::estimated::Precision;
use metrolith::query::evaluation::observers::QueryObservers;
use metrolith::query::read::ReadOptions;
use metrolith::query::reader::Reader;
use metrolith::query::remote::heads_client::ReadHeadRpc;
use metrolith::query::remote::wire::EvaluateRpc;
use metrolith::query::{
    HeadServer, Querier, Queries, QueryError, QueryJob, QueryKind, QueryOptions, QueryOutput, QueryRequest, ReadQuery,
    RemoteHeads,
};
use metrolith::query::{Metrics, Scheduler};
use metrolith::raft::{self, Bootstrap, Host, HostOptions, ReplicaId, StateMachine};
use metrolith::store::{self, Bucket, Tables};
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

mod export;
mod shares;

use crate::random::data::{self, RandomData};
use crate::random::query;

const SHARDS: u32 = 4;
const EPOCH: Epoch = Epoch(1);
/// The protocol level from which nodes send each other shares.
const SHARES_LEVEL: u32 = 13;
const TOTAL_BYTES: u64 = 1 << 30;

/// The shards and meta state shared by both nodes.
struct World {
    shards: Vec<Arc<Shard>>,
    views: Views,
    server: HeadServer,
    _host: Host,
}

/// The settings of a node.
#[derive(Debug, Clone, Copy)]
struct Setup {
    /// A bit for each of the world's shards of which the node has a replica.
    shard_mask: u32,
    max_bytes: usize,
    /// 1 makes every query large.
    samples_per_node: u64,
}

fn new_state() -> ShardState {
    ShardState::new(Head::new(HeadOptions::default(), 7))
}

fn shards(members: impl IntoIterator<Item = Arc<Shard>>) -> Shards {
    let all = Shards::default();
    members.into_iter().for_each(|shard| all.add(shard));
    all
}

/// Returns a meta state in which node 1 has all replicas. A second epoch has `new_shards`, unless that is 0.
fn views(level: u32, new_shards: u64) -> Views {
    let (mut machine, views) = meta::MetaMachine::new();
    let node = meta::Node {
        id: NodeId(1),
        name: "one".into(),
        grpc: "127.0.0.1:1".into(),
        version: format!("0.1.0+level.{level}"),
        meta_replica: Some(ReplicaId(1)),
        ..meta::Node::default()
    };
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(7)),
        node,
        bucket: "memory://".into(),
        replication: 1,
        shards: SHARDS,
        shard_replicas: (0..SHARDS).map(|n| ReplicaId(100 + u64::from(n))).collect(),
        epoch: EPOCH,
        tables: Vec::new(),
    };
    let reply = machine.apply(1, &Command::Init(init).encode());
    assert_eq!(MetaReply::decode(&reply).unwrap(), MetaReply::Done);
    if new_shards > 0 {
        let shards = (0..new_shards).map(|n| meta::Placement::single(ReplicaId(200 + n), NodeId(1))).collect();
        let reply = machine.apply(2, &Command::Reshard { epoch: Epoch(2), shards, spread: None }.encode());
        assert_eq!(MetaReply::decode(&reply).unwrap(), MetaReply::Done);
    }
    views
}

fn scheduler(metrics: &Metrics) -> Arc<Scheduler> {
    Scheduler::new(NodeBudget::new(TOTAL_BYTES), 2, Arc::new(SystemClock::new()), metrics)
}

impl World {
    async fn new() -> Self {
        Self::of(views(SHARES_LEVEL, 0)).await
    }

    async fn of(views: Views) -> Self {
        let options = HostOptions::new("/node", NodeId(1));
        let (disk, rng) = (Arc::new(SimDisk::new(1)), Arc::new(SeededRng::new(1)));
        let metrics = raft::Metrics::register(&mut Registry::default());
        let host = Host::open(options, disk, Arc::new(SystemClock::new()), rng, metrics).await.unwrap();
        let mut all = Vec::new();
        let epochs = views.current().epochs.clone();
        for (epoch, id) in epochs.into_iter().flat_map(|map| (0..map.shards).map(move |n| (map.epoch, ShardId(n)))) {
            let state: SharedShard = Arc::new(RwLock::new(new_state()));
            let machine = Box::new(ShardMachine::new(Arc::clone(&state), SeriesBudgets::default()));
            let group = host.start_group(shard_group(epoch, id), machine, Bootstrap::SingleVoter).await.unwrap();
            all.push(Arc::new(Shard::new(id, state, group)));
        }
        let server = HeadServer::new(shards(all.clone()), scheduler(&Metrics::register(&mut Registry::default())), 2);
        Self { shards: all, views, server, _host: host }
    }

    /// Builds a node that has the shards in the bit mask `shard_mask` and fetches the others.
    fn queries(&self, shard_mask: u32, max_bytes: usize, read_head: ReadHeadRpc) -> Arc<Queries> {
        self.distributing_queries(shard_mask, max_bytes, read_head, None)
    }

    /// Like [`World::queries`], but the node can also send fragments to others.
    fn distributing_queries(
        &self,
        shard_mask: u32,
        max_bytes: usize,
        read_head: ReadHeadRpc,
        evaluate: Option<EvaluateRpc>,
    ) -> Arc<Queries> {
        let samples_per_node = Config::default().query.samples_per_node;
        self.node(Setup { shard_mask, max_bytes, samples_per_node }, read_head, evaluate)
    }

    fn node(&self, setup: Setup, read_head: ReadHeadRpc, evaluate: Option<EvaluateRpc>) -> Arc<Queries> {
        let (Setup { shard_mask, max_bytes, samples_per_node }, mut config) = (setup, Config::default());
        config.query.samples_per_node = samples_per_node;
        let mut registry = Registry::default();
        let bucket = Bucket::open("memory://").unwrap();
        let blocks = BlockReaders::new(Arc::clone(bucket.store()), 1 << 20);
        let tables = Arc::new(Tables::new(bucket, store::Metrics::register(&mut registry)));
        let local = (0..self.shards.len()).filter(|at| shard_mask & 1 << *at != 0);
        let querier = Querier {
            shards: shards(local.map(|at| Arc::clone(&self.shards[at]))),
            tables,
            meta: self.views.clone(),
            meta_barrier: None,
            blocks,
            config: config.into(),
            remote: RemoteHeads::new(read_head, Arc::new(SystemClock::new())).with_backoff(&[1, 1]),
            evaluate,
        };
        let options = QueryOptions {
            timeout: Duration::from_secs(60),
            lookback_ms: 300_000,
            concurrency: 4,
            queue: 100,
            threads: 1,
            limits: Limits { max_bytes, ..Limits::default() },
            features: Default::default(),
            results_cache_bytes: 1 << 20,
        };
        let metrics = Metrics::register(&mut registry);
        Arc::new(Queries::new(Arc::new(querier), scheduler(&metrics), options, metrics))
    }

    /// Returns a transport that serves heads from the shared shards, whichever node is addressed.
    fn read_head_rpc(&self) -> ReadHeadRpc {
        let server = self.server.clone();
        Arc::new(move |_, request| server.serve(request).map(Ok).boxed())
    }

    /// Returns a transport that evaluates fragments on the node with all shards.
    fn evaluate(&self) -> EvaluateRpc {
        let full = self.full_node();
        Arc::new(move |_, request| full.evaluate(request).map(Ok).boxed())
    }

    fn full_node(&self) -> Arc<Queries> {
        self.queries(u32::MAX, 1 << 30, Arc::new(|node, _| stream::iter([Err(PeerError::Unknown(node))]).boxed()))
    }

    fn write<T>(&self, labels: &Labels, change: impl FnOnce(&mut Head, metrolith::model::SeriesId) -> T) -> T {
        self.write_to((&TenantId::anonymous(), 0), labels, change)
    }

    /// Writes for a tenant, into the first (0) or second (1) epoch.
    fn write_to<T>(
        &self,
        (tenant, epoch): (&TenantId, usize),
        labels: &Labels,
        change: impl FnOnce(&mut Head, metrolith::model::SeriesId) -> T,
    ) -> T {
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let shard = self.views.current().epochs[epoch].shard_of(hash);
        let mut state = self.shards[epoch * SHARDS as usize + shard.0 as usize].state.write();
        let id = state.head.get_or_create(tenant, hash, labels.canonical());
        change(&mut state.head, id)
    }

    /// Appends `data`, closes the first window in half of the shards, then adds late samples, exemplars and metadata.
    async fn fill(&self, data: &RandomData, late: &[(usize, i64, u8)], exemplars: &[(usize, i64)]) -> Vec<Labels> {
        self.shards.iter().for_each(|shard| *shard.state.write() = new_state());
        let source = data.source();
        let request = SelectRequest { matchers: Vec::new(), sight: TimeRange::all().into() };
        let mut columns = Columns::default();
        let mut all = Vec::new();
        for mut series in source.select(&request).await.unwrap().series {
            while series.cursor.next(&mut columns).unwrap() {
                for i in 0..columns.len() {
                    let (t, start) = (columns.timestamps[i], columns.start(i));
                    self.write(&series.labels, |head, id| match columns.histogram(i) {
                        Some(h) => head.append_histogram(id, t, Arc::clone(h), start, i64::MAX),
                        None => head.append_float(id, t, columns.values[i], start, i64::MAX),
                    });
                }
            }
            all.push(series.labels);
        }
        for shard in self.shards.iter().step_by(2) {
            shard.state.write().head.close(0);
        }
        for (series, t, v) in late {
            let Some(labels) = all.get(*series) else { continue };
            self.write(labels, |head, id| head.append_float(id, *t, f64::from(*v), 0, i64::MAX));
        }
        for (n, (series, t)) in exemplars.iter().enumerate() {
            let Some(labels) = all.get(*series) else { continue };
            let trace = Labels::from_pairs([("trace_id", n.to_string().as_str())]);
            self.write(labels, |head, id| head.append_exemplar(id, &ExemplarRow { t: *t, v: n as f64, labels: trace }));
        }
        for labels in &all {
            let text = |t: &str| Arc::from(t);
            let metric = labels.metric();
            let row = MetadataRow { metric: text(metric), kind: MetricType::Gauge, help: text("help"), unit: text("") };
            self.write(labels, |head, _| head.put_metadata(&TenantId::anonymous(), row));
        }
        all
    }
}

fn job(kind: QueryKind) -> QueryJob {
    QueryJob { tenant: TenantId::anonymous(), kind, text: "test".into(), times: None, reach: Default::default() }
}

/// Runs every kind of read other than PromQL (series, labels, exemplars and so on) and returns the results as text.
async fn look_up(queries: &Arc<Queries>, matchers: &[Matcher], range: TimeRange) -> String {
    let (matchers, selectors) = (matchers.to_vec(), vec![matchers.to_vec()]);
    let owned_selectors = selectors.clone();
    let found = queries.look_up(&Reader::UNRESTRICTED, job(QueryKind::Series), move |querier, active| {
        async move {
            let (tenant, budget, matchers) = (TenantId::anonymous(), &*active.budget, &matchers);
            let mut out = vec![
                format!("{:?}", querier.series(&tenant, &owned_selectors, range, budget).await?),
                format!("{:?}", querier.series(&tenant, &[], range, budget).await?),
                format!("{:?}", querier.label_names(&tenant, &owned_selectors, range, budget).await?),
                format!("{:?}", querier.label_names(&tenant, &[], range, budget).await?),
                format!("{:?}", querier.label_names(&tenant, &[], TimeRange::all(), budget).await?),
            ];
            for name in ["__name__", "a", "le", "nothing"] {
                out.push(format!("{:?}", querier.label_values(&tenant, name, &owned_selectors, range, budget).await?));
                out.push(format!("{:?}", querier.label_values(&tenant, name, &[], range, budget).await?));
            }
            out.push(format!("{:?}", querier.exemplars(&tenant, &owned_selectors, range, budget).await?));
            for metric in [None, Some("m"), Some("nothing")] {
                out.push(format!("{:?}", querier.metadata(&tenant, metric, budget).await?));
            }
            out.push(format!("{:?}", querier.statistics(&tenant, 5, budget).await?));
            for matchers in [&matchers[..], &[]] {
                let counts = querier.label_counts(&tenant, matchers, budget).await?;
                let mut names: Vec<_> = counts
                    .names
                    .into_iter()
                    .map(|(name, values)| {
                        let mut values: Vec<_> = values.into_iter().collect();
                        values.sort();
                        (name, values)
                    })
                    .collect();
                names.sort();
                out.push(format!("{} {names:?}", counts.series));
            }
            out.push(format!("{:?}", querier.settled(&tenant, budget, i64::MAX / 2).await?));
            out.push(querier.table_blocks(&tenant, budget).await?.raw.len().to_string());
            Ok(out)
        }
        .boxed()
    });
    let mut out = found.await.unwrap().value;
    let newest = queries
        .newest(&Reader::UNRESTRICTED, job(QueryKind::Federate), selectors.clone(), range.end, Labels::empty())
        .await;
    out.push(format!("{:?}", newest.unwrap().value));
    let query = ReadQuery { matchers: selectors[0].clone(), range };
    let samples =
        queries.read_samples(&Reader::UNRESTRICTED, job(QueryKind::Read), vec![query], ReadOptions::default()).await;
    out.push(format!("{:?}", samples.unwrap().value));
    out.join("\n")
}

/// Runs a query for an unrestricted reader.
async fn run(queries: &Queries, request: QueryRequest) -> Result<QueryOutput, QueryError> {
    queries.run(&Reader::UNRESTRICTED, request, QueryObservers::default(), Precision::Exact).await
}

fn request(text: &str, times: Times) -> QueryRequest {
    let (tenant, text) = (TenantId::anonymous(), text.to_owned());
    let (timeout, lookback_ms, count_samples, no_cache, partial) = Default::default();
    QueryRequest {
        tenant,
        sources: Vec::new(),
        resolution: Default::default(),
        text,
        times,
        timeout,
        lookback_ms,
        count_samples,
        no_cache,
        partial,
    }
}

async fn run_query(queries: &Arc<Queries>, text: &str, times: Times) -> String {
    let (result, samples) = run_and_count(queries, text, times).await;
    format!("{result} {samples}")
}

/// Also returns the samples read. A divided query reads more if it repeats an expression.
async fn run_and_count(queries: &Arc<Queries>, text: &str, times: Times) -> (String, u64) {
    match run(queries, request(text, times)).await {
        // Use the `Debug` output: it is exact for floats and, unlike `==`, treats NaNs as equal.
        Ok(response) => {
            let result = &response.result;
            (format!("{:?} {:?}", result.value, result.annotations), result.stats.samples_read)
        }
        Err(e) => (format!("{e}"), 0),
    }
}

fn matchers() -> impl Strategy<Value = Vec<Matcher>> {
    let op = select(&[MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex][..]);
    let one =
        (select(&["__name__", "a", "b", "job", "le"][..]), op, select(&["m", "x", "1", "", "x|y", ".+", ".*"][..]));
    vec(one.prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap()), 1..3)
}

fn times() -> impl Strategy<Value = Times> {
    let grid = (0..300i64, 1..12i64, select(&[15_000i64, 30_000, 7_000][..])).prop_map(|(start, n, step)| {
        let start = start * 1000;
        Times::Range(StepGrid { start, end: start + n * step, step })
    });
    prop_oneof![1 => (0..500i64).prop_map(|t| Times::Instant(t * 1000)), 2 => grid]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn results_do_not_depend_on_which_shards_are_local(
        data in data::data(),
        late in vec((0usize..8, 0i64..600_000, 0u8..4), 0..120),
        exemplars in vec((0usize..8, 0i64..600_000), 0..8),
        queries in vec((query::query(), times()), 6),
        lookups in vec((matchers(), 0i64..600_000, 0i64..600_000), 3),
        shard_mask in 0u32..(1 << SHARDS) - 1,
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let world = World::new().await;
            world.fill(&data, &late, &exemplars).await;
            let (full, sparse) = (world.full_node(), world.queries(shard_mask, 1 << 30, world.read_head_rpc()));
            let fanout = world.distributing_queries(shard_mask, 1 << 30, world.read_head_rpc(), Some(world.evaluate()));
            for (query, times) in &queries {
                for query in [query.clone(), format!("sum by (a) ({query})"), format!("avg(rate({query}[2m]))")] {
                    let want = run_and_count(&full, &query, *times).await;
                    prop_assert_eq!(&run_and_count(&sparse, &query, *times).await, &want, "{} {:?}", query, times);
                    let (result, samples) = run_and_count(&fanout, &query, *times).await;
                    prop_assert_eq!(&result, &want.0, "{} {:?}, distributed", query, times);
                    prop_assert!(samples >= want.1, "{} {:?}: {} of {} samples", query, times, samples, want.1);
                }
            }
            for (matchers, a, b) in &lookups {
                let range = TimeRange::new(*a.min(b), *a.max(b));
                let (want, got) = (look_up(&full, matchers, range).await, look_up(&sparse, matchers, range).await);
                prop_assert_eq!(got, want, "{:?} {:?}", matchers, range);
            }
            Ok(())
        })?;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instant_query_reads_one_sample_of_a_series_that_has_turned_from_histograms_to_floats() {
    let world = World::new().await;
    world.write(&Labels::from_pairs([("__name__", "h")]), |head, id| {
        head.append_histogram(id, 0, Arc::default(), 0, i64::MAX);
        head.append_float(id, 1000, 1.0, 0, i64::MAX);
        head.append_float(id, 2000, 2.0, 0, i64::MAX);
    });
    for node in [world.full_node(), world.queries(0, 1 << 30, world.read_head_rpc())] {
        assert_eq!(run(&node, request("h", Times::Instant(3000))).await.unwrap().result.stats.samples_read, 1);
    }
}

/// Encodes a head part with several windows, out-of-order samples, start timestamps and exemplars.
fn part(kind: HeadPartKind<'_>) -> Vec<u8> {
    let (tenant, mut head) = (TenantId::anonymous(), Head::new(HeadOptions::default(), 0));
    for n in 0..3 {
        let labels = Labels::from_pairs([("__name__", "x"), ("n", n.to_string().as_str())]);
        let id = head.get_or_create(&tenant, n, labels.canonical());
        for t in [30_000, 10_000, 8_000_000] {
            head.append_float(id, t, n as f64, 5, i64::MAX);
        }
        head.append_exemplar(id, &ExemplarRow { t: 30_000, v: 1.0, labels: labels.clone() });
    }
    let no_limit = |_| Ok::<(), !>(());
    let part = HeadReader::new(&mut &head, &tenant).part(kind, &[], TimeRange::all(), no_limit).unwrap();
    part.into_frames().flat_map(Result::unwrap).collect()
}

/// Decodes bytes as a head part and reads all its contents.
fn decode_part(bytes: &[u8]) -> Result<(), String> {
    let (tenant, all) = (TenantId::anonymous(), TimeRange::all());
    let mut reader = PartReader::default();
    reader.read(bytes).map_err(|e| e.to_string())?;
    let head = reader.finish().ok_or("the part is truncated")?;
    let mut columns = Columns::default();
    for series in head.select(&tenant, &[], all) {
        let mut cursor = series.into_cursor();
        while cursor.next(&mut columns).map_err(|e| e.to_string())? {}
    }
    assert!(head.label_names(&tenant, &[], TimeRange::new(0, 5)).len() <= bytes.len());
    assert!(head.exemplars(&tenant, &[], all).len() <= bytes.len());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn decoding_arbitrary_bytes_as_a_part_never_panics(
        bytes in vec(any::<u8>(), 0..60),
        kind in 0usize..3,
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let whole = part([HeadPartKind::Samples, HeadPartKind::Exemplars, HeadPartKind::Counts][kind]);
        prop_assert_eq!(decode_part(&whole), Ok(()));
        prop_assert!(decode_part(&whole[..whole.len() - 1]).is_err());
        let _ = decode_part(&[&whole[..8], &bytes].concat());
        // Mutate the payloads and recompute their checksums.
        let (mut changed, mut rest) = (whole[..8].to_vec(), &whole[8..]);
        while !rest.is_empty() {
            let len = u64::from_le_bytes(rest[1..9].try_into().unwrap()) as usize;
            let mut section = rest[..9 + len].to_vec();
            for (at, byte) in &changes {
                if len > 0 && at.index(3) == 0 {
                    section[9 + at.index(len)] ^= byte;
                }
            }
            changed.extend_from_slice(&section);
            changed.extend_from_slice(&crc32fast::hash(&section).to_le_bytes());
            rest = &rest[9 + len + 4..];
        }
        let _ = decode_part(&changed);
    }
}

/// Returns a world with the given number of series, of 120 samples each, hashed over the shards.
async fn filled_world(series: usize) -> World {
    let world = World::new().await;
    for n in 0..series {
        let labels = Labels::from_pairs([("__name__", "x"), ("n", n.to_string().as_str())]);
        world.write(&labels, |head, id| {
            (0..120).for_each(|i| {
                head.append_float(id, i * 15_000, (n as i64 * i % 7) as f64, 0, i64::MAX);
            });
        });
    }
    world
}

fn peer_error() -> PeerError {
    PeerError::Unknown(NodeId(1))
}

const COUNT: &str = "count(x)";
const NOW: Times = Times::Instant(1_800_000);

#[tokio::test(flavor = "multi_thread")]
async fn a_part_above_the_query_budget_is_aborted_while_streaming() {
    // Any other query would try again in pieces.
    const RAW: &str = "x[1m]";
    let world = filled_world(6000).await;
    let received = Arc::new(AtomicUsize::new(0));
    let (read_head, counter) = (world.read_head_rpc(), Arc::clone(&received));
    let count: ReadHeadRpc = Arc::new(move |node, mut request| {
        // Imitate a server that ignores the caller's limit.
        request.max_bytes = u64::MAX;
        let counter = Arc::clone(&counter);
        let count = move |_: &_| {
            counter.fetch_add(1, Ordering::Relaxed);
        };
        read_head(node, request).inspect(count).boxed()
    });
    let unlimited = world.queries(0, 1 << 30, Arc::clone(&count));
    let want = run_query(&world.full_node(), RAW, NOW).await;
    assert_eq!(run_query(&unlimited, RAW, NOW).await, want);
    let replies = received.swap(0, Ordering::Relaxed);
    assert!(replies > 8, "each part must span several replies: {replies}");
    let error = run_query(&world.queries(0, 700_000, count), RAW, NOW).await;
    assert!(error.contains("query.max_bytes is 700000"), "{error}");
    assert!(received.load(Ordering::Relaxed) < replies);
    // The server also enforces the limit.
    let error = run_query(&world.queries(0, 700_000, world.read_head_rpc()), RAW, NOW).await;
    assert!(error.contains("query.max_bytes is"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_stream_is_retried_and_never_gives_a_partial_result() {
    let world = filled_world(3000).await;
    let attempts = Arc::new(parking_lot::Mutex::new(std::collections::BTreeMap::<u64, u32>::new()));
    let (read_head, counter) = (world.read_head_rpc(), Arc::clone(&attempts));
    let flaky_rpc: ReadHeadRpc = Arc::new(move |node, request| {
        let mut attempts = counter.lock();
        let attempt = attempts.entry(request.group).or_default();
        *attempt += 1;
        let replies = read_head(node, request);
        match attempt {
            1 => replies.take(1).chain(stream::iter([Err(peer_error())])).boxed(),
            2 => replies.take(1).boxed(),
            _ => replies,
        }
    });
    let sparse = world.queries(0, 1 << 30, flaky_rpc);
    assert_eq!(run_query(&sparse, COUNT, NOW).await, run_query(&world.full_node(), COUNT, NOW).await);
    assert!(attempts.lock().values().eq(&[3; SHARDS as usize]), "{:?}", attempts.lock());
}

/// Returns a world with two metrics whose sums depend on the order of additions, and some histograms.
async fn world_with_inexact_sums(series: usize) -> World {
    let world = World::new().await;
    for n in 0..series {
        for metric in ["x_total", "y"] {
            let (n_text, group) = (n.to_string(), (n % 7).to_string());
            let labels = Labels::from_pairs([("__name__", metric), ("n", &n_text), ("g", &group)]);
            world.write(&labels, |head, id| {
                (0..120).for_each(|i| {
                    let v = ((n * 31 + i) as f64 + 0.1).powi(5) * 10f64.powi((n * i) as i32 % 23 - 11);
                    head.append_float(id, i as i64 * 15_000, v, 0, i64::MAX);
                });
            });
        }
    }
    for n in 0..5 {
        let labels = Labels::from_pairs([("__name__", "h"), ("n", n.to_string().as_str())]);
        world.write(&labels, |head, id| {
            (0..120).for_each(|i| {
                head.append_histogram(id, i * 15_000, Default::default(), 0, i64::MAX);
            });
        });
    }
    world
}

/// Counts requests and received bytes.
#[derive(Clone, Default)]
struct Traffic(Arc<[AtomicUsize; 2]>);

impl Traffic {
    fn count_request(&self) {
        self.0[0].fetch_add(1, Ordering::Relaxed);
    }

    fn count_bytes(&self, bytes: usize) {
        self.0[1].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns and resets both counters.
    fn take(&self) -> (usize, usize) {
        (self.0[0].swap(0, Ordering::Relaxed), self.0[1].swap(0, Ordering::Relaxed))
    }
}

fn with_head_traffic(read_head: ReadHeadRpc, traffic: Traffic) -> ReadHeadRpc {
    Arc::new(move |node, request| {
        traffic.count_request();
        let counter = traffic.clone();
        let replies = read_head(node, request);
        replies.inspect(move |reply| counter.count_bytes(reply.as_ref().map_or(0, |p| p.data.len()))).boxed()
    })
}

fn with_fragment_traffic(evaluate: EvaluateRpc, traffic: Traffic) -> EvaluateRpc {
    Arc::new(move |node, request| {
        traffic.count_request();
        let counter = traffic.clone();
        let replies = evaluate(node, request);
        replies.inspect(move |reply| counter.count_bytes(reply.as_ref().map_or(0, |p| p.data.len()))).boxed()
    })
}

/// The evaluation times: one instant and two ranges.
const EVAL_TIMES: [Times; 3] = [
    NOW,
    Times::Range(StepGrid { start: 300_000, end: 1_700_000, step: 35_000 }),
    Times::Range(StepGrid { start: 1_600_000, end: 2_400_000, step: 60_000 }),
];

#[tokio::test(flavor = "multi_thread")]
async fn distributed_aggregations_match_local_evaluation() {
    let world = world_with_inexact_sums(60).await;
    let (heads, fragments) = (Traffic::default(), Traffic::default());
    for shard_mask in [0b0000, 0b0101, 0b0111] {
        // A node with cached results reads fewer samples.
        let full = world.full_node();
        let evaluate = with_fragment_traffic(world.evaluate(), fragments.clone());
        let read_head = with_head_traffic(world.read_head_rpc(), heads.clone());
        let sparse = world.distributing_queries(shard_mask, 1 << 30, read_head, Some(evaluate));
        for query in [
            "sum(x_total)",
            "sum by (g) (rate(x_total[2m]))",
            "avg without (n) (x_total)",
            "avg(x_total / 7)",
            "count by (g) (x_total > 5)",
            "min by (g) (-x_total)",
            "max(clamp(x_total, 0, 1e9))",
            "group without (n, g) (x_total)",
            "sum(increase(x_total[3m] offset 2m))",
            "sum by (g) (x_total @ 900)",
            "sum(rate(x_total[2m])) / sum(rate(x_total[4m]))",
            "sum(rate(x_total[2m])) / count(rate(x_total[2m]))",
            "topk(2, sum by (g) (rate(x_total[2m])))",
            "sum(sum by (g) (x_total))",
            "max_over_time(sum by (g) (rate(x_total[2m]))[5m:30s])",
            // In the next two queries, each shard produces the same annotation.
            "sum by (g) (rate(y[2m]))",
            "sum(quantile_over_time(3, x_total[2m]))",
            "sum({__name__=~\"x_total|y\"})",
            "sum(h)",
            "avg by (n) (rate(h[2m]))",
            "stddev by (g) (x_total)",
            "topk(3, x_total)",
            "quantile(0.5, x_total)",
            "sum(x_total) + sum(x_total + on (n) y)",
            "sum(max_over_time(x_total[5m:1m]))",
            "count_values(\"v\", x_total)",
            "sum(nothing)",
            "sum(histogram_count(h))",
        ] {
            for times in EVAL_TIMES {
                let want = run_query(&full, query, times).await;
                heads.take();
                fragments.take();
                assert_eq!(run_query(&sparse, query, times).await, want, "{query} {times:?} {shard_mask:b}");
                assert_eq!(fragments.take().0, 1, "{query} is evaluated elsewhere");
                // No samples came from remote heads: they only reported where the tenant's settled range ends.
                let head_traffic = heads.take();
                assert!(head_traffic.1 < 1000, "{query}: {head_traffic:?}");
            }
        }
        for query in [
            "sum({__name__=~\"x_total|h\"})",
            "sum(rate({__name__=~\"x_total|y\"}[2m]))",
            "sum by (n) (rate({n=\"1\"}[2m]))",
        ] {
            for times in EVAL_TIMES {
                let want = run_query(&full, query, times).await;
                assert_eq!(run_query(&sparse, query, times).await, want, "{query} {times:?} {shard_mask:b}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn distributed_sums_transfer_far_less_than_heads() {
    let world = world_with_inexact_sums(600).await;
    let (heads, fragments) = (Traffic::default(), Traffic::default());
    let read_head = with_head_traffic(world.read_head_rpc(), heads.clone());
    let plain = world.queries(0b0001, 1 << 30, Arc::clone(&read_head));
    let fanout = world.distributing_queries(
        0b0001,
        1 << 30,
        read_head,
        Some(with_fragment_traffic(world.evaluate(), fragments.clone())),
    );
    for query in ["sum(rate(x_total[5m]))", "avg by (g) (x_total)"] {
        for times in EVAL_TIMES {
            let want = run_query(&plain, query, times).await;
            let head_bytes = heads.take().1;
            assert_eq!(run_query(&fanout, query, times).await, want);
            let distributed_bytes = heads.take().1 + fragments.take().1;
            println!("{query}: {distributed_bytes} bytes instead of {head_bytes}");
            assert!(
                distributed_bytes * 8 < head_bytes,
                "{query} {times:?}: {distributed_bytes} bytes instead of {head_bytes}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_fragment_falls_back_to_local_evaluation() {
    let world = world_with_inexact_sums(20).await;
    let (query, full) = ("sum by (g) (rate(x_total[2m]))", world.full_node());
    let want = run_query(&full, query, NOW).await;
    let evaluate = world.evaluate();
    let reply = |data: &'static [u8]| EvaluateReply { data: data.into(), ..EvaluateReply::default() };
    let failure_reply = |failure: Kind| {
        let failure = Failure { kind: failure.into(), message: "no".into(), ..Failure::default() };
        EvaluateReply { failure: Some(failure), ..EvaluateReply::default() }
    };
    use metrolith::proto::v1::failure::Kind;
    let broken_rpcs: [EvaluateRpc; 8] = [
        Arc::new(|_, _| stream::iter([Err(peer_error())]).boxed()),
        Arc::new(|_, _| stream::empty().boxed()),
        Arc::new(move |_, _| stream::iter([Ok(failure_reply(Kind::Unavailable))]).boxed()),
        Arc::new(move |_, _| stream::iter([Ok(failure_reply(Kind::Limited))]).boxed()),
        Arc::new(move |_, _| stream::iter([Ok(reply(b"\x01garbage"))]).boxed()),
        Arc::new({
            let evaluate = Arc::clone(&evaluate);
            move |node, request| evaluate(node, request).take(1).chain(stream::iter([Err(peer_error())])).boxed()
        }),
        // Imitate a node of another version.
        Arc::new({
            let evaluate = Arc::clone(&evaluate);
            move |node, request| evaluate(node, EvaluateRequest { version: 99, ..request }).boxed()
        }),
        // Imitate a node that responds for the wrong shards.
        Arc::new(move |node, request| evaluate(node, EvaluateRequest { shard_ids: vec![0], ..request }).boxed()),
    ];
    for (n, broken) in broken_rpcs.into_iter().enumerate() {
        let sparse = world.distributing_queries(0b0001, 1 << 30, world.read_head_rpc(), Some(broken));
        assert_eq!(run_query(&sparse, query, NOW).await, want, "{n}");
        assert_eq!(sparse.active().list(None).len(), 0);
    }
}

/// Returns the request for a share that a node with one shard sends.
async fn share_request(world: &World) -> EvaluateRequest {
    let (sent, mut requests) = tokio::sync::mpsc::unbounded_channel();
    let answer = world.evaluate();
    let evaluate: EvaluateRpc = Arc::new(move |node, request| {
        sent.send(request.clone()).unwrap();
        answer(node, request)
    });
    let sparse = world.distributing_queries(0b0001, 1 << 30, world.read_head_rpc(), Some(evaluate));
    run_query(&sparse, "sum(x_total)", NOW).await;
    requests.try_recv().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_rejects_a_share_it_cannot_fully_evaluate() {
    let world = world_with_inexact_sums(5).await;
    let request = share_request(&world).await;
    let error_text = async |queries: &Arc<Queries>, request: EvaluateRequest| {
        let replies: Vec<EvaluateReply> = queries.evaluate(request).collect().await;
        replies.last().unwrap().failure.as_ref().map_or(String::new(), |failure| failure.message.clone())
    };
    let full = world.full_node();
    assert_eq!(error_text(&full, request.clone()).await, "");
    for (changed, expected) in [
        (EvaluateRequest { version: 1, ..request.clone() }, "format version 1"),
        (EvaluateRequest { share: None, ..request.clone() }, "no share"),
        (EvaluateRequest { shard_ids: vec![9], ..request.clone() }, "do not fit"),
        (EvaluateRequest { tenant: "no/tenant".into(), ..request.clone() }, "tenant"),
        (EvaluateRequest { query: "sum(".into(), ..request.clone() }, "parse error"),
        (EvaluateRequest { step: 0, ..request.clone() }, "by 0"),
        (EvaluateRequest { max_bytes: 100, ..request.clone() }, "bytes"),
    ] {
        let error_text = error_text(&full, changed).await;
        assert!(error_text.contains(expected), "{error_text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fragment_is_cancelled_when_its_caller_disconnects() {
    let world = world_with_inexact_sums(5).await;
    let server = world.full_node();
    // The fragment blocks on a shard whose write lock is held.
    let evaluate: EvaluateRpc = {
        let server = Arc::clone(&server);
        Arc::new(move |_, request| server.evaluate(request).map(Ok).boxed())
    };
    let sparse = world.distributing_queries(0b0001, 1 << 30, world.read_head_rpc(), Some(evaluate));
    let shard_state = Arc::clone(&world.shards[3].state);
    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    let (locked_tx, locked_rx) = tokio::sync::oneshot::channel();
    let holder = std::thread::spawn(move || {
        let _write = shard_state.write();
        locked_tx.send(()).unwrap();
        let _ = release_rx.recv();
    });
    locked_rx.await.unwrap();
    let query_task = tokio::spawn(async move { run_query(&sparse, "sum(x_total)", NOW).await });
    while server.active().list(None).is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let fragment = server.active().list(None).pop().unwrap();
    assert_eq!(fragment.job.kind, QueryKind::Fragment);
    query_task.abort();
    while fragment.budget.check().is_ok() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    drop(fragment);
    release_tx.send(()).unwrap();
    holder.join().unwrap();
    while !server.active().list(None).is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_shard_makes_the_query_unavailable() {
    let world = World::new().await;
    let sparse = world.queries(0b0111, 1 << 30, Arc::new(|_, _| stream::iter([Err(peer_error())]).boxed()));
    let names = sparse.look_up(&Reader::UNRESTRICTED, job(QueryKind::Labels), |querier, active| {
        let tenant = TenantId::anonymous();
        async move { querier.label_names(&tenant, &[], TimeRange::all(), &active.budget).await }.boxed()
    });
    let Error { kind, message } = names.await.unwrap_err();
    assert_eq!(kind, Kind::Unavailable);
    assert!(message.starts_with("shard 3 cannot be read: ") && message.contains("no address"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_result_is_returned_only_on_request() {
    let world = filled_world(40).await;
    let failing_rpc: ReadHeadRpc = Arc::new(|_, _| stream::iter([Err(peer_error())]).boxed());
    let full = run(&world.full_node(), request(COUNT, NOW)).await.unwrap();
    let sparse = world.distributing_queries(0b0111, 1 << 30, Arc::clone(&failing_rpc), Some(world.evaluate()));
    let fanout = run(&sparse, request(COUNT, NOW)).await.unwrap();
    assert_eq!(format!("{:?}", fanout.result.value), format!("{:?}", full.result.value));
    // The peer cannot read the shard either.
    let peer = world.queries(0b0111, 1 << 30, Arc::clone(&failing_rpc));
    let evaluate: EvaluateRpc = Arc::new(move |_, request| peer.evaluate(request).map(Ok).boxed());
    let sparse = world.distributing_queries(0b0111, 1 << 30, failing_rpc, Some(evaluate));
    let new_request = || request("count(x) + count(x)", NOW);
    let error = run(&sparse, new_request()).await.unwrap_err();
    assert!(error.to_string().contains("no address"), "{error}");
    let found = run(&sparse, QueryRequest { partial: true, ..new_request() }).await.unwrap();
    let warnings = found.result.annotations.render(Severity::Warning, "", 10);
    assert!(warnings.len() == 1 && warnings[0].contains("partial answer: shard 3 cannot be read: "), "{warnings:?}");
    let QueryValue::Vector(samples) = &found.result.value else { panic!("{found:?}") };
    assert!(matches!(samples[0].sample, Sample::Float(n) if (2.0..80.0).contains(&n)), "{samples:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_is_retried_after_an_internal_error() {
    let world = filled_world(10).await;
    let want = run_query(&world.full_node(), COUNT, NOW).await;
    let (healthy_rpc, failed_groups) = (world.read_head_rpc(), parking_lot::Mutex::new(HashSet::new()));
    let kind = metrolith::proto::v1::failure::Kind::Internal.into();
    let failure = Failure { kind, message: "raft stopped: the disk failed".into(), ..Failure::default() };
    let read_head: ReadHeadRpc = Arc::new(move |node, request| match failed_groups.lock().insert(request.group) {
        false => healthy_rpc(node, request),
        true => {
            stream::iter([Ok(ReadHeadReply { failure: Some(failure.clone()), ..ReadHeadReply::default() })]).boxed()
        }
    });
    assert_eq!(run_query(&world.queries(0, 1 << 30, read_head), COUNT, NOW).await, want);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_replies_are_rejected() {
    let world = filled_world(10).await;
    let node_receiving = |reply: ReadHeadReply| {
        let read_head: ReadHeadRpc = Arc::new(move |_, _| stream::iter([Ok(reply.clone())]).boxed());
        world.queries(0, 1 << 30, read_head)
    };
    let data =
        |data: &'static [u8], raw_bytes| ReadHeadReply { data: data.into(), raw_bytes, ..ReadHeadReply::default() };
    for (reply, error_text) in [
        (data(b"MLHEAD\0\x02", 0), "known version"),
        (data(b"short", 0), "section 0"),
        (data(b"not compressed", 100), "decompress"),
        (data(b"", u32::MAX), "query.max_bytes"),
        (data(b"", 100 << 20), "a reply of 104857600 bytes"),
    ] {
        let error = run_query(&node_receiving(reply), COUNT, NOW).await;
        assert!(error.contains(error_text), "{error}");
    }
}

#[tokio::test]
async fn a_part_reports_its_shards_flush_position() {
    let world = filled_world(1).await;
    for (n, shard) in world.shards.iter().enumerate() {
        let mut state = shard.state.write();
        state.ledger.flushed = n as u64;
        state.ledger.tables.insert("anonymous".into(), 10 + n as u64);
        state.ledger.tables.insert("other".into(), 99);
    }
    for (n, shard) in world.shards.iter().enumerate() {
        let head_request = metrolith::proto::v1::ReadHeadRequest {
            group: shard.group.id().0,
            tenant: "anonymous".into(),
            max_bytes: 1 << 20,
            ..Default::default()
        };
        let replies: Vec<ReadHeadReply> = world.server.serve(head_request).collect().await;
        let floors = replies[0].floors.unwrap();
        assert_eq!((floors.flushed, floors.table_version), (n as u64, Some(10 + n as u64)));
        assert!(replies[1..].iter().all(|reply| reply.floors.is_none()));
    }
    let unknown_group = metrolith::proto::v1::ReadHeadRequest { group: 1, ..Default::default() };
    let replies: Vec<ReadHeadReply> = world.server.serve(unknown_group).collect().await;
    assert!(replies[0].failure.as_ref().unwrap().message.contains("no replica of shard 0 is here"));
}
