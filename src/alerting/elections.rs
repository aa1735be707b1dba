//! Elects the active replica of each HA pair in the alerting group, so all nodes agree and elections survive restarts.
//!
//! *Invariants:* a replica stays elected while it sends samples. Another replica takes over after [`FAILOVER_MS`]
//! without any. While the group has no leader, the last election stands.
//!
//! *Not here:* dropping the samples of other replicas (`ingest::pairs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;

use super::client::Client;
use super::command::{Command, reply};
use super::metrics::Metrics;
use super::state::{Refusal, State};
use crate::error::{Error, Kind};
use crate::ingest::codec::{Malformed, Reader, put_str, put_varint, put_zigzag};
use crate::ingest::pairs::{Elections, Replica};
use crate::meta::protocol;
use crate::model::TenantId;

/// Another replica can take over once the elected one has not been seen for this long.
pub const FAILOVER_MS: i64 = 30_000;
/// How often the elected replica's last-seen time is updated.
const NOTE_MS: i64 = 10_000;
/// An HA cluster that has been idle for this long is removed when its tenant adds a new cluster.
const FORGOTTEN_MS: i64 = 24 * 3_600_000;

/// The tenant and name of an HA cluster.
pub type SenderCluster = (TenantId, String);

/// The replica whose samples are accepted for an HA cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elected {
    pub replica: String,
    /// When the replica was elected.
    pub since_ms: i64,
    /// The last recorded time at which it sent samples.
    pub heard_ms: i64,
}

/// Records that a replica sent samples. The reply is 1 if the replica is elected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hear {
    pub replica: Replica,
    /// When the samples arrived, in cluster time.
    pub heard_ms: i64,
    /// The tenant's limit on HA clusters.
    pub most: u64,
}

impl Command for Hear {
    type Answer = u64;
    const KIND: u8 = 12;

    fn put(&self, out: &mut Vec<u8>) {
        let Replica { tenant, cluster, name } = &self.replica;
        [tenant.as_str(), cluster, name].iter().for_each(|text| put_str(out, text));
        put_zigzag(out, self.heard_ms);
        put_varint(out, self.most);
    }
}

impl Hear {
    pub(super) fn apply(state: &mut State, _: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
        let (cluster, name) = (r.str("cluster")?.to_owned(), r.str("replica")?.to_owned());
        let (heard_ms, most) = (r.zigzag("time")?, r.varint("clusters")?);
        let heard = state.hear(Replica { tenant, cluster, name }, heard_ms, most);
        Ok(reply(heard.map(u64::from)))
    }
}

impl State {
    /// Records that a replica sent samples, and returns whether it is elected.
    fn hear(&mut self, replica: Replica, heard_ms: i64, most: u64) -> Result<bool, Refusal> {
        let Replica { tenant, cluster, name } = replica;
        let key = (tenant, cluster);
        let elected = Elected { replica: name, since_ms: heard_ms, heard_ms };
        if let Some(now) = self.elected.get_mut(&key) {
            if now.replica == elected.replica {
                // A small step back is skew between nodes and is ignored; a large one is a clock correction.
                let is_late = now.heard_ms > heard_ms && !is_apart(now.heard_ms, heard_ms, FAILOVER_MS);
                now.heard_ms = if is_late { now.heard_ms } else { heard_ms };
            } else if is_apart(now.heard_ms, heard_ms, FAILOVER_MS) {
                *now = elected;
            } else {
                return Ok(false);
            }
            return Ok(true);
        }
        let is_old = |(tenant, _): &SenderCluster, one: &Elected| {
            *tenant == key.0 && heard_ms.saturating_sub(one.heard_ms) >= FORGOTTEN_MS
        };
        self.elected.retain(|cluster, one| !is_old(cluster, one));
        let count = self.elected.keys().filter(|(tenant, _)| *tenant == key.0).count() as u64;
        if count >= most {
            let why = format!("the tenant has {count} HA clusters, the limit is {most} (limits.ha_max_clusters)");
            return Err(Refusal::Invalid(why));
        }
        self.elected.insert(key, elected);
        Ok(true)
    }
}

/// Whether two times differ by at least `ms` in either direction. A timestamp from a wrong clock must not keep an idle
/// replica elected.
fn is_apart(a: i64, b: i64, ms: i64) -> bool {
    a.abs_diff(b) >= ms.unsigned_abs()
}

/// Labels of the elected-replica metric.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct OfCluster {
    tenant: String,
    cluster: String,
    replica: String,
}

/// The HA tracker. Decides from the local state where possible, and proposes to the alerting group otherwise.
pub struct ReplicaElections {
    client: Client,
    metrics: Metrics,
    /// The replica currently exported in the metrics, per cluster.
    shown: Mutex<BTreeMap<SenderCluster, String>>,
    /// Clusters with a last-seen update in flight.
    noting: Arc<Mutex<BTreeSet<SenderCluster>>>,
}

