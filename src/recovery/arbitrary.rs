//! The fuzzer's way into the decoders of the archive and the trash.
//!
//! *Not here:* a shard's snapshots and other entries, which have targets of their own.

use std::io::Read;

use prost::Message;

use crate::messages::Settings;
use crate::objects::{Object, chain, next_index};
use crate::settings::read_group;
use metrolith_ingest::flush::blocks::encode_window;
use metrolith_ingest::shard::drop::{decode_saved, saved_entry};
use metrolith_model::{BlockName, TenantId, TimeRange};
use metrolith_storage::head::{BagReader, Head, HeadReader};

/// Reads `data` as a listing of objects, and as settings.
///
/// # Panics
/// If a chain has a gap, or a rule group changes when it is stored again.
pub fn read_arbitrary(data: &[u8]) {
    let mut objects = Vec::from_iter(String::from_utf8_lossy(data).lines().filter_map(Object::parse));
    objects.sort();
    let chain = chain(&objects);
    for (at, object) in chain.iter().enumerate() {
        assert!(!matches!(object, Object::Log { first, .. } if *first > next_index(&chain[..at])), "{chain:?}");
    }
    let groups = Settings::decode(data).unwrap_or_default().tenants.into_values().flat_map(|tenant| tenant.rule_groups);
    for group in groups.filter_map(|encoded| read_group(&encoded).ok()) {
        let mut encoded = Vec::new();
        group.key.put(&mut encoded);
        group.definition.put(&mut encoded);
        assert!(read_group(&encoded).is_ok_and(|again| again.key == group.key && again.definition == group.definition));
    }
}

/// Turns `data` into blocks as an undo does, and returns whether that worked. It is a bag before its compression, whose
/// checksums would keep mutations from the decoder.
///
/// # Panics
/// If a block ends before it begins.
pub fn read_arbitrary_trash(data: &[u8]) -> bool {
    let (mut bag, mut reader) = (Vec::new(), BagReader::default());
    if snap::read::FrameEncoder::new(data).read_to_end(&mut bag).is_err() || reader.add(&bag).is_err() {
        return false;
    }
    for window in reader.into_windows(&TenantId::anonymous()) {
        let Ok(blocks) = encode_window(window, || BlockName::of_trash(1, 0)) else { return false };
        assert!(blocks.iter().all(|block| block.min_ts <= block.max_ts));
    }
    true
}

/// Deletes a tenant's samples, and returns the bags in the head's trash, as seeds.
pub fn fill_trash(head: &mut Head, tenant: &TenantId) -> Vec<bytes::Bytes> {
    let ids = HeadReader::new(&mut &*head, tenant).series_ids(&[]);
    head.delete_to_trash(tenant, &ids, TimeRange::all(), Some(1));
    head.trash.values().cloned().collect()
}

/// Returns whether `entry` removes bags from the trash.
///
/// # Panics
/// If it changes when it is encoded again.
pub fn decode_arbitrary_saved(entry: &[u8]) -> bool {
    let Some(Ok(bags)) = decode_saved(entry) else { return false };
    assert_eq!(decode_saved(&saved_entry(&bags)).and_then(Result::ok), Some(bags));
    true
}
