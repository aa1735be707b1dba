//! A head part: the extract of a head that another node needs for one read.
//!
//! *Invariants:* a part decodes into a head. The read it was extracted for, with the same matchers or none, returns the
//! same series, order and chunks as on the original head. Extracting copies only labels and open chunks; sealed chunks
//! are shared.
//!
//! *Not here:* sending it, and how far the shard was flushed (`query`).

use std::collections::BTreeMap;
use std::io::{self, Read};

use roaring::RoaringBitmap;

use super::core::{Head, Tenant};
use super::exemplars::Entry;
use super::matching::sure;
use super::reader::{ENTRIES, HeadReader, SERIES_WORK};
use super::restore::{RestoreError, Restorer, read_section};
use super::series::Series;
use super::snapshot::{MAGIC, Section, Tag, push_exemplar, push_identity, push_metadata, push_window, tenant_section};
use crate::chunk::Chunk;
use crate::chunk::bits::push_varint;
use crate::model::{Matcher, MetadataRow, TimeRange};

/// Size at which a section, or a frame of sections, is full.
const FULL_BYTES: usize = 128 << 10;

/// The read that a part is extracted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want<'a> {
    /// [`HeadReader::select`].
    Samples,
    /// [`HeadReader::series_labels`].
    Labels,
    /// [`HeadReader::label_names`]: only enough series to cover all names.
    Names,
    /// [`HeadReader::label_values`] of this label: only enough series to cover all values.
    Values(&'a str),
    /// [`HeadReader::exemplars`].
    Exemplars,
    /// [`HeadReader::label_pairs`], [`HeadReader::chunks`] and [`Head::windows`]; ignores the range. Without matchers,
    /// also [`Head::tenant_stats`].
    Counts,
    /// [`HeadReader::metadata`] of this metric or of all metrics; ignores matchers and range.
    Metadata(Option<&'a str>),
    /// Only whether the tenant exists, and its newest timestamp.
    Tenant,
}

/// An extract of a head, independent of the live one.
#[derive(Debug)]
pub struct HeadPart {
    sections: Vec<Section>,
}

impl HeadPart {
    /// Encodes the part for a [`PartReader`], in frames of less than 256 KiB (unless a single series is larger).
    pub fn into_pieces(self) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
        let mut sections = self.sections.into_iter();
        let mut first = true;
        std::iter::from_fn(move || {
            let mut piece = Vec::new();
            while piece.len() < FULL_BYTES {
                let Some(section) = sections.next() else { break };
                if std::mem::take(&mut first) {
                    piece.extend_from_slice(&MAGIC);
                }
                if let Err(e) = section.write(&mut piece) {
                    return Some(Err(e));
                }
            }
            (!piece.is_empty()).then_some(Ok(piece))
        })
    }
}

