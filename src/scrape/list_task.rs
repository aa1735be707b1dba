//! Keeps the list of one source up to date: one node runs the discovery, and the others copy its list.
//!
//! *Terms:* a node's *rank* says how well it sees a source: the number of files that it reads, or -1 while another kind
//! of source fails there. A node of the highest rank discovers.
//!
//! *Invariants:* an error never empties a list. A node that takes over a discovery serves the list that it has
//! inherited until its own is complete.
//!
//! *Not here:* the sources (`discovery`), the format of a list (`list`).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::context::Context;
use crate::homes::in_order;
use crate::list::{List, Transfer};
use crate::members::Members;
use metrolith_env::memory::Need;
use metrolith_model::cold::ColdSort;

use metrolith_config::discovery::SourceConfig;
use metrolith_env::clock::until_next;
use metrolith_env::work::{SpawnBoxed, offload};
use metrolith_formats::proto::scrape::{ListName, ListReply, ListRequest, request};
use metrolith_model::NodeId;
use metrolith_net::discovery::{Source, SourceState};

const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// Two nodes may learn of a change of a list this far apart.
pub(crate) const LIST_LAG: Duration = Duration::from_secs(2);
/// A shorter failure moves no discovery, because the next node would have to list everything anew.
const FAILURE_PATIENCE: Duration = Duration::from_secs(5);
/// A source that fails everywhere is tried by no more nodes.
const CANDIDATES: usize = 3;

/// A list that is kept up to date until this is dropped. Jobs with equal sources share one.
pub(crate) struct LiveList {
    pub source: SourceConfig,
    /// How to ask other nodes for it.
    pub name: watch::Sender<ListName>,
    pub list: watch::Sender<Arc<List>>,
    /// Each node discovers for itself.
    pub is_local: bool,
    rank: Arc<AtomicI64>,
}

impl LiveList {
    pub(crate) fn start(
        context: &Arc<Context>,
        (source, name, is_local): (SourceConfig, ListName, bool),
        inherited: &List,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (name, rank) = (watch::Sender::new(name), Arc::default());
        if matches!(source, SourceConfig::Static(_)) {
            let list = List::of(&context.discovery.subscribe(&source).state(), inherited);
            return Self { source, name, is_local, rank, list: watch::Sender::new(Arc::new(list)) };
        }
        let list = watch::Sender::new(Arc::new(List::default().over(inherited)));
        let task = ListTask {
            context: Arc::clone(context),
            source: source.clone(),
            name: name.subscribe(),
            list: list.clone(),
            is_local,
            rank: Arc::clone(&rank),
        };
        tasks.spawn_boxed(task.run());
        Self { source, name, is_local, rank, list }
    }

    /// The source's key and this node's rank, unless that is 0.
    pub(crate) fn rank(&self) -> Option<(u64, i64)> {
        Some((key_of(&self.name.borrow()), self.rank.load(Ordering::Relaxed))).filter(|(_, rank)| *rank != 0)
    }

    /// The nodes that see less of the source than the one that discovers.
    pub(crate) fn laggards(&self, members: &Members) -> Vec<NodeId> {
        let ranked = candidates(members, &self.source, &self.name.borrow());
        ranked.iter().filter(|(_, rank)| *rank < ranked[0].1).map(|(node, _)| *node).collect()
    }

    pub(crate) fn current(&self) -> Arc<List> {
        Arc::clone(&self.list.borrow())
    }
}

fn key_of(name: &ListName) -> u64 {
    name.digest.wrapping_add(name.source.into())
}

/// The nodes that may run a discovery, with their ranks, the best first. Sources with one upstream go to one node, where
/// they share its watches.
fn candidates(members: &Members, source: &SourceConfig, name: &ListName) -> Vec<(NodeId, i64)> {
    let nodes = in_order(xxh3_64(source.upstream().as_bytes()), members.agreeing(&name.job, name.digest));
    let nodes = nodes.take(if matches!(source, SourceConfig::File(_)) { usize::MAX } else { CANDIDATES });
    let mut ranked = Vec::from_iter(nodes.map(|node| (node, members.source_rank(node, key_of(name)))));
    ranked.cold_sort_by_key(|(_, rank)| -rank);
    ranked
}

struct ListTask {
    is_local: bool,
    rank: Arc<AtomicI64>,
    context: Arc<Context>,
    source: SourceConfig,
    name: watch::Receiver<ListName>,
    list: watch::Sender<Arc<List>>,
}

impl ListTask {
    async fn run(self) {
        tokio::select! {
            biased;
            () = self.keep_list() => {}
            () = self.keep_rank(), if !self.is_local => {}
        }
    }

