//! Decoded samples of one stored series, or of one series of a subquery.
//!
//! *Invariants:* buffers are reused from series to series. [`RangeSamples`] holds no stale markers.
//!
//! *Not here:* encoded samples (`chunk`, behind the source's cursors).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::exec::column::Column;
use crate::exec::error::{Error, HOUR_OVERFLOW};
use crate::functions::histogram_range::HistogramPoints;
use crate::functions::window::Points;
use crate::source::SampleCursor;
use metrolith_model::histogram::{detect_reset, reuse};
use metrolith_model::hours::{self, Summary};
use metrolith_model::{Columns, Histogram, ResetHint, StepGrid, is_stale, simd};

/// Reads all remaining samples of a cursor into `out`.
pub fn read_all(cursor: &mut dyn SampleCursor, out: &mut Columns, scratch: &mut Columns) -> Result<(), Error> {
    if !out.histograms.is_empty() {
        reuse::recycle(out.histograms.drain(..).map(|(_, h)| h));
    }
    out.clear();
    cursor.read_into(out, scratch).map_err(Error::Storage)
}

/// The hourly summaries of one series.
#[derive(Debug, Default)]
pub struct SeriesHours {
    /// Whether the cursor supplied hourly summaries. If so, range functions are evaluated over `all`.
    pub is_used: bool,
    /// The summaries from rollups (`stored`) merged with those `computed` from raw samples, in time order.
    pub all: Vec<Summary>,
    stored: Vec<Summary>,
    computed: Vec<Summary>,
}

impl SeriesHours {
    /// Fails if the sum of an hour may be infinite, or NaN, only because finite values overflowed.
    pub(crate) fn check_sums(&self) -> Result<(), Error> {
        let may_overflow = |hour: &Summary, v: f64| v.is_finite() && (2.0 * v * f64::from(hour.count)).is_infinite();
        let has_overflowed =
            |hour: &Summary| !hour.sum.is_finite() && (may_overflow(hour, hour.min) || may_overflow(hour, hour.max));
        if self.all.iter().any(has_overflowed) { Err(Error::query(HOUR_OVERFLOW)) } else { Ok(()) }
    }

    /// Reads the cursor's stored summaries, if it has any, and merges in summaries computed from its raw `samples`.
    pub fn read(&mut self, cursor: &mut dyn SampleCursor, samples: &Columns) -> Result<(), Error> {
        self.all.clear();
        self.is_used = cursor.read_hours(&mut self.all).map_err(Error::Storage)?;
        if self.is_used && !samples.is_empty() {
            std::mem::swap(&mut self.all, &mut self.stored);
            self.all.clear();
            self.computed.clear();
            hours::summarise(samples, &mut self.computed);
            hours::update(&self.stored, &self.computed, samples, &mut self.all);
        }
        Ok(())
    }
}

/// Reduces each histogram to its count, sum and reset hint. Resets are detected here, because that needs the buckets.
pub fn totals_only(columns: &mut Columns) {
    // Newest first, so that the predecessor of each still has its buckets.
    let mut histograms = columns.histograms.iter_mut().rev().map(|(_, h)| h).filter(|h| !h.is_stale()).peekable();
    while let Some(h) = histograms.next() {
        let reset_hint = match (h.reset_hint, histograms.peek()) {
            (ResetHint::Unknown | ResetHint::NotReset, Some(previous)) if detect_reset(h, previous) => ResetHint::Reset,
            (ResetHint::Unknown, Some(_)) => ResetHint::NotReset,
            (hint, _) => hint,
        };
        let totals = |h: &Histogram| Histogram {
            schema: h.schema,
            reset_hint,
            count: h.count,
            sum: h.sum,
            ..Histogram::default()
        };
        match Arc::get_mut(h) {
            Some(own) => drop_buckets(own, reset_hint),
            None => *h = Arc::new(totals(h)),
        }
    }
}

/// Leaves the lists their memory, for the next series.
fn drop_buckets(h: &mut Histogram, reset_hint: ResetHint) {
    h.integer = false;
    h.reset_hint = reset_hint;
    h.zero_threshold = 0.0;
    h.zero_count = 0.0;
    h.positive_spans.clear();
    h.positive.clear();
    h.negative_spans.clear();
    h.negative.clear();
    h.custom_values.clear();
}

