//! Tests leader discovery and retries against mock nodes.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::*;
use crate::decode::exposition::push;
use crate::forward::attempt::{failure, response};
use crate::limits::series_budget::SeriesBudget;
use crate::outcome::Reason;
use metrolith_catalog::meta::{ClusterId, Command, Init, MetaMachine, Node, Placement};
use metrolith_env::SeededRng;
use metrolith_env::clock::ManualClock;
use metrolith_formats::proto::v1::Failure;
use metrolith_formats::proto::v1::failure::Kind as FailureKind;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::{Batch, Epoch, Labels, SampleRow, TenantId};
use metrolith_raft::{Peer, RaftError, ReplicaId, StateMachine};

/// The expected target node and its response, for each request. Each response takes 100 ms.
type ScriptedResponses = Vec<(u64, Result<AppendReply, PeerError>)>;

/// A shard map of epoch 1. Its replicas are placed on node 1 but not started.
fn meta(shards: u32) -> (MetaMachine, Views) {
    let (mut machine, views) = MetaMachine::new();
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(1)),
        node: Node { id: NodeId(1), name: "one".into(), ..Node::default() },
        bucket: String::new(),
        replication: 1,
        shards,
        shard_replicas: (0..u64::from(shards)).map(|n| ReplicaId(n + 100)).collect(),
        epoch: Epoch(1),
        tables: Vec::new(),
    };
    machine.apply(1, &Command::Init(init).encode());
    (machine, views)
}

/// A distributor on node 1, which has no replica. Requests must go to the nodes in `responses`, in order.
fn distributor(views: Views, responses: ScriptedResponses) -> (Distributor, Arc<Mutex<VecDeque<AppendRequest>>>) {
    let (clock, requests) = (Arc::new(ManualClock::at(0)), Arc::new(Mutex::new(VecDeque::new())));
    let (responses, mock_clock, recorded_requests) =
        (Mutex::new(VecDeque::from(responses)), Arc::clone(&clock), Arc::clone(&requests));
    let send: SendRows = Arc::new(move |node, request| {
        let (expected, response) = responses.lock().pop_front().expect("no further request is expected");
        assert_eq!(node, NodeId(expected));
        recorded_requests.lock().push_back(request);
        mock_clock.set(mock_clock.now_ms() + 100);
        Box::pin(async move { response })
    });
    let context = DistributorContext {
        me: NodeId(1),
        views,
        shards: Shards::default(),
        send,
        probes: PeerProbes::default(),
        timeout: Duration::from_secs(1),
        clock,
        rng: Arc::new(SeededRng::new(1)),
        metrics: Metrics::register(&mut prometheus_client::registry::Registry::default()),
    };
    (Distributor::new(context), requests)
}

/// A batch of `series` series with one sample each.
fn batch(series: u32) -> Batch {
    let mut batch = Batch::default();
    for n in 0..series {
        let labels = Labels::from_pairs([("__name__", format!("m{n}"))]);
        push(&mut batch, &TenantId::anonymous(), &labels, SampleRow { t: 1, v: 1.0, start: 0 });
    }
    batch
}

async fn append(distributor: &Distributor, batch: &Batch) -> Result<WriteOutcome, IngestError> {
    let (tenant, budget) = (TenantId::anonymous(), Arc::new(SeriesBudget::default()));
    let request = IngestRequest {
        tenant: &tenant,
        batch,
        out_of_order_ms: 0,
        budget: &budget,
        series_limit: 0,
        quotas: None,
        accepts_new_series: true,
        series_out_of_order_ms: None,
    };
    distributor.append(request).await
}

fn success(samples: u64) -> Result<AppendReply, PeerError> {
    let mut outcome = WriteOutcome { samples, ..WriteOutcome::default() };
    outcome.rejected.add(Reason::SampleTooOld, 1, || "m0".into());
    Ok(response(&outcome))
}

fn not_leader(leader: u64) -> Result<AppendReply, PeerError> {
    let leader = (leader > 0).then_some((ReplicaId(9), Peer { node: NodeId(leader) }));
    raft_failure(&RaftError::NotLeader { group: GroupId(1 << 32 | 1), leader })
}

