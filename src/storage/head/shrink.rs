//! Releases memory after a flush or a delete has *retired* many series (removed them from the head).
//!
//! *Terms:* the *slab* stores the series, each at a position called its *slot*. A series' *label list* holds the ids
//! that its tenant's index gives to its (name, value) pairs. The *label arena* stores all label lists.
//!
//! *Invariants:* shrinking happens only while a flush or a delete is applied. It may change slab positions, label lists
//! and label pair ids, but not the contents of a snapshot.
//!
//! *Not here:* retiring series (`flush`).

use super::arena::{IdMap, LabelArena};
use super::core::Head;

impl Head {
    /// Rebuilds the slab, label arena and indexes if they are mostly empty. The cost grows with the remaining series.
    pub(super) fn shrink(&mut self) {
        self.by_labels.shrink();
        if self.slab.is_sparse() {
            self.compact_slab();
        }
        let sparse: Vec<bool> = self.tenants.iter().map(|tenant| tenant.index.is_sparse()).collect();
        if self.labels.needs_rebuild() || sparse.contains(&true) {
            self.rebuild_labels(&sparse);
        }
    }

    fn compact_slab(&mut self) {
        self.ids = IdMap::default();
        for series in std::mem::take(&mut self.slab).into_series() {
            let id = series.id;
            self.ids.insert(id, self.slab.insert(series));
        }
    }

    /// Copies the label lists of all series into a new arena, and rebuilds the index of each tenant marked in `sparse`.
    fn rebuild_labels(&mut self, sparse: &[bool]) {
        let old = std::mem::take(&mut self.labels);
        let (mut new_arena, mut canonical, mut list) = (LabelArena::default(), String::new(), Vec::new());
        for (tenant, sparse) in self.tenants.iter_mut().zip(sparse) {
            let old_index = sparse.then(|| std::mem::take(&mut tenant.index));
            let all = old_index.as_ref().map_or_else(|| tenant.index.all.clone(), |index| index.all.clone());
            for id in all {
                let Some(series) = self.ids.get(id).and_then(|slot| self.slab.get_mut(slot)) else { continue };
                let labels = old.get(series.labels_at, series.label_count);
                series.labels_at = match &old_index {
                    None => new_arena.push(labels),
                    Some(old_index) => {
                        canonical.clear();
                        old_index.write_canonical(labels, &mut canonical);
                        tenant.index.add_series(id, &canonical, &mut list);
                        new_arena.push(&list)
                    }
                };
            }
        }
        self.labels = new_arena;
    }
}
