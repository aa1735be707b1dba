//! Evaluates label matchers against the index.
//!
//! *Terms:* a long read works in short *slices*, and lets a waiting writer take the lock between them (`pause`).
//! `SLICE_WORK` is the cost allowed per slice, in bytes scanned; each label value costs its length plus `VALUE_WORK`.
//!
//! *Invariants:* an absent label is matched as `""`. Matchers with literal values run before matchers that need a scan.
//!
//! *Not here:* reading the series (`select`, `part`), filtering by time range (`select`).

use std::sync::Arc;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::index::InvertedIndex;
use super::postings::Postings;
use super::reader::{HeadReader, HeadToken, SLICE_WORK, VALUE_WORK};
use metrolith_model::{METRIC_NAME, MatchOp, Matcher};

/// Scanning the candidate series is faster than scanning a label's values if there are fewer than this many candidates
/// per value.
const SCAN_VALUES_FACTOR: u64 = 2;

/// A slice ends after skipping so many values in a row.
const SKIPS_PER_SLICE: usize = 16 * SLICE_WORK;

/// So many values with another prefix are skipped in the time that testing one takes.
const SKIPS_PER_TEST: usize = 16;

/// Maximum number of literal values that a read looks up before it yields to writers.
const LITERALS_PER_SLICE: usize = 256;

/// So many literal values are looked up in the time that testing a series takes.
const LITERALS_PER_TEST: u64 = 4;

/// Beyond this many new series, the index finds the matches faster than testing each.
const MAX_TESTED_SERIES: u32 = 512;

/// The series that match a selector, among those that a head had created at some time.
pub struct HeadMatches {
    token: HeadToken,
    /// The id of the first series that was created later.
    next_id: u32,
    pub(super) ids: RoaringBitmap,
}

impl HeadMatches {
    #[inline]
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + 2 * self.ids.serialized_size() + 64
    }
}

/// A matcher and the complete list of values it matches.
type LiteralMatcher<'m> = (&'m Matcher, Vec<&'m str>);

pub(super) fn infallible<T>(outcome: Result<T, !>) -> T {
    outcome.unwrap_or_else(|never| match never {})
}

