//! The transport to another node: a gRPC channel or a simulated network.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::{BoxFuture, Either, MapErr};
use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tonic::transport::{self, Channel};

use metrolith_model::NodeId;

type TransportResult = Result<http::Response<Body>, StdError>;

/// Delivers a request to a node's server in a simulation.
pub type SimulatedHandler =
    Arc<dyn Fn(NodeId, http::Request<Body>) -> BoxFuture<'static, TransportResult> + Send + Sync>;

/// The transport to one node.
#[derive(Clone)]
pub enum PeerChannel {
    Connection(Channel),
    Simulated(NodeId, SimulatedHandler),
}

impl Service<http::Request<Body>> for PeerChannel {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = Either<
        MapErr<<Channel as Service<http::Request<Body>>>::Future, fn(transport::Error) -> StdError>,
        BoxFuture<'static, TransportResult>,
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
            Self::Simulated(to, handler) => Either::Right(handler(*to, request)),
        }
    }
}

/// Connects lazily through the network of a simulated machine.
#[cfg(any(test, feature = "testkit"))]
pub(super) fn on_machine(
    machine: &'static dyn metrolith_env::machine::Machine,
    endpoint: &tonic::transport::Endpoint,
    address: String,
) -> tonic::transport::Channel {
    let dial = move |_: hyper::Uri| std::future::ready(machine.connect(&address).map(hyper_util::rt::TokioIo::new));
    endpoint.connect_with_connector_lazy(tower::service_fn(dial))
}
