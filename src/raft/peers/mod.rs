//! The other nodes of the cluster: their addresses, and the connections to each.
//!
//! *Terms:*
//! - exchange: the long-lived stream that multiplexes frequent requests to one node.
//! - lane: one of the two connections to a node, for control or for bulk data. Each has an exchange.
//! - probe: a liveness request, which also returns the peer's clock.
//!
//! *Flow:*
//! 1. [`Peers::identify`] and [`Peers::set_address`] supply this node's identity and the addresses.
//! 2. The first request to a node opens the connection and, if needed, the exchange.
//! 3. The recipient validates the request's metadata with [`Peers::check`].
//!
//! *Invariants:* there is one shared connection per lane and address. Except when joining, every request names its
//! cluster and recipient, so a new node at an old address rejects the request.
//!
//! *Not here:* the content of requests (`raft`, `ingest`, `query`, `node`), the server side (`api::grpc`).

mod channel;
mod compression;
mod exchange;
mod health;
mod lanes;
mod links;
mod old_members;
pub mod probes;
pub mod recovery;
mod relay;
mod reports;
pub mod scrape;
#[cfg(any(test, feature = "testkit"))]
pub mod simulated_grpc;
mod timing;
pub mod tls;
mod upkeep;

use std::collections::{BTreeSet, HashMap};
use std::error::Error as _;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Status};

use self::exchange::{Exchange, response_result};
pub use channel::{PeerChannel, SimulatedHandler};
pub use compression::{compress_zstd, decompress_request, decompress_zstd};
pub use lanes::Lane;
use metrolith_env::machine;
use metrolith_env::names;
use metrolith_formats::proto::v1::peer_client::PeerClient;
use metrolith_formats::proto::v1::{
    AppendReply, AppendRequest, ExchangeResponse, RaftMessage, RequestPayload, ResponsePayload, StatusRequest,
};
use metrolith_model::NodeId;
use metrolith_model::error::{HasKind, Kind, root_cause};
pub use probes::{PeerProbe, PeerProbes};
pub use timing::Timing;
use tls::Tls;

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
/// A server pings only to free the connections of dead clients. Each ping wakes two idle nodes.
const SERVER_KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Flow-control window of a connection. Each stream has a smaller window, so that a stalled stream, such as a snapshot
/// to a slow disk, cannot block the others.
const WINDOW_BYTES: u32 = 256 << 20;
/// A stream carries one such window per round trip: 5 MiB/s at 400 ms.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Maximum message size: the largest log entry plus overhead.
pub const MESSAGE_BYTES: usize = 80 << 20;

/// A gRPC client for one node.
pub type Client = PeerClient<InterceptedService<PeerChannel, IdentityInterceptor>>;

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
#[derive(Clone, Default, metrolith_macros::SendSync)]
pub struct Peers(Arc<RwLock<PeerRegistry>>);

#[derive(Default)]
struct PeerRegistry {
    tls: Tls,
    me: Option<Identity>,
    addresses: HashMap<NodeId, String>,
    clients: HashMap<(NodeId, Lane), Client>,
    exchanges: HashMap<(NodeId, Lane), Arc<Exchange>>,
    /// For each node with a client, whether it has been used since the last `close_unused`.
    is_used: HashMap<NodeId, AtomicBool>,
    /// Notified when an exchange ends.
    exchange_closed: Arc<Notify>,
    probes: PeerProbes,
    links: Mutex<links::Links>,
    health: Arc<health::PublishedHealth>,
    scrape_service: Option<Weak<dyn scrape::ScrapeService>>,
    recovery_service: Option<Weak<dyn recovery::RecoveryService>>,
    /// The members that must show that they run this release.
    old_members: BTreeSet<NodeId>,
    /// For each node whose link is cut, the node that relays to it.
    relays: HashMap<NodeId, NodeId>,
    /// The connections on which this node relays.
    onward: HashMap<(NodeId, Lane), Channel>,
    /// Replaces real connections in simulations.
    simulated: Option<SimulatedHandler>,
}

impl PeerRegistry {
    /// Keeps the connection to a node open.
    fn using(&self, node: NodeId) -> &Self {
        if let Some(is_used) = self.is_used.get(&node) {
            is_used.store(true, Ordering::Relaxed);
        }
        self
    }
}

impl Peers {
    /// Connects to other nodes through a simulated network.
    pub fn simulated(handler: SimulatedHandler) -> Self {
        Self(Arc::new(RwLock::new(PeerRegistry { simulated: Some(handler), ..PeerRegistry::default() })))
    }

    /// Connects to other nodes as `tls` says.
    pub fn over(tls: Tls) -> Self {
        Self(Arc::new(RwLock::new(PeerRegistry { tls, ..PeerRegistry::default() })))
    }

    pub fn tls(&self) -> Tls {
        self.0.read().tls.clone()
    }

    /// The validity of the certificate that this node presents to the others.
    pub fn certificate(&self) -> Option<tls::Validity> {
        self.0.read().tls.validity()
    }

    /// Sets the identity that all subsequent requests carry.
    pub fn identify(&self, me: Identity) {
        let mut registry = self.0.write();
        registry.clients.clear();
        registry.exchanges.clear();
        registry.me = Some(me);
    }

