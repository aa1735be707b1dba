//! Reads the input blocks of a job series by series.
//!
//! *Terms:* a *batch* is the adjacent series of an input that are fetched at once.
//!
//! *Invariants:* a cursor holds at most two batches, encoded, and one row group of exemplars. The length of a batch
//! adapts to the input's share of the job's memory.
//!
//! *Not here:* combining the inputs (`merge`, `rollup`).

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::try_join_all;

use super::CompactError;
use metrolith_model::error::{Error, Kind};
use metrolith_model::hours::{Aggregates, Summary};
use metrolith_model::{BlockName, Columns, Exemplar, Labels, SampleSelection, ShardKey, TimeRange};
use metrolith_storage::block::{self, ExemplarScan, HourSelection, OpenBlock, PackedHours, PackedSeries, SeriesRow};

/// Series per batch. Fewer would fetch the same pages again and again; the most are a row group.
const MIN_BATCH_LEN: usize = 32;
const FIRST_BATCH_LEN: usize = 1024;
const MAX_BATCH_LEN: usize = 4096;

/// The number of inputs that fetch at once.
const FETCH_CONCURRENCY: usize = 8;

/// A block that a job reads. The fields mean the same as those of [`MergeInput`](super::merge::MergeInput).
pub(super) struct InputBlock {
    pub name: BlockName,
    pub rank: (u64, u64),
    pub reader: OpenBlock,
    pub mask: Option<TimeRange>,
}

impl InputBlock {
    pub(super) fn error(&self, source: block::Error) -> CompactError {
        CompactError::Block { block: self.name.clone(), source }
    }
}

