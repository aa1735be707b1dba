//! Tests forwarding rows to a node that leads all shards.

use std::time::Duration;

use prometheus_client::registry::Registry;

use super::*;
use crate::decode::exposition::push;
use crate::decode::{DecodeLimits, DecoderPool};
use crate::flush::flusher::{FlushOptions, Flusher};
use crate::flush::history::HistoryWriter;
use crate::forward::by_id::PartById;
use crate::forward::distributor::{Distributor, DistributorContext};
use crate::forward::rows::ShardRows;
use crate::limits::gate::{Gate, GateOptions};
use crate::limits::group_quota::GroupQuotas;
use crate::limits::rates::RateLimiter;
use crate::limits::series_budget::{SeriesBudget, SeriesBudgets};
use crate::limits::series_quota::SeriesQuotas;
use crate::origin::{Priority, RowClass};
use crate::outcome::{self, Reason, Rejections};
use crate::shard::entry::RowKind;
use crate::shard::machine::{ShardMachine, ShardState};
use crate::{Shards, metrics};
use metrolith_catalog::meta::{self, ClusterId, Command, Init, META, Node, Views, shard_group};
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::catalog::actions::TableSchema;
use metrolith_config::{Config, LiveConfig};
use metrolith_env::{Clock, SeededRng, SimDisk, SystemClock};
use metrolith_model::{Batch, Epoch, Labels, MetadataRow, NodeId, SampleRow, ShardId};
use metrolith_raft::peers::{PeerError, Peers};
use metrolith_raft::{Bootstrap, Host, HostOptions, ReplicaId};
use metrolith_storage::head::{Head, HeadOptions};

const SHARDS: u32 = 2;
const SERIES_LIMIT: u64 = 5;
static NOW: std::sync::LazyLock<i64> = std::sync::LazyLock::new(|| clock().now_ms());

struct Leader {
    ingest: Arc<Ingest>,
    host: Host,
    views: Views,
}

fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock::new())
}

/// A node with all shards and a limit of five series.
async fn leader(inflight_bytes: u64) -> Leader {
    let (mut registry, disk) = (Registry::default(), Arc::new(SimDisk::new(1)));
    let raft_metrics = metrolith_raft::Metrics::register(&mut registry);
    let options = HostOptions { segment_bytes: 64 << 10, ..HostOptions::new("/node", NodeId(1)) };
    let host = Host::open(options, disk, clock(), Arc::new(SeededRng::new(3)), raft_metrics).await.unwrap();
    let (machine, views) = meta::MetaMachine::new();
    let group = host.start_group(META, Box::new(machine), Bootstrap::SingleVoter).await.unwrap();
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(1)),
        node: Node { id: NodeId(1), name: "one".into(), ..Node::default() },
        bucket: String::new(),
        replication: 1,
        shards: SHARDS,
        shard_replicas: (0..u64::from(SHARDS)).map(|n| ReplicaId(n + 100)).collect(),
        epoch: Epoch(1),
        tables: Vec::new(),
    };
    group.propose(Command::Init(init).encode()).await.unwrap();
    let (shards, budgets) = (Shards::default(), SeriesBudgets::default());
    for id in (0..SHARDS).map(ShardId) {
        let state = Arc::new(parking_lot::RwLock::new(ShardState::new(Head::new(HeadOptions::default(), 1))));
        let machine = Box::new(ShardMachine::new(Arc::clone(&state), budgets.clone()));
        let group = host.start_group(shard_group(Epoch(1), id), machine, Bootstrap::SingleVoter).await.unwrap();
        shards.add(Arc::new(Shard::new(id, state, group)));
    }
    let metrics = metrics::Metrics::register(&mut registry);
    let never_send = |_, _| panic!("a leader must not forward rows");
    let flusher = Flusher {
        shards: shards.clone(),
        meta: meta::Client { group, views: views.clone(), peers: Peers::default(), clock: clock() },
        views: views.clone(),
        bucket: Bucket::open("memory://").unwrap(),
        schema: TableSchema { version: 1, json: "{}".into(), rules: None },
        clock: clock(),
        options: FlushOptions {
            late_interval: Duration::ZERO,
            out_of_order_ms: 0,
            pressure_bytes: u64::MAX,
            commit_piece_bytes: usize::MAX,
            step_series: 1,
        },
        metrics: metrics.clone(),
        pass: tokio::sync::Mutex::default(),
        trigger: tokio::sync::Notify::new(),
        config: Default::default(),
    };
    let mut config = Config::default();
    config.limits.max_global_series_per_user = SERIES_LIMIT;
    let gate_options = GateOptions { inflight_bytes, head_bytes: 1 << 30, backlog_bytes: u64::MAX };
    let (flusher, quota_shards) = (Arc::new(flusher), shards.clone());
    let ingest = Ingest {
        config: config.into(),
        distributor: Distributor::new(context(NodeId(1), views.clone(), shards, Arc::new(never_send), &metrics)),
        history: HistoryWriter::start(Arc::clone(&flusher), NodeId(1), LiveConfig::default()),
        stored: Default::default(),
        elections: Default::default(),
        shaping: Default::default(),
        ha_senders: Default::default(),
        idleness: Default::default(),
        unstored: Default::default(),
        flusher,
        quotas: SeriesQuotas {
            me: NodeId(1),
            views: views.clone(),
            probes: Default::default(),
            shards: quota_shards,
            budgets: budgets.clone(),
            clock: clock(),
            send: Arc::new(|_, _| Box::pin(async { None })),
            coordinators: Default::default(),
            groups: GroupQuotas::new(LiveConfig::default(), Default::default()),
            sequence: Default::default(),
        },
        rates: Arc::new(RateLimiter::new(clock())),
        senders: Default::default(),
        gate: Gate::new(gate_options, metrics.clone()),
        budgets,
        decoders: DecoderPool::default(),
        series_cache: Default::default(),
        decode_limits: DecodeLimits::default(),
        clock: clock(),
        metrics,
        outcomes: outcome::Metrics::register(&mut registry),
    };
    Leader { ingest: Arc::new(ingest), host, views }
}

