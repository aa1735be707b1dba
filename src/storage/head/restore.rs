//! Builds a head from a snapshot.
//!
//! *Terms:* a *section* is a tagged, checksummed record of a snapshot; it is unrelated to the sections of a log entry.
//!
//! *Invariants:* the restored head assigns the same series ids and accepts the same samples as the original. Any input
//! yields a head or a [`RestoreError`]; memory use is bounded by the input length and the highest series id.
//!
//! *Not here:* writing (`snapshot`).

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use super::core::{Head, HeadOptions, TenantIdx};
use super::exemplars::ExemplarEntry;
use super::fields::{SectionError, take, take_text, take_u8, take_u32, take_u64};
use super::ooo::{OooBuffer, OooSample, OooValue, for_each_sample};
use super::repack::EqualChunks;
use super::retired::HashPrefix;
use super::series::MemSeries;
use super::snapshot::{MAGIC, SectionTag};
use super::symbols::SymbolReader;
use super::totals::DecodedTotals;
use super::trash::BagId;
use super::watermark::Watermark;
use super::window::{HeadWindows, WindowInfo, WindowState, window_of};
use metrolith_model::chunk::bits::{take_varint, take_zigzag};
use metrolith_model::chunk::{self, Chunk, FloatEncoder};
use metrolith_model::codec::ByteReader;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::labels::LabelIter;
use metrolith_model::{Columns, Exemplar, Labels, MetadataRow, MetricType, TenantId};

/// Why a snapshot could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("restore head: read section {section}")]
    Io {
        /// Zero-based section index.
        section: usize,
        #[source]
        source: io::Error,
    },
    /// The magic bytes or the version are wrong.
    #[error("restore head: not a head snapshot of a known version: {0:02x?}")]
    Magic([u8; 8]),
    #[error("restore head: checksum of section {section} is {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// Zero-based section index.
        section: usize,
        /// The checksum stored in the snapshot.
        found: u32,
        computed: u32,
    },
    /// A chunk or number in a section is malformed.
    #[error("restore head: section {section}")]
    Chunk {
        /// Zero-based section index.
        section: usize,
        #[source]
        source: chunk::Error,
    },
    /// A section has invalid contents.
    #[error("restore head: section {section}: {what}")]
    Malformed {
        /// Zero-based section index.
        section: usize,
        what: &'static str,
    },
}

impl HasKind for RestoreError {
    fn kind(&self) -> Kind {
        match self {
            Self::Io { .. } => Kind::Unavailable,
            _ => Kind::Corrupt,
        }
    }
}

fn take_window(data: &mut &[u8]) -> Result<i32, SectionError> {
    window_of(take_zigzag(data)?).ok_or(SectionError::Malformed("a window is out of range"))
}

impl Head {
    /// Reads the output of [`HeadSnapshot::write`](super::HeadSnapshot::write), up to and including its end section.
    /// See [`Head::new`] for `seed`.
    pub fn restore(from: &mut dyn Read, seed: u64) -> Result<Self, RestoreError> {
        let mut magic = [0u8; 8];
        from.read_exact(&mut magic).map_err(|source| RestoreError::Io { section: 0, source })?;
        if magic != MAGIC {
            return Err(RestoreError::Magic(magic));
        }
        let mut restorer = Restorer::new(seed, false);
        let mut buf = Vec::new();
        for section in 0.. {
            let tag = read_section(from, section, &mut buf)?;
            if restorer.section(section, tag, &buf)? {
                break;
            }
        }
        Ok(restorer.head)
    }
}

/// Reads a section into `buf`, verifies its checksum and returns its tag.
pub(super) fn read_section(from: &mut dyn Read, section: usize, buf: &mut Vec<u8>) -> Result<u8, RestoreError> {
    let io = |source| RestoreError::Io { section, source };
    let mut header = [0u8; 9];
    from.read_exact(&mut header).map_err(io)?;
    let len = u64::from_le_bytes(header[1..].first_chunk().copied().unwrap_or_default());
    buf.clear();
    // The buffer grows as bytes arrive, so a corrupt length cannot cause a huge allocation.
    let bytes_read = from.take(len).read_to_end(buf).map_err(io)?;
    if bytes_read as u64 != len {
        return Err(io(io::ErrorKind::UnexpectedEof.into()));
    }
    let mut stored = [0u8; 4];
    from.read_exact(&mut stored).map_err(io)?;
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header);
    crc.update(buf);
    let (found, computed) = (u32::from_le_bytes(stored), crc.finalize());
    if found != computed {
        return Err(RestoreError::Checksum { section, found, computed });
    }
    Ok(header[0])
}

