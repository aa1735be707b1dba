//! The fuzzer's way into the archive's decoders.
//!
//! *Not here:* a shard's snapshots and entries, which have targets of their own.

use prost::Message;

use super::objects::{Object, chain, next_index};
use super::settings::read_group;
use crate::proto::archive::Settings;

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
