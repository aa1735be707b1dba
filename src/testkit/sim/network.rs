//! The simulated network: messages are delayed, reordered and lost, and links are cut in one or both directions.
//!
//! *Invariants:*
//! - All traffic between nodes, Raft included, goes through the real gRPC client and service.
//! - A message is handled by the process that is alive on arrival, whether or not the sender still waits.
//! - Only a live process sends a response.
//! - The sender detects a loss within [`RESPONSE_TIMEOUT`], as on a connection that times out. A slow response is no loss.
//! - The calls to a node take turns on its bandwidth. A frame that a call has begun to send is sent completely.
//!
//! *Not here:* message contents (`raft`), request handling (`api::grpc`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError, http};

use super::Planted;
use super::conditions::Conditions;
use super::world::World;
use metrolith_api::grpc::PeerService;
use metrolith_env::{Rng, SeededRng};
use metrolith_formats::proto::v1::peer_server::PeerServer;
use metrolith_formats::proto::v1::{
    ExchangeRequest, ExchangeResponse, RaftMessage, ReadIndexReply, ReadIndexRequest, RequestPayload, ResponsePayload,
};
use metrolith_raft::peers::SimulatedHandler;
use metrolith_raft::peers::simulated_grpc as grpc;
use metrolith_raft::{GroupId, leader_of, vote_of};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// What a call sends in one turn, as in HTTP/2.
const TURN_BYTES: usize = 16 << 10;

/// The loss rate of all links, and the delay that they add to that of the conditions.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkQuality {
    /// Lost messages per thousand.
    pub(super) lost: u64,
    /// The minimum and maximum delay in microseconds.
    pub(super) delay_us: (u64, u64),
}

pub(super) const HEALTHY_LINKS: LinkQuality = LinkQuality { lost: 0, delay_us: (100, 1_000) };

pub(super) struct Network {
    rng: SeededRng,
    state: Mutex<NetworkState>,
    pub(super) requests: AtomicU64,
}

struct NetworkState {
    quality: LinkQuality,
    conditions: Conditions,
    /// When the bytes that are queued for each node will have passed.
    busy_until: BTreeMap<u64, Instant>,
    received_bytes: BTreeMap<u64, u64>,
    /// Cut links, as directed `(from, to)` pairs.
    cut: BTreeSet<(u64, u64)>,
    /// All Raft messages of this group are dropped.
    isolated: Option<GroupId>,
    listeners: BTreeMap<u64, Listener>,
}

/// The gRPC server of a process.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) server: PeerServer<PeerService>,
    pub(super) alive: Arc<AtomicBool>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        let state = NetworkState {
            quality: HEALTHY_LINKS,
            conditions: Conditions::FAST,
            busy_until: BTreeMap::new(),
            received_bytes: BTreeMap::new(),
            cut: BTreeSet::new(),
            isolated: None,
            listeners: BTreeMap::new(),
        };
        Self { rng: SeededRng::new(seed), state: Mutex::new(state), requests: AtomicU64::new(0) }
    }

    pub(super) fn set_quality(&self, quality: LinkQuality) {
        self.state.lock().quality = quality;
    }

    pub(super) fn set_conditions(&self, conditions: Conditions) {
        self.state.lock().conditions = conditions;
    }

    /// The size of all requests and responses that were sent to `node` while it was reachable.
    pub(super) fn received_bytes(&self, node: u64) -> u64 {
        self.state.lock().received_bytes.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn cut(&self, links: impl IntoIterator<Item = (u64, u64)>) {
        self.state.lock().cut.extend(links);
    }

    /// Drops all messages between the replicas of `group`; `None` restores delivery.
    pub(super) fn isolate(&self, group: Option<GroupId>) {
        self.state.lock().isolated = group;
    }

    /// Restores all cut links. Link quality and an isolated group stay as they are.
    pub(super) fn heal(&self) {
        self.state.lock().cut.clear();
    }

    pub(super) fn add_listener(&self, node: u64, listener: Listener) {
        self.state.lock().listeners.insert(node, listener);
    }

    pub(super) fn remove_listener(&self, node: u64) {
        self.state.lock().listeners.remove(&node);
    }

    fn listener(&self, node: u64) -> Option<Listener> {
        self.state.lock().listeners.get(&node).cloned()
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    fn latency(&self, from: u64, to: u64) -> Duration {
        self.state.lock().conditions.latency(from, to)
    }

    /// Queues for `time` of a node's link, and returns when that ends.
    fn reserve(&self, node: u64, time: Duration) -> Instant {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let busy_until = state.busy_until.entry(node).or_insert(now);
        *busy_until = now.max(*busy_until) + time;
        *busy_until
    }

    /// Waits for a message's transit time and returns whether it arrives.
    async fn transmit(&self, from: u64, to: u64) -> bool {
        let (lost, delay) = {
            let state = self.state.lock();
            let LinkQuality { lost, delay_us: (min, max) } = state.quality;
            let lost = state.cut.contains(&(from, to)) || self.rng.below(1000) < lost;
            (lost, min + self.rng.below(max - min + 1))
        };
        if lost {
            return false;
        }
        tokio::time::sleep(self.latency(from, to) + Duration::from_micros(delay)).await;
        !self.is_cut(from, to)
    }
}

/// Waits until the bandwidth of `to` has let a frame pass.
async fn carry(world: &Arc<World>, from: u64, to: u64, bytes: usize) -> Result<(), StdError> {
    let megabits = {
        let mut state = world.network.state.lock();
        if state.cut.contains(&(from, to)) || !state.listeners.contains_key(&to) {
            return Ok(());
        }
        *state.received_bytes.entry(to).or_default() += bytes as u64;
        state.conditions.megabits
    };
    if megabits == 0 {
        return Ok(());
    }
    let world = Arc::clone(world);
    // A task of its own, because a sender that gives up cannot take the frame back.
    let turns = tokio::spawn(async move {
        for sent in (0..bytes).step_by(TURN_BYTES) {
            let bits = 8 * (bytes - sent).min(TURN_BYTES) as u64;
            tokio::time::sleep_until(world.network.reserve(to, Duration::from_micros(bits / megabits))).await;
        }
    });
    Ok(turns.await?)
}

/// A process's access to the network. `incarnation` tells the processes of one node apart.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) world: Arc<World>,
    pub(super) node: u64,
    pub(super) incarnation: u64,
    pub(super) alive: Arc<AtomicBool>,
}

