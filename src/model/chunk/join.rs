//! Re-encodes consecutive float chunks of a series as one smaller chunk.
//!
//! *Invariants:* the result has the same samples and start timestamps, bit for bit.
//!
//! *Not here:* choosing the chunks (`head::repack`).

use std::ops::Range;

use super::packed::HEADER_LEN;
use super::{Chunk, Error, FloatEncoder, StartRuns, columnar};
use crate::Columns;

/// Returns one chunk with the samples of `chunks`, if that takes less memory. They must hold floats, ascend without
/// overlap, and lie within one window. `scratch` is a buffer for decoding.
pub fn join(chunks: &[Chunk], scratch: &mut Columns) -> Result<Option<Chunk>, Error> {
    scratch.clear();
    chunks.iter().try_for_each(|chunk| chunk.decode(scratch))?;
    if !(2..=columnar::MAX_SAMPLES).contains(&scratch.len()) {
        return Ok(None);
    }
    let starts = start_runs(scratch, 0..scratch.len());
    let bytes_before = chunks.iter().map(Chunk::heap_bytes).sum();
    let is_smaller = |chunk: &Chunk| chunk.heap_bytes() < bytes_before;
    let columnar = Some(in_columns(scratch, 0..scratch.len(), &starts, bytes_before)).filter(is_smaller);
    if columnar.is_some() || chunks.len() == 1 {
        return Ok(columnar);
    }
    // XOR suits these values better. Joining still saves the headers.
    Ok(in_rows(scratch, 0..scratch.len(), &starts).filter(is_smaller))
}

pub(super) fn start_runs(samples: &Columns, rows: Range<usize>) -> StartRuns {
    let mut runs = StartRuns::default();
    samples.starts.get(rows).into_iter().flatten().enumerate().for_each(|(at, start)| runs.push(at, *start));
    runs
}

pub(super) fn in_rows(samples: &Columns, rows: Range<usize>, starts: &StartRuns) -> Option<Chunk> {
    let mut encoder = FloatEncoder::default();
    rows.for_each(|at| encoder.push(samples.timestamps[at], samples.values[at]));
    encoder.finish(Some(starts))
}

pub(super) fn in_columns(samples: &Columns, rows: Range<usize>, starts: &StartRuns, capacity: usize) -> Chunk {
    let (timestamps, mut buf) = (&samples.timestamps[rows.clone()], Vec::with_capacity(capacity));
    buf.resize(HEADER_LEN - size_of::<i64>(), 0);
    buf.extend_from_slice(&timestamps[0].to_le_bytes());
    columnar::encode(timestamps, &samples.values[rows], &mut buf);
    Chunk::from_columns(timestamps.len() as u16, timestamps[timestamps.len() - 1], &buf, starts)
}
