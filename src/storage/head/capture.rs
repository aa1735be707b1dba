//! Captures a head in slices, while samples are appended to it.
//!
//! *Flow:*
//! 1. [`Capture::begin`] copies all but the series, and notes their ids.
//! 2. Each slice encodes one section of series.
//! 3. Before an append changes a series that no slice has reached, [`Capture::preserve`] sets its samples aside.
//! 4. Before any other change, [`Capture::advance`] encodes all that is left. Repacking changes no sample, and needs
//!    neither.
//!
//! *Invariants:* the sections hold the head as it was at the beginning.
//!
//! *Not here:* the encoding (`snapshot`), locks (`ingest::shard::machine`).

use hashbrown::HashMap;
use roaring::RoaringBitmap;

use super::core::Head;
use super::snapshot::{HeadSnapshot, SectionTag, SnapshotSection, push_identity, push_samples};
use super::symbols::SymbolWriter;
use metrolith_model::{SeriesId, TenantId};

/// Limits how much a reader has to buffer, and how long an append waits for a slice.
const SERIES_PER_SECTION: usize = 4096;

pub struct Capture {
    ready: Vec<SnapshotSection>,
    /// The series that no slice has reached. They go in order of id, because a restore builds postings by appending.
    pending: RoaringBitmap,
    /// The newest timestamp and the samples of pending series that may have changed.
    preserved: HashMap<u32, (i64, SnapshotSection)>,
    /// The sections that follow the series.
    trailing: Vec<SnapshotSection>,
    symbols: SymbolWriter,
}

impl Capture {
    pub fn begin(head: &Head) -> Self {
        let mut trailing = Vec::from_iter(head.totals_sections());
        trailing.push(SnapshotSection::new(SectionTag::End));
        Self {
            ready: head.leading_sections(),
            pending: roaring::MultiOps::union(head.tenants.iter().map(|tenant| &tenant.index.all)),
            preserved: HashMap::new(),
            trailing,
            symbols: SymbolWriter::new(head),
        }
    }

    pub fn preserve(&mut self, head: &Head, SeriesId(id): SeriesId) {
        if self.pending.contains(id)
            && let Some(series) = head.series_by_id(id)
        {
            self.preserved.entry(id).or_insert_with(|| {
                let mut samples = SnapshotSection::new(SectionTag::Series);
                push_samples(&mut samples, series);
                (series.floats.last_t(), samples)
            });
        }
    }

    /// Like [`Self::preserve`], for a series that may be new.
    #[inline]
    pub fn preserve_labelled(&mut self, head: &Head, tenant: &TenantId, hash: u64, canonical: &str) {
        if let Some(id) = head.tenant(tenant).and_then(|tenant| head.lookup_exact(tenant, hash, canonical)) {
            self.preserve(head, id);
        }
    }

    /// Encodes a slice, and keeps it for [`Self::next_slice`]. Returns `false` if the capture no longer needs the head.
    pub fn advance(&mut self, head: &Head) -> bool {
        if !self.pending.is_empty() {
            self.encode_section(head);
        }
        !self.pending.is_empty()
    }

    /// The next sections; `None` after the last.
    pub fn next_slice(&mut self, head: &Head) -> Option<HeadSnapshot> {
        match self.pending.is_empty() {
            true => self.ready.append(&mut self.trailing),
            false => self.encode_section(head),
        }
        (!self.ready.is_empty()).then(|| HeadSnapshot { sections: std::mem::take(&mut self.ready) })
    }

    fn encode_section(&mut self, head: &Head) {
        let (mut section, mut last_id) = (SnapshotSection::list(SectionTag::SeriesWithSymbols), 0);
        for id in self.pending.iter().take(SERIES_PER_SECTION) {
            let Some(series) = head.series_by_id(id) else { unreachable!("BUG: series {id} left during a capture") };
            let preserved = self.preserved.remove(&id);
            let last_t = preserved.as_ref().map_or(series.floats.last_t(), |(last_t, _)| *last_t);
            push_identity(&mut section, (id, series.tenant), (series.hash, last_t), |out| {
                self.symbols.push_labels(out, head, series)
            });
            match preserved {
                Some((_, samples)) => section.append(samples),
                None => push_samples(&mut section, series),
            }
            last_id = id;
        }
        self.pending.remove_range(..=last_id);
        self.ready.push(section);
    }
}

impl Head {
    /// Captures the current state of the head.
    pub fn snapshot(&self) -> HeadSnapshot {
        let mut capture = Capture::begin(self);
        let slices = std::iter::from_fn(|| capture.next_slice(self));
        HeadSnapshot { sections: slices.flat_map(|slice| slice.sections).collect() }
    }
}