impl HeadReader<'_> {
    /// Like [`HeadReader::matching`]. `known` is an earlier result for the same tenant and matchers, of any head.
    pub fn matches(&mut self, matchers: &[Matcher], known: Option<&Arc<HeadMatches>>) -> Arc<HeadMatches> {
        let (token, next_id) = (self.token(), self.head().next_id);
        let ids = match known.filter(|known| known.token == token) {
            Some(known) if known.next_id == next_id => return Arc::clone(known),
            Some(known) if next_id.wrapping_sub(known.next_id) <= MAX_TESTED_SERIES => {
                let is_own = |id: &u32| self.current().is_some_and(|(_, tenant)| tenant.index.all.contains(*id));
                let new: RoaringBitmap = (known.next_id..next_id).filter(is_own).collect();
                matchers.iter().fold(new, |ids, m| self.filter_by_series_scan(m, &ids)) | &known.ids
            }
            _ => self.matching(matchers),
        };
        Arc::new(HeadMatches { token, next_id, ids })
    }

    /// Ids of the series that match all matchers.
    pub(super) fn matching(&mut self, matchers: &[Matcher]) -> RoaringBitmap {
        let next_id = self.head().next_id;
        let mut ids = self.search(matchers);
        // The search may have found only some buckets of a histogram that was created while it paused.
        ids.remove_range(next_id..);
        ids
    }

    fn search(&mut self, matchers: &[Matcher]) -> RoaringBitmap {
        if self.lacks_metric(matchers) {
            return RoaringBitmap::new();
        }
        let (mut scans, mut short_lists, mut other_lists) = (Vec::new(), Vec::new(), Vec::new());
        let mut literal_count = 0;
        for m in matchers.iter().filter(|m| !m.matches_everything()) {
            match m.literals() {
                Some(values) if !m.matches_empty() && literal_count + values.len() <= LITERALS_PER_SLICE => {
                    literal_count += values.len();
                    short_lists.push((m, values));
                }
                Some(values) => other_lists.push((m, values)),
                None => scans.push(m),
            }
        }
        let found = self.current().and_then(|(_, tenant)| intersect_literals(&tenant.index, &short_lists));
        let Some(mut ids) = found else { return RoaringBitmap::new() };
        for (m, values) in other_lists {
            if ids.is_empty() {
                return ids;
            }
            ids = self.filter_by_literals(m, &values, &ids);
        }
        // `!=` is cheap, so it runs first and leaves fewer candidates for the scans.
        scans.sort_by_key(|m| m.op != MatchOp::NotEqual);
        for m in scans {
            if ids.is_empty() {
                break;
            }
            self.scan(m, &mut ids);
        }
        ids
    }

    /// Whether the requested metric has no series here. This is the common case for small tenants and for rules.
    fn lacks_metric(&self, matchers: &[Matcher]) -> bool {
        let is_name = |m: &&Matcher| m.op == MatchOp::Equal && *m.name == *METRIC_NAME && !m.value.is_empty();
        let Some(metric) = matchers.iter().find(is_name) else { return false };
        self.current().is_none_or(|(_, tenant)| tenant.index.find(METRIC_NAME, &metric.value).is_none())
    }

    /// Returns the `ids` that have one of `values`, which are sorted. The list may be long, or include the empty value.
    fn filter_by_literals(&mut self, m: &Matcher, values: &[&str], ids: &RoaringBitmap) -> RoaringBitmap {
        if LITERALS_PER_TEST * ids.len() < values.len() as u64 {
            return self.filter_by_series_scan(m, ids);
        }
        let (mut kept, matches_absent) = (RoaringBitmap::new(), values.first() == Some(&""));
        if matches_absent {
            kept.clone_from(ids);
            if let Some(name) = self.current().and_then(|(_, tenant)| tenant.index.name(&m.name)) {
                name.series.remove_from(&mut kept);
            }
        }
        for batch in values[usize::from(matches_absent)..].chunks(LITERALS_PER_SLICE) {
            let Some((_, tenant)) = self.current() else { break };
            let found = batch.iter().filter_map(|value| tenant.index.find(&m.name, value));
            found.for_each(|pair| pair.postings.add_within(ids, &mut kept));
            self.pause();
        }
        kept
    }

    /// Filters `ids` by a matcher that has no list of literal values.
    fn scan(&mut self, m: &Matcher, ids: &mut RoaringBitmap) {
        let matches_absent = m.matches_empty();
        let Some((_, tenant)) = self.current() else { return ids.clear() };
        if m.op == MatchOp::NotEqual && matches_absent {
            if let Some(pair) = tenant.index.find(&m.name, &m.value) {
                pair.postings.remove_from(ids);
            }
            return;
        }
        let Some(name) = tenant.index.name(&m.name) else {
            if !matches_absent {
                ids.clear();
            }
            return;
        };
        if matches!((m.op, &*m.value), (MatchOp::Regex, ".+") | (MatchOp::NotEqual, "")) {
            return name.series.intersect_into(ids);
        }
        let tested = name.values.pairs().len() / if m.prefix().is_empty() { 1 } else { SKIPS_PER_TEST };
        if ids.len() < SCAN_VALUES_FACTOR * tested as u64 {
            *ids = self.filter_by_series_scan(m, ids);
        } else if matches_absent {
            *ids -= self.find_by_value_scan((&m.name, ""), &|value| !m.matches(value));
        } else {
            *ids &= self.find_by_value_scan((&m.name, m.prefix()), &|value| m.matches(value));
        }
    }

    pub(super) fn value_count(&self, label: &str) -> usize {
        self.current().and_then(|(_, tenant)| tenant.index.name(label)).map_or(0, |name| name.values.pairs().len())
    }

    /// Whether visiting the series `ids` is faster than scanning the values of `label`.
    pub(super) fn has_fewer_series(&self, ids: &RoaringBitmap, label: &str) -> bool {
        ids.len() < SCAN_VALUES_FACTOR * self.value_count(label) as u64
    }

    /// Returns the `ids` that match, by scanning the series.
    fn filter_by_series_scan(&mut self, m: &Matcher, ids: &RoaringBitmap) -> RoaringBitmap {
        let mut kept = RoaringBitmap::new();
        infallible(self.for_each_series(ids, |head, tenant, series| {
            let value = tenant.index.value_in(head.labels.get(series.labels_at, series.label_count), &m.name);
            if m.matches(value) {
                kept.insert(series.id);
            }
            Ok(VALUE_WORK + value.len())
        }));
        kept
    }

    /// Returns the series whose value of `label` passes `test`, which only those that begin with `prefix` may.
    pub(super) fn find_by_value_scan(
        &mut self,
        (label, prefix): (&str, &str),
        test: &dyn Fn(&str) -> bool,
    ) -> RoaringBitmap {
        // The index of the next value, the number of values when the scan began, and the series found. Values added
        // later belong only to new series, which are not candidates.
        type ValueScan = (usize, usize, RoaringBitmap);
        let (.., found) = infallible(self.scan_index(ValueScan::default, |tenant, (next, end, found)| {
            let Some(name) = tenant.index.name(label) else { return Ok(false) };
            if *next == 0 {
                *end = name.values.pairs().len();
            }
            let (mut work, mut lists) = (0, Vec::new());
            while work < SLICE_WORK {
                let slice_end = (*end).min(*next + SKIPS_PER_SLICE);
                let Some(at) = name.values.find_prefix(prefix, *next..slice_end) else {
                    *next = slice_end;
                    break;
                };
                let value = name.values.get(at);
                work += at - *next + VALUE_WORK + value.len();
                *next = at + 1;
                lists.extend(test(value).then(|| &tenant.index.pair(name.values.pairs()[at]).postings));
            }
            *found |= Postings::union(&lists);
            Ok(*next < *end)
        }));
        found
    }
}

