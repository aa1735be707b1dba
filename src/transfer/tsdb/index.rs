//! The index of a TSDB block: the labels of each series, and where its chunks are.
//!
//! ```text
//! file     magic u32 | version u8 | symbols | entries | … | postings | … | postings offset table | table of contents
//! section  length u32 | count u32 | items | CRC
//! entry    length | label count | { name, value: symbol references } | chunk count | { min, max, reference } | CRC
//! ```
//!
//! *Invariants:*
//! - Nothing is used before its CRC is checked. Any damage is an error, since the index is the only list of series.
//! - Only the symbols and the list of all series are ever in memory as a whole, and only while the block is opened.
//!
//! *Not here:* chunk files (`chunks`), the order of series (`block`).

use std::collections::HashMap;

use super::file::{Buffer, CRC_BYTES, Fields, Input};
use super::subset::Subset;
use crate::Error;
use metrolith_model::labels::push_canonical;
use metrolith_model::{Labels, TimeRange};

const MAGIC: [u8; 4] = [0xba, 0xaa, 0xd7, 0x00];
/// The table of contents is six offsets.
const TOC_BYTES: u64 = 48;
/// The size of a read when the file is read in order.
const SCAN_BYTES: u64 = 256 << 10;
/// How many times larger than the index its label sets may be. Series share symbols, so without a limit a small file
/// could fill the memory.
const MAX_LABEL_EXPANSION: u64 = 1024;

#[derive(Debug)]
pub(super) struct Index {
    input: Input,
    version: u8,
}

/// The part of a series entry that is kept in memory.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) labels: Labels,
    /// The series reference, which gives the offset of the entry and identifies it in tombstones.
    pub(super) reference: u32,
    /// The time range of all its chunks, so that a read of another range can skip the entry.
    pub(super) range: TimeRange,
}

/// Where a chunk is and which time it spans.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkMeta {
    pub(super) range: TimeRange,
    /// The number of the chunk file, from 0.
    pub(super) file: u32,
    pub(super) offset: u64,
}

impl Index {
    pub(super) fn new(input: Input) -> Result<Self, Error> {
        match Buffer::default().read(&input, 0, 5)?.split_first_chunk() {
            Some((&MAGIC, &[version @ 1..=3])) => Ok(Self { input, version }),
            Some((&MAGIC, &[version])) => Err(input.unsupported(version)),
            _ => Err(input.damaged("not a TSDB index")),
        }
    }

    /// Reads the entries of the `subset` that have chunks, in file order. Adds `extra` to their labels, overwriting
    /// existing ones, and those of `defaults` that they lack.
    pub(super) fn entries(&self, extra: &Labels, defaults: &Labels, subset: &Subset<'_>) -> Result<Vec<Entry>, Error> {
        let (symbols_at, table_at) = self.table_of_contents()?;
        let symbols = self.symbols(symbols_at)?;
        let references = self.series_references(table_at)?;
        let mut budget = self.input.len().saturating_mul(MAX_LABEL_EXPANSION);
        let (mut buffer, mut chunks) = (Buffer::new(SCAN_BYTES), Vec::new());
        let (mut entries, mut allowance) = (Vec::new(), subset.allowance());
        for reference in references {
            let content = self.entry(&mut buffer, reference)?;
            let pairs = symbols.pairs(content).ok_or_else(|| self.bad_entry(reference))?;
            parse_chunks(content, &mut chunks).ok_or_else(|| self.bad_entry(reference))?;
            let size = pairs.iter().map(|(name, value)| (name.len() + value.len()) as u64).sum();
            budget = budget.checked_sub(size).ok_or_else(|| {
                self.input.damaged(format!("the labels are over {MAX_LABEL_EXPANSION} times as large as the index"))
            })?;
            let labels = build_labels(pairs, extra, defaults).ok_or_else(|| self.bad_entry(reference))?;
            let span = |a: TimeRange, b: TimeRange| TimeRange::new(a.start.min(b.start), a.end.max(b.end));
            if let Some(range) = chunks.iter().map(|chunk| chunk.range).reduce(span)
                && let Some(labels) = subset.admit(labels)
            {
                allowance.add(2 * size_of::<Entry>() + labels.heap_bytes());
                allowance.check()?;
                entries.push(Entry { labels, reference, range });
            }
        }
        Ok(entries)
    }

    /// Replaces `chunks` with those of one series.
    pub(super) fn chunks(&self, buffer: &mut Buffer, reference: u32, chunks: &mut Vec<ChunkMeta>) -> Result<(), Error> {
        parse_chunks(self.entry(buffer, reference)?, chunks).ok_or_else(|| self.bad_entry(reference))
    }

