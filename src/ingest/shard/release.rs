//! The log entry that tells a shard of an ended epoch which series have moved on (`format.md`).
//!
//! *Invariants:* the entry changes only what counts towards limits. It may be repeated or lost.
//!
//! *Not here:* finding the series that move (`limits::moved_series`).

use bytes::Bytes;

use super::entry::{RELEASE, VERSION};
use metrolith_model::TenantId;
use metrolith_model::codec::{ByteReader, Malformed, put_str};

pub(super) fn release_entry(tenant: &TenantId, hashes: &[u64]) -> Bytes {
    let mut out = vec![VERSION, RELEASE];
    put_str(&mut out, tenant.as_str());
    out.extend(hashes.iter().flat_map(|hash| hash.to_le_bytes()));
    out.into()
}

/// Returns `None` for an entry of another kind.
pub fn decode_release(entry: &[u8]) -> Result<Option<(TenantId, Vec<u64>)>, Malformed> {
    let Some(rest) = entry.strip_prefix(&[VERSION, RELEASE]) else { return Ok(None) };
    let mut r = ByteReader::new(rest);
    let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
    let hashes = std::iter::from_fn(|| (!r.is_empty()).then(|| r.u64("hash")));
    Ok(Some((tenant, hashes.collect::<Result<_, _>>()?)))
}
