//! Looks up watched objects, and remembers which ones a group depends on.
//!
//! *Invariants:* an object that is missing counts as read too, so its arrival outdates the group.
//!
//! *Not here:* keeping the objects current (`watch`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::object::{Kind, Object, key};
use super::watch::Store;
use metrolith_config::discovery::KubernetesConfig;

/// What a source watches for one namespace.
pub(super) type Stores = BTreeMap<Kind, Arc<Store<Object>>>;

pub(super) struct View<'a> {
    pub config: &'a KubernetesConfig,
    stores: &'a Stores,
    reads: Vec<Read>,
}

pub(super) struct Reads(Box<[Read]>);

struct Read {
    kind: Kind,
    key: Arc<str>,
    found: Option<Arc<Object>>,
}

impl<'a> View<'a> {
    pub(super) fn new(config: &'a KubernetesConfig, stores: &'a Stores) -> Self {
        Self { config, stores, reads: Vec::new() }
    }

    /// Finds nothing of a kind that the source does not watch.
    pub(super) fn get(&mut self, kind: Kind, namespace: &str, name: &str) -> Option<&'a Object> {
        self.by_key(kind, key(namespace, name))
    }

    pub(super) fn by_key(&mut self, kind: Kind, key: Arc<str>) -> Option<&'a Object> {
        let found = self.stores.get(&kind)?.objects.get(&key);
        self.reads.push(Read { kind, key, found: found.cloned() });
        found.map(Arc::as_ref)
    }

    pub(super) fn into_reads(self) -> Reads {
        Reads(self.reads.into())
    }
}

impl Reads {
    pub(super) fn are_current(&self, stores: &Stores) -> bool {
        self.0.iter().all(|read| {
            stores[&read.kind].objects.get(&read.key).map(Arc::as_ptr) == read.found.as_ref().map(Arc::as_ptr)
        })
    }
}
