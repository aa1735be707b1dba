//! A head part: the extract of a head that another node needs for one read.
//!
//! *Terms:* a part has the format of a head's snapshot: a sequence of tagged, checksummed *sections* (unrelated to
//! those of a log entry). A *frame* is a run of sections that is sent as one message.
//!
//! *Invariants:* a part decodes into a head. Repeating the read on that head, with the same matchers or none, returns
//! the same series and chunks, in the same order, as the original read. Extracting shares sealed (immutable) chunks and
//! copies everything else.
//!
//! *Not here:* sending a part, and reporting the shard's flush progress (`query`).

use std::collections::BTreeMap;
use std::io::{self, Read};

use roaring::RoaringBitmap;

use super::core::{Head, HeadTenant};
use super::exemplars::ExemplarEntry;
use super::reader::{HeadReader, SERIES_WORK};
use super::reduced::push_pair_count;
use super::reduction::Reduction;
use super::restore::{RestoreError, Restorer, read_section};
use super::series::MemSeries;
use super::snapshot::{
    MAGIC, SectionTag, SnapshotSection, push_exemplar, push_identity, push_metadata, push_window, tenant_section,
};
use super::watermark::Watermark;
use metrolith_model::chunk::Chunk;
use metrolith_model::chunk::bits::{push_varint, push_zigzag};
use metrolith_model::codec::put_str;
use metrolith_model::{Matcher, MetadataRow, TimeRange};

/// Size at which a [`SnapshotSection`] or a frame is full.
const FRAME_BYTES: usize = 128 << 10;

/// The read that a part is extracted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeadPartKind<'a> {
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
    sections: Vec<SnapshotSection>,
}

impl HeadPart {
    /// Adds the tenant's watermark, before the end section.
    pub fn with_watermark(mut self, watermark: Option<Watermark>) -> Self {
        if let Some(Watermark { t, since }) = watermark {
            let mut section = SnapshotSection::new(SectionTag::Watermark);
            push_zigzag(&mut section.inline_bytes, t);
            push_varint(&mut section.inline_bytes, since.0);
            push_varint(&mut section.inline_bytes, since.1);
            self.sections.insert(self.sections.len() - 1, section);
        }
        self
    }

    /// Encodes the part for a [`PartReader`]. A frame holds at most about 256 KiB plus one series.
    pub fn into_frames(self) -> impl Iterator<Item = io::Result<Vec<u8>>> + Send {
        let mut sections = self.sections.into_iter();
        let mut is_first = true;
        std::iter::from_fn(move || {
            let mut frame = Vec::new();
            while frame.len() < FRAME_BYTES {
                let Some(section) = sections.next() else { break };
                if std::mem::take(&mut is_first) {
                    frame.extend_from_slice(&MAGIC);
                }
                if let Err(e) = section.write(&mut frame) {
                    return Some(Err(e));
                }
            }
            (!frame.is_empty()).then_some(Ok(frame))
        })
    }
}

