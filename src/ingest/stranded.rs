//! The head in which a node without a majority keeps what it scrapes and records, so that it can read that.
//!
//! *Terms:* a node is *stranded* while it hears no majority of its cluster.
//!
//! *Invariants:* only the stale markers of removed targets are stored from here. The head says from when on it has
//! everything that it was given.
//!
//! *Not here:* storing the same scrapes later (`unstored`), reading (`query::storage::heads`), when a node is stranded
//! (`alerting::ruler::lone`).

use std::collections::BTreeMap;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::limits::tenant_label::rename_foreign_tenant_labels;
use metrolith_env::memory::{Memory, Need};
use metrolith_env::{LongLock, rng};
use metrolith_model::labels::{LabelBounds, series_hash};
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Batch, Labels, TenantId};
use metrolith_storage::head::{Head, HeadOptions, SharedHead};

/// What a head takes for a series besides its labels, with its open chunk.
const SERIES_BYTES: usize = 400;
/// The current window and the one before it.
const KEPT_WINDOWS: i64 = 2;

pub struct StrandedHead {
    /// When the node was stranded.
    pub since_ms: i64,
    head: RwLock<Head>,
    memory: Memory,
    /// The time up to which samples were refused or dropped.
    incomplete_until_ms: Mutex<BTreeMap<TenantId, i64>>,
    markers: Mutex<Vec<(TenantId, Batch)>>,
}

pub struct LockedHead<'a>(RwLockReadGuard<'a, Head>);

impl SharedHead for LockedHead<'_> {
    fn head(&self) -> &Head {
        &self.0
    }

    /// A reader must not see half of a scrape.
    fn pause(&mut self) {}
}

impl StrandedHead {
    pub fn new(since_ms: i64, memory: Memory) -> Self {
        let head = RwLock::new(Head::new(HeadOptions::default(), rng::random_u64()));
        Self { since_ms, head, memory, incomplete_until_ms: Mutex::default(), markers: Mutex::default() }
    }

    pub fn read(&self) -> LockedHead<'_> {
        LockedHead(self.head.lock_read())
    }

    /// The time up to which it lacks samples of the tenant that it was given.
    pub fn incomplete_until_ms(&self, tenant: &TenantId) -> Option<i64> {
        self.incomplete_until_ms.lock().get(tenant).copied()
    }

    /// Adds the samples of a scrape or an evaluation at `t`. Without memory for new series, the known ones go on.
    pub fn append(&self, tenant: &TenantId, batch: &mut Batch, t: i64) {
        rename_foreign_tenant_labels(batch, &mut { LabelBounds::UNKNOWN }, tenant);
        let mut head = self.head.lock_write();
        let oldest_ms = (t.div_euclid(WINDOW_MS) + 1 - KEPT_WINDOWS) * WINDOW_MS;
        self.drop_before(&mut head, oldest_ms);
        let known = Vec::from_iter(batch.series.iter().map(|row| head.lookup(tenant, row.hash, batch.labels_of(row))));
        let new = batch.series.iter().zip(&known).filter(|(_, id)| id.is_none());
        let new_bytes: usize = new.map(|(row, _)| row.labels.len() + SERIES_BYTES).sum();
        let has_room = new_bytes == 0 || self.memory.admit(new_bytes, Need::Extra).is_ok();
        if !has_room {
            self.note_loss(tenant, t);
        }
        // A target may give its samples any time.
        let is_kept = |sample_ms: i64| (oldest_ms..t + WINDOW_MS).contains(&sample_ms);
        for (row, id) in batch.series.iter().zip(known) {
            let create = || has_room.then(|| head.get_or_create(tenant, row.hash, batch.labels_of(row)));
            let Some(id) = id.or_else(create) else { continue };
            for sample in batch.samples_of(row).iter().filter(|sample| is_kept(sample.t)) {
                head.append_float(id, sample.t, sample.v, sample.start, i64::MAX);
            }
            for sample in batch.histograms_of(row).iter().filter(|sample| is_kept(sample.t)) {
                head.append_histogram(id, sample.t, sample.h.clone(), sample.start, i64::MAX);
            }
        }
    }

    /// Appends the stale markers of a removed target, and keeps them for [`Self::take_markers`].
    pub fn end_series(&self, tenant: &TenantId, mut markers: Batch, t: i64) {
        self.append(tenant, &mut markers, t);
        if self.memory.admit(markers.bytes(), Need::Extra).is_ok() {
            self.markers.lock().push((tenant.clone(), markers));
        }
    }

    /// They are true only if no other node has scraped meanwhile.
    pub fn take_markers(&self) -> Vec<(TenantId, Batch)> {
        std::mem::take(&mut self.markers.lock())
    }

    pub fn has_series(&self, tenant: &TenantId, labels: &Labels) -> bool {
        let canonical = labels.canonical();
        self.head.lock_read().lookup(tenant, series_hash(tenant.as_str(), canonical), canonical).is_some()
    }

    fn drop_before(&self, head: &mut Head, oldest_ms: i64) {
        for window in head.windows().into_iter().filter(|window| window.start < oldest_ms) {
            head.tenants().for_each(|(_, tenant)| self.note_loss(tenant, window.max_t));
            head.close(window.start);
            head.mark_flushed(window.start, window.generation);
        }
    }

    fn note_loss(&self, tenant: &TenantId, t: i64) {
        let mut all = self.incomplete_until_ms.lock();
        let until_ms = all.entry(tenant.clone()).or_insert(t);
        *until_ms = t.max(*until_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::exposition::push;
    use metrolith_env::memory::testing::with_room;
    use metrolith_model::SampleRow;

    fn append(head: &StrandedHead, series: usize, t: i64) -> u64 {
        let (tenant, mut batch) = (TenantId::anonymous(), Batch::default());
        for n in 0..series {
            let labels = Labels::from_pairs([("__name__", "a"), ("n", &*n.to_string())]);
            push(&mut batch, &tenant, &labels, SampleRow { t, v: 1.0, start: 0 });
        }
        head.append(&tenant, &mut batch, t);
        head.read().head().stats().samples
    }

    #[test]
    fn it_says_until_when_it_lacks_samples_that_were_old_or_did_not_fit() {
        let head = StrandedHead::new(0, with_room(1 << 20, Need::Extra));
        let incomplete_until_ms = || head.incomplete_until_ms(&TenantId::anonymous());
        assert_eq!([append(&head, 1, 5), append(&head, 1, WINDOW_MS)], [1, 2]);
        assert_eq!(incomplete_until_ms(), None);
        assert_eq!((append(&head, 1, 2 * WINDOW_MS), incomplete_until_ms()), (2, Some(5)));
        assert_eq!((append(&head, 100_000, 2 * WINDOW_MS + 1), incomplete_until_ms()), (3, Some(2 * WINDOW_MS + 1)));
    }
}
