//! The gRPC service for other nodes.
//!
//! *Terms:*
//! - *roles*: the write and read paths, which are built after the service starts.
//!
//! *Flow:*
//! 1. A node without a cluster serves [`PreJoinService`], which only observes join requests.
//! 2. [`PeerService`] then serves Raft traffic and joins.
//! 3. Once [`Roles`] is set, it also serves writes, head reads, fragments and cached files.
//!
//! *Invariants:* except for joins, a request addressed to another node or cluster is rejected before it is processed.
//! A request that a starting node cannot serve yet is rejected as unavailable.
//!
//! *Not here:* the clients (`raft`, `ingest`, `query`), connections (`peers`).

mod exchange;
mod group;
mod head;
mod join;
mod pre_join;
mod roles;

use std::sync::{Arc, OnceLock};

use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use metrolith_catalog::meta;
use metrolith_formats::proto::v1::peer_server::{self, PeerServer};
use metrolith_formats::proto::v1::{
    EvaluateReply, EvaluateRequest, ExchangeRequest, ExchangeResponse, InstallSnapshotRequest, JoinReply, JoinRequest,
    PingReply, PingRequest, ProposeReply, ProposeRequest, RaftMessage, ReadFileReply, ReadFileRequest, ReadHeadReply,
    ReadHeadRequest, ReadIndexReply, ReadIndexRequest,
};
use metrolith_query::remote::cache;
use metrolith_raft::Host;
use metrolith_raft::peers::Peers;
pub use pre_join::PreJoinService;
pub use roles::Roles;

/// The methods name this type instead of `Self::…Stream`, for which the compiler proves the service `Send` again and
/// again.
type ReplyStream<T> = BoxStream<'static, Result<T, Status>>;

/// Serves requests from other nodes.
#[derive(Clone)]
pub struct PeerService {
    pub host: Host,
    pub meta: meta::Client,
    /// Empty until start-up has built the roles.
    pub roles: Arc<OnceLock<Roles>>,
}

impl PeerService {
    pub fn new(host: Host, meta: meta::Client) -> Self {
        Self { host, meta, roles: Arc::default() }
    }

    /// Wraps the service for a tonic server.
    pub fn server(self) -> PeerServer<Self> {
        let max_bytes = metrolith_raft::peers::MESSAGE_BYTES;
        PeerServer::new(self).max_decoding_message_size(max_bytes).max_encoding_message_size(max_bytes)
    }

    /// A server for this service, which also relays for `peers`.
    pub fn router(self, peers: &Peers) -> tonic::transport::server::Router {
        metrolith_raft::peers::server().add_service(peers.relaying(self.server()))
    }

    fn roles(&self) -> Result<&Roles, Status> {
        self.roles.get().ok_or_else(|| Status::unavailable("this node is still starting"))
    }
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type ExchangeStream = ReplyStream<ExchangeResponse>;
    type ReadHeadStream = ReplyStream<ReadHeadReply>;
    type EvaluateStream = ReplyStream<EvaluateReply>;

    async fn exchange(
        &self,
        request: Request<Streaming<ExchangeRequest>>,
    ) -> Result<Response<ReplyStream<ExchangeResponse>>, Status> {
        self.meta.peers.check(request.metadata())?;
        let responses = exchange::serve(self.host.clone(), self.roles.clone(), request.into_inner());
        Ok(Response::new(Box::pin(responses)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.meta.peers.check(request.metadata())?;
        group::install_snapshot(&self.host, request.into_inner()).await.map(Response::new)
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        self.meta.peers.check(request.metadata())?;
        Ok(Response::new(group::propose(&self.host, request.into_inner()).await))
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        self.meta.peers.check(request.metadata())?;
        Ok(Response::new(group::read_index(&self.host, request.into_inner()).await))
    }

    async fn read_head(
        &self,
        request: Request<ReadHeadRequest>,
    ) -> Result<Response<ReplyStream<ReadHeadReply>>, Status> {
        self.meta.peers.check(request.metadata())?;
        Ok(Response::new(head::read(&self.roles()?.heads, request)))
    }

    async fn evaluate(
        &self,
        request: Request<EvaluateRequest>,
    ) -> Result<Response<ReplyStream<EvaluateReply>>, Status> {
        self.meta.peers.check(request.metadata())?;
        Ok(Response::new(head::evaluate(&self.roles()?.queries, request)))
    }

    async fn read_file(&self, request: Request<ReadFileRequest>) -> Result<Response<ReadFileReply>, Status> {
        self.meta.peers.check(request.metadata())?;
        let shared = self.roles()?.shared_cache.as_ref();
        let shared = shared.ok_or_else(|| Status::unavailable("this node does not share its cache"))?;
        cache::serve(shared, request.into_inner()).await.map(Response::new)
    }

    async fn ping(&self, request: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        self.meta.peers.check(request.metadata())?;
        Ok(Response::new(PingReply { version: meta::protocol::announced_version() }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        Ok(Response::new(join::join(&self.meta, request.into_inner()).await))
    }
}
