//! Postings: the series that have one label pair.
//!
//! *Invariants:* ids are unique. A few ids, or a run of consecutive ones, are stored inline, and others in a bitmap.
//!
//! *Not here:* the label pair itself (`index`).

use std::ops::Range;

use roaring::{MultiOps, RoaringBitmap};

/// Number of ids stored without a heap allocation.
const INLINE: usize = 3;

/// The longest run. Beside so many ids, the fixed size of a bitmap hardly counts.
const MAX_RUN: u32 = 512;

/// A set of series ids, ascending.
#[derive(Debug, Clone)]
pub(super) enum Postings {
    /// The first `len` of `ids`.
    Inline { len: u8, ids: [u32; INLINE] },
    /// More than [`INLINE`] consecutive ids. The series of a target are mostly created together.
    Run(Range<u32>),
    /// More than [`INLINE`] ids.
    Bitmap(Box<RoaringBitmap>),
}

const _: () = assert!(size_of::<Postings>() == 16);

impl Default for Postings {
    fn default() -> Self {
        Self::Inline { len: 0, ids: [0; INLINE] }
    }
}

impl Postings {
    /// Adds an id, which must be the highest so far. Returns the estimated growth in heap bytes; a bitmap takes about
    /// two bytes per id.
    pub(super) fn push(&mut self, id: u32) -> usize {
        match self {
            Self::Inline { len, ids } if usize::from(*len) < INLINE => {
                ids[usize::from(*len)] = id;
                *len += 1;
                0
            }
            Self::Inline { ids, .. } if ids.iter().copied().eq(id.saturating_sub(INLINE as u32)..id) => {
                *self = Self::Run(ids[0]..id + 1);
                0
            }
            Self::Run(run) if run.end == id && id - run.start < MAX_RUN => {
                run.end += 1;
                0
            }
            Self::Inline { .. } | Self::Run(_) => {
                let mut bitmap = self.to_bitmap();
                bitmap.insert(id);
                // The original has room for four containers, and the labels of a pod need one.
                *self = Self::Bitmap(Box::new(bitmap.clone()));
                self.estimated_bytes()
            }
            Self::Bitmap(bitmap) => {
                push_id(bitmap, id);
                2
            }
        }
    }

    pub(super) fn remove_all(&mut self, removed: &RoaringBitmap) {
        if let Self::Bitmap(bitmap) = self {
            **bitmap -= removed;
            if bitmap.len() > INLINE as u64 {
                return;
            }
        }
        let mut kept = Self::default();
        match &*self {
            Self::Bitmap(bitmap) => bitmap.iter().for_each(|id| _ = kept.push(id)),
            _ => self.inline().filter(|id| !removed.contains(*id)).for_each(|id| _ = kept.push(id)),
        }
        *self = kept;
    }

    /// Heap bytes, estimated as in [`Postings::push`].
    pub(super) fn estimated_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } | Self::Run(_) => 0,
            Self::Bitmap(bitmap) => BITMAP_BYTES + 2 * bitmap.len() as usize,
        }
    }

    /// Heap bytes. Unlike the estimate of [`Postings::push`], this allows for dense sets.
    pub(super) fn bitmap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } | Self::Run(_) => 0,
            Self::Bitmap(bitmap) => BITMAP_BYTES + bitmap.serialized_size(),
        }
    }

    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Inline { len, .. } => u64::from(*len),
            Self::Run(run) => run.len() as u64,
            Self::Bitmap(bitmap) => bitmap.len(),
        }
    }

    /// The ids that are not in a bitmap.
    fn inline(&self) -> impl DoubleEndedIterator<Item = u32> {
        let (ids, run) = match self {
            Self::Inline { len, ids } => (&ids[..usize::from(*len)], 0..0),
            Self::Run(run) => (&[][..], run.clone()),
            Self::Bitmap(_) => (&[][..], 0..0),
        };
        ids.iter().copied().chain(run)
    }

    pub(super) fn to_bitmap(&self) -> RoaringBitmap {
        match self {
            Self::Inline { .. } | Self::Run(_) => self.inline().collect(),
            Self::Bitmap(bitmap) => (**bitmap).clone(),
        }
    }

    /// `set ∪= self`
    #[inline]
    pub(super) fn add_to(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } | Self::Run(_) => set.extend(self.inline()),
            Self::Bitmap(bitmap) => *set |= &**bitmap,
        }
    }

    /// `set ∪= self ∩ within`
    pub(super) fn add_within(&self, within: &RoaringBitmap, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => set.extend(self.inline().filter(|id| within.contains(*id))),
            Self::Run(run) => set.extend(within.range(run.clone())),
            Self::Bitmap(bitmap) if bitmap.len() <= MAX_PROBED_IDS => {
                set.extend(bitmap.iter().filter(|id| within.contains(*id)));
            }
            Self::Bitmap(_) => *set |= self.intersection(within),
        }
    }

    /// `self ∩ set`
    pub(super) fn intersection(&self, set: &RoaringBitmap) -> RoaringBitmap {
        match self {
            Self::Inline { .. } => self.inline().filter(|id| set.contains(*id)).collect(),
            Self::Run(run) => set.range(run.clone()).collect(),
            Self::Bitmap(bitmap) => set & &**bitmap,
        }
    }

    /// `set ∩= self`
    pub(super) fn intersect_into(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } | Self::Run(_) => *set = self.intersection(set),
            Self::Bitmap(bitmap) => *set &= &**bitmap,
        }
    }

    /// `set −= self`
    pub(super) fn remove_from(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => self.inline().for_each(|id| _ = set.remove(id)),
            Self::Run(run) => _ = set.remove_range(run.clone()),
            Self::Bitmap(bitmap) => *set -= &**bitmap,
        }
    }

    /// How many ids are in `set`.
    pub(super) fn count_in(&self, set: &RoaringBitmap) -> u64 {
        match self {
            Self::Inline { .. } => self.inline().filter(|id| set.contains(*id)).count() as u64,
            Self::Run(run) => set.range_cardinality(run.clone()),
            Self::Bitmap(bitmap) => bitmap.intersection_len(set),
        }
    }

    /// The highest id that is in `set`, and lower than `below`.
    pub(super) fn last_in(&self, set: &RoaringBitmap, below: Option<u32>) -> Option<u32> {
        let mut end = below.unwrap_or(u32::MAX);
        let bitmap = match self {
            Self::Inline { .. } => return self.inline().rfind(|id| *id < end && set.contains(*id)),
            Self::Run(run) => return set.range(..end.min(run.end)).next_back().filter(|id| *id >= run.start),
            Self::Bitmap(bitmap) => bitmap,
        };
        // The series of a target are created together, so leaping from one set to the other mostly ends in one round.
        for round in 0u32.. {
            let own = bitmap.range(..end).next_back()?;
            end = set.range(..=own).next_back()?;
            if end == own || bitmap.contains(end) {
                break;
            }
            // Sets that alternate for longer are faster compared as a whole.
            if round == MAX_LEAPS && below.is_none() && bitmap.is_disjoint(set) {
                return None;
            }
        }
        Some(end)
    }

    /// The ids of all `lists`. Adding them one by one would copy the growing arrays of the result each time.
    pub(super) fn union(lists: &[&Self]) -> RoaringBitmap {
        let bitmaps = lists.iter().filter_map(|list| if let Self::Bitmap(ids) = list { Some(&**ids) } else { None });
        let mut set: RoaringBitmap = bitmaps.union();
        set.extend(lists.iter().filter(|list| matches!(list, Self::Inline { .. })).flat_map(|list| list.inline()));
        for list in lists {
            if let Self::Run(run) = list {
                set.insert_range(run.clone());
            }
        }
        set
    }
}

