//! Chooses the home of each target: a node in the target's zone while that zone has room, else any node.
//!
//! *Terms:* a *spread* target is hashed over all nodes. A zone has *room* while its nodes stay within [`MAX_LOAD`] of
//! an even share of all targets, the spread ones included.
//!
//! *Invariants:* a home depends only on the replicated state and on the target's URL and zone. The counts of targets
//! come from announcements and never from this node's lists, which differ between nodes after every change.
//!
//! *Not here:* the zone of a target (`target`), stand-ins (`members`), announcing (`census`).

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::target::Target;
use metrolith_alerting::messages::ScrapeZone;
use metrolith_alerting::replicated::owners::choose;
use metrolith_model::NodeId;

/// In percent. Each of three nodes must carry this much anyway once another has failed.
const MAX_LOAD: u64 = 150;
const EVEN_LOAD: u64 = 100;

/// The homes of the targets of one pool.
pub(crate) struct Homes {
    nodes: Vec<NodeId>,
    /// Empty if all targets are spread.
    zones: BTreeMap<String, Zone>,
    /// The most targets that a node takes from its zone. The others are spread.
    local_limit: u64,
}

#[derive(Default)]
struct Zone {
    nodes: Vec<NodeId>,
    /// Of all jobs.
    targets: u64,
    lacks_memory: bool,
}

impl Zone {
    fn local_targets(&self, local_limit: u64) -> u64 {
        self.targets.min(local_limit * self.nodes.len() as u64)
    }
}

impl Homes {
    pub(crate) fn spread(nodes: Vec<NodeId>) -> Self {
        Self { nodes, zones: BTreeMap::new(), local_limit: 0 }
    }

    pub(crate) fn by_zone(announced: &[(NodeId, &ScrapeZone)]) -> Self {
        let mut homes = Self::spread(announced.iter().map(|(node, _)| *node).collect());
        for (node, announcement) in announced {
            let zone = homes.zones.entry(announcement.name.clone()).or_default();
            zone.nodes.push(*node);
            zone.lacks_memory |= announcement.lacks_memory;
        }
        // The highest count holds, because a node that has just started lacks its lists.
        let mut total = 0;
        for (_, ScrapeZone { targets: counts, .. }) in announced {
            total = total.max(counts.values().sum());
            for (name, zone) in homes.zones.iter_mut().filter(|(name, _)| !name.is_empty()) {
                zone.targets = zone.targets.max(counts.get(name).copied().unwrap_or(0));
            }
        }
        homes.local_limit = homes.highest_local_limit(total);
        homes
    }

    pub(crate) fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Hashes the URL, not the identity: while a change of labels or interval reaches one node after the other, both
    /// forms of a target then have one owner, which scrapes exactly one of them.
    pub(crate) fn of(&self, target: &Target) -> Option<NodeId> {
        let hash = xxh3_64(target.url.as_bytes());
        let zone = target.zone.as_deref().and_then(|name| self.zones.get(name));
        let nodes = zone.filter(|zone| self.has_room(zone, hash)).map_or(&self.nodes, |zone| &zone.nodes);
        choose(hash, nodes.iter().copied())
    }

    /// The home of a target, and then the other nodes in the order in which they stand in for it.
    pub(crate) fn candidates(&self, target: &Target) -> impl Iterator<Item = NodeId> + use<> {
        let home = self.of(target);
        let others = in_order(xxh3_64(target.url.as_bytes()), self.nodes.clone());
        home.into_iter().chain(others.filter(move |node| Some(*node) != home))
    }

    /// A full zone keeps the targets with the lowest hashes, so a change of the counts moves only those at the border.
    fn has_room(&self, zone: &Zone, hash: u64) -> bool {
        let local = zone.local_targets(self.local_limit);
        local == zone.targets || u128::from(hash) * u128::from(zone.targets) < u128::from(local) << 64
    }

    fn highest_local_limit(&self, targets: u64) -> u64 {
        let nodes = self.nodes.len() as u64;
        let in_zones = self.zones.values().map(|zone| zone.targets).sum::<u64>();
        let targets = targets.max(in_zones);
        let is_above_average = |zone: &Zone| zone.targets * nodes > in_zones * zone.nodes.len() as u64;
        // A node that is short of memory gets no more than it would without zones.
        let is_tight = self.zones.values().any(|zone| zone.lacks_memory && is_above_average(zone));
        let max_load = if is_tight { EVEN_LOAD } else { MAX_LOAD };
        let max_per_node = (targets * max_load).div_ceil(EVEN_LOAD * nodes.max(1));
        let fits = |limit: u64| {
            let spread = targets - self.zones.values().map(|zone| zone.local_targets(limit)).sum::<u64>();
            limit * nodes + spread <= max_per_node * nodes
        };
        // The load of the fullest node grows with the limit, and a limit of 0 always fits.
        let (mut fitting, mut too_high) = (0, targets + 1);
        while too_high - fitting > 1 {
            let limit = fitting.midpoint(too_high);
            if fits(limit) { fitting = limit } else { too_high = limit }
        }
        fitting
    }
}

