//! Encodes a head as a stream of sections.
//!
//! *Terms:* a *section* is a tagged, checksummed record of the stream; it is unrelated to the sections of a log entry.
//!
//! *Invariants:* sections do not depend on the head: sealed chunks are shared, and everything else is encoded into
//! memory. Equal heads produce equal bytes, apart from their retired series.
//!
//! *Not here:* the order of the work (`capture`), reading it back (`restore`), files (`raft::snapshot`).

use std::io::{self, Write};

use bytes::Bytes;

use super::core::{Head, HeadTenant};
use super::exemplars::ExemplarEntry;
use super::metadata::NO_TIME;
use super::series::MemSeries;
use super::window::{WindowInfo, start_of};
use metrolith_model::MetadataRow;
use metrolith_model::chunk::Chunk;
use metrolith_model::chunk::bits::{push_varint, push_zigzag};
use metrolith_model::codec::put_str;

/// First bytes of a snapshot; the last is the version.
pub(super) const MAGIC: [u8; 8] = *b"MLHEAD\0\x01";

/// The type of a section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SectionTag {
    Head = 1,
    Tenant = 2,
    Series = 3,
    Exemplars = 4,
    Metadata = 5,
    End = 6,
    /// Occurs only in an extract for a query (`HeadPart`).
    OmittedChunks = 7,
    /// Likewise.
    Watermark = 8,
    Retired = 9,
    Carriers = 10,
    Totals = 11,
    SeriesWithSymbols = 12,
    /// Occurs only in a reduced part.
    PairCounts = 13,
    /// Likewise.
    Outlines = 14,
    MetadataTimes = 15,
    Bag = 16,
}

/// One section: bytes, into which shared chunks are spliced.
#[derive(Debug)]
pub(super) struct SnapshotSection {
    tag: SectionTag,
    /// Item count, written before the items; `None` if the section is not a list.
    items: Option<u64>,
    pub(super) inline_bytes: Vec<u8>,
    /// Shared chunks, each with the offset in `inline_bytes` at which it is inserted; ascending by offset.
    spliced: Vec<(u32, Chunk)>,
    /// Shared bytes that end the section.
    tail: Option<Bytes>,
}

impl SnapshotSection {
    pub(super) fn new(tag: SectionTag) -> Self {
        Self { tag, items: None, inline_bytes: Vec::new(), spliced: Vec::new(), tail: None }
    }

    /// Creates an empty list section.
    pub(super) fn list(tag: SectionTag) -> Self {
        Self { items: Some(0), ..Self::new(tag) }
    }

    pub(super) fn tag(&self) -> SectionTag {
        self.tag
    }

    /// Starts an item and returns the buffer to write it to.
    pub(super) fn item(&mut self) -> &mut Vec<u8> {
        self.items = self.items.map(|n| n + 1);
        &mut self.inline_bytes
    }

    /// Bytes of its items, chunks included.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.inline_bytes.len() + self.spliced.iter().map(|(_, c)| c.bytes().len()).sum::<usize>()
    }

    pub(super) fn splice(&mut self, chunk: &Chunk) {
        push_varint(&mut self.inline_bytes, chunk.bytes().len() as u64);
        self.spliced.push((self.inline_bytes.len() as u32, chunk.clone()));
    }

    /// Continues the current item with the bytes of `other`.
    pub(super) fn append(&mut self, other: Self) {
        let offset = self.inline_bytes.len() as u32;
        self.spliced.extend(other.spliced.into_iter().map(|(at, chunk)| (offset + at, chunk)));
        self.inline_bytes.extend_from_slice(&other.inline_bytes);
    }

    /// Writes tag, length, payload and a CRC-32 over all three.
    pub(super) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut items = Vec::new();
        if let Some(n) = self.items {
            push_varint(&mut items, n);
        }
        let tail = self.tail.as_deref().unwrap_or_default();
        let len = items.len() + self.len() + tail.len();
        let mut header = [0u8; 9];
        header[0] = self.tag as u8;
        header[1..].copy_from_slice(&(len as u64).to_le_bytes());
        let mut crc = crc32fast::Hasher::new();
        let mut put = |bytes: &[u8]| {
            crc.update(bytes);
            out.write_all(bytes)
        };
        put(&header)?;
        put(&items)?;
        let mut from = 0;
        for (at, chunk) in &self.spliced {
            put(&self.inline_bytes[from..*at as usize])?;
            put(chunk.bytes())?;
            from = *at as usize;
        }
        put(&self.inline_bytes[from..])?;
        put(tail)?;
        out.write_all(&crc.finalize().to_le_bytes())
    }
}

