//! Tells the write path which replica of an HA pair is elected, and proposes elections.
//!
//! *Invariants:* the samples of an elected replica never wait for the alerting group.
//!
//! *Not here:* the rules of an election (`elections`), dropping samples (`ingest::limits::ha`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::ha_head_start::HeadStarts;
use crate::messages::HaStandby;
use crate::metrics::{HaReplicaLabels, Metrics};
use crate::replicated::client::Client;
use crate::replicated::command::Command;
use crate::replicated::elected::{ElectedReplica, HaClusterKey};
use crate::replicated::elections::{
    CLUSTER_EXPIRY_MS, ObserveReplica, REFRESH_INTERVAL_MS, differ_by_at_least, is_overtaken,
};
use metrolith_env::work::spawn;
use metrolith_ingest::limits::ha::{HaElection, HaElections, HaReplica};
use metrolith_model::error::{Error, Kind};

fn key_of(replica: &HaReplica) -> HaClusterKey {
    (replica.tenant.clone(), replica.cluster.clone())
}

fn labels_of((tenant, cluster): &HaClusterKey, replica: &str) -> HaReplicaLabels {
    HaReplicaLabels { tenant: tenant.to_string(), cluster: cluster.clone(), replica: replica.to_owned() }
}

/// The HA tracker. Decides from the local state where possible, and proposes to the alerting group otherwise.
pub struct ReplicaElections {
    client: Client,
    metrics: Metrics,
    /// The replica that the metric names for each cluster.
    exported: Mutex<BTreeMap<HaClusterKey, String>>,
    /// Replicas with a last-seen update in flight.
    refreshing: Arc<Mutex<BTreeSet<HaReplica>>>,
    head_starts: Mutex<HeadStarts>,
}

impl ReplicaElections {
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self { client, metrics, exported: Mutex::default(), refreshing: Arc::default(), head_starts: Mutex::default() }
    }

    /// Updates a replica's last-seen time in the background, so its samples are not delayed.
    fn refresh(&self, replica: &HaReplica, command: impl Command + Send + Sync + 'static) {
        if !(self.client.meta.clock.is_synchronised() && self.refreshing.lock().insert(replica.clone())) {
            return;
        }
        let replica = replica.clone();
        let (client, refreshing) = (self.client.clone(), Arc::clone(&self.refreshing));
        spawn(async move {
            if let Err(e) = client.propose(&command).await {
                tracing::debug!(cluster = replica.cluster, error = %e, "cannot update the last-seen time of an HA replica");
            }
            refreshing.lock().remove(&replica);
        });
    }

    async fn elect(&self, command: ObserveReplica) -> Result<bool, Error> {
        if !self.client.meta.clock.is_synchronised() {
            return Err(Error::new(Kind::Unavailable, "this node is still comparing its clock with the others"));
        }
        self.client.wait_for_replica().await?;
        let now_ms = self.client.meta.clock.now_ms();
        if self.head_starts.lock().delays(&command.replica, &self.client.state.read().elected, now_ms) {
            let message = "the replica that is elected under other selectors goes first: retry";
            return Err(Error::new(Kind::Unavailable, message));
        }
        self.check_room(&command)?;
        let response = self.client.propose(&command).await?;
        let is_elected = response.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string()))? == 1;
        if is_elected {
            let HaReplica { tenant, cluster, name } = &command.replica;
            tracing::info!(%tenant, cluster, replica = name, "elected an HA replica");
        }
        // The request reads the winner and the end of its predecessor from the local state.
        self.client.barrier().await?;
        Ok(is_elected)
    }

    /// Spares the alerting group a proposal for each request that has a cluster beyond the limit.
    fn check_room(&self, command: &ObserveReplica) -> Result<(), Error> {
        let state = self.client.state.read();
        if state.elected.contains_key(&key_of(&command.replica)) {
            return Ok(());
        }
        let room = state.check_room(&command.replica.tenant, command.seen_ms, command.max_clusters);
        room.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string()))
    }

    fn command(&self, replica: HaReplica, newest_ms: i64, max_clusters: u64) -> ObserveReplica {
        let arrived_ms = Some(self.client.meta.clock.now_ms());
        ObserveReplica { replica, seen_ms: newest_ms, arrived_ms, max_clusters }
    }

    /// Returns the elected replica of the sender's cluster, and exports it as a metric.
    fn track(&self, replica: &HaReplica) -> Option<ElectedReplica> {
        let (key, state) = (key_of(replica), self.client.state.read());
        let elected = state.elected.get(&key)?;
        let mut exported = self.exported.lock();
        match exported.insert(key.clone(), elected.replica.clone()) {
            Some(previous) if previous == elected.replica => {}
            Some(previous) => _ = self.metrics.elected.remove(&labels_of(&key, &previous)),
            // Each new cluster displaces those that have left, of any tenant.
            None => {
                let has_left = |other: &ElectedReplica| elected.seen_ms - other.seen_ms >= CLUSTER_EXPIRY_MS;
                for (key, name) in exported.extract_if(.., |key, _| state.elected.get(key).is_none_or(has_left)) {
                    self.metrics.elected.remove(&labels_of(&key, &name));
                }
            }
        }
        self.metrics.elected.get_or_create(&labels_of(&key, &elected.replica)).set(elected.since_ms as f64 / 1000.0);
        Some(elected.clone())
    }
}