fn context(
    me: NodeId,
    views: Views,
    shards: Shards,
    send: crate::forward::distributor::SendRows,
    metrics: &metrics::Metrics,
) -> DistributorContext {
    let (clock, rng, timeout) = (clock(), Arc::new(SeededRng::new(1)), Duration::from_secs(60));
    DistributorContext {
        me,
        views,
        shards,
        send,
        probes: Default::default(),
        timeout,
        clock,
        rng,
        metrics: metrics.clone(),
    }
}

/// A node without shards that sends everything to the leader.
fn remote_distributor(leader: &Leader) -> Distributor {
    let ingest = Arc::clone(&leader.ingest);
    let send: crate::forward::distributor::SendRows = Arc::new(move |node, request| {
        assert_eq!(node, NodeId(1), "the shards are placed on node 1");
        let ingest = Arc::clone(&ingest);
        Box::pin(async move { Ok::<_, PeerError>(ingest.append_rows(request).await) })
    });
    Distributor::new(context(NodeId(2), leader.views.clone(), Shards::default(), send, &leader.ingest.metrics))
}

fn batch(series: std::ops::Range<u32>, value: f64) -> Batch {
    let mut batch = Batch::default();
    for n in series {
        let labels = Labels::from_pairs([("__name__", format!("m{n}"))]);
        push(&mut batch, &TenantId::anonymous(), &labels, SampleRow { t: *NOW, v: value, start: 0 });
    }
    batch
}

/// The sender's series limit is ignored: only the leader has the series counts.
fn request<'a>(tenant: &'a TenantId, batch: &'a Batch, budget: &'a Arc<SeriesBudget>) -> IngestRequest<'a> {
    IngestRequest {
        tenant,
        batch,
        out_of_order_ms: 60_000,
        budget,
        series_limit: 1,
        quotas: None,
        accepts_new_series: true,
        series_out_of_order_ms: None,
    }
}

async fn append(distributor: &Distributor, batch: &Batch) -> Result<WriteOutcome, IngestError> {
    distributor.append(request(&TenantId::anonymous(), batch, &Arc::default())).await
}

