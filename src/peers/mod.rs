//! The other nodes of the cluster: their addresses, and a connection to each.
//!
//! *Terms:*
//! - exchange: the long-lived stream that multiplexes frequent requests to one node.
//! - probe: a liveness request, which also returns the peer's clock.
//!
//! *Flow:*
//! 1. [`Peers::identify`] and [`Peers::set_address`] supply this node's identity and the addresses.
//! 2. The first request to a node opens the connection and, if needed, the exchange.
//! 3. The recipient validates the request's metadata with [`Peers::check`].
//!
//! *Invariants:* there is one shared connection per node and address. Every request names its cluster and recipient, so
//! a new node at an old address rejects it. Frequent requests share one stream on that connection.
//!
//! *Not here:* the content of requests (`raft`, `ingest`, `query`, `node`), the server side (`api::grpc`).

mod exchange;
mod long;
pub mod pulses;
pub mod tls;
mod way;

use std::collections::HashMap;
use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Status};

use self::exchange::Exchange;
pub use self::exchange::Together;
pub use self::long::unpack;
pub use self::pulses::{Pulse, Pulses};
use crate::error::{HasKind, Kind, root_cause};
use crate::model::{NodeId, TenantId};
use crate::proto::v1::peer_client::PeerClient;
use crate::proto::v1::{
    Answer, AppendReply, AppendRequest, FlushReply, FlushRequest, RaftMessage, RatesReply, RatesRequest,
    RetentionReply, RetentionRequest, RoomReply, RoomRequest, StandingsRequest, TenantRate, answer, question,
};
use tls::Tls;
pub use way::{Carry, Way};

/// Metadata that names the cluster a request belongs to.
pub const CLUSTER: &str = "metrolith-cluster";
/// Metadata that names the sender.
pub const FROM: &str = "metrolith-from";
/// Metadata that names the receiver.
pub const TO: &str = "metrolith-to";

/// How long opening a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2 keep-alive interval and timeout. They detect dead machines, which do not close their connections.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3));
/// Flow-control window of a connection. Each stream has a smaller window, so that a stalled stream, such as a snapshot
/// to a slow disk, cannot block heartbeats.
const WINDOW_BYTES: u32 = 256 << 20;
/// Maximum message size: the largest log entry plus overhead.
pub const MESSAGE_BYTES: usize = 80 << 20;

/// A gRPC client for one node.
pub type Client = PeerClient<InterceptedService<Way, Stamp>>;

/// The failure of a request to another node.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// The node's address is not known.
    #[error("node {0} has no address here yet")]
    Unknown(NodeId),
    /// The address is invalid.
    #[error("address {address:?}: {reason}")]
    Address { address: String, reason: String },
    /// The node is unreachable or rejected the request.
    #[error("{node}: {}", reason(.status))]
    Failed {
        /// The node's id or address.
        node: String,
        status: Box<Status>,
    },
}

impl PeerError {
    /// The error text without the node, for messages that already name it.
    pub fn reason(&self) -> String {
        match self {
            Self::Unknown(_) => "has no address here yet".to_owned(),
            Self::Address { .. } => self.to_string(),
            Self::Failed { status, .. } => reason(status),
        }
    }
}

/// The peer's error message, or the cause of the transport failure.
fn reason(status: &Status) -> String {
    // Only locally generated errors have a source; the root cause is the informative part.
    match status.source() {
        Some(cause) => format!("does not answer: {}", root_cause(cause)),
        None if status.message().is_empty() => format!("does not answer: {}", status.code().description()),
        None => status.message().to_owned(),
    }
}

impl HasKind for PeerError {
    fn kind(&self) -> Kind {
        match self {
            Self::Unknown(_) | Self::Failed { .. } => Kind::Unavailable,
            Self::Address { .. } => Kind::Invalid,
        }
    }
}

/// The cluster id and node id of this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Identity {
    pub cluster: String,
    pub node: NodeId,
}

/// Addresses of and connections to the other nodes; clones share them.
#[derive(Clone, Default)]
pub struct Peers(Arc<RwLock<Known>>);

