//! The results that a reduced part holds in place of series, and their encoding.
//!
//! *Not here:* computing them (`reduction`, `cardinality`).

use std::ops::Range;

use super::fields::{SectionError, take_text, take_u32, take_u64};
use metrolith_model::TimeRange;
use metrolith_model::chunk::Chunk;
use metrolith_model::chunk::bits::{push_varint, push_zigzag, take_varint, take_zigzag};
use metrolith_model::codec::put_str;

/// Series counts per label pair. They are copied out of the head because aggregating takes longer than copying.
#[derive(Debug, Clone, Default)]
pub struct LabelPairs {
    /// Number of selected series.
    pub series: u64,
    pub(super) names: Vec<Box<str>>,
    /// Index into `names`, end offset of the value in `texts`, number of series.
    values: Vec<(u32, usize, u64)>,
    texts: String,
}

impl LabelPairs {
    /// Name, value and number of series, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        self.by_name(usize::MAX).flat_map(|(name, values)| values.map(move |(value, series)| (name, value, series)))
    }

    /// Each name with its values and their numbers of series, `max` values at a time.
    pub fn by_name(&self, max: usize) -> impl Iterator<Item = (&str, impl Iterator<Item = (&str, u64)>)> {
        let mut next = 0;
        self.values.chunk_by(|a, b| a.0 == b.0).flat_map(move |values| values.chunks(max)).map(move |values| {
            let mut begin = std::mem::replace(&mut next, values[values.len() - 1].1);
            let counts = values
                .iter()
                .map(move |(_, end, series)| (&self.texts[std::mem::replace(&mut begin, *end)..*end], *series));
            (&*self.names[values[0].0 as usize], counts)
        })
    }

    /// Adds a value of the last name.
    #[inline]
    pub(super) fn push(&mut self, value: &str, series: u64) {
        self.texts.push_str(value);
        self.values.push((self.names.len() as u32 - 1, self.texts.len(), series));
    }

    pub(super) fn bytes(&self) -> usize {
        self.texts.capacity() + size_of_val(&*self.values) + size_of_val(&*self.names)
    }
}

/// One or more chunks of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkSpan {
    pub range: TimeRange,
    pub samples: u64,
    pub bytes: u64,
}

impl ChunkSpan {
    #[inline]
    pub(super) fn of(chunk: &Chunk) -> Self {
        Self { range: chunk.range(), samples: chunk.len() as u64, bytes: chunk.bytes().len() as u64 }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Outline<'a> {
    pub hash: u64,
    pub value: &'a str,
    pub spans: &'a [ChunkSpan],
}

impl Outline<'_> {
    pub(super) fn push(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash.to_le_bytes());
        put_str(out, self.value);
        push_varint(out, self.spans.len() as u64);
        for ChunkSpan { range, samples, bytes } in self.spans {
            push_zigzag(out, range.start);
            [range.end.abs_diff(range.start), *samples, *bytes].into_iter().for_each(|n| push_varint(out, n));
        }
    }
}

/// The empty pair stands for all series.
pub(super) fn push_pair_count(out: &mut Vec<u8>, (name, value, series): (&str, &str, u64)) {
    put_str(out, name);
    put_str(out, value);
    push_varint(out, series);
}

/// Empty in any head but that of a reduced part.
#[derive(Debug, Default)]
pub(super) struct Reduced {
    pub pairs: LabelPairs,
    /// Each hash, with its parts of `values` and `spans`.
    outlines: Vec<(u64, Range<usize>, Range<usize>)>,
    values: String,
    spans: Vec<ChunkSpan>,
}

impl Reduced {
    pub(super) fn take_pair_counts(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        for _ in 0..take_varint(data)? {
            let (name, value, series) = (take_text(data)?, take_text(data)?, take_u32(data)?.into());
            if value.is_empty() {
                self.pairs.series = series;
                continue;
            }
            if self.pairs.names.last().is_none_or(|last| **last != *name) {
                self.pairs.names.push(name.into());
            }
            self.pairs.push(value, series);
        }
        Ok(())
    }

    pub(super) fn take_outlines(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        for _ in 0..take_varint(data)? {
            let (hash, value_at, spans_at) = (take_u64(data)?, self.values.len(), self.spans.len());
            self.values.push_str(take_text(data)?);
            for _ in 0..take_varint(data)? {
                let start = take_zigzag(data)?;
                let range = TimeRange::new(start, start.saturating_add(take_u32(data)?.into()));
                self.spans.push(ChunkSpan { range, samples: take_varint(data)?, bytes: take_varint(data)? });
            }
            self.outlines.push((hash, value_at..self.values.len(), spans_at..self.spans.len()));
        }
        Ok(())
    }

    pub(super) fn outlines(&self) -> impl Iterator<Item = Outline<'_>> {
        self.outlines.iter().cloned().map(|(hash, value, spans)| Outline {
            hash,
            value: &self.values[value],
            spans: &self.spans[spans],
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.pairs.bytes() + size_of_val(&*self.outlines) + self.values.len() + size_of_val(&*self.spans)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        /// Mostly small bytes, so that counts and lengths fit the input.
        #[test]
        fn any_bytes_decode_to_fewer_items_or_an_error(bytes in vec(prop_oneof![9 => 0..4u8, 1 => any::<u8>()], 0..80)) {
            let mut reduced = Reduced::default();
            if reduced.take_pair_counts(&mut &bytes[..]).is_ok() {
                prop_assert!(reduced.pairs.iter().map(|(_, value, _)| 3 + value.len()).sum::<usize>() < bytes.len());
            }
            if reduced.take_outlines(&mut &bytes[..]).is_ok() {
                prop_assert!(reduced.outlines().map(|outline| 10 + 4 * outline.spans.len()).sum::<usize>() < bytes.len());
            }
        }
    }
}
