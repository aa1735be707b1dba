//! Lists the label names, or the values of one label, among the matching series of a head.
//!
//! *Terms:* a *text* is such a name or value. Its *witness* is one matching series that has it, with samples in the range.
//!
//! *Flow:* the index lists the texts, and the newest matching series of each is nearly always a witness. If few series
//! match, they are visited instead.
//!
//! *Invariants:* no series is examined twice, unless it is a witness. Series that writers create during a look-up are
//! ignored, so it ends.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::cell::RefCell;

use hashbrown::HashSet;
use roaring::RoaringBitmap;

use super::core::Head;
use super::index::MetricBit;
use super::matching::infallible;
use super::reader::{HeadReader, SERIES_WORK, SLICE_WORK, VALUE_WORK};
use super::series::MemSeries;
use metrolith_model::{METRIC_NAME, MatchOp, Matcher, TimeRange};

/// Whether the caller already has a name or value. Most are in every shard, and only the first need find a witness.
type IsKnown<'a> = &'a dyn Fn(&str) -> bool;

/// The texts that a look-up wants.
struct TextSearch<'a> {
    /// `None` for label names.
    label: Option<&'a str>,
    /// The matchers of `label`.
    filters: Vec<&'a Matcher>,
    /// The metric of all matching series, if a matcher names it.
    metric: Option<MetricBit>,
    is_known: IsKnown<'a>,
    range: TimeRange,
}

impl TextSearch<'_> {
    fn wants(&self, text: &str) -> bool {
        !(self.is_known)(text) && self.filters.iter().all(|m| m.matches(text))
    }
}

/// Where a scan of the index's texts goes on.
#[derive(Default)]
struct TextScan {
    next: usize,
    /// The number of texts when the scan began.
    end: Option<usize>,
    /// The last series of the next text that was no witness.
    rejected: Option<u32>,
}

impl HeadReader<'_> {
    /// Distinct label names of the matching series in the range, unsorted.
    pub fn label_names(&mut self, matchers: &[Matcher], range: TimeRange) -> Vec<String> {
        let mut names = Vec::new();
        infallible(self.distinct_texts(None, (matchers, range), |name, _| {
            names.push(name.to_owned());
            Ok(())
        }));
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
        self.distinct_texts(Some(name), (matchers, range), |value, _| visit(value))
    }

    /// Few series that give the same look-up the same answer.
    pub(super) fn witnesses(&mut self, label: Option<&str>, selection: (&[Matcher], TimeRange)) -> RoaringBitmap {
        let mut ids = RoaringBitmap::new();
        infallible(self.distinct_texts(label, selection, |_, id| {
            ids.insert(id);
            Ok(())
        }));
        ids
    }

    fn distinct_texts<E>(
        &mut self,
        label: Option<&str>,
        selection: (&[Matcher], TimeRange),
        mut visit: impl FnMut(&str, u32) -> Result<(), E>,
    ) -> Result<(), E> {
        let seen = RefCell::new(HashSet::<Box<str>>::new());
        self.label_texts(label, selection, &|text| seen.borrow().contains(text), &mut |text, id| {
            seen.borrow_mut().insert(text.into());
            visit(text, id)
        })
    }

    /// Calls `visit` with each value of `label`, or without one each label name, and the id of its witness. Leaves out
    /// the known texts, and may repeat one until it is known.
    pub fn label_texts<E>(
        &mut self,
        label: Option<&str>,
        (matchers, range): (&[Matcher], TimeRange),
        is_known: IsKnown<'_>,
        visit: &mut dyn FnMut(&str, u32) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(range) = self.head().range_to_test(range) else { return Ok(()) };
        if label.is_some_and(|label| self.value_count(label) == 0) {
            return Ok(());
        }
        // A pattern for the label itself is tested on its values. Their postings may hold most of the tenant.
        let is_filter = |m: &&Matcher| label == Some(&*m.name);
        let indexed = Vec::from_iter(matchers.iter().filter(|m| !is_filter(m) || m.literals().is_some()).cloned());
        let ids = self.matching(&indexed);
        let metric = matchers.iter().find(|m| m.op == MatchOp::Equal && *m.name == *METRIC_NAME);
        let (filters, metric) = (matchers.iter().filter(is_filter).collect(), metric.map(|m| MetricBit::of(&m.value)));
        let search = TextSearch { label, filters, metric, is_known, range };
        match label {
            _ if ids.is_empty() => Ok(()),
            Some(label) if self.has_fewer_series(&ids, label) => self.values_of_series(label, &ids, &search, visit),
            _ => self.texts_of_index(ids, &search, visit),
        }
    }

    fn texts_of_index<E>(
        &mut self,
        mut ids: RoaringBitmap,
        search: &TextSearch<'_>,
        visit: &mut dyn FnMut(&str, u32) -> Result<(), E>,
    ) -> Result<(), E> {
        let prefix = search.filters.iter().map(|m| m.prefix()).max_by_key(|prefix| prefix.len()).unwrap_or("");
        let scan = self.scan_head(TextScan::default, |head, tenant, scan| {
            let names = tenant.index.names_from(0, usize::MAX);
            let label = match search.label.map(|label| tenant.index.name(label)) {
                Some(None) => return Ok(false),
                label => label.flatten().map(|label| &label.values),
            };
            let end = *scan.end.get_or_insert(label.map_or(names.len(), |values| values.pairs().len()));
            let mut work = 0;
            while work < SLICE_WORK {
                if let Some(label) = label.filter(|_| !prefix.is_empty()) {
                    scan.next = label.find_prefix(prefix, scan.next..end).unwrap_or(end);
                }
                if scan.next == end {
                    return Ok(false);
                }
                let (text, postings) = match label {
                    Some(values) => (values.get(scan.next), &tenant.index.pair(values.pairs()[scan.next]).postings),
                    None => (&*names[scan.next].text, &names[scan.next].series),
                };
                work += VALUE_WORK + text.len();
                let below = scan.rejected.take();
                let is_of_other_metrics =
                    label.is_none() && search.metric.is_some_and(|metric| !names[scan.next].metrics.may_have(metric));
                if (below.is_some() || !is_of_other_metrics && search.wants(text))
                    && let Some(id) = postings.last_in(&ids, below)
                {
                    work += SERIES_WORK;
                    let is_witness = search.range == TimeRange::all()
                        || head.series_by_id(id).is_some_and(|series| series.has_chunks_in(search.range));
                    if !is_witness {
                        ids.remove(id);
                        scan.rejected = Some(id);
                        continue;
                    }
                    visit(text, id)?;
                }
                scan.next += 1;
            }
            Ok(true)
        });
        scan.map(drop)
    }

    fn values_of_series<E>(
        &mut self,
        label: &str,
        ids: &RoaringBitmap,
        search: &TextSearch<'_>,
        visit: &mut dyn FnMut(&str, u32) -> Result<(), E>,
    ) -> Result<(), E> {
        self.for_each_series(ids, |head, tenant, series| {
            let value = tenant.index.value_in(head.labels.get(series.labels_at, series.label_count), label);
            if !value.is_empty() && search.wants(value) && series.is_listed_in(search.range) {
                visit(value, series.id)?;
            }
            Ok(SERIES_WORK + value.len())
        })
    }
}