fn raft_failure(e: &RaftError) -> Result<AppendReply, PeerError> {
    Ok(AppendReply { failure: Some(failure(&IngestError::Raft(e.clone()))), ..AppendReply::default() })
}

fn failure_of_kind(kind: FailureKind) -> Result<AppendReply, PeerError> {
    Ok(AppendReply { failure: Some(Failure::new(kind, "mock failure".into())), ..AppendReply::default() })
}

const GROUP: GroupId = GroupId(1 << 32 | 1);

#[tokio::test(start_paused = true)]
async fn a_slow_commit_is_awaited_only_while_disks_are_slow() {
    let (_machine, views) = meta(1);
    let ((mut distributor, _), clock) = (distributor(views, Vec::new()), Arc::new(ManualClock::at(0)));
    distributor.context.clock = Arc::clone(&clock) as _;
    distributor.context.send = Arc::new(move |_, _| {
        let clock = Arc::clone(&clock);
        Box::pin(async move {
            clock.set(clock.now_ms() + 4000);
            tokio::time::sleep(Duration::from_secs(4)).await;
            success(1)
        })
    });
    distributor.hints.set(GROUP, NodeId(2));
    assert!(matches!(append(&distributor, &batch(1)).await, Err(IngestError::AppendTimeout { .. })));
    distributor.hints.set(GROUP, NodeId(2));
    distributor.timing.record_fsync(Duration::from_secs(1));
    assert_eq!(append(&distributor, &batch(1)).await.unwrap().samples, 1);
}

#[tokio::test]
async fn a_redirect_is_followed_immediately_and_cached() {
    let (_machine, views) = meta(1);
    let (distributor, requests) = distributor(views, vec![(2, not_leader(3)), (3, success(2)), (3, success(3))]);
    distributor.hints.set(GROUP, NodeId(2));
    let outcome = append(&distributor, &batch(3)).await.unwrap();
    assert_eq!((outcome.samples, outcome.rejected.count(Reason::SampleTooOld)), (2, 1), "counted once");
    append(&distributor, &batch(3)).await.unwrap();
    let requests = requests.lock();
    assert_eq!(requests[0].rows, requests[1].rows, "the same rows");
    assert_eq!((requests[0].group, requests[0].shards), (GROUP.0, 1));
    assert_eq!(distributor.context.metrics.forwarded_rows.get(), 6);
}

#[tokio::test]
async fn rows_are_resent_until_an_attempt_succeeds() {
    let (_machine, views) = meta(1);
    let responses = vec![
        (2, raft_failure(&RaftError::Unknown { group: GROUP })),
        (3, Err(PeerError::Unknown(NodeId(3)))),
        (3, not_leader(2)),
        (2, failure_of_kind(FailureKind::Unavailable)),
        (2, success(3)),
    ];
    let (distributor, requests) = distributor(views, responses);
    let has_sent = |n: usize| requests.lock().len() == n;
    // The hint changes between attempts, as if other requests had updated it.
    distributor.hints.set(GROUP, NodeId(2));
    let update_hints = async {
        for (sent_count, node) in [(1, 3), (2, 3), (4, 2)] {
            while !has_sent(sent_count) {
                tokio::task::yield_now().await;
            }
            distributor.hints.set(GROUP, NodeId(node));
        }
    };
    let batch = batch(3);
    let (outcome, ()) = futures::join!(append(&distributor, &batch), update_hints);
    let outcome = outcome.unwrap();
    assert_eq!((outcome.samples, outcome.rejected.total()), (3, 1), "only the last attempt counts");
    assert!(has_sent(5));
}

#[tokio::test]
async fn a_timeout_reports_the_last_error() {
    let (_machine, views) = meta(1);
    let responses = (0..10).map(|_| (2, failure_of_kind(FailureKind::Unavailable))).collect();
    let (distributor, requests) = distributor(views, responses);
    let reset_hint = async {
        loop {
            distributor.hints.set(GROUP, NodeId(2));
            tokio::task::yield_now().await;
        }
    };
    let batch = batch(1);
    let e = tokio::select! { outcome = append(&distributor, &batch) => outcome.unwrap_err(), () = reset_hint => unreachable!() };
    assert_eq!((e.kind(), requests.lock().len()), (Kind::Unavailable, 10));
    let want = "append to shard 0: not accepted within 1s after 10 attempts, last error: node 2: mock failure";
    assert_eq!(e.to_string(), want);
}

