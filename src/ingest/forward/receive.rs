//! Receives rows that another node forwards to a shard led here.
//!
//! *Terms:* a request has one of two forms. A *section* is in log format, with series ids that the sender has resolved;
//! *rows* carry labels. Rows for the series whose ids the sender lacks may be *attached* to a section.
//!
//! *Invariants:* forwarded rows pass the same admission control (`Gate`) as client requests, before they are
//! decompressed. They are never forwarded again: if the shard is not led here, the failure names its leader, if known.
//! Rows of another shard are rejected.
//!
//! *Not here:* the sending side (`ingest::forward::distributor`), the encoding (`ingest::forward::rows`).

use std::sync::Arc;

use futures::future::join;

use super::attempt::{failure, response};
use super::rows::{ForwardedRows, uncompressed_len, unpack};
use crate::outcome::WriteOutcome;
use crate::shard::entry::{RowKind, validate_forwarded};
use crate::shard::ingester::{IngestRequest, KeyedRows, Shard};
use crate::shard::reply::append_reply;
use crate::{Ingest, IngestError};
use metrolith_catalog::meta::{ShardMap, State, TenantMap, shard_of_group};
use metrolith_formats::proto::v1::failure::Kind as FailureKind;
use metrolith_formats::proto::v1::{AppendReply, AppendRequest, AttachedRows, Failure};
use metrolith_model::codec::Malformed;
use metrolith_model::{SeriesRow, TenantId};
use metrolith_raft::{GroupId, Peer, RaftError};

impl Ingest {
    /// Appends the rows of one shard that another node sends.
    #[metrolith_macros::boxed]
    pub async fn append_rows(&self, mut request: AppendRequest) -> AppendReply {
        let Some(AttachedRows { rows, uncompressed_bytes }) = request.attached.take() else {
            return self.receive(request).await;
        };
        let AppendRequest { group, shards, is_unlimited, priority, .. } = request;
        let attached = AppendRequest {
            group,
            shards,
            rows,
            uncompressed_bytes,
            is_unlimited,
            priority,
            ..AppendRequest::default()
        };
        // The section and the attached rows are appended concurrently, so they usually share a log entry. Boxed to keep
        // the future of every other request small.
        let (reply, attached) = Box::pin(join(self.receive(request), self.receive(attached))).await;
        AppendReply { attached: Some(Box::new(attached)), ..reply }
    }

    /// Appends either a section or rows.
    async fn receive(&self, request: AppendRequest) -> AppendReply {
        let result = match request.rows.is_empty() {
            true => self.receive_section(&request).await,
            false => self.receive_rows(request).await.map(|outcome| response(&outcome)),
        };
        result.unwrap_or_else(|failure| AppendReply { failure: Some(failure), ..AppendReply::default() })
    }

    /// Appends rows that the sender has already resolved to series ids.
    async fn receive_section(&self, request: &AppendRequest) -> Result<AppendReply, Failure> {
        let (shard, _) = self.find_led_shard(&self.distributor.context.views.current(), request)?;
        let _permit = self.gate.enter_as(request.priority(), request.section.len()).map_err(|e| failure(&e))?;
        self.gate.admit_kind(RowKind::of_section(&request.section)).map_err(|e| failure(&e))?;
        // A malformed section must not enter the log, where it would stop every replica.
        validate_forwarded(&request.section).map_err(malformed)?;
        let section_reply = shard.append_section(request.section.to_vec()).await.map_err(|e| failure(&e))?;
        Ok(AppendReply { section_reply: append_reply(&[section_reply]), ..AppendReply::default() })
    }

