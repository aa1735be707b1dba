//! The gRPC service of a node that has no cluster yet: it observes join requests and rejects everything.
//!
//! *Not here:* bootstrapping a cluster from those requests (`node::bootstrap`).

use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::join::refuse;
use metrolith_formats::proto::v1::failure::Kind;
use metrolith_formats::proto::v1::peer_server::{self, PeerServer};
use metrolith_formats::proto::v1::{
    EvaluateReply, EvaluateRequest, ExchangeRequest, ExchangeResponse, InstallSnapshotRequest, JoinReply, JoinRequest,
    PingReply, PingRequest, ProposeReply, ProposeRequest, RaftMessage, ReadFileReply, ReadFileRequest, ReadHeadReply,
    ReadHeadRequest, ReadIndexReply, ReadIndexRequest,
};

/// Rejects join requests. `F` is called for each and returns the reason the sender must retry.
pub struct PreJoinService<F>(F);

impl<F: Fn(&JoinRequest) -> String + Send + Sync + 'static> PreJoinService<F> {
    pub fn new(on_join: F) -> Self {
        Self(on_join)
    }

    /// Wraps the service for a tonic server.
    pub fn server(self) -> PeerServer<Self> {
        PeerServer::new(self)
    }
}

fn not_joined_error<T>() -> Result<Response<T>, Status> {
    Err(Status::unavailable("this node has not joined a cluster yet"))
}

#[tonic::async_trait]
impl<F: Fn(&JoinRequest) -> String + Send + Sync + 'static> peer_server::Peer for PreJoinService<F> {
    type ExchangeStream = BoxStream<'static, Result<ExchangeResponse, Status>>;
    type ReadHeadStream = BoxStream<'static, Result<ReadHeadReply, Status>>;
    type EvaluateStream = BoxStream<'static, Result<EvaluateReply, Status>>;

    async fn exchange(&self, _: Request<Streaming<ExchangeRequest>>) -> Result<Response<Self::ExchangeStream>, Status> {
        not_joined_error()
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<RaftMessage>, Status> {
        not_joined_error()
    }

    async fn propose(&self, _: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        not_joined_error()
    }

    async fn read_index(&self, _: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        not_joined_error()
    }

    async fn read_head(&self, _: Request<ReadHeadRequest>) -> Result<Response<Self::ReadHeadStream>, Status> {
        not_joined_error()
    }

    async fn evaluate(&self, _: Request<EvaluateRequest>) -> Result<Response<Self::EvaluateStream>, Status> {
        not_joined_error()
    }

    async fn read_file(&self, _: Request<ReadFileRequest>) -> Result<Response<ReadFileReply>, Status> {
        not_joined_error()
    }

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PingReply>, Status> {
        not_joined_error()
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        Ok(Response::new(refuse(Kind::Unavailable, (self.0)(request.get_ref()))))
    }
}
