//! Translates an object with the Secrets and ConfigMaps that it names, and remembers which those are.
//!
//! *Invariants:* an object is translated again only if it or one of them has changed. While one is being fetched, the
//! object keeps its last result.
//!
//! *Not here:* the fields that name them (`fields`).

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::fields::Lookup;
use metrolith_net::discovery::kubernetes::documents::{Document, Documents, Store};

pub(super) const CORE: &str = "/api/v1";

pub(super) struct Translated<T> {
    pub object: Arc<Document>,
    pub reads: Vec<Read>,
    pub result: Result<T, String>,
}

/// A key of a Secret or ConfigMap that an object has read.
pub(super) struct Read {
    plural: String,
    pub name: String,
    pub key: String,
    pub store: Arc<Store<Document>>,
}

impl<T: Default> Translated<T> {
    /// `translate` gets the object's `spec`.
    pub(super) fn new(
        documents: &mut Documents,
        object: Arc<Document>,
        mut known: Option<Self>,
        translate: impl FnOnce(&Value, Lookup<'_>) -> Result<T, String>,
    ) -> Self {
        let namespace = &object.metadata.namespace;
        let mut fetch = |plural: &str, name: &str| named(documents, (CORE, plural), namespace, name);
        let is_unchanged = |known: &mut Self| {
            Arc::ptr_eq(&known.object, &object)
                && known.reads.iter().all(|read| Arc::ptr_eq(&read.store, &fetch(&read.plural, &read.name)))
        };
        if let Some(known) = known.take_if(is_unchanged) {
            return known;
        }
        let mut reads = Vec::new();
        let mut lookup = |plural: &str, name: &str, key: &str| {
            let store = fetch(plural, name);
            reads.push(Read { plural: plural.into(), name: name.into(), key: key.into(), store: Arc::clone(&store) });
            value_in(&store, key, plural == "secrets")
        };
        let mut result = translate(&object.spec, &mut lookup);
        if reads.iter().any(|Read { store, .. }| !store.is_listed && store.error.is_none()) {
            result = known.map_or_else(|| Ok(T::default()), |known| known.result);
        }
        Self { object, reads, result }
    }
}

/// Watches a single object.
pub(super) fn named(
    documents: &mut Documents,
    collection: (&str, &str),
    namespace: &str,
    name: &str,
) -> Arc<Store<Document>> {
    documents.get(collection, namespace, ["", &format!("metadata.name={name}")])
}

/// Whether the copy follows the API server, so that it may replace what the cluster has.
pub(super) fn is_current(store: &Store<Document>) -> bool {
    store.is_listed && !store.is_restored && store.error.is_none()
}

fn value_in(store: &Store<Document>, key: &str, is_base64: bool) -> Result<Option<String>, String> {
    if !store.is_listed {
        return Err(store.error.clone().unwrap_or_default());
    }
    let decode = |text: &String| match is_base64 {
        true => BASE64_STANDARD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok()),
        false => Some(text.clone()),
    };
    let text = store.objects.values().find_map(|object| object.data.get(key));
    text.map(|text| decode(text).ok_or_else(|| format!("the key {key:?} holds no text"))).transpose()
}
