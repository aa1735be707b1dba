//! Postings: the series that have one label pair.
//!
//! *Invariants:* ids are unique. Small sets are stored inline, larger ones in a bitmap.
//!
//! *Not here:* the label pair itself (`index`).

use roaring::{MultiOps, RoaringBitmap};

/// Number of ids stored without a heap allocation.
const INLINE: usize = 3;

/// A set of series ids, ascending.
#[derive(Debug, Clone)]
pub(super) enum Postings {
    /// The first `len` of `ids`.
    Inline { len: u8, ids: [u32; INLINE] },
    /// More than [`INLINE`] ids.
    Bitmap(Box<RoaringBitmap>),
}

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
            Self::Inline { ids, .. } => {
                let mut bitmap: RoaringBitmap = ids.iter().copied().collect();
                bitmap.insert(id);
                // The original has room for four containers, and the labels of a pod need one.
                *self = Self::Bitmap(Box::new(bitmap.clone()));
                BITMAP_BYTES + 2 * (INLINE + 1)
            }
            Self::Bitmap(bitmap) => {
                push_id(bitmap, id);
                2
            }
        }
    }

    /// Removes ids and returns the heap bytes freed, estimated as in [`Postings::push`].
    pub(super) fn remove_all(&mut self, removed: &RoaringBitmap) -> usize {
        match self {
            Self::Inline { len, ids } => {
                let mut kept = 0;
                for i in 0..usize::from(*len) {
                    if !removed.contains(ids[i]) {
                        ids[kept] = ids[i];
                        kept += 1;
                    }
                }
                *len = kept as u8;
                0
            }
            Self::Bitmap(bitmap) => {
                let before = bitmap.len() as usize;
                **bitmap -= removed;
                let after = bitmap.len() as usize;
                if after > INLINE {
                    return 2 * (before - after);
                }
                let mut ids = [0; INLINE];
                for (inline_id, id) in ids.iter_mut().zip(bitmap.iter()) {
                    *inline_id = id;
                }
                *self = Self::Inline { len: after as u8, ids };
                BITMAP_BYTES + 2 * before
            }
        }
    }

    /// Heap bytes, estimated as in [`Postings::push`].
    pub(super) fn estimated_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Bitmap(bitmap) => BITMAP_BYTES + 2 * bitmap.len() as usize,
        }
    }

    /// Heap bytes. Unlike the estimate of [`Postings::push`], this allows for dense sets.
    pub(super) fn bitmap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Bitmap(bitmap) => BITMAP_BYTES + bitmap.serialized_size(),
        }
    }

    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Inline { len, .. } => u64::from(*len),
            Self::Bitmap(bitmap) => bitmap.len(),
        }
    }

    fn inline(&self) -> &[u32] {
        match self {
            Self::Inline { len, ids } => &ids[..usize::from(*len)],
            Self::Bitmap(_) => &[],
        }
    }

    pub(super) fn to_bitmap(&self) -> RoaringBitmap {
        match self {
            Self::Inline { .. } => self.inline().iter().copied().collect(),
            Self::Bitmap(bitmap) => (**bitmap).clone(),
        }
    }

    /// `set ∪= self`
    #[inline]
    pub(super) fn add_to(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => set.extend(self.inline().iter().copied()),
            Self::Bitmap(bitmap) => *set |= &**bitmap,
        }
    }

    /// `set ∪= self ∩ within`
    pub(super) fn add_within(&self, within: &RoaringBitmap, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => set.extend(self.inline().iter().copied().filter(|id| within.contains(*id))),
            Self::Bitmap(bitmap) if bitmap.len() <= MAX_PROBED_IDS => {
                set.extend(bitmap.iter().filter(|id| within.contains(*id)));
            }
            Self::Bitmap(_) => *set |= self.intersection(within),
        }
    }

    /// `self ∩ set`
    pub(super) fn intersection(&self, set: &RoaringBitmap) -> RoaringBitmap {
        match self {
            Self::Inline { .. } => self.inline().iter().copied().filter(|id| set.contains(*id)).collect(),
            Self::Bitmap(bitmap) => set & &**bitmap,
        }
    }

    /// `set ∩= self`
    pub(super) fn intersect_into(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => *set = self.intersection(set),
            Self::Bitmap(bitmap) => *set &= &**bitmap,
        }
    }

    /// `set −= self`
    pub(super) fn remove_from(&self, set: &mut RoaringBitmap) {
        match self {
            Self::Inline { .. } => self.inline().iter().for_each(|id| {
                set.remove(*id);
            }),
            Self::Bitmap(bitmap) => *set -= &**bitmap,
        }
    }

    /// How many ids are in `set`.
    pub(super) fn count_in(&self, set: &RoaringBitmap) -> u64 {
        match self {
            Self::Inline { .. } => self.inline().iter().filter(|id| set.contains(**id)).count() as u64,
            Self::Bitmap(bitmap) => bitmap.intersection_len(set),
        }
    }

    /// The highest id that is in `set`, and lower than `below`.
    pub(super) fn last_in(&self, set: &RoaringBitmap, below: Option<u32>) -> Option<u32> {
        let mut end = below.unwrap_or(u32::MAX);
        let Self::Bitmap(bitmap) = self else {
            return self.inline().iter().copied().rfind(|id| *id < end && set.contains(*id));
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
        set.extend(lists.iter().flat_map(|list| list.inline()));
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

    fn ids() -> impl Strategy<Value = RoaringBitmap> {
        let runs = prop::collection::vec((65_400..65_700u32, 1..6u32), 0..25);
        runs.prop_map(|runs| runs.into_iter().flat_map(|(first, len)| first..first + len).collect())
    }

    proptest! {
        #[test]
        fn the_last_common_id_is_that_of_a_scan(
            (own, others) in (ids(), ids()),
            (are_disjoint, below) in (any::<bool>(), prop::option::of(65_400..65_700u32)),
        ) {
            let (mut postings, others) = (Postings::default(), if are_disjoint { others - &own } else { others });
            own.iter().for_each(|id| _ = postings.push(id));
            let expected = own.iter().rfind(|id| below.is_none_or(|below| *id < below) && others.contains(*id));
            prop_assert_eq!(postings.last_in(&others, below), expected);
        }
    }
}
