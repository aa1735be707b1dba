//! Takes a node out of service while others can answer and it cannot: its disk is full or hung, or it is new and
//! the bucket is away. The latter copies the horizons of the others, and so still answers for recent samples.
//!
//! *Invariants:* if all nodes are impaired, all stay in service. A node that is fit sends no request.
//!
//! *Not here:* giving up leaderships (`reconciler`), a node that is cut off (`background`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::components::Components;
use crate::alerting::replicated::liveness::Liveness;
use crate::api::http::Readiness;
use crate::config::Role;
use crate::env::clock::until_next;
use crate::meta;
use crate::model::{NodeId, TenantId};
use crate::proto::v1::{RecoveryRequest, TableHorizon};
use crate::raft::Host;
use crate::recovery::Recovery;
use crate::store::Tables;
use crate::store::catalog::Horizon;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Fitness {
    me: NodeId,
    host: Host,
    meta: meta::Client,
    tables: Arc<Tables>,
    recovery: Arc<Recovery>,
    liveness: Arc<Liveness>,
    ready: Arc<Readiness>,
    /// Whether the node began with an empty directory, and so has cached no block.
    is_new: bool,
    /// Whether the bucket answered at start-up.
    had_bucket: bool,
}

impl Components {
    pub(super) fn fitness(
        &self,
        recovery: &Arc<Recovery>,
        liveness: Arc<Liveness>,
        ready: &Arc<Readiness>,
        (is_new, had_bucket): (bool, bool),
    ) -> Fitness {
        let (me, host, meta) = (self.me.node(), self.host.clone(), self.meta.clone());
        let (tables, recovery, ready) = (Arc::clone(&self.tables), Arc::clone(recovery), Arc::clone(ready));
        Fitness { me, host, meta, tables, recovery, liveness, ready, is_new, had_bucket }
    }
}

impl Fitness {
    pub(super) async fn run(self) {
        loop {
            self.check().await;
            tokio::time::sleep(until_next(CHECK_INTERVAL, &*self.meta.clock)).await;
        }
    }

    async fn check(&self) {
        let state = self.meta.views.current();
        let lacks_bucket = !self.had_bucket && !self.tables.are_listed() && !state.tables.is_empty();
        let lacks_horizons = || {
            let known = |tenant| self.tables.horizons().get(tenant).map(|horizon| horizon.version);
            lacks_bucket && state.tables.iter().any(|(tenant, table)| known(tenant) < table.copied)
        };
        let is_impaired = self.host.is_stalled() || (lacks_bucket && self.is_new);
        self.recovery.is_impaired.store(is_impaired, Ordering::Relaxed);
        let (wants_horizons, mut fit_peers) = (lacks_horizons(), Vec::new());
        if is_impaired || wants_horizons {
            let request = RecoveryRequest { wants_horizons, ..RecoveryRequest::default() };
            let others = Vec::from_iter(state.nodes.values().filter(|node| node.id != self.me));
            let requests = Vec::from_iter(
                others.iter().map(|node| self.meta.peers.ask_recovery(node.id, request.clone(), REQUEST_TIMEOUT)),
            );
            for (node, reply) in others.into_iter().zip(join_all(requests).await) {
                let Ok(reply) = reply else { continue };
                fit_peers.extend((!reply.is_impaired).then_some(node));
                reply.horizons.into_iter().for_each(|horizon| self.adopt(horizon));
            }
        }
        self.liveness.set_standing_down(is_impaired && fit_peers.iter().any(|node| node.plays(Role::Rule)));
        let reason = "the disk of data_dir is full or hung, so this node falls behind the others";
        self.ready.set_impairment(
            (self.host.is_stalled() && fit_peers.iter().any(|node| !node.is_stateless())).then_some(reason),
        );
    }

    fn adopt(&self, TableHorizon { tenant, version, history, newest_ms }: TableHorizon) {
        let horizons = self.tables.horizons();
        if let Ok(tenant) = TenantId::new(&tenant)
            && horizons.get(&tenant).is_none_or(|known| known.version < version)
        {
            horizons.record(&tenant, Horizon { version, history, newest_ms });
        }
    }
}
