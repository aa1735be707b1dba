//! The two connections to each node, and the exchange on each.
//!
//! *Invariants:* a lane is a TCP connection of its own, also through a relay. Streams of one connection would share its
//! socket buffer, which takes seconds to drain over a narrow link. Requests on different lanes overtake each other.
//!
//! *Not here:* multiplexing (`exchange`), the lane of a Raft message (`raft::transport`).

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataValue;

use super::exchange::{self, Exchange, RequestStream};
use super::{Client, IdentityInterceptor, PeerChannel, PeerError, PeerRegistry, Peers, client_over, failed};
use metrolith_formats::proto::v1::{ExchangeResponse, RequestPayload};
use metrolith_model::NodeId;

/// Metadata that tells a relay to use the control lane.
const LANE: &str = "metrolith-lane";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Small requests whose delay would pass for a failure.
    Control,
    Bulk,
}

impl Lane {
    /// Any larger request is bulk data.
    pub(crate) const MAX_CONTROL_BYTES: usize = 16 << 10;
    const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    pub(super) fn of_request(request: &RequestPayload) -> Self {
        use RequestPayload::{Health, Quota, Rates, Statuses};
        let is_urgent = matches!(request, Statuses(_) | Health(_) | Quota(_) | Rates(_));
        if is_urgent && request.encoded_len() <= Self::MAX_CONTROL_BYTES { Self::Control } else { Self::Bulk }
    }

    pub fn of_headers(headers: &HeaderMap) -> Self {
        if headers.contains_key(LANE) { Self::Control } else { Self::Bulk }
    }
}

impl PeerRegistry {
    pub(super) fn interceptor(&self, node: NodeId, lane: Lane) -> IdentityInterceptor {
        let mut interceptor = IdentityInterceptor::of(self.me.as_ref(), Some(self.recipient(node)));
        if lane == Lane::Control {
            interceptor.0.push((LANE, MetadataValue::from_static("control")));
        }
        interceptor
    }

    /// Makes the next request to a node connect anew.
    pub(super) fn disconnect(&mut self, node: NodeId) {
        for lane in Lane::ALL {
            self.clients.remove(&(node, lane));
            self.exchanges.remove(&(node, lane));
            self.onward.remove(&(node, lane));
        }
    }

    fn open_exchange(&self, node: NodeId, lane: Lane) -> Option<Arc<Exchange>> {
        self.using(node).exchanges.get(&(node, lane)).filter(|exchange| !exchange.is_closed()).cloned()
    }
}

impl Peers {
    /// Whether the exchange with a node is open or still being opened.
    pub fn is_connected_to(&self, node: NodeId) -> bool {
        let registry = self.0.read();
        let exchange = Lane::ALL.into_iter().find_map(|lane| registry.exchanges.get(&(node, lane)));
        exchange.is_some_and(|exchange| !exchange.is_closed())
    }

    pub(super) fn client_on(&self, node: NodeId, lane: Lane) -> Result<Client, PeerError> {
        if let Some(client) = self.0.read().using(node).clients.get(&(node, lane)) {
            return Ok(client.clone());
        }
        let mut registry = self.0.write();
        let client = match &registry.simulated {
            Some(handler) => {
                client_over(PeerChannel::Simulated(node, Arc::clone(handler)), registry.interceptor(node, lane))
            }
            None => registry.connect_to(node, lane, registry.relays.get(&node).copied())?,
        };
        registry.clients.insert((node, lane), client.clone());
        registry.is_used.insert(node, AtomicBool::new(true));
        Ok(client)
    }

    /// Returns the response to a request, even if it is a refusal. The caller must enforce `timeout`.
    pub(super) async fn send(
        &self,
        node: NodeId,
        lane: Lane,
        request: RequestPayload,
        timeout: Duration,
    ) -> Result<ExchangeResponse, PeerError> {
        let _queued = (lane == Lane::Bulk).then(|| self.timing().enqueue(node, request.encoded_len()));
        if self.0.read().simulated.is_some() {
            let client = self.client_on(node, lane)?;
            // Boxed to keep the future of a real request small, which each of its callers copies.
            return Box::pin(exchange::call_on_new_stream(client, request, timeout)).await.map_err(failed(node));
        }
        self.exchange(node, lane)?.call(request, timeout).await.map_err(failed(node))
    }

    /// Returns the open exchange on a lane, or starts one.
    fn exchange(&self, node: NodeId, lane: Lane) -> Result<Arc<Exchange>, PeerError> {
        if let Some(open) = self.0.read().open_exchange(node, lane) {
            return Ok(open);
        }
        let mut client = self.client_on(node, lane)?;
        let mut registry = self.0.write();
        // Another task may have opened one meanwhile.
        if let Some(open) = registry.open_exchange(node, lane) {
            return Ok(open);
        }
        let open = move |requests: RequestStream| async move {
            client.exchange(requests).await.map(tonic::Response::into_inner)
        };
        let exchange = Exchange::start(open, Arc::clone(&registry.exchange_closed));
        registry.exchanges.insert((node, lane), Arc::clone(&exchange));
        Ok(exchange)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;

    use super::*;
    use metrolith_formats::proto::v1::AppendRequest;

    #[tokio::test]
    async fn probes_and_rows_have_separate_connections() {
        let (peers, listener) = (Peers::default(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (node, timeout) = (NodeId(1), Duration::from_secs(60));
        peers.set_address(node, Some(listener.local_addr().unwrap().to_string()));
        let requests = futures::future::join(
            peers.append(node, AppendRequest::default(), timeout),
            peers.is_reachable(node, timeout),
        );
        let accept = async { [listener.accept().await.unwrap().1, listener.accept().await.unwrap().1] };
        let requests = requests.then(|_| std::future::pending::<()>());
        let callers = tokio::select! {
            callers = tokio::time::timeout(timeout, accept) => callers.ok(),
            () = requests => None,
        };
        assert!(callers.is_some_and(|[first, second]| first != second));
    }
}
