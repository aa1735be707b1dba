//! The log entries that move, repeat or remove the totals of delta points (`ingest/deltas/format.md`).
//!
//! *Invariants:* each entry may be repeated. A sealed shard's totals can only be removed, so once it has none, it never
//! has any again.
//!
//! *Not here:* the totals (`head::totals`), proposing (`ingest::deltas::upkeep`, `ingest::delete`).

use bytes::Bytes;

use super::entry::{ADOPT_TOTALS, DELETE_TOTALS, EXPIRE_TOTALS, REPEAT_TOTALS, VERSION};
use super::machine::ShardState;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::{TenantId, TimeRange};
use metrolith_storage::head::{DecodedTotals, EncodedTotal};

/// The reply of a shard that has adopted totals or metadata. That of a sealed shard is empty.
pub(crate) const ADOPTED: &[u8] = &[1];

/// The reply of a shard that has split, and so must be offered other totals.
pub(crate) const HAS_SPLIT: &[u8] = &[2];

/// The entry that gives a shard totals of an earlier epoch.
pub(crate) fn adopt_entry(totals: &[EncodedTotal]) -> Bytes {
    let mut out = vec![VERSION, ADOPT_TOTALS];
    out.reserve_exact(totals.iter().map(|total| total.bytes.len()).sum());
    totals.iter().for_each(|total| out.extend_from_slice(&total.bytes));
    out.into()
}

/// The entry that removes the totals whose last sample is before a time.
pub(crate) fn expire_entry(before_ms: i64) -> Bytes {
    let mut out = vec![VERSION, EXPIRE_TOTALS];
    put_zigzag(&mut out, before_ms);
    out.into()
}

/// The entry that repeats the totals of rare points.
pub(crate) fn repeat_entry(now_ms: i64) -> Bytes {
    let mut out = vec![VERSION, REPEAT_TOTALS];
    put_zigzag(&mut out, now_ms);
    out.into()
}

/// The entry that removes totals whose last sample is about to be deleted. `from` is as in `DropSamples`.
pub(crate) fn delete_entry(tenant: &TenantId, from: u64, range: TimeRange, hashes: &[u64]) -> Bytes {
    let mut out = vec![VERSION, DELETE_TOTALS];
    put_str(&mut out, tenant.as_str());
    put_varint(&mut out, from);
    put_zigzag(&mut out, range.start);
    put_zigzag(&mut out, range.end);
    put_varint(&mut out, hashes.len() as u64);
    hashes.iter().for_each(|hash| out.extend_from_slice(&hash.to_le_bytes()));
    out.into()
}

#[derive(Debug)]
pub(super) enum TotalsCommand {
    Adopt(DecodedTotals),
    Expire { before_ms: i64 },
    Repeat { now_ms: i64 },
    Delete { tenant: TenantId, from: u64, range: TimeRange, hashes: Vec<u64> },
}

impl TotalsCommand {
    /// Returns `None` for an entry of another kind.
    pub(super) fn decode(entry: &[u8]) -> Result<Option<Self>, Malformed> {
        let [VERSION, kind, rest @ ..] = entry else { return Ok(None) };
        let mut r = ByteReader::new(rest);
        Ok(Some(match *kind {
            ADOPT_TOTALS => Self::Adopt(DecodedTotals::decode(rest).ok_or(r.malformed("totals"))?),
            EXPIRE_TOTALS => Self::Expire { before_ms: r.zigzag("time")? },
            REPEAT_TOTALS => Self::Repeat { now_ms: r.zigzag("time")? },
            DELETE_TOTALS => Self::Delete {
                tenant: TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?,
                from: r.varint("delete")?,
                range: TimeRange::new(r.zigzag("start")?, r.zigzag("end")?),
                hashes: (0..r.count("total count")?).map(|_| r.u64("series hash")).collect::<Result<_, _>>()?,
            },
            _ => return Ok(None),
        }))
    }

    pub(super) fn apply(self, state: &mut ShardState) -> Bytes {
        match self {
            Self::Adopt(totals) if !state.ledger.sealed => {
                if !totals.keys().all(|(tenant, key)| state.ledger.takes(tenant, || key)) {
                    return Bytes::from_static(HAS_SPLIT);
                }
                state.head.adopt_totals(totals);
                return Bytes::from_static(ADOPTED);
            }
            Self::Expire { before_ms } => state.head.expire_totals(before_ms),
            Self::Delete { tenant, from, range, hashes } if state.ledger.last_delete(&tenant).version <= from => {
                state.head.delete_totals(&tenant, &hashes, range);
            }
            Self::Repeat { now_ms } if !state.ledger.sealed => state.head.repeat_totals(now_ms),
            Self::Adopt(_) | Self::Repeat { .. } | Self::Delete { .. } => {}
        }
        state.queue_totals();
        Bytes::new()
    }
}

/// Applies arbitrary bytes as an entry about totals, for the fuzz target. Returns whether they are one.
#[cfg(any(test, feature = "testkit"))]
pub fn apply_arbitrary_totals(entry: &[u8]) -> bool {
    let Ok(Some(command)) = TotalsCommand::decode(entry) else { return false };
    let mut state = ShardState::new(metrolith_storage::head::Head::new(Default::default(), 0));
    command.apply(&mut state);
    state.head.check_invariants();
    let handed_on = adopt_entry(&state.head.page_of_totals(&mut None));
    assert!(TotalsCommand::decode(&handed_on).is_ok(), "BUG: adopted totals cannot be handed on");
    true
}

#[cfg(test)]
mod tests;