#[derive(Default)]
struct Known {
    tls: Option<Tls>,
    me: Option<Identity>,
    addresses: HashMap<NodeId, String>,
    clients: HashMap<NodeId, Client>,
    exchanges: HashMap<NodeId, Arc<Exchange>>,
    /// Notified when an exchange ends.
    lost: Arc<Notify>,
    pulses: Pulses,
    /// Replaces real connections in simulations.
    simulated: Option<Carry>,
}

impl Peers {
    /// Nodes that are reached through a simulated network.
    pub fn simulated(carry: Carry) -> Self {
        Self(Arc::new(RwLock::new(Known { simulated: Some(carry), ..Known::default() })))
    }

    /// Connects to other nodes over TLS, or in plain text if `tls` is `None`.
    pub fn over(tls: Option<Tls>) -> Self {
        Self(Arc::new(RwLock::new(Known { tls, ..Known::default() })))
    }

    /// Sets the identity that all subsequent requests carry.
    pub fn identify(&self, me: Identity) {
        let mut known = self.0.write();
        known.clients.clear();
        known.exchanges.clear();
        known.me = Some(me);
    }

    /// This node's identity, once it is set.
    pub fn me(&self) -> Option<Identity> {
        self.0.read().me.clone()
    }

    /// Sets or removes a node's address. If the address changed, the next request reconnects.
    pub fn set_address(&self, node: NodeId, address: Option<String>) {
        let mut known = self.0.write();
        if known.addresses.get(&node) == address.as_ref() {
            return;
        }
        known.clients.remove(&node);
        known.exchanges.remove(&node);
        match address {
            Some(address) => known.addresses.insert(node, address),
            None => known.addresses.remove(&node),
        };
    }

    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.read().addresses.get(&node).cloned()
    }

    /// Returns the client for a node, which connects lazily.
    pub fn client(&self, node: NodeId) -> Result<Client, PeerError> {
        if let Some(client) = self.0.read().clients.get(&node) {
            return Ok(client.clone());
        }
        let mut known = self.0.write();
        let stamp = Stamp::of(known.me.as_ref(), Some(node));
        let client = match &known.simulated {
            Some(carry) => client_over(Way::Simulated(node, Arc::clone(carry)), stamp),
            None => {
                let address = known.addresses.get(&node).ok_or(PeerError::Unknown(node))?;
                connect(address, stamp, known.tls.as_ref())?
            }
        };
        known.clients.insert(node, client.clone());
        Ok(client)
    }

    /// Sends a Raft message to a replica on `node`. The caller must enforce `timeout` by dropping the future.
    pub async fn raft(&self, node: NodeId, message: RaftMessage, patience: Duration) -> Result<RaftMessage, PeerError> {
        match self.ask(node, question::What::Raft(message), patience).await?.what {
            Some(answer::What::Raft(reply)) => Ok(reply),
            _ => Err(something_else(node)),
        }
    }

    /// Appends rows to a shard that `node` leads. The caller must enforce `timeout` by dropping the future.
    pub async fn append(
        &self,
        node: NodeId,
        request: AppendRequest,
        patience: Duration,
    ) -> Result<AppendReply, PeerError> {
        match self.ask(node, question::What::Append(request), patience).await?.what {
            Some(answer::What::Append(reply)) => Ok(reply),
            _ => Err(something_else(node)),
        }
    }

    /// Fetches the encoded status of a node's replicas of `groups`.
    pub async fn standings(&self, node: NodeId, groups: Vec<u64>, patience: Duration) -> Result<Bytes, PeerError> {
        match self.ask(node, question::What::Standings(StandingsRequest { groups }), patience).await?.what {
            Some(answer::What::Standings(said)) => Ok(said),
            _ => Err(something_else(node)),
        }
    }

    /// Requests series quota from a node.
    pub async fn room(&self, node: NodeId, request: RoomRequest, patience: Duration) -> Result<RoomReply, PeerError> {
        match self.ask(node, question::What::Room(request), patience).await?.what {
            Some(answer::What::Room(reply)) => Ok(reply),
            _ => Err(something_else(node)),
        }
    }

    /// Fetches a node's retention for a tenant, in milliseconds; `None` means unlimited.
    pub async fn retention_of(
        &self,
        node: NodeId,
        tenant: &TenantId,
        patience: Duration,
    ) -> Result<Option<i64>, PeerError> {
        let request = RetentionRequest { tenant: tenant.as_str().to_owned() };
        match self.ask(node, question::What::Retention(request), patience).await?.what {
            Some(answer::What::Retention(RetentionReply { ms })) => Ok(Some(ms).filter(|ms| *ms > 0)),
            _ => Err(something_else(node)),
        }
    }

    /// Fetches a node's ingestion rates of rate-limited tenants.
    pub async fn rates_of(&self, node: NodeId, patience: Duration) -> Result<Vec<TenantRate>, PeerError> {
        match self.ask(node, question::What::Rates(RatesRequest {}), patience).await?.what {
            Some(answer::What::Rates(RatesReply { rates })) => Ok(rates),
            _ => Err(something_else(node)),
        }
    }

    /// Flushes the shards that `node` leads to the bucket, and returns their group ids.
    pub async fn flush(&self, node: NodeId, patience: Duration) -> Result<Vec<u64>, PeerError> {
        match self.ask(node, question::What::Flush(FlushRequest {}), patience).await?.what {
            Some(answer::What::Flush(FlushReply { groups })) => Ok(groups),
            _ => Err(something_else(node)),
        }
    }

    /// Fetches a node's clock, in milliseconds since the Unix epoch; 0 if the node does not report it.
    pub async fn clock_of(&self, node: NodeId, patience: Duration) -> Result<i64, PeerError> {
        let asked = question::What::Standings(StandingsRequest::default());
        Ok(self.ask(node, asked, patience).await?.wall_ms)
    }

    /// The last successful probe of each other node.
    pub fn pulses(&self) -> Pulses {
        self.0.read().pulses.clone()
    }

    async fn ask(&self, node: NodeId, what: question::What, patience: Duration) -> Result<Answer, PeerError> {
        if self.0.read().simulated.is_some() {
            return exchange::ask_alone(self.client(node)?, what, patience).await.map_err(failed(node));
        }
        self.exchange(node)?.ask(what, patience).await.map_err(failed(node))
    }

    /// Whether a node responds to a probe in time, and is neither starting nor stopping.
    pub async fn answers(&self, node: NodeId, patience: Duration) -> bool {
        let asked = tokio::time::timeout(patience, self.standings(node, Vec::new(), patience));
        matches!(asked.await, Ok(Ok(_)))
    }

    /// Resolves when the stream to any node has ended. Notifications may be late, but the last one is never lost.
    pub async fn contact_lost(&self) {
        let lost = Arc::clone(&self.0.read().lost);
        lost.notified().await;
    }

    /// Whether a stream is open to a node.
    pub fn has_contact(&self, node: NodeId) -> bool {
        self.0.read().exchanges.get(&node).is_some_and(|exchange| !exchange.is_over())
    }

    /// Returns the open exchange with a node, or starts one.
    fn exchange(&self, node: NodeId) -> Result<Arc<Exchange>, PeerError> {
        if let Some(open) = self.0.read().exchanges.get(&node).filter(|exchange| !exchange.is_over()) {
            return Ok(Arc::clone(open));
        }
        let mut client = self.client(node)?;
        let mut known = self.0.write();
        // Another task may have opened one meanwhile.
        if let Some(open) = known.exchanges.get(&node).filter(|exchange| !exchange.is_over()) {
            return Ok(Arc::clone(open));
        }
        let open = move |questions| async move { client.exchange(questions).await.map(tonic::Response::into_inner) };
        let exchange = Exchange::begin(open, Arc::clone(&known.lost));
        known.exchanges.insert(node, Arc::clone(&exchange));
        Ok(exchange)
    }

    /// Returns a client for an address whose node id is unknown, for joining.
    pub fn at(&self, address: &str) -> Result<Client, PeerError> {
        let known = self.0.read();
        connect(address, Stamp::of(known.me.as_ref(), None), known.tls.as_ref())
    }

    /// Checks that a request is addressed to this cluster and node.
    pub fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(me) = self.me() else { return Err(Status::unavailable("this node is still starting")) };
        let said = |key| metadata.get(key).and_then(|v: &MetadataValue<Ascii>| v.to_str().ok());
        if said(CLUSTER) != Some(&me.cluster) {
            let of = said(CLUSTER).unwrap_or("none");
            return Err(Status::failed_precondition(format!("this node is in cluster {}, not {of}", me.cluster)));
        }
        match said(TO) {
            Some(to) if to == me.node.0.to_string() => Ok(()),
            to => {
                let to = to.unwrap_or("none");
                Err(Status::failed_precondition(format!("this is node {}, not node {to}", me.node)))
            }
        }
    }
}

