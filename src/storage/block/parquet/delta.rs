//! Streaming decoder for Parquet's `DELTA_BINARY_PACKED` integers.
//!
//! *Invariants:* malformed input never causes an out-of-bounds read; memory use is one miniblock.
//!
//! *Not here:* writing (the `parquet` crate does), bits (`model::unpack`), nulls and rows (`levels`).
//!
//! Spec: parquet-format, Encodings.md, "Delta Encoding". The crate's generic decoder is three times slower.

use metrolith_model::codec::{take_varint, unzigzag};
use metrolith_model::unpack::{Sums, sum_of_64, unpack};

/// Largest miniblock accepted; the `parquet` crate writes 64 values.
const MAX_MINIBLOCK: usize = 1024;

/// A cursor over the integers of a page.
#[derive(Clone)]
pub(super) struct DeltaReader<'a> {
    bytes: &'a [u8],
    /// Number of unread values, including those already in `decoded`.
    left: usize,
    /// Number of values per miniblock.
    miniblock: usize,
    /// Number of miniblocks per block of the delta encoding.
    miniblocks: usize,
    /// Bit widths of the remaining miniblocks of the current block.
    widths: &'a [u8],
    /// The distance from the end of `widths` to the end of the page.
    after_widths: usize,
    min_delta: i64,
    last: i64,
    decoded: Vec<i64>,
    /// Index of the next unread value in `decoded`.
    at: usize,
}

/// A reader that does not borrow its page.
pub(super) struct SuspendedReader {
    reader: DeltaReader<'static>,
    unread_bytes: usize,
    unread_widths: usize,
}

impl SuspendedReader {
    /// `page` must end with the bytes that the reader was created with.
    #[inline]
    pub(super) fn resume(self, page: &[u8]) -> DeltaReader<'_> {
        let widths_end = page.len() - self.reader.after_widths;
        let widths = &page[widths_end - self.unread_widths..widths_end];
        DeltaReader { bytes: &page[page.len() - self.unread_bytes..], widths, ..self.reader }
    }
}

impl<'a> DeltaReader<'a> {
    /// Parses the header at the start of `bytes`.
    pub(super) fn new(bytes: &'a [u8]) -> Result<Self, String> {
        let mut reader = Self {
            bytes,
            left: 0,
            miniblock: 0,
            miniblocks: 0,
            widths: &[],
            after_widths: 0,
            min_delta: 0,
            last: 0,
            decoded: Vec::new(),
            at: 0,
        };
        let block = reader.varint()?;
        let miniblocks = reader.varint()?;
        let left = reader.varint()?;
        let miniblock = block.checked_div(miniblocks).unwrap_or(0);
        if miniblock == 0 || miniblock % 8 != 0 || miniblock > MAX_MINIBLOCK as u64 || miniblock * miniblocks != block {
            return Err(format!("invalid delta block size: {block} values in {miniblocks} miniblocks"));
        }
        reader.last = reader.zigzag()?;
        (reader.miniblock, reader.miniblocks) = (miniblock as usize, miniblocks as usize);
        reader.left = usize::try_from(left).map_err(|_| format!("too many integers: {left}"))?;
        if left > 0 {
            // The first value is stored in the header.
            reader.decoded.reserve_exact(miniblock as usize);
            reader.decoded.push(reader.last);
        }
        Ok(reader)
    }

    #[inline]
    pub(super) fn suspend(self) -> SuspendedReader {
        let Self { bytes, left, miniblock, miniblocks, widths, after_widths, min_delta, last, decoded, at } = self;
        let reader = DeltaReader {
            bytes: &[],
            left,
            miniblock,
            miniblocks,
            widths: &[],
            after_widths,
            min_delta,
            last,
            decoded,
            at,
        };
        SuspendedReader { reader, unread_bytes: bytes.len(), unread_widths: widths.len() }
    }

