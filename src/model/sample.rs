//! Samples, exemplars, and the columnar form of a series' decoded samples.
//!
//! *Invariants:* in [`Columns`] timestamps ascend strictly; a timestamp carries either a float or a histogram.
//!
//! *Not here:* compression (`chunk`), evaluation (`promql`).

use std::sync::Arc;

use crate::{Histogram, Labels, ResetHint};

/// The NaN bit pattern that marks the end of a series (Prometheus `value.StaleNaN`).
pub const STALE_NAN_BITS: u64 = 0x7ff0_0000_0000_0002;

pub fn stale_nan() -> f64 {
    f64::from_bits(STALE_NAN_BITS)
}

/// Whether `v` is the stale marker (any other NaN is an ordinary value).
#[inline]
pub fn is_stale(v: f64) -> bool {
    v.to_bits() == STALE_NAN_BITS
}

/// An example observation with the labels of its trace.
#[derive(Debug, Clone, PartialEq)]
pub struct Exemplar {
    /// Labels of the exemplar itself (`trace_id` and the like), not of its series.
    pub labels: Labels,
    pub value: f64,
    /// Timestamp in milliseconds.
    pub t: i64,
}

/// The samples of one series in columnar form, sorted by time.
///
/// `values[i]` belongs to `timestamps[i]`. If sample `i` is a histogram, `values[i]` is its `sum` and `histograms`
/// holds `(i, histogram)`, sorted by `i`. `starts` is empty if no sample has a start timestamp. Otherwise it has one
/// element per sample, and 0 means absent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Columns {
    /// Unix time in milliseconds, strictly ascending.
    pub timestamps: Vec<i64>,
    /// Float values, or the `sum` of a histogram, so that all stale markers appear in one column.
    pub values: Vec<f64>,
    /// Histograms by sample index.
    pub histograms: Vec<(u32, Arc<Histogram>)>,
    /// Start (created) timestamps in milliseconds, or empty.
    pub starts: Vec<i64>,
}

impl Columns {
    pub fn len(&self) -> usize {
        self.timestamps.len()
    }

    pub fn is_empty(&self) -> bool {
        self.timestamps.is_empty()
    }

    /// Removes all samples but keeps the allocations.
    #[inline]
    pub fn clear(&mut self) {
        self.timestamps.clear();
        self.values.clear();
        self.histograms.clear();
        self.starts.clear();
    }

    /// Appends all samples of `other`, which must be newer than the existing samples.
    #[inline]
    pub fn append(&mut self, other: &Columns) {
        self.timestamps.extend_from_slice(&other.timestamps);
        self.append_values(other);
    }

    /// Like [`Columns::append`], when the timestamps of `other` have already been appended.
    pub fn append_values(&mut self, other: &Columns) {
        let base = self.values.len();
        self.values.extend_from_slice(&other.values);
        self.histograms.extend(other.histograms.iter().map(|(i, h)| (base as u32 + i, Arc::clone(h))));
        if !other.starts.is_empty() || !self.starts.is_empty() {
            self.starts.resize(base, 0);
            self.starts.extend_from_slice(&other.starts);
            self.starts.resize(self.values.len(), 0);
        }
    }

    /// Like [`Columns::append`], but only the samples whose timestamp passes `keep`. A `NotReset` hint refers to the
    /// preceding sample, so it becomes `Unknown` if that sample is left out.
    pub fn append_where(&mut self, other: &Columns, keep: impl Fn(i64) -> bool) {
        let mut follows_gap = false;
        for (i, t) in other.timestamps.iter().copied().enumerate() {
            if !keep(t) {
                follows_gap = true;
                continue;
            }
            match other.histogram(i) {
                Some(h) if follows_gap && h.reset_hint == ResetHint::NotReset => {
                    self.push_histogram(t, Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..(**h).clone() }));
                }
                Some(h) => self.push_histogram(t, Arc::clone(h)),
                None => self.push_float(t, other.values[i]),
            }
            self.set_last_start(other.start(i));
            follows_gap = false;
        }
    }

    /// Appends a float sample.
    #[inline]
    pub fn push_float(&mut self, t: i64, v: f64) {
        self.timestamps.push(t);
        self.values.push(v);
        if !self.starts.is_empty() {
            self.starts.push(0);
        }
    }

    /// Appends a histogram sample.
    #[inline]
    pub fn push_histogram(&mut self, t: i64, h: Arc<Histogram>) {
        self.push_float(t, h.sum);
        self.histograms.push((self.timestamps.len() as u32 - 1, h));
    }

    /// Sets the start timestamp of the newest sample, in milliseconds; 0 means absent.
    pub fn set_last_start(&mut self, start: i64) {
        if start == 0 && self.starts.is_empty() {
            return;
        }
        self.starts.resize(self.timestamps.len(), 0);
        if let Some(last) = self.starts.last_mut() {
            *last = start;
        }
    }

    /// The start timestamp of sample `i`, 0 when it has none.
    pub fn start(&self, i: usize) -> i64 {
        self.starts.get(i).copied().unwrap_or(0)
    }

    /// Finds the histogram of sample `i` by binary search. Returns `None` for a float sample.
    #[inline]
    pub fn histogram(&self, i: usize) -> Option<&Arc<Histogram>> {
        let at = self.histograms.binary_search_by_key(&(i as u32), |(n, _)| *n).ok()?;
        Some(&self.histograms[at].1)
    }

    #[inline]
    pub fn heap_bytes(&self) -> usize {
        8 * (self.timestamps.capacity() + self.values.capacity() + self.starts.capacity())
            + 16 * self.histograms.capacity()
            + self.histograms.iter().map(|(_, h)| h.heap_bytes()).sum::<usize>()
    }
}

/// Whether start timestamps indicate a counter reset between two samples.
///
/// A `start` strictly between `previous_t` and `t` is a reset. A `start` equal to `previous_t` is a reset only in a
/// series with delta temporality (OpenTelemetry), where `previous_start` is set and precedes `previous_t`. Any other
/// `previous_start` is invalid or marks a cumulative series with an unknown start.
pub fn is_start_reset(previous_start: i64, previous_t: i64, start: i64, t: i64) -> bool {
    if start == 0 || start >= t || start < previous_t {
        return false;
    }
    start > previous_t || (previous_start != 0 && previous_start < previous_t)
}
