//! Streaming aggregations, which consume one series at a time: `sum avg min max count group stddev stdvar`.
//!
//! *Invariants:*
//! - Floating-point sums depend on the order of addition, so a group's series are added in an order that depends only
//!   on their labels (for stored series, the order in which they are read). Other series in the time range therefore
//!   cannot change a sum. The exception is a variance over computed series, which uses input order.
//! - Sums are compensated, as in Prometheus.
//! - A group stores a few numbers per step, and at most the labels of one series.
//! - For `sum avg min max`, each partition has its own cells (per-step accumulators). They are merged in partition
//!   order at the end, so the result does not depend on which cluster node computes a partition.
//!
//! *Not here:* the accumulators (`aggregation::cells`), remote partial results (`aggregation::partial`), aggregations
//! that need all series of a group at once (`aggregation::select_k`).

use std::sync::Arc;

use super::cells::Cells;
use super::histogram_cell::HistogramCell;
use super::partial::Row;
use crate::model::Labels;
use crate::promql::annotations::Annotations;
use crate::promql::exec::column::{Column, Series};
use crate::promql::exec::control::Budget;
use crate::promql::exec::error::Error;
use crate::promql::exec::labels::{KeyIndex, KeyLabels};
use crate::promql::functions::window::{ABSENT, is_absent};
use crate::promql::operator::AggregateOp;
use crate::promql::position::Span;

/// The group labels of an aggregation.
pub fn key_labels(grouping: &[Arc<str>], without: bool) -> KeyLabels {
    if without { KeyLabels::all_but(grouping) } else { KeyLabels::only(grouping) }
}

/// The state of a running aggregation.
pub struct Aggregation {
    op: AggregateOp,
    keys: KeyLabels,
    steps: usize,
    span: Span,
    index: KeyIndex,
    groups: Vec<AggregationGroup>,
    /// The aggregation's own annotations, emitted after those of its input.
    notes: Annotations,
    buf: String,
    /// The labels of each group's first series in label order. Set if some series have no rank: those of other nodes,
    /// and unsorted ones. The groups are then sorted by these labels.
    first_labels: Option<Vec<Labels>>,
    /// Whether partial results of other nodes can be merged in.
    is_mergeable: bool,
    /// Whether the ranks of the input series tell their label order.
    is_ranked: bool,
}

/// The rank and partition of a series.
#[derive(Debug, Clone, Copy)]
pub struct SeriesPosition {
    /// Position in label order.
    pub rank: u32,
    /// The storage partition that holds the series.
    pub partition: u32,
}

struct AggregationGroup {
    labels: Labels,
    /// A series of the group is marked for delayed name removal.
    dropped: bool,
    /// Lowest rank among the group's series.
    first: u32,
    /// Cells in ascending partition order. Operators other than `sum avg min max` use only partition 0.
    parts: Vec<(u32, Cells)>,
    /// Index of the most recently used entry of `parts`.
    last_part: usize,
    /// Per-step sums or means of native histograms; empty until the first histogram arrives.
    histograms: Vec<Option<Box<HistogramCell>>>,
}

impl Aggregation {
    /// Creates an empty aggregation; `span` locates its input in the query.
    pub fn new(op: AggregateOp, keys: KeyLabels, steps: usize, span: Span) -> Self {
        Self {
            op,
            keys,
            steps,
            span,
            index: KeyIndex::default(),
            groups: Vec::new(),
            notes: Annotations::default(),
            buf: String::new(),
            first_labels: None,
            is_mergeable: false,
            is_ranked: true,
        }
    }

    /// Enables merging with partial results of other partitions. A mergeable aggregation rejects native histograms.
    pub fn mergeable(self) -> Self {
        Self { first_labels: Some(Vec::new()), is_mergeable: true, ..self }
    }

    pub fn is_mergeable(&self) -> bool {
        self.is_mergeable
    }

    /// Forgets all series, and [`Aggregation::ignore_ranks`].
    pub(crate) fn clear(&mut self) {
        (self.index, self.groups, self.notes) = (KeyIndex::default(), Vec::new(), Annotations::default());
        (self.first_labels, self.is_ranked) = (self.is_mergeable.then(Vec::new), true);
    }

    /// Ignores the ranks of the input, which is unsorted or comes in batches.
    pub(crate) fn ignore_ranks(&mut self) {
        self.first_labels.get_or_insert_default();
        self.is_ranked = false;
    }

