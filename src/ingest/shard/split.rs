//! The log entry that splits a shard for one tenant (`format.md`).
//!
//! *Invariants:* from the entry on, the shard creates no series that the split sends to a target. It keeps the key of
//! every series that it has, so no series is in two heads of an epoch. The entry may be repeated.
//!
//! *Not here:* what a split is (`meta::split`), proposing it and telling meta (`ingest::spread`).

use std::sync::Arc;

use bytes::Bytes;

use super::entry::{SPLIT, VERSION};
use super::machine::ShardState;
use metrolith_catalog::meta::split::Split;
use metrolith_model::TenantId;
use metrolith_model::codec::{ByteReader, Malformed, put_str};

pub(crate) fn split_entry(tenant: &TenantId, split: &Split) -> Bytes {
    let mut out = vec![VERSION, SPLIT];
    put_str(&mut out, tenant.as_str());
    split.encode(&mut out);
    out.into()
}

/// Returns `None` for an entry of another kind.
pub(super) fn decode_split(entry: &[u8]) -> Result<Option<(TenantId, Split)>, Malformed> {
    let Some(rest) = entry.strip_prefix(&[VERSION, SPLIT]) else { return Ok(None) };
    let mut r = ByteReader::new(rest);
    let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
    Ok(Some((tenant, Split::decode(&mut r)?)))
}

impl ShardState {
    pub(super) fn split(&mut self, tenant: TenantId, mut split: Split) {
        let splits = self.ledger.splits.entry(tenant.clone()).or_default();
        // Of two leaders' splits of the same range, only the first applies.
        let own_keys = splits.last().and_then(|last| last.keys_of(last.shard));
        let keys = split.ranges.first().map(|(first, _)| *first..=split.last_key);
        if own_keys.is_none() || own_keys == keys {
            split.keep(self.head.held_keys(&tenant));
            split.flushed = self.ledger.flushed;
            let queue = self.head.outbox.queue(tenant.as_str()).filter(|queue| !queue.parcels.is_empty());
            split.queued_until = queue.map_or(0, |queue| queue.end());
            splits.add(Arc::new(split));
        }
    }
}

/// Applies arbitrary bytes as a split, twice, for the fuzz target. Returns whether they are one.
#[cfg(any(test, feature = "testkit"))]
pub fn apply_arbitrary_split(entry: &[u8]) -> bool {
    let Ok(Some((tenant, split))) = decode_split(entry) else { return false };
    assert_eq!(decode_split(&split_entry(&tenant, &split)), Ok(Some((tenant.clone(), split.clone()))));
    let mut state = ShardState::new(metrolith_storage::head::Head::new(Default::default(), 0));
    [split.clone(), split].into_iter().for_each(|split| state.split(tenant.clone(), split));
    assert_eq!(state.ledger.split_count(&tenant), 1, "BUG: a split is applied twice");
    true
}