/// Sends four series of shard 0 in one message, after `alter` has modified it. The leader knows the first two series.
/// Returns (samples stored, rows to resend, series in the shard), or `None` if the entire part must be resent.
async fn send_known_and_new_series(alter: fn(&mut AppendRequest)) -> Option<(u64, usize, u64)> {
    let leader = leader(1 << 20).await;
    let (tenant, budget, batch) = (TenantId::anonymous(), Arc::default(), batch(0..32, 1.0));
    let request = IngestRequest { series_limit: 0, ..request(&tenant, &batch, &budget) };
    let (map, shard) = (leader.views.current().shard_map, leader.ingest.distributor.context.shards.all()[0].clone());
    let rows: Vec<u32> = (0..32).filter(|n| map.shard_of(batch.series[*n as usize].hash) == shard.id).take(4).collect();
    assert_eq!(shard.append(request, &rows[..2], &[]).await.unwrap().samples, 2);
    let part = PartById::split(request, &shard, &ShardRows { rows, ..ShardRows::default() }).unwrap();
    let mut message = part.message(request, &shard, SHARDS);
    alter(&mut message);
    let reply = leader.ingest.append_rows(message).await;
    let series = shard.state.read().series_of(&tenant);
    leader.host.shutdown().await;
    part.read_reply(request, &reply).map(|(outcome, rest)| (outcome.samples, rest.rows.len(), series))
}

#[tokio::test]
async fn known_and_new_series_take_one_round_trip() {
    assert_eq!(send_known_and_new_series(|_| ()).await, Some((4, 0, 4)));
}

#[tokio::test]
async fn only_new_metadata_is_logged() {
    let leader = leader(1 << 20).await;
    let (tenant, budget) = (TenantId::anonymous(), Arc::default());
    let shard = leader.ingest.distributor.context.shards.all()[0].clone();
    let append = async |help: &str| {
        let row = MetadataRow { metric: "m".into(), kind: Default::default(), help: help.into(), unit: "".into() };
        let batch = Batch { metadata: vec![row], ..Batch::default() };
        shard.append(request(&tenant, &batch, &budget), &[], &[0]).await.unwrap();
        shard.group.read_index().await.unwrap()
    };
    let first = append("old").await;
    assert_eq!([append("old").await, append("new").await], [first, first + 1]);
    leader.host.shutdown().await;
}

#[tokio::test]
async fn attached_rows_are_resent_unless_the_leader_stored_them() {
    let earlier_release = send_known_and_new_series(|message| message.attached = None);
    assert_eq!(earlier_release.await, Some((2, 2, 2)));
    let bad_attachment = send_known_and_new_series(|message| message.attached.as_mut().unwrap().rows.truncate(3));
    assert_eq!(bad_attachment.await, Some((2, 2, 2)));
    let bad_section = send_known_and_new_series(|message| message.section.truncate(3));
    assert_eq!(bad_section.await, None, "the entire part is resent");
}

#[tokio::test]
async fn forwarded_rows_are_stored_like_local_writes() {
    let leader = leader(1 << 20).await;
    let remote_distributor = remote_distributor(&leader);
    let outcome = append(&remote_distributor, &batch(0..4, 1.0)).await.unwrap();
    assert_eq!((outcome.samples, outcome.rejected.total()), (4, 0));
    let series_per_shard = |leader: &Leader| {
        let shards = leader.ingest.distributor.context.shards.all();
        shards.iter().map(|s| s.state.read().series_of(&TenantId::anonymous())).collect::<Vec<_>>()
    };
    assert!(
        series_per_shard(&leader).iter().all(|n| *n > 0),
        "every shard has series: {:?}",
        series_per_shard(&leader)
    );
    let outcome = append(&remote_distributor, &batch(0..4, 1.0)).await.unwrap();
    assert_eq!((outcome.samples, outcome.rejected.total()), (4, 0), "a repeat is stored once and acknowledged");
    let outcome = append(&remote_distributor, &batch(0..4, 2.0)).await.unwrap();
    assert_eq!((outcome.samples, outcome.rejected.count(Reason::NewValueForTimestamp)), (0, 4));
    assert!(outcome.rejected.to_string().contains("another value is stored"), "{}", outcome.rejected);
    let outcome = append(&remote_distributor, &batch(2..9, 1.0)).await.unwrap();
    let over_limit = outcome.rejected.count(Reason::MaxSeriesPerUser);
    assert_eq!(
        (outcome.samples, over_limit, series_per_shard(&leader).iter().sum::<u64>()),
        (3, 4, SERIES_LIMIT),
        "the leader's limit"
    );
    assert_eq!(leader.ingest.budgets.of(&TenantId::anonymous()).active(), SERIES_LIMIT);
    let local_outcome =
        leader.ingest.store(&TenantId::anonymous(), &mut batch(4..6, 1.0), Rejections::default()).await.unwrap();
    assert_eq!(local_outcome.samples + local_outcome.rejected.total(), 2);
    leader.host.shutdown().await;
}