    /// Adds one series and charges the retained memory to `budget`. If `nameless`, its metric name is treated as
    /// absent.
    pub fn push(
        &mut self,
        series: &Series,
        position: SeriesPosition,
        nameless: bool,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let rank = position.rank;
        self.keys.write(&mut self.buf, &series.labels, nameless);
        let (n, is_new) = self.index.number(&self.buf, budget)?;
        if is_new {
            let labels = Labels::from_canonical(&self.buf).unwrap_or_default();
            budget.hold(0, size_of::<AggregationGroup>() + labels.heap_bytes())?;
            self.groups.push(AggregationGroup::new(labels, rank));
            if let Some(first_labels) = &mut self.first_labels {
                // The labels outlive a batch.
                budget.hold(0, size_of::<Labels>() + series.labels.heap_bytes())?;
                first_labels.push(series.labels.clone());
            }
        }
        let group = &mut self.groups[n];
        group.dropped |= series.dropped;
        let is_first = match &self.first_labels {
            // A single group needs no order.
            Some(first_labels) if !self.is_ranked => !self.keys.is_empty() && series.labels < first_labels[n],
            _ => rank < group.first,
        };
        if is_first {
            group.first = rank;
            if let Some(first_labels) = &mut self.first_labels {
                first_labels[n] = series.labels.clone();
            }
        }
        if self.is_mergeable && !series.column.histograms.is_empty() {
            return Err(Error::NotMergeable("native histograms are aggregated"));
        }
        let partition = if self.op.depends_on_order() { position.partition } else { 0 };
        group.cells(partition, self.op, self.steps, budget)?.push(&series.column.values);
        if !series.column.histograms.is_empty() {
            let metric = if nameless { "" } else { series.labels.metric() };
            let added_bytes = group.push_histograms(self.op, &series.column, (self.span, metric), &mut self.notes);
            budget.hold(0, added_bytes)?;
        }
        Ok(())
    }

    /// Whether the input series may be reordered: compensated sums barely depend on the order. False for `stddev` and
    /// `stdvar`, which are not compensated, so their result can change by several digits.
    pub fn is_compensated(&self) -> bool {
        !matches!(self.op, AggregateOp::Stddev | AggregateOp::Stdvar)
    }

    /// Merges a row of a remote partial result. Its cells have already been charged.
    pub fn absorb(&mut self, row: Row, budget: &mut Budget) -> Result<(), Error> {
        let first_labels = self.first_labels.get_or_insert_default();
        let (n, is_new) = self.index.number(row.labels.canonical(), budget)?;
        if is_new {
            budget.hold(0, size_of::<AggregationGroup>())?;
            self.groups.push(AggregationGroup::new(row.labels, u32::MAX));
            first_labels.push(row.first);
        } else if row.first < first_labels[n] {
            first_labels[n] = row.first;
        }
        let group = &mut self.groups[n];
        group.dropped |= row.dropped;
        match group.parts.binary_search_by_key(&row.partition, |(partition, _)| *partition) {
            Err(at) => group.parts.insert(at, (row.partition, row.cells)),
            Ok(at) if !self.op.depends_on_order() => group.parts[at].1.merge(&row.cells),
            Ok(_) => return Err(Error::NotMergeable("a partition was received twice")),
        }
        Ok(())
    }

    /// Converts the state into one row per group and partition, for sending to another cluster node.
    pub fn into_rows(self) -> Vec<Row> {
        let first_labels = self.first_labels.unwrap_or_default();
        let mut rows = Vec::with_capacity(self.groups.len());
        for (group, first) in self.groups.into_iter().zip(first_labels) {
            let AggregationGroup { labels, dropped, parts, .. } = group;
            rows.extend(parts.into_iter().map(|(partition, cells)| {
                let (labels, first) = (labels.clone(), first.clone());
                Row { labels, first, dropped, partition, cells }
            }));
        }
        rows
    }

