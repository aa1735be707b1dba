//! The index of a TSDB block, in version 2.
//!
//! ```text
//! u32 magic | u8 version | symbols | series | postings | label offset table | postings offset table | TOC
//! ```
//!
//! *Invariants:* series are in the order of their labels, so every postings list is sorted both by series reference and
//! by labels. Label indices, which no current reader uses, are empty.
//!
//! Source: Prometheus `tsdb/docs/format/index.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::num::TryFromIntError;

use metrolith_model::Labels;
use metrolith_model::codec::{put_str, put_varint, zigzag};
use metrolith_model::cold::Tree;

const HEADER: [u8; 5] = [0xba, 0xaa, 0xd7, 0x00, 2];
/// A series reference is the offset of its entry divided by this.
const SERIES_ALIGNMENT: usize = 16;
/// The key of the postings list that holds every series.
const ALL_SERIES: (&str, &str) = ("", "");

/// Where a chunk is stored and which times, both inclusive, it covers.
pub(super) struct ChunkMeta {
    pub(super) min_t: i64,
    pub(super) max_t: i64,
    pub(super) reference: u64,
}

pub(super) struct IndexedSeries<'a> {
    pub(super) labels: &'a Labels,
    pub(super) chunks: Vec<ChunkMeta>,
}

/// Encodes the index of sorted series. Fails if a length or reference exceeds 32 bits.
pub(super) fn encode_index(series: &[IndexedSeries]) -> Result<Vec<u8>, TryFromIntError> {
    let mut out = HEADER.to_vec();
    let pairs = series.iter().flat_map(|series| series.labels.iter());
    // Inserted one by one, because collecting would first buffer every repetition.
    let mut symbols = BTreeSet::of([""]);
    symbols.extend(pairs.flat_map(|(name, value)| [name, value]));
    let symbols: Vec<&str> = symbols.into_iter().collect();
    let symbols_at = put_table(&mut out, symbols.iter(), |out, symbol| put_str(out, symbol))?;

    let series_at = out.len();
    let mut postings: BTreeMap<(&str, &str), Vec<u32>> = BTreeMap::new();
    for series in series {
        out.resize(out.len().next_multiple_of(SERIES_ALIGNMENT), 0);
        let reference = u32::try_from(out.len() / SERIES_ALIGNMENT)?;
        series.labels.iter().chain([ALL_SERIES]).for_each(|pair| postings.entry(pair).or_default().push(reference));
        put_series(&mut out, series, &symbols);
    }

    out.resize(out.len().next_multiple_of(4), 0);
    let postings_at = out.len();
    let mut lists = Vec::with_capacity(postings.len());
    for (pair, references) in postings {
        lists.push((pair, put_table(&mut out, references.iter(), |out, r| out.extend(r.to_be_bytes()))?));
    }
    // Present although empty: Thanos and Mimir take its offset as the end of the last postings list.
    let label_table_at = put_table(&mut out, std::iter::empty(), |_, ()| {})?;
    let postings_table_at = put_table(&mut out, lists.into_iter(), |out, ((name, value), offset)| {
        // The number of strings in the key.
        out.push(2);
        put_str(out, name);
        put_str(out, value);
        put_varint(out, offset as u64);
    })?;

    let (toc_at, label_indices_at) = (out.len(), postings_at);
    for offset in [symbols_at, series_at, label_indices_at, label_table_at, postings_at, postings_table_at] {
        out.extend((offset as u64).to_be_bytes());
    }
    put_crc(&mut out, toc_at);
    Ok(out)
}

fn put_series(out: &mut Vec<u8>, series: &IndexedSeries, symbols: &[&str]) {
    let mut entry = Vec::new();
    put_varint(&mut entry, series.labels.len() as u64);
    for text in series.labels.iter().flat_map(|(name, value)| [name, value]) {
        put_varint(&mut entry, symbols.partition_point(|symbol| *symbol < text) as u64);
    }
    put_varint(&mut entry, series.chunks.len() as u64);
    let mut previous: Option<&ChunkMeta> = None;
    for chunk in &series.chunks {
        let (start, reference) = match previous {
            None => (zigzag(chunk.min_t), chunk.reference),
            Some(before) => (chunk.min_t.abs_diff(before.max_t), zigzag((chunk.reference - before.reference) as i64)),
        };
        for number in [start, chunk.max_t.abs_diff(chunk.min_t), reference] {
            put_varint(&mut entry, number);
        }
        previous = Some(chunk);
    }
    put_varint(out, entry.len() as u64);
    put_crc(&mut entry, 0);
    out.extend(entry);
}

/// Appends a u32 length, a u32 count, the items, and the CRC of count and items. Returns the table's offset.
fn put_table<T>(
    out: &mut Vec<u8>,
    items: impl ExactSizeIterator<Item = T>,
    put_item: impl Fn(&mut Vec<u8>, T),
) -> Result<usize, TryFromIntError> {
    let (table_at, content_at) = (out.len(), out.len() + 4);
    out.resize(content_at, 0);
    out.extend(u32::try_from(items.len())?.to_be_bytes());
    items.for_each(|item| put_item(out, item));
    let length = u32::try_from(out.len() - content_at)?;
    out[table_at..content_at].copy_from_slice(&length.to_be_bytes());
    put_crc(out, content_at);
    Ok(table_at)
}

/// Appends the CRC-32C of `out[from..]`.
pub(super) fn put_crc(out: &mut Vec<u8>, from: usize) {
    let crc = crc32c::crc32c(&out[from..]);
    out.extend(crc.to_be_bytes());
}
