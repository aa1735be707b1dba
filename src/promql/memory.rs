//! An in-memory query source.
//!
//! *Invariants:* series are returned sorted by labels. Reset hints of native histograms mimic a store that starts a
//! chunk at each reset: `Unknown` for a chunk's first histogram and `NotReset` for the rest.
//!
//! *Not here:* the text notation for samples (`series_values`), persistent storage (`head`, `block`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;

use crate::source::{SampleCursor, SelectRequest, SelectedSeries, SeriesSet, Source};
use metrolith_model::error::Error;
use metrolith_model::histogram::detect_reset;
use metrolith_model::matcher::all_match;
use metrolith_model::{Columns, Histogram, Labels, ResetHint, SampleSelection, is_stale};

/// Simulated chunks end at multiples of this interval.
const CHUNK_SPAN_MS: i64 = 24 * 3600 * 1000;

/// One sample to append.
#[derive(Debug, Clone, PartialEq)]
pub enum Point {
    Float(f64),
    Histogram(Arc<Histogram>),
}

#[derive(Debug, Clone, Default)]
pub struct MemorySource {
    series: BTreeMap<Labels, Arc<Columns>>,
}

impl MemorySource {
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a sample with its start timestamp (0 if unset), or returns the reason for rejecting it.
    pub fn append(&mut self, labels: &Labels, t: i64, start: i64, point: &Point) -> Result<(), String> {
        let columns = Arc::make_mut(self.series.entry(labels.clone()).or_default());
        if let Some(&last) = columns.timestamps.last() {
            if t < last {
                return Err(format!("{labels}: out of order sample at {t}, newest is {last}"));
            }
            if t == last {
                return if equals_last_sample(columns, point) {
                    Ok(())
                } else {
                    Err(format!("{labels}: duplicate sample for timestamp {t}"))
                };
            }
        }
        match point {
            // A stale marker that follows a histogram is stored as a histogram.
            Point::Float(v) if is_stale(*v) && ends_with_histogram(columns) => {
                columns.push_histogram(t, Arc::new(Histogram { sum: *v, ..Histogram::default() }));
            }
            Point::Float(v) => columns.push_float(t, *v),
            Point::Histogram(h) => {
                h.validate().map_err(|e| format!("{labels}: {e}"))?;
                let hint = hint_for(columns, t, h);
                columns.push_histogram(t, Arc::new(Histogram { reset_hint: hint, ..(**h).clone() }));
            }
        }
        columns.set_last_start(start);
        Ok(())
    }

    /// Stores a complete series, replacing any with the same labels.
    pub fn insert(&mut self, labels: Labels, samples: Columns) {
        self.series.insert(labels, Arc::new(samples));
    }

    /// All series with their samples, sorted by labels.
    pub fn iter(&self) -> impl Iterator<Item = (&Labels, &Columns)> {
        self.series.iter().map(|(labels, samples)| (labels, &**samples))
    }

    /// Number of series.
    pub fn len(&self) -> usize {
        self.series.len()
    }

    pub fn is_empty(&self) -> bool {
        self.series.is_empty()
    }
}

fn equals_last_sample(columns: &Columns, point: &Point) -> bool {
    let at = columns.len() - 1;
    match (point, columns.histogram(at)) {
        (Point::Float(v), None) => v.to_bits() == columns.values[at].to_bits(),
        (Point::Histogram(h), Some(stored)) => Histogram { reset_hint: h.reset_hint, ..(**stored).clone() } == **h,
        _ => false,
    }
}

fn ends_with_histogram(columns: &Columns) -> bool {
    columns.histograms.last().is_some_and(|(i, _)| *i as usize + 1 == columns.len())
}

/// The reset hint that `h` gets when appended to `columns`.
fn hint_for(columns: &Columns, t: i64, h: &Histogram) -> ResetHint {
    if h.reset_hint == ResetHint::Gauge {
        return ResetHint::Gauge;
    }
    let (Some((_, previous)), Some(&last)) = (columns.histograms.last(), columns.timestamps.last()) else {
        return ResetHint::Unknown;
    };
    let starts_chunk = !ends_with_histogram(columns)
        || previous.reset_hint == ResetHint::Gauge
        || (previous.is_stale() && !h.is_stale())
        || t.div_euclid(CHUNK_SPAN_MS) != last.div_euclid(CHUNK_SPAN_MS)
        || previous.schema != h.schema
        || previous.zero_threshold != h.zero_threshold
        || previous.custom_values != h.custom_values
        || detect_reset(h, previous);
    if starts_chunk { ResetHint::Unknown } else { ResetHint::NotReset }
}

/// A cursor over the selected ones of `samples`.
pub fn cursor_over(samples: Columns, selection: SampleSelection) -> Box<dyn SampleCursor> {
    Box::new(MemoryCursor { samples: Arc::new(samples), selection, done: false })
}

/// Yields all requested samples in one call to `next`.
#[derive(Clone)]
struct MemoryCursor {
    samples: Arc<Columns>,
    selection: SampleSelection,
    done: bool,
}

impl SampleCursor for MemoryCursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        out.clear();
        if std::mem::replace(&mut self.done, true) {
            return Ok(false);
        }
        let samples = &self.samples;
        // As in blocks, skip no samples if there are histograms: reset hints only hold between adjacent samples.
        let selection = if samples.histograms.is_empty() { self.selection } else { self.selection.range.into() };
        for run in selection.runs(&samples.timestamps) {
            let base = out.len();
            out.timestamps.extend_from_slice(&samples.timestamps[run.clone()]);
            out.values.extend_from_slice(&samples.values[run.clone()]);
            if !samples.starts.is_empty() {
                out.starts.extend_from_slice(&samples.starts[run.clone()]);
            }
            let histograms = samples.histograms.iter().filter(|(i, _)| run.contains(&(*i as usize)));
            out.histograms.extend(histograms.map(|(i, h)| ((*i as usize - run.start + base) as u32, Arc::clone(h))));
        }
        Ok(!out.is_empty())
    }

    fn has_runs(&self) -> bool {
        self.samples.histograms.len() == self.samples.len()
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(self.clone())
    }
}

impl Source for MemorySource {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(async move {
            let matching = self.series.iter().filter(|(l, _)| all_match(&request.matchers, l.canonical()));
            // This source has no storage order (`place`) and no decode batches, so both are 0.
            // `sight` is the selection of samples that the query reads.
            let series = matching.map(|(labels, samples)| SelectedSeries {
                labels: labels.clone(),
                place: 0,
                batch: 0,
                cursor: Box::new(MemoryCursor { samples: Arc::clone(samples), selection: request.sight, done: false }),
            });
            Ok(SeriesSet { series: series.collect(), warnings: Vec::new() })
        })
    }
}
