//! Discovery from Kubernetes.
//!
//! *Flow:*
//! 1. A `watch` keeps a copy of the objects of one kind (`object`), which it reads through a `client`.
//! 2. A source subscribes to the watches that its role needs, for each of its namespaces.
//! 3. After a change it makes a group of each object (`roles`, `endpoints`), unless all that the group has read
//!    (`view`) is as before.
//!
//! *Invariants:* sources share the watches with equal server, credentials, kind, namespace and selectors. A namespace
//! has targets only once all its watches have listed, so that no target starts with half of its labels. The watch for
//! zones may fail instead, because Prometheus needs no right for it.
//!
//! *Not here:* the settings (`config::discovery`).

mod client;
pub mod documents;
mod endpoints;
mod kubeconfig;
mod labels;
mod object;
mod roles;
mod view;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use prometheus_client::metrics::counter::Counter;

use super::shared::{SharedTasks, Subscription};
use super::source::{MIN_INTERVAL, Publisher, SourceState, blocking};
use super::target::TargetGroup;
use client::Server;
use metrolith_config::discovery::{KubernetesConfig, KubernetesRole};
use metrolith_env::memory::{Memory, Need};
use metrolith_model::cold::ColdSort;
use object::{Kind, NODE_ZONE_LABEL, Object};
use view::{Reads, Stores, View};
use watch::{Store, Watch};

const OWN_NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";
/// The labels of an ordinary pod.
const GROUP_BYTES: usize = 2 << 10;
const SHORTAGE_RETRY: Duration = Duration::from_secs(10);

/// The watches of one node.
#[derive(Default)]
pub(super) struct Watches(SharedTasks<Watch, Store<Object>>);