pub(super) struct Restorer {
    pub(super) head: Head,
    /// Exemplars with the index of their tenant, buffered until all series are restored.
    exemplars: Vec<(usize, ExemplarEntry)>,
    /// Whether the input is an extract for a query (`HeadPart`): one tenant, series numbered from 1 without gaps, some
    /// samples omitted.
    is_part: bool,
    symbols: SymbolReader,
    scratch: Columns,
}

impl Restorer {
    pub(super) fn new(seed: u64, is_part: bool) -> Self {
        Self {
            head: Head::new(HeadOptions::default(), seed),
            exemplars: Vec::new(),
            is_part,
            symbols: SymbolReader::default(),
            scratch: Columns::default(),
        }
    }

    /// Applies one section. Returns `true` for the end section.
    pub(super) fn section(&mut self, number: usize, tag: u8, data: &[u8]) -> Result<bool, RestoreError> {
        self.apply_section(number, tag, data).map_err(|error| match error {
            SectionError::Chunk(source) => RestoreError::Chunk { section: number, source },
            SectionError::Malformed(what) => RestoreError::Malformed { section: number, what },
        })
    }

    fn apply_section(&mut self, number: usize, tag: u8, mut data: &[u8]) -> Result<bool, SectionError> {
        let data = &mut data;
        if (number == 0) != (tag == SectionTag::Head as u8) {
            return Err(SectionError::Malformed("the head section must be the first"));
        }
        match tag {
            t if t == SectionTag::Head as u8 => self.head_section(data)?,
            t if t == SectionTag::Tenant as u8 => self.tenant_section(data)?,
            t if t == SectionTag::Series as u8 => self.series_section(data, false)?,
            t if t == SectionTag::SeriesWithSymbols as u8 && !self.is_part => self.series_section(data, true)?,
            t if t == SectionTag::Exemplars as u8 => self.exemplar_section(data)?,
            t if t == SectionTag::Metadata as u8 => self.metadata_section(data)?,
            t if t == SectionTag::MetadataTimes as u8 && !self.is_part => self.metadata_times_section(data)?,
            t if t == SectionTag::OmittedChunks as u8 && self.is_part => self.omitted_chunks_section(data)?,
            t if t == SectionTag::Watermark as u8 && self.is_part => self.watermark_section(data)?,
            t if t == SectionTag::PairCounts as u8 && self.is_part => self.head.reduced.take_pair_counts(data)?,
            t if t == SectionTag::Outlines as u8 && self.is_part => self.head.reduced.take_outlines(data)?,
            t if t == SectionTag::Retired as u8 && !self.is_part => self.retired_section(data)?,
            t if t == SectionTag::Carriers as u8 && !self.is_part => self.carriers_section(data)?,
            t if t == SectionTag::Totals as u8 && !self.is_part => self.head.adopt_totals(DecodedTotals::take(data)?),
            t if t == SectionTag::Bag as u8 && !self.is_part => self.bag_section(std::mem::take(data))?,
            t if t == SectionTag::End as u8 => self.finish()?,
            _ => return Err(SectionError::Malformed("unknown section tag")),
        }
        if data.is_empty() { Ok(tag == SectionTag::End as u8) } else { Err(SectionError::Malformed("trailing bytes")) }
    }

