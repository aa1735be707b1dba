//! The transport to another node: a gRPC channel or a simulated network.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::{BoxFuture, Either, MapErr};
use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tonic::transport::{self, Channel};

use crate::model::NodeId;

type Answered = Result<http::Response<Body>, StdError>;

/// Delivers a request to a node's server in a simulation.
pub type Carry = Arc<dyn Fn(NodeId, http::Request<Body>) -> BoxFuture<'static, Answered> + Send + Sync>;

/// The transport to one node.
#[derive(Clone)]
pub enum Way {
    Connection(Channel),
    Simulated(NodeId, Carry),
}

impl Service<http::Request<Body>> for Way {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = Either<
        MapErr<<Channel as Service<http::Request<Body>>>::Future, fn(transport::Error) -> StdError>,
        BoxFuture<'static, Answered>,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        match self {
            Self::Connection(channel) => channel.poll_ready(cx).map_err(StdError::from),
            Self::Simulated(..) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self {
            Self::Connection(channel) => Either::Left(channel.call(request).map_err(StdError::from)),
            Self::Simulated(to, carry) => Either::Right(carry(*to, request)),
        }
    }
}
