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

use super::ha_head_start::HeadStarts;
use super::metrics::{HaReplicaLabels, Metrics};
use super::replicated::client::Client;
use super::replicated::elected::{ElectedReplica, HaClusterKey};
use super::replicated::elections::{
    CLUSTER_EXPIRY_MS, FAILOVER_MS, ObserveReplica, REFRESH_INTERVAL_MS, differ_by_at_least,
};
use crate::env::work::spawn;
use crate::error::{Error, Kind};
use crate::ingest::limits::ha::{HaElections, HaReplica};
use crate::meta::protocol;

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
    /// Clusters with a last-seen update in flight.
    refreshing: Arc<Mutex<BTreeSet<HaClusterKey>>>,
    head_starts: Mutex<HeadStarts>,
}

impl ReplicaElections {
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self { client, metrics, exported: Mutex::default(), refreshing: Arc::default(), head_starts: Mutex::default() }
    }

    /// Updates the elected replica's last-seen time in the background, so its samples are not delayed.
    fn refresh(&self, key: HaClusterKey, command: ObserveReplica) {
        let (client, refreshing) = (self.client.clone(), Arc::clone(&self.refreshing));
        spawn(async move {
            if let Err(e) = client.propose(&command).await {
                tracing::debug!(cluster = key.1, error = %e, "cannot update the last-seen time of an HA replica");
            }
            refreshing.lock().remove(&key);
        });
    }

    async fn elect(&self, command: ObserveReplica) -> Result<bool, Error> {
        if !self.client.meta.clock.is_synchronised() {
            return Err(Error::new(Kind::Unavailable, "this node is still comparing its clock with the others"));
        }
        self.client.wait_for_replica().await?;
        if self.client.meta.views.current().protocol_level() < protocol::ELECTIONS {
            let message = "some nodes run a release without the HA tracker: upgrade them";
            return Err(Error::new(Kind::Unavailable, message));
        }
        if self.head_starts.lock().delays(&command.replica, &self.client.state.read().elected, command.seen_ms) {
            let message = "the replica that is elected under other selectors goes first: retry";
            return Err(Error::new(Kind::Unavailable, message));
        }
        let response = self.client.propose(&command).await?;
        let is_elected = response.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string()))? == 1;
        if is_elected {
            let HaReplica { tenant, cluster, name } = &command.replica;
            tracing::info!(%tenant, cluster, replica = name, "elected an HA replica");
            // The request needs the end of the predecessor, which it reads from the local state.
            self.client.barrier().await?;
        }
        Ok(is_elected)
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
    fn status(&self, replica: &HaReplica) -> Option<bool> {
        let (current, now) = (self.track(replica)?, self.client.meta.clock.now_ms());
        let is_elected = current.replica == replica.name;
        (is_elected || !differ_by_at_least(now, current.seen_ms, FAILOVER_MS)).then_some(is_elected)
    }

    fn is_elected(&self, replica: HaReplica, max_clusters: u64) -> BoxFuture<'_, Result<bool, Error>> {
        async move {
            let seen_ms = self.client.meta.clock.now_ms();
            let result = self.elect(ObserveReplica { replica: replica.clone(), seen_ms, max_clusters }).await;
            self.track(&replica);
            result
        }
        .boxed()
    }

    fn renew(&self, replica: &HaReplica, max_clusters: u64) {
        let (key, now) = (key_of(replica), self.client.meta.clock.now_ms());
        let is_due = self.client.state.read().elected.get(&key).is_some_and(|current| {
            current.replica == replica.name && differ_by_at_least(now, current.seen_ms, REFRESH_INTERVAL_MS)
        });
        if is_due && self.client.meta.clock.is_synchronised() && self.refreshing.lock().insert(key.clone()) {
            self.refresh(key, ObserveReplica { replica: replica.clone(), seen_ms: now, max_clusters });
        }
    }

    fn predecessor_until_ms(&self, replica: &HaReplica) -> Option<i64> {
        self.client.state.read().elected.get(&key_of(replica))?.predecessor_until_ms
    }
}
