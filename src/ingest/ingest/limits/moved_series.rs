//! Recognises series that *move*: a new epoch sends them to a shard that does not know them yet. They are not new, so
//! the series limit must not reject them.
//!
//! *Invariants:* a series is recognised while any running node has its sealed shard, and for five minutes after its
//! last sample. A node of an older release recognises none.
//!
//! *Not here:* granting quota for new series (`series_quota`).

use super::series_quota::SeriesQuotas;
use crate::model::TenantId;
use crate::proto::v1::QuotaRequest;

impl SeriesQuotas {
    /// Returns those of `hashes` that any node had in an earlier epoch. Asks no node unless an epoch began recently.
    pub(crate) async fn moved_series(&self, tenant: &TenantId, hashes: Vec<u64>) -> Vec<u64> {
        if !self.shards.is_epoch_recent(&self.views.current().epochs) {
            return Vec::new();
        }
        let mut moved = self.shards.in_sealed_shards(tenant, &hashes);
        let request = QuotaRequest { tenant: tenant.as_str().to_owned(), hashes, ..QuotaRequest::default() };
        let replies = self.poll(self.coordinators_of(tenant), request).await;
        moved.extend(replies.into_iter().flat_map(|(_, reply)| reply.moved));
        moved
    }
}
