//! Requests with which the write path keeps limits, flushes and deletes in step across nodes.

use std::time::Duration;

use super::{PeerError, Peers, unexpected_response};
use metrolith_formats::proto::v1::{
    ApplyDeletesReply, ApplyDeletesRequest, FlushReply, FlushRequest, QuotaReply, QuotaRequest, RatesReply,
    RatesRequest, RequestPayload, ResponsePayload, RetentionReply, RetentionRequest, TenantRate,
};
use metrolith_model::{NodeId, TenantId};

impl Peers {
    /// Requests series quota from a node.
    #[metrolith_macros::boxed]
    pub async fn series_quota(
        &self,
        node: NodeId,
        request: QuotaRequest,
        timeout: Duration,
    ) -> Result<QuotaReply, PeerError> {
        match self.call(node, RequestPayload::Quota(request), timeout).await?.payload {
            Some(ResponsePayload::Quota(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches a node's longest retention for a tenant (`None` means unlimited), and a hash of the tenant's other
    /// retention settings on that node.
    #[metrolith_macros::boxed]
    pub async fn retention_of(
        &self,
        node: NodeId,
        tenant: &TenantId,
        timeout: Duration,
    ) -> Result<(Option<i64>, u64), PeerError> {
        let request = RetentionRequest { tenant: tenant.as_str().to_owned() };
        match self.call(node, RequestPayload::Retention(request), timeout).await?.payload {
            Some(ResponsePayload::Retention(RetentionReply { ms, fingerprint })) => {
                Ok((Some(ms).filter(|ms| *ms > 0), fingerprint))
            }
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches the ingestion rate of each rate-limited tenant on `node`.
    #[metrolith_macros::boxed]
    pub async fn rates_of(&self, node: NodeId, timeout: Duration) -> Result<Vec<TenantRate>, PeerError> {
        match self.call(node, RequestPayload::Rates(RatesRequest {}), timeout).await?.payload {
            Some(ResponsePayload::Rates(RatesReply { rates })) => Ok(rates),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Flushes the shards that `node` leads to the bucket, and returns their group ids.
    #[metrolith_macros::boxed]
    pub async fn flush(&self, node: NodeId, timeout: Duration) -> Result<Vec<u64>, PeerError> {
        self.flush_as(node, FlushRequest::default(), timeout).await
    }

    pub async fn flush_as(
        &self,
        node: NodeId,
        request: FlushRequest,
        timeout: Duration,
    ) -> Result<Vec<u64>, PeerError> {
        match self.call(node, RequestPayload::Flush(request), timeout).await?.payload {
            Some(ResponsePayload::Flush(FlushReply { groups })) => Ok(groups),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Applies deletes to a shard that `node` leads.
    #[metrolith_macros::boxed]
    pub async fn apply_deletes(
        &self,
        node: NodeId,
        request: ApplyDeletesRequest,
        timeout: Duration,
    ) -> Result<ApplyDeletesReply, PeerError> {
        match self.call(node, RequestPayload::ApplyDeletes(request), timeout).await?.payload {
            Some(ResponsePayload::ApplyDeletes(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }
}
