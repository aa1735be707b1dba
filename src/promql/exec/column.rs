//! Intermediate values of a running query: dense columns with one element per step.
//!
//! *Invariants:* every column of a plan node has one element per step of the node's grid. For a native histogram,
//! `values` holds [`ABSENT`] (a NaN bit pattern that means "no float") and the sample is in `histograms`, which is
//! sorted by step.
//!
//! *Not here:* the result types returned to callers (`exec::result`).

use std::ops::Range;
use std::sync::Arc;

use crate::functions::window::{ABSENT, is_absent};
use metrolith_model::histogram::reuse;
use metrolith_model::simd::vectorised;
use metrolith_model::{Histogram, Labels};

/// Steps that are tested for floats at once.
const RUN: usize = 16;

/// The number of steps in the first `runs` that have no float. Without a branch for each step, this is vectorised.
#[inline]
fn absent_steps<'a>(runs: impl ExactSizeIterator<Item = &'a [f64; RUN]>) -> usize {
    if runs.len() == 0 {
        return 0;
    }
    vectorised(
        #[inline(always)]
        || {
            let mut steps = 0;
            for run in runs {
                let mut bits = 0;
                for v in run {
                    bits |= v.to_bits() ^ ABSENT.to_bits();
                }
                if bits != 0 {
                    break;
                }
                steps += RUN;
            }
            steps
        },
    )
}

#[derive(Debug, Clone, PartialEq)]
pub enum Sample {
    Float(f64),
    Histogram(Arc<Histogram>),
}

/// The samples of one series, step by step.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Column {
    /// Floats; [`ABSENT`] where there is none.
    pub values: Vec<f64>,
    /// Native histograms by step.
    pub histograms: Vec<(u32, Arc<Histogram>)>,
}

impl Column {
    /// Creates a column of `steps` absent values.
    pub fn absent(steps: usize) -> Self {
        Self { values: vec![ABSENT; steps], histograms: Vec::new() }
    }

    /// Resets the column to `steps` absent values, reusing its allocation.
    pub fn reset(&mut self, steps: usize) {
        self.values.clear();
        self.values.resize(steps, ABSENT);
        if !self.histograms.is_empty() {
            reuse::recycle(self.histograms.drain(..).map(|(_, h)| h));
        }
    }

    /// Repeats the sample of a single step.
    pub(crate) fn repeat(&mut self, steps: usize) {
        self.values = vec![self.values.first().copied().unwrap_or(ABSENT); steps];
        if let Some((_, h)) = self.histograms.pop() {
            self.histograms = (0..steps as u32).map(|step| (step, h.clone())).collect();
        }
    }

    pub fn histogram(&self, step: usize) -> Option<&Arc<Histogram>> {
        if self.histograms.is_empty() {
            return None;
        }
        let at = self.histograms.binary_search_by_key(&(step as u32), |(s, _)| *s).ok()?;
        Some(&self.histograms[at].1)
    }

    pub fn sample(&self, step: usize) -> Option<Sample> {
        let v = self.values[step];
        if !is_absent(v) {
            return Some(Sample::Float(v));
        }
        self.histogram(step).map(|h| Sample::Histogram(Arc::clone(h)))
    }

    /// Whether there is a sample at a step.
    pub fn has(&self, step: usize) -> bool {
        !is_absent(self.values[step]) || self.histogram(step).is_some()
    }

    /// Whether there is no sample at all.
    pub fn is_empty(&self) -> bool {
        self.histograms.is_empty() && self.first_float().is_none()
    }

    /// The first step with a float.
    pub(crate) fn first_float(&self) -> Option<usize> {
        let skipped = absent_steps(self.values.as_chunks().0.iter());
        Some(skipped + self.values[skipped..].iter().position(|v| !is_absent(*v))?)
    }

    /// The first step with a sample.
    pub(crate) fn first_step(&self) -> Option<usize> {
        self.first_float().into_iter().chain(self.histograms.first().map(|(step, _)| *step as usize)).min()
    }

    /// The steps from the first float to the last. With churn, they are a small part of the column.
    pub(crate) fn float_steps(&self) -> Range<usize> {
        let Some(first) = self.first_float() else { return 0..0 };
        let end = self.values.len() - absent_steps(self.values.as_rchunks().1.iter().rev());
        first..self.values[..end].iter().rposition(|v| !is_absent(*v)).map_or(first, |last| last + 1)
    }

    /// Each float with its step.
    pub(crate) fn each_float(&self) -> impl Iterator<Item = (usize, f64)> {
        let steps = self.float_steps();
        steps.clone().zip(self.values[steps].iter().copied()).filter(|(_, v)| !is_absent(*v))
    }

    /// Adds a sample at `step`, which must have none yet. Histograms must be added in step order.
    pub fn put(&mut self, step: usize, sample: Sample) {
        match sample {
            Sample::Float(v) => self.values[step] = v,
            Sample::Histogram(h) => self.histograms.push((step as u32, h)),
        }
    }