impl HaElections for ReplicaElections {
    fn status(&self, replica: &HaReplica, newest_ms: i64) -> Option<bool> {
        let (current, now) = (self.track(replica)?, self.client.meta.clock.now_ms());
        let is_elected = current.replica == replica.name;
        (is_elected || !is_overtaken(&current, newest_ms, now)).then_some(is_elected)
    }

    fn is_elected(&self, replica: HaReplica, newest_ms: i64, max_clusters: u64) -> BoxFuture<'_, Result<bool, Error>> {
        async move {
            let result = self.elect(self.command(replica.clone(), newest_ms, max_clusters)).await;
            self.track(&replica);
            result
        }
        .boxed()
    }

    fn renew(&self, replica: &HaReplica, newest_ms: i64, max_clusters: u64) {
        let (key, now) = (key_of(replica), self.client.meta.clock.now_ms());
        let is_due = self.client.state.read().elected.get(&key).is_some_and(|current| {
            let has_advanced = newest_ms.saturating_sub(current.seen_ms) >= REFRESH_INTERVAL_MS;
            let is_old = differ_by_at_least(now, current.arrived_ms(), REFRESH_INTERVAL_MS);
            current.replica == replica.name && (has_advanced || is_old)
        });
        if is_due {
            self.refresh(replica, self.command(replica.clone(), newest_ms, max_clusters));
        }
    }

    fn election(&self, replica: &HaReplica) -> Option<HaElection> {
        let (state, now_ms) = (self.client.state.read(), self.client.meta.clock.now_ms());
        let current = state.elected.get(&key_of(replica))?;
        Some(HaElection { elected: current.replica.clone(), standbys: current.standbys_at(now_ms).cloned().collect() })
    }

    fn stand_by(&self, replica: &HaReplica) {
        let (HaReplica { tenant, cluster, name }, arrived_ms) = (replica, self.client.meta.clock.now_ms());
        let is_awaited = |current: &ElectedReplica| current.awaits_standby(name, arrived_ms);
        let is_due = self.client.state.read().elected.get(&key_of(replica)).is_some_and(is_awaited);
        if is_due {
            let (tenant, cluster) = (tenant.to_string(), cluster.clone());
            self.refresh(replica, HaStandby { tenant, cluster, replica: name.clone(), arrived_ms });
        }
    }

    fn contested_until_ms(&self, replica: &HaReplica) -> Option<i64> {
        let state = self.client.state.read();
        let elected = state.elected.get(&key_of(replica))?;
        let predecessor_until_ms = elected.predecessor_until_ms?;
        // The predecessor may have been slow. All that the elected replica sent before it won was dropped.
        let handover_ms = Some(elected.since_ms - 1);
        handover_ms.max((elected.replica == replica.name).then_some(predecessor_until_ms))
    }
}