    /// Passes the next `n` values to `each`, in batches.
    pub(super) fn take(&mut self, mut n: usize, mut each: impl FnMut(&[i64])) -> Result<(), String> {
        self.consume(n)?;
        while n > 0 {
            if self.at == self.decoded.len() {
                self.decode(self.left + n)?;
            }
            let end = self.decoded.len().min(self.at + n);
            each(&self.decoded[self.at..end]);
            n -= end - self.at;
            self.at = end;
        }
        Ok(())
    }

    pub(super) fn skip(&mut self, mut n: usize) -> Result<(), String> {
        self.consume(n)?;
        while n > self.decoded.len() - self.at {
            (n, self.at) = (n - (self.decoded.len() - self.at), self.decoded.len());
            match n >= self.miniblock && self.skip_miniblock()? {
                true => n -= self.miniblock,
                false => self.decode(self.left + n)?,
            }
        }
        self.at += n;
        Ok(())
    }

    /// Passes the next miniblock, which must be full, by the sum of its deltas. Returns `false` if it must be decoded.
    fn skip_miniblock(&mut self) -> Result<bool, String> {
        let width = self.next_width()?;
        let Some(sum) = sum_of_64(self.bytes, width).filter(|_| self.miniblock == 64) else { return Ok(false) };
        self.last = self.last.wrapping_add(sum).wrapping_add(self.min_delta.wrapping_mul(64));
        (self.widths, self.bytes) = (&self.widths[1..], &self.bytes[8 * width..]);
        Ok(true)
    }

    #[inline]
    fn consume(&mut self, n: usize) -> Result<(), String> {
        self.left =
            self.left.checked_sub(n).ok_or_else(|| format!("expected {n} integers, only {} are left", self.left))?;
        Ok(())
    }

    /// The bit width of the next miniblock. Reads the header of the next block if necessary.
    #[inline]
    fn next_width(&mut self) -> Result<usize, String> {
        if self.widths.is_empty() {
            self.min_delta = self.zigzag()?;
            let (widths, rest) = self.bytes.split_at_checked(self.miniblocks).ok_or("truncated delta block")?;
            (self.widths, self.bytes, self.after_widths) = (widths, rest, rest.len());
        }
        Ok(usize::from(*self.widths.first().ok_or("truncated delta block")?))
    }

    /// Decodes the next miniblock; `left` values remain in the page.
    fn decode(&mut self, left: usize) -> Result<(), String> {
        let width = self.next_width()?;
        self.widths = &self.widths[1..];
        if width > 64 {
            return Err(format!("invalid bit width {width}"));
        }
        let padded_len = self.miniblock / 8 * width;
        let value_count = self.miniblock.min(left);
        // The last miniblock may be unpadded.
        let used = (value_count * width).div_ceil(8);
        if used > self.bytes.len() {
            return Err("truncated delta block".into());
        }
        self.decoded.resize(value_count, 0);
        self.at = 0;
        // Pass the following bytes too, because values are loaded a word at a time.
        unpack(self.bytes, width, Sums::new(self.last, self.min_delta), &mut self.decoded);
        self.last = self.decoded.last().copied().unwrap_or(self.last);
        self.bytes = &self.bytes[padded_len.min(self.bytes.len())..];
        Ok(())
    }

    fn varint(&mut self) -> Result<u64, String> {
        take_varint(&mut self.bytes).map_err(|_| "truncated or overlong varint in a delta block".into())
    }

