//! The log entries with which a shard applies deletes to its head, and empties its trash.
//!
//! ```text
//! drop   tenant | from | to | n | n × (start | end | length | series ids as a portable Roaring bitmap)
//! saved  n | n × (tenant | version of the delete | number of the bag)
//! ```
//!
//! From protocol level 13, a drop has another kind and at most one cut, and fills the trash (`head::trash`).
//!
//! *Invariants:* a drop names series by id, because a regular expression could match differently on a replica of
//! another release.

use bytes::Bytes;
use roaring::RoaringBitmap;

use super::entry::{DROP_TO_TRASH, TRASH_SAVED, VERSION};
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::{TenantId, TimeRange};
use metrolith_storage::head::BagId;

/// Applies a tenant's deletes whose table versions are above `from` and at most `to`.
#[derive(Debug, Clone, PartialEq)]
pub struct DropSamples {
    pub tenant: TenantId,
    /// The last delete that the shard had applied when the ids were resolved. If it has applied another since, the
    /// entry does nothing, so a repeated entry cannot remove samples that were written in between.
    pub from: u64,
    pub to: u64,
    /// The range of each delete, with the series that it matches.
    pub cuts: Vec<(TimeRange, RoaringBitmap)>,
}

impl DropSamples {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_str(out, self.tenant.as_str());
        [self.from, self.to, self.cuts.len() as u64].into_iter().for_each(|n| put_varint(out, n));
        for (range, ids) in &self.cuts {
            put_zigzag(out, range.start);
            put_zigzag(out, range.end);
            put_varint(out, ids.serialized_size() as u64);
            let result = ids.serialize_into(&mut *out);
            assert!(result.is_ok(), "BUG: writing to a vector failed");
        }
    }

    pub(super) fn decode(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
        let (from, to, n) = (r.varint("delete")?, r.varint("delete")?, r.count("cut count")?);
        let cut = |r: &mut ByteReader<'_>| {
            let range = TimeRange::new(r.zigzag("start")?, r.zigzag("end")?);
            let ids = RoaringBitmap::deserialize_from(r.part("series ids")?.rest());
            Ok((range, ids.map_err(|_| r.malformed("series ids"))?))
        };
        Ok(Self { tenant, from, to, cuts: (0..n).map(|_| cut(r)).collect::<Result<_, _>>()? })
    }
}

/// The entry that applies the delete `drop.to`, and keeps its samples in the trash.
pub(crate) fn drop_to_trash_entry(drop: &DropSamples) -> Bytes {
    let mut out = vec![VERSION, DROP_TO_TRASH];
    drop.encode(&mut out);
    out.into()
}

pub(super) fn fills_trash(entry: &[u8]) -> bool {
    entry.starts_with(&[VERSION, DROP_TO_TRASH])
}

/// The entry that removes bags from the trash, because the bucket has them.
pub fn saved_entry(bags: &[BagId]) -> Bytes {
    let mut out = vec![VERSION, TRASH_SAVED];
    put_varint(&mut out, bags.len() as u64);
    bags.iter().for_each(|id| id.encode(&mut out));
    out.into()
}

/// Returns `None` for an entry of another kind.
pub fn decode_saved(entry: &[u8]) -> Option<Result<Vec<BagId>, Malformed>> {
    let [VERSION, TRASH_SAVED, rest @ ..] = entry else { return None };
    let mut r = ByteReader::new(rest);
    Some(r.count("bag count").and_then(|count| (0..count).map(|_| BagId::decode(&mut r)).collect()))
}
