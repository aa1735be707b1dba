//! Carries requests about the archive and about a node's fitness.
//!
//! *Not here:* answering them (`recovery`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;

use super::Peers;
use metrolith_formats::proto::v1::{RecoveryReply, RecoveryRequest, RequestPayload, ResponsePayload};
use metrolith_model::NodeId;
use metrolith_model::error::{Error, Kind};

pub trait RecoveryService: Send + Sync {
    fn answer(self: Arc<Self>, request: RecoveryRequest) -> BoxFuture<'static, Result<RecoveryReply, String>>;
}

impl Peers {
    /// The reference is weak, because the service holds these connections.
    pub fn serve_recovery(&self, service: Weak<dyn RecoveryService>) {
        self.0.write().recovery_service = Some(service);
    }

    pub fn serves_recovery(&self) -> bool {
        self.0.read().recovery_service.is_some()
    }

    pub async fn answer_recovery(&self, request: RecoveryRequest) -> Result<RecoveryReply, String> {
        let service = self.0.read().recovery_service.as_ref().and_then(Weak::upgrade);
        service.ok_or("this node is starting or stopping")?.answer(request).await
    }

    /// `node` may be this one.
    #[metrolith_macros::boxed]
    pub async fn ask_recovery(
        &self,
        node: NodeId,
        request: RecoveryRequest,
        timeout: Duration,
    ) -> Result<RecoveryReply, Error> {
        let reply = async {
            if self.me().is_some_and(|me| me.node == node) {
                return self.answer_recovery(request).await;
            }
            match self.call(node, RequestPayload::Recovery(request), timeout).await.map_err(|e| e.reason())?.payload {
                Some(ResponsePayload::Recovery(reply)) => Ok(reply),
                _ => Err("unexpected response type".to_owned()),
            }
        };
        let reply = tokio::time::timeout(timeout, reply).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        reply.map_err(|reason| Error::new(Kind::Unavailable, format!("node {node}: {reason}")))
    }
}
