//! Elects the active replica of each HA pair in the alerting group, so all nodes agree and elections survive restarts.
//!
//! *Terms:* in this module a *replica* is one Prometheus server of an HA pair, and a *cluster* is the pair.
//!
//! *Invariants:* another replica takes over once no samples of the elected one have been recorded for [`FAILOVER_MS`].
//! While the alerting group has no leader, the elected replica does not change.
//!
//! *Not here:* dropping the samples of other replicas (`ingest::limits::ha`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;

use super::client::Client;
use super::command::{Command, reply};
use super::metrics::Metrics;
use super::state::{CommandRejection, State};
use crate::env::work::spawn;
use crate::error::{Error, Kind};
use crate::ingest::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use crate::ingest::limits::ha::{HaElections, HaReplica};
use crate::meta::protocol;
use crate::model::TenantId;

/// Another replica can take over once the elected one has not been seen for this long.
pub(crate) const FAILOVER_MS: i64 = 30_000;
/// How often the elected replica's last-seen time is updated.
const REFRESH_INTERVAL_MS: i64 = 10_000;
/// An HA cluster that has been idle for this long is removed when its tenant adds a new cluster.
const CLUSTER_EXPIRY_MS: i64 = 24 * 3_600_000;

/// The tenant and name of an HA cluster.
pub(crate) type HaClusterKey = (TenantId, String);

/// The replica whose samples are accepted for an HA cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectedReplica {
    pub replica: String,
    /// When the replica was elected.
    pub since_ms: i64,
    /// The last recorded time at which it sent samples.
    pub seen_ms: i64,
}

/// Records that a replica sent samples. The reply is 1 if the replica is elected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObserveReplica {
    pub replica: HaReplica,
    /// When the samples arrived, by the time that the Metrolith nodes agree on.
    pub seen_ms: i64,
    /// The tenant's limit on HA clusters.
    pub max_clusters: u64,
}

impl Command for ObserveReplica {
    type CommandReply = u64;
    const KIND: u8 = 12;

    fn put(&self, out: &mut Vec<u8>) {
        let HaReplica { tenant, cluster, name } = &self.replica;
        [tenant.as_str(), cluster, name].iter().for_each(|text| put_str(out, text));
        put_zigzag(out, self.seen_ms);
        put_varint(out, self.max_clusters);
    }
}

impl ObserveReplica {
    pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
        let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
        let (cluster, name) = (r.str("cluster")?.to_owned(), r.str("replica")?.to_owned());
        let (seen_ms, max_clusters) = (r.zigzag("time")?, r.varint("clusters")?);
        let result = state.observe(HaReplica { tenant, cluster, name }, seen_ms, max_clusters);
        Ok(reply(result.map(u64::from)))
    }
}

impl State {
    /// Records that a replica sent samples, and returns whether it is elected.
    fn observe(&mut self, replica: HaReplica, seen_ms: i64, max_clusters: u64) -> Result<bool, CommandRejection> {
        let HaReplica { tenant, cluster, name } = replica;
        let key = (tenant, cluster);
        let candidate = ElectedReplica { replica: name, since_ms: seen_ms, seen_ms };
        if let Some(current) = self.elected.get_mut(&key) {
            if current.replica == candidate.replica {
                // A slightly earlier time is skew between nodes and is ignored; a much earlier one is a clock
                // correction.
                let is_late = current.seen_ms > seen_ms && !differ_by_at_least(current.seen_ms, seen_ms, FAILOVER_MS);
                current.seen_ms = if is_late { current.seen_ms } else { seen_ms };
            } else if differ_by_at_least(current.seen_ms, seen_ms, FAILOVER_MS) {
                *current = candidate;
            } else {
                return Ok(false);
            }
            return Ok(true);
        }
        let is_expired = |(tenant, _): &HaClusterKey, entry: &ElectedReplica| {
            *tenant == key.0 && seen_ms.saturating_sub(entry.seen_ms) >= CLUSTER_EXPIRY_MS
        };
        self.elected.retain(|cluster, entry| !is_expired(cluster, entry));
        let count = self.elected.keys().filter(|(tenant, _)| *tenant == key.0).count() as u64;
        if count >= max_clusters {
            let message =
                format!("the tenant has {count} HA clusters, the limit is {max_clusters} (limits.ha_max_clusters)");
            return Err(CommandRejection::Invalid(message));
        }
        self.elected.insert(key, candidate);
        Ok(true)
    }
}