    async fn receive_rows(&self, request: AppendRequest) -> Result<WriteOutcome, Failure> {
        let state = self.distributor.context.views.current();
        let (shard, map) = self.find_led_shard(&state, &request)?;
        if !request.section.is_empty() {
            return Err(Failure::new(FailureKind::Invalid, "the request contains both rows and a section".into()));
        }
        let priority = request.priority();
        let mut permit = self.gate.enter_as(priority, request.rows.len()).map_err(|e| failure(&e))?;
        let uncompressed = uncompressed_len(request.uncompressed_bytes).map_err(malformed)?;
        permit.grow(uncompressed).map_err(|e| failure(&e))?;
        let bytes = unpack(request.rows, request.uncompressed_bytes).map_err(malformed)?;
        let rows = ForwardedRows::read(&bytes).map_err(malformed)?;
        permit.grow(rows.batch_bytes()).map_err(|e| failure(&e))?;
        let tenant = TenantId::new(rows.tenant()).map_err(|e| Failure::new(FailureKind::Invalid, e))?;
        let (kind, out_of_order_ms) = (rows.kind(), rows.out_of_order_ms());
        self.gate.admit_kind(kind).map_err(|e| failure(&e))?;
        let mut decoder = self.decoders.take_small();
        rows.decode(&mut decoder.batch).map_err(malformed)?;
        let (batch, map) = (&decoder.batch, state.tenant_map(map, &tenant));
        // Either node may not know of a split yet, so that is left to the shard.
        let first = TenantMap { splits: Default::default(), ..map };
        let is_elsewhere = |row: &SeriesRow| first.shard_of_labels(row.hash, batch.labels_of(row)) != shard.id;
        if first.uses(shard.id) && batch.series.iter().any(is_elsewhere) {
            return Err(Failure::new(FailureKind::Invalid, format!("a row does not belong to shard {}", shard.id)));
        }
        let limits = &*self.config.limits_of(&tenant);
        let series_limit =
            if request.is_unlimited { IngestRequest::UNLIMITED } else { limits.max_global_series_per_user };
        let series_out_of_order_ms = self.series_out_of_order_ms(limits).filter(|_| kind != RowKind::History);
        let room = self.room_for_series(batch);
        let budget = self.budgets.of(&tenant);
        let request = IngestRequest {
            tenant: &tenant,
            batch,
            out_of_order_ms,
            budget: &budget,
            series_limit,
            quotas: Some(&self.quotas),
            accepts_new_series: room.is_some(),
            series_out_of_order_ms,
        };
        let all_rows: Vec<u32> = (0..batch.series.len() as u32).collect();
        let metadata: Vec<u32> = (0..batch.metadata.len() as u32).collect();
        let rows = KeyedRows { kind, rows: &all_rows, keys: &[] };
        self.distributor.reserves.append(&shard, (request, priority), rows, &metadata).await.map_err(|e| failure(&e))
    }

    /// Returns the request's shard and its shard map, if this node leads the shard. A sealed shard is returned too;
    /// appending to it then fails.
    fn find_led_shard(&self, state: &State, request: &AppendRequest) -> Result<(Arc<Shard>, ShardMap), Failure> {
        let group = GroupId(request.group);
        let no_replica = || Failure::new(FailureKind::NotFound, format!("no replica of {} here", group.name()));
        let (epoch, _) = shard_of_group(group).ok_or_else(no_replica)?;
        let newest = state.shard_map.epoch;
        let map = match state.epochs.iter().find(|map| map.epoch == epoch) {
            Some(map) => *map,
            None if epoch > newest => {
                return Err(Failure::new(
                    FailureKind::Unavailable,
                    format!("this node is at epoch {newest}, not yet {epoch}"),
                ));
            }
            None => {
                return Err(Failure::new(FailureKind::StaleEpoch, format!("epoch {epoch} was replaced by {newest}")));
            }
        };
        if request.shards != map.shards {
            let message = format!("epoch {epoch} has {} shards, not {}", map.shards, request.shards);
            return Err(Failure::new(FailureKind::Invalid, message));
        }
        let shard = self.distributor.context.shards.get(group).ok_or_else(no_replica)?;
        if shard.group.is_leader() {
            return Ok((shard, map));
        }
        let leader = shard.group.leader().map(|(replica, node)| (replica, Peer { node }));
        Err(failure(&IngestError::Raft(RaftError::NotLeader { group, leader })))
    }
}

fn malformed(e: Malformed) -> Failure {
    Failure::new(FailureKind::Invalid, format!("decode forwarded rows: {e}"))
}

#[cfg(test)]
mod tests;