    fn head_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        self.head.next_id = take_u32(data)?;
        self.head.options =
            HeadOptions { exemplars: take_varint(data)? as usize, metadata_metrics: take_varint(data)? as usize };
        let mut windows = Vec::new();
        for _ in 0..take_varint(data)? {
            windows.push(take_window_info(data)?);
        }
        let mut next_generations = BTreeMap::new();
        for _ in 0..take_varint(data)? {
            next_generations.insert(take_window(data)?, take_u32(data)?);
        }
        self.head.windows = HeadWindows::from_snapshot(windows, next_generations);
        Ok(())
    }

    fn tenant_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let id = TenantId::new(take_text(data)?).map_err(|_| SectionError::Malformed("a tenant id is not valid"))?;
        if self.head.tenant(&id).is_some() || self.is_part && !self.head.tenants.is_empty() {
            return Err(SectionError::Malformed("duplicate tenant, or several tenants in a head part"));
        }
        let tenant_idx = self.head.tenant_or_create(&id);
        self.head.tenants[tenant_idx.0 as usize].newest = take_zigzag(data)?;
        Ok(())
    }

    fn series_section(&mut self, data: &mut &[u8], has_symbols: bool) -> Result<(), SectionError> {
        let (mut canonical, mut equal) = (String::new(), EqualChunks::default());
        for _ in 0..take_varint(data)? {
            let identity = (take_u32(data)?, take_u32(data)?, take_u64(data)?);
            match has_symbols {
                true => self.symbols.take_labels(data, &mut canonical)?,
                false => take_text(data)?.clone_into(&mut canonical),
            }
            self.series(identity, &canonical, &mut equal, data)?;
        }
        Ok(())
    }

    fn series(
        &mut self,
        (id, tenant, hash): (u32, u32, u64),
        canonical: &str,
        equal: &mut EqualChunks,
        data: &mut &[u8],
    ) -> Result<(), SectionError> {
        if id >= self.head.next_id || self.head.series_exists(metrolith_model::SeriesId(id)) {
            return Err(SectionError::Malformed("a series id is out of order"));
        }
        // Sparse ids would let a small input allocate large tables.
        if self.is_part && id as usize != self.head.series + 1 {
            return Err(SectionError::Malformed("series ids in a head part are not consecutive"));
        }
        let has_tenant = self.head.tenants.get(tenant as usize).is_some();
        if !has_tenant || LabelIter::over(canonical).count() > super::arena::PAIRS_PER_PAGE {
            return Err(SectionError::Malformed("a series has an unknown tenant or too many labels"));
        }
        if Labels::from_canonical(canonical).is_none() {
            return Err(SectionError::Malformed("a label set is not canonical"));
        }
        let newest = self.head.tenants[tenant as usize].newest;
        let slot = self.head.insert_series(id, TenantIdx(tenant), hash, canonical);
        let Some(series) = self.head.slab.get_mut(slot) else { return Ok(()) };
        // The float encoder tracks the series' newest timestamp, even if the series holds histograms.
        series.floats.set_last_t(take_zigzag(data)?);
        // Estimate the idle time from how far the series is behind the tenant's newest sample. The head's minute
        // counter restarts at 0 and wraps, so the last sample's minute is counted back from 0.
        let minutes_behind = newest.saturating_sub(series.floats.last_t()) / 60_000;
        series.last_sample_minute = 0u16.wrapping_sub(minutes_behind.clamp(0, i64::from(u16::MAX / 2)) as u16);
        for _ in 0..take_varint(data)? {
            let generation = take_u32(data)?;
            let chunk = Chunk::take(data)?;
            series.push_sealed(if self.is_part { chunk } else { equal.share(chunk) }, generation);
        }
        match take_u8(data)? {
            0 => {}
            1 => restore_open_chunk(series, data, &mut self.scratch)?,
            _ => return Err(SectionError::Malformed("an open-chunk flag is neither 0 nor 1")),
        }
        for _ in 0..take_varint(data)? {
            // Out-of-order (`ooo`) samples have one buffer per window and generation.
            let mut buffer = OooBuffer::new(take_window(data)?, take_u32(data)?);
            let mut columns = Columns::default();
            for _ in 0..take_varint(data)? {
                columns.clear();
                Chunk::take(data)?.decode(&mut columns)?;
                buffer.add_columns(&columns);
            }
            buffer.sort();
            series.extra().ooo.push(buffer);
        }
        if !self.is_part && series.sealed.iter().any(|sealed| sealed.chunk.is_row_floats()) {
            self.head.to_repack.insert(id, i64::MIN);
        }
        self.head.series_bytes += series.heap_bytes();
        let chunks = &mut self.head.tenants[tenant as usize].chunks;
        *chunks = chunks.saturating_add(series.chunks());
        Ok(())
    }

    fn exemplar_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let Some(tenant) = self.head.tenants.len().checked_sub(1) else {
            return Err(SectionError::Malformed("exemplars come before their tenant"));
        };
        for _ in 0..take_varint(data)? {
            let (series, generation, t) = (take_u32(data)?, take_u32(data)?, take_zigzag(data)?);
            let value = f64::from_bits(take_u64(data)?);
            let labels = Labels::from_canonical(take_text(data)?)
                .ok_or(SectionError::Malformed("a label set is not canonical"))?;
            let exemplar = Exemplar { labels, value, t };
            self.exemplars.push((tenant, ExemplarEntry { series, generation, adopted_by: None, exemplar }));
        }
        Ok(())
    }

    fn metadata_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let Some(tenant) = self.head.tenants.last_mut() else {
            return Err(SectionError::Malformed("metadata comes before its tenant"));
        };
        let mut last: Option<Arc<str>> = None;
        for _ in 0..take_varint(data)? {
            let metric = take_text(data)?;
            let metric = last.filter(|m| **m == *metric).unwrap_or_else(|| Arc::from(metric));
            last = Some(Arc::clone(&metric));
            let kind = MetricType::from_wire(u64::from(take_u8(data)?));
            let (help, unit) = (Arc::from(take_text(data)?), Arc::from(take_text(data)?));
            tenant.metadata.put(MetadataRow { metric, kind, help, unit }, None, usize::MAX);
        }
        Ok(())
    }

    fn metadata_times_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let tenant = self.head.tenants.last_mut().ok_or(SectionError::Malformed("metadata comes before its tenant"))?;
        for stored in tenant.metadata.iter_mut() {
            stored.sent_ms = take_zigzag(data)?;
        }
        Ok(())
    }

    fn omitted_chunks_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let Some(tenant) = self.head.tenants.last_mut() else {
            return Err(SectionError::Malformed("the count of omitted chunks comes before its tenant"));
        };
        tenant.chunks = tenant.chunks.saturating_add(take_varint(data)?);
        Ok(())
    }

    fn watermark_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let tenant =
            self.head.tenants.last_mut().ok_or(SectionError::Malformed("a watermark comes before its tenant"))?;
        tenant.watermark = Some(Watermark { t: take_zigzag(data)?, since: (take_varint(data)?, take_varint(data)?) });
        Ok(())
    }

    fn retired_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        let Some(tenant) = self.head.tenants.last_mut() else {
            return Err(SectionError::Malformed("retired series come before their tenant"));
        };
        for _ in 0..take_varint(data)? {
            let mut prefix = HashPrefix::default();
            prefix.copy_from_slice(take(data, size_of::<HashPrefix>())?);
            // The head's minute counter restarts at 0.
            tenant.activity.retired.add_prefix(prefix, 0u16.wrapping_sub(take_u8(data)?.into()));
        }
        tenant.activity.finish_retiring();
        Ok(())
    }

    fn carriers_section(&mut self, data: &mut &[u8]) -> Result<(), SectionError> {
        self.head.carries_exemplars = true;
        for _ in 0..take_varint(data)? {
            let Some((_, entry)) = self.exemplars.get_mut(take_varint(data)? as usize) else {
                return Err(SectionError::Malformed("a carrier comes before its exemplar"));
            };
            entry.adopted_by = Some((take_window(data)?, take_u32(data)?));
        }
        Ok(())
    }

    fn bag_section(&mut self, data: &[u8]) -> Result<(), SectionError> {
        let mut r = ByteReader::new(data);
        let id = BagId::decode(&mut r).map_err(|_| SectionError::Malformed("the id of a bag is not valid"))?;
        self.head.trash.insert(id, r.rest().to_vec().into());
        Ok(())
    }

    fn finish(&mut self) -> Result<(), SectionError> {
        for (tenant, entry) in self.exemplars.drain(..) {
            self.head.tenants[tenant].exemplars.push(entry, usize::MAX);
        }
        if self.is_part || self.head.windows_are_consistent() {
            Ok(())
        } else {
            Err(SectionError::Malformed("the window list does not match the stored samples"))
        }
    }
}

