//! Releases memory after a flush or a delete has *retired* many series (removed them from the head).
//!
//! *Terms:* the *slab* stores the series, each at a position called its *slot*. A series' *label list* holds the ids
//! that its tenant's index gives to its (name, value) pairs. The *label arena* stores all label lists.
//!
//! *Invariants:* shrinking happens only while a flush or a delete is applied. It may change slab positions, label lists
//! and label pair ids, but not the contents of a snapshot.
//!
//! *Not here:* retiring series (`flush`).

use std::sync::Arc;

use super::arena::{IdMap, LabelArena};
use super::core::Head;

impl Head {
    /// Rebuilds the slab, label arena and tables if they are mostly empty. The cost grows with the remaining series.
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

    /// Copies the label lists of all series into a new arena, and compacts the index of each tenant marked in `sparse`.
    fn rebuild_labels(&mut self, sparse: &[bool]) {
        self.layout_token = Arc::default();
        let tenants = self.tenants.iter_mut().zip(sparse);
        let new_ids = Vec::from_iter(tenants.map(|(tenant, sparse)| sparse.then(|| tenant.index.compact())));
        let (mut new_arena, mut list) = (LabelArena::default(), Vec::new());
        for (_, series) in self.slab.iter_mut() {
            list.clear();
            list.extend_from_slice(self.labels.get(series.labels_at, series.label_count));
            if let Some(new_ids) = &new_ids[series.tenant as usize] {
                list.iter_mut().for_each(|id| *id = new_ids[*id as usize]);
            }
            series.labels_at = new_arena.push(&list);
        }
        self.labels = new_arena;
    }
}
