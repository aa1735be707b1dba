//! Keeps the elected replica of an HA pair elected when the pair's selectors change.
//!
//! Senders with other selectors have another election. Nodes load new selectors at different times, so a pair then
//! stands in two elections, and both replicas would be stored if each won one.
//!
//! *Invariants:* a candidate is only told to retry, and for a bounded time, because the other election may be another
//! team's. A cluster label with a single election is never delayed.
//!
//! *Not here:* the rules of an election (`replicated::elections`), proposing (`ha_tracker`).

use std::collections::BTreeMap;

use crate::replicated::elected::{ElectedReplica, HaClusterKey};
use crate::replicated::elections::{FAILOVER_MS, differ_by_at_least};
use metrolith_ingest::limits::ha::{HaReplica, cluster_label_of};

/// How long the nodes may take to load the same selectors. A kubelet needs up to two minutes to update a file.
const ROLLOUT_MS: i64 = 300_000;

/// When this node first delayed each new election.
#[derive(Default)]
pub(crate) struct HeadStarts(BTreeMap<HaClusterKey, i64>);

impl HeadStarts {
    /// Whether `candidate` must leave a due election to a replica that is elected under other selectors.
    pub(crate) fn delays(
        &mut self,
        candidate: &HaReplica,
        elected: &BTreeMap<HaClusterKey, ElectedReplica>,
        now_ms: i64,
    ) -> bool {
        let is_recent = |at_ms: i64, max_ms: i64| !differ_by_at_least(now_ms, at_ms, max_ms);
        let (key, label) =
            ((candidate.tenant.clone(), candidate.cluster.clone()), cluster_label_of(&candidate.cluster));
        let others: Vec<&ElectedReplica> = elected
            .range((key.0.clone(), label.to_owned())..)
            .take_while(|((tenant, cluster), _)| *tenant == key.0 && cluster.starts_with(label))
            .filter(|((_, cluster), _)| *cluster != key.1 && cluster_label_of(cluster) == label)
            .map(|(_, other)| other)
            .filter(|other| is_recent(other.arrived_ms(), FAILOVER_MS))
            .collect();
        if others.is_empty() || others.iter().any(|other| other.replica == candidate.name) {
            return false;
        }
        if let Some(silent) = elected.get(&key).filter(|silent| is_recent(silent.seen_ms, ROLLOUT_MS)) {
            // A replica has not failed if it won another election just when it fell silent in this one.
            return others.iter().any(|other| {
                other.replica == silent.replica && !differ_by_at_least(other.since_ms, silent.seen_ms, FAILOVER_MS)
            });
        }
        self.0.retain(|other, since_ms| *other == key || is_recent(*since_ms, ROLLOUT_MS));
        is_recent(*self.0.entry(key).or_insert(now_ms), FAILOVER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::TenantId;

    const OWN: &str = "c#0123456789abcdef";

    /// `elected` has the cluster, the replica, and the seconds at which it won and was last seen.
    fn delays(starts: &mut HeadStarts, name: &str, elected: &[(&str, &str, i64, i64)], now_s: i64) -> bool {
        let elected = BTreeMap::from_iter(elected.iter().map(|&(cluster, replica, since_s, seen_s)| {
            let (replica, since_ms, seen_ms) = (replica.to_owned(), since_s * 1000, seen_s * 1000);
            let winner = ElectedReplica { replica, since_ms, seen_ms, ..ElectedReplica::default() };
            ((TenantId::anonymous(), cluster.to_owned()), winner)
        }));
        let candidate = HaReplica { tenant: TenantId::anonymous(), cluster: OWN.into(), name: name.into() };
        starts.delays(&candidate, &elected, now_s * 1000)
    }

    #[test]
    fn a_new_election_waits_thirty_seconds_for_the_replica_that_is_elected_already() {
        let mut starts = HeadStarts::default();
        assert!(!delays(&mut starts, "b", &[("c2", "a", 0, 100), ("c#2", "a", 0, 100), ("c", "a", 0, 70)], 100));
        for (name, s, expected) in
            [("b", 100, true), ("a", 101, false), ("b", 129, true), ("b", 130, false), ("b", 900, false)]
        {
            assert_eq!(delays(&mut starts, name, &[("c", "a", 0, s)], s), expected, "{name} at {s}");
        }
    }

    #[test]
    fn a_replica_that_has_moved_to_other_selectors_is_not_replaced() {
        for (event, other, expected) in [
            ("it has moved", ("c", "a", 105, 140), true),
            ("it has moved and failed", ("c", "a", 105, 105), false),
            ("another team uses the same names", ("c", "a", 0, 140), false),
        ] {
            assert_eq!(delays(&mut HeadStarts::default(), "b", &[(OWN, "a", 0, 100), other], 140), expected, "{event}");
        }
    }
}
