//! Carries the requests between the scrapers of two nodes.
//!
//! *Not here:* their content (`scrape`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{PeerError, Peers, unexpected_response};
use metrolith_formats::proto::v1::{RequestPayload, ResponsePayload};
use metrolith_model::NodeId;

pub trait ScrapeService: Send + Sync {
    fn answer(self: Arc<Self>, request: Bytes) -> BoxFuture<'static, Result<Bytes, String>>;
}

impl Peers {
    /// The reference is weak, because the service holds these connections.
    pub fn serve_scrapers(&self, service: Weak<dyn ScrapeService>) {
        self.0.write().scrape_service = Some(service);
    }

    pub async fn answer_scraper(&self, request: Bytes) -> ResponsePayload {
        let service = self.0.read().scrape_service.as_ref().and_then(Weak::upgrade);
        match service {
            Some(service) => {
                service.answer(request).await.map_or_else(ResponsePayload::Refusal, ResponsePayload::Scrape)
            }
            None => ResponsePayload::Refusal("this node is starting or stopping".into()),
        }
    }

    /// The caller must enforce `timeout` by dropping the future.
    #[metrolith_macros::boxed]
    pub async fn ask_scraper(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, PeerError> {
        match self.call(node, RequestPayload::Scrape(request), timeout).await?.payload {
            Some(ResponsePayload::Scrape(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }
}
