//! Elects the active replica of each HA pair in the alerting group, so all nodes agree and elections survive restarts.
//!
//! *Terms:* in this module a *replica* is one Prometheus server of an HA pair, and a *cluster* is the pair.
//!
//! *Invariants:* another replica takes over once no request of the elected one has been recorded for [`FAILOVER_MS`], or,
//! from level 14, once its own samples are that far ahead. While the alerting group has no leader, the elected replica
//! does not change.
//!
//! *Not here:* proposing (`ha_tracker`), dropping the samples of other replicas (`ingest::limits::ha`).

use super::command::{Command, reply};
use super::elected::ElectedReplica;
use super::state::{CommandRejection, State};
use crate::messages::HaFailover;
use metrolith_catalog::meta::protocol;
use metrolith_ingest::limits::ha::HaReplica;
use metrolith_model::TenantId;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};

/// How often the elected replica's last-seen time is updated.
pub(crate) const REFRESH_INTERVAL_MS: i64 = 10_000;
/// Another replica can take over once the elected one has not been seen for this long.
pub(crate) const FAILOVER_MS: i64 = 30_000;
/// An HA cluster that has been idle for this long is removed when its tenant adds a new cluster.
pub(crate) const CLUSTER_EXPIRY_MS: i64 = 24 * 3_600_000;

/// Records that a replica sent samples. The reply is 1 if the replica is elected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObserveReplica {
    pub replica: HaReplica,
    /// The time of the newest sample, but at most `arrived_ms`. Without that, when the samples arrived.
    pub seen_ms: i64,
    /// From level 14: when the samples arrived, by the time that the Metrolith nodes agree on.
    pub arrived_ms: Option<i64>,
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
        self.arrived_ms.into_iter().for_each(|ms| put_zigzag(out, ms));
    }
}

impl ObserveReplica {
    pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
        let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
        let (cluster, name) = (r.str("cluster")?.to_owned(), r.str("replica")?.to_owned());
        let (seen_ms, max_clusters) = (r.zigzag("time")?, r.varint("clusters")?);
        let arrived_ms = if r.is_empty() { None } else { Some(r.zigzag("time")?) };
        let replica = HaReplica { tenant, cluster, name };
        let result = state.observe(Self { replica, seen_ms, arrived_ms, max_clusters });
        Ok(reply(result.map(u64::from)))
    }
}

impl State {
    /// Records that a replica sent samples, and returns whether it is elected.
    fn observe(&mut self, command: ObserveReplica) -> Result<bool, CommandRejection> {
        let ObserveReplica { replica, seen_ms, arrived_ms, max_clusters } = command;
        let arrived_ms = arrived_ms.unwrap_or(seen_ms);
        let HaReplica { tenant, cluster, name } = replica;
        let key = (tenant, cluster);
        let lag_ms = arrived_ms.saturating_sub(seen_ms);
        let candidate =
            ElectedReplica { replica: name, since_ms: seen_ms, seen_ms, lag_ms, ..ElectedReplica::default() };
        if let Some(current) = self.elected.get_mut(&key) {
            if current.replica == candidate.replica {
                // A slightly earlier arrival is skew between nodes.
                let known = Some(&*current).filter(|current| !is_ahead(current, arrived_ms));
                let newest_ms = known.map_or(seen_ms, |known| known.seen_ms.max(seen_ms));
                let last_ms = known.map_or(arrived_ms, |known| known.arrived_ms().max(arrived_ms));
                (current.seen_ms, current.lag_ms) = (newest_ms, last_ms.saturating_sub(newest_ms));
            } else if is_overtaken(current, seen_ms, arrived_ms) {
                let until_ms = current.seen_ms.saturating_add(REFRESH_INTERVAL_MS).min(arrived_ms);
                let predecessor_until_ms = (self.level >= protocol::ALERTING_SECTIONS).then_some(until_ms);
                let standbys = std::mem::take(&mut current.standbys);
                let former = std::mem::replace(current, ElectedReplica { predecessor_until_ms, standbys, ..candidate });
                // It may only be slow with this cluster, and still hold others.
                if self.level >= protocol::PAIRS_BY_SENDER {
                    current.note_standby(former.replica, arrived_ms);
                }
            } else {
                return Ok(false);
            }
            return Ok(true);
        }
        self.elected.retain(|(tenant, _), entry| *tenant != key.0 || !is_expired(entry, seen_ms));
        self.check_room(&key.0, seen_ms, max_clusters)?;
        self.elected.insert(key, candidate);
        Ok(true)
    }

    /// Fails if the tenant may have no further HA cluster.
    pub(crate) fn check_room(
        &self,
        tenant: &TenantId,
        seen_ms: i64,
        max_clusters: u64,
    ) -> Result<(), CommandRejection> {
        let own = self.elected.range((tenant.clone(), String::new())..).take_while(|((own, _), _)| own == tenant);
        let count = own.filter(|(_, entry)| !is_expired(entry, seen_ms)).count() as u64;
        if count >= max_clusters {
            let message =
                format!("the tenant has {count} HA clusters, the limit is {max_clusters} (limits.ha_max_clusters)");
            return Err(CommandRejection::Invalid(message));
        }
        Ok(())
    }
}