/// Input of range functions: floats and histograms in separate arrays, without stale markers.
#[derive(Debug, Default)]
pub struct RangeSamples {
    /// Timestamps of floats.
    pub ts: Vec<i64>,
    pub vs: Vec<f64>,
    /// Start timestamps of floats, or empty.
    pub starts: Vec<i64>,
    /// Timestamps of histograms.
    pub histogram_ts: Vec<i64>,
    pub histograms: Vec<Arc<Histogram>>,
    /// Start timestamps of histograms, or empty.
    pub histogram_starts: Vec<i64>,
}

impl RangeSamples {
    pub fn points(&self) -> Points<'_> {
        Points { ts: &self.ts, vs: &self.vs, starts: &self.starts }
    }

    pub fn histogram_points(&self) -> HistogramPoints<'_> {
        HistogramPoints { ts: &self.histogram_ts, hs: &self.histograms, starts: &self.histogram_starts }
    }

    /// A copy that also has the first and the last float of each of `hours`, and no start timestamps.
    pub(crate) fn with_ends_of(&self, hours: &[Summary]) -> Self {
        let ends = hours.iter().flat_map(|hour| [(hour.first_t, hour.first), (hour.last_t, hour.last)]);
        let floats: BTreeMap<i64, f64> = self.ts.iter().copied().zip(self.vs.iter().copied()).chain(ends).collect();
        let (ts, vs) = floats.into_iter().unzip();
        Self { ts, vs, histogram_ts: self.histogram_ts.clone(), histograms: self.histograms.clone(), ..Self::default() }
    }

    pub(super) fn clear(&mut self) {
        self.ts.clear();
        self.vs.clear();
        self.starts.clear();
        self.histogram_ts.clear();
        if !self.histograms.is_empty() {
            reuse::recycle(self.histograms.drain(..));
        }
        self.histogram_starts.clear();
    }

    /// Takes the samples of a stored series, leaving `columns` unspecified; `with_starts` keeps start timestamps.
    pub fn take(&mut self, columns: &mut Columns, with_starts: bool) {
        self.clear();
        // Every series that has ended has this marker, which would cost it the fast path.
        if columns.histograms.is_empty() && columns.values.pop_if(|v| is_stale(*v)).is_some() {
            columns.timestamps.pop();
            columns.starts.pop();
        }
        let only_floats = columns.histograms.is_empty() && !simd::any(&columns.values, is_stale);
        if only_floats {
            std::mem::swap(&mut self.ts, &mut columns.timestamps);
            std::mem::swap(&mut self.vs, &mut columns.values);
            if with_starts {
                std::mem::swap(&mut self.starts, &mut columns.starts);
            }
            return;
        }
        let keep_starts = with_starts && !columns.starts.is_empty();
        let mut histograms = columns.histograms.drain(..).peekable();
        for (i, (&t, &v)) in columns.timestamps.iter().zip(&columns.values).enumerate() {
            let histogram = histograms.next_if(|(at, _)| *at as usize == i);
            if is_stale(v) {
                continue;
            }
            if let Some((_, h)) = histogram {
                self.histogram_ts.push(t);
                self.histograms.push(h);
                if keep_starts {
                    self.histogram_starts.push(columns.starts[i]);
                }
                continue;
            }
            self.ts.push(t);
            self.vs.push(v);
            if keep_starts {
                self.starts.push(columns.starts[i]);
            }
        }
    }

    /// Takes the samples of a subquery's series.
    pub fn take_steps(&mut self, column: &Column, grid: StepGrid) {
        let floats = column.floats();
        self.clear();
        self.ts.reserve_exact(floats);
        self.vs.reserve_exact(floats);
        for (step, v) in column.each_float() {
            self.ts.push(grid.at(step));
            self.vs.push(v);
        }
        for (step, h) in &column.histograms {
            self.histogram_ts.push(grid.at(*step as usize));
            self.histograms.push(without_reset_hint(Arc::clone(h)));
        }
    }
}

/// Clears a `Reset` or `NotReset` hint. It refers to the previous sample, and subquery steps skip or repeat samples.
fn without_reset_hint(h: Arc<Histogram>) -> Arc<Histogram> {
    if matches!(h.reset_hint, ResetHint::Unknown | ResetHint::Gauge) {
        return h;
    }
    Arc::new(Histogram { reset_hint: ResetHint::Unknown, ..(*h).clone() })
}
