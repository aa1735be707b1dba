//! Holds this node's health report and verdict for those who ask, and fetches those of other nodes.
//!
//! *Invariants:* an answer is a copy of what the last round left, so a request causes no check.
//!
//! *Not here:* their content (`health`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{PeerError, Peers, unexpected_response};
use metrolith_formats::proto::v1::{
    HealthFinding, HealthReport, HealthRequest, HealthVerdict, RequestPayload, ResponsePayload,
};
use metrolith_model::NodeId;

#[derive(Default)]
pub struct PublishedHealth {
    report: Mutex<HealthReport>,
    /// With whether this node has reached it itself.
    verdict: Mutex<(HealthVerdict, bool)>,
}

impl PublishedHealth {
    pub fn report(&self) -> HealthReport {
        self.report.lock().clone()
    }

    pub fn set_report(&self, report: HealthReport) {
        *self.report.lock() = report;
    }

    pub fn findings(&self) -> Vec<HealthFinding> {
        self.verdict.lock().0.findings.clone()
    }

    pub fn set_verdict(&self, verdict: HealthVerdict, is_own: bool) {
        *self.verdict.lock() = (verdict, is_own);
    }

    pub fn answer(&self, request: &HealthRequest) -> ResponsePayload {
        if request.wants_verdict {
            return match &*self.verdict.lock() {
                (verdict, true) => ResponsePayload::HealthVerdict(verdict.clone()),
                (_, false) => ResponsePayload::Refusal("this node has no verdict of its own".into()),
            };
        }
        let mut report = self.report();
        if settings_digest(&report) == request.settings_digest {
            (report.settings, report.has_same_settings) = (Default::default(), true);
        }
        ResponsePayload::HealthReport(report)
    }
}

fn settings_digest(report: &HealthReport) -> u64 {
    report.settings.iter().fold(0, |digest, (key, hash)| digest ^ xxh3_64_with_seed(key.as_bytes(), *hash))
}

impl Peers {
    pub fn health(&self) -> Arc<PublishedHealth> {
        Arc::clone(&self.0.read().health)
    }

    /// The caller must enforce `timeout` by dropping the future.
    #[metrolith_macros::boxed]
    pub async fn health_report(&self, node: NodeId, timeout: Duration) -> Result<HealthReport, PeerError> {
        let own = self.health().report();
        let request = HealthRequest { wants_verdict: false, settings_digest: settings_digest(&own) };
        match self.call(node, RequestPayload::Health(request), timeout).await?.payload {
            Some(ResponsePayload::HealthReport(report)) if report.has_same_settings => {
                Ok(HealthReport { settings: own.settings, ..report })
            }
            Some(ResponsePayload::HealthReport(report)) => Ok(report),
            _ => Err(unexpected_response(node)),
        }
    }

    /// The caller must enforce `timeout` by dropping the future.
    #[metrolith_macros::boxed]
    pub async fn health_verdict(&self, node: NodeId, timeout: Duration) -> Result<HealthVerdict, PeerError> {
        let request = HealthRequest { wants_verdict: true, ..HealthRequest::default() };
        match self.call(node, RequestPayload::Health(request), timeout).await?.payload {
            Some(ResponsePayload::HealthVerdict(verdict)) => Ok(verdict),
            _ => Err(unexpected_response(node)),
        }
    }
}