fn take_window_info(data: &mut &[u8]) -> Result<WindowInfo, SectionError> {
    let start = super::window::start_of(take_window(data)?);
    let generation = take_u32(data)?;
    let state = match take_u8(data)? {
        0 => WindowState::Open,
        1 => WindowState::Closed,
        _ => return Err(SectionError::Malformed("a window state is unknown")),
    };
    let (min_t, max_t) = (take_zigzag(data)?, take_zigzag(data)?);
    Ok(WindowInfo { start, generation, state, min_t, max_t, samples: take_varint(data)?, bytes: take_varint(data)? })
}

/// Copies an open chunk of plain floats, and re-appends the samples of any other. Encoders are deterministic, so both
/// restore their exact state.
fn restore_open_chunk(series: &mut MemSeries, data: &mut &[u8], columns: &mut Columns) -> Result<(), SectionError> {
    series.window = take_window(data)?;
    series.generation = take_u32(data)?;
    let chunk = Chunk::take(data)?;
    if chunk.last_t() != series.floats.last_t() {
        return Err(SectionError::Malformed("an open chunk does not end at the newest timestamp"));
    }
    if chunk.is_row_floats() && !chunk.has_starts() {
        series.floats = FloatEncoder::resume(&chunk, columns)?;
        return Ok(());
    }
    columns.clear();
    chunk.decode(columns)?;
    let mut n = 0;
    for_each_sample(columns, |OooSample { t, start, value }| {
        if !columns.starts.is_empty() {
            series.extra().starts.push(n, start);
        }
        match value {
            OooValue::Float(v) => series.floats.push(t, v),
            OooValue::Histogram(h) => series.extra().histograms.get_or_insert_default().push(t, h),
        }
        n += 1;
    });
    Ok(())
}
