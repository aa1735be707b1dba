//! Retention: removes blocks whose newest sample is older than their tenant's retention.
//!
//! *Invariants:*
//! - A single wrong clock cannot expire data. Expiry uses the earlier of the cluster's and the bucket's time, and
//!   pauses if that time has jumped recently (`meta::RecordedTime`).
//! - A single wrong configuration file cannot expire data. Every reachable node must have the same retention.
//! - Blocks are removed whole and never rewritten, so a block keeps all its samples until its newest has expired.
//!
//! *Not here:* block lengths (`plan`), deleting files (`store::gc`), rejecting old samples (`ingest::limits::admit`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::output::removes;
use super::{CompactError, Compactor};
use crate::config::Limits;
use crate::meta::{Command, LeaseGuard, protocol};
use crate::model::{NodeId, TenantId};
use crate::store::TableSnapshot;
use crate::store::catalog::{Block, TableChange};

/// Timeout for requesting a tenant's retention from a peer.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a retention mismatch may last before it is logged. Nodes reload their configuration one at a time.
const MISMATCH_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The blocks whose newest sample is older than `before_ms`.
pub(crate) fn expired(table: &TableSnapshot, before_ms: i64) -> Vec<Arc<Block>> {
    table.blocks().iter().filter(|block| block.tags.range.end < before_ms).cloned().collect()
}

impl Compactor {
    /// Returns the current time for expiry, and records it in meta when due. Returns `None` if the time cannot be
    /// trusted or is not needed.
    pub(super) async fn expiry_time(&self) -> Result<Option<i64>, CompactError> {
        let state = self.views.current();
        if state.protocol_level() < protocol::RETENTION || !self.clock.is_synchronised() {
            return Ok(None);
        }
        let is_due = |now| state.time.is_none_or(|time| time.is_due(now));
        // Clusters without a retention also record the time, because one may be configured later.
        if !is_due(self.clock.now_ms()) && !self.config.has_retention() {
            return Ok(None);
        }
        let now = self.editor.bucket.conservative_now_ms(&*self.clock).await?;
        if is_due(now) {
            self.record_time(now).await;
        }
        let Some(time) = self.views.current().time else { return Ok(None) };
        let is_paused = self.config.has_retention() && !time.is_trusted(now);
        if !self.is_retention_paused.swap(is_paused, Ordering::Relaxed) && is_paused {
            let reason = "the clock has jumped, or the cluster had data before it first recorded the time";
            tracing::warn!(since_ms = time.jumped_ms, reason, "retention is paused for 24 hours: check the clock");
        }
        Ok(time.is_trusted(now).then_some(now))
    }

    async fn record_time(&self, now: i64) {
        if let Err(e) = self.meta.propose(Command::RecordTime(now)).await {
            tracing::debug!(error = %e, "cannot record the time in meta");
        }
    }

    /// The blocks whose newest sample has expired at `now`.
    pub(super) fn expired_blocks(&self, table: &TableSnapshot, now: Option<i64>) -> Vec<Arc<Block>> {
        let retention_ms = self.config.limits_of(table.tenant()).retention_ms();
        now.zip(retention_ms)
            .map_or_else(Vec::new, |(now, retention_ms)| expired(table, now.saturating_sub(retention_ms)))
    }

    /// Removes expired blocks from a tenant's table, under its lease. Returns the number removed.
    pub(super) async fn expire(
        &self,
        tenant: &TenantId,
        now: Option<i64>,
        lease: &LeaseGuard,
    ) -> Result<u64, CompactError> {
        let Some(view) = self.view(tenant).await? else { return Ok(0) };
        let blocks = self.expired_blocks(&view.table, now);
        if blocks.is_empty() || !self.peers_agree_on_retention(tenant).await {
            return Ok(0);
        }
        let change = TableChange { removes: removes(&view.table, &blocks, true), ..TableChange::default() };
        self.commit(&view, lease, self.clock.now_ms(), &change).await?;
        let bytes: u64 = blocks.iter().map(|block| block.bytes()).sum();
        self.metrics.expired.inc_by(blocks.len() as u64);
        tracing::info!(%tenant, blocks = blocks.len(), bytes, "removed expired blocks");
        Ok(blocks.len() as u64)
    }

    /// Whether all reachable nodes have the same retention for a tenant as this node.
    async fn peers_agree_on_retention(&self, tenant: &TenantId) -> bool {
        let mine = self.config.limits_of(tenant).retention_ms();
        let others: Vec<NodeId> = self.views.current().nodes.keys().copied().filter(|node| *node != self.me).collect();
        let requests = others.into_iter().map(|node| async move {
            let retention = self.meta.peers.retention_of(node, tenant, PEER_TIMEOUT).await;
            // A node that does not answer does not count as a mismatch.
            retention.ok().filter(|retention| *retention != mine).map(|retention| (node, retention))
        });
        let mismatch = join_all(requests).await.into_iter().flatten().next();
        let (now, mut mismatches) = (self.clock.monotonic(), self.retention_mismatches.lock());
        let Some((node, theirs)) = mismatch else {
            mismatches.remove(tenant);
            return true;
        };
        let since = mismatches.entry(tenant.clone()).or_insert(now);
        if now.saturating_sub(*since) >= MISMATCH_GRACE_PERIOD {
            *since = now;
            let (mine, theirs) = (Limits::format_retention(mine), Limits::format_retention(theirs));
            let hint = "the tenant's blocks do not expire: set the same limits.retention on all nodes and reload them";
            tracing::warn!(%tenant, node = node.0, mine, theirs, hint, "retention differs between nodes");
        }
        false
    }
}