/// A captured head; independent of the live one.
#[derive(Debug)]
pub struct HeadSnapshot {
    pub(super) sections: Vec<SnapshotSection>,
}

impl HeadSnapshot {
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(1 << 16, out);
        for section in &self.sections {
            // A later slice of a capture continues the stream.
            if section.tag == SectionTag::Head {
                out.write_all(&MAGIC)?;
            }
            section.write(&mut out)?;
        }
        out.flush()
    }
}

impl Head {
    /// The sections that precede the series.
    pub(super) fn leading_sections(&self) -> Vec<SnapshotSection> {
        let mut sections = vec![self.head_section()];
        for tenant in &self.tenants {
            sections.push(tenant_section(tenant));
            sections.push(exemplar_section(tenant));
            sections.push(metadata_section(tenant));
            if tenant.metadata.iter().any(|stored| stored.sent_ms != NO_TIME) {
                sections.push(metadata_times_section(tenant));
            }
            if tenant.activity.retired.len() > 0 {
                sections.push(retired_section(tenant, self.minute));
            }
        }
        if self.carries_exemplars {
            sections.push(carriers_section(&self.tenants));
        }
        for (id, bag) in &self.trash {
            let mut section = SnapshotSection { tail: Some(bag.clone()), ..SnapshotSection::new(SectionTag::Bag) };
            id.encode(&mut section.inline_bytes);
            sections.push(section);
        }
        sections
    }

    fn head_section(&self) -> SnapshotSection {
        let mut section = SnapshotSection::new(SectionTag::Head);
        let out = &mut section.inline_bytes;
        push_varint(out, u64::from(self.next_id));
        push_varint(out, self.options.exemplars as u64);
        push_varint(out, self.options.metadata_metrics as u64);
        push_varint(out, self.windows.list().len() as u64);
        for w in self.windows.list() {
            push_window(out, w);
        }
        push_varint(out, self.windows.next_generations().count() as u64);
        for (window, generation) in self.windows.next_generations() {
            push_zigzag(out, start_of(window));
            push_varint(out, u64::from(generation));
        }
        section
    }
}

fn carriers_section(tenants: &[HeadTenant]) -> SnapshotSection {
    let mut section = SnapshotSection::list(SectionTag::Carriers);
    for (position, entry) in tenants.iter().flat_map(|tenant| tenant.exemplars.iter()).enumerate() {
        let Some((window, generation)) = entry.adopted_by else { continue };
        let out = section.item();
        push_varint(out, position as u64);
        push_zigzag(out, start_of(window));
        push_varint(out, u64::from(generation));
    }
    section
}

fn retired_section(tenant: &HeadTenant, minute: u16) -> SnapshotSection {
    let mut section = SnapshotSection::list(SectionTag::Retired);
    for (prefix, last_sample_minute) in tenant.activity.retired.iter() {
        let out = section.item();
        out.extend_from_slice(&prefix);
        out.push(u8::try_from(minute.wrapping_sub(last_sample_minute)).unwrap_or(u8::MAX));
    }
    section
}

pub(super) fn push_window(out: &mut Vec<u8>, w: &WindowInfo) {
    push_zigzag(out, w.start);
    push_varint(out, u64::from(w.generation));
    out.push(w.state as u8);
    push_zigzag(out, w.min_t);
    push_zigzag(out, w.max_t);
    push_varint(out, w.samples);
    push_varint(out, w.bytes);
}

