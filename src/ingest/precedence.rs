//! Keeps the first value of a timestamp where history and imports bypass the heads.
//!
//! *Invariants:* their blocks rank in the order of their commits, whatever the nodes' clocks show. They rank after
//! the heads, so a sample that enters a head unchecked could replace one of theirs. Meta therefore records how far they
//! reach before they are committed, as the sequence number of a transaction: every node knows that without the bucket.
//!
//! *Not here:* ranks (`store::catalog::Block::rank`), finding conflicts (`duplicates`), merges (`compact::precedence`).

use crate::IngestError;
use crate::backfill::oldest_in_heads;
use crate::flush::flusher::Flusher;
use metrolith_catalog::meta::upgrade::schema_for;
use metrolith_catalog::meta::{Command, Commit, MetaReply, State};
use metrolith_model::TenantId;

/// Above any time in milliseconds, which is the sequence number in the tables of earlier releases.
const FIRST_SEQUENCE: u64 = 1 << 48;

/// The sequence number of blocks that are committed on condition that their table is still at `version`.
pub fn sequence_after(version: Option<u64>) -> u64 {
    FIRST_SEQUENCE + version.map_or(0, |v| v + 1)
}

fn newest_imported_app_id(tenant: &TenantId) -> String {
    format!("newest-imported-{tenant}")
}

/// The newest timestamp of the tenant's history and imports, if heads could ever accept it.
pub(crate) fn newest_imported(state: &State, tenant: &TenantId) -> Option<i64> {
    state.applications.get(&newest_imported_app_id(tenant)).map(|newest| *newest as i64)
}

/// Raises [`newest_imported`] for blocks that are about to be committed.
pub async fn raise_newest_imported(
    flusher: &Flusher,
    tenant: &TenantId,
    newest: Option<i64>,
) -> Result<(), IngestError> {
    let (state, now) = (flusher.views.current(), flusher.clock.now_ms());
    let is_needed = |t: &i64| *t >= oldest_in_heads(now).max(0) && Some(*t) > newest_imported(&state, tenant);
    let Some(newest) = newest.filter(is_needed) else { return Ok(()) };
    let schema = schema_for(&state, &flusher.schema);
    let mut commit = Commit::new(newest_imported_app_id(tenant), newest.unsigned_abs(), now, now, schema);
    commit.table(tenant.clone(), &[], &[]);
    match flusher.meta.propose(Command::Commit(commit)).await.map_err(IngestError::Meta)? {
        MetaReply::Refused(refusal) => Err(IngestError::History(format!("record the newest imported time: {refusal}"))),
        _ => Ok(()),
    }
}
