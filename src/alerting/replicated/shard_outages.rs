//! The shards that lack a majority while the alerting group has one, as after the loss of two nodes of five.
//!
//! *Invariants:* no clock is read. An outage stops only the rules of tenants that use the shard.
//!
//! *Not here:* which shards lack a majority, and which node covers for them (`liveness`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrolith_raft::GroupId;

#[derive(Default)]
pub(super) struct ShardOutages {
    /// The monotonic time since which each shard has lacked a majority.
    suspected: BTreeMap<GroupId, Duration>,
    /// When the last outage of each shard ended, in cluster time; `None` while it lasts.
    ends_ms: BTreeMap<GroupId, Option<i64>>,
}

impl ShardOutages {
    /// A shard is out once it has been `lacking` for `patience`, because nodes answer one by one after a start.
    pub(super) fn observe(&mut self, lacking: &BTreeSet<GroupId>, now: Duration, now_ms: i64, patience: Duration) {
        self.suspected.retain(|shard, _| lacking.contains(shard));
        for (_, end_ms) in self.ends_ms.iter_mut().filter(|(shard, _)| !lacking.contains(shard)) {
            end_ms.get_or_insert(now_ms);
        }
        for shard in lacking {
            if now >= *self.suspected.entry(*shard).or_insert(now) + patience {
                self.ends_ms.insert(*shard, None);
            }
        }
    }

    /// For a node that is cut off itself, and so cannot tell.
    pub(super) fn drop_suspicions(&mut self) {
        self.suspected.clear();
    }

    /// Since when the shards that are `wanted` have had a majority; `None` if one lacks it.
    pub(super) fn available_since_ms(&self, wanted: impl Fn(GroupId) -> bool) -> Option<i64> {
        let mut ends_ms = self.ends_ms.iter().filter(|(shard, _)| wanted(**shard)).map(|(_, end_ms)| *end_ms);
        ends_ms.try_fold(i64::MIN, |latest_ms, end_ms| Some(latest_ms.max(end_ms?)))
    }

    pub(super) fn is_out(&self, shard: GroupId) -> bool {
        self.ends_ms.get(&shard) == Some(&None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::shard_group;
    use metrolith_model::{Epoch, ShardId};

    #[test]
    fn only_a_lasting_lack_is_an_outage_and_only_of_its_shard() {
        let [broken, other] = [0, 1].map(|n| shard_group(Epoch(1), ShardId(n)));
        let mut outages = ShardOutages::default();
        let mut observe = |lacking: &[GroupId], second: u64| {
            let lacking = BTreeSet::from_iter(lacking.iter().copied());
            outages.observe(&lacking, Duration::from_secs(second), second as i64, Duration::from_secs(2));
            [broken, other].map(|wanted| outages.available_since_ms(|shard| shard == wanted))
        };
        let always = Some(i64::MIN);
        assert_eq!([observe(&[other], 1), observe(&[broken], 2), observe(&[broken, other], 3)], [[always; 2]; 3]);
        assert_eq!(observe(&[broken, other], 4), [None, always]);
        assert_eq!([observe(&[], 9), observe(&[], 10)], [[Some(9), always]; 2]);
    }
}