pub(super) fn tenant_section(tenant: &HeadTenant) -> SnapshotSection {
    let mut section = SnapshotSection::new(SectionTag::Tenant);
    put_str(&mut section.inline_bytes, tenant.id.as_str());
    push_zigzag(&mut section.inline_bytes, tenant.newest);
    section
}

/// Writes the fields of a series that precede its chunks.
pub(super) fn push_identity(
    section: &mut SnapshotSection,
    (id, tenant): (u32, u32),
    (hash, last_t): (u64, i64),
    push_labels: impl FnOnce(&mut Vec<u8>),
) {
    let out = section.item();
    push_varint(out, u64::from(id));
    push_varint(out, u64::from(tenant));
    out.extend_from_slice(&hash.to_le_bytes());
    push_labels(out);
    push_zigzag(out, last_t);
}

pub(super) fn push_samples(section: &mut SnapshotSection, series: &MemSeries) {
    // In a snapshot, no open chunk belongs to a closed generation.
    let mut open = series.open_chunk();
    let closed = open.take_if(|_| series.is_closed);
    push_varint(&mut section.inline_bytes, series.sealed.len() as u64 + u64::from(closed.is_some()));
    let sealed = series.sealed.iter().map(|sealed| (sealed.generation, &sealed.chunk));
    for (generation, chunk) in sealed.chain(closed.iter().map(|chunk| (series.generation, chunk))) {
        push_varint(&mut section.inline_bytes, u64::from(generation));
        section.splice(chunk);
    }
    match open {
        None => section.inline_bytes.push(0),
        Some(chunk) => {
            section.inline_bytes.push(1);
            push_zigzag(&mut section.inline_bytes, start_of(series.window));
            push_varint(&mut section.inline_bytes, u64::from(series.generation));
            chunk.write(&mut section.inline_bytes);
        }
    }
    // Out-of-order samples have one buffer per window and generation.
    let buffers = series.extra.as_ref().map_or(&[][..], |e| &e.ooo);
    push_varint(&mut section.inline_bytes, buffers.len() as u64);
    for buffer in buffers {
        push_zigzag(&mut section.inline_bytes, start_of(buffer.window));
        push_varint(&mut section.inline_bytes, u64::from(buffer.generation));
        let chunks = buffer.pack();
        push_varint(&mut section.inline_bytes, chunks.len() as u64);
        for chunk in chunks {
            chunk.write(&mut section.inline_bytes);
        }
    }
}

fn exemplar_section(tenant: &HeadTenant) -> SnapshotSection {
    let mut section = SnapshotSection::list(SectionTag::Exemplars);
    for e in tenant.exemplars.iter() {
        push_exemplar(&mut section, e.series, e);
    }
    section
}

/// Writes an exemplar under the given series id.
pub(super) fn push_exemplar(section: &mut SnapshotSection, series: u32, e: &ExemplarEntry) {
    let out = section.item();
    push_varint(out, u64::from(series));
    push_varint(out, u64::from(e.generation));
    push_zigzag(out, e.exemplar.t);
    out.extend_from_slice(&e.exemplar.value.to_bits().to_le_bytes());
    put_str(out, e.exemplar.labels.canonical());
}

fn metadata_section(tenant: &HeadTenant) -> SnapshotSection {
    let mut section = SnapshotSection::list(SectionTag::Metadata);
    for stored in tenant.metadata.iter() {
        push_metadata(&mut section, &stored.row);
    }
    section
}

fn metadata_times_section(tenant: &HeadTenant) -> SnapshotSection {
    let mut section = SnapshotSection::new(SectionTag::MetadataTimes);
    tenant.metadata.iter().for_each(|stored| push_zigzag(&mut section.inline_bytes, stored.sent_ms));
    section
}

pub(super) fn push_metadata(section: &mut SnapshotSection, row: &MetadataRow) {
    let MetadataRow { metric, kind, help, unit } = row;
    let out = section.item();
    put_str(out, metric);
    out.push(*kind as u8);
    put_str(out, help);
    put_str(out, unit);
}
