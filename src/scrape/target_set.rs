//! The targets of a job: its lists after relabelling.
//!
//! *Invariants:* a group is relabelled again only if it or the job has changed. Equal identities yield one target.
//!
//! *Not here:* relabelling one target (`target`), scraping (`pool`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::job::Job;
use super::list::List;
use super::target::Target;
use crate::discovery::TargetGroup;

/// A discovered target is active, dropped or invalid.
pub(super) type Outcome = Result<Option<Arc<Target>>, String>;

pub(super) struct TargetSet {
    pub job: Arc<Job>,
    /// Each group with the outcomes of its targets, by its hash.
    pub groups: BTreeMap<u64, (TargetGroup, Arc<[Outcome]>)>,
    /// By their hashes.
    pub active: BTreeMap<u64, Arc<Target>>,
}

impl TargetSet {
    pub(super) fn empty(job: Arc<Job>) -> Self {
        Self { job, groups: BTreeMap::new(), active: BTreeMap::new() }
    }

    pub(super) fn updated(&self, job: Arc<Job>, lists: &[Arc<List>]) -> Self {
        let mut set = Self::empty(job);
        for (hash, group) in lists.iter().flat_map(|list| list.groups.values()) {
            if set.job.config.required_labels.iter().any(|(name, value)| group.common_labels.get(name) != value) {
                continue;
            }
            let outcomes: Arc<[Outcome]> = match self.groups.get(hash) {
                Some((_, outcomes)) if Arc::ptr_eq(&self.job, &set.job) => Arc::clone(outcomes),
                _ => {
                    group.targets().map(|labels| Target::new(&set.job, labels).map(|kept| kept.map(Arc::new))).collect()
                }
            };
            set.active.extend(outcomes.iter().flatten().flatten().map(|target| (target.hash, Arc::clone(target))));
            set.groups.insert(*hash, (group.clone(), outcomes));
        }
        set
    }

    pub(super) fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.groups.values().flat_map(|(_, outcomes)| outcomes.iter())
    }

    pub(super) fn check_limit(&self) -> Result<(), String> {
        let (count, limit) = (self.active.len(), self.job.config.target_limit);
        match limit > 0 && count > limit {
            true => Err(format!("target_limit exceeded (number of targets: {count}, limit: {limit})")),
            false => Ok(()),
        }
    }
}
