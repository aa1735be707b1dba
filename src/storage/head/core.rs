//! The head: its lookup structures, its tenants and series, and its memory accounting.
//!
//! *Terms:*
//! - *series id*: identifies a series in log entries. It is the same on all replicas and never reused.
//! - *slot*: the position of a series in the *slab*, the array that stores all series. It is local to the replica and
//!   may change.
//! - *canonical*: a label set encoded as one string (`model::labels`).
//!
//! *Flow:* label set → series id (`by_labels`) → slot (`ids`) → series (`slab`).
//!
//! *Invariants:* `series_bytes` and each tenant's `chunks` track every change to a series; `check_invariants` recounts them.
//!
//! *Not here:* appending (`append`), closing and dropping windows (`flush`), reading (`select`), snapshots (`snapshot`,
//! `restore`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashMap;

use super::activity::ActiveSeriesCounts;
use super::arena::{IdMap, LabelArena, Slab};
use super::by_labels::{SeriesKey, SeriesLookup};
use super::ends::SeriesEnds;
use super::exemplars::ExemplarRing;
use super::history::History;
use super::index::InvertedIndex;
use super::metadata::MetadataStore;
use super::outbox::Outbox;
use super::preserved::PausedReaders;
use super::reduced::Reduced;
use super::series::MemSeries;
use super::totals::Totals;
use super::trash::BagId;
use super::watermark::Watermark;
use super::window::{HeadWindows, WindowInfo, start_of};
use metrolith_model::{MetadataRow, SeriesHashes, SeriesId, TenantId};

/// Limits of a head. They are part of the replicated state: all replicas must be created with the same options, and a
/// restored head uses those of its snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeadOptions {
    /// Maximum number of exemplars per tenant.
    pub exemplars: usize,
    /// Maximum number of metrics with metadata, per tenant.
    pub metadata_metrics: usize,
}

impl Default for HeadOptions {
    fn default() -> Self {
        Self { exemplars: 10_000, metadata_metrics: 20_000 }
    }
}

/// A tenant's position in one head's list of tenants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TenantIdx(pub u32);

#[derive(Debug)]
pub(super) struct HeadTenant {
    pub(super) id: TenantId,
    /// Newest accepted timestamp; `i64::MIN` before the first.
    pub(super) newest: i64,
    pub(super) watermark: Option<Watermark>,
    pub(super) index: InvertedIndex,
    pub(super) exemplars: ExemplarRing,
    pub(super) metadata: MetadataStore,
    pub(super) activity: ActiveSeriesCounts,
    /// The sum of [`MemSeries::chunks`]. In an extract for another node (`HeadPart`), it includes those left out.
    pub(super) chunks: u64,
}

impl MemSeries {
    /// Makes a change, and brings the head's counts of bytes and of chunks up to date.
    pub(super) fn counted<T>(
        &mut self,
        (bytes, tenants): (&mut usize, &mut [HeadTenant]),
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let (bytes_before, chunks_before) = (self.heap_bytes(), self.chunks());
        let result = change(self);
        *bytes = *bytes + self.heap_bytes() - bytes_before;
        let chunks = &mut tenants[self.tenant as usize].chunks;
        *chunks = *chunks + self.chunks() - chunks_before;
        result
    }
}

/// Statistics of one tenant in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TenantStats {
    pub series: usize,
    /// Newest accepted timestamp, milliseconds; `i64::MIN` before the first.
    pub newest_t: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeadUsage {
    /// Series of all tenants.
    pub series: usize,
    /// Heap bytes held (a close estimate).
    pub bytes: usize,
    /// Sum of the windows' sample counts.
    pub samples: u64,
}

/// One shard's recent samples.
#[derive(Debug, metrolith_macros::SendSync)]
pub struct Head {
    pub(super) options: HeadOptions,
    pub(super) tenants: Vec<HeadTenant>,
    pub(super) by_tenant: HashMap<TenantId, u32, FixedState>,
    pub(super) slab: Slab,
    pub(super) ids: IdMap,
    pub(super) by_labels: SeriesLookup,
    pub(super) labels: LabelArena,
    pub(super) windows: HeadWindows,
    pub(super) totals: Totals,
    /// Not a part of the head's own snapshot.
    pub outbox: Outbox,
    pub trash: BTreeMap<BagId, Bytes>,
    pub(super) reduced: Reduced,
    pub(super) next_id: u32,
    /// See `carriers`.
    pub(super) carries_exemplars: bool,
    /// Replaced whenever a flush or a delete removes series, because that may change the ids and list positions of
    /// label pairs. Readers compare the token by pointer to detect such a change.
    pub(super) layout_token: Arc<()>,
    pub(super) series: usize,
    /// Heap bytes of all series, excluding their slots.
    pub(super) series_bytes: usize,
    /// The series that have sealed chunks since they were last repacked: by id, the first timestamp of those chunks.
    pub(super) to_repack: BTreeMap<u32, i64>,
    /// By flush sequence, newest first.
    pub(super) flush_ends: Vec<(u64, Arc<SeriesEnds>)>,
    pub(super) scratch: Vec<u32>,
    /// Minute counter, advanced by `count_active`. It may differ between replicas, so no append result depends on it.
    pub(super) minute: u16,
    pub(super) history: History,
    pub(super) paused_readers: PausedReaders,
}