pub(super) async fn run(config: &KubernetesConfig, watches: &Watches, publisher: &Publisher) -> Result<!, String> {
    let (server, role) = (Server::of(config)?, config.role()?);
    let (kinds, mut subscriptions) = (watched_kinds(config, role), Vec::new());
    let names = namespaces(config, role).await?;
    for namespace in &names {
        let namespace = if config.watches_all { "" } else { namespace };
        for &kind in &kinds {
            let watch =
                Watch { server: server.clone(), path: kind.path(namespace), selectors: selectors(config, kind) };
            let failures = if kind == Kind::ZonedNode { Counter::default() } else { publisher.failures.clone() };
            let run = |store| watch.clone().run(store, failures, publisher.memory.clone()).boxed();
            subscriptions.push(watches.0.subscribe(&watch, run));
        }
    }
    let mut builder = Builder {
        config: config.clone(),
        role,
        names,
        lacks_memory: false,
        lacks_zones: false,
        built: BTreeMap::new(),
        memory: publisher.memory.clone(),
    };
    loop {
        tokio::select! {
            biased;
            () = Subscription::any_changed(&mut subscriptions) => {}
            () = tokio::time::sleep(SHORTAGE_RETRY), if builder.lacks_memory => {}
        }
        let stores = |watches: &[Subscription<Store<Object>>]| {
            kinds.iter().copied().zip(watches.iter().map(Subscription::state)).collect()
        };
        let namespaces: Vec<Stores> = subscriptions.chunks(kinds.len()).map(stores).collect();
        let state;
        (state, builder) = blocking(move || Ok((builder.build(&namespaces), builder))).await?;
        publisher.publish(state);
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

fn watched_kinds(config: &KubernetesConfig, role: KubernetesRole) -> Vec<Kind> {
    let has_endpoints = matches!(role, KubernetesRole::Endpoints | KubernetesRole::EndpointSlice);
    let (has_pods, attach) = (has_endpoints || role == KubernetesRole::Pod, config.attach_metadata);
    let kinds = [
        (role.into(), true),
        (Kind::Service, has_endpoints),
        (Kind::Pod, has_endpoints),
        (Kind::Node, has_pods && attach.node),
        (Kind::Namespace, role != KubernetesRole::Node && attach.namespace),
        (Kind::ReplicaSet, has_pods && attach.deployment),
        (Kind::Job, has_pods && attach.cronjob),
        // An EndpointSlice has the zones itself.
        (Kind::ZonedNode, has_pods && !attach.node && role != KubernetesRole::EndpointSlice),
    ];
    kinds.into_iter().filter_map(|(kind, is_needed)| is_needed.then_some(kind)).collect()
}

fn selectors(config: &KubernetesConfig, kind: Kind) -> [String; 2] {
    if kind == Kind::ZonedNode {
        return [NODE_ZONE_LABEL.to_owned(), String::new()];
    }
    let selector = config.selectors.iter().find(|selector| Kind::from(selector.role) == kind).cloned();
    selector.map(|selector| [selector.label, selector.field]).unwrap_or_default()
}

/// Targets wait for the first answer about zones, or most of them would move to another node right after it.
fn is_listed(stores: &Stores) -> bool {
    stores.iter().all(|(kind, store)| store.is_listed || (*kind == Kind::ZonedNode && store.error.is_some()))
}

/// The empty name stands for all.
async fn namespaces(config: &KubernetesConfig, role: KubernetesRole) -> Result<Vec<String>, String> {
    let mut names = config.namespaces.names.clone();
    if config.namespaces.own_namespace {
        let own = tokio::fs::read_to_string(OWN_NAMESPACE_FILE).await;
        let own = own.map_err(|e| format!("own_namespace: read {OWN_NAMESPACE_FILE}: {e}"))?;
        if own.trim().is_empty() {
            return Err(format!("own_namespace: {OWN_NAMESPACE_FILE} is empty"));
        }
        names.push(own.trim().to_owned());
    }
    names.cold_sort();
    names.dedup();
    Ok(if names.is_empty() || role == KubernetesRole::Node { vec![String::new()] } else { names })
}

struct Builder {
    /// The last build has left objects out.
    lacks_memory: bool,
    /// The watch for zones had failed at the last build.
    lacks_zones: bool,
    memory: Memory,
    config: KubernetesConfig,
    role: KubernetesRole,
    /// The namespaces, in the order of their stores.
    names: Vec<String>,
    built: BTreeMap<Arc<str>, (TargetGroup, Reads)>,
}

impl Builder {
    fn build(&mut self, namespaces: &[Stores]) -> SourceState {
        let (mut before, kind) = (std::mem::take(&mut self.built), Kind::from(self.role));
        let mut room = Ok(());
        for (stores, name) in namespaces.iter().zip(&self.names).filter(|(stores, _)| is_listed(stores)) {
            let prefix = if name.is_empty() { "".into() } else { object::key(name, "") };
            for (key, _) in
                stores[&kind].objects.range(Arc::clone(&prefix)..).take_while(|(key, _)| key.starts_with(&*prefix))
            {
                // Each source has groups of its own, also of the objects that it shares with others.
                if !before.contains_key(key) {
                    room = room.and_then(|()| self.memory.admit(GROUP_BYTES, Need::Extra));
                    if room.is_err() {
                        continue;
                    }
                }
                let built = before.remove(key).filter(|(_, reads)| reads.are_current(stores)).unwrap_or_else(|| {
                    let mut view = View::new(&self.config, stores);
                    let group =
                        view.by_key(kind, Arc::clone(key)).map(|object| roles::group(self.role, object, &mut view));
                    (group.unwrap_or_default(), view.into_reads())
                });
                self.built.insert(Arc::clone(key), built);
            }
        }
        self.lacks_memory = room.is_err();
        self.log_missing_zones(namespaces);
        SourceState {
            files: 0,
            groups: self.built.iter().map(|(key, (group, _))| (Arc::clone(key), group.clone())).collect(),
            is_complete: room.is_ok() && namespaces.iter().all(is_listed),
            error: namespaces
                .iter()
                .flatten()
                .find_map(|(kind, store)| store.error.clone().filter(|_| *kind != Kind::ZonedNode))
                .or(room.err().map(String::from)),
        }
    }

    fn log_missing_zones(&mut self, namespaces: &[Stores]) {
        let error = namespaces.first().and_then(|stores| stores.get(&Kind::ZonedNode)?.error.as_ref());
        if let Some(error) = error.filter(|_| !self.lacks_zones) {
            tracing::info!(
                error,
                "cannot read the zones of Kubernetes nodes, so pods may be scraped from another zone"
            );
        }
        self.lacks_zones = error.is_some();
    }
}