/// Whether a delete or retention hides any part of `inputs`.
pub(super) async fn hides_anything(inputs: &[InputBlock]) -> Result<bool, CompactError> {
    for input in inputs {
        if input.reader.hides_anything().await.map_err(|e| input.error(e))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// What a merge reads, and in how much memory.
#[derive(Clone)]
pub(super) struct MergeScope {
    pub range: TimeRange,
    /// Positions of shard keys.
    pub keys: RangeInclusive<u64>,
    /// For each input: the size of a batch, and of the series that are decoded at a time.
    pub input_bytes: usize,
}

impl MergeScope {
    /// Everything, for a job with a `budget` of bytes and this many `inputs`.
    pub(super) fn all(budget: usize, inputs: usize) -> Self {
        Self { range: TimeRange::all(), keys: 0..=u64::MAX, input_bytes: budget / 6 / inputs.max(1) }
    }
}

/// What one input has of a series, which may be nothing.
#[derive(Default)]
pub(super) struct SeriesPart {
    pub samples: Columns,
    pub hours: Vec<Summary>,
    pub exemplars: Vec<Exemplar>,
}

struct FetchedSeries {
    row: SeriesRow,
    samples: Option<PackedSeries>,
    hours: Option<PackedHours>,
}

pub(super) struct InputCursor {
    pub input: InputBlock,
    scope: MergeScope,
    fetched: VecDeque<FetchedSeries>,
    /// The next batch may be fetched once no more than this many series are left in `fetched`.
    low_len: usize,
    /// The first series that is not yet fetched.
    next_id: usize,
    batch_len: usize,
    exemplars: ExemplarScan,
}

impl InputCursor {
    /// Returns a cursor at the first series of each input.
    pub(super) async fn open_all(inputs: Vec<InputBlock>, scope: &MergeScope) -> Result<Vec<Self>, CompactError> {
        let new = |input: InputBlock| Self {
            scope: MergeScope { range: input.mask.unwrap_or(scope.range), ..scope.clone() },
            input: InputBlock { reader: input.reader.decoding_at_most(scope.input_bytes), ..input },
            fetched: VecDeque::new(),
            low_len: 0,
            next_id: 0,
            batch_len: FIRST_BATCH_LEN,
            exemplars: ExemplarScan::default(),
        };
        let mut cursors: Vec<Self> = inputs.into_iter().map(new).collect();
        Self::refill(&mut cursors).await?;
        Ok(cursors)
    }

    /// The labels and hash of the next series.
    pub(super) fn peek(&self) -> Option<(&Labels, u64)> {
        self.fetched.front().map(|series| (&series.row.labels, series.row.hash))
    }

    /// The share of the inputs' series that the cursors have passed.
    pub(super) fn share_passed(cursors: &[Self]) -> f64 {
        let passed: usize = cursors.iter().map(|cursor| cursor.next_id - cursor.fetched.len()).sum();
        let all: usize = cursors.iter().map(|cursor| cursor.input.reader.series_count()).sum();
        passed as f64 / all.max(1) as f64
    }

    /// Consumes and decodes the next series of `cursors[at]`.
    pub(super) async fn take(cursors: &mut [Self], at: usize) -> Result<SeriesPart, CompactError> {
        let (mut part, samples) = Self::take_packed(cursors, at).await?;
        let decoded = samples.map_or(Ok(()), |samples| samples.append_to(&mut part.samples));
        decoded.map(|()| part).map_err(|e| cursors[at].input.error(e))
    }

    /// Like [`InputCursor::take`], but returns the samples apart, and encoded.
    pub(super) async fn take_packed(
        cursors: &mut [Self],
        at: usize,
    ) -> Result<(SeriesPart, Option<PackedSeries>), CompactError> {
        let cursor = &mut cursors[at];
        let taken = cursor.pop().await.map_err(|e| cursor.input.error(e))?;
        if cursor.fetched.is_empty() {
            Box::pin(Self::refill(cursors)).await?;
        }
        Ok(taken)
    }

    async fn pop(&mut self) -> block::Result<(SeriesPart, Option<PackedSeries>)> {
        let mut part = SeriesPart::default();
        let Some(FetchedSeries { row, samples, hours }) = self.fetched.pop_front() else { return Ok((part, None)) };
        hours.map_or(Ok(()), |hours| hours.append_to(&mut part.hours))?;
        if self.input.mask.is_none() {
            part.exemplars = self.exemplars.take(&self.input.reader, &row, self.scope.range).await?;
        }
        Ok((part, samples))
    }

    /// Fetches for all cursors that are about to run out. Inputs tend to do so together, and then share the wait.
    async fn refill(cursors: &mut [Self]) -> Result<(), CompactError> {
        let mut fetches = Vec::new();
        for cursor in cursors {
            if cursor.is_low() {
                fetches.push(cursor.fill());
            }
            if fetches.len() == FETCH_CONCURRENCY {
                try_join_all(std::mem::take(&mut fetches)).await?;
            }
        }
        try_join_all(fetches).await.map(drop)
    }

    fn is_low(&self) -> bool {
        self.fetched.len() <= self.low_len && self.next_id < self.input.reader.series_count()
    }

    async fn fill(&mut self) -> Result<(), CompactError> {
        while self.is_low() {
            // Aligned batches end where pages and row groups do.
            let end = (self.next_id + 1).next_multiple_of(self.batch_len).min(self.input.reader.series_count());
            match self.fetch_until(end).await {
                Ok((batch, bytes)) => {
                    // Twice as many series must fit with room to spare, because a refused fetch is wasted.
                    if end - self.next_id == self.batch_len && bytes < self.scope.input_bytes / 5 * 2 {
                        self.batch_len = MAX_BATCH_LEN.min(2 * self.batch_len);
                    }
                    (self.next_id, self.low_len) = (end, batch.len() / 4);
                    self.fetched.extend(batch);
                }
                Err(block::Error::Refused(_)) if self.batch_len > MIN_BATCH_LEN => self.batch_len /= 2,
                Err(e) => return Err(self.input.error(e)),
            }
        }
        Ok(())
    }

    /// Returns the next series before the id `end`, and their size. Refuses a batch that is too large and can shrink.
    async fn fetch_until(&self, end: usize) -> block::Result<(Vec<FetchedSeries>, usize)> {
        let (reader, MergeScope { range, keys, input_bytes }) = (&self.input.reader, &self.scope);
        let mut rows = reader.rows_at(&Vec::from_iter(self.next_id as u32..end as u32)).await?;
        let has_key = |row: &SeriesRow| keys.contains(&ShardKey::of(row.hash, row.labels.canonical()).position());
        rows.retain(|row| (*keys == (0..=u64::MAX) || has_key(row)) && row.span.overlaps(range));
        let total = AtomicUsize::new(0);
        let admit = |bytes: usize| -> block::Result<()> {
            if total.fetch_add(bytes, Ordering::Relaxed) + bytes > *input_bytes && self.batch_len > MIN_BATCH_LEN {
                return Err(block::Error::Refused(Error::new(Kind::Internal, "the batch is too large")));
            }
            Ok(())
        };
        admit(rows.len() * size_of::<FetchedSeries>())?;
        let selection = HourSelection { samples: SampleSelection::from(*range), aggregates: Aggregates::ALL };
        let mut samples = reader.fetch_series(&rows, selection.samples, &admit).await?.into_iter().peekable();
        let mut hours = reader.fetch_hours(&rows, selection, &admit).await?.into_iter().peekable();
        let batch = rows.into_iter().map(|row| FetchedSeries {
            samples: samples.next_if(|packed| packed.labels == row.labels),
            hours: hours.next_if(|packed| packed.labels == row.labels),
            row,
        });
        Ok((batch.collect(), total.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compact::tests::{block as block_of, floats, labels};

    #[tokio::test]
    async fn a_cursor_holds_what_fits_and_returns_its_scope() {
        let series = |i: usize| {
            let exemplar = Exemplar { labels: Labels::empty(), value: i as f64, t: 1 };
            (labels("m", 1000 + i), floats(&[(i as i64, 1.0)]), vec![exemplar; i % 3])
        };
        for (input_bytes, held) in [(0, 1..=MIN_BATCH_LEN), (60_000, MIN_BATCH_LEN + 1..=200), (1 << 20, 201..=600)] {
            let input = block_of("a", 1, (0..600).map(series).collect()).await;
            let scope = MergeScope { range: TimeRange::all(), keys: 0..=u64::MAX / 2, input_bytes };
            let all: Vec<_> = input.reader.series(&[], scope.range).collect();
            let mut cursors = InputCursor::open_all(vec![input.into()], &scope).await.unwrap();
            let mut most_held = 0;
            for (i, (labels, hash)) in all.iter().enumerate().filter(|(_, (_, hash))| (0..=u64::MAX / 2).contains(hash))
            {
                most_held = cursors[0].fetched.len().max(most_held);
                assert_eq!(cursors[0].peek(), Some((labels, *hash)));
                let part = InputCursor::take(&mut cursors, 0).await.unwrap();
                assert_eq!((labels.clone(), part.samples, part.exemplars), series(i));
            }
            assert_eq!(cursors[0].peek(), None);
            assert!(held.contains(&most_held), "{most_held} series in {input_bytes} bytes");
        }
    }
}
