//! Start (created) timestamps of a chunk, run-length encoded because a counter keeps the same one for its lifetime.
//!
//! *Invariants:* there are no runs until a sample has a start timestamp. From then on, the runs cover every sample.
//!
//! *Not here:* the samples (`float`, `histogram`).

use super::Error;
use super::bits::{push_varint, push_zigzag, take_varint, take_zigzag};

/// The run-length encoded start timestamps of an open chunk.
#[derive(Debug, Clone, Default)]
pub struct StartRuns {
    /// `(sample count, start timestamp in milliseconds)`; a timestamp of 0 means none.
    runs: Vec<(u32, i64)>,
}

impl StartRuns {
    /// Whether no sample has a start timestamp.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn clear(&mut self) {
        self.runs.clear();
    }

    /// Records the start timestamp (0 for none) of the next sample, which is at `index` in the chunk.
    pub fn push(&mut self, index: usize, start: i64) {
        if self.runs.is_empty() {
            if start == 0 {
                return;
            }
            if index > 0 {
                self.runs.push((index as u32, 0));
            }
        }
        match self.runs.last_mut() {
            Some((n, last)) if *last == start => *n += 1,
            _ => self.runs.push((1, start)),
        }
    }

    /// The start timestamp of the last sample.
    #[inline]
    pub fn last(&self) -> i64 {
        self.runs.last().map_or(0, |(_, start)| *start)
    }

    pub fn heap_bytes(&self) -> usize {
        self.runs.capacity() * size_of::<(u32, i64)>()
    }

    /// Appends the encoded runs to `buf`.
    pub(super) fn write(&self, buf: &mut Vec<u8>) {
        let mut last = 0i64;
        for (n, start) in &self.runs {
            push_varint(buf, u64::from(*n));
            push_zigzag(buf, start.wrapping_sub(last));
            last = *start;
        }
    }

    /// Appends the start timestamps of a chunk's `len` samples to `out`.
    pub(super) fn read_into(mut encoded_runs: &[u8], len: usize, out: &mut Vec<i64>) -> Result<(), Error> {
        let (end, mut last) = (out.len() + len, 0i64);
        while !encoded_runs.is_empty() {
            let n = take_varint(&mut encoded_runs)?;
            last = last.wrapping_add(take_zigzag(&mut encoded_runs)?);
            if n > (end - out.len()) as u64 {
                return Err(Error::Malformed("more start timestamps than samples"));
            }
            out.resize(out.len() + n as usize, last);
        }
        if out.len() != end {
            return Err(Error::Malformed("fewer start timestamps than samples"));
        }
        Ok(())
    }
}