    /// Returns one series per group, sorted by the labels of each group's first input series.
    pub fn finish(mut self, notes: &mut Annotations) -> Vec<Series> {
        match self.first_labels.take() {
            None => self.groups.sort_by_key(|g| g.first),
            Some(first_labels) => {
                let mut ordered: Vec<(Labels, AggregationGroup)> = first_labels.into_iter().zip(self.groups).collect();
                ordered.sort_by(|(a, _), (b, _)| a.cmp(b));
                self.groups = ordered.into_iter().map(|(_, group)| group).collect();
            }
        }
        let (op, span) = (self.op, self.span);
        notes.merge(self.notes);
        let mut out = Vec::with_capacity(self.groups.len());
        for mut group in self.groups {
            let values = group.take_cells().finish(op == AggregateOp::Stddev);
            let mut column = Column { values, histograms: Vec::new() };
            for (step, cell) in group.histograms.into_iter().enumerate() {
                let Some(cell) = cell else { continue };
                let has_floats = !is_absent(std::mem::replace(&mut column.values[step], ABSENT));
                if let Some(h) = cell.finish(has_floats, span, notes) {
                    column.histograms.push((step as u32, Arc::new(h)));
                }
            }
            if !column.is_empty() {
                out.push(Series { labels: std::mem::take(&mut group.labels), dropped: group.dropped, column });
            }
        }
        out
    }
}

impl AggregationGroup {
    fn new(labels: Labels, first: u32) -> Self {
        Self { labels, dropped: false, first, parts: Vec::new(), last_part: 0, histograms: Vec::new() }
    }

    /// Returns a partition's cells, creating them if needed.
    #[inline(always)]
    fn cells(
        &mut self,
        partition: u32,
        op: AggregateOp,
        steps: usize,
        budget: &mut Budget,
    ) -> Result<&mut Cells, Error> {
        if self.parts.get(self.last_part).is_none_or(|(part_partition, _)| *part_partition != partition) {
            self.last_part = match self.parts.binary_search_by_key(&partition, |(part_partition, _)| *part_partition) {
                Ok(at) => at,
                Err(at) => {
                    budget.hold(0, size_of::<(u32, Cells)>() + steps * Cells::bytes_per_step(op))?;
                    self.parts.insert(at, (partition, Cells::new(op, steps)));
                    at
                }
            };
        }
        Ok(&mut self.parts[self.last_part].1)
    }

    /// Merges the cells of all partitions.
    fn take_cells(&mut self) -> Cells {
        let mut parts = std::mem::take(&mut self.parts).into_iter().map(|(_, cells)| cells);
        let first = parts.next().unwrap_or_else(|| unreachable!("BUG: a group without a series"));
        parts.fold(first, |mut merged, part| {
            merged.merge(&part);
            merged
        })
    }

    /// Adds the histograms of a series; returns the number of additional bytes held.
    fn push_histograms(
        &mut self,
        op: AggregateOp,
        column: &Column,
        (span, metric): (Span, &str),
        notes: &mut Annotations,
    ) -> usize {
        let mut added_bytes = 0;
        let Some((_, cells)) = self.parts.get_mut(self.last_part) else { return 0 };
        match (cells, op) {
            (Cells::Count(count), _) => {
                for (step, _) in &column.histograms {
                    let accumulator = &mut count[*step as usize];
                    *accumulator = if is_absent(*accumulator) { 1.0 } else { *accumulator + 1.0 };
                }
            }
            (Cells::Group(group), _) => column.histograms.iter().for_each(|(step, _)| group[*step as usize] = 1.0),
            (_, AggregateOp::Sum | AggregateOp::Avg) => {
                if self.histograms.is_empty() {
                    added_bytes += column.values.len() * size_of::<Option<Box<HistogramCell>>>();
                    self.histograms.resize_with(column.values.len(), || None);
                }
                for (step, h) in &column.histograms {
                    let has_floats = self.parts.iter().any(|(_, cells)| cells.has(*step as usize));
                    match &mut self.histograms[*step as usize] {
                        Some(cell) => cell.push(h, has_floats, (span, metric), notes),
                        accumulator if has_floats => *accumulator = Some(Box::new(HistogramCell::behind_floats())),
                        accumulator => {
                            *accumulator = Some(Box::new(HistogramCell::new(op == AggregateOp::Avg, h)));
                            // Bucket indexes and compensated counts need 2.5 times the memory of `h`; round up to 3.
                            added_bytes += 3 * h.heap_bytes();
                        }
                    }
                }
            }
            _ => notes.info(span, format!("ignored histogram in {op} aggregation")),
        }
        added_bytes
    }
}

#[doc(hidden)]
pub use crate::promql::compat::in_exec_aggregate::*;
