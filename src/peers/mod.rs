//! The other nodes of the cluster: where they are, and a connection to each.
//!
//! *Invariants:* one connection per node and address, opened when it is first used and shared by everything. Every request
//! says which cluster and which node it is meant for, so that a node that was made anew at an old address refuses it. What
//! is asked all the time goes through one stream on that connection.
//!
//! *Not here:* what is said (`raft`, `ingest`, `query`, `node`), answering (`api::grpc`).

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
/// A connection on which nothing comes back for this long (asked, then waited) is closed: a machine that is gone does not
/// say so.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3));
/// What may be under way on a connection, all its streams together. Each has its own, smaller bound: one that nobody reads, a
/// snapshot for a slow disk say, must not hold up the heartbeats beside it.
const WINDOW_BYTES: u32 = 256 << 20;
/// Largest message: an entry of the log at its largest, and what goes with it.
pub const MESSAGE_BYTES: usize = 80 << 20;

/// Speaks to one node.
pub type Client = PeerClient<InterceptedService<Way, Stamp>>;

/// Why a node could not be spoken to.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// Nobody said where it is.
    #[error("node {0} has no address here yet")]
    Unknown(NodeId),
    /// Its address is none.
    #[error("address {address:?}: {reason}")]
    Address {
        /// What was given.
        address: String,
        /// What is wrong with it.
        reason: String,
    },
    /// It does not answer, or refuses.
    #[error("{node}: {}", reason(.status))]
    Failed {
        /// Its id or address.
        node: String,
        /// What came back.
        status: Box<Status>,
    },
}

impl PeerError {
    /// What went wrong, for messages that name the node themselves.
    pub fn reason(&self) -> String {
        match self {
            Self::Unknown(_) => "has no address here yet".to_owned(),
            Self::Address { .. } => self.to_string(),
            Self::Failed { status, .. } => reason(status),
        }
    }
}

/// What a node said, or why it said nothing.
fn reason(status: &Status) -> String {
    // Only what this side made has a source; the last one says what the others wrap.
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

/// Who this node is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: String,
    /// This node.
    pub node: NodeId,
}

/// The other nodes; clones share what they know.
#[derive(Clone, Default)]
pub struct Peers(Arc<RwLock<Known>>);

#[derive(Default)]
struct Known {
    tls: Option<Tls>,
    me: Option<Identity>,
    addresses: HashMap<NodeId, String>,
    clients: HashMap<NodeId, Client>,
    exchanges: HashMap<NodeId, Arc<Exchange>>,
    /// Told when an exchange is over.
    lost: Arc<Notify>,
    pulses: Pulses,
    /// Reaches all nodes, where there are no connections.
    simulated: Option<Carry>,
}

impl Peers {
    /// Nodes that are reached through a simulated network.
    pub fn simulated(carry: Carry) -> Self {
        Self(Arc::new(RwLock::new(Known { simulated: Some(carry), ..Known::default() })))
    }

    /// Other nodes that are spoken to over TLS, or in plain text without it.
    pub fn over(tls: Option<Tls>) -> Self {
        Self(Arc::new(RwLock::new(Known { tls, ..Known::default() })))
    }

    /// Says who this node is; what is sent from now on carries it.
    pub fn identify(&self, me: Identity) {
        let mut known = self.0.write();
        known.clients.clear();
        known.exchanges.clear();
        known.me = Some(me);
    }

    /// Who this node is, once that is known.
    pub fn me(&self) -> Option<Identity> {
        self.0.read().me.clone()
    }

    /// Says where a node is now, `None` if nowhere; connections to one that moved are opened anew.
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