fn is_expired(elected: &ElectedReplica, seen_ms: i64) -> bool {
    seen_ms.saturating_sub(elected.seen_ms) >= CLUSTER_EXPIRY_MS
}

/// Whether the record dates from before a clock was set back. It would keep an idle replica elected.
fn is_ahead(elected: &ElectedReplica, now_ms: i64) -> bool {
    elected.arrived_ms().saturating_sub(now_ms) >= FAILOVER_MS
}

/// Whether another replica, whose samples reach `seen_ms`, takes over.
pub(crate) fn is_overtaken(elected: &ElectedReplica, seen_ms: i64, now_ms: i64) -> bool {
    seen_ms.saturating_sub(elected.seen_ms) >= FAILOVER_MS
        || differ_by_at_least(elected.arrived_ms(), now_ms, FAILOVER_MS)
}

pub(crate) fn collect(state: &State) -> Vec<HaFailover> {
    let failovers = state.elected.iter().filter_map(|((tenant, cluster), elected)| {
        let predecessor_until_ms = elected.predecessor_until_ms?;
        Some(HaFailover { tenant: tenant.as_str().to_owned(), cluster: cluster.clone(), predecessor_until_ms })
    });
    failovers.collect()
}

pub(crate) fn restore(state: &mut State, failovers: &[HaFailover]) -> Result<(), Malformed> {
    for HaFailover { tenant, cluster, predecessor_until_ms } in failovers {
        let elected = TenantId::new(tenant).ok().and_then(|tenant| state.elected.get_mut(&(tenant, cluster.clone())));
        elected.ok_or(Malformed { what: "HA failover", at: 0 })?.predecessor_until_ms = Some(*predecessor_until_ms);
    }
    Ok(())
}

/// Whether two times differ by at least `ms`. Both directions count, because a clock may have been set back.
pub(crate) fn differ_by_at_least(a: i64, b: i64, ms: i64) -> bool {
    a.abs_diff(b) >= ms.unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::snapshot;

    #[test]
    fn the_end_of_a_predecessor_is_recorded_once_snapshots_can_hold_it() {
        for (level, expected) in [(0, None), (protocol::ALERTING_SECTIONS, Some(11_000))] {
            let mut state = State { level, ..State::default() };
            for (name, seen_ms) in [("a", 1000), ("b", 40_000), ("b", 50_000)] {
                let replica = HaReplica { tenant: TenantId::anonymous(), cluster: "c".into(), name: name.into() };
                assert_eq!(
                    state.observe(ObserveReplica { replica, seen_ms, arrived_ms: None, max_clusters: 1 }),
                    Ok(true)
                );
            }
            assert_eq!(state.elected.values().next().unwrap().predecessor_until_ms, expected);
            let bytes: Vec<u8> = snapshot::encode(&state).flatten().collect();
            assert_eq!(snapshot::decode(&bytes).unwrap().elected, state.elected);
        }
    }

    #[test]
    fn a_replica_that_falls_behind_loses_and_does_not_win_again_while_it_catches_up() {
        let mut state = State::default();
        let requests =
            [("a", 0, 0), ("a", 10, 35), ("b", 39, 40), ("b", 40, 41), ("a", 9, 42), ("b", 5, 43), ("a", 69, 70)];
        let elected = requests.map(|(name, seen_s, arrived_s)| {
            let replica = HaReplica { tenant: TenantId::anonymous(), cluster: "c".into(), name: name.into() };
            let arrived_ms = Some(arrived_s * 1000);
            state.observe(ObserveReplica { replica, seen_ms: seen_s * 1000, arrived_ms, max_clusters: 1 }).unwrap()
        });
        assert_eq!(elected, [true, true, false, true, false, true, false]);
        state.level = protocol::OLDEST;
        state.elected.values_mut().for_each(|elected| elected.predecessor_until_ms = None);
        let bytes: Vec<u8> = snapshot::encode(&state).flatten().collect();
        assert_eq!(snapshot::decode(&bytes).unwrap().elected.values().next().unwrap().arrived_ms(), 43_000);
    }

    #[test]
    fn another_replica_takes_over_after_thirty_seconds_without_samples() {
        let mut state = State::default();
        let mut observe = |tenant: &str, cluster: &str, name: &str, s: i64| {
            let tenant = TenantId::new(tenant).unwrap();
            let replica = HaReplica { tenant, cluster: cluster.into(), name: name.into() };
            state.observe(ObserveReplica { replica, seen_ms: s * 1000, arrived_ms: None, max_clusters: 2 })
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