    /// Returns the offsets of the symbol table and of the postings offset table.
    fn table_of_contents(&self) -> Result<(u64, u64), Error> {
        let (mut buffer, at) = (Buffer::default(), self.input.len().saturating_sub(TOC_BYTES + CRC_BYTES));
        match buffer.read_crc_checked(&self.input, at, TOC_BYTES)?.map(|toc| toc.as_chunks().0) {
            Some([symbols, .., table]) => Ok((u64::from_be_bytes(*symbols), u64::from_be_bytes(*table))),
            _ => Err(self.input.damaged("the table of contents has a wrong CRC, so the file is probably truncated")),
        }
    }

    fn section_len(&self, buffer: &mut Buffer, at: u64, name: &str) -> Result<u64, Error> {
        let len = Fields(buffer.read(&self.input, at, 4)?).u32().filter(|_| at != 0);
        len.map(u64::from).ok_or_else(|| self.input.damaged(format!("the {name} is missing")))
    }

    fn section<'a>(&self, buffer: &'a mut Buffer, at: u64, name: &str) -> Result<&'a [u8], Error> {
        let len = self.section_len(buffer, at, name)?;
        let content = buffer.read_crc_checked(&self.input, at + 4, len)?;
        content.ok_or_else(|| self.input.damaged(format!("the {name} at offset {at} has a wrong length or CRC")))
    }

    fn symbols(&self, at: u64) -> Result<Symbols, Error> {
        let mut buffer = Buffer::default();
        let content = self.section(&mut buffer, at, "symbol table")?;
        let symbols = Symbols::parse(content, (self.version == 1).then_some(at + 4));
        symbols.ok_or_else(|| self.input.damaged("the symbol table is malformed"))
    }

    /// Returns the references of all series, ascending.
    fn series_references(&self, table_at: u64) -> Result<Vec<u32>, Error> {
        let (start, end) = self.check_postings_table(table_at)?;
        let list_at = find_list_of_all_series(&self.input, start, end)?
            .ok_or_else(|| self.input.damaged("the postings offset table does not name the list of all series"))?;
        let mut buffer = Buffer::default();
        match self.section(&mut buffer, list_at, "list of all series")?.as_chunks() {
            ([count, list @ ..], []) if u32::from_be_bytes(*count) as usize == list.len() => {
                let mut references: Vec<u32> = list.iter().map(|bytes| u32::from_be_bytes(*bytes)).collect();
                references.sort_unstable();
                references.dedup();
                Ok(references)
            }
            _ => Err(self.input.damaged("the list of all series is malformed")),
        }
    }

    /// Checks the CRC of the postings offset table piece by piece, because the table repeats every label value.
    /// Returns the offsets at which its items start and end.
    fn check_postings_table(&self, at: u64) -> Result<(u64, u64), Error> {
        let mut buffer = Buffer::default();
        let len = self.section_len(&mut buffer, at, "postings offset table")?;
        let (start, end) = (at + 4, (at + 4 + len).min(self.input.len()));
        let mut crc = 0;
        for piece in (start..end).step_by(SCAN_BYTES as usize) {
            crc = crc32c::crc32c_append(crc, buffer.read(&self.input, piece, SCAN_BYTES.min(end - piece))?);
        }
        if Fields(buffer.read(&self.input, end, CRC_BYTES)?).u32() != Some(crc) {
            return Err(self.input.damaged(format!("the postings offset table at offset {at} has a wrong CRC")));
        }
        Ok((start + 4, end))
    }

    fn entry<'a>(&self, buffer: &'a mut Buffer, reference: u32) -> Result<&'a [u8], Error> {
        let (len, at) =
            buffer.uvarint(&self.input, self.offset(reference))?.ok_or_else(|| self.bad_entry(reference))?;
        buffer.read_crc_checked(&self.input, at, len)?.ok_or_else(|| self.bad_entry(reference))
    }

    /// The file offset of an entry. From version 2 on, entries are aligned to 16 bytes and a reference counts in those
    /// units.
    fn offset(&self, reference: u32) -> u64 {
        u64::from(reference) * if self.version == 1 { 1 } else { 16 }
    }

    fn bad_entry(&self, reference: u32) -> Error {
        self.input.damaged(format!("the series at offset {} has a wrong CRC or is malformed", self.offset(reference)))
    }
}