    /// Merges in the samples of `other`; returns `false` if both have a sample at the same step.
    #[must_use]
    pub fn merge(&mut self, other: &Column) -> bool {
        let histogram_steps = other.histograms.iter().map(|(step, _)| *step as usize);
        if other.each_float().map(|(step, _)| step).chain(histogram_steps).any(|step| self.has(step)) {
            return false;
        }
        other.each_float().for_each(|(step, v)| self.values[step] = v);
        if !other.histograms.is_empty() {
            self.histograms.extend_from_slice(&other.histograms);
            // The two columns' histograms may interleave.
            self.histograms.sort_by_key(|(s, _)| *s);
        }
        true
    }

    /// Number of samples; a histogram counts as one sample per 16 bytes.
    pub fn samples(&self) -> usize {
        let histograms: usize = self.histograms.iter().map(|(_, h)| h.used_bytes().div_ceil(16)).sum();
        self.floats() + histograms
    }

    /// The number of steps with a float.
    pub(crate) fn floats(&self) -> usize {
        let values = &self.values[self.float_steps()];
        vectorised(
            #[inline(always)]
            || values.iter().filter(|v| !is_absent(**v)).count(),
        )
    }

    /// Bytes held (histograms are shared and count once for each reference).
    pub fn bytes(&self) -> usize {
        8 * self.values.capacity() + self.histograms.iter().map(|(_, h)| h.heap_bytes()).sum::<usize>()
    }
}

/// A series of an instant vector.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Series {
    /// With delayed name removal, the labels still contain the name even if `dropped` is set.
    pub labels: Labels,
    /// The metric name (and type and unit) is to be removed at the end of the query.
    pub dropped: bool,
    pub column: Column,
}

impl Series {
    /// Bytes held. Labels count for each series that refers to them.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.labels.heap_bytes() + self.column.bytes()
    }
}

/// An instant vector.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Vector {
    /// Series in a deterministic order.
    pub series: Vec<Series>,
    /// The order is significant (`sort`, `topk`) and must be preserved in the result of an instant query.
    pub ordered: bool,
}

impl From<Vec<Series>> for Vector {
    fn from(series: Vec<Series>) -> Self {
        Self { series, ordered: false }
    }
}

/// A series of a range vector or of a range query's result.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RangeSeries {
    pub labels: Labels,
    /// Timestamps (ms) and values.
    pub floats: Vec<(i64, f64)>,
    /// Timestamps (ms) and native histograms.
    pub histograms: Vec<(i64, Arc<Histogram>)>,
}

impl RangeSeries {
    pub fn samples(&self) -> usize {
        self.floats.len() + self.histograms.len()
    }

    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        let histograms: usize = self.histograms.iter().map(|(_, h)| 16 + h.heap_bytes()).sum();
        size_of::<Self>() + self.labels.heap_bytes() + 16 * self.floats.capacity() + histograms
    }
}

/// A scalar on each step.
#[derive(Debug, Clone, PartialEq)]
pub enum ScalarColumn {
    /// The same value at every step.
    Same(f64),
    /// One value per step.
    Steps(Vec<f64>),
}

impl ScalarColumn {
    #[inline(always)]
    pub fn at(&self, step: usize) -> f64 {
        match self {
            Self::Same(v) => *v,
            Self::Steps(values) => values[step],
        }
    }

    /// Expands the scalar to one value per step.
    pub fn to_vec(&self, steps: usize) -> Vec<f64> {
        match self {
            Self::Same(v) => vec![*v; steps],
            Self::Steps(values) => values.clone(),
        }
    }
}

/// The value of a plan node.
#[derive(Debug, Clone)]
pub enum Value {
    Scalar(ScalarColumn),
    /// A string, not necessarily UTF-8.
    Text(Box<[u8]>),
    /// An instant vector.
    Vector(Vector),
    /// A range vector; only occurs as the result of an instant query.
    Matrix(Vec<RangeSeries>),
}

impl Value {
    /// Returns `(samples, bytes)` held.
    pub fn size(&self) -> (usize, usize) {
        match self {
            Self::Scalar(ScalarColumn::Steps(v)) => (v.len(), 8 * v.len()),
            Self::Vector(v) => v.series.iter().fold((0, 0), |(n, b), s| (n + s.column.samples(), b + s.bytes())),
            Self::Matrix(m) => m.iter().fold((0, 0), |(n, b), s| (n + s.samples(), b + s.bytes())),
            _ => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn scans_find_every_float(steps in 1..70usize, places in prop::collection::btree_set(0..70usize, 0..4)) {
            let (mut column, places) = (Column::absent(steps), Vec::from_iter(places.range(..steps).copied()));
            places.iter().for_each(|step| column.values[*step] = f64::NAN);
            prop_assert_eq!(Vec::from_iter(column.each_float().map(|(step, _)| step)), &places[..]);
            prop_assert_eq!(column.float_steps(), places.first().zip(places.last()).map_or(0..0, |(a, b)| *a..b + 1));
            prop_assert_eq!((column.floats(), column.is_empty()), (places.len(), places.is_empty()));
        }
    }
}