impl HeadReader<'_> {
    /// Extracts the data that `kind` needs from the matching series within the range. `admit` receives the size in
    /// bytes of each series, exemplar and metadata row, and can abort with an error.
    pub fn part<E>(
        &mut self,
        want: Want<'_>,
        matchers: &[Matcher],
        range: TimeRange,
        admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<HeadPart, E> {
        let mut cut = Cut { admit, series: 0, sections: Vec::new(), text: String::new() };
        self.cut(&mut cut, want, matchers, range)?;
        let left_out = (want == Want::Counts).then(|| self.chunks());
        let mut sections = vec![part_section(self.head(), cut.series, want)];
        if let Some((_, tenant)) = self.now() {
            sections.push(tenant_section(tenant));
            sections.append(&mut cut.sections);
            if let Some(chunks) = left_out {
                let mut section = Section::new(Tag::LeftOut);
                push_varint(&mut section.fixed, chunks);
                sections.push(section);
            }
        }
        sections.push(Section::new(Tag::End));
        Ok(HeadPart { sections })
    }

    fn cut<E>(
        &mut self,
        cut: &mut Cut<impl FnMut(usize) -> Result<(), E>>,
        want: Want<'_>,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<(), E> {
        let ids = match want {
            Want::Tenant => return Ok(()),
            Want::Metadata(metric) => return self.metadata(metric, |row| cut.metadata(row)),
            Want::Exemplars => {
                let ids = self.matching(matchers);
                // No need to pause: `HeadOptions` limits the number of exemplars.
                return self.now().map_or(Ok(()), |(head, tenant)| cut.exemplars(head, tenant, &ids, range));
            }
            Want::Samples => {
                let ids = self.matching(matchers);
                return self.each_series(&ids, |head, tenant, series| {
                    let chunks = series.chunks_in(range);
                    if !chunks.is_empty() {
                        cut.series(head, tenant, series, &chunks)?;
                    }
                    Ok(SERIES_WORK)
                });
            }
            Want::Counts => self.matching(matchers),
            Want::Labels => self.matching_in(matchers, range),
            Want::Names => {
                let ids = self.matching_in(matchers, range);
                self.with_all_names(&ids)
            }
            Want::Values(name) => {
                let ids = self.matching_in(matchers, range);
                self.with_all_values(&ids, name)
            }
        };
        self.each_series(&ids, |head, tenant, series| cut.series(head, tenant, series, &[]).map(|()| SERIES_WORK))
    }

    /// A subset of `ids` that covers all their label names.
    fn with_all_names(&mut self, ids: &RoaringBitmap) -> RoaringBitmap {
        // Index of the name, index of its next value, series found.
        type Found = (usize, usize, RoaringBitmap);
        let (.., found) = sure(self.each_place(Found::default, |tenant, (name_at, next, found)| {
            let [name] = tenant.index.names_from(*name_at, 1) else { return Ok(false) };
            let some = &name.pairs[*next..name.pairs.len().min(*next + ENTRIES)];
            let first = some.iter().find_map(|pair| tenant.index.pair(*pair).postings.first_in(ids));
            found.extend(first);
            *next += some.len();
            if first.is_some() || some.len() < ENTRIES {
                (*name_at, *next) = (*name_at + 1, 0);
            }
            Ok(true)
        }));
        found
    }

    /// A subset of `ids` that covers all their values of one label.
    fn with_all_values(&mut self, ids: &RoaringBitmap, name: &str) -> RoaringBitmap {
        let (_, found) = sure(self.each_place(<(usize, RoaringBitmap)>::default, |tenant, (next, found)| {
            let Some(name) = tenant.index.name(name) else { return Ok(false) };
            let some = &name.pairs[*next..name.pairs.len().min(*next + ENTRIES)];
            found.extend(some.iter().filter_map(|pair| tenant.index.pair(*pair).postings.first_in(ids)));
            *next += some.len();
            Ok(some.len() == ENTRIES)
        }));
        found
    }
}

/// The first section.
fn part_section(head: &Head, series: u32, want: Want<'_>) -> Section {
    // A part is already filtered by range. Without windows, readers do not filter it again.
    let windows = if want == Want::Counts { head.windows.list() } else { &[] };
    let mut section = Section::new(Tag::Head);
    let out = &mut section.fixed;
    push_varint(out, u64::from(series) + 1);
    push_varint(out, head.options.exemplars as u64);
    push_varint(out, head.options.metadata_metrics as u64);
    push_varint(out, windows.len() as u64);
    windows.iter().for_each(|w| push_window(out, w));
    push_varint(out, 0);
    section
}

struct Cut<A> {
    admit: A,
    /// Number of series added so far.
    series: u32,
    sections: Vec<Section>,
    /// Scratch buffer for the labels of the current series.
    text: String,
}

impl<A: FnMut(usize) -> Result<(), E>, E> Cut<A> {
    /// Returns the section for the next item, starting a new one if necessary.
    fn open(&mut self, tag: Tag) -> &mut Section {
        if self.sections.last().is_none_or(|last| last.tag() != tag || last.len() >= FULL_BYTES) {
            self.sections.push(Section::list(tag));
        }
        let last = self.sections.len() - 1;
        &mut self.sections[last]
    }