/// Whether two times differ by at least `ms`. Both directions count, because otherwise a last-seen time from a clock
/// that was ahead would keep an idle replica elected.
fn differ_by_at_least(a: i64, b: i64, ms: i64) -> bool {
    a.abs_diff(b) >= ms.unsigned_abs()
}

/// Labels of the elected-replica metric.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct HaReplicaLabels {
    tenant: String,
    cluster: String,
    replica: String,
}

/// An election as this node last saw it, on a request from its cluster.
struct KnownElection {
    elected: ElectedReplica,
    /// See [`HaElections::predecessor_until_ms`].
    predecessor_until_ms: Option<i64>,
}

impl KnownElection {
    /// The latest time at which the replica may have sent samples, if it was replaced at `replaced_ms`.
    fn until_ms(&self, replaced_ms: i64) -> i64 {
        self.elected.seen_ms.saturating_add(REFRESH_INTERVAL_MS).min(replaced_ms)
    }
}

fn key_of(replica: &HaReplica) -> HaClusterKey {
    (replica.tenant.clone(), replica.cluster.clone())
}

/// The HA tracker. Decides from the local state where possible, and proposes to the alerting group otherwise.
pub(crate) struct ReplicaElections {
    client: Client,
    metrics: Metrics,
    known: Mutex<BTreeMap<HaClusterKey, KnownElection>>,
    /// Clusters with a last-seen update in flight.
    refreshing: Arc<Mutex<BTreeSet<HaClusterKey>>>,
}

impl ReplicaElections {
    pub(crate) fn new(client: Client, metrics: Metrics) -> Self {
        Self { client, metrics, known: Mutex::default(), refreshing: Arc::default() }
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
        let response = self.client.propose(&command).await?;
        let is_elected = response.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string()))? == 1;
        if is_elected {
            let HaReplica { tenant, cluster, name } = &command.replica;
            tracing::info!(%tenant, cluster, replica = name, "elected an HA replica");
        }
        Ok(is_elected)
    }

    /// Returns the elected replica of the sender's cluster. Remembers it, and exports it as a metric.
    fn track(&self, replica: &HaReplica) -> Option<ElectedReplica> {
        let (key, state) = (key_of(replica), self.client.state.read());
        let elected = state.elected.get(&key)?;
        let labels = |name: &str| HaReplicaLabels {
            tenant: replica.tenant.to_string(),
            cluster: replica.cluster.clone(),
            replica: name.to_owned(),
        };
        let mut known = self.known.lock();
        let predecessor_until_ms = match known.get(&key) {
            Some(previous) if previous.elected.replica != elected.replica => {
                self.metrics.elected.remove(&labels(&previous.elected.replica));
                Some(previous.until_ms(elected.since_ms))
            }
            same => same.and_then(|same| same.predecessor_until_ms),
        };
        known.insert(key, KnownElection { elected: elected.clone(), predecessor_until_ms });
        drop(known);
        self.metrics.elected.get_or_create(&labels(&elected.replica)).set(elected.since_ms as f64 / 1000.0);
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
        match self.known.lock().get(&key_of(replica))? {
            known if known.elected.replica == replica.name => known.predecessor_until_ms,
            // The local state does not have the election that the replica has just won.
            known => Some(known.until_ms(self.client.meta.clock.now_ms())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_replica_takes_over_after_thirty_seconds_without_samples() {
        let mut state = State::default();
        let mut observe = |tenant: &str, cluster: &str, name: &str, s: i64| {
            let tenant = TenantId::new(tenant).unwrap();
            state.observe(HaReplica { tenant, cluster: cluster.into(), name: name.into() }, s * 1000, 2)
        };
        let observed =
            [("a", 0), ("b", 1), ("a", 20), ("b", 49), ("b", 50), ("a", 51), ("a", 79), ("b", 70), ("a", 100)];
        let elected = observed.map(|(name, s)| observe("t", "c", name, s).unwrap());
        assert_eq!(elected, [true, false, true, false, true, false, false, true, true]);
        // A clock that was an hour ahead does not block failover once it is corrected.
        let observed =
            [("a", 3700), ("a", 105), ("b", 106), ("b", 135)].map(|(name, s)| observe("t", "c", name, s).unwrap());
        assert_eq!(observed, [true, true, false, true]);
        // Clusters are counted per tenant, and idle ones expire.
        assert_eq!([observe("t", "d", "b", 136), observe("u", "c", "b", 136)], [Ok(true), Ok(true)]);
        assert!(matches!(observe("t", "e", "a", 137), Err(CommandRejection::Invalid(_))));
        assert_eq!(observe("t", "e", "a", 86_600), Ok(true));
    }
}