impl ReplicaElections {
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self { client, metrics, shown: Mutex::default(), noting: Arc::default() }
    }

    async fn decide(&self, replica: Replica, most: u64) -> Result<bool, Error> {
        let (now, key) = (self.client.meta.clock.now_ms(), (replica.tenant.clone(), replica.cluster.clone()));
        let known = self.client.state.read().elected.get(&key).cloned();
        let hear = Hear { replica, heard_ms: now, most };
        match known {
            Some(one) if one.replica == hear.replica.name => {
                let is_due = self.client.meta.clock.is_compared() && is_apart(now, one.heard_ms, NOTE_MS);
                if is_due && self.noting.lock().insert(key.clone()) {
                    self.note(key, hear);
                }
                Ok(true)
            }
            Some(one) if !is_apart(now, one.heard_ms, FAILOVER_MS) => Ok(false),
            _ => self.elect(hear).await,
        }
    }

    /// Updates the elected replica's last-seen time in the background, so its samples are not delayed.
    fn note(&self, key: SenderCluster, hear: Hear) {
        let (client, noting) = (self.client.clone(), Arc::clone(&self.noting));
        tokio::spawn(async move {
            if let Err(e) = client.propose(&hear).await {
                tracing::debug!(cluster = key.1, error = %e, "cannot update the last-seen time of an HA replica");
            }
            noting.lock().remove(&key);
        });
    }

    async fn elect(&self, hear: Hear) -> Result<bool, Error> {
        if !self.client.meta.clock.is_compared() {
            return Err(Error::new(Kind::Unavailable, "this node is still comparing its clock with the others"));
        }
        self.client.known().await?;
        if self.client.meta.views.current().protocol_level() < protocol::ELECTIONS {
            let why = "some nodes run a release without the HA tracker: upgrade them";
            return Err(Error::new(Kind::Unavailable, why));
        }
        let answer = self.client.propose(&hear).await?;
        let is_elected = answer.map_err(|refusal| Error::new(Kind::Invalid, refusal.to_string()))? == 1;
        if is_elected {
            let Replica { tenant, cluster, name } = &hear.replica;
            tracing::info!(%tenant, cluster, replica = name, "elected an HA replica");
        }
        Ok(is_elected)
    }

    /// Exports the elected replica of a cluster that sends samples to this node.
    fn show(&self, replica: &Replica) {
        let state = self.client.state.read();
        let Some(one) = state.elected.get(&(replica.tenant.clone(), replica.cluster.clone())) else { return };
        let of = |name: &str| OfCluster {
            tenant: replica.tenant.to_string(),
            cluster: replica.cluster.clone(),
            replica: name.to_owned(),
        };
        let cluster = (replica.tenant.clone(), replica.cluster.clone());
        if let Some(before) = self.shown.lock().insert(cluster, one.replica.clone()).filter(|name| *name != one.replica)
        {
            self.metrics.elected.remove(&of(&before));
        }
        self.metrics.elected.get_or_create(&of(&one.replica)).set(one.since_ms as f64 / 1000.0);
    }
}

impl Elections for ReplicaElections {
    fn is_elected(&self, replica: Replica, most: u64) -> BoxFuture<'_, Result<bool, Error>> {
        async move {
            let decided = self.decide(replica.clone(), most).await;
            self.show(&replica);
            decided
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_replica_takes_over_after_thirty_seconds_without_samples() {
        let mut state = State::default();
        let mut hear = |tenant: &str, cluster: &str, name: &str, s: i64| {
            let tenant = TenantId::new(tenant).unwrap();
            state.hear(Replica { tenant, cluster: cluster.into(), name: name.into() }, s * 1000, 2)
        };
        let heard = [("a", 0), ("b", 1), ("a", 20), ("b", 49), ("b", 50), ("a", 51), ("a", 79), ("b", 70), ("a", 100)];
        let elected = heard.map(|(name, s)| hear("t", "c", name, s).unwrap());
        assert_eq!(elected, [true, false, true, false, true, false, false, true, true]);
        // A clock that was an hour ahead does not block failover once it is corrected.
        let heard = [("a", 3700), ("a", 105), ("b", 106), ("b", 135)].map(|(name, s)| hear("t", "c", name, s).unwrap());
        assert_eq!(heard, [true, true, false, true]);
        // Clusters are counted per tenant, and idle ones expire.
        assert_eq!([hear("t", "d", "b", 136), hear("u", "c", "b", 136)], [Ok(true), Ok(true)]);
        assert!(matches!(hear("t", "e", "a", 137), Err(Refusal::Invalid(_))));
        assert_eq!(hear("t", "e", "a", 86_600), Ok(true));
    }
}
