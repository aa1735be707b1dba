//! Watches objects of any kind with their whole `spec` and `data`, for a reader whose needs change.
//!
//! *Invariants:* a collection is watched from its first [`Documents::get`] until a round does not ask for it. A
//! restored copy stands in for it only until the server has listed it.
//!
//! *Not here:* the objects that become targets (`object`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::client::Server;
use super::object::{Metadata, Watched, collection_path};
pub use super::watch::Store;
use super::watch::Watch;
use crate::discovery::shared::{SharedTasks, Subscription};
use crate::discovery::source::WHOLE_EXPANSION;
use metrolith_env::memory::Memory;

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Document {
    pub metadata: Metadata,
    /// If it is too deep to read, a text that says so.
    #[serde(deserialize_with = "spec_or_error")]
    pub spec: Value,
    /// Of a ConfigMap, or in Base64 of a Secret.
    pub data: BTreeMap<String, String>,
}

/// The server checks no child route of an AlertmanagerConfig, and one deep object must not fail the whole list.
fn spec_or_error<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    let text = Box::<RawValue>::deserialize(deserializer)?;
    Ok(serde_json::from_str(text.get()).unwrap_or_else(|error| error.to_string().into()))
}

impl Watched for Document {
    const EXPANSION: usize = WHOLE_EXPANSION;

    fn metadata(&mut self) -> &mut Metadata {
        &mut self.metadata
    }
}

/// A path, and its selectors.
type Collection = (String, [String; 2]);
type Subscriptions = BTreeMap<Collection, Subscription<Store<Document>>>;

#[derive(Deserialize)]
struct SavedCollection {
    path: String,
    selectors: [String; 2],
    items: Vec<Document>,
}

pub struct Documents {
    server: Server,
    memory: Memory,
    tasks: SharedTasks<Watch, Store<Document>>,
    previous: Subscriptions,
    current: Subscriptions,
    restored: BTreeMap<Collection, Arc<Store<Document>>>,
}

impl Documents {
    pub fn new(kubeconfig: Option<PathBuf>, memory: Memory) -> Self {
        let (tasks, previous, current, restored) = Default::default();
        Self {
            server: kubeconfig.map_or(Server::InCluster, Server::Kubeconfig),
            memory,
            tasks,
            previous,
            current,
            restored,
        }
    }

    /// What is known of a collection so far. `selectors` are those of labels and of fields.
    pub fn get(&mut self, (api, plural): (&str, &str), namespace: &str, selectors: [&str; 2]) -> Arc<Store<Document>> {
        let key = (collection_path(api, namespace, plural), selectors.map(str::to_owned));
        let subscribe = |key: &Collection| {
            self.previous.remove(key).unwrap_or_else(|| {
                let watch = Watch { server: self.server.clone(), path: key.0.clone(), selectors: key.1.clone() };
                self.tasks.subscribe(&watch, |store| {
                    watch.clone().run(store, Default::default(), self.memory.clone()).boxed()
                })
            })
        };
        let live = self.current.entry(key.clone()).or_insert_with_key(subscribe).state();
        if live.is_listed || live.is_undefined {
            self.restored.remove(&key);
        }
        let Some(restored) = self.restored.get_mut(&key) else { return live };
        if restored.error != live.error {
            Arc::make_mut(restored).error.clone_from(&live.error);
        }
        Arc::clone(restored)
    }

    /// The collections of this round so far, as JSON. `is_needed` selects the keys of `data`. Annotations are left out,
    /// because they may hold a copy of it.
    pub fn save(&self, is_needed: impl Fn(&Document, &str) -> bool) -> String {
        let item = |object: &Arc<Document>| {
            let Metadata { name, namespace, .. } = &object.metadata;
            let data = BTreeMap::from_iter(object.data.iter().filter(|(key, _)| is_needed(object, key)));
            json!({"metadata": {"name": name, "namespace": namespace}, "spec": object.spec, "data": data})
        };
        let saved = self.current.iter().filter_map(|(key @ (path, selectors), watch)| {
            let store = self.restored.get(key).cloned().unwrap_or_else(|| watch.state());
            let items = Value::from_iter(store.objects.values().map(item));
            (store.is_listed || store.is_undefined)
                .then(|| json!({"path": path, "selectors": selectors, "items": items}))
        });
        Value::from_iter(saved).to_string()
    }

    /// Reads the result of [`Self::save`].
    pub fn restore(&mut self, saved: &[u8]) -> serde_json::Result<()> {
        for SavedCollection { path, selectors, items } in serde_json::from_slice::<Vec<_>>(saved)? {
            let objects = items.into_iter().map(|object| (object.metadata.key(), Arc::new(object))).collect();
            let store = Store { objects, is_listed: true, is_restored: true, ..Store::default() };
            self.restored.insert((path, selectors), Arc::new(store));
        }
        Ok(())
    }

    /// Ends a round.
    pub fn drop_unused(&mut self) {
        self.restored.retain(|key, _| self.current.contains_key(key));
        self.previous = std::mem::take(&mut self.current);
    }

    /// Waits until a collection of the last round has changed. Cancel-safe.
    pub async fn changed(&mut self) {
        let mut all = Vec::from_iter(self.previous.values().cloned());
        Subscription::any_changed(&mut all).await;
        self.previous.values_mut().zip(all).for_each(|(kept, seen)| *kept = seen);
    }
}
