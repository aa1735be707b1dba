//! Converts the groups of an aggregation into rows, and merges rows into them.
//!
//! *Invariants:* a row rounds each sum to two floats, and holds no native histograms.
//!
//! *Not here:* the encoding of rows (`partial`).

use super::cells::Cells;
use super::partial::Row;
use crate::promql::exec::aggregate::{Aggregation, AggregationGroup, GROUP_BYTES};
use crate::promql::exec::aggregation::floats::{Floats, fold, per_counted_step, variance};
use crate::promql::exec::column::Series;
use crate::promql::exec::control::Budget;
use crate::promql::exec::error::Error;
use crate::promql::functions::kahan::Mean;
use crate::promql::functions::window::is_absent;
use crate::promql::operator::AggregateOp;

/// The rank and partition of a series.
#[derive(Debug, Clone, Copy)]
pub struct SeriesPosition {
    /// Position in label order.
    pub rank: u32,
    /// The storage partition that holds the series. Only rows use it.
    pub partition: u32,
}

impl Aggregation {
    /// Prepares for the exchange of rows, which cannot hold native histograms: [`Aggregation::push`] rejects them.
    pub fn mergeable(mut self) -> Self {
        self.is_mergeable = true;
        self
    }

    pub fn is_mergeable(&self) -> bool {
        self.is_mergeable
    }

    /// Whether the input series may be reordered, as they may for every operator.
    pub fn is_compensated(&self) -> bool {
        true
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
        if self.is_mergeable && !series.column.histograms.is_empty() {
            return Err(Error::NotMergeable("native histograms are aggregated"));
        }
        let n = self.add_ranked(series, position.rank, nameless, budget)?;
        self.groups[n].partition = position.partition;
        // Ranks cannot be compared with those of other nodes, so labels stand in for them.
        let is_origin = self.is_mergeable && position.rank == self.groups[n].rank;
        if is_origin { self.add_origin(n, (&series.labels, 0), budget) } else { Ok(()) }
    }

    /// Merges a row of a remote partial result. Its cells have already been charged.
    pub fn absorb(&mut self, row: Row, budget: &mut Budget) -> Result<(), Error> {
        budget.check()?;
        let groups_before = self.groups.len();
        let group = self.group(row.labels);
        group.dropped |= row.dropped;
        group.partition = row.partition;
        group.lower_origin(&row.first, 0);
        let before = group.floats.bytes();
        group.floats.absorb(&row.cells)?;
        let added_bytes = group.floats.bytes() - before;
        budget.hold(0, added_bytes + GROUP_BYTES * (self.groups.len() - groups_before))
    }

    /// Converts a mergeable aggregation into one row per group, for sending to another cluster node.
    pub fn into_rows(self) -> Vec<Row> {
        let op = self.op;
        let row = |group: AggregationGroup| {
            let AggregationGroup { labels, dropped, origin, partition, floats, .. } = group;
            let partition = if op.depends_on_order() { partition } else { 0 };
            Some(Row { labels, first: origin?.labels, dropped, partition, cells: floats.into_cells(op)? })
        };
        self.groups.into_iter().filter_map(row).collect()
    }
}

impl Floats {
    /// Rounds each sum to the two floats that cells have room for. `None` for a quantile, which has no cells.
    fn into_cells(self, op: AggregateOp) -> Option<Cells> {
        Some(match self {
            Self::Sum(sums) => {
                Cells::Sum { sum: sums.totals(), c: (0..sums.lanes()).map(|step| sums.rounded(step).1).collect() }
            }
            Self::Counted { counts, sums } => match op {
                AggregateOp::Count => Cells::Count(per_counted_step(&counts, |_, count| count)),
                AggregateOp::Group => Cells::Group(per_counted_step(&counts, |_, _| 1.0)),
                AggregateOp::Avg => {
                    let mean = |step: usize| match sums.rounded(step) {
                        (sum, c) if sum.is_finite() => Mean::from_parts([sum, c, counts[step]]),
                        _ => Mean::from_parts([sums.mean(step, counts[step]), 0.0, -counts[step]]),
                    };
                    Cells::Avg((0..counts.len()).map(|step| (counts[step] > 0.0).then(|| mean(step))).collect())
                }
                _ => Cells::Variance {
                    m2: per_counted_step(&counts, |step, count| count * variance(&sums, step, count)),
                    mean: per_counted_step(&counts, |step, count| sums.mean(step, count)),
                    count: counts.to_vec(),
                },
            },
            Self::Extreme { best, .. } if op == AggregateOp::Min => Cells::Min(best.into_vec()),
            Self::Extreme { best, .. } => Cells::Max(best.into_vec()),
            Self::Values { .. } => return None,
        })
    }

    /// Merges in cells of the same operator and number of steps.
    fn absorb(&mut self, cells: &Cells) -> Result<(), Error> {
        match (self, cells) {
            (Self::Sum(sums), Cells::Sum { sum, c }) => {
                sums.add_all(0, sum);
                (0..sum.len()).filter(|step| sum[*step].is_finite()).for_each(|step| sums.add(step, c[step]));
            }
            (Self::Counted { counts, .. }, Cells::Count(more)) => {
                fold(counts, more, |count, more| if is_absent(more) { count } else { count + more });
            }
            (Self::Counted { counts, sums }, Cells::Avg(means)) => {
                for (step, mean) in means.iter().enumerate() {
                    let Some([value, c, count]) = mean.map(Mean::to_parts) else { continue };
                    counts[step] += count.abs();
                    for v in [value, c] {
                        if count < 0.0 { sums.add_product(step, &[v, -count]) } else { sums.add(step, v) }
                    }
                }
            }
            (Self::Counted { counts, sums }, Cells::Variance { m2, mean, count }) => {
                for step in (0..m2.len()).filter(|step| cells.has(*step)) {
                    counts[step] += count[step];
                    sums.add_product(step, &[mean[step], count[step]]);
                    sums.add_product(counts.len() + step, &[mean[step], mean[step], count[step]]);
                    sums.add(counts.len() + step, m2[step]);
                }
            }
            (this, Cells::Min(values) | Cells::Max(values) | Cells::Group(values)) => this.add(values),
            _ => return Err(Error::NotMergeable("a partial result belongs to another operator")),
        }
        Ok(())
    }
}
