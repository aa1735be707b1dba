//! Starts the write and read paths and connects them, for real and simulated nodes alike.

use std::sync::Arc;

use anyhow::ensure;
use object_store::ObjectStore;
use tokio::task::JoinSet;

use super::background;
use super::components::Components;
use crate::api::grpc;
use crate::ingest::{Ingest, Shards};
use crate::query::Queries;

impl Components {
    /// Builds both paths and hands them to the gRPC service. Queries read blocks through `store`.
    pub(crate) fn start_roles(
        &self,
        shards: &Shards,
        store: Arc<dyn ObjectStore>,
        tasks: &mut JoinSet<()>,
    ) -> anyhow::Result<(Arc<Ingest>, Arc<Queries>)> {
        let ingest = Arc::new(self.ingest(shards.clone()));
        tasks.spawn(Arc::clone(&ingest.flusher).run(self.config.flush.check_interval));
        let heads = self.heads(shards.clone());
        let queries = Arc::new(self.queries(shards.clone(), heads.clone(), store));
        let is_new = ingest.stored.set(Arc::new(self.stored(&queries, &heads))).is_ok();
        let roles = grpc::Roles { ingest: Arc::clone(&ingest), heads, queries: Arc::clone(&queries) };
        ensure!(is_new && self.roles.set(roles).is_ok(), "BUG: the roles of a node are built twice");
        Ok((ingest, queries))
    }

    /// Starts tracking head memory, write rates and active series. Simulated nodes run without this.
    pub(crate) fn monitor_ingest(&self, ingest: &Arc<Ingest>, tasks: &mut JoinSet<()>) {
        let (me, views, peers) = (self.me.node(), self.meta.views.clone(), self.meta.peers.clone());
        tasks.spawn(background::monitor_heads(Arc::clone(ingest)));
        tasks.spawn(Arc::clone(&ingest.rates).poll_peers(me, views, peers));
        tasks.spawn(background::count_active(Arc::clone(ingest)));
    }
}