#[tokio::test]
async fn other_nodes_are_tried_after_the_local_leader_fails() {
    let leader = leader(1 << 20).await;
    let distributor = &leader.ingest.distributor;
    let shard = &distributor.context.shards.all()[0];
    let placement_nodes =
        |has_failed| distributor.leader_candidates(shard.group.id(), Some(shard), has_failed).placement_nodes;
    assert_eq!([placement_nodes(false), placement_nodes(true)], [vec![], vec![NodeId(1)]]);
    leader.host.shutdown().await;
}

/// A batch with one sample of a series, `hours` from now.
fn sample_at(series: u32, hours: i64) -> Batch {
    let mut batch = batch(series..series + 1, 1.0);
    batch.samples[0].t = clock().now_ms() + hours * 3_600_000;
    batch
}

#[tokio::test]
async fn a_sample_in_the_future_does_not_make_other_samples_late() {
    let leader = leader(1 << 20).await;
    let remote_distributor = remote_distributor(&leader);
    let stored = async |mut batch: Batch| {
        let stored = leader.ingest.store(&TenantId::anonymous(), &mut batch, Rejections::default()).await;
        stored.unwrap().samples
    };
    assert_eq!(stored(sample_at(0, 0)).await, 1);
    // The receiving node's clock is ahead too, so it accepts the sample.
    assert_eq!(append(&remote_distributor, &sample_at(0, 9)).await.unwrap().samples, 1);
    // Covers existing and new series, written locally and forwarded.
    for series in 0..4 {
        assert_eq!(stored(sample_at(series, 0)).await, 1, "series {series}");
        assert_eq!(stored(sample_at(series, -3)).await, 1, "series {series}");
        assert_eq!(append(&remote_distributor, &sample_at(series, 0)).await.unwrap().samples, 1, "series {series}");
    }
    leader.host.shutdown().await;
}

#[tokio::test]
async fn full_heads_accept_existing_and_recently_retired_series() {
    let leader = leader(1 << 20).await;
    let store = async |series: std::ops::Range<u32>| {
        let stored = leader.ingest.store(&TenantId::anonymous(), &mut batch(series, 1.0), Rejections::default()).await;
        let outcome = stored.unwrap();
        (outcome.samples, outcome.rejected.count(Reason::HeadFull))
    };
    assert_eq!(store(0..2).await, (2, 0));
    leader.ingest.gate.observe((1 << 30) + 1, 0);
    assert_eq!(store(1..3).await, (1, 1));
    for shard in leader.ingest.distributor.context.shards.all().iter() {
        let start = metrolith_model::time::window_start(*NOW);
        shard.group.propose(crate::shard::entry::close_entry(start)).await.unwrap();
        shard.group.propose(crate::shard::entry::flushed_entry(1, &[])).await.unwrap();
        assert_eq!(shard.state.read().head.stats().series, 0);
    }
    assert_eq!(store(0..3).await, (2, 1));
    leader.host.shutdown().await;
}