impl Head {
    /// Creates an empty head. `seed` keys the hash table of [`SeriesLookup`]. It must be random and private to
    /// this process, so that clients cannot craft collisions.
    pub fn new(options: HeadOptions, seed: u64) -> Self {
        Self {
            options,
            tenants: Vec::new(),
            by_tenant: HashMap::default(),
            slab: Slab::default(),
            ids: IdMap::default(),
            by_labels: SeriesLookup::new(seed),
            labels: LabelArena::default(),
            windows: HeadWindows::default(),
            totals: Totals::default(),
            outbox: Outbox::default(),
            trash: BTreeMap::new(),
            reduced: Reduced::default(),
            next_id: 1,
            carries_exemplars: false,
            layout_token: Arc::default(),
            series: 0,
            series_bytes: 0,
            to_repack: BTreeMap::new(),
            flush_ends: Vec::new(),
            scratch: Vec::new(),
            minute: 0,
            history: History::default(),
            paused_readers: PausedReaders::default(),
        }
    }

    /// The position of a tenant, if it has ever been written to.
    #[inline]
    pub fn tenant(&self, tenant: &TenantId) -> Option<TenantIdx> {
        self.by_tenant.get(tenant).map(|n| TenantIdx(*n))
    }

    /// The position of a tenant, assigned on first use.
    pub fn tenant_or_create(&mut self, tenant: &TenantId) -> TenantIdx {
        if let Some(n) = self.by_tenant.get(tenant) {
            return TenantIdx(*n);
        }
        let n = self.tenants.len() as u32;
        self.tenants.push(HeadTenant {
            id: tenant.clone(),
            newest: i64::MIN,
            watermark: None,
            index: InvertedIndex::default(),
            exemplars: ExemplarRing::default(),
            metadata: MetadataStore::default(),
            activity: ActiveSeriesCounts::default(),
            chunks: 0,
        });
        self.by_tenant.insert(tenant.clone(), n);
        TenantIdx(n)
    }

    pub fn seed(&self) -> u64 {
        self.by_labels.seed()
    }

    /// All tenants ever written to, in index order.
    pub fn tenants(&self) -> impl Iterator<Item = (TenantIdx, &TenantId)> {
        self.tenants.iter().enumerate().map(|(n, t)| (TenantIdx(n as u32), &t.id))
    }

    /// The series of a tenant with this label set. `hash` is the series hash of tenant and labels.
    pub fn lookup(&self, tenant: &TenantId, hash: u64, canonical: &str) -> Option<SeriesId> {
        self.lookup_keys(self.tenant(tenant)?, &[SeriesKey::new(hash, canonical)]).next()?
    }

    /// Like [`Head::lookup`], for many label sets of one tenant. Preserves their order.
    pub fn lookup_all<'a>(
        &self,
        tenant: TenantIdx,
        keys: impl Iterator<Item = (u64, &'a str)>,
    ) -> impl Iterator<Item = Option<SeriesId>> {
        let keys: Vec<SeriesKey> = keys.map(|(hash, canonical)| SeriesKey::new(hash, canonical)).collect();
        self.lookup_keys(tenant, &keys).collect::<Vec<_>>().into_iter()
    }

    /// Like [`Head::lookup_all`], for label sets that are already hashed.
    pub fn lookup_keys(&self, tenant: TenantIdx, keys: &[SeriesKey]) -> impl Iterator<Item = Option<SeriesId>> {
        self.by_labels.find_all(tenant.0, keys).map(|id| id.map(SeriesId))
    }

    /// Like [`Head::lookup`], but compares the labels themselves, so that every replica gets the same result.
    pub(super) fn lookup_exact(&self, tenant: TenantIdx, hash: u64, canonical: &str) -> Option<SeriesId> {
        let index = &self.tenants.get(tenant.0 as usize)?.index;
        let is_match = |id| {
            self.series_by_id(id).is_some_and(|s| {
                s.tenant == tenant.0 && index.equals_canonical(self.labels.get(s.labels_at, s.label_count), canonical)
            })
        };
        self.by_labels.find_exact(hash, is_match).map(SeriesId)
    }

    /// Returns the series with this label set, creating it if necessary.
    #[inline]
    pub fn get_or_create(&mut self, tenant: &TenantId, hash: u64, canonical: &str) -> SeriesId {
        let tenant = self.tenant_or_create(tenant);
        if let Some(id) = self.lookup_exact(tenant, hash, canonical) {
            return id;
        }
        let id = self.next_id;
        self.next_id += 1;
        self.insert_series(id, tenant, hash, canonical);
        SeriesId(id)
    }

    /// The id that the next new series gets.
    pub fn next_series_id(&self) -> SeriesId {
        SeriesId(self.next_id)
    }