    /// Adds a series with its selected chunks, in order and all as sealed chunks.
    fn series(&mut self, head: &Head, tenant: &Tenant, series: &Series, chunks: &[Chunk]) -> Result<(), E> {
        let mut text = std::mem::take(&mut self.text);
        text.clear();
        tenant.index.write_canonical(head.labels.get(series.labels_at, series.label_count), &mut text);
        let held: usize = chunks.iter().map(|c| c.heap_bytes() + size_of::<(u32, Chunk)>()).sum();
        (self.admit)(text.len() + held)?;
        self.series += 1;
        let id = self.series;
        let section = self.open(Tag::Series);
        push_identity(section, (id, 0), series, &text);
        push_varint(&mut section.fixed, chunks.len() as u64);
        for chunk in chunks {
            push_varint(&mut section.fixed, 0);
            section.splice(chunk);
        }
        // No open chunk and no out-of-order buffers: their samples are in the chunks above.
        section.fixed.extend_from_slice(&[0, 0]);
        self.text = text;
        Ok(())
    }

    fn exemplars(&mut self, head: &Head, tenant: &Tenant, ids: &RoaringBitmap, range: TimeRange) -> Result<(), E> {
        let wanted = |e: &&Entry| range.contains(e.exemplar.t) && ids.contains(e.series);
        let mut numbers = BTreeMap::new();
        for e in tenant.exemplars.iter().filter(wanted) {
            numbers.insert(e.series, 0);
        }
        for (id, number) in &mut numbers {
            let Some(series) = head.series_by_id(*id) else { continue };
            self.series(head, tenant, series, &[])?;
            *number = self.series;
        }
        for e in tenant.exemplars.iter().filter(wanted) {
            (self.admit)(size_of::<Entry>() + e.exemplar.labels.heap_bytes())?;
            let number = numbers.get(&e.series).copied().unwrap_or(0);
            push_exemplar(self.open(Tag::Exemplars), number, e);
        }
        Ok(())
    }

    fn metadata(&mut self, row: &MetadataRow) -> Result<(), E> {
        (self.admit)(row.metric.len() + row.help.len() + row.unit.len())?;
        push_metadata(self.open(Tag::Metadata), row);
        Ok(())
    }
}

/// Decodes a part from its frames as they arrive.
pub struct PartReader {
    restorer: Restorer,
    /// Number of sections read so far.
    sections: usize,
    ended: bool,
    buf: Vec<u8>,
}

impl Default for PartReader {
    fn default() -> Self {
        // The seed only matters for lookups by label set, which are never made on a part.
        Self { restorer: Restorer::new(0, true), sections: 0, ended: false, buf: Vec::new() }
    }
}

impl PartReader {
    /// Decodes the next frame. Never panics on malformed input; memory use is bounded by the input length.
    pub fn read(&mut self, piece: &[u8]) -> Result<(), RestoreError> {
        let mut piece = piece;
        if self.sections == 0 {
            let mut magic = [0u8; 8];
            piece.read_exact(&mut magic).map_err(|source| RestoreError::Io { section: 0, source })?;
            if magic != MAGIC {
                return Err(RestoreError::Magic(magic));
            }
        }
        while !piece.is_empty() {
            let section = self.sections;
            if self.ended {
                return Err(RestoreError::Malformed { section, what: "data after the end section" });
            }
            let tag = read_section(&mut piece, section, &mut self.buf)?;
            self.ended = self.restorer.section(section, tag, &self.buf)?;
            self.sections += 1;
        }
        Ok(())
    }

    pub fn bytes(&self) -> usize {
        self.restorer.head.bytes() + self.buf.capacity()
    }

    /// Returns the part as a head, or `None` if its end section is missing.
    pub fn finish(self) -> Option<Head> {
        self.ended.then_some(self.restorer.head)
    }
}
