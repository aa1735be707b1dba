//! Makes up an instance for a resource that names none.
//!
//! *Invariants:* it depends on the resource's attributes alone, in any order, and never changes between releases.
//! Resources that differ in an attribute get different instances, unless the attribute is a label anyway.
//!
//! *Not here:* which points get it (`translator`), and as which label (`labels`).

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::attributes::Attribute;
use super::report::catch;
use crate::decode::wire::WireResult;
use metrolith_config::otlp::Otlp;

/// The first of these tells a reader where the sender runs.
const PLACES: [&[u8]; 2] = [b"k8s.pod.name", b"host.name"];

/// Returns a text such as `web-0/5f1c0e6a9b3d2c47`, which is empty if labels already show the whole resource.
pub(super) fn made_up_instance(resource: &[Attribute<'_>], settings: &Otlp) -> WireResult<String> {
    // The exceptions to this are attributes that the operator wants in no series.
    if settings.promote_all_resource_attributes {
        return Ok(String::new());
    }
    let find = |key: &[u8]| resource.iter().find(|attribute| attribute.key == key);
    let is_shown = |key: &[u8]| match key {
        b"service.name" => true,
        b"service.namespace" if find(b"service.name").is_some() => true,
        _ => settings.promote_resource_attributes.iter().any(|name| name.as_bytes() == key),
    };
    let (mut hash, mut text) = (None::<u64>, Vec::new());
    for attribute in resource.iter().filter(|attribute| !is_shown(attribute.key)) {
        text.clear();
        // `target_info` reports a value that is too large, which need not cost the resource its points.
        if catch(attribute.value.write(&mut text), "KeyValue")?.is_err() {
            text.clear();
        }
        hash = Some(hash.unwrap_or(0).wrapping_add(xxh3_64_with_seed(&text, xxh3_64(attribute.key))));
    }
    let place = PLACES.into_iter().find_map(|key| find(key)?.value.to_text().ok());
    Ok(match (hash, place) {
        (None, _) => String::new(),
        (Some(hash), None) => format!("{hash:016x}"),
        (Some(hash), Some(place)) => format!("{place}/{hash:016x}"),
    })
}