    /// Creates a series with the given id, which must exceed all earlier ids. Returns its slot.
    pub(super) fn insert_series(&mut self, id: u32, tenant: TenantIdx, hash: u64, canonical: &str) -> u32 {
        let mut list = std::mem::take(&mut self.scratch);
        self.tenants[tenant.0 as usize].index.add_series(id, canonical, &mut list);
        let at = self.labels.push(&list);
        let mut series = MemSeries::new(id, tenant.0, SeriesHashes::new(hash, canonical), at, list.len() as u16);
        let activity = &mut self.tenants[tenant.0 as usize].activity;
        if self.history.is_appending {
            series.last_sample_minute = activity.add_idle(id, self.minute);
            self.history.series += 1;
        } else {
            activity.add(hash);
            series.last_sample_minute = self.minute;
        }
        let slot = self.slab.insert(series);
        self.scratch = list;
        self.ids.insert(id, slot);
        self.by_labels.insert(tenant.0, &SeriesKey::new(hash, canonical), id);
        self.series += 1;
        slot
    }

    /// Whether the head holds this series; `false` if the id is unknown or the series was retired.
    pub fn series_exists(&self, id: SeriesId) -> bool {
        self.ids.get(id.0).is_some()
    }

    /// All windows that are not flushed, by start and generation.
    #[inline]
    pub fn windows(&self) -> Vec<WindowInfo> {
        self.windows.list().to_vec()
    }

    pub fn tenant_stats(&self, tenant: &TenantId) -> Option<TenantStats> {
        let tenant = &self.tenants[self.tenant(tenant)?.0 as usize];
        Some(TenantStats {
            series: (tenant.index.all.len() + self.reduced.pairs.series) as usize,
            newest_t: tenant.newest,
        })
    }

    pub fn series_count(&self) -> usize {
        self.series
    }

    #[inline]
    pub fn stats(&self) -> HeadUsage {
        let samples = self.windows.list().iter().map(|w| w.samples).sum();
        HeadUsage { series: self.series, bytes: self.bytes(), samples }
    }

    /// Heap bytes held: exact for samples and lookup structures, estimated for postings. O(tenants).
    pub fn bytes(&self) -> usize {
        let tenants = self.tenants.iter().map(|t| {
            size_of::<HeadTenant>()
                + t.index.heap_bytes()
                + t.exemplars.heap_bytes()
                + t.metadata.heap_bytes()
                + t.activity.heap_bytes()
        });
        tenants.sum::<usize>()
            + self.series_bytes
            + self.slab.heap_bytes()
            + self.ids.heap_bytes()
            + self.by_labels.heap_bytes()
            + self.labels.heap_bytes()
            + self.totals.heap_bytes()
            + self.reduced.heap_bytes()
            + self.trash.values().map(Bytes::len).sum::<usize>()
    }

    /// Stores a metadata row. Returns `false` if the tenant is at its limit of metrics with metadata.
    pub fn put_metadata(&mut self, tenant: &TenantId, row: MetadataRow) -> bool {
        self.put_metadata_at(tenant, row, None)
    }

    /// Recomputes all incrementally maintained state and panics on a mismatch. For tests.
    pub fn check_invariants(&self) {
        let (mut bytes, mut chunks) = (0, vec![0; self.tenants.len()]);
        for (slot, series) in self.slab.iter() {
            assert_eq!(self.ids.get(series.id), Some(slot), "BUG: id map of series {}", series.id);
            assert!(self.tenants[series.tenant as usize].index.all.contains(series.id), "BUG: index of {}", series.id);
            assert!(series.floats.is_empty() || series.histograms().is_none(), "BUG: two open chunks");
            bytes += series.heap_bytes();
            chunks[series.tenant as usize] += series.chunks();
        }
        assert_eq!(self.slab.iter().count(), self.series, "BUG: number of series");
        assert_eq!(self.tenants.iter().map(|t| t.index.all.len()).sum::<u64>(), self.series as u64, "BUG: postings");
        assert_eq!(bytes, self.series_bytes, "BUG: bytes of series");
        assert_eq!(chunks, Vec::from_iter(self.tenants.iter().map(|t| t.chunks)), "BUG: chunks of tenants");
        assert_eq!(self.totals.recount_bytes(), self.totals.heap_bytes(), "BUG: bytes of totals");
        assert!(self.windows_are_consistent(), "BUG: samples per window: {:?}", self.windows.list());
    }

    /// Whether the windows are well ordered and their sample counts match the series.
    pub(super) fn windows_are_consistent(&self) -> bool {
        let mut actual_counts = BTreeMap::<(i64, u32), u64>::new();
        for (_, series) in self.slab.iter() {
            series.count_samples(|window, generation, n| {
                *actual_counts.entry((start_of(window), generation)).or_default() += n;
            });
        }
        let with_samples = self.windows.list().iter().filter(|w| w.samples > 0 || !self.carries_exemplars);
        let recorded_counts = with_samples.map(|w| ((w.start, w.generation), w.samples));
        self.windows.is_valid() && recorded_counts.eq(actual_counts)
    }
}