/// For `map_err`: attributes a gRPC status to `node`.
pub fn failed(node: NodeId) -> impl FnOnce(Status) -> PeerError {
    move |status| PeerError::Failed { node: format!("node {node}"), status: Box::new(status) }
}

fn something_else(node: NodeId) -> PeerError {
    failed(node)(Status::internal("unexpected response type"))
}

/// A builder for the node-to-node gRPC server.
pub fn server() -> Server {
    Server::builder()
        .initial_connection_window_size(WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE.0))
        .http2_keepalive_timeout(Some(KEEP_ALIVE.1))
}

/// Checks that an address accepts TCP connections.
pub async fn listens(address: &str, patience: Duration) -> io::Result<()> {
    tokio::time::timeout(patience, TcpStream::connect(address)).await??;
    Ok(())
}

fn connect(address: &str, stamp: Stamp, tls: Option<&Tls>) -> Result<Client, PeerError> {
    let wrong = |e: &dyn std::fmt::Display| PeerError::Address { address: address.to_owned(), reason: e.to_string() };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| wrong(&e))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .initial_connection_window_size(WINDOW_BYTES)
        .tcp_nodelay(true);
    let channel = match tls {
        None => endpoint.connect_lazy(),
        Some(tls) => tls.channel(endpoint),
    };
    Ok(client_over(Way::Connection(channel), stamp))
}