impl Head {
    /// The range for [`MemSeries::is_listed_in`]: all time if the head lies within `range`, and `None` if outside.
    pub(super) fn range_to_test(&self, range: TimeRange) -> Option<TimeRange> {
        if self.is_within(range) {
            return Some(TimeRange::all());
        }
        self.windows.list().iter().any(|w| range.overlaps(&TimeRange::new(w.min_t, w.max_t))).then_some(range)
    }
}

impl MemSeries {
    /// The series of a part have no chunks, and were filtered by time on their node.
    pub(super) fn is_listed_in(&self, range: TimeRange) -> bool {
        range == TimeRange::all() || self.has_chunks_in(range)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::head::reduced::ChunkSpan;
    use crate::head::{HeadOptions, HeadPartKind, PartReader, Reduction};
    use metrolith_model::labels::series_hash;
    use metrolith_model::matcher::all_match;
    use metrolith_model::time::WINDOW_MS;
    use metrolith_model::{Labels, TenantId, work_limit};

    const STEP: i64 = WINDOW_MS / 8;

    fn add(head: &mut Head, labels: &Labels, steps: std::ops::RangeInclusive<i64>) {
        let tenant = TenantId::anonymous();
        let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
        for step in steps {
            head.append_float(id, step * STEP, 1.0, 0, i64::MAX);
        }
    }

    /// The head that another node gets for a read.
    fn sent(mut head: &Head, read: (HeadPartKind<'_>, Option<Reduction<'_>>), of: (&[Matcher], TimeRange)) -> Head {
        let (tenant, mut reader) = (TenantId::anonymous(), PartReader::default());
        let part = infallible(HeadReader::new(&mut head, &tenant).reduced_part(read, of.0, of.1, |_| Ok(())));
        part.into_frames().for_each(|frame| reader.read(&frame.unwrap()).unwrap());
        reader.finish().unwrap()
    }

    fn texts(mut head: &Head, label: Option<&str>, selection: (&[Matcher], TimeRange)) -> Vec<String> {
        let mut found = Vec::new();
        infallible(HeadReader::new(&mut head, &TenantId::anonymous()).distinct_texts(label, selection, |text, _| {
            found.push(text.to_owned());
            Ok(())
        }));
        found.sort();
        found
    }

    fn matcher() -> impl Strategy<Value = Matcher> {
        let name = select(vec!["A", "__name__", "v", "v", "pod", "absent"]);
        let op = select(vec![MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::Regex, MatchOp::NotRegex]);
        let value = select(vec!["", "1", "1|2", "|2", "1.*", ".*[02]", ".+", ".*"]);
        (name, op, value).prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap())
    }

