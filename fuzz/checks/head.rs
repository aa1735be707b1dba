//! Checks head snapshot restoration with arbitrary bytes.
#![allow(clippy::expect_used)]

use metrolith::head::Head;
use metrolith::model::{Columns, TenantId, TimeRange};

/// Bytes of tag and length before the payload of each section of a snapshot file.
const SECTION_HEADER: usize = 9;

/// Checks that restoring never panics, and that a restored head can be queried and survives a snapshot round trip.
/// Returns whether the head was restored.
///
/// The input is a flag byte, then the snapshot. If bit 0 is set, the checksums are recomputed first, so that mutated
/// bytes reach the decoders.
pub fn head_snapshot(data: &[u8]) -> bool {
    let Some((flags, bytes)) = data.split_first() else { return false };
    let mut bytes = bytes.to_vec();
    if flags & 1 != 0 {
        recompute_checksums(&mut bytes);
    }
    let Ok(head) = Head::restore(&mut &bytes[..], 0) else { return false };
    head.check_invariants();
    let tenants: Vec<TenantId> = head.tenants().map(|(_, tenant)| tenant.clone()).collect();
    let mut columns = Columns::default();
    for tenant in &tenants {
        head.label_names(tenant, &[], TimeRange::all());
        head.exemplars(tenant, &[], TimeRange::all());
        for series in head.select(tenant, &[], TimeRange::all()) {
            let mut cursor = series.into_cursor();
            while let Ok(true) = cursor.next(&mut columns) {}
        }
    }
    let written = snapshot(&head);
    let restored = Head::restore(&mut &written[..], 0).expect("a head's own snapshot can be restored");
    assert_eq!(snapshot(&restored), written);
    true
}

fn snapshot(head: &Head) -> Vec<u8> {
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).expect("memory");
    bytes
}

/// Recomputes the checksum of each section (`head/format.md`).
fn recompute_checksums(bytes: &mut [u8]) {
    let mut at = 8;
    while let Some(rest) = bytes.get_mut(at..).filter(|rest| rest.len() >= SECTION_HEADER) {
        let len = u64::from_le_bytes(*rest[1..].first_chunk().expect("a header"));
        let Some(end) = usize::try_from(len).ok().and_then(|len| len.checked_add(SECTION_HEADER)) else { return };
        let Some(checksum_end) = end.checked_add(4).filter(|e| *e <= rest.len()) else { return };
        let checksum = crc32fast::hash(&rest[..end]);
        rest[end..checksum_end].copy_from_slice(&checksum.to_le_bytes());
        at += checksum_end;
    }
}