    fn zigzag(&mut self) -> Result<i64, String> {
        self.varint().map(unzigzag)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parquet::basic::Encoding;
    use parquet::data_type::Int64Type;
    use parquet::file::properties::WriterProperties;
    use parquet::file::reader::{FileReader, SerializedFileReader};
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;
    use proptest::prelude::*;

    use super::*;

    /// Encodes `values` as one page with the `parquet` crate.
    fn encoded(values: &[i64]) -> Vec<u8> {
        let schema = Arc::new(parse_message_type("message m { required int64 v; }").unwrap());
        let properties = WriterProperties::builder()
            .set_dictionary_enabled(false)
            .set_encoding(Encoding::DELTA_BINARY_PACKED)
            .build();
        let mut file = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties)).unwrap();
        let mut group = file.next_row_group().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(values, None, None).unwrap();
        column.close().unwrap();
        group.close().unwrap();
        let reader = SerializedFileReader::new(Bytes::from(file.into_inner().unwrap())).unwrap();
        let mut pages = reader.get_row_group(0).unwrap().get_column_page_reader(0).unwrap();
        pages.get_next_page().unwrap().unwrap().buffer().to_vec()
    }

    fn decoded(bytes: &[u8], batch_sizes: &[usize]) -> Result<Vec<i64>, String> {
        let mut reader = DeltaReader::new(bytes)?;
        let mut out = Vec::new();
        for n in batch_sizes {
            reader.take(*n, |values| out.extend_from_slice(values))?;
        }
        Ok(out)
    }

    #[test]
    fn skips_and_takes() {
        let values: Vec<i64> = (0..1000).map(|i| i * i).collect();
        let bytes = encoded(&values);
        let mut reader = DeltaReader::new(&bytes).unwrap();
        let mut out = Vec::new();
        reader.skip(70).unwrap();
        reader.take(200, |v| out.extend_from_slice(v)).unwrap();
        assert_eq!(out, values[70..270]);
        assert!(reader.skip(731).is_err(), "skips past the end");
    }

    proptest! {
        #[test]
        fn a_skip_leads_to_the_same_values(bits in 0u32..20, seed in any::<i64>(), skipped in 0usize..=700) {
            let values: Vec<i64> = (0..700).map(|i| (seed.wrapping_mul(i * i) >> 40 & ((1 << bits) - 1)) - i).collect();
            let (bytes, mut rest) = (encoded(&values), Vec::new());
            let mut reader = DeltaReader::new(&bytes).unwrap();
            reader.skip(skipped / 3).and_then(|()| reader.skip(skipped - skipped / 3)).unwrap();
            reader.take(700 - skipped, |values| rest.extend_from_slice(values)).unwrap();
            prop_assert_eq!(rest, &values[skipped..]);
        }

        #[test]
        fn arbitrary_values_round_trip(
            values in prop::collection::vec(prop_oneof![any::<i64>(), 0i64..100, -5_000_000i64..5_000_000], 1..400),
            split in 0usize..400,
        ) {
            let split = split.min(values.len());
            let found = decoded(&encoded(&values), &[split, values.len() - split]);
            prop_assert_eq!(found, Ok(values));
        }

        #[test]
        fn reads_every_width(width in 0u32..64, seed in any::<u64>(), n in 1usize..300) {
            let mut x = seed | 1;
            let values: Vec<i64> = (0..n).map(|_| {
                x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (x >> (63 - width)) as i64
            }).collect();
            prop_assert_eq!(decoded(&encoded(&values), &[n]), Ok(values));
        }

        #[test]
        fn skipping_does_not_change_later_values(
            values in prop::collection::vec(prop_oneof![any::<i64>(), 0i64..100], 1..1500),
            steps in prop::collection::vec((0usize..300, 0usize..9), 1..20),
        ) {
            let bytes = encoded(&values);
            let (mut reader, mut at) = (DeltaReader::new(&bytes).unwrap(), 0);
            for (skip, take) in steps {
                if at + skip + take > values.len() {
                    break;
                }
                let mut found = Vec::new();
                reader.skip(skip).unwrap();
                reader.take(take, |values| found.extend_from_slice(values)).unwrap();
                prop_assert_eq!(&found, &values[at + skip..at + skip + take]);
                at += skip + take;
            }
        }

        #[test]
        fn survives_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200), n in 0usize..5000) {
            let _ = decoded(&bytes, &[n, n]);
        }

        #[test]
        fn survives_truncated_input(values in prop::collection::vec(any::<i32>(), 1..300), cut in 0usize..2000) {
            let values: Vec<i64> = values.into_iter().map(i64::from).collect();
            let mut bytes = encoded(&values);
            bytes.truncate(cut);
            if let Ok(found) = decoded(&bytes, &[values.len()]) {
                prop_assert_eq!(found, values);
            }
        }
    }
}