/// Series that have one of the values of each list; `None` if no series has any value of some list.
fn intersect_literals(index: &InvertedIndex, lists: &[LiteralMatcher<'_>]) -> Option<RoaringBitmap> {
    let mut postings =
        lists.iter().map(|(m, values)| LiteralPostings::find(index, m, values)).collect::<Option<Vec<_>>>()?;
    postings.sort_by_key(LiteralPostings::len);
    let mut postings = postings.into_iter();
    let mut ids = match postings.next() {
        Some(first) => first.into_bitmap(),
        None => index.all.clone(),
    };
    postings.for_each(|list| list.intersect_into(&mut ids));
    Some(ids)
}

/// The postings of a matcher's literal values.
struct LiteralPostings<'a>(SmallVec<&'a Postings, 2>);

impl<'a> LiteralPostings<'a> {
    /// `None` when no series has any of the values.
    fn find(index: &'a InvertedIndex, m: &Matcher, values: &[&str]) -> Option<Self> {
        let found: SmallVec<_, _> = values.iter().filter_map(|v| index.find(&m.name, v)).map(|p| &p.postings).collect();
        (!found.is_empty()).then_some(Self(found))
    }

    fn len(&self) -> u64 {
        self.0.iter().map(|p| p.len()).sum()
    }

    fn into_bitmap(self) -> RoaringBitmap {
        if let [one] = &self.0[..] { one.to_bitmap() } else { Postings::union(&self.0) }
    }

