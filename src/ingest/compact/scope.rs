//! The scope of a job: the times and series that it may change. Jobs whose scopes do not overlap can run side by side.
//!
//! *Invariants:* a job's scope contains the scope of every block that it adds, removes or retags, and overlaps that of
//! every block that it reads.
//!
//! *Not here:* leasing scopes (`scheduler`), dividing series (`parts`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::parts::{ALL_KEYS, Keys, keys_of, may_hold};
use super::plan::{is_ingested, period_length, period_start};
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::layout;
use metrolith_model::time::DAY_MS;
use metrolith_model::{TenantId, TimeRange};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    pub times: TimeRange,
    pub keys: Keys,
}

impl Scope {
    /// All series in the periods of `blocks` and between them; `None` without blocks.
    pub(super) fn around<'a>(blocks: impl IntoIterator<Item = &'a Arc<Block>>) -> Option<Self> {
        Some(Self { times: blocks.into_iter().map(|block| times_of(block)).reduce(hull)?, keys: ALL_KEYS })
    }

    /// A part of a period, widened to the periods of `blocks`.
    pub(super) fn of_part(period: TimeRange, keys: Keys, blocks: &[Arc<Block>]) -> Self {
        debug_assert!(blocks.iter().all(|b| keys.contains(keys_of(b).end())), "BUG: block outside its part");
        Self { times: blocks.iter().map(|block| times_of(block)).fold(period, hull), keys }
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.times.overlaps(&other.times)
            && self.keys.start() <= other.keys.end()
            && other.keys.start() <= self.keys.end()
    }

    pub(super) fn touches(&self, block: &Block) -> bool {
        self.times.overlaps(&times_of(block)) && may_hold(block, &self.keys)
    }

    /// The blocks that the scope touches.
    pub(super) fn blocks(&self, table: &TableSnapshot) -> Vec<Arc<Block>> {
        table.blocks().iter().filter(|block| self.touches(block)).cloned().collect()
    }

    /// Whether a job that was planned on one version of a table may commit to a later one. Newly ingested blocks do not
    /// matter, and neither do new deletes: a delete cannot finish without retagging or replacing the job's inputs.
    pub(super) fn is_unchanged(&self, planned: &TableSnapshot, current: &TableSnapshot) -> bool {
        let touched = current.blocks().iter().filter(|block| self.touches(block));
        let mut unmatched: BTreeMap<_, _> = touched.map(|block| ((&block.resolution, &block.name), block)).collect();
        let mut before = planned.blocks().iter().filter(|block| self.touches(block));
        before.all(|old| unmatched.remove(&(&old.resolution, &old.name)).is_some_and(|new| new.tags == old.tags))
            && unmatched.into_values().all(is_ingested)
    }
}

/// The whole period of a block: a rollup also stands for the hours in which it has no samples.
pub fn times_of(block: &Block) -> TimeRange {
    let length = period_length(block).max(if block.is_rollup() { DAY_MS } else { 0 });
    let start = period_start(block.tags.window_start, length);
    hull(TimeRange::new(start, start.saturating_add(length - 1)), block.tags.range)
}

pub(super) fn hull(a: TimeRange, b: TimeRange) -> TimeRange {
    TimeRange::new(a.start.min(b.start), a.end.max(b.end))
}

/// What the name of a job's lease tells the other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobLease {
    pub scope: Scope,
    /// The job names its blocks with this sequence number, or a later one.
    pub sequence: u64,
}

impl JobLease {
    /// The start of the names of a tenant's job leases. The name of a tenant has no slash.
    pub(super) fn prefix(tenant: &TenantId) -> String {
        format!("{}/", layout::compaction_app_id(tenant))
    }

    pub(super) fn name(&self, tenant: &TenantId) -> String {
        let (prefix, Scope { times, keys }) = (Self::prefix(tenant), &self.scope);
        format!("{prefix}{}/{}/{:x}/{:x}/{}", times.start, times.end, keys.start(), keys.end(), self.sequence)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let [_, start, end, first, last, sequence, ..] = name.split('/').collect::<Vec<_>>()[..] else { return None };
        let times = TimeRange::new(start.parse().ok()?, end.parse().ok()?);
        let keys = u64::from_str_radix(first, 16).ok()?..=u64::from_str_radix(last, 16).ok()?;
        Some(Self { scope: Scope { times, keys }, sequence: sequence.parse().ok()? })
    }
}
