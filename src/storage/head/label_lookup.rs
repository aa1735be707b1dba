//! Lists the label names, or the values of one label, among the matching series of a head.
//!
//! *Terms:* a *probe* tests whether one series of a label pair has samples in the range.
//!
//! *Flow:* the index has the answer, and a few probes confirm most of it for a part of the head's time. Only the series
//! of the remaining pairs are visited. The matching series are visited instead if they are few.
//!
//! *Invariants:* series that writers create during a look-up are ignored, so it ends.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::cell::RefCell;

use hashbrown::HashSet;
use roaring::RoaringBitmap;

use super::core::Head;
use super::index::InternedName;
use super::matching::infallible;
use super::postings::Postings;
use super::reader::{HeadReader, ITEMS_PER_SLICE, SERIES_WORK};
use metrolith_model::{Matcher, TimeRange};

/// A name is probed with this many of its pairs.
const PROBED_PAIRS: usize = 4;

/// Visiting the matching series is faster than scanning a label's values if there are fewer than this many per value.
const SERIES_PER_VALUE: u64 = 2;

/// Whether the caller already has a name or value. Most are in every shard, and only the first need find their series.
type IsKnown<'a> = &'a dyn Fn(&str) -> bool;

impl HeadReader<'_> {
    /// Distinct label names of the matching series in the range, unsorted.
    pub fn label_names(&mut self, matchers: &[Matcher], range: TimeRange) -> Vec<String> {
        self.further_label_names(matchers, range, &|_| false)
    }

    /// Like [`HeadReader::label_names`], but may leave out the known names.
    pub fn further_label_names(
        &mut self,
        matchers: &[Matcher],
        range: TimeRange,
        is_known: IsKnown<'_>,
    ) -> Vec<String> {
        if matchers.is_empty() {
            return self.all_names(range, is_known);
        }
        let ids = self.matching_in(matchers, range);
        let scan = self.scan_index(<(usize, Vec<String>)>::default, |tenant, (next, found)| {
            let slice = tenant.index.names_from(*next, ITEMS_PER_SLICE);
            *next += slice.len();
            found.extend(
                slice
                    .iter()
                    .filter(|name| !is_known(&name.text) && name.series.intersects(&ids))
                    .map(|name| name.text.to_string()),
            );
            Ok(slice.len() == ITEMS_PER_SLICE)
        });
        infallible(scan).1
    }

    fn all_names(&mut self, range: TimeRange, is_known: IsKnown<'_>) -> Vec<String> {
        let probe = Probe::new(self.head(), range);
        // The position in the index, the names that probes have confirmed, and the others.
        type NameScan = (usize, Vec<String>, Vec<String>);
        let scan = self.scan_head(NameScan::default, |head, tenant, (next, confirmed, others)| {
            let slice = tenant.index.names_from(*next, ITEMS_PER_SLICE);
            *next += slice.len();
            for InternedName { text, pairs, .. } in
                slice.iter().filter(|name| !name.pairs.is_empty() && !is_known(&name.text))
            {
                let mut spread = pairs.iter().rev().step_by(pairs.len().div_ceil(PROBED_PAIRS));
                let is_confirmed = spread.any(|id| probe.confirms(head, &tenant.index.pair(*id).postings));
                (if is_confirmed { &mut *confirmed } else { &mut *others }).push(text.to_string());
            }
            Ok(slice.len() == ITEMS_PER_SLICE)
        });
        let (_, mut names, others) = infallible(scan);
        // The first value ends the search.
        names.extend(others.into_iter().filter(|name| self.all_values(name, probe, &|_| false, |_| Err(())).is_err()));
        names
    }

    /// Calls `visit` with the values of one label of the matching series in the range, unsorted.
    pub fn label_values<E>(
        &mut self,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
        mut visit: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let seen = RefCell::new(HashSet::<Box<str>>::new());
        self.further_label_values(name, matchers, range, &|value| seen.borrow().contains(value), |value| {
            seen.borrow_mut().insert(value.into());
            visit(value)
        })
    }

    /// Like [`HeadReader::label_values`], but leaves out the known values, and repeats one until it is known.
    pub fn further_label_values<E>(
        &mut self,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
        is_known: IsKnown<'_>,
        mut visit: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let values = self.current().and_then(|(_, tenant)| tenant.index.name(name)).map_or(0, |name| name.pairs.len());
        if values == 0 {
            return Ok(());
        }
        if matchers.is_empty() {
            let probe = Probe::new(self.head(), range);
            return self.all_values(name, probe, is_known, visit);
        }
        let (ids, range) = (self.matching(matchers), Probe::new(self.head(), range).range);
        if ids.len() < SERIES_PER_VALUE * values as u64 {
            return self.values_of(name, &ids, range, is_known, visit);
        }
        let mut unconfirmed = RoaringBitmap::new();
        self.scan_values(name, is_known, |head, value, postings| {
            if !postings.intersects(&ids) {
                return Ok(());
            }
            if range == TimeRange::all() {
                return visit(value);
            }
            let matching = postings.intersection(&ids);
            if has_samples(head, [matching.max(), matching.min()].into_iter().flatten(), range) {
                return visit(value);
            }
            unconfirmed |= matching;
            Ok(())
        })?;
        self.values_of(name, &unconfirmed, range, is_known, visit)
    }

    fn all_values<E>(
        &mut self,
        name: &str,
        probe: Probe,
        is_known: IsKnown<'_>,
        mut visit: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut unconfirmed = RoaringBitmap::new();
        self.scan_values(name, is_known, |head, value, postings| {
            if probe.confirms(head, postings) {
                return visit(value);
            }
            postings.add_to(&mut unconfirmed);
            Ok(())
        })?;
        unconfirmed.remove_range(probe.first_new_id..);
        self.values_of(name, &unconfirmed, probe.range, is_known, visit)
    }

    /// Calls `each` at least once with every unknown value of a label and its series.
    fn scan_values<E>(
        &mut self,
        name: &str,
        is_known: IsKnown<'_>,
        mut each: impl FnMut(&Head, &str, &Postings) -> Result<(), E>,
    ) -> Result<(), E> {
        let scan = self.scan_head(usize::default, |head, tenant, next| {
            let Some(name) = tenant.index.name(name) else { return Ok(false) };
            let slice = &name.pairs[*next..name.pairs.len().min(*next + ITEMS_PER_SLICE)];
            *next += slice.len();
            slice
                .iter()
                .map(|id| tenant.index.pair(*id))
                .filter(|pair| !is_known(&pair.value))
                .try_for_each(|pair| each(head, &pair.value, &pair.postings))?;
            Ok(slice.len() == ITEMS_PER_SLICE)
        });
        scan.map(drop)
    }

    /// Calls `visit` with the unknown values of the label among the series `ids` that are in the range.
    fn values_of<E>(
        &mut self,
        name: &str,
        ids: &RoaringBitmap,
        range: TimeRange,
        is_known: IsKnown<'_>,
        mut visit: impl FnMut(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        self.for_each_series(ids, |head, tenant, series| {
            if range == TimeRange::all() || series.has_chunks_in(range) {
                let value = tenant.index.value_in(head.labels.get(series.labels_at, series.label_count), name);
                if !value.is_empty() && !is_known(value) {
                    visit(value)?;
                }
            }
            Ok(SERIES_WORK)
        })
    }
}

