//! Hands the metadata of a sealed shard to the newest epoch, because no flush writes it.
//!
//! *Invariants:* a handover can be repeated. A shard takes rows only before its own seal, so it hands them on in turn.
//!
//! *Not here:* the entry (`ingest::shard::metadata`), retiring the shard (`flusher`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::flusher::Flusher;
use crate::shard::ingester::Shard;
use crate::shard::metadata::MetadataCommand;
use crate::shard::propose::propose_on_leader;
use crate::shard::totals::ADOPTED;
use metrolith_catalog::meta::shard_group;
use metrolith_env::{LongLock, long_work};
use metrolith_model::SeriesHashes;
use metrolith_model::labels::series_hash;
use metrolith_raft::{GroupId, RaftError};

const METRICS_PER_ENTRY: usize = 512;
/// How long one node may take to commit an entry, and how long all may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

impl Flusher {
    pub(super) async fn hand_over_metadata(&self, shard: &Shard) -> Result<(), RaftError> {
        let (state, mut parts) = (self.views.current(), BTreeMap::<GroupId, Vec<_>>::new());
        for (tenant, rows) in long_work::run(|| shard.state.lock_read().head.all_metadata()) {
            let hash = rows.first().map_or(0, |first| series_hash(tenant.as_str(), &first.row.metric));
            let successor = state.tenant_map(state.shard_map, &tenant).shard_of(SeriesHashes::of_hash(hash));
            parts.entry(shard_group(state.shard_map.epoch, successor)).or_default().push((tenant, rows));
        }
        for (group, metrics) in parts {
            let me = self.meta.peers.me().ok_or_else(|| shard.group.unavailable("this node has no id yet"))?.node;
            for part in metrics.chunks(METRICS_PER_ENTRY) {
                let entry = MetadataCommand::Adopt(part.to_vec()).encode();
                let proposal = propose_on_leader((me, &self.shards, &self.meta), group, &entry, ATTEMPT_TIMEOUT);
                let reply = tokio::time::timeout(self.meta.deadline(PROPOSAL_TIMEOUT), Box::pin(proposal)).await;
                if !matches!(reply, Ok(Some(reply)) if reply[..] == *ADOPTED) {
                    return Err(RaftError::Unavailable { group, reason: "it has no leader, or is sealed too".into() });
                }
            }
        }
        Ok(())
    }
}
