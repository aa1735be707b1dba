//! Streaming aggregations, which consume one series at a time: `sum avg min max count group stddev stdvar quantile`.
//!
//! *Invariants:*
//! - Values and annotations are the same for any order of the input, and for any division of it among aggregations that
//!   are then merged, directly or through records.
//! - A group stores a few numbers per step (all values, for `quantile`), and at most the labels of one series.
//!
//! *Not here:* the accumulators (`aggregation::floats`, `aggregation::histograms`), aggregations
//! that select series (`aggregation::select_k`).

mod records;
#[cfg(test)]
mod tests;

use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::floats::Floats;
use super::histograms::HistogramSum;
use crate::annotations::Annotations;
use crate::exec::column::{Column, ScalarColumn, Series};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::KeyLabels;
use crate::functions::window::{ABSENT, is_absent};
use crate::operator::AggregateOp;
use crate::position::Span;
use metrolith_model::Labels;

/// The memory of a group without its allocations. The index is half full after growing.
pub(crate) const GROUP_BYTES: usize = size_of::<AggregationGroup>() + 2 * size_of::<usize>();

/// The group labels of an aggregation.
pub fn key_labels(grouping: &[Arc<str>], without: bool) -> KeyLabels {
    if without { KeyLabels::all_but(grouping) } else { KeyLabels::only(grouping) }
}

/// The state of a running aggregation.
pub struct Aggregation {
    pub(crate) op: AggregateOp,
    keys: KeyLabels,
    steps: usize,
    span: Span,
    /// Positions in `groups`, by the hash of their labels.
    index: HashTable<usize>,
    hasher: RandomState,
    pub(crate) groups: Vec<AggregationGroup>,
    buf: String,
    /// Whether the ranks of the input series tell their label order.
    is_ranked: bool,
}

/// The place of a series in the order of the input.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    pub labels: Labels,
    pub branch: u32,
}

pub(crate) struct AggregationGroup {
    pub(crate) labels: Labels,
    /// A series of the group is marked for delayed name removal.
    pub(crate) dropped: bool,
    has_ignored_histograms: bool,
    /// The least origin and the lowest rank among the group's series, which order the groups.
    pub(crate) origin: Option<Origin>,
    pub(crate) rank: u32,
    pub(crate) floats: Floats,
    /// One per step; empty until the first histogram arrives.
    histograms: Vec<HistogramSum>,
}

impl Aggregation {
    /// Creates an empty aggregation; `span` locates its input in the query.
    pub fn new(op: AggregateOp, keys: KeyLabels, steps: usize, span: Span) -> Self {
        Self {
            op,
            keys,
            steps,
            span,
            index: HashTable::new(),
            hasher: RandomState::default(),
            groups: Vec::new(),
            buf: String::new(),
            is_ranked: true,
        }
    }

    /// Forgets all series, and [`Aggregation::ignore_ranks`].
    pub(crate) fn clear(&mut self) {
        (self.index, self.groups, self.is_ranked) = (HashTable::new(), Vec::new(), true);
    }

    /// Ignores the ranks of the input, which is unsorted or comes in batches.
    pub(crate) fn ignore_ranks(&mut self) {
        self.is_ranked = false;
    }

    /// The memory held. Visits every group.
    pub(crate) fn bytes(&self) -> usize {
        self.groups.iter().map(AggregationGroup::bytes).sum()
    }

    /// Adds one series and charges the retained memory to `budget`. `rank` is its position in label order. If
    /// `nameless`, its metric name is treated as absent. Returns the position of its group.
    pub(crate) fn add_ranked(
        &mut self,
        series: &Series,
        rank: u32,
        nameless: bool,
        budget: &mut Budget,
    ) -> Result<usize, Error> {
        let n = self.add_samples(series, nameless, budget)?;
        self.groups[n].rank = self.groups[n].rank.min(rank);
        if !self.is_ranked {
            // Ranks cannot be compared with those of other batches, so labels stand in for them.
            self.add_origin(n, (&series.labels, 0), budget)?;
        }
        Ok(n)
    }

