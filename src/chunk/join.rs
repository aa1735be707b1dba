//! Re-encodes consecutive float chunks of a series as one smaller chunk.
//!
//! *Invariants:* the result has the same samples and start timestamps, bit for bit.
//!
//! *Not here:* choosing the chunks (`head::repack`).

use super::packed::HEADER_LEN;
use super::{Chunk, Error, FloatEncoder, StartRuns, columnar};
use crate::model::Columns;

/// Returns one chunk with the samples of `chunks`, if that takes less memory. They must hold floats, ascend without
/// overlap, and lie within one window. `scratch` is a buffer for decoding.
pub(crate) fn join(chunks: &[Chunk], scratch: &mut Columns) -> Result<Option<Chunk>, Error> {
    scratch.clear();
    chunks.iter().try_for_each(|chunk| chunk.decode(scratch))?;
    if !(2..=columnar::MAX_SAMPLES).contains(&scratch.len()) {
        return Ok(None);
    }
    let mut starts = StartRuns::default();
    scratch.starts.iter().enumerate().for_each(|(at, start)| starts.push(at, *start));
    let bytes_before = chunks.iter().map(Chunk::heap_bytes).sum();
    let is_smaller = |chunk: &Chunk| chunk.heap_bytes() < bytes_before;
    let columnar = Some(in_columns(scratch, &starts, bytes_before)).filter(is_smaller);
    if columnar.is_some() || chunks.len() == 1 {
        return Ok(columnar);
    }
    // XOR suits these values better. Joining still saves the headers.
    let mut encoder = FloatEncoder::default();
    scratch.timestamps.iter().zip(&scratch.values).for_each(|(t, v)| encoder.push(*t, *v));
    Ok(encoder.finish(Some(&starts)).filter(is_smaller))
}

fn in_columns(samples: &Columns, starts: &StartRuns, capacity: usize) -> Chunk {
    let (timestamps, mut buf) = (&samples.timestamps, Vec::with_capacity(capacity));
    buf.resize(HEADER_LEN - size_of::<i64>(), 0);
    buf.extend_from_slice(&timestamps[0].to_le_bytes());
    columnar::encode(timestamps, &samples.values, &mut buf);
    Chunk::from_columns(timestamps.len() as u16, timestamps[timestamps.len() - 1], &buf, starts)
}
