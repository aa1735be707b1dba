//! Reads one tenant's data from a shared head, yielding to writers at short intervals.
//!
//! *Terms:* a *slice* is the work a reader does between two pauses.
//!
//! *Flow:* do one slice of work, pause for any waiting writer, look up the tenant again, and continue.
//!
//! *Invariants:*
//! - A slice takes about a millisecond at most, however slow a regular expression is and however many series are
//!   selected.
//! - A read finds everything that was in the head when it began, unless a flush removed it meanwhile. That data is then
//!   in a block, which the head's owner reports after the read.
//! - A scan by list position restarts when positions change, so it never mistakes a newer item for the one that was
//!   there.
//!
//! *Not here:* the lock (its owner implements [`SharedHead`]), the reads themselves (`matching`, `select`, `part`).

use std::sync::Arc;

use roaring::RoaringBitmap;

use super::core::{Head, Tenant};
use super::series::Series;
use crate::model::TenantId;

/// Work budget of a slice. The unit is one byte scanned by a slow regular expression: up to 0.4 µs.
pub(super) const PIECE: usize = 4096;

/// Cost of copying one series out of the head.
pub(super) const SERIES_WORK: usize = 32;

/// List items per slice. A slice with fewer items is the last, so a scan ends even if the list keeps growing.
pub(super) const ENTRIES: usize = PIECE / SERIES_WORK;

/// Cost of examining a label value, in addition to its bytes.
pub(super) const VALUE_WORK: usize = 4;

/// A head that may change whenever its reader pauses.
pub trait SharedHead {
    fn head(&self) -> &Head;

    /// Yields to a waiting writer.
    fn pause(&mut self);
}

/// A borrowed head cannot change, so pausing does nothing.
impl SharedHead for &Head {
    fn head(&self) -> &Head {
        self
    }

    fn pause(&mut self) {}
}

/// Reads one tenant's data from a head.
pub struct HeadReader<'a> {
    shared: &'a mut dyn SharedHead,
    tenant: &'a TenantId,
}

/// The positions of label names and values changed during a read.
pub(super) struct Moved;

impl<'a> HeadReader<'a> {
    pub fn new(shared: &'a mut dyn SharedHead, tenant: &'a TenantId) -> Self {
        Self { shared, tenant }
    }

    pub fn head(&self) -> &Head {
        self.shared.head()
    }

    /// The current state of head and tenant; `None` if the tenant was never written to.
    pub(super) fn now(&self) -> Option<(&Head, &Tenant)> {
        let head = self.shared.head();
        head.tenant(self.tenant).map(|n| (head, &head.tenants[n.0 as usize]))
    }

    /// Yields to a waiting writer. Nearly free when there is none.
    pub fn pause(&mut self) {
        self.shared.pause();
    }

    /// Calls `each` for the series with these ids, skipping retired ones. `each` returns the amount of work it did.
    pub(super) fn each_series<E>(
        &mut self,
        ids: &RoaringBitmap,
        mut each: impl FnMut(&Head, &Tenant, &Series) -> Result<usize, E>,
    ) -> Result<(), E> {
        let mut ids = ids.iter();
        loop {
            let Some((head, tenant)) = self.now() else { return Ok(()) };
            let mut work = 0;
            while work < PIECE {
                let Some(id) = ids.next() else { return Ok(()) };
                work += match head.series_by_id(id) {
                    Some(series) => each(head, tenant, series)?,
                    None => VALUE_WORK,
                };
            }
            self.pause();
        }
    }

