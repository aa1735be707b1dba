//! Gives the write path access to the failed requests of all nodes.
//!
//! *Invariants:* only a request that has failed, or has late samples, waits for the alerting group.
//!
//! *Not here:* the command (`failed_writes`).

use futures::future::BoxFuture;

use super::client::Client;
use metrolith_formats::proto::ingest::FailedWrite;
use metrolith_ingest::retries::{RequestId, SharedFailedWrites};
use metrolith_model::error::{Error, Kind};
use metrolith_raft::GroupId;

impl SharedFailedWrites for Client {
    fn find(&self, request: RequestId) -> BoxFuture<'_, Result<Option<FailedWrite>, Error>> {
        Box::pin(async move {
            let has_group = self.meta.views.current().groups.contains_key(&GroupId::ALERTING);
            if has_group {
                self.wait_for_replica().await?;
                self.barrier().await?;
            }
            Ok(self.state.read().failed_writes.get(request))
        })
    }

    fn knows(&self, request: RequestId) -> bool {
        self.state.read().failed_writes.get(request).is_some()
    }

    fn share(&self, failed: FailedWrite) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.knows(RequestId(failed.request)) {
                return Ok(());
            }
            self.wait_for_replica().await?;
            self.propose(&failed).await?.map_err(|rejection| Error::new(Kind::Internal, rejection.to_string()))
        })
    }
}
