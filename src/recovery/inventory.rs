//! What the leader of a shard knows to be in the archive, so that a versioned bucket is not listed in each round. Such a
//! listing steps over a delete marker for each object that the shard has ever removed.
//!
//! *Invariants:* a group is known only after two listings in one term, because a former leader may still have been
//! writing during the first. It is not known after a change whose outcome is unsure. Something else may
//! remove an object, so the inventory tells which ones have not been seen for a while.
//!
//! *Not here:* the requests (`objects`).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::objects::Object;
use metrolith_model::cold::CollectTree;
use metrolith_raft::GroupId;

#[derive(Default)]
pub(crate) struct Inventory(Mutex<BTreeMap<GroupId, Known>>);

struct Known {
    term: u64,
    is_confirmed: bool,
    /// With the time at which each was last seen in the bucket.
    objects: BTreeMap<Object, Instant>,
    /// The changes that have begun since the listing, and have not succeeded.
    open_changes: usize,
}

impl Inventory {
    pub(crate) fn record_listing(&self, group: GroupId, term: u64, objects: &[Object]) {
        let mut all = self.0.lock();
        let is_confirmed = all.get(&group).is_some_and(|known| known.term == term && known.open_changes == 0);
        let objects = objects.iter().map(|object| (*object, Instant::now())).collect_tree();
        all.insert(group, Known { term, is_confirmed, objects, open_changes: 0 });
    }

    /// The sorted objects of a group, if they are known in `term`.
    pub(crate) fn objects(&self, group: GroupId, term: u64) -> Option<Vec<Object>> {
        let all = self.0.lock();
        let known =
            all.get(&group).filter(|known| known.term == term && known.is_confirmed && known.open_changes == 0)?;
        Some(known.objects.keys().copied().collect())
    }

    /// The objects of a group that have not been seen for `age`.
    pub(crate) fn unseen(&self, group: GroupId, age: Duration) -> Vec<Object> {
        let all = self.0.lock();
        let objects = all.get(&group).into_iter().flat_map(|known| &known.objects);
        objects.filter(|(_, seen_at)| seen_at.elapsed() >= age).map(|(object, _)| *object).collect()
    }

    pub(crate) fn record_sighting(&self, group: GroupId, object: Object) {
        if let Some(seen_at) = self.0.lock().get_mut(&group).and_then(|known| known.objects.get_mut(&object)) {
            *seen_at = Instant::now();
        }
    }

    /// Runs a request that adds `added` and removes `removed`. It can be dropped at any point.
    pub(crate) async fn track<E>(
        &self,
        group: GroupId,
        added: Option<Object>,
        removed: &[Object],
        request: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        self.0.lock().entry(group).and_modify(|known| known.open_changes += 1);
        request.await?;
        self.0.lock().entry(group).and_modify(|known| {
            known.open_changes = known.open_changes.saturating_sub(1);
            known.objects.retain(|object, _| !removed.contains(object));
            known.objects.extend(added.map(|object| (object, Instant::now())));
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_term_and_a_failed_change_each_take_two_listings() {
        let (inventory, group) = (Inventory::default(), GroupId(7));
        let [old, new] = [1, 2].map(|hash| Object::Metadata { hash });
        let list = |term| {
            inventory.record_listing(group, term, &[old]);
            inventory.objects(group, term)
        };
        assert_eq!([1, 1, 2, 2].map(list), [None, Some(vec![old]), None, Some(vec![old])]);
        inventory.track(group, Some(new), &[old], async { Ok::<_, ()>(()) }).await.unwrap();
        assert_eq!([2, 3].map(|term| inventory.objects(group, term)), [Some(vec![new]), None]);
        inventory.track(group, Some(old), &[], async { Err(()) }).await.unwrap_err();
        assert_eq!(inventory.objects(group, 2), None);
        assert_eq!([2, 2].map(list), [None, Some(vec![old])]);
    }
}