    /// Like [`Aggregation::add_ranked`]. The groups are ordered by their least origin, and in any way without origins.
    pub(crate) fn add(
        &mut self,
        series: &Series,
        origin: Option<&Origin>,
        nameless: bool,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let n = self.add_samples(series, nameless, budget)?;
        origin.map_or(Ok(()), |origin| self.add_origin(n, (&origin.labels, origin.branch), budget))
    }

    /// Returns the position of the series' group.
    fn add_samples(&mut self, series: &Series, nameless: bool, budget: &mut Budget) -> Result<usize, Error> {
        self.keys.write(&mut self.buf, &series.labels, nameless);
        let n = match self.find(&self.buf) {
            Some(n) => n,
            None => {
                budget.check()?;
                budget.count_absent(&series.column)?;
                let labels = Labels::from_canonical(&self.buf).unwrap_or_default();
                let group = AggregationGroup::new(labels, self.op, self.steps);
                budget.hold(0, group.bytes())?;
                self.insert(group)
            }
        };
        let group = &mut self.groups[n];
        group.dropped |= series.dropped;
        let before = group.floats.bytes();
        group.floats.add(&series.column.values);
        let mut added_bytes = group.floats.bytes() - before;
        if !series.column.histograms.is_empty() {
            let metric = if nameless { "" } else { series.labels.metric() };
            added_bytes += group.add_histograms(self.op, &series.column, metric);
        }
        if added_bytes > 0 {
            budget.hold(0, added_bytes)?;
        }
        Ok(n)
    }

    pub(crate) fn add_origin(
        &mut self,
        n: usize,
        (labels, branch): (&Labels, u32),
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let group = &mut self.groups[n];
        if group.origin.is_none() {
            // The labels outlive their series.
            budget.hold(0, labels.heap_bytes())?;
        } else if self.keys.is_empty() {
            // A single group needs no order.
            return Ok(());
        }
        group.lower_origin(labels, branch);
        Ok(())
    }

    fn find(&self, key: &str) -> Option<usize> {
        self.index.find(self.hasher.hash_one(key), |n| self.groups[*n].labels.canonical() == key).copied()
    }

    fn insert(&mut self, group: AggregationGroup) -> usize {
        let n = self.groups.len();
        self.groups.push(group);
        let hash = |n: &usize| self.hasher.hash_one(self.groups[*n].labels.canonical());
        self.index.insert_unique(hash(&n), n, hash);
        n
    }

    /// Finds or creates a group.
    pub(crate) fn group(&mut self, labels: Labels) -> &mut AggregationGroup {
        let (op, steps, found) = (self.op, self.steps, self.find(labels.canonical()));
        let n = found.unwrap_or_else(|| self.insert(AggregationGroup::new(labels, op, steps)));
        &mut self.groups[n]
    }

    /// Adds what another server has aggregated of some series, whose common labels are `labels`.
    pub(crate) fn add_subtotal(&mut self, labels: &Labels, is_count: bool, values: &[f64]) {
        self.keys.write(&mut self.buf, labels, false);
        let group = self.group(Labels::from_canonical(&self.buf).unwrap_or_default());
        group.lower_origin(labels, 0);
        group.floats.add_subtotal(is_count, values);
    }

    /// Adds the series of an aggregation that was created with the same arguments.
    pub(crate) fn merge(&mut self, other: Self) {
        assert!(self.op == other.op && self.steps == other.steps, "BUG: different aggregations are merged");
        for group in other.groups {
            if let Some(n) = self.find(group.labels.canonical()) {
                self.groups[n].merge(group);
            } else {
                self.insert(group);
            }
        }
    }

    /// Returns one series per group, in the order of each group's first input series.
    pub fn finish(self, notes: &mut Annotations) -> Vec<Series> {
        self.finish_quantiles(&ScalarColumn::Same(f64::NAN), notes)
    }