    /// Where a node is.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.read().addresses.get(&node).cloned()
    }

    /// Speaks to a node.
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

    /// Has a replica on a node answer a message; who waits no longer than `patience` drops this.
    pub async fn raft(&self, node: NodeId, message: RaftMessage, patience: Duration) -> Result<RaftMessage, PeerError> {
        match self.ask(node, question::What::Raft(message), patience).await?.what {
            Some(answer::What::Raft(reply)) => Ok(reply),
            _ => Err(something_else(node)),
        }
    }

    /// Has a node append rows to a shard it leads; who waits no longer than `patience` drops this.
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

    /// Has a node say whom its replicas of `groups` hold to.
    pub async fn standings(&self, node: NodeId, groups: Vec<u64>, patience: Duration) -> Result<Bytes, PeerError> {
        match self.ask(node, question::What::Standings(StandingsRequest { groups }), patience).await?.what {
            Some(answer::What::Standings(said)) => Ok(said),
            _ => Err(something_else(node)),
        }
    }

    /// Asks a node for room for new series.
    pub async fn room(&self, node: NodeId, request: RoomRequest, patience: Duration) -> Result<RoomReply, PeerError> {
        match self.ask(node, question::What::Room(request), patience).await?.what {
            Some(answer::What::Room(reply)) => Ok(reply),
            _ => Err(something_else(node)),
        }
    }

    /// Has a node say how long it keeps samples of a tenant, milliseconds; `None`: for ever.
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

    /// Has a node say how much tenants send to it whose rate is limited.
    pub async fn rates_of(&self, node: NodeId, patience: Duration) -> Result<Vec<TenantRate>, PeerError> {
        match self.ask(node, question::What::Rates(RatesRequest {}), patience).await?.what {
            Some(answer::What::Rates(RatesReply { rates })) => Ok(rates),
            _ => Err(something_else(node)),
        }
    }

    /// Has a node write to the bucket what the shards hold that it leads; the groups of these.
    pub async fn flush(&self, node: NodeId, patience: Duration) -> Result<Vec<u64>, PeerError> {
        match self.ask(node, question::What::Flush(FlushRequest {}), patience).await?.what {
            Some(answer::What::Flush(FlushReply { groups })) => Ok(groups),
            _ => Err(something_else(node)),
        }
    }

    /// Has a node say what its clock shows, milliseconds since the Unix epoch; 0 if it does not know the question.
    pub async fn clock_of(&self, node: NodeId, patience: Duration) -> Result<i64, PeerError> {
        let asked = question::What::Standings(StandingsRequest::default());
        Ok(self.ask(node, asked, patience).await?.wall_ms)
    }

    /// The last signs of life of the other nodes.
    pub fn pulses(&self) -> Pulses {
        self.0.read().pulses.clone()
    }

    async fn ask(&self, node: NodeId, what: question::What, patience: Duration) -> Result<Answer, PeerError> {
        if self.0.read().simulated.is_some() {
            return exchange::ask_alone(self.client(node)?, what, patience).await.map_err(failed(node));
        }
        self.exchange(node)?.ask(what, patience).await.map_err(failed(node))
    }

    /// Whether a node gives a sign of life in time, and is neither starting nor stopping.
    pub async fn answers(&self, node: NodeId, patience: Duration) -> bool {
        let asked = tokio::time::timeout(patience, self.standings(node, Vec::new(), patience));
        matches!(asked.await, Ok(Ok(_)))
    }

    /// Resolves when the stream to a node has ended; may be late, never misses the last time.
    pub async fn contact_lost(&self) {
        let lost = Arc::clone(&self.0.read().lost);
        lost.notified().await;
    }

    /// Whether a stream is open to a node.
    pub fn has_contact(&self, node: NodeId) -> bool {
        self.0.read().exchanges.get(&node).is_some_and(|exchange| !exchange.is_over())
    }

    /// The stream that is open to a node, or a new one.
    fn exchange(&self, node: NodeId) -> Result<Arc<Exchange>, PeerError> {
        if let Some(open) = self.0.read().exchanges.get(&node).filter(|exchange| !exchange.is_over()) {
            return Ok(Arc::clone(open));
        }
        let mut client = self.client(node)?;
        let mut known = self.0.write();
        // Somebody else may have been quicker.
        if let Some(open) = known.exchanges.get(&node).filter(|exchange| !exchange.is_over()) {
            return Ok(Arc::clone(open));
        }
        let open = move |questions| async move { client.exchange(questions).await.map(tonic::Response::into_inner) };
        let exchange = Exchange::begin(open, Arc::clone(&known.lost));
        known.exchanges.insert(node, Arc::clone(&exchange));
        Ok(exchange)
    }

    /// Speaks to whoever is at an address, to be let in.
    pub fn at(&self, address: &str) -> Result<Client, PeerError> {
        let known = self.0.read();
        connect(address, Stamp::of(known.me.as_ref(), None), known.tls.as_ref())
    }

    /// Whether a request is meant for this node; the answer to it if not.
    pub fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(me) = self.me() else { return Err(Status::unavailable("this node is still starting")) };
        let said = |key| metadata.get(key).and_then(|v: &MetadataValue<Ascii>| v.to_str().ok());
        if said(CLUSTER) != Some(&me.cluster) {
            let of = said(CLUSTER).unwrap_or("none");
            return Err(Status::failed_precondition(format!("this node is of cluster {}, not of {of}", me.cluster)));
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

/// A failure of `node`.
pub fn failed(node: NodeId) -> impl FnOnce(Status) -> PeerError {
    move |status| PeerError::Failed { node: format!("node {node}"), status: Box::new(status) }
}

fn something_else(node: NodeId) -> PeerError {
    failed(node)(Status::internal("it answered something else"))
}

/// The server that other nodes talk to.
pub fn server() -> Server {
    Server::builder()
        .initial_connection_window_size(WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE.0))
        .http2_keepalive_timeout(Some(KEEP_ALIVE.1))
}

/// Whether anybody listens at an address.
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

/// Writes on every request who sends it and whom it is for.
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
