//! Watches objects of any kind with their whole `spec` and `data`, for a reader whose needs change.
//!
//! *Invariants:* a collection is watched from its first [`Documents::get`] until a round does not ask for it.
//!
//! *Not here:* the objects that become targets (`object`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use serde::Deserialize;

use super::client::Server;
use super::object::{Metadata, Watched, collection_path};
pub(crate) use super::watch::Store;
use super::watch::Watch;
use crate::discovery::shared::{SharedTasks, Subscription};

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Document {
    pub metadata: Metadata,
    pub spec: serde_json::Value,
    /// Of a ConfigMap, or in Base64 of a Secret.
    pub data: BTreeMap<String, String>,
}

impl Watched for Document {
    fn metadata(&mut self) -> &mut Metadata {
        &mut self.metadata
    }
}

/// By path and selectors.
type Subscriptions = BTreeMap<(String, [String; 2]), Subscription<Store<Document>>>;

pub(crate) struct Documents {
    server: Server,
    tasks: SharedTasks<Watch, Store<Document>>,
    previous: Subscriptions,
    current: Subscriptions,
}

impl Documents {
    pub(crate) fn new(kubeconfig: Option<PathBuf>) -> Self {
        let (tasks, previous, current) = Default::default();
        Self { server: kubeconfig.map_or(Server::InCluster, Server::Kubeconfig), tasks, previous, current }
    }

    /// What is known of a collection so far. `selectors` are those of labels and of fields.
    pub(crate) fn get(
        &mut self,
        (api, plural): (&str, &str),
        namespace: &str,
        selectors: [&str; 2],
    ) -> Arc<Store<Document>> {
        let key = (collection_path(api, namespace, plural), selectors.map(str::to_owned));
        let subscribe = |key: &(String, [String; 2])| {
            self.previous.remove(key).unwrap_or_else(|| {
                let watch = Watch { server: self.server.clone(), path: key.0.clone(), selectors: key.1.clone() };
                self.tasks.subscribe(&watch, |store| watch.clone().run(store, Default::default()).boxed())
            })
        };
        self.current.entry(key).or_insert_with_key(subscribe).state()
    }

    /// Ends a round.
    pub(crate) fn drop_unused(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    /// Waits until a collection of the last round has changed. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let mut all = Vec::from_iter(self.previous.values().cloned());
        Subscription::any_changed(&mut all).await;
        self.previous.values_mut().zip(all).for_each(|(kept, seen)| *kept = seen);
    }
}
