//! Hands series over between epochs. A series *moves* when a new epoch sends it to a shard that does not know it yet.
//!
//! *Flow:* before any limit sees an unknown series, the shard's leader asks all nodes whether an earlier epoch had it.
//! Those that had it stop counting it, and the leader counts it instead.
//!
//! *Invariants:* a series that moves is never new, and counts once: in its old shard until it has moved. It is
//! recognised while any running node has that shard, and for five minutes after its last sample. A node that has missed
//! the question counts it for as long, which can only hold back series that are new.
//!
//! *Not here:* granting quota for new series (`series_quota`).

use super::series_quota::SeriesQuotas;
use metrolith_formats::proto::v1::QuotaRequest;
use metrolith_model::{Epoch, TenantId};

impl SeriesQuotas {
    /// Returns those of `hashes` that move to the epoch `to`. Asks no node unless an epoch began recently.
    pub(crate) async fn take_over(&self, tenant: &TenantId, hashes: impl Iterator<Item = u64>, to: Epoch) -> Vec<u64> {
        let hashes = match self.shards.is_epoch_recent(&self.views.current().epochs) {
            true => Vec::from_iter(hashes),
            false => Vec::new(),
        };
        if hashes.is_empty() {
            return hashes;
        }
        let mut moved = self.shards.hand_over(tenant, &hashes, to, self.views.current().protocol_level());
        let request = QuotaRequest { tenant: tenant.to_string(), hashes, epoch: to.0, ..QuotaRequest::default() };
        let replies = self.poll(self.coordinators_of(tenant), request).await;
        moved.extend(replies.into_iter().flat_map(|(_, reply)| reply.moved));
        moved
    }
}