    /// Every node reads files. Other sources run only where they are to discover, or have failed.
    async fn keep_rank(&self) {
        let (context, has_files) = (&self.context, matches!(self.source, SourceConfig::File(_)));
        let (mut running, mut failing_since) = (None, None);
        loop {
            let is_needed = has_files || self.rank.load(Ordering::Relaxed) < 0 || self.discoverer() == Some(context.me);
            running = is_needed.then(|| running.unwrap_or_else(|| context.discovery.subscribe(&self.source)));
            let (state, now) = (running.as_ref().map(Source::state).unwrap_or_default(), context.clock.monotonic());
            failing_since = failing_since.or(Some(now)).filter(|_| state.error.is_some() && !has_files);
            let has_failed = failing_since.is_some_and(|since| now >= since + FAILURE_PATIENCE);
            self.rank.store(state.files as i64 - i64::from(has_failed), Ordering::Relaxed);
            sleep(until_next(COPY_INTERVAL, &*context.clock)).await;
        }
    }

    async fn keep_list(&self) {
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
            if let Some(node) = self.discoverer().filter(|node| Some(*node) != current) {
                return Some(node);
            }
            tokio::select! {
                biased;
                changed = name.changed() => changed.ok()?,
                changed = members.changed() => changed.ok()?,
            }
        }
    }

    fn discoverer(&self) -> Option<NodeId> {
        self.candidates().first().copied()
    }

    fn candidates(&self) -> Vec<NodeId> {
        let ranked = match self.is_local {
            true => vec![(self.context.me, 0)],
            false => candidates(&self.context.members(), &self.source, &self.name.borrow()),
        };
        ranked.into_iter().map(|(node, _)| node).collect()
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
        // What a failing source last showed this node may be older than what another node has found since.
        let outdated = Some(source.state()).filter(|state| state.error.is_some() && !lacks_inheritance);
        loop {
            let (mut state, current) = (source.state(), self.current());
            let announced_rank = self.context.members().source_rank(self.context.me, key_of(&self.name.borrow()));
            if (state.files as i64) < announced_rank {
                // Once the others know, one that still has the files takes over.
                sleep(COPY_INTERVAL / 4).await;
                continue;
            }
            // A stranded node cannot ask whether the others have the files that it lacks.
            let lacks_files = state.files == 0 && matches!(self.source, SourceConfig::File(_)) && !self.is_local;
            let is_unsure = lacks_files && self.context.signals.is_stranded.load(Ordering::Relaxed);
            if is_unsure {
                inherited = Arc::clone(&current);
            }
            if is_unsure || (state.error.is_some() && outdated.as_ref().is_some_and(|old| old.groups == state.groups)) {
                state = Arc::new(SourceState { error: state.error.clone(), ..SourceState::default() });
            }
            lacks_inheritance &= !state.is_complete;
            match offload(async move { List::of(&state, &current) }).await {
                Ok(list) => self.publish(list.superseding(&mut inherited)),
                Err(error) => tracing::error!(%error, "cannot update a list of targets"),
            }
            tokio::select! {
                biased;
                () = source.changed() => {}
                () = sleep(COPY_INTERVAL), if is_unsure => {}
                list = self.inherit(), if lacks_inheritance => (inherited, lacks_inheritance) = (list, false),
            }
        }
    }

    /// Waits for the list of another node, if possible the one that discovers when this one does not.
    /// A node that has just started has none.
    async fn inherit(&self) -> Arc<List> {
        loop {
            for predecessor in self.candidates().into_iter().filter(|node| *node != self.context.me).take(CANDIDATES) {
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
        let (mut transfer, mut bytes) = (Transfer::new(old), 0);
        loop {
            let request = ListRequest { name: Some(self.name.borrow().clone()), ..transfer.request.clone() };
            let reply: ListReply = self.context.ask(from, request::Kind::List(request)).await?;
            bytes += reply.groups.iter().map(Message::encoded_len).sum::<usize>();
            self.context.memory().admit(bytes, Need::Routine)?;
            if let Some(list) = transfer.receive(reply)? {
                return Ok(list);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Job;
    use metrolith_alerting::messages::ScrapeJobs;
    use metrolith_alerting::replicated::state::State;

    #[test]
    fn the_node_with_most_files_discovers() {
        let job = Job::from_yaml("{job_name: a, file_sd_configs: [{files: [a.json]}]}").unwrap();
        let name = ListName { job: "t/a".into(), digest: job.digest, source: 0 };
        let source = job.config.sources().into_iter().find(|source| matches!(source, SourceConfig::File(_))).unwrap();
        for best in 1..=5 {
            let mut state = State::default();
            for node in 1..=5 {
                let (digests, source_ranks) =
                    ([(name.job.clone(), job.digest)].into(), [(key_of(&name), 1 + i64::from(node == best))].into());
                state
                    .scrape_jobs
                    .insert(NodeId(node), Arc::new(ScrapeJobs { digests, source_ranks, ..ScrapeJobs::default() }));
                state.nodes.insert(NodeId(node), Default::default());
            }
            assert_eq!(candidates(&Members::of(&state), &source, &name)[0], (NodeId(best), 2));
        }
    }
}
