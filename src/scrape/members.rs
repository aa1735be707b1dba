//! Which live nodes have which jobs, and which of them owns a target.
//!
//! *Invariants:* with a majority, ownership depends only on the replicated state. A node that drains or stops gets
//! work only if no other node can do it.
//!
//! *Not here:* pulses and evictions (`alerting::replicated::liveness`), announcing jobs (`driver`), zones
//! (`homes`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::homes::Homes;
use crate::job::Job;
use crate::target::Target;
use metrolith_alerting::messages::ScrapeJobs;
use metrolith_alerting::replicated::owners::Owners;
use metrolith_alerting::replicated::state::State;
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PoolKey {
    pub tenant: TenantId,
    pub name: String,
    /// The job follows from replicated state, so every node has it without an announcement.
    pub is_internal: bool,
}

impl PoolKey {
    /// The key of a configured job.
    pub(crate) fn of(job: &Job) -> Self {
        Self { tenant: job.tenant.clone(), name: job.name.clone(), is_internal: false }
    }

    pub(crate) fn announced_name(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    pub(crate) fn from_announced_name(name: &str) -> Option<Self> {
        let (tenant, name) = name.split_once('/')?;
        Some(Self { tenant: TenantId::new(tenant).ok()?, name: name.to_owned(), is_internal: false })
    }
}

#[derive(Default, PartialEq)]
pub(crate) struct Members(BTreeMap<NodeId, Arc<ScrapeJobs>>);

impl Members {
    pub(crate) fn of(state: &State) -> Self {
        let jobs_of = |node: NodeId| (node, state.scrape_jobs.get(&node).cloned().unwrap_or_default());
        Self(Owners::of(state).nodes().map(jobs_of).collect_tree())
    }

    /// The view of a node without a majority.
    pub(crate) fn only(me: NodeId, jobs: ScrapeJobs) -> Self {
        Self([(me, Arc::new(jobs))].into())
    }

    /// Zones count only while all scrapers announce one and have the same settings for the job. Otherwise two nodes
    /// could give a target different zones, and each would leave it to the other.
    pub(crate) fn homes(&self, key: &PoolKey) -> Homes {
        let (scrapers, name) = (self.scrapers(key), key.announced_name());
        let digest_of = |node: &NodeId| self.0.get(node)?.digests.get(&name);
        let is_agreed = scrapers.windows(2).all(|pair| digest_of(&pair[0]) == digest_of(&pair[1]));
        let zone_of = |node: &NodeId| Some((*node, self.0.get(node)?.zone.as_ref()?));
        match scrapers.iter().map(zone_of).collect::<Option<Vec<_>>>() {
            Some(zones) if is_agreed => Homes::by_zone(&zones),
            _ => Homes::spread(scrapers),
        }
    }

    /// The node that scrapes a target: its home, or the stand-in that its home has found.
    pub(crate) fn owner_of(&self, target: &Target, homes: &Homes, me: NodeId) -> Option<NodeId> {
        if target.is_local {
            return Some(me);
        }
        let home = homes.of(target)?;
        let stand_in = self.0.get(&home).and_then(|jobs| jobs.stand_ins.get(&target.hash)).map(|node| NodeId(*node));
        stand_in.filter(|node| homes.nodes().contains(node)).or(Some(home))
    }

    pub(crate) fn has_stand_in(&self, home: NodeId, targets: &BTreeMap<u64, Arc<Target>>) -> bool {
        self.0.get(&home).is_some_and(|jobs| jobs.stand_ins.keys().any(|hash| targets.contains_key(hash)))
    }

    pub(crate) fn source_rank(&self, node: NodeId, source: u64) -> i64 {
        self.0.get(&node).and_then(|jobs| jobs.source_ranks.get(&source)).copied().unwrap_or(0)
    }

    pub(crate) fn has_jobs(&self) -> bool {
        self.0.values().any(|jobs| !jobs.digests.is_empty())
    }

    pub(crate) fn is_staying(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|jobs| !jobs.is_leaving)
    }

    pub(crate) fn pools(&self) -> BTreeSet<PoolKey> {
        let names = self.0.values().flat_map(|jobs| jobs.digests.keys());
        names.filter_map(|name| PoolKey::from_announced_name(name)).collect_tree()
    }

    /// The nodes that divide the targets of a pool.
    pub(crate) fn scrapers(&self, key: &PoolKey) -> Vec<NodeId> {
        let name = key.announced_name();
        self.eligible(&|jobs| key.is_internal || jobs.digests.contains_key(&name))
    }

    /// The nodes on which a job has the same settings.
    pub(crate) fn agreeing(&self, announced_name: &str, digest: u64) -> Vec<NodeId> {
        self.eligible(&|jobs| jobs.digests.get(announced_name) == Some(&digest))
    }

    fn eligible(&self, is_able: &dyn Fn(&ScrapeJobs) -> bool) -> Vec<NodeId> {
        let able = self.0.iter().filter(|(_, jobs)| is_able(jobs)).map(|(node, _)| *node);
        let (staying, leaving): (Vec<_>, Vec<_>) = able.partition(|node| self.is_staying(*node));
        if staying.is_empty() { leaving } else { staying }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_alerting::messages::ScrapeZone;
    use metrolith_model::Labels;
    use metrolith_net::discovery::{ADDRESS_LABEL, ZONE_LABEL};

    #[test]
    fn zones_wait_until_all_scrapers_announce_one_and_agree_on_the_job() {
        let job = Job::from_yaml("job_name: a").unwrap();
        let key = PoolKey::of(&job);
        let node = |digest, zone: Option<&str>| {
            let zone = zone.map(|name| ScrapeZone { name: name.to_owned(), ..ScrapeZone::default() });
            Arc::new(ScrapeJobs { digests: [(key.announced_name(), digest)].into(), zone, ..ScrapeJobs::default() })
        };
        let homes_beside = |other: Arc<ScrapeJobs>| {
            let homes = Members([(NodeId(1), node(1, Some("a"))), (NodeId(2), other)].into()).homes(&key);
            let addresses = (0..20).map(|port| format!("h:{port}"));
            let found = addresses.map(|address| Labels::from_pairs([(ADDRESS_LABEL, &*address), (ZONE_LABEL, "a")]));
            let targets = found.map(|labels| Target::new(&job, labels.to_builder()).unwrap().unwrap());
            BTreeSet::from_iter(targets.map(|target| homes.of(&target).unwrap().0))
        };
        assert_eq!(homes_beside(node(1, Some("b"))), [1].into());
        assert_eq!(homes_beside(node(1, None)), [1, 2].into());
        assert_eq!(homes_beside(node(2, Some("b"))), [1, 2].into());
    }

    #[test]
    fn a_leaving_node_keeps_only_the_jobs_that_no_other_has() {
        let node = |id, jobs: &[(&str, u64)], is_leaving| {
            let digests = jobs.iter().map(|&(name, digest)| (name.to_owned(), digest)).collect();
            (NodeId(id), Arc::new(ScrapeJobs { digests, is_leaving, ..ScrapeJobs::default() }))
        };
        let nodes =
            [node(1, &[("t/a", 1), ("t/b/c", 1)], true), node(2, &[("t/a", 1)], false), node(3, &[("t/a", 2)], false)];
        let members = Members(nodes.into());
        let scrapers: Vec<_> = members.pools().iter().map(|key| members.scrapers(key)).collect();
        assert_eq!(scrapers, [vec![NodeId(2), NodeId(3)], vec![NodeId(1)]]);
        assert_eq!(members.agreeing("t/a", 1), [NodeId(2)]);
    }
}