#[tokio::test]
async fn full_heads_take_a_few_new_series_of_rules_and_reports_from_any_node() {
    let (leader, tenant, budget) = (leader(1 << 20).await, TenantId::anonymous(), Arc::default());
    let (ingest, remote) = (&leader.ingest, remote_distributor(&leader));
    ingest.gate.observe((1 << 30) + 1, 0);
    ingest.distributor.reserves.update(4000, false);
    let forward = async |priority: Priority, series: std::ops::Range<u32>| {
        let (batch, mut outcome) = (batch(series, 1.0), WriteOutcome::default());
        let class = RowClass { kind: RowKind::Samples, priority };
        remote.append_counting(request(&tenant, &batch, &budget), class, &mut outcome).await.unwrap();
        (outcome.samples, outcome.rejected.count(Reason::HeadFull))
    };
    assert_eq!([forward(Priority::Push, 0..1).await, forward(Priority::Scrape, 0..1).await], [(0, 1); 2]);
    assert_eq!(forward(Priority::Rule, 0..100).await, (0, 100), "a rule that explodes");
    assert_eq!(forward(Priority::Report, 0..1).await, (1, 0));
    assert_eq!(ingest.store(&tenant, &mut batch(0..2, 1.0), Rejections::default()).await.unwrap().samples, 2);
    for n in 2..20 {
        let stored = u64::from(u64::from(n) < SERIES_LIMIT);
        assert_eq!(forward(Priority::Rule, n..n + 1).await, (stored, 0), "what the tenant's limit refuses is free");
    }
    leader.host.shutdown().await;
}

#[tokio::test]
async fn an_overloaded_leader_rejects_rows_before_unpacking() {
    let leader = leader(1000).await;
    let _permit = leader.ingest.gate.enter(990).unwrap();
    let e = append(&remote_distributor(&leader), &batch(0..4, 1.0)).await.unwrap_err();
    assert!(matches!(&e, IngestError::Overloaded(reason) if reason.contains("node 1: in-flight requests")), "{e}");
    leader.host.shutdown().await;
}

#[tokio::test]
async fn misrouted_and_malformed_rows_are_rejected() {
    let leader = leader(1 << 20).await;
    let send = |epoch, shard, shards, rows: &'static [u8]| {
        let group = shard_group(Epoch(epoch), ShardId(shard)).0;
        leader.ingest.append_rows(AppendRequest {
            group,
            shards,
            rows: rows.into(),
            uncompressed_bytes: 0,
            ..Default::default()
        })
    };
    let cases = [
        (send(0, 0, SHARDS, b"").await, FailureKind::StaleEpoch),
        (send(1, 0, SHARDS + 1, b"").await, FailureKind::Invalid),
        (send(2, 0, SHARDS, b"").await, FailureKind::Unavailable),
        (send(1, SHARDS, SHARDS, b"").await, FailureKind::NotFound),
        (send(1, 0, SHARDS, b"rows").await, FailureKind::Invalid),
        (
            leader.ingest.append_rows(AppendRequest { shards: SHARDS, ..AppendRequest::default() }).await,
            FailureKind::NotFound,
        ),
    ];
    for (n, (reply, want)) in cases.into_iter().enumerate() {
        let failure = reply.failure.unwrap();
        assert_eq!(failure.kind(), want, "case {n}: {}", failure.message);
    }
    // Send all rows to one shard, although some belong to the other.
    let (tenant, budget) = (TenantId::anonymous(), SeriesBudgets::default().of(&TenantId::anonymous()));
    let batch = batch(0..8, 1.0);
    let request = request(&tenant, &batch, &budget);
    let group = shard_group(Epoch(1), ShardId(0));
    let packed = crate::forward::rows::pack(request, group, &[0, 1, 2, 3, 4, 5, 6, 7], &[]).unwrap();
    let misplaced = AppendRequest {
        group: group.0,
        shards: SHARDS,
        rows: packed.bytes,
        uncompressed_bytes: 0,
        ..Default::default()
    };
    let failure = leader.ingest.append_rows(misplaced).await.failure.unwrap();
    assert_eq!((failure.kind(), failure.message.as_str()), (FailureKind::Invalid, "a row does not belong to shard 0"));
    leader.host.shutdown().await;
}

#[tokio::test]
async fn the_leader_lifts_its_series_limit_on_request() {
    let (leader, tenant, budget) = (leader(1 << 20).await, TenantId::anonymous(), Arc::default());
    let (batch, mut outcome) = (batch(0..100, 1.0), WriteOutcome::default());
    assert!(batch.series.len() as u64 > SERIES_LIMIT);
    let request = IngestRequest { series_limit: IngestRequest::UNLIMITED, ..request(&tenant, &batch, &budget) };
    remote_distributor(&leader)
        .append_counting(request, RowClass::pushed(RowKind::Samples), &mut outcome)
        .await
        .unwrap();
    assert_eq!(outcome.samples, 100);
    leader.host.shutdown().await;
}