impl HeadReader<'_> {
    /// Extracts the data that `kind` needs from the matching series within the range. `admit` receives the size in
    /// bytes of each series, exemplar and metadata row, and can abort with an error.
    pub fn part<E>(
        &mut self,
        kind: HeadPartKind<'_>,
        matchers: &[Matcher],
        range: TimeRange,
        admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<HeadPart, E> {
        self.reduced_part((kind, None), matchers, range, admit)
    }

    /// Like [`HeadReader::part`]. With a `reduction`, the part answers only that read.
    pub fn reduced_part<E>(
        &mut self,
        (kind, reduction): (HeadPartKind<'_>, Option<Reduction<'_>>),
        matchers: &[Matcher],
        range: TimeRange,
        admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<HeadPart, E> {
        let mut builder = HeadPartBuilder { admit, series: 0, sections: Vec::new(), text: String::new() };
        match reduction {
            Some(reduction) => self.reduce(&mut builder, reduction, matchers, range)?,
            None => self.extract(&mut builder, kind, matchers, range)?,
        }
        // A `Counts` part contains no chunks, so it carries their number instead.
        let omitted_chunks = (kind == HeadPartKind::Counts).then(|| self.chunks());
        let mut sections = vec![part_head_section(self.head(), builder.series, kind)];
        if let Some((_, tenant)) = self.current() {
            sections.push(tenant_section(tenant));
            sections.append(&mut builder.sections);
            if let Some(chunks) = omitted_chunks {
                let mut section = SnapshotSection::new(SectionTag::OmittedChunks);
                push_varint(&mut section.inline_bytes, chunks);
                sections.push(section);
            }
        }
        sections.push(SnapshotSection::new(SectionTag::End));
        Ok(HeadPart { sections })
    }

    fn reduce<E>(
        &mut self,
        builder: &mut HeadPartBuilder<impl FnMut(usize) -> Result<(), E>>,
        reduction: Reduction<'_>,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<(), E> {
        match reduction {
            Reduction::PairCounts(label) => {
                let pairs = self.label_pairs(label, matchers, &mut builder.admit)?;
                pairs.iter().chain([("", "", pairs.series)]).try_for_each(|pair| {
                    self.pause();
                    builder.item(SectionTag::PairCounts, |out| push_pair_count(out, pair))
                })
            }
            Reduction::Outlines(label) => self.outlines(matchers, range, label, |outline| {
                builder.item(SectionTag::Outlines, |out| outline.push(out))
            }),
            Reduction::First(limit) => {
                let ids = match self.series() > limit as u64 {
                    true => self.first_series((matchers, range), limit, &mut builder.admit)?,
                    false => self.matching_in(matchers, range),
                };
                self.for_each_series(&ids, |head, tenant, series| {
                    builder.series(head, tenant, series, &[]).map(|()| SERIES_WORK)
                })
            }
        }
    }

    fn extract<E>(
        &mut self,
        builder: &mut HeadPartBuilder<impl FnMut(usize) -> Result<(), E>>,
        kind: HeadPartKind<'_>,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<(), E> {
        let ids = match kind {
            HeadPartKind::Tenant => return Ok(()),
            HeadPartKind::Metadata(metric) => return self.metadata(metric, |row| builder.metadata(row)),
            HeadPartKind::Exemplars => {
                let ids = self.matching(matchers);
                // This read is short and need not yield to writers: `HeadOptions` limits the number of exemplars.
                return self.current().map_or(Ok(()), |(head, tenant)| builder.exemplars(head, tenant, &ids, range));
            }
            HeadPartKind::Samples => {
                let ids = self.matching(matchers);
                return self.for_each_series_in(&ids, range.into(), |head, tenant, series| {
                    let chunks = series.chunks_in(range);
                    if chunks.is_empty() { Ok(()) } else { builder.series(head, tenant, series, &chunks) }
                });
            }
            HeadPartKind::Counts => self.matching(matchers),
            HeadPartKind::Labels => self.matching_in(matchers, range),
            HeadPartKind::Names => self.witnesses(None, (matchers, range)),
            HeadPartKind::Values(name) => self.witnesses(Some(name), (matchers, range)),
        };
        self.for_each_series(&ids, |head, tenant, series| {
            builder.series(head, tenant, series, &[]).map(|()| SERIES_WORK)
        })
    }
}

/// Builds the `Head` section, with which every part starts.
fn part_head_section(head: &Head, series: u32, kind: HeadPartKind<'_>) -> SnapshotSection {
    // Readers use a head's list of windows to filter by time. A part is already filtered, so it omits that list. Only
    // `Counts` needs the list, for `Head::windows`.
    let windows = if kind == HeadPartKind::Counts { head.windows.list() } else { &[] };
    let mut section = SnapshotSection::new(SectionTag::Head);
    let out = &mut section.inline_bytes;
    // The next series id: the series of a part are numbered from 1.
    push_varint(out, u64::from(series) + 1);
    push_varint(out, head.options.exemplars as u64);
    push_varint(out, head.options.metadata_metrics as u64);
    push_varint(out, windows.len() as u64);
    windows.iter().for_each(|w| push_window(out, w));
    // A snapshot lists the next generation of each window here. A part takes no writes, so its list is empty.
    push_varint(out, 0);
    section
}

struct HeadPartBuilder<A> {
    admit: A,
    /// Number of series added so far.
    series: u32,
    sections: Vec<SnapshotSection>,
    /// Scratch buffer for the labels of the current series.
    text: String,
}

impl<A: FnMut(usize) -> Result<(), E>, E> HeadPartBuilder<A> {
    /// Returns the section for the next item, starting a new one if necessary.
    fn section_for(&mut self, tag: SectionTag) -> &mut SnapshotSection {
        if self.sections.last().is_none_or(|last| last.tag() != tag || last.len() >= FRAME_BYTES) {
            self.sections.push(SnapshotSection::list(tag));
        }
        let last = self.sections.len() - 1;
        &mut self.sections[last]
    }

    fn item(&mut self, tag: SectionTag, push: impl FnOnce(&mut Vec<u8>)) -> Result<(), E> {
        let out = self.section_for(tag).item();
        let before = out.len();
        push(out);
        let bytes = out.len() - before;
        (self.admit)(bytes)
    }

    /// Adds a series with its selected chunks, in order and all as sealed chunks.
    fn series(&mut self, head: &Head, tenant: &HeadTenant, series: &MemSeries, chunks: &[Chunk]) -> Result<(), E> {
        let mut text = std::mem::take(&mut self.text);
        text.clear();
        tenant.index.write_canonical(head.labels.get(series.labels_at, series.label_count), &mut text);
        let chunk_bytes: usize = chunks.iter().map(|c| c.heap_bytes() + size_of::<(u32, Chunk)>()).sum();
        (self.admit)(text.len() + chunk_bytes)?;
        self.series += 1;
        let id = self.series;
        let section = self.section_for(SectionTag::Series);
        push_identity(section, (id, 0), (series.hash, series.floats.last_t()), |out| put_str(out, &text));
        push_varint(&mut section.inline_bytes, chunks.len() as u64);
        for chunk in chunks {
            push_varint(&mut section.inline_bytes, 0);
            section.splice(chunk);
        }
        // No open chunk and no out-of-order buffers: their samples are in the chunks above.
        section.inline_bytes.extend_from_slice(&[0, 0]);
        self.text = text;
        Ok(())
    }

    fn exemplars(&mut self, head: &Head, tenant: &HeadTenant, ids: &RoaringBitmap, range: TimeRange) -> Result<(), E> {
        let is_selected = |e: &&ExemplarEntry| range.contains(e.exemplar.t) && ids.contains(e.series);
        let mut part_ids = BTreeMap::new();
        for e in tenant.exemplars.iter().filter(is_selected) {
            part_ids.insert(e.series, 0);
        }
        for (id, part_id) in &mut part_ids {
            let Some(series) = head.series_by_id(*id) else { continue };
            self.series(head, tenant, series, &[])?;
            *part_id = self.series;
        }
        for e in tenant.exemplars.iter().filter(is_selected) {
            (self.admit)(size_of::<ExemplarEntry>() + e.exemplar.labels.heap_bytes())?;
            let part_id = part_ids.get(&e.series).copied().unwrap_or(0);
            push_exemplar(self.section_for(SectionTag::Exemplars), part_id, e);
        }
        Ok(())
    }

    fn metadata(&mut self, row: &MetadataRow) -> Result<(), E> {
        (self.admit)(row.metric.len() + row.help.len() + row.unit.len())?;
        push_metadata(self.section_for(SectionTag::Metadata), row);
        Ok(())
    }
}

/// Decodes a part from its frames as they arrive.
pub struct PartReader {
    restorer: Restorer,
    /// Number of sections read so far.
    sections: usize,
    has_ended: bool,
    buf: Vec<u8>,
}

impl Default for PartReader {
    fn default() -> Self {
        // The seed only matters for lookups by label set, which are never made on a part.
        Self { restorer: Restorer::new(0, true), sections: 0, has_ended: false, buf: Vec::new() }
    }
}

impl PartReader {
    /// Decodes the next frame. Never panics on malformed input; memory use is bounded by the input length.
    pub fn read(&mut self, frame: &[u8]) -> Result<(), RestoreError> {
        let mut frame = frame;
        if self.sections == 0 {
            let mut magic = [0u8; 8];
            frame.read_exact(&mut magic).map_err(|source| RestoreError::Io { section: 0, source })?;
            if magic != MAGIC {
                return Err(RestoreError::Magic(magic));
            }
        }
        while !frame.is_empty() {
            let section = self.sections;
            if self.has_ended {
                return Err(RestoreError::Malformed { section, what: "data after the end section" });
            }
            let tag = read_section(&mut frame, section, &mut self.buf)?;
            self.has_ended = self.restorer.section(section, tag, &self.buf)?;
            self.sections += 1;
        }
        Ok(())
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.restorer.head.bytes() + self.buf.capacity()
    }

    /// Returns the part as a head, or `None` if its end section is missing.
    pub fn finish(self) -> Option<Head> {
        self.has_ended.then_some(self.restorer.head)
    }
}
