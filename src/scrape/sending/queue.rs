//! A leader's access to one replicated queue.
//!
//! *Not here:* the effect of a change (`head::outbox`).

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::destination::Destination;
use super::spill::Spills;
use metrolith_alerting::replicated::client::Client;
use metrolith_catalog::meta::{self};
use metrolith_catalog::store::Bucket;
use metrolith_config::LiveConfig;
use metrolith_config::sending::Sent;
use metrolith_env::LongLock;
use metrolith_ingest::Shards;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_ingest::shard::outbox::update_entry;
use metrolith_model::NodeId;
use metrolith_query::Queries;
use metrolith_storage::head::messages::update::Change;
use metrolith_storage::head::messages::{Queue, Span, Update};

/// What all sending tasks of a node share.
pub struct Context {
    pub me: NodeId,
    pub cluster: String,
    pub config: LiveConfig,
    pub meta: meta::Client,
    pub alerting: Client,
    pub shards: Shards,
    pub bucket: Bucket,
    pub queries: Arc<Queries>,
    pub destinations: ArcSwap<Vec<Arc<Destination>>>,
    /// Held by the one spill that runs without spare memory.
    pub spill_turn: tokio::sync::Mutex<()>,
}

impl Context {}

#[derive(Clone)]
pub(super) struct LedQueue {
    pub context: Arc<Context>,
    pub shard: Arc<Shard>,
    pub tenant: String,
}

impl LedQueue {
    pub(super) fn read<T>(&self, read: impl FnOnce(&Queue) -> T) -> T {
        read(self.shard.state.lock_read().head.outbox.queue(&self.tenant).unwrap_or(&Queue::default()))
    }

    pub(super) fn spills(&self) -> Spills<'_> {
        Spills::new(&self.context.bucket, &self.context.cluster, self.shard.group.id(), &self.tenant)
    }

    pub(super) fn entry(&self, change: Change) -> Bytes {
        let section = &self.context.config.reloaded().config.scraping.remote_write;
        let destinations = Vec::from_iter(section.of(&self.tenant).map(|to| to.key.clone()));
        update_entry(&Update {
            tenant: self.tenant.clone(),
            destinations,
            is_mirrored: section.sent_of(&self.tenant) == Some(Sent::All),
            change: Some(change),
        })
    }

    pub(super) async fn commit(&self, change: Change) -> Result<(), String> {
        self.shard.group.propose(self.entry(change)).await.map(drop).map_err(|e| e.to_string())
    }

    /// Drops parcels, and reports the loss for each destination that lacks them.
    pub(super) async fn give_up(&self, span: Span, reason: &str) -> Result<(), String> {
        let destinations = self.context.destinations.load_full();
        let lost = |queue: &Queue, to: &Destination| -> u64 {
            let unsent = queue.unsent(&to.config.key).filter(|(number, _)| (span.first..span.end).contains(number));
            unsent.map(|(_, parcel)| to.samples_in(parcel)).sum()
        };
        let own = destinations.iter().filter(|to| to.config.tenant == self.tenant);
        let losses = self.read(|queue| Vec::from_iter(own.map(|to| (to, lost(queue, to)))));
        self.commit(Change::Dropped(span)).await?;
        losses.into_iter().for_each(|(to, samples)| to.record_loss(samples, reason));
        Ok(())
    }
}
