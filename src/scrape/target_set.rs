//! The targets of a job: its lists after relabelling.
//!
//! *Invariants:* a group is relabelled again only if it or the job has changed. Equal identities yield one target.
//!
//! *Not here:* relabelling one target (`target`), scraping (`pool`).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::job::Job;
use crate::list::List;
use crate::target::Target;
use metrolith_env::memory::{Memory, Need, Shortage};
use metrolith_net::discovery::TargetGroup;

/// What a kept target takes beside its texts, here and in a listing of targets.
const ENTRY_BYTES: usize = 2 << 10;

/// A discovered target is active, dropped or invalid.
pub(crate) type Outcome = Result<Option<Arc<Target>>, String>;

pub(crate) struct TargetSet {
    pub job: Arc<Job>,
    /// Each group with the outcomes of its targets, by its hash.
    pub groups: BTreeMap<u64, (TargetGroup, Arc<[Outcome]>)>,
    /// By their hashes.
    pub active: BTreeMap<u64, Arc<Target>>,
    /// The number of active targets in each zone.
    pub by_zone: BTreeMap<Arc<str>, u64>,
}

impl TargetSet {
    pub(crate) fn empty(job: Arc<Job>) -> Self {
        Self { job, groups: BTreeMap::new(), active: BTreeMap::new(), by_zone: BTreeMap::new() }
    }

    /// Fails as a whole, because the targets that it left out would count as removed.
    pub(crate) fn updated(&self, job: Arc<Job>, lists: &[Arc<List>], memory: &Memory) -> Result<Self, Shortage> {
        let (mut set, mut new_bytes) = (Self::empty(job), 0);
        for (hash, group) in lists.iter().flat_map(|list| list.groups.values()) {
            if set.job.config.required_labels.iter().any(|(name, value)| group.common_labels.get(name) != value) {
                continue;
            }
            let outcomes: Arc<[Outcome]> = match self.groups.get(hash) {
                Some((_, outcomes)) if Arc::ptr_eq(&self.job, &set.job) => Arc::clone(outcomes),
                _ => {
                    let mut outcomes = Vec::new();
                    for labels in group.targets() {
                        let outcome = Target::new(&set.job, labels).map(|kept| kept.map(Arc::new));
                        if let Ok(Some(target)) = &outcome
                            && !self.active.contains_key(&target.hash)
                        {
                            new_bytes += ENTRY_BYTES + target.labels.canonical().len() + target.url.len();
                            memory.admit(new_bytes, memory.need_of(new_bytes))?;
                        }
                        outcomes.push(outcome);
                    }
                    memory.admit(size_of::<TargetGroup>() + size_of_val(&outcomes[..]), Need::Routine)?;
                    outcomes.into()
                }
            };
            for target in outcomes.iter().flatten().flatten() {
                let active = set.active.entry(target.hash).or_insert_with(|| Arc::clone(target));
                // Several groups may list it, and their order changes with their content.
                if target.zone > active.zone {
                    *active = Arc::clone(target);
                }
            }
            set.groups.insert(*hash, (group.clone(), outcomes));
        }
        for zone in set.active.values().filter_map(|target| target.zone.as_ref()) {
            *set.by_zone.entry(Arc::clone(zone)).or_default() += 1;
        }
        Ok(set)
    }

    pub(crate) fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.groups.values().flat_map(|(_, outcomes)| outcomes.iter())
    }

    pub(crate) fn check_limit(&self) -> Result<(), String> {
        let (count, limit) = (self.active.len(), self.job.config.target_limit);
        match limit > 0 && count > limit {
            true => Err(format!("target_limit exceeded (number of targets: {count}, limit: {limit})")),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::memory::testing::with_room;
    use metrolith_model::Labels;
    use metrolith_net::discovery::ADDRESS_LABEL;

    #[test]
    fn a_flood_of_targets_is_refused_but_a_rollout_is_not() {
        let job = Arc::new(Job::from_yaml("job_name: a").unwrap());
        let lists = |first: u64| {
            let targets =
                (first..first + 20).map(|n| Labels::from_pairs([(ADDRESS_LABEL, format!("h:{n}"))])).collect();
            let group = TargetGroup { targets, ..TargetGroup::default() };
            [Arc::new(List { groups: [("g".into(), (first, group))].into(), ..List::default() })]
        };
        let (empty, tight) = (TargetSet::empty(Arc::clone(&job)), with_room(5 * ENTRY_BYTES, Need::Routine));
        assert!(empty.updated(Arc::clone(&job), &lists(1), &tight).is_err());
        let running = empty.updated(Arc::clone(&job), &lists(1), &Memory::default()).unwrap();
        assert_eq!(running.updated(job, &lists(3), &tight).unwrap().active.len(), 20);
    }
}