impl Port {
    pub(super) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    /// Called before sending: may pause the process, then waits for any pause to end.
    pub(super) async fn wait_while_paused(&self) {
        super::faults::maybe_pause(&self.world, self.node);
        self.world.nodes[&self.node].wait_while_paused().await;
    }

    /// Returns a transport that delivers gRPC requests to the servers of other nodes.
    pub(super) fn transport(&self) -> SimulatedHandler {
        let port = self.clone();
        Arc::new(move |to, request| port.clone().call(to.0, request).boxed())
    }

    /// Delivers one call. Its request and its response, even if streamed, arrive completely or not at all.
    async fn call(self, to: u64, request: http::Request<Body>) -> Result<http::Response<Body>, StdError> {
        let call = self.world.network.requests.fetch_add(1, Ordering::Relaxed);
        let (head, body) = request.into_parts();
        let request = http::Request::from_parts(head, self.upload(to, body).await?);
        if self.world.planted(Planted::SkippedReadIndex)
            && let Some(response) = skip_read_index(&request)
        {
            return Ok(response?);
        }
        if request.uri().path() == grpc::INSTALL_SNAPSHOT {
            self.world.count("snapshot sent");
        }
        // The statuses of a majority give a read index too, so they would keep an isolated shard readable.
        let isolated = self.world.network.state.lock().isolated;
        if let Some(shard) = isolated.filter(|group| group.shard().is_some())
            && let Some(RequestPayload::Statuses(statuses)) = request_payload(&request)
            && statuses.groups.contains(&shard.0)
        {
            return Err(Status::unavailable("group is isolated").into());
        }
        let raft_message = raft_message_of(&request);
        if let Some(message) = &raft_message {
            self.observe_request(to, message)?;
        }
        tracing::trace!(call, from = self.node, to, bytes = request.body().len(), "{}", describe(&request));
        let response = self.deliver(to, request, raft_message).await;
        tracing::trace!(call, from = self.node, to, error = ?response.as_ref().err(), "call ended");
        response
    }

