//! The engine's only interface to storage.
//!
//! *Invariants:* the series of a [`SeriesSet`] are distinct. The samples of a series have strictly increasing
//! timestamps within the requested range.
//!
//! *Not here:* any storage. Implementations: `query::storage::source` (heads and blocks), `promql::memory`.

use futures::future::BoxFuture;

use crate::plan::HoursRequest;
use metrolith_model::error::Error;
use metrolith_model::histogram::runs::HistogramRuns;
use metrolith_model::hours::Summary;
use metrolith_model::{Columns, Labels, Matcher, SampleSelection};

/// A selector's request to storage.
#[derive(Debug, Clone, PartialEq)]
pub struct SelectRequest {
    /// A series must satisfy all matchers.
    pub matchers: Vec<Matcher>,
    /// The samples to read: a time range, and the part of it that each step uses. Both already include lookback, range
    /// and offset. The source may omit floats that no step uses.
    pub sight: SampleSelection,
}

/// Yields the samples of one series in chunks, so that a long range need not be in memory at once.
pub trait SampleCursor: Send {
    /// Clears `out` and fills it with the next samples (a chunk's worth); `false` when there are none left.
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error>;

    /// Appends all remaining samples to `out`.
    fn read_into(&mut self, out: &mut Columns, scratch: &mut Columns) -> Result<(), Error> {
        while self.next(scratch)? {
            out.append(scratch);
        }
        Ok(())
    }

    /// Whether [`SampleCursor::read_runs`] can read the series: it has only native histograms, and no summaries.
    fn has_runs(&self) -> bool {
        false
    }

    /// Like [`SampleCursor::read_into`], for a cursor that [has runs](SampleCursor::has_runs).
    fn read_runs(&mut self, out: &mut HistogramRuns) -> Result<(), Error> {
        let mut samples = Columns::default();
        while self.next(&mut samples)? {
            out.append_columns(&samples);
        }
        Ok(())
    }

    /// Appends the series' stored hourly summaries to `out`. Returns `false` if the cursor does not use summaries.
    ///
    /// A cursor that returns `true` yields only the samples that summaries cannot replace: those in the partial
    /// hours at the edges of windows, those in hours whose summary is missing or outdated, and the key samples of native
    /// histograms (`model::hours`).
    fn read_hours(&mut self, _out: &mut Vec<Summary>) -> Result<bool, Error> {
        Ok(false)
    }

    /// Asks the processor to load the first samples, which are about to be read.
    fn prefetch(&self) {}

    /// Creates a second cursor over the same samples, sharing the encoded data. Only called before the first read.
    fn fork(&self) -> Box<dyn SampleCursor>;
}

pub struct SelectedSeries {
    pub labels: Labels,
    /// Position in storage; reading in ascending order is cheapest. In a sorted set, the relative order of two
    /// series must depend only on their labels. A source that reads just as cheaply in the set's order sets 0 for all.
    pub place: u32,
    /// Number of the decode batch; 0 if the series is decoded individually. Series that have the same number and are
    /// adjacent by `place` are decoded together, so one thread should read them.
    pub batch: u32,
    pub cursor: Box<dyn SampleCursor>,
}

impl SelectedSeries {
    /// Duplicates the series for a second reader. Only valid before the first read.
    pub fn fork(&self) -> Self {
        let Self { labels, place, batch, cursor } = self;
        Self { labels: labels.clone(), place: *place, batch: *batch, cursor: cursor.fork() }
    }
}

/// The series that match a request.
#[derive(Default)]
pub struct SeriesSet {
    /// Sorted by labels, unless they come from [`Source::select_unsorted`].
    pub series: Vec<SelectedSeries>,
    /// Notes on data that is missing, as in a partial response.
    pub warnings: Vec<String>,
}

/// Storage as the engine sees it.
pub trait Source: Send + Sync {
    /// Returns all matching series with their samples in the range. Series without such samples may be omitted.
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>>;

    /// Like [`Source::select`], for series that are only counted. Their order is unspecified.
    fn select_unsorted<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select(request)
    }

    /// Like [`Source::select_unsorted`], for series that are counted in one group. Their labels are unspecified too.
    fn select_unlabelled<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select_unsorted(request)
    }

    /// Like [`Source::select`], but may return cursors that have hourly summaries; see [`SampleCursor::read_hours`].
    fn select_hours<'a>(
        &'a self,
        request: &'a SelectRequest,
        _hours: HoursRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        self.select(request)
    }
}