    fn intersect_into(self, set: &mut RoaringBitmap) {
        if let [one] = &self.0[..] {
            one.intersect_into(set);
        } else {
            *set &= self.into_bitmap();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::{Head, HeadOptions};
    use metrolith_model::labels::series_hash;
    use metrolith_model::time::WINDOW_MS;
    use metrolith_model::{Labels, TenantId, work_limit};

    fn add(head: &mut Head, tenant: &TenantId, pods: std::ops::Range<u32>, t: i64) {
        for pod in pods {
            let labels = Labels::from_pairs([("__name__", "m"), ("pod", &pod.to_string())]);
            let id = head.get_or_create(tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
            head.append_float(id, t, 1.0, 0, i64::MAX);
        }
    }

    #[test]
    fn a_prefix_is_found_beyond_a_slice_of_other_values() {
        let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
        add(&mut head, &tenant, 100_000..100_100 + SKIPS_PER_SLICE as u32, 0);
        add(&mut head, &tenant, 70..72, 0);
        let (matchers, before) = ([Matcher::new("pod", MatchOp::Regex, "7.*").unwrap()], work_limit::spent());
        assert_eq!(HeadReader::new(&mut &head, &tenant).matching(&matchers).len(), 2);
        assert!(work_limit::spent() - before >= SLICE_WORK as u64, "the scan pauses");
    }

    #[test]
    fn a_list_costs_its_values_or_its_candidates_whichever_are_fewer() {
        let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
        add(&mut head, &tenant, 0..5000, 0);
        let bare = Labels::from_pairs([("__name__", "bare")]);
        head.get_or_create(&tenant, series_hash(tenant.as_str(), bare.canonical()), bare.canonical());
        let series_and_slices = |matchers: &[Matcher]| {
            let before = work_limit::spent();
            let series = HeadReader::new(&mut &head, &tenant).matching(matchers).len();
            (series, (work_limit::spent() - before) / SLICE_WORK as u64)
        };
        assert_eq!(series_and_slices(&[Matcher::one_of("pod", ["", "7", "70", "x"])]), (3, 1));
        assert_eq!(series_and_slices(&[Matcher::one_of("absent", [""])]), (5001, 0));
        assert_eq!(series_and_slices(&[Matcher::one_of("pod", [])]), (0, 0));
        let pods = Vec::from_iter((0..1000).map(|pod: u32| pod.to_string()));
        let list = Matcher::one_of("pod", pods.iter().map(String::as_str));
        assert_eq!(series_and_slices(&[list.clone(), Matcher::equal("__name__", "m")]), (1000, 4));
        assert_eq!(series_and_slices(&[list, Matcher::equal("pod", "7")]), (1, 0));
    }

    #[test]
    fn earlier_matches_follow_new_and_retired_series() {
        let (mut head, ours, theirs) =
            (Head::new(HeadOptions::default(), 0), TenantId::anonymous(), TenantId::new("other").unwrap());
        let matchers = [Matcher::new("pod", MatchOp::Regex, ".*7").unwrap(), Matcher::equal("absent", "")];
        let mut known = None;
        let mut count = |mut head: &Head| {
            let mut reader = HeadReader::new(&mut head, &ours);
            let matches = reader.matches(&matchers, known.as_ref());
            assert_eq!(matches.ids, reader.matching(&matchers));
            assert!(Arc::ptr_eq(&matches, &reader.matches(&matchers, Some(&matches))));
            known.insert(matches).ids.len()
        };
        assert_eq!(count(&head), 0);
        add(&mut head, &ours, 0..20, 0);
        add(&mut head, &theirs, 0..20, 0);
        assert_eq!(count(&head), 2);
        add(&mut head, &ours, 20..1000, WINDOW_MS);
        assert_eq!(count(&head), 100);
        assert!(head.close(0) == Some(0) && head.mark_flushed(0, 0));
        assert_eq!(count(&head), 98);
        let mut restarted = Head::new(HeadOptions::default(), 0);
        add(&mut restarted, &ours, 5000..6020, 0);
        assert_eq!(count(&restarted), 102);
    }
}