#[derive(Clone, Copy)]
struct Probe {
    /// All time, if the head lay within the requested range when the look-up began.
    range: TimeRange,
    first_new_id: u32,
}

impl Probe {
    #[inline]
    fn new(head: &Head, range: TimeRange) -> Self {
        Self { range: if head.is_within(range) { TimeRange::all() } else { range }, first_new_id: head.next_id }
    }

    /// Whether the newest or the oldest series of `postings` counts. If not, one of the others may.
    fn confirms(&self, head: &Head, postings: &Postings) -> bool {
        if self.range == TimeRange::all() {
            return postings.has_below(self.first_new_id);
        }
        has_samples(head, postings.ends().filter(|id| *id < self.first_new_id), self.range)
    }
}

fn has_samples(head: &Head, ids: impl Iterator<Item = u32>, range: TimeRange) -> bool {
    ids.filter_map(|id| head.series_by_id(id)).any(|series| series.has_chunks_in(range))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::head::HeadOptions;
    use metrolith_model::labels::series_hash;
    use metrolith_model::time::WINDOW_MS;
    use metrolith_model::{Labels, TenantId};

    const STEP: i64 = WINDOW_MS / 8;

    proptest! {
        #[test]
        fn a_part_of_the_time_has_the_values_of_the_series_that_lived_then(
            lives in prop::collection::vec((0..6u8, 0..2u8, 0..24i64, 0..5i64), 1..60),
            (from, length) in (0..28i64, 0..6i64),
        ) {
            let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
            let mut expected = BTreeSet::new();
            for (pod, (value, job, born, age)) in lives.into_iter().enumerate() {
                let pairs = [("job", job.to_string()), ("pod", pod.to_string()), ("v", value.to_string())];
                let labels = Labels::from_pairs(pairs);
                let hash = series_hash(tenant.as_str(), labels.canonical());
                let id = head.get_or_create(&tenant, hash, labels.canonical());
                for step in born..=born + age {
                    head.append_float(id, step * STEP, 1.0, 0, i64::MAX);
                }
                expected.extend((job == 0 && born <= from + length && from <= born + age).then(|| value.to_string()));
            }
            let (range, mut found) = (TimeRange::new(from * STEP, (from + length) * STEP), Vec::new());
            let matchers = [Matcher::equal("job", "0")];
            infallible(HeadReader::new(&mut &head, &tenant).label_values("v", &matchers, range, |value| {
                found.push(value.to_owned());
                Ok(())
            }));
            found.sort();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
