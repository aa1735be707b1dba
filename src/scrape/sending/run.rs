//! Consecutive rows of one series, with the labels under which they are sent. A request is a list of runs.
//!
//! *Not here:* where runs are cut (`encode`), their bytes (`wire`).

use std::ops::Range;
use std::sync::Arc;

use super::rows::{Row, Value};

#[derive(Clone)]
pub(super) struct Run {
    pub series: u32,
    /// In canonical form.
    pub labels: Arc<str>,
    /// All rows of the parcel, into which the ranges point.
    pub rows: Arc<Vec<Row>>,
    pub samples: Range<usize>,
    pub exemplars: Range<usize>,
}

impl Run {
    /// Each sample as a run of its own, without exemplars.
    pub(super) fn single_samples(&self) -> impl DoubleEndedIterator<Item = Self> {
        self.samples.clone().map(|at| Self { samples: at..at + 1, exemplars: 0..0, ..self.clone() })
    }

    pub(super) fn starts_with_histogram(&self) -> bool {
        self.rows[self.samples.clone()].first().is_some_and(|row| matches!(row.value, Value::Histogram(_)))
    }
}

pub(super) fn samples_in(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.samples.len() as u64).sum()
}
