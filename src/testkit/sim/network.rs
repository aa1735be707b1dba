//! The simulated network: messages are delayed, reordered and lost, and links are cut in one or both directions.
//!
//! *Invariants:*
//! - A message is handled by the process that is alive on arrival, whether or not the sender still waits.
//! - Only a live process sends a response.
//! - The sender detects a loss within [`RESPONSE_TIMEOUT`], as on a connection that times out.
//!
//! *Not here:* message contents (`raft`), request handling (`api::grpc`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError, http};

use super::Planted;
use super::world::World;
use crate::api::grpc::PeerService;
use crate::env::{Rng, SeededRng};
use crate::model::NodeId;
use crate::peers::SimulatedHandler;
use crate::proto::v1::RaftMessage;
use crate::proto::v1::peer_server::PeerServer;
use crate::raft::{GroupId, Host, RaftError, SimulatedTransport, leader_of, vote_of};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The loss rate and latency of all links.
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
    state: Mutex<State>,
}

struct State {
    quality: LinkQuality,
    /// Cut links, as directed `(from, to)` pairs.
    cut: BTreeSet<(u64, u64)>,
    /// All Raft messages of this group are dropped.
    isolated: Option<GroupId>,
    listeners: BTreeMap<u64, Listener>,
}

/// The request handlers of a process.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) host: Host,
    pub(super) server: PeerServer<PeerService>,
    pub(super) alive: Arc<AtomicBool>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        let state = State { quality: HEALTHY_LINKS, cut: BTreeSet::new(), isolated: None, listeners: BTreeMap::new() };
        Self { rng: SeededRng::new(seed), state: Mutex::new(state) }
    }

    pub(super) fn set_quality(&self, quality: LinkQuality) {
        self.state.lock().quality = quality;
    }

    pub(super) fn cut(&self, links: impl IntoIterator<Item = (u64, u64)>) {
        self.state.lock().cut.extend(links);
    }

    /// Drops all messages between the replicas of `group`; `None` restores delivery.
    pub(super) fn isolate(&self, group: Option<GroupId>) {
        self.state.lock().isolated = group;
    }

    pub(super) fn heal(&self) {
        self.state.lock().cut.clear();
    }

    pub(super) fn plug_in(&self, node: u64, listener: Listener) {
        self.state.lock().listeners.insert(node, listener);
    }

    pub(super) fn unplug(&self, node: u64) {
        self.state.lock().listeners.remove(&node);
    }

    fn listener(&self, node: u64) -> Option<Listener> {
        self.state.lock().listeners.get(&node).cloned()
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
        tokio::time::sleep(Duration::from_micros(delay)).await;
        !self.state.lock().cut.contains(&(from, to))
    }
}

/// A process's access to the network.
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

    /// Sends a request to another node. Returns `Err` if no response arrives.
    fn send_request<T: Send + 'static>(
        &self,
        to: u64,
        work: impl FnOnce(Listener) -> BoxFuture<'static, T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, String>> {
        let (world, from, alive) = (Arc::clone(&self.world), self.node, Arc::clone(&self.alive));
        let port = self.clone();
        async move {
            port.wait_while_paused().await;
            if !alive.load(Ordering::Relaxed) || !world.network.transmit(from, to).await {
                tokio::time::sleep(RESPONSE_TIMEOUT).await;
                return Err("node is unreachable".to_owned());
            }
            let Some(listener) = world.network.listener(to) else { return Err("node is down".to_owned()) };
            let (sender, receiver) = oneshot::channel();
            let listens = Arc::clone(&listener.alive);
            tokio::spawn(async move {
                world.nodes[&to].wait_while_paused().await;
                let response = work(listener).await;
                world.nodes[&to].wait_while_paused().await;
                if listens.load(Ordering::Relaxed) && world.network.transmit(to, from).await {
                    // The sender may have stopped waiting.
                    drop(sender.send(response));
                }
            });
            match tokio::time::timeout(RESPONSE_TIMEOUT, receiver).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(_)) | Err(_) => Err("response was lost".to_owned()),
            }
        }
        .boxed()
    }

    /// Returns a transport that delivers gRPC requests to the servers of other nodes.
    pub(super) fn transport(&self) -> SimulatedHandler {
        let port = self.clone();
        Arc::new(move |to, request| {
            // A response, even a streamed one, arrives completely or not at all.
            let work = move |mut listener: Listener| {
                async move {
                    let (head, body) = listener.server.call(request).await?.into_parts();
                    Ok::<_, StdError>(http::Response::from_parts(head, Body::new(body.collect().await?)))
                }
                .boxed()
            };
            let pending = port.send_request(to.0, work);
            let result = pending.map(|response| match response {
                Ok(result) => result,
                Err(reason) => Err(StdError::from(Status::unavailable(reason))),
            });
            result.boxed()
        })
    }
}

impl SimulatedTransport for Port {
    fn message(&self, to: NodeId, message: RaftMessage) -> BoxFuture<'static, Result<RaftMessage, String>> {
        let (world, group, replica) = (Arc::clone(&self.world), message.group, message.to);
        if world.network.state.lock().isolated == Some(GroupId(group)) {
            return async { Err("group is isolated".to_owned()) }.boxed();
        }
        if self.alive.load(Ordering::Relaxed) {
            world.trace.note(&[self.node, to.0, message.group, message.body.len() as u64]);
            if let Some(leads) = leader_of(&message.body) {
                world.leaders.lock().leads(&world, group, leads, (self.node, self.incarnation));
            }
        }
        let work = move |listener: Listener| {
            async move {
                let request = message.body.clone();
                let response = listener.host.deliver(message).await.map_err(|e| e.to_string())?;
                if let Some((promise, granted)) = vote_of(&request, &response.body) {
                    world.promises.lock().record(&world, group, replica, promise);
                    if granted {
                        super::faults::maybe_crash(&world, to.0, 5, "after a vote");
                    }
                }
                Ok(response)
            }
            .boxed()
        };
        self.send_request(to.0, work).map(Result::flatten).boxed()
    }

    fn snapshot(&self, to: NodeId, head: RaftMessage, body: Bytes) -> BoxFuture<'static, Result<RaftMessage, String>> {
        let world = Arc::clone(&self.world);
        world.count("snapshot sent");
        let work = move |listener: Listener| {
            let installed = async move { listener.host.install_body(head, move |out| out.write_all(&body)).await };
            installed.map(|done| done.map_err(|e| e.to_string())).boxed()
        };
        self.send_request(to.0, work).map(Result::flatten).boxed()
    }

    fn replica_statuses(&self, to: NodeId, groups: Vec<GroupId>) -> BoxFuture<'static, Result<Bytes, String>> {
        if self.world.planted(Planted::SkippedReadIndex) {
            return async { Err("request skipped".to_owned()) }.boxed();
        }
        self.send_request(to.0, move |listener: Listener| async move { listener.host.replica_statuses(groups) }.boxed())
    }

    fn read_index(&self, to: NodeId, group: GroupId) -> BoxFuture<'static, Result<u64, RaftError>> {
        if self.world.planted(Planted::SkippedReadIndex) {
            // Index 0 lets the read use whatever is applied locally.
            return async { Ok(0) }.boxed();
        }
        let work = move |listener: Listener| {
            async move {
                let none = || RaftError::NoSuchGroup { group, reason: "is not here".into() };
                listener.host.group(group).ok_or_else(none)?.leader_read_index().await
            }
            .boxed()
        };
        let pending = self.send_request(to.0, work);
        pending
            .map(move |response| response.map_err(|reason| RaftError::Unavailable { group, reason }).flatten())
            .boxed()
    }
}