fn client_over(way: Way, stamp: Stamp) -> Client {
    let client = PeerClient::with_interceptor(way, stamp);
    client.max_decoding_message_size(MESSAGE_BYTES).max_encoding_message_size(MESSAGE_BYTES)
}

/// Adds the cluster, sender and recipient to the metadata of every request.
#[derive(Clone, Default)]
pub struct Stamp(Vec<(&'static str, MetadataValue<Ascii>)>);

impl Stamp {
    fn of(me: Option<&Identity>, to: Option<NodeId>) -> Self {
        let cluster = me.and_then(|me| Some((CLUSTER, me.cluster.parse().ok()?)));
        let from = me.map(|me| (FROM, me.node.0.into()));
        let to = to.map(|to| (TO, to.0.into()));
        Self([cluster, from, to].into_iter().flatten().collect())
    }
}

impl tonic::service::Interceptor for Stamp {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in &self.0 {
            request.metadata_mut().insert(*key, value.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_node_or_cluster_is_refused() {
        let peers = Peers::default();
        assert_eq!(peers.check(&MetadataMap::new()).unwrap_err().code(), tonic::Code::Unavailable);
        let me = Identity { cluster: "a".into(), node: NodeId(7) };
        peers.identify(me.clone());
        let stamped = |cluster: &str, to: u64| {
            let from = Identity { cluster: cluster.into(), node: NodeId(1) };
            let stamped =
                tonic::service::Interceptor::call(&mut Stamp::of(Some(&from), Some(NodeId(to))), Request::new(()));
            stamped.unwrap().metadata().clone()
        };
        assert!(peers.check(&stamped("a", 7)).is_ok());
        for (cluster, to) in [("b", 7), ("a", 8)] {
            let refused = peers.check(&stamped(cluster, to)).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");
        }
    }
}
