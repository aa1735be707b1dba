//! Writes small TSDB blocks with an index of version 3, and reads blocks whole.
//!
//! *Invariants:* the writer shares no code with the reader but the varints, and sorts neither symbols nor series.
//!
//! *Not here:* encoding chunks (`chunk::prometheus`).

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use tempfile::TempDir;

use crate::tsdb::{Damage, TsdbBlock};
use crate::{Error, Series};
use metrolith_model::chunk::bits::{push_varint, push_zigzag};
use metrolith_model::chunk::prometheus::{PrometheusChunk, PrometheusEncoder};
use metrolith_model::{Histogram, Labels, TimeRange};

#[derive(Default)]
pub(super) struct Fixture {
    symbols: Vec<String>,
    /// The symbol references and the encoded chunk list of each series.
    entries: Vec<(Vec<u64>, Vec<u8>)>,
    /// The chunk files without their header.
    finished_files: Vec<Vec<u8>>,
    file: Vec<u8>,
    tombstones: Vec<(usize, i64, i64)>,
}

impl Fixture {
    pub(super) fn series(self, pairs: &str, chunks: Vec<PrometheusChunk>) -> Self {
        self.encoded_series(pairs, chunks.into_iter().map(|chunk| (chunk.encoding as u8, chunk)).collect())
    }

    /// Each chunk comes with the number of its encoding.
    pub(super) fn encoded_series(mut self, pairs: &str, chunks: Vec<(u8, PrometheusChunk)>) -> Self {
        let first = self.symbols.len() as u64;
        self.symbols.extend(pairs.split([' ', '=']).map(String::from));
        let (mut list, mut previous) = (Vec::new(), None);
        push_varint(&mut list, chunks.len() as u64);
        for (encoding, chunk) in chunks {
            let reference = ((self.finished_files.len() as i64) << 32) + 8 + self.file.len() as i64;
            push_varint(&mut self.file, chunk.bytes.len() as u64);
            self.file.extend(with_crc(&[&[encoding], &chunk.bytes[..]].concat()));
            match previous {
                None => push_zigzag(&mut list, chunk.min_t),
                Some((max_t, _)) => push_varint(&mut list, chunk.min_t.wrapping_sub(max_t) as u64),
            }
            push_varint(&mut list, (chunk.max_t - chunk.min_t) as u64);
            match previous.replace((chunk.max_t, reference)) {
                None => push_varint(&mut list, reference as u64),
                Some((_, before)) => push_zigzag(&mut list, reference - before),
            }
        }
        self.entries.push(((first..self.symbols.len() as u64).collect(), list));
        self
    }

    /// Makes the first series name each of its labels `times` times.
    pub(super) fn repeat_labels(mut self, times: usize) -> Self {
        self.entries[0].0 = self.entries[0].0.repeat(times);
        self
    }

    pub(super) fn next_file(mut self) -> Self {
        self.finished_files.push(std::mem::take(&mut self.file));
        self
    }

    pub(super) fn delete(mut self, series: usize, min_t: i64, max_t: i64) -> Self {
        self.tombstones.push((series, min_t, max_t));
        self
    }

    pub(super) fn write(&self) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, parts: &[&[u8]]| fs::write(dir.path().join(name), parts.concat()).unwrap();
        fs::create_dir(dir.path().join("chunks")).unwrap();
        for (i, file) in self.finished_files.iter().chain([&self.file]).enumerate() {
            write(&format!("chunks/{:06}", i + 1), &[&[0x85, 0xbd, 0x40, 0xdd, 1, 0, 0, 0], file]);
        }
        let (index, references) = self.index();
        write("index", &[&index]);
        let mut tombstones = Vec::new();
        for (series, min_t, max_t) in &self.tombstones {
            push_varint(&mut tombstones, references[*series].into());
            push_zigzag(&mut tombstones, *min_t);
            push_zigzag(&mut tombstones, *max_t);
        }
        if !tombstones.is_empty() {
            write("tombstones", &[&[0x01, 0x30, 0xba, 0x30, 1], &with_crc(&tombstones)]);
        }
        dir
    }

    fn index(&self) -> (Vec<u8>, Vec<u32>) {
        let (mut index, mut symbols, mut references) = (vec![0xba, 0xaa, 0xd7, 0x00, 3], Vec::new(), Vec::new());
        for symbol in &self.symbols {
            push_varint(&mut symbols, symbol.len() as u64);
            symbols.extend(symbol.bytes());
        }
        let symbols_at = push_section(&mut index, self.symbols.len(), &symbols);
        for (symbols, chunks) in &self.entries {
            let mut content = Vec::new();
            push_varint(&mut content, symbols.len() as u64 / 2);
            symbols.iter().for_each(|symbol| push_varint(&mut content, *symbol));
            content.extend(chunks);
            index.resize(index.len().next_multiple_of(16), 0);
            references.push(index.len() as u32 / 16);
            push_varint(&mut index, content.len() as u64);
            index.extend(with_crc(&content));
        }
        let list: Vec<u8> = references.iter().flat_map(|reference| reference.to_be_bytes()).collect();
        let mut table = vec![2, 0, 0];
        push_varint(&mut table, push_section(&mut index, references.len(), &list));
        let table_at = push_section(&mut index, 1, &table);
        index.extend(with_crc([symbols_at, 0, 0, 0, 0, table_at].map(u64::to_be_bytes).as_flattened()));
        (index, references)
    }
}

fn push_section(index: &mut Vec<u8>, count: usize, items: &[u8]) -> u64 {
    let at = index.len() as u64;
    index.extend((items.len() as u32 + 4).to_be_bytes());
    index.extend(with_crc(&[&(count as u32).to_be_bytes(), items].concat()));
    at
}

fn with_crc(content: &[u8]) -> Vec<u8> {
    [content, &crc32c::crc32c(content).to_be_bytes()].concat()
}

pub(super) fn floats(samples: &[(i64, f64)]) -> Vec<PrometheusChunk> {
    let mut encoder = PrometheusEncoder::default();
    let full: Vec<_> = samples.iter().filter_map(|(t, v)| encoder.push_float(*t, *v)).collect();
    full.into_iter().chain(encoder.finish()).collect()
}

pub(super) fn histograms(samples: &[(i64, Histogram)]) -> Vec<PrometheusChunk> {
    let mut encoder = PrometheusEncoder::default();
    let full: Vec<_> = samples.iter().filter_map(|(t, h)| encoder.push_histogram(*t, h)).collect();
    full.into_iter().chain(encoder.finish()).collect()
}

/// Parses `a=1 b=2`.
pub(super) fn labels(text: &str) -> Labels {
    Labels::from_pairs(text.split(' ').filter_map(|pair| pair.split_once('=')))
}

pub(super) fn try_read(dir: &Path, extra: &str, range: TimeRange) -> Result<(Vec<Series>, Damage), Error> {
    let mut all = Vec::new();
    let damage = TsdbBlock::open(dir, &labels(extra), &Labels::empty())?.read(range, &mut |series| {
        all.push(series);
        ControlFlow::Continue(())
    })?;
    Ok((all, damage))
}

/// Reads a block that must be undamaged in `range`.
pub(super) fn read(dir: &Path, extra: &str, range: TimeRange) -> Vec<Series> {
    let (series, damage) = try_read(dir, extra, range).unwrap();
    assert_eq!(damage, Damage::default());
    series
}
