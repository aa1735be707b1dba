//! Bounds the memory and CPU that requests to the Alertmanager take.
//!
//! *Invariants:* posting a usual batch of alerts waits for nothing here, and does not pass the gate of the write path:
//! neither dashboards nor an overload of samples may hold up a page.
//!
//! *Not here:* the limits of tenants (`alerting::alertmanager::service`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::failure::Failure;
use metrolith_env::work::offload;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};

/// Any number of bodies up to this size may be read at once.
pub(super) const SMALL_BODY_BYTES: usize = 1 << 20;
pub(super) const MAX_BODY_BYTES: usize = 32 << 20;
const LARGE_BODIES: usize = 4;
/// Reads that are being computed or sent.
const READS_PER_TENANT: usize = 4;
/// Reads that are being computed, of all tenants.
const COMPUTING_READS: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::http) struct Admission {
    large_bodies: Arc<Semaphore>,
    reads: Mutex<BTreeMap<TenantId, Arc<Semaphore>>>,
    computing: Arc<Semaphore>,
}

impl Default for Admission {
    fn default() -> Self {
        let [large_bodies, computing] = [LARGE_BODIES, COMPUTING_READS].map(|count| Arc::new(Semaphore::new(count)));
        Self { large_bodies, reads: Mutex::default(), computing }
    }
}

impl Admission {
    /// Reads a body. The caller keeps the permit of a large one for as long as it has the contents.
    pub(super) async fn body(
        &self,
        body: Body,
        limit: usize,
    ) -> Result<(Vec<u8>, Option<OwnedSemaphorePermit>), Failure> {
        let read = async {
            let mut bytes = Vec::with_capacity(SMALL_BODY_BYTES.min(body.size_hint().lower() as usize));
            let (mut chunks, mut permit) = (body.into_data_stream(), None);
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk.map_err(|e| Failure::invalid(format!("read body: {e}")))?;
                let length = bytes.len() + chunk.len();
                if length > limit {
                    let message = format!("read body: longer than {limit} bytes: send less at once");
                    return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message));
                }
                if length > SMALL_BODY_BYTES && permit.is_none() {
                    permit = Some(acquire(&self.large_bodies).await?);
                }
                bytes.extend_from_slice(&chunk);
            }
            Ok((bytes, permit))
        };
        let timed_out =
            |_| Error::new(Kind::Unavailable, format!("read body: timed out after {} s", TIMEOUT.as_secs()));
        tokio::time::timeout(TIMEOUT, read).await.map_err(timed_out)?
    }

    /// Waits for one of the tenant's turns to read.
    pub(super) async fn read(&self, tenant: &TenantId) -> Result<OwnedSemaphorePermit, Error> {
        let turns = {
            let mut reads = self.reads.lock();
            reads.retain(|_, turns| Arc::strong_count(turns) > 1);
            Arc::clone(reads.entry(tenant.clone()).or_insert_with(|| Arc::new(Semaphore::new(READS_PER_TENANT))))
        };
        acquire(&turns).await
    }

    /// Waits for a turn to compute a read.
    pub(super) async fn computation(&self) -> Result<OwnedSemaphorePermit, Error> {
        acquire(&self.computing).await
    }
}

async fn acquire(turns: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Error> {
    let permit = tokio::time::timeout(TIMEOUT, Arc::clone(turns).acquire_owned()).await.ok().and_then(Result::ok);
    permit.ok_or_else(|| Error::new(Kind::Unavailable, "too many concurrent requests to the Alertmanager: retry later"))
}

/// Runs `work` away from the async workers.
pub(super) async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    offload(async { work() }).await.map_err(|e| Error::new(Kind::Internal, format!("answer the request: {e}")))
}

#[cfg(test)]
mod tests {
    use futures::future::try_join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_clients_hold_up_neither_other_tenants_nor_small_bodies() {
        let (admission, tenant) = (Admission::default(), TenantId::anonymous());
        let _reads = try_join_all((0..READS_PER_TENANT).map(|_| admission.read(&tenant))).await.unwrap();
        assert_eq!(admission.read(&tenant).await.unwrap_err().kind, Kind::Unavailable);
        assert!(admission.read(&TenantId::new("other").unwrap()).await.is_ok());

        let body = |extra| admission.body(vec![0; SMALL_BODY_BYTES + extra].into(), SMALL_BODY_BYTES + 1);
        let _bodies = try_join_all((0..LARGE_BODIES).map(|_| body(1))).await.unwrap();
        for (extra, status) in [(0, None), (1, Some(503)), (2, Some(413))] {
            assert_eq!(body(extra).await.err().map(|failure| failure.status.as_u16()), status);
        }
    }
}
