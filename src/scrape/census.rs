//! Counts a node's targets for the announcement of its zone.
//!
//! *Invariants:* the announced counts follow only large changes, because each announcement is a Raft entry and makes
//! every node assign its targets again.
//!
//! *Not here:* what follows from the counts (`homes`), proposing the announcement (`driver`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::target_set::TargetSet;
use metrolith_alerting::messages::ScrapeZone;
use metrolith_catalog::meta::protocol::SCRAPES_BY_ZONE;
use metrolith_env::memory::Need;
use metrolith_model::cold::CollectTree;

/// The counts are announced again once they are off by this part of all targets.
const TOLERANCE_DIVISOR: u64 = 16;
/// Shedding targets ends a shortage of memory, and taking them back would bring it back. So it counts for this long.
const SHORTAGE_HOLD: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(crate) struct Census {
    zone: ScrapeZone,
    /// In monotonic time.
    lacks_memory_until: Duration,
}

impl Census {
    /// `sets` has the targets of each pool.
    pub(crate) fn update(&mut self, context: &Context, sets: impl Iterator<Item = Arc<TargetSet>>) {
        let meta = context.client.meta.views.current();
        self.zone.name.clone_from(meta.nodes.get(&context.me).map_or(&context.config.zone, |node| &node.zone));
        // Anybody may label a target, so only the zones of nodes are counted by name.
        let zones = meta.nodes.values().map(|node| node.zone.as_str()).chain([""]);
        let mut counts: BTreeMap<&str, u64> = zones.map(|zone| (zone, 0)).collect_tree();
        for set in sets.filter(|set| set.job.node.is_none()) {
            let mut others = set.active.len() as u64;
            for (zone, count) in &mut counts {
                let in_zone = set.by_zone.get(*zone).copied().unwrap_or(0);
                *count += in_zone;
                others -= in_zone;
            }
            *counts.entry("").or_default() += others;
        }
        self.record_counts(&counts);
        let now = context.clock.monotonic();
        // New series are refused first, so the node sheds targets before it would have to leave any out.
        if context.memory().admit(0, Need::Growth).is_err() {
            self.lacks_memory_until = now + SHORTAGE_HOLD;
        }
        self.zone.lacks_memory = now < self.lacks_memory_until;
    }

    fn record_counts(&mut self, counts: &BTreeMap<&str, u64>) {
        let announced = &self.zone.targets;
        let error_of = |(zone, count): (&&str, &u64)| count.abs_diff(announced.get(*zone).copied().unwrap_or(0));
        if counts.iter().map(error_of).sum::<u64>() > announced.values().sum::<u64>() / TOLERANCE_DIVISOR {
            self.zone.targets = counts.iter().map(|(zone, count)| ((*zone).to_owned(), *count)).collect_tree();
        }
    }

    /// `None` while a node of an earlier release would drop it from its replica.
    pub(crate) fn announcement(&self, protocol_level: u32) -> Option<ScrapeZone> {
        (protocol_level >= SCRAPES_BY_ZONE).then(|| self.zone.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn churn_changes_no_announcement_but_a_drift_does() {
        let mut census = Census::default();
        for (found, announced) in [
            ([1000, 600], [1000, 600]),
            ([1060, 640], [1000, 600]),
            ([950, 650], [1000, 600]),
            ([949, 650], [949, 650]),
            ([0, 0], [0, 0]),
        ] {
            census.record_counts(&["a", "b"].into_iter().zip(found).collect());
            assert!(census.announcement(SCRAPES_BY_ZONE).unwrap().targets.into_values().eq(announced), "{found:?}");
        }
        assert_eq!(census.announcement(SCRAPES_BY_ZONE - 1), None);
    }
}
