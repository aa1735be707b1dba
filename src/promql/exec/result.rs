//! Query results as returned to callers.
//!
//! *Invariants:* matrix series are sorted by labels and have at least one sample. An instant vector is sorted by labels
//! unless the query specifies an order.
//!
//! *Not here:* JSON (`api`), merging of partial results (`aggregation::grouping`).

pub use super::column::RangeSeries;
use super::column::{Sample, ScalarColumn, Series, Value};
use super::control::Budget;
use super::counts::SampleCounts;
use super::error::Error;
use super::labels::{drop_reserved, has_equal, merge_equal};
use super::sort::sorted_by_labels;
use crate::annotations::Annotations;
use metrolith_model::{Labels, StepGrid};

/// A sample of an instant query's result.
#[derive(Debug, Clone, PartialEq)]
pub struct InstantSample {
    pub labels: Labels,
    /// Timestamp in milliseconds.
    pub t: i64,
    pub sample: Sample,
}

impl InstantSample {
    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        let histogram = if let Sample::Histogram(h) = &self.sample { h.heap_bytes() } else { 0 };
        size_of::<Self>() + self.labels.heap_bytes() + histogram
    }
}

/// The value of a query.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryValue {
    /// A number at a time (milliseconds).
    Scalar(i64, f64),
    /// A string at a time, not necessarily UTF-8.
    String(i64, Box<[u8]>),
    /// An instant vector.
    Vector(Vec<InstantSample>),
    /// A range vector, or the result of a range query.
    Matrix(Vec<RangeSeries>),
}

impl QueryValue {
    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Scalar(..) => 0,
            Self::String(_, text) => text.len(),
            Self::Vector(samples) => samples.iter().map(InstantSample::bytes).sum(),
            Self::Matrix(series) => series.iter().map(RangeSeries::bytes).sum(),
        }
    }
}

/// Execution statistics of a query.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryStats {
    /// Samples read from storage.
    pub samples_read: u64,
    /// Peak number of samples in memory.
    pub peak_samples: u64,
    /// Series read from storage.
    pub series_read: u64,
    /// Per-step sample counts, if requested.
    pub counts: Option<Box<SampleCounts>>,
    /// A step's result may depend on which series exist at other steps: series of different metrics lost their names
    /// and could collide, or series order broke a tie in `topk` or `bottomk`.
    pub entangled: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct QueryResult {
    pub value: QueryValue,
    pub annotations: Annotations,
    pub stats: QueryStats,
}

/// Converts the value of a plan's root into a query result.
pub(super) fn finish(value: Value, grid: StepGrid, instant: bool, budget: &mut Budget) -> Result<QueryValue, Error> {
    match value {
        Value::Text(text) => Ok(QueryValue::String(grid.start, text)),
        Value::Matrix(series) => {
            let series = sorted_by_labels(series, |s| &s.labels, budget)?;
            Ok(QueryValue::Matrix(merge_matrix(series)?))
        }
        Value::Scalar(column) if instant => Ok(QueryValue::Scalar(grid.start, column.at(0))),
        Value::Scalar(column) => {
            // Charge no samples, but 16 bytes per step for its timestamp and value.
            budget.hold(0, 16 * grid.len())?;
            Ok(QueryValue::Matrix(vec![scalar_series(&column, grid)]))
        }
        Value::Vector(vector) => {
            let mut series = remove_names(vector.series, budget)?;
            if instant {
                return instant_vector(series, vector.ordered, grid.start, budget).map(QueryValue::Vector);
            }
            series = merge_equal(series, budget)?;
            series = sorted_by_labels(series, |s| &s.labels, budget)?;
            let mut matrix = Vec::with_capacity(series.len());
            for s in series {
                budget.check()?;
                // The column is freed only after its samples have been copied.
                budget.check_fits(16 * s.column.values.len())?;
                let column_bytes = s.bytes();
                let converted = range_series(s, grid);
                budget.release(0, column_bytes);
                budget.hold(0, converted.bytes())?;
                matrix.push(converted);
            }
            matrix.retain(|s| s.samples() > 0);
            Ok(QueryValue::Matrix(matrix))
        }
    }
}

/// The columns are read and freed before the sort, which would scatter the reads all over memory.
fn instant_vector(
    series: Vec<Series>,
    is_ordered: bool,
    t: i64,
    budget: &mut Budget,
) -> Result<Vec<InstantSample>, Error> {
    if is_ordered && has_equal(&series, budget)? {
        return Err(Error::same_labels());
    }
    budget.hold(0, series.len() * size_of::<InstantSample>())?;
    let samples = Vec::from_iter(series.into_iter().filter_map(|s| instant_sample(s, t)));
    if is_ordered {
        return Ok(samples);
    }
    let samples = sorted_by_labels(samples, |sample| &sample.labels, budget)?;
    if samples.array_windows().any(|[a, b]| a.labels == b.labels) { Err(Error::same_labels()) } else { Ok(samples) }
}

/// Merges adjacent series whose labels became equal through name removal.
fn merge_matrix(series: Vec<RangeSeries>) -> Result<Vec<RangeSeries>, Error> {
    let mut out: Vec<RangeSeries> = Vec::with_capacity(series.len());
    for s in series {
        match out.last_mut().filter(|last| last.labels == s.labels) {
            None => out.push(s),
            Some(last) => {
                last.floats.extend(s.floats);
                last.histograms.extend(s.histograms);
                last.floats.sort_by_key(|f| f.0);
                last.histograms.sort_by_key(|h| h.0);
                let mut times: Vec<i64> = last.floats.iter().map(|f| f.0).collect();
                times.extend(last.histograms.iter().map(|h| h.0));
                times.sort_unstable();
                if times.windows(2).any(|w| w[0] == w[1]) {
                    return Err(Error::same_labels());
                }
            }
        }
    }
    Ok(out)
}

/// Delayed name removal: strips `__name__`, `__type__` and `__unit__` from the series marked as `dropped`.
fn remove_names(mut series: Vec<Series>, budget: &Budget) -> Result<Vec<Series>, Error> {
    for s in series.iter_mut().filter(|s| s.dropped) {
        budget.check()?;
        s.labels = drop_reserved(&s.labels);
    }
    Ok(series)
}

fn scalar_series(column: &ScalarColumn, grid: StepGrid) -> RangeSeries {
    let floats = grid.iter().enumerate().map(|(i, t)| (t, column.at(i))).collect();
    RangeSeries { labels: Labels::empty(), floats, histograms: Vec::new() }
}

fn instant_sample(series: Series, t: i64) -> Option<InstantSample> {
    let sample = series.column.sample(0)?;
    Some(InstantSample { labels: series.labels, t, sample })
}

fn range_series(series: Series, grid: StepGrid) -> RangeSeries {
    let mut floats = Vec::with_capacity(series.column.floats());
    floats.extend(series.column.each_float().map(|(step, v)| (grid.at(step), v)));
    let histograms = series.column.histograms.into_iter().map(|(i, h)| (grid.at(i as usize), h)).collect();
    RangeSeries { labels: series.labels, floats, histograms }
}
