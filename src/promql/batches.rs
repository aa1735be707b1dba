//! Selections that storage hands over in batches, because they are too large to hold at once.
//!
//! *Invariants:* the batches of a request together equal its [`SeriesSet`]. Each is sorted like that, and all its series
//! precede those of the next batch in reading order (`SelectedSeries::place`).
//!
//! *Not here:* consuming batches (`exec::pipeline::pass`), producing them (`query::storage::scan`).

use futures::future::BoxFuture;

use crate::plan::HoursRequest;
use crate::plan::estimated::EstimateRequest;
use crate::source::{SelectRequest, SeriesSet, Source};
use metrolith_model::error::Error;

/// Names a method of [`Source`].
#[derive(Debug, Clone, Copy)]
pub enum SelectKind {
    Sorted,
    Unsorted,
    Unlabelled,
    Hours(HoursRequest),
    /// Has no method: a plain source has all its raw samples.
    Estimated(EstimateRequest),
}

impl SelectKind {
    pub fn select<'a>(
        self,
        source: &'a dyn Source,
        request: &'a SelectRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        match self {
            Self::Sorted | Self::Estimated(_) => source.select(request),
            Self::Unsorted => source.select_unsorted(request),
            Self::Unlabelled => source.select_unlabelled(request),
            Self::Hours(hours) => source.select_hours(request, hours),
        }
    }
}

/// The outcome of reading on in a selection.
pub enum NextBatch {
    Series(SeriesSet),
    /// Storage must read the series in another way. The batches so far are void, and the reader must rewind.
    Restart,
    End,
}

/// Reads a selection batch by batch, any number of times.
pub trait SeriesBatches: Send {
    /// Blocks while it fetches. The previous batch must have been dropped, because its memory is released.
    fn next(&mut self) -> Result<NextBatch, Error>;

    /// Goes back to the first series.
    fn rewind(&mut self);
}

/// The answer to a request. If there are `batches`, `set` has only warnings.
#[derive(Default)]
pub struct Selected<'a> {
    pub set: SeriesSet,
    pub batches: Option<Box<dyn SeriesBatches + 'a>>,
}

impl From<SeriesSet> for Selected<'_> {
    fn from(set: SeriesSet) -> Self {
        Self { set, batches: None }
    }
}

/// Whether the caller of a select can take batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Whole,
    WholeOrBatches,
    /// Like `WholeOrBatches`. A select fails as `Limited`, before it reads samples, if one head has more series, or if
    /// the blocks have more at one time.
    UpTo {
        head_series: u64,
        block_series: u64,
    },
}

/// Storage that can answer in batches.
pub trait BatchSource: Send + Sync {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        delivery: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>>;

    fn select_whole<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
    ) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let selected = self.select_as(request, kind, Delivery::Whole);
        Box::pin(async move { Ok(selected.await?.set) })
    }
}

/// A source that never answers in batches.
pub(crate) struct Unbatched<'s>(pub(crate) &'s dyn Source);

impl BatchSource for Unbatched<'_> {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        _: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        Box::pin(async move { kind.select(self.0, request).await.map(Selected::from) })
    }
}
