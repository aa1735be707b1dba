//! Looks after the totals of the shards that this node leads: rare ones are repeated, idle ones expire, and a sealed
//! shard hands all over.
//!
//! *Flow* of a handover:
//! 1. Read the totals page by page. The seal has frozen them.
//! 2. Propose each page's totals to their shards in the next epoch. If one is sealed too, go on to the epoch after it.
//! 3. Remove the totals. That lets delta rows pass, and the shard drain.
//!
//! *Invariants:* every step can be repeated, also by a former leader. Delta rows wait for a handover, so it never
//! waits for the bucket. A node without totals runs no timer for them.
//!
//! *Not here:* sealing (`ingest::flush::flusher`), holding delta rows back (`ingest::shard::ingester`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::time::{sleep, timeout};

use crate::Shards;
use crate::shard::ingester::Shard;
use crate::shard::propose::propose_on_leader;
use crate::shard::totals::{ADOPTED, HAS_SPLIT, adopt_entry, expire_entry, repeat_entry};
use metrolith_catalog::meta::{self, shard_group};
use metrolith_env::LongLock;
use metrolith_model::{Epoch, NodeId};
use metrolith_raft::{GroupId, RaftError};
use metrolith_storage::head::EncodedTotal;

/// A total expires when it has been idle for this long. Retries of its points are then long refused, even by a node
/// whose clock is behind.
const MAX_IDLE_MS: i64 = 2 * 3_600_000;
/// Expiry visits all totals, so it waits until the first is overdue by this much.
const EXPIRY_SLACK_MS: i64 = 600_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long one node may take to commit an entry, and how long all attempts may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub struct TotalsUpkeep {
    pub me: NodeId,
    pub shards: Shards,
    pub meta: meta::Client,
}

impl TotalsUpkeep {
    /// Runs until dropped.
    #[metrolith_macros::boxed]
    pub async fn run(self) {
        loop {
            // Followers check too, because they may have to finish the handover of a dead leader.
            if self.shards.have_totals() {
                _ = timeout(CHECK_INTERVAL, self.shards.totals_announced()).await;
            } else {
                self.shards.totals_announced().await;
            }
            let shards = self.shards.all();
            let checks: Vec<_> = shards.iter().map(|shard| self.check(shard)).collect();
            join_all(checks).await;
        }
    }

    async fn check(&self, shard: &Shard) {
        if !shard.group.is_leader() {
            return;
        }
        let now_ms = self.meta.clock.now_ms();
        let idle_since = now_ms - MAX_IDLE_MS;
        let (is_handing_over, may_be_idle, has_repeats) = {
            let state = shard.state.lock_read();
            (
                state.is_handing_over(),
                state.head.totals().may_be_idle_since(idle_since - EXPIRY_SLACK_MS),
                !state.ledger.sealed && state.head.totals().has_due_repeats(now_ms),
            )
        };
        let group = shard.group.id();
        if has_repeats && let Err(e) = self.propose(group, repeat_entry(now_ms)).await {
            tracing::warn!(shard = %shard.id, error = %e, "cannot repeat totals of deltas, their next points will");
        }
        if is_handing_over {
            match self.hand_over(shard).await {
                Ok(()) => tracing::info!(shard = %shard.id, group = group.0, "totals of deltas handed over"),
                Err(e) => tracing::warn!(shard = %shard.id, error = %e, "deltas wait for a handover, trying again"),
            }
        } else if may_be_idle
            && self.meta.clock.is_synchronised()
            && let Err(e) = self.propose(group, expire_entry(idle_since)).await
        {
            tracing::warn!(shard = %shard.id, error = %e, "removing idle totals of deltas failed, trying again");
        }
    }

    async fn hand_over(&self, shard: &Shard) -> Result<(), RaftError> {
        let mut cursor = None;
        loop {
            let (mut page, mut epoch) = (shard.state.lock_read().head.page_of_totals(&mut cursor), shard.epoch);
            if page.is_empty() {
                return self.propose(shard.group.id(), expire_entry(i64::MAX)).await.map(drop);
            }
            while !page.is_empty() {
                let parts = self.split_by_next_epoch(&mut epoch, page);
                let parts = parts.ok_or_else(|| shard.group.unavailable("this node does not know the next epoch"))?;
                let offers: Vec<_> = parts.into_iter().map(|(group, totals)| self.offer(group, totals)).collect();
                page = try_join_all(offers).await?.into_iter().flatten().collect();
            }
        }
    }

    /// Advances `epoch` to the next live one, and assigns the totals to its shards.
    fn split_by_next_epoch(
        &self,
        epoch: &mut Epoch,
        totals: Vec<EncodedTotal>,
    ) -> Option<BTreeMap<GroupId, Vec<EncodedTotal>>> {
        let state = self.meta.views.current();
        let map = *state.epochs.iter().find(|map| map.epoch > *epoch)?;
        *epoch = map.epoch;
        let mut parts = BTreeMap::<GroupId, Vec<EncodedTotal>>::new();
        for total in totals {
            let shard = state.tenant_map(map, &total.tenant).shard_of(total.series);
            parts.entry(shard_group(map.epoch, shard)).or_default().push(total);
        }
        Some(parts)
    }

    /// Returns the totals if the shard is sealed, and nothing once it has adopted them.
    async fn offer(&self, group: GroupId, totals: Vec<EncodedTotal>) -> Result<Vec<EncodedTotal>, RaftError> {
        let reply = self.propose(group, adopt_entry(&totals)).await?;
        if reply[..] == *HAS_SPLIT {
            return Err(RaftError::Unavailable { group, reason: "it has split since this node looked".into() });
        }
        Ok(if reply[..] == *ADOPTED { Vec::new() } else { totals })
    }

    /// Returns the shard's reply. That of a shard that is gone is empty, as that of a sealed one.
    async fn propose(&self, group: GroupId, entry: Bytes) -> Result<Bytes, RaftError> {
        let attempts = async {
            while !self.is_gone(group) {
                match propose_on_leader((self.me, &self.shards, &self.meta), group, &entry, ATTEMPT_TIMEOUT).await {
                    Some(reply) => return reply,
                    None => sleep(RETRY_INTERVAL).await,
                }
            }
            Bytes::new()
        };
        let result = timeout(self.meta.deadline(PROPOSAL_TIMEOUT), Box::pin(attempts)).await;
        result.map_err(|_| RaftError::Unavailable { group, reason: "no leader has committed the entry in time".into() })
    }

    fn is_gone(&self, group: GroupId) -> bool {
        let state = self.meta.views.current();
        !state.has_group(group) || state.emptied.contains(&group)
    }
}