/// The node that rendezvous hashing chooses, and then those that it would choose without the earlier ones.
pub(crate) fn in_order(hash: u64, mut nodes: Vec<NodeId>) -> impl Iterator<Item = NodeId> {
    std::iter::from_fn(move || {
        let next = choose(hash, nodes.iter().copied())?;
        nodes.retain(|node| *node != next);
        Some(next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Job;
    use metrolith_model::Labels;
    use metrolith_net::discovery::{ADDRESS_LABEL, ZONE_LABEL};

    /// So many targets in each zone. The empty name is no zone.
    fn targets(counts: &[(&str, u64)]) -> Vec<Target> {
        let job = Job::from_yaml("job_name: a").unwrap();
        let target = |zone: &str, number: u64| {
            let address = format!("{zone}{number}:1");
            let labels = Labels::from_pairs([(ADDRESS_LABEL, address.as_str()), (ZONE_LABEL, zone)]);
            Target::new(&job, labels.to_builder()).unwrap().unwrap()
        };
        counts.iter().flat_map(|&(zone, count)| (0..count).map(move |number| target(zone, number))).collect()
    }

    /// Each letter of `nodes` is a node in that zone. One in upper case is short of memory.
    fn homes(nodes: &str, counts: &[(&str, u64)]) -> Homes {
        let zones = Vec::from_iter(nodes.chars().map(|letter| ScrapeZone {
            name: letter.to_lowercase().to_string(),
            targets: counts.iter().map(|&(zone, count)| (zone.to_owned(), count)).collect(),
            lacks_memory: letter.is_uppercase(),
        }));
        Homes::by_zone(&Vec::from_iter((0..).map(NodeId).zip(&zones)))
    }

    /// In percent: the targets that are scraped from their zone, and the load of the fullest node.
    fn outcome(nodes: &str, counts: &[(&str, u64)]) -> (usize, usize) {
        let (homes, targets) = (homes(nodes, counts), targets(counts));
        let (mut local, mut loads) = (0, vec![0; nodes.len()]);
        for target in &targets {
            let home = homes.of(target).unwrap().0 as usize;
            loads[home] += 1;
            local += usize::from(target.zone.as_deref() == Some(&nodes[home..=home].to_lowercase()));
        }
        (100 * local / targets.len(), 100 * nodes.len() * loads.iter().max().unwrap() / targets.len())
    }

    #[test]
    fn all_targets_stay_in_zones_that_have_room() {
        assert_eq!(outcome("abc", &[("a", 900), ("b", 600), ("c", 500)]), (100, 135));
        assert_eq!(outcome("aabc", &[("a", 700), ("b", 700), ("c", 700)]).0, 100);
        assert_eq!(outcome("abc", &[("a", 1), ("b", 1), ("c", 1)]), (100, 100));
        assert_eq!(outcome("abc", &[("b", 1)]).0, 100);
    }

    #[test]
    fn a_crowded_zone_fills_its_nodes_and_spreads_the_rest() {
        for (nodes, counts) in [
            ("abc", &[("a", 4000)][..]),
            ("abbbcc", &[("a", 3000), ("b", 500), ("c", 500)]),
            ("abc", &[("a", 2000), ("", 1000), ("nodeless", 1000)]),
            ("abcccc", &[("a", 2000), ("b", 2000)]),
        ] {
            let (_, load) = outcome(nodes, counts);
            assert!((140..=160).contains(&load), "{nodes} {counts:?}: {load}");
        }
    }

    #[test]
    fn only_a_shortage_of_memory_in_a_crowded_zone_moves_targets() {
        let counts = [("a", 1800), ("b", 1100), ("c", 1100)];
        assert!(outcome("Abc", &counts).1 <= 104);
        assert_eq!(outcome("aBC", &counts), (100, 135));
        assert_eq!(outcome("ABC", &[("a", 100), ("b", 100), ("c", 100)]), (100, 100));
    }

    #[test]
    fn a_target_without_a_node_in_its_zone_has_the_home_of_earlier_releases() {
        let counts = [("", 50), ("nodeless", 50)];
        let homes = homes("abc", &counts);
        for target in targets(&counts) {
            let order = in_order(xxh3_64(target.url.as_bytes()), homes.nodes.clone());
            assert!(homes.candidates(&target).eq(order));
        }
    }

    #[test]
    fn a_node_that_lacks_its_lists_does_not_take_a_whole_crowded_zone() {
        let zone = |name: &str, count| ScrapeZone {
            name: name.to_owned(),
            targets: [("a".to_owned(), count)].into(),
            lacks_memory: false,
        };
        let (started, b, c) = (zone("a", 0), zone("b", 100), zone("c", 100));
        let after_start = Homes::by_zone(&[(NodeId(0), &started), (NodeId(1), &b), (NodeId(2), &c)]);
        let before = homes("abc", &[("a", 100)]);
        assert!(targets(&[("a", 100)]).iter().all(|target| after_start.of(target) == before.of(target)));
    }

    #[test]
    fn a_small_change_of_the_counts_moves_few_targets() {
        let counts = [("a", 3000), ("b", 500), ("c", 500)];
        let (before, after) = (homes("abc", &counts), homes("abc", &[("a", 3250), ("b", 500), ("c", 500)]));
        let moved = targets(&counts).iter().filter(|target| before.of(target) != after.of(target)).count();
        assert!((1..100).contains(&moved), "{moved}");
    }
}