/// Returns the offset of the postings list whose label name and value are empty. It comes first in a sorted table, but
/// the table of version 1 is not sorted.
pub(super) fn find_list_of_all_series(input: &Input, mut at: u64, end: u64) -> Result<Option<u64>, Error> {
    let mut buffer = Buffer::new(SCAN_BYTES);
    while at < end {
        // The first byte is the number of strings, which is always 2.
        let Some((name_len, name)) = buffer.uvarint(input, at + 1)? else { break };
        let Some((value_len, value)) = buffer.uvarint(input, name.saturating_add(name_len))? else { break };
        let Some((list, next)) = buffer.uvarint(input, value.saturating_add(value_len))? else { break };
        if name_len == 0 && value_len == 0 {
            return Ok(Some(list));
        }
        at = next;
    }
    Ok(None)
}

/// The label names and values of a block.
pub(super) struct Symbols {
    text: String,
    /// Symbol `i` is `text[bounds[i]..bounds[i + 1]]`.
    bounds: Vec<usize>,
    /// Symbol numbers by file offset, which is how version 1 refers to a symbol.
    numbers: Option<HashMap<u64, usize>>,
}

impl Symbols {
    /// Parses the content of the symbol table. `offset` is its place in the file for version 1, otherwise `None`.
    pub(super) fn parse(content: &[u8], offset: Option<u64>) -> Option<Self> {
        let mut fields = Fields(content);
        let (mut text, mut bounds, mut numbers) = (String::with_capacity(content.len()), vec![0], HashMap::new());
        for number in 0..fields.u32()? as usize {
            if let Some(offset) = offset {
                numbers.insert(offset + (content.len() - fields.0.len()) as u64, number);
            }
            // Go strings need not be UTF-8, and one such label should not cost the whole block.
            text.push_str(&String::from_utf8_lossy(fields.string()?));
            bounds.push(text.len());
        }
        Some(Self { text, bounds, numbers: offset.map(|_| numbers) })
    }

    /// The label names and values in the content of an entry.
    pub(super) fn pairs(&self, entry: &[u8]) -> Option<Vec<(&str, &str)>> {
        let mut fields = Fields(entry);
        (0..fields.uvarint()?).map(|_| Some((self.get(fields.uvarint()?)?, self.get(fields.uvarint()?)?))).collect()
    }

    fn get(&self, reference: u64) -> Option<&str> {
        let number = match &self.numbers {
            Some(numbers) => *numbers.get(&reference)?,
            None => usize::try_from(reference).ok()?,
        };
        let [start, end] = self.bounds.get(number..)?.first_chunk()?;
        self.text.get(*start..*end)
    }
}

/// Merges the three sets of labels. Avoids `Labels::from_pairs`, which allocates twice per label and takes quadratic
/// time.
pub(super) fn build_labels<'a>(
    mut pairs: Vec<(&'a str, &'a str)>,
    extra: &'a Labels,
    defaults: &'a Labels,
) -> Option<Labels> {
    pairs.retain(|(name, value)| !name.is_empty() && !value.is_empty());
    // The sort is stable and the first of a name stays, so `extra` wins and `defaults` lose.
    pairs.splice(..0, extra.iter());
    pairs.extend(defaults.iter());
    pairs.sort_by_key(|(name, _)| *name);
    pairs.dedup_by_key(|(name, _)| *name);
    let mut canonical = String::with_capacity(pairs.iter().map(|(name, value)| name.len() + value.len() + 2).sum());
    pairs.iter().for_each(|(name, value)| push_canonical(&mut canonical, name, value));
    Labels::from_canonical(&canonical)
}

/// Replaces `chunks` with those in the content of an entry.
pub(super) fn parse_chunks(entry: &[u8], chunks: &mut Vec<ChunkMeta>) -> Option<()> {
    chunks.clear();
    let mut fields = Fields(entry);
    // Skip the labels: a name and a value each.
    for _ in 0..fields.uvarint()?.checked_mul(2)? {
        fields.uvarint()?;
    }
    let (mut end, mut reference) = (0i64, 0u64);
    for number in 0..fields.uvarint()? {
        // Where chunks overlap, Go wrote the negative distance as an unsigned number, so the sums must wrap.
        let start = if number == 0 { fields.varint()? } else { end.wrapping_add_unsigned(fields.uvarint()?) };
        end = start.wrapping_add_unsigned(fields.uvarint()?);
        reference = if number == 0 { fields.uvarint()? } else { reference.wrapping_add_signed(fields.varint()?) };
        let (file, offset) = ((reference >> 32) as u32, reference & u64::from(u32::MAX));
        chunks.push(ChunkMeta { range: TimeRange::new(start, end), file, offset });
    }
    Some(())
}