    /// This node's identity, once it is set.
    pub fn me(&self) -> Option<Identity> {
        self.0.read().me.clone()
    }

    /// Sets or removes a node's address. If the address changed, the next request reconnects.
    pub fn set_address(&self, node: NodeId, address: Option<String>) {
        let mut registry = self.0.write();
        if registry.addresses.get(&node) == address.as_ref() {
            return;
        }
        registry.disconnect(node);
        match address {
            Some(address) => registry.addresses.insert(node, address),
            None => registry.addresses.remove(&node),
        };
    }

    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.read().addresses.get(&node).cloned()
    }

    /// Returns the client for a node, which connects lazily.
    pub fn client(&self, node: NodeId) -> Result<Client, PeerError> {
        self.client_on(node, Lane::Bulk)
    }

    /// Closes the connections on which no request has begun since the last call. Running requests finish first.
    pub fn close_unused(&self) {
        let mut registry = self.0.write();
        registry.onward.clear();
        let PeerRegistry { clients, exchanges, is_used, .. } = &mut *registry;
        is_used.retain(|_, is_used| std::mem::take(is_used.get_mut()));
        clients.retain(|(node, _), _| is_used.contains_key(node));
        exchanges.retain(|(node, _), _| is_used.contains_key(node));
    }

    /// Sends a Raft message to a replica on `node`. The caller must enforce `timeout` by dropping the future.
    pub async fn raft(&self, node: NodeId, message: RaftMessage, timeout: Duration) -> Result<RaftMessage, PeerError> {
        self.raft_on(node, Lane::Bulk, message, timeout).await
    }

    pub(crate) async fn raft_on(
        &self,
        node: NodeId,
        lane: Lane,
        message: RaftMessage,
        timeout: Duration,
    ) -> Result<RaftMessage, PeerError> {
        let response = self.send(node, lane, RequestPayload::Raft(message), timeout).await?;
        match response_result(response).map_err(failed(node))?.payload {
            Some(ResponsePayload::Raft(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Appends rows to a shard that `node` leads. The caller must enforce `timeout` by dropping the future.
    #[metrolith_macros::boxed]
    pub async fn append(
        &self,
        node: NodeId,
        request: AppendRequest,
        timeout: Duration,
    ) -> Result<AppendReply, PeerError> {
        match self.call(node, RequestPayload::Append(request), timeout).await?.payload {
            Some(ResponsePayload::Append(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches the encoded statuses of the replicas that `node` has in `groups`.
    pub async fn replica_statuses(
        &self,
        node: NodeId,
        groups: Vec<u64>,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        // A read waits for quiesced groups too, so their leaders have to be replaced soon if they hang.
        self.probes().watch(node);
        match self.call(node, RequestPayload::Statuses(StatusRequest { groups }), timeout).await?.payload {
            Some(ResponsePayload::Statuses(value)) => Ok(value),
            _ => Err(unexpected_response(node)),
        }
    }

    /// The last successful probe of each other node.
    pub fn probes(&self) -> PeerProbes {
        self.0.read().probes.clone()
    }

    /// The measured round trips and fsync times, which give deadlines.
    pub fn timing(&self) -> Timing {
        self.0.read().probes.timing.clone()
    }

    /// Sends a request over the exchange. `timeout` is only passed to the peer; the caller must enforce it.
    async fn call(
        &self,
        node: NodeId,
        request: RequestPayload,
        timeout: Duration,
    ) -> Result<ExchangeResponse, PeerError> {
        let response = self.send(node, Lane::of_request(&request), request, timeout).await?;
        response_result(response).map_err(failed(node))
    }

    /// Whether a node responds to a probe in time, and is neither starting nor stopping. A far node gets more time.
    #[metrolith_macros::boxed]
    pub async fn is_reachable(&self, node: NodeId, timeout: Duration) -> bool {
        let timeout = self.timing().reply_deadline(node, timeout);
        let request = tokio::time::timeout(timeout, self.replica_statuses(node, Vec::new(), timeout));
        matches!(request.await, Ok(Ok(_)))
    }

    /// Waits until the exchange with any node ends. If one or more ended while no task waited, it returns at once.
    pub async fn wait_for_disconnect(&self) {
        let exchange_closed = Arc::clone(&self.0.read().exchange_closed);
        exchange_closed.notified().await;
    }

    /// Returns a client for an address whose node id is unknown, for joining.
    pub fn at(&self, address: &str) -> Result<Client, PeerError> {
        let registry = self.0.read();
        connect(address, IdentityInterceptor::of(registry.me.as_ref(), None), &registry.tls)
    }

    /// Checks that a request is addressed to this cluster and node.
    pub fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(me) = self.me() else { return Err(Status::unavailable("this node is still starting")) };
        let value = |key| text_of(metadata, key);
        if value(CLUSTER) != Some(&me.cluster) {
            let cluster = value(CLUSTER).unwrap_or("none");
            return Err(Status::failed_precondition(format!("this node is in cluster {}, not {cluster}", me.cluster)));
        }
        match value(TO) {
            Some(to) if to == me.node.to_string() || to == old_members::with_release(me.node) => {
                self.check_sender(metadata)
            }
            to => {
                let to = to.unwrap_or("none");
                Err(Status::failed_precondition(format!("this is node {}, not node {to}", me.node)))
            }
        }
    }
}

fn text_of<'a>(metadata: &'a MetadataMap, key: &str) -> Option<&'a str> {
    metadata.get(key)?.to_str().ok()
}

/// For `map_err`: attributes a gRPC status to `node`.
pub fn failed(node: NodeId) -> impl FnOnce(Status) -> PeerError {
    move |status| PeerError::Failed { node: format!("node {node}"), status: Box::new(status) }
}

fn unexpected_response(node: NodeId) -> PeerError {
    failed(node)(Status::internal("unexpected response type"))
}

/// A builder for the node-to-node gRPC server.
pub fn server() -> Server {
    Server::builder()
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .http2_keepalive_interval(Some(SERVER_KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE.1))
}

/// Serves the connections of `incoming`. Open ones outlive this future unless `is_temporary` is set.
#[metrolith_macros::boxed]
pub async fn serve(
    server: tonic::transport::server::Router,
    incoming: BoxStream<'static, io::Result<tls::PeerConnection>>,
    is_temporary: bool,
) -> Result<(), tonic::transport::Error> {
    // A server with a shutdown signal closes its connections when dropped, even if the signal never fires.
    match is_temporary {
        true => server.serve_with_incoming_shutdown(incoming, std::future::pending()).await,
        false => server.serve_with_incoming(incoming).await,
    }
}

/// Checks that an address accepts TCP connections.
pub async fn check_listening(address: &str, timeout: Duration) -> io::Result<()> {
    if let Some(machine) = machine::current() {
        return machine.connect(address).map(drop);
    }
    tokio::time::timeout(timeout, names::connect(address)).await??;
    Ok(())
}

fn connect(address: &str, interceptor: IdentityInterceptor, tls: &Tls) -> Result<Client, PeerError> {
    Ok(client_over(PeerChannel::Connection(open_channel(address, tls)?), interceptor))
}

fn open_channel(address: &str, tls: &Tls) -> Result<Channel, PeerError> {
    let invalid = |e: &dyn std::fmt::Display| PeerError::Address { address: address.to_owned(), reason: e.to_string() };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| invalid(&e))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .initial_connection_window_size(WINDOW_BYTES);
    #[cfg(any(test, feature = "testkit"))]
    if let Some(machine) = machine::current() {
        return Ok(channel::on_machine(machine, &endpoint, address.to_owned()));
    }
    Ok(tls.channel(endpoint))
}

fn client_over(channel: PeerChannel, interceptor: IdentityInterceptor) -> Client {
    let client = PeerClient::with_interceptor(channel, interceptor);
    client.max_decoding_message_size(MESSAGE_BYTES).max_encoding_message_size(MESSAGE_BYTES)
}

/// Adds the cluster, sender, recipient and release to the metadata of every request.
#[derive(Clone, Default)]
pub struct IdentityInterceptor(Vec<(&'static str, MetadataValue<Ascii>)>);

impl IdentityInterceptor {
    fn of(me: Option<&Identity>, to: Option<String>) -> Self {
        let cluster = me.and_then(|me| Some((CLUSTER, me.cluster.parse().ok()?)));
        let from = me.map(|me| (FROM, me.node.0.into()));
        let to = to.and_then(|to| Some((TO, to.parse().ok()?)));
        let release = Some((old_members::RELEASE, MetadataValue::from_static(old_members::THIS_RELEASE)));
        Self([cluster, from, to, release].into_iter().flatten().collect())
    }
}

impl tonic::service::Interceptor for IdentityInterceptor {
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
    fn unused_connections_are_closed() {
        let peers = Peers::simulated(Arc::new(|_, _| Box::pin(std::future::pending())));
        for used in [&[1, 2][..], &[2], &[]] {
            used.iter().for_each(|node| drop(peers.client(NodeId(*node)).unwrap()));
            peers.close_unused();
            assert_eq!(peers.0.read().clients.len(), used.len());
        }
    }

    #[test]
    fn a_request_for_another_node_or_cluster_is_refused() {
        let peers = Peers::default();
        assert_eq!(peers.check(&MetadataMap::new()).unwrap_err().code(), tonic::Code::Unavailable);
        let me = Identity { cluster: "a".into(), node: NodeId(7) };
        peers.identify(me.clone());
        let with_identity = |cluster: &str, to: u64| {
            let from = Identity { cluster: cluster.into(), node: NodeId(1) };
            let with_identity = tonic::service::Interceptor::call(
                &mut IdentityInterceptor::of(Some(&from), Some(to.to_string())),
                Request::new(()),
            );
            with_identity.unwrap().metadata().clone()
        };
        assert!(peers.check(&with_identity("a", 7)).is_ok());
        for (cluster, to) in [("b", 7), ("a", 8)] {
            let status = peers.check(&with_identity(cluster, to)).unwrap_err();
            assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
        }
    }
}