    /// Reads the body of a request as fast as the link takes it.
    async fn upload(&self, to: u64, mut body: Body) -> Result<Bytes, StdError> {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                carry(&self.world, self.node, to, data.len()).await?;
                bytes.extend_from_slice(&data);
            }
        }
        Ok(bytes.into())
    }

    async fn deliver(
        &self,
        to: u64,
        request: http::Request<Bytes>,
        raft_message: Option<RaftMessage>,
    ) -> Result<http::Response<Body>, StdError> {
        let (world, network, from) = (Arc::clone(&self.world), &self.world.network, self.node);
        self.wait_while_paused().await;
        if !self.is_alive() || !network.transmit(from, to).await {
            tokio::time::sleep(RESPONSE_TIMEOUT).await;
            return Err(Status::unavailable("node is unreachable").into());
        }
        let Some(listener) = network.listener(to) else {
            tokio::time::sleep(network.latency(to, from)).await;
            return Err(Status::unavailable("node is down").into());
        };
        let ((sender, mut receiver), peer_alive) = (oneshot::channel(), Arc::clone(&listener.alive));
        tokio::spawn(async move {
            world.nodes[&to].wait_while_paused().await;
            let response = serve(&world, (from, to), listener.server, request, raft_message).await;
            world.nodes[&to].wait_while_paused().await;
            if listener.alive.load(Ordering::Relaxed) && world.network.transmit(to, from).await {
                // The sender may have stopped waiting.
                drop(sender.send(response));
            }
        });
        let is_kept_alive = || {
            let is_running =
                self.is_alive() && peer_alive.load(Ordering::Relaxed) && !self.world.nodes[&to].is_paused();
            is_running && !network.is_cut(from, to) && !network.is_cut(to, from)
        };
        loop {
            match tokio::time::timeout(RESPONSE_TIMEOUT, &mut receiver).await {
                Ok(Ok(response)) => return response,
                Err(_) if is_kept_alive() => {}
                Ok(Err(_)) | Err(_) => return Err(Status::unavailable("response was lost").into()),
            }
        }
    }

    /// Records an outgoing Raft message in the trace. If a leader sent it, checks that no other process has led under
    /// the same term and candidate. Fails if the message's group is isolated.
    fn observe_request(&self, to: u64, message: &RaftMessage) -> Result<(), Status> {
        let world = &self.world;
        if world.network.state.lock().isolated == Some(GroupId(message.group)) {
            return Err(Status::unavailable("group is isolated"));
        }
        if self.is_alive() {
            world.trace.record(&[self.node, to, message.group, message.body.len() as u64]);
            if let Some(leader) = leader_of(&message.body) {
                world.leaders.lock().record_leader(world, message.group, leader, (self.node, self.incarnation));
            }
        }
        Ok(())
    }
}

/// Runs a request on the server of `node`, and checks any vote in its response.
async fn serve(
    world: &Arc<World>,
    (caller, node): (u64, u64),
    mut server: PeerServer<PeerService>,
    request: http::Request<Bytes>,
    raft_message: Option<RaftMessage>,
) -> Result<http::Response<Body>, StdError> {
    let earlier = raft_message.as_ref().and_then(|message| world.promises.lock().highest(message.group, message.to));
    let (head, body) = server.call(request.map(|data| grpc::body(data, None))).await?.into_parts();
    let body = body.collect().await?;
    let (trailers, data) = (body.trailers().cloned(), body.to_bytes());
    if let Some(message) = raft_message
        && let Some(ExchangeResponse { payload: Some(ResponsePayload::Raft(reply)), .. }) = grpc::decode(&data)
        && let Some((promise, is_granted)) = vote_of(&message.body, &reply.body)
    {
        // A promise is the vote that the responder now holds. The simulator records it to check later votes against it.
        world.promises.lock().record(world, (message.group, message.to), earlier, promise);
        if is_granted {
            // A weight of 5 makes a crash five times as likely, because votes are rare.
            super::faults::maybe_crash(world, node, 5, "after a vote");
        }
    }
    carry(world, node, caller, data.len()).await?;
    Ok(http::Response::from_parts(head, grpc::body(data, trailers)))
}

fn describe(request: &http::Request<Bytes>) -> String {
    match request_payload(request) {
        // See `raft::wire` for the kinds.
        Some(RequestPayload::Raft(message)) => format!("Raft: group {}, kind {:?}", message.group, message.body.get(1)),
        Some(payload) => format!("{payload:?}").chars().take(80).collect(),
        None => request.uri().path().to_owned(),
    }
}

fn request_payload(request: &http::Request<Bytes>) -> Option<RequestPayload> {
    (request.uri().path() == grpc::EXCHANGE).then(|| grpc::decode::<ExchangeRequest>(request.body())?.payload)?
}

fn raft_message_of(request: &http::Request<Bytes>) -> Option<RaftMessage> {
    match request_payload(request)? {
        RequestPayload::Raft(message) => Some(message),
        _ => None,
    }
}

/// A planted mistake: fakes the response to a read index request, so that the replica reads whatever it has applied.
/// Fails requests for replica statuses, which also give read indexes. Returns `None` for requests that must be
/// delivered.
fn skip_read_index(request: &http::Request<Bytes>) -> Option<Result<http::Response<Body>, Status>> {
    if let Some(RequestPayload::Statuses(statuses)) = request_payload(request) {
        // A request without groups is a probe.
        return (!statuses.groups.is_empty()).then(|| Err(Status::unavailable("request skipped")));
    }
    let read =
        (request.uri().path() == grpc::READ_INDEX).then(|| grpc::decode::<ReadIndexRequest>(request.body()))??;
    (!read.with_members).then(|| Ok(grpc::response(&ReadIndexReply { index: 0, ..ReadIndexReply::default() })))
}
