//! Compresses the pages of histograms with zstd.
//!
//! A sample repeats most buckets of the one before. The standard levels search far back and so find older, worse
//! matches; tiny hash tables remember only the last few samples. Decision 22 has the figures.
//!
//! *Invariants:* the result is a standard zstd frame, and depends on the arguments and the [`Effort`] alone.
//!
//! *Not here:* what a page holds (`leaf_writer`).

use std::io;

use bytes::Bytes;
use zstd::bulk::Compressor;
use zstd::zstd_safe::{CParameter, Strategy, compress_bound};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::block) enum Effort {
    /// One pass.
    Fast,
    /// The smallest result of three searches, each of which is the best for some histograms.
    Thorough,
}

pub(crate) struct PageCompressor {
    searches: Vec<Compressor<'static>>,
    /// Finds matches of three bytes. It is too slow for more than one number a sample.
    short_search: Option<Compressor<'static>>,
    page: Vec<u8>,
    frame: Vec<u8>,
}

impl PageCompressor {
    pub(in crate::block) fn new(effort: Effort) -> io::Result<Self> {
        let mut searches = vec![near_search(8, 7)?];
        if effort == Effort::Thorough {
            searches.extend([near_search(6, 4)?, Compressor::new(9)?]);
        }
        let short_search = (effort == Effort::Thorough).then(short_search).transpose()?;
        Ok(Self { searches, short_search, page: Vec::new(), frame: Vec::new() })
    }

    /// Compresses the page that `write` appends. Also returns its size. A noisy page has no long matches.
    pub(super) fn compress(&mut self, is_noisy: bool, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<(Bytes, usize)> {
        self.page.clear();
        write(&mut self.page);
        self.frame.clear();
        self.frame.reserve(compress_bound(self.page.len()));
        let mut smallest = Bytes::new();
        let short_search = self.short_search.as_mut().filter(|_| is_noisy);
        for search in self.searches.iter_mut().chain(short_search) {
            let len = search.compress_to_buffer(&self.page, &mut self.frame)?;
            if smallest.is_empty() || len < smallest.len() {
                smallest = Bytes::copy_from_slice(&self.frame);
            }
        }
        Ok((smallest, self.page.len()))
    }
}

fn near_search(table_bits: u32, min_match: u32) -> io::Result<Compressor<'static>> {
    let mut search = Compressor::new(1)?;
    search.set_parameter(CParameter::Strategy(Strategy::ZSTD_dfast))?;
    search.set_parameter(CParameter::HashLog(table_bits))?;
    search.set_parameter(CParameter::ChainLog(table_bits))?;
    search.set_parameter(CParameter::MinMatch(min_match))?;
    Ok(search)
}

fn short_search() -> io::Result<Compressor<'static>> {
    let mut search = near_search(6, 3)?;
    search.set_parameter(CParameter::Strategy(Strategy::ZSTD_btopt))?;
    search.set_parameter(CParameter::TargetLength(8))?;
    Ok(search)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thorough_search_is_never_worse_than_level_9_or_a_fast_one() {
        let (mut counts, mut page, mut random) = ([1e4f64; 64], Vec::new(), 1u64);
        for _ in 0..128 {
            for _ in 0..4 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                counts[(random >> 58) as usize] += 1.0;
            }
            page.extend(counts.iter().flat_map(|count| count.to_le_bytes()));
        }
        let compress =
            |effort| PageCompressor::new(effort).unwrap().compress(false, |out| out.extend(&page)).unwrap().0;
        let [fast, thorough] = [Effort::Fast, Effort::Thorough].map(compress);
        for frame in [&fast, &thorough] {
            assert_eq!(zstd::bulk::decompress(frame, page.len()).unwrap(), page);
        }
        let high = zstd::bulk::compress(&page, 9).unwrap().len();
        assert!(thorough.len() <= high.min(fast.len()));
        assert!(fast.len() < page.len() / 10);
    }

    #[test]
    fn a_thorough_search_finds_the_first_digits_of_sums() {
        let sums = (0..4096u32).map(|n| 1e5 + 3.0 * f64::from(n) + f64::from(n).sqrt().sin());
        let page = Vec::from_iter(sums.flat_map(f64::to_le_bytes));
        let mut zstd = PageCompressor::new(Effort::Thorough).unwrap();
        let [usual, noisy] = [false, true].map(|is_noisy| zstd.compress(is_noisy, |out| out.extend(&page)).unwrap().0);
        assert_eq!(zstd::bulk::decompress(&noisy, page.len()).unwrap(), page);
        assert!(noisy.len() < usual.len(), "{} and {}", noisy.len(), usual.len());
    }
}