/// Adds an id to a bitmap. Appending saves the search of an array, but in a dense container it scans for the maximum.
pub(super) fn push_id(bitmap: &mut RoaringBitmap, id: u32) {
    if bitmap.len() >= MAX_ARRAY_IDS || bitmap.try_push(id).is_err() {
        bitmap.insert(id);
    }
}

/// So many leaps take about as long as comparing two arrays of ids.
const MAX_LEAPS: u32 = 4;

/// So many ids are looked up one by one, because an operation on two bitmaps walks whole arrays.
const MAX_PROBED_IDS: u64 = 64;

/// A bitmap's container stores up to this many ids in an array.
const MAX_ARRAY_IDS: u64 = 4096;

/// Fixed heap overhead of a bitmap: the struct, one container and their allocations.
const BITMAP_BYTES: usize = 96;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Mostly one run, or a few, around the end of a container.
    fn ids() -> impl Strategy<Value = RoaringBitmap> {
        let run = || (65_400..65_700u32, prop_oneof![9 => 1..8u32, 1 => MAX_RUN - 1..MAX_RUN + 2]);
        let runs = prop_oneof![prop::collection::vec(run(), 1..3), prop::collection::vec(run(), 0..25)];
        runs.prop_map(|runs| runs.into_iter().flat_map(|(first, len)| first..first + len).collect())
    }

    fn postings_of(ids: &RoaringBitmap) -> Postings {
        let mut postings = Postings::default();
        let bytes: usize = ids.iter().map(|id| postings.push(id)).sum();
        assert_eq!(bytes, postings.estimated_bytes());
        postings
    }

    proptest! {
        #[test]
        fn each_operation_gives_what_a_bitmap_gives(
            (own, others, third) in (ids(), ids(), ids()),
            (are_disjoint, below) in (any::<bool>(), prop::option::of(65_400..65_700u32)),
        ) {
            let (mut postings, others) = (postings_of(&own), if are_disjoint { others - &own } else { others });
            let changed = |change: &dyn Fn(&mut RoaringBitmap)| {
                let mut set = others.clone();
                change(&mut set);
                set
            };
            let last = own.iter().rfind(|id| below.is_none_or(|below| *id < below) && others.contains(*id));
            prop_assert_eq!(postings.last_in(&others, below), last);
            prop_assert_eq!((postings.len(), postings.count_in(&others)), (own.len(), own.intersection_len(&others)));
            prop_assert_eq!(changed(&|set| postings.add_to(set)), &others | &own);
            prop_assert_eq!(changed(&|set| postings.add_within(&third, set)), &others | (&own & &third));
            prop_assert_eq!(changed(&|set| postings.intersect_into(set)), &others & &own);
            prop_assert_eq!(changed(&|set| postings.remove_from(set)), &others - &own);
            let union = Postings::union(&[&postings, &postings_of(&others), &postings_of(&third)]);
            prop_assert_eq!(union, &own | &others | &third);
            postings.remove_all(&others);
            prop_assert_eq!(postings.to_bitmap(), own - others);
        }
    }

    #[test]
    fn ids_that_a_snapshot_lists_out_of_order_are_kept() {
        for ids in [[5, 9, 2, 8, 7], [5, 6, 7, 8, 1], [7, 6, 5, 0, 1]] {
            let mut postings = Postings::default();
            ids.iter().for_each(|id| _ = postings.push(*id));
            assert_eq!(postings.to_bitmap(), RoaringBitmap::from_iter(ids));
        }
    }

    #[test]
    fn the_series_of_a_target_take_no_heap_memory() {
        assert_eq!(postings_of(&(70..270).collect()).estimated_bytes(), 0);
    }
}