    proptest! {
        #[test]
        fn look_ups_in_a_head_and_in_its_parts_equal_a_scan(
            lives in prop::collection::vec((0..14u8, 0..4u8, 0..24i64, 0..5i64), 1..150),
            (from, length) in (-2..32i64, prop_oneof![0..6i64, Just(40)]),
            matchers in prop::collection::vec(matcher(), 0..3),
            label in select(vec![None, Some("v"), Some("v"), Some("pod"), Some("absent")]),
            limit in 0..12usize,
        ) {
            let (mut head, mut series) = (Head::new(HeadOptions::default(), 0), BTreeSet::new());
            for (pod, (value, metric, born, age)) in lives.into_iter().enumerate() {
                let text = |n: u8| if n == 0 { String::new() } else { n.to_string() };
                let rare = (format!("n{born}"), text(value / 12));
                let pairs = [("A", text(value / 13)), ("__name__", text(metric)), ("v", text(value)), (&rare.0, rare.1)];
                let labels = Labels::from_pairs(pairs).with("pod", &pod.to_string());
                add(&mut head, &labels, born..=born + age);
                if born <= from + length && from <= born + age && all_match(&matchers, labels.canonical()) {
                    series.insert(labels);
                }
            }
            let selection = (&matchers[..], TimeRange::new(from * STEP, (from + length) * STEP));
            let pairs = series.iter().flat_map(Labels::iter).filter(|(name, _)| label.is_none_or(|l| l == *name));
            let expected = BTreeSet::from_iter(pairs.map(|(name, value)| label.map_or(name, |_| value)));
            let part = sent(&head, (label.map_or(HeadPartKind::Names, HeadPartKind::Values), None), selection);
            prop_assert!(part.slab.iter().count() <= expected.len());
            for head in [&head, &part] {
                prop_assert_eq!(texts(head, label, selection), Vec::from_iter(expected.iter().copied()));
            }

            let part = sent(&head, (HeadPartKind::Samples, Some(Reduction::Outlines("pod"))), selection);
            let [own, of_part] = [&head, &part].map(|mut head| {
                let (tenant, mut ends) = (TenantId::anonymous(), Vec::new());
                infallible(HeadReader::new(&mut head, &tenant).for_each_end(selection, "pod", |pod, hash, last| {
                    ends.push((pod.to_owned(), hash, last));
                    Ok(())
                }));
                ends
            });
            prop_assert_eq!((own.len(), own), (series.len(), of_part));

            for (_, series) in head.slab.iter() {
                let mut spans = Vec::new();
                series.spans_in(selection.1, &mut spans);
                prop_assert_eq!(spans, Vec::from_iter(series.chunks_in(selection.1).iter().map(ChunkSpan::of)));
            }

            let part = sent(&head, (HeadPartKind::Labels, Some(Reduction::First(limit))), selection);
            let first = BTreeSet::from_iter(part.slab.iter().map(|(_, series)| part.labels_of(series)));
            prop_assert_eq!(first, series.into_iter().take(limit).collect());
        }
    }

    #[test]
    fn a_look_up_costs_its_answer_and_not_the_matching_series() {
        let work = |pods: u32| {
            let mut head = Head::new(HeadOptions::default(), 0);
            for (pod, metric) in (0..pods).flat_map(|pod| (0..20).map(move |metric| (pod, metric))) {
                let labels = Labels::from_pairs([("__name__", format!("m{metric}")), ("pod", pod.to_string())]);
                add(&mut head, &labels, 0..=2);
            }
            let matchers = [("__name__", "(?i).*M1.*"), ("pod", ".+")];
            let matchers = matchers.map(|(name, pattern)| Matcher::new(name, MatchOp::Regex, pattern).unwrap());
            let before = work_limit::spent();
            for (label, step, count) in [(None, 1, 2), (Some("__name__"), 1, 11), (None, 7, 0)] {
                assert_eq!(texts(&head, label, (&matchers, TimeRange::new(step * STEP, step * STEP))).len(), count);
            }
            work_limit::spent() - before
        };
        assert_eq!(work(500), work(5));
    }
}
