//! Keeps the list of one source up to date: one node runs the discovery, and the others copy its list.
//!
//! *Invariants:* an error never empties a list. A node that takes over a discovery serves the list that it has
//! inherited until its own is complete.
//!
//! *Not here:* the sources (`discovery`), the format of a list (`list`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::context::Context;
use super::list::{List, Transfer};
use crate::alerting::replicated::owners::choose;
use crate::config::discovery::SourceConfig;
use crate::env::work::{SpawnBoxed, offload};
use crate::model::NodeId;
use crate::proto::scrape::{ListName, ListRequest, request};

const COPY_INTERVAL: Duration = Duration::from_secs(1);

/// A list that is kept up to date until this is dropped. Jobs with equal sources share one.
pub(super) struct LiveList {
    pub source: SourceConfig,
    /// How to ask other nodes for it.
    pub name: watch::Sender<ListName>,
    pub list: watch::Sender<Arc<List>>,
}

impl LiveList {
    pub(super) fn start(
        context: &Arc<Context>,
        (source, name): (SourceConfig, ListName),
        inherited: &List,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let name = watch::Sender::new(name);
        if matches!(source, SourceConfig::Static(_)) {
            let list = List::of(&context.discovery.subscribe(&source).state(), inherited);
            return Self { source, name, list: watch::Sender::new(Arc::new(list)) };
        }
        let list = watch::Sender::new(Arc::new(List::default().over(inherited)));
        let task = ListTask {
            context: Arc::clone(context),
            source: source.clone(),
            name: name.subscribe(),
            list: list.clone(),
        };
        tasks.spawn_boxed(task.run());
        Self { source, name, list }
    }

    pub(super) fn current(&self) -> Arc<List> {
        Arc::clone(&self.list.borrow())
    }
}

struct ListTask {
    context: Arc<Context>,
    source: SourceConfig,
    name: watch::Receiver<ListName>,
    list: watch::Sender<Arc<List>>,
}

impl ListTask {
    async fn run(self) {
        let mut discoverer = self.next_discoverer(None).await;
        while let Some(node) = discoverer {
            let is_me = node == self.context.me;
            tokio::select! {
                biased;
                next = self.next_discoverer(Some(node)) => discoverer = next,
                () = self.discover(), if is_me => return,
                () = self.follow(node), if !is_me => return,
            }
        }
    }

    /// Waits until another node than `current` is to run the discovery. `None` means that no job needs it any more.
    async fn next_discoverer(&self, current: Option<NodeId>) -> Option<NodeId> {
        let (mut members, mut name) = (self.context.signals.members.subscribe(), self.name.clone());
        loop {
            if let Some(node) = self.choose_except(None).filter(|node| Some(*node) != current) {
                return Some(node);
            }
            tokio::select! {
                biased;
                changed = name.changed() => changed.ok()?,
                changed = members.changed() => changed.ok()?,
            }
        }
    }

    /// Sources with one upstream go to one node, where they share its watches.
    fn choose_except(&self, excluded: Option<NodeId>) -> Option<NodeId> {
        let name = self.name.borrow().clone();
        let nodes = self.context.members().agreeing(&name.job, name.digest);
        choose(xxh3_64(self.source.upstream().as_bytes()), nodes.into_iter().filter(|node| Some(*node) != excluded))
    }

    fn current(&self) -> Arc<List> {
        Arc::clone(&self.list.borrow())
    }

    fn publish(&self, list: List) {
        if *self.current() != list {
            self.list.send_replace(Arc::new(list));
        }
    }

    async fn discover(&self) {
        let (mut source, mut inherited) = (self.context.discovery.subscribe(&self.source), self.current());
        let mut lacks_inheritance = inherited.groups.is_empty();
        loop {
            let (state, current) = (source.state(), self.current());
            lacks_inheritance &= !state.is_complete;
            match offload(async move { List::of(&state, &current) }).await {
                Ok(list) => self.publish(list.superseding(&mut inherited)),
                Err(error) => tracing::error!(%error, "cannot update a list of targets"),
            }
            tokio::select! {
                biased;
                () = source.changed() => {}
                list = self.inherit(), if lacks_inheritance => (inherited, lacks_inheritance) = (list, false),
            }
        }
    }

    /// Waits for the list of the node that discovers when this one does not. A node that has just started has none.
    async fn inherit(&self) -> Arc<List> {
        loop {
            if let Some(predecessor) = self.choose_except(Some(self.context.me)) {
                match self.copy(predecessor, self.current()).await {
                    Ok(list) if !list.groups.is_empty() => return list,
                    Ok(_) => {}
                    Err(reason) => tracing::debug!(reason, "cannot inherit a list of targets"),
                }
            }
            sleep(COPY_INTERVAL).await;
        }
    }

    async fn follow(&self, discoverer: NodeId) {
        let (mut inherited, mut copied) = (self.current(), self.current());
        loop {
            match self.copy(discoverer, Arc::clone(&copied)).await {
                // The discoverer has restarted, and is about to ask for the last list.
                Ok(list) if *list == List::default() => inherited = self.current(),
                Ok(list) if list.is_complete && Arc::ptr_eq(&list, &self.current()) => {}
                Ok(list) if list.is_complete => {
                    (inherited, copied) = (Arc::clone(&list), Arc::clone(&list));
                    self.list.send_replace(list);
                }
                Ok(list) => {
                    self.publish(List::clone(&list).superseding(&mut inherited));
                    copied = list;
                }
                Err(reason) => {
                    self.publish(List {
                        error: Some(format!("copy the list of {reason}")),
                        ..List::clone(&self.current())
                    });
                }
            }
            sleep(COPY_INTERVAL).await;
        }
    }

    async fn copy(&self, from: NodeId, old: Arc<List>) -> Result<Arc<List>, String> {
        let mut transfer = Transfer::new(old);
        loop {
            let request = ListRequest { name: Some(self.name.borrow().clone()), ..transfer.request.clone() };
            let reply = self.context.ask(from, request::Kind::List(request)).await?;
            if let Some(list) = transfer.receive(reply)? {
                return Ok(list);
            }
        }
    }
}