    /// Scans lists of the tenant's index. `step` does one slice of work, resuming from its state, and returns whether
    /// more remains. If list positions change, the scan restarts with a new state from `init`.
    pub(super) fn each_place<T, E>(
        &mut self,
        nothing: impl Fn() -> T,
        mut piece: impl FnMut(&Tenant, &mut T) -> Result<bool, E>,
    ) -> Result<T, E> {
        let (mut places, mut found) = (Arc::clone(&self.head().places), nothing());
        loop {
            let Some((head, tenant)) = self.now() else { return Ok(found) };
            if !Arc::ptr_eq(&places, &head.places) {
                (places, found) = (Arc::clone(&head.places), nothing());
            }
            if !piece(tenant, &mut found)? {
                return Ok(found);
            }
            self.pause();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::head::{HeadOptions, PartReader, Want};
    use crate::model::labels::series_hash;
    use crate::model::time::WINDOW_MS;
    use crate::model::{Labels, MatchOp, Matcher, TimeRange};

    /// A head that is modified whenever a read pauses.
    struct Busy<F> {
        head: Head,
        pauses: usize,
        happens: F,
    }

    impl<F: FnMut(&mut Head, usize)> SharedHead for Busy<F> {
        fn head(&self) -> &Head {
            &self.head
        }

        fn pause(&mut self) {
            self.pauses += 1;
            (self.happens)(&mut self.head, self.pauses);
        }
    }

    /// A long label value that is slow to match.
    fn value(n: usize) -> String {
        format!("{n:05}{}", "x".repeat(200))
    }

    fn add(head: &mut Head, value: &str, times: &[i64]) {
        let (tenant, labels) = (TenantId::anonymous(), Labels::from_pairs([("__name__", "m"), ("v", value)]));
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let id = head.get_or_create(&tenant, hash, labels.canonical());
        for t in times {
            head.append_float(id, *t, 1.0, 0, i64::MAX);
        }
    }

    /// A head whose first window is closed. Every second series has samples only in that window.
    fn filled(series: usize) -> Head {
        let mut head = Head::new(HeadOptions::default(), 0);
        for n in 0..series {
            add(&mut head, &value(n), if n % 2 == 0 { &[1000, WINDOW_MS + 1000] } else { &[1000] });
        }
        assert_eq!(head.close(0), Some(0));
        head
    }

    /// Matchers that exercise the value scan, the series scan and long literal lists.
    fn matchers() -> [Vec<Matcher>; 4] {
        let regex = |pattern: &str| Matcher::new("v", MatchOp::Regex, pattern).unwrap();
        let list = (0..600).map(value).collect::<Vec<_>>().join("|");
        let some = Matcher::new("v", MatchOp::NotRegex, "9.*x+.?").unwrap();
        [vec![regex("[0-9]+x+")], vec![regex("[0-4].*"), regex("[0-9]+x+")], vec![regex(&list)], vec![some]]
    }

    #[test]
    fn writers_go_first_between_short_pieces() {
        let tenant = TenantId::anonymous();
        for matchers in matchers() {
            let mut busy = Busy { head: filled(600), pauses: 0, happens: |_: &mut Head, _| {} };
            assert_eq!(HeadReader::new(&mut busy, &tenant).select(&matchers, TimeRange::all()).len(), 600);
            let copying = 600 * SERIES_WORK / PIECE;
            let listed = matchers[0].literals().is_some();
            let matching = if listed { 2 } else { 600 * 200 / PIECE };
            assert!(busy.pauses >= copying + matching, "{} pauses for {matchers:?}", busy.pauses);
        }
    }

    #[test]
    fn what_stays_is_found_once_while_series_come_and_go() {
        let (tenant, all) = (TenantId::anonymous(), TimeRange::all());
        // A flush retires half of the series, which moves the others in all lists. New series reuse the positions.
        let busy = |at: usize| Busy {
            head: filled(600),
            pauses: 0,
            happens: move |head: &mut Head, pauses| {
                if pauses == at {
                    assert!(head.mark_flushed(0, 0));
                }
                add(head, &value(10_000 + pauses), &[WINDOW_MS + 2000]);
            },
        };
        let stays: BTreeSet<String> = (0..600).step_by(2).map(value).collect();
        let check = |found: Vec<String>, once: bool, what: &str| {
            let set: BTreeSet<String> = found.iter().cloned().collect();
            assert!(set.is_superset(&stays), "{what}");
            assert!(set.iter().all(|value| **value < *"10000"), "{what}: a series that came later");
            assert!(!once || set.len() == found.len(), "{what}: twice");
        };
        for at in [1, 2, 5, 12, 24, 31, 33] {
            for matchers in matchers() {
                let what = format!("{matchers:?} with a flush at pause {at}");
                let mut head = busy(at);
                let series = HeadReader::new(&mut head, &tenant).select(&matchers, all);
                check(series.iter().map(|s| s.labels.get("v").to_owned()).collect(), true, &what);
                let part =
                    HeadReader::new(&mut busy(at), &tenant).part(Want::Labels, &matchers, all, |_| Ok::<_, ()>(()));
                let mut reader = PartReader::default();
                part.unwrap().into_pieces().for_each(|piece| reader.read(&piece.unwrap()).unwrap());
                let mut found = Vec::new();
                let each = |labels: Labels| {
                    found.push(labels.get("v").to_owned());
                    Ok::<_, ()>(())
                };
                let part = reader.finish().unwrap();
                HeadReader::new(&mut &part, &tenant).series_labels(&[], all, each).unwrap();
                check(found, true, &what);
            }
            let mut values = Vec::new();
            let each = |value: &str| {
                values.push(value.to_owned());
                Ok::<_, ()>(())
            };
            HeadReader::new(&mut busy(at), &tenant).label_values("v", &[], all, each).unwrap();
            check(values, false, "values");
            let mut names = HeadReader::new(&mut busy(at), &tenant).label_names(&matchers()[0], all);
            names.sort_unstable();
            assert_eq!(names, ["__name__", "v"]);
            let pairs =
                HeadReader::new(&mut busy(at), &tenant).label_pairs(&matchers()[0], |_| Ok::<_, ()>(())).unwrap();
            check(
                pairs.iter().filter(|(name, ..)| *name == "v").map(|(_, v, _)| v.to_owned()).collect(),
                true,
                "pairs",
            );
        }
    }
}