#[tokio::test]
async fn permanent_failures_are_not_retried() {
    for (response, kind) in [
        (failure_of_kind(FailureKind::Limited), Kind::Unavailable),
        (failure_of_kind(FailureKind::Invalid), Kind::Invalid),
    ] {
        let (_machine, views) = meta(1);
        let (distributor, requests) = distributor(views, vec![(2, response)]);
        distributor.hints.set(GROUP, NodeId(2));
        let e = append(&distributor, &batch(1)).await.unwrap_err();
        assert!(e.to_string().contains("node 2: mock failure"), "{e}");
        assert_eq!((e.kind(), requests.lock().len()), (kind, 1));
    }
}

/// Begins epoch 2 with two shards, led by node 3.
fn reshard(machine: &mut MetaMachine, distributor: &Distributor) {
    let shards = (0..2).map(|n| Placement::single(ReplicaId(200 + n), NodeId(1))).collect();
    machine.apply(2, &Command::Reshard { epoch: Epoch(2), shards, spread: None }.encode());
    (0..2).for_each(|n| distributor.hints.set(shard_group(Epoch(2), ShardId(n)), NodeId(3)));
}

#[tokio::test]
async fn rows_of_a_sealed_shard_are_split_again_once_the_next_epoch_is_known() {
    let (mut machine, views) = meta(1);
    let responses = vec![(2, failure_of_kind(FailureKind::StaleEpoch)), (3, success(1)), (3, success(2))];
    let (distributor, requests) = distributor(views, responses);
    distributor.hints.set(GROUP, NodeId(2));
    let batch = batch(8);
    let reshard = async {
        while requests.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        reshard(&mut machine, &distributor);
    };
    let (outcome, ()) = futures::join!(append(&distributor, &batch), reshard);
    assert_eq!(outcome.unwrap().samples, 3);
    let requests = requests.lock();
    let groups: Vec<_> = requests.iter().map(|r| (r.group, r.shards)).collect();
    assert_eq!(groups, [(GROUP.0, 1), (2 << 32 | 1, 2), (2 << 32 | 2, 2)]);
    let rows = |n: usize| {
        let (mut batch, request) = (Batch::default(), &requests[n]);
        crate::forward::rows::ForwardedRows::read(&request.rows).unwrap().decode(&mut batch).unwrap();
        batch.series.len()
    };
    assert_eq!((rows(0), rows(1) + rows(2)), (8, 8), "each row once");
}

#[tokio::test]
async fn rows_go_to_the_old_shard_only_until_it_reports_being_sealed() {
    let (mut machine, views) = meta(1);
    let next_epoch = || [(3, success(1)), (3, success(2))];
    let responses = [(2, success(8)), (2, failure_of_kind(FailureKind::StaleEpoch))].into_iter().chain(next_epoch());
    let (distributor, requests) = distributor(views, responses.chain(next_epoch()).collect());
    distributor.hints.set(GROUP, NodeId(2));
    reshard(&mut machine, &distributor);
    for _ in 0..3 {
        append(&distributor, &batch(8)).await.unwrap();
    }
    let groups: Vec<_> = requests.lock().iter().map(|r| r.group).collect();
    let [one, two] = [2 << 32 | 1, 2 << 32 | 2];
    assert_eq!(groups, [GROUP.0, GROUP.0, one, two, one, two]);
}

#[tokio::test]
async fn append_fails_without_a_shard_map() {
    let (_machine, views) = MetaMachine::new();
    let (distributor, _) = distributor(views, Vec::new());
    let e = append(&distributor, &batch(1)).await.unwrap_err();
    assert_eq!(e.kind(), Kind::Unavailable, "{e}");
}