    /// Like [`Aggregation::finish`], with the parameter of `quantile`. The caller warns if that is invalid.
    pub(crate) fn finish_quantiles(self, q: &ScalarColumn, notes: &mut Annotations) -> Vec<Series> {
        let Self { op, span, groups, .. } = self;
        if groups.iter().any(|group| group.has_ignored_histograms) {
            notes.info(span, format!("ignored histogram in {op} aggregation"));
        }
        let mut out = Vec::with_capacity(groups.len());
        for group in groups {
            let mut column = Column { values: group.floats.finish(op, q), histograms: Vec::new() };
            for (step, sum) in group.histograms.into_iter().enumerate().filter(|(_, sum)| sum.entries() > 0) {
                if !is_absent(std::mem::replace(&mut column.values[step], ABSENT)) {
                    notes.warning(span, "encountered a mix of histograms and floats for aggregation");
                } else if let Some(h) = sum.finish(op == AggregateOp::Avg, span, notes) {
                    column.histograms.push((step as u32, Arc::new(h)));
                }
            }
            if !column.is_empty() {
                out.push(((group.origin, group.rank), Series { labels: group.labels, dropped: group.dropped, column }));
            }
        }
        out.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        out.into_iter().map(|(_, series)| series).collect()
    }
}

impl AggregationGroup {
    fn new(labels: Labels, op: AggregateOp, steps: usize) -> Self {
        Self {
            labels,
            dropped: false,
            has_ignored_histograms: false,
            origin: None,
            rank: u32::MAX,
            floats: Floats::new(op, steps),
            histograms: Vec::new(),
        }
    }

    fn bytes(&self) -> usize {
        let origin = self.origin.as_ref().map_or(0, |origin| origin.labels.heap_bytes());
        let histograms: usize = self.histograms.iter().map(|sum| size_of::<HistogramSum>() + sum.bytes()).sum();
        GROUP_BYTES + self.labels.heap_bytes() + origin + self.floats.bytes() + histograms
    }

    pub(crate) fn lower_origin(&mut self, labels: &Labels, branch: u32) {
        if self.origin.as_ref().is_none_or(|least| (labels, branch) < (&least.labels, least.branch)) {
            self.origin = Some(Origin { labels: labels.clone(), branch });
        }
    }

    /// Adds the histograms of a series; returns the number of additional bytes held.
    fn add_histograms(&mut self, op: AggregateOp, column: &Column, metric: &str) -> usize {
        let mut added_bytes = 0;
        match op {
            AggregateOp::Count | AggregateOp::Group => {
                column.histograms.iter().for_each(|(step, _)| self.floats.count(*step as usize));
            }
            AggregateOp::Sum | AggregateOp::Avg => {
                if self.histograms.is_empty() {
                    added_bytes += column.values.len() * size_of::<HistogramSum>();
                    self.histograms.resize_with(column.values.len(), HistogramSum::default);
                }
                for (step, h) in &column.histograms {
                    let sum = &mut self.histograms[*step as usize];
                    let before = sum.bytes();
                    sum.add(h, metric);
                    added_bytes += sum.bytes().saturating_sub(before);
                }
            }
            _ => self.has_ignored_histograms = true,
        }
        added_bytes
    }

    fn merge(&mut self, other: Self) {
        self.dropped |= other.dropped;
        self.has_ignored_histograms |= other.has_ignored_histograms;
        self.rank = self.rank.min(other.rank);
        if let Some(origin) = &other.origin {
            self.lower_origin(&origin.labels, origin.branch);
        }
        self.floats.merge(&other.floats);
        if self.histograms.is_empty() {
            self.histograms = other.histograms;
        } else {
            self.histograms.iter_mut().zip(&other.histograms).for_each(|(sum, more)| sum.merge(more));
        }
    }
}
