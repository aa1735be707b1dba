//! Requests for the figures that status pages and findings need of other nodes.

use std::time::Duration;

use bytes::Bytes;

use super::{PeerError, Peers, unexpected_response};
use metrolith_formats::proto::v1::{
    ArrivalsReply, ArrivalsRequest, NodeReport, NodeReportRequest, RequestPayload, ResponsePayload, SettingsReport,
    SettingsRequest, TenantLoadReply, TenantLoadRequest,
};
use metrolith_model::NodeId;

impl Peers {
    /// Fetches the resources of `node` and the groups that it leads.
    #[metrolith_macros::boxed]
    pub async fn node_report(&self, node: NodeId, timeout: Duration) -> Result<NodeReport, PeerError> {
        match self.call(node, RequestPayload::NodeReport(NodeReportRequest {}), timeout).await?.payload {
            Some(ResponsePayload::NodeReport(report)) => Ok(report),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches the settings in effect on `node`.
    #[metrolith_macros::boxed]
    pub async fn settings_report(&self, node: NodeId, timeout: Duration) -> Result<SettingsReport, PeerError> {
        match self.call(node, RequestPayload::Settings(SettingsRequest {}), timeout).await?.payload {
            Some(ResponsePayload::Settings(report)) => Ok(report),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches a page of the series that `node` has newly relabelled.
    #[metrolith_macros::boxed]
    pub async fn arrivals(
        &self,
        node: NodeId,
        request: ArrivalsRequest,
        timeout: Duration,
    ) -> Result<ArrivalsReply, PeerError> {
        match self.call(node, RequestPayload::Arrivals(request), timeout).await?.payload {
            Some(ResponsePayload::Arrivals(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Lists or cancels the queries of `node`.
    #[metrolith_macros::boxed]
    pub async fn ask_about_queries(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, PeerError> {
        match self.call(node, RequestPayload::Queries(request), timeout).await?.payload {
            Some(ResponsePayload::Queries(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }

    /// Fetches the active series and the write rates of tenants on `node`.
    #[metrolith_macros::boxed]
    pub async fn tenant_load(
        &self,
        node: NodeId,
        request: TenantLoadRequest,
        timeout: Duration,
    ) -> Result<TenantLoadReply, PeerError> {
        match self.call(node, RequestPayload::TenantLoad(request), timeout).await?.payload {
            Some(ResponsePayload::TenantLoad(reply)) => Ok(reply),
            _ => Err(unexpected_response(node)),
        }
    }
}
