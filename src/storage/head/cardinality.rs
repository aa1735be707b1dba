//! Cardinality statistics, for finding the labels that cause the most series.

use std::collections::HashSet;

use roaring::RoaringBitmap;

use super::core::Head;
use super::matching::infallible;
use super::reader::{HeadReader, ITEMS_PER_SLICE, VALUE_WORK};
use super::reduced::LabelPairs;
use super::series::MemSeries;
use metrolith_model::{Matcher, TimeRange};

impl HeadReader<'_> {
    /// Returns the pairs of one `label`, or of all, in the matching series, each with its series count. `admit` receives
    /// the bytes by which the result grows, and can abort with an error.
    pub fn label_pairs<E>(
        &mut self,
        label: Option<&str>,
        matchers: &[Matcher],
        mut admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<LabelPairs, E> {
        if let pairs @ LabelPairs { series: 1.., .. } = &self.head().reduced.pairs {
            return admit(pairs.bytes()).map(|()| pairs.clone());
        }
        let selected = (!matchers.is_empty()).then(|| self.matching(matchers));
        self.count_pairs(label, selected, admit)
    }

    /// Like [`HeadReader::label_pairs`], for the series whose hashes are not in `seen`. Adds them to it.
    pub fn unseen_label_pairs<E>(
        &mut self,
        matchers: &[Matcher],
        seen: &mut HashSet<u64>,
        admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<LabelPairs, E> {
        let (matching, mut unseen) = (self.matching(matchers), RoaringBitmap::new());
        infallible(self.for_each_series(&matching, |_, _, series| {
            if seen.insert(series.hash) {
                unseen.insert(series.id);
            }
            Ok(VALUE_WORK)
        }));
        self.count_pairs(None, Some(unseen), admit)
    }

    /// `None` selects all labels, or all series.
    fn count_pairs<E>(
        &mut self,
        label: Option<&str>,
        selected: Option<RoaringBitmap>,
        mut admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<LabelPairs, E> {
        let mut admitted_bytes = 0;
        // The scan runs in slices, between which writers can take the lock. It resumes at value number `next` of the
        // last name in `out.names`.
        let (_, mut pairs) = self.scan_index(<(usize, LabelPairs)>::default, |tenant, (next, out)| {
            let name_at =
                |at| tenant.index.names_from(at, 1).first().filter(|name| label.is_none_or(|l| *l == *name.text));
            if let Some(name) = name_at(out.names.len().wrapping_sub(1)) {
                tenant.index.prefetch_postings(&name.values.pairs()[*next..]);
            }
            for _ in 0..ITEMS_PER_SLICE {
                let name = out.names.len().checked_sub(1).and_then(name_at);
                let Some(pair) = name.and_then(|name| name.values.pairs().get(*next)).map(|id| tenant.index.pair(*id))
                else {
                    let [name] = tenant.index.names_from(out.names.len(), 1) else { return Ok(false) };
                    out.names.push(name.text.clone());
                    *next = 0;
                    continue;
                };
                *next += 1;
                let series = selected.as_ref().map_or_else(|| pair.postings.len(), |ids| pair.postings.count_in(ids));
                if series > 0 {
                    out.push(tenant.index.texts_of(pair).1, series);
                }
            }
            let bytes = out.bytes();
            admit(bytes.saturating_sub(admitted_bytes))?;
            admitted_bytes = admitted_bytes.max(bytes);
            Ok(true)
        })?;
        pairs.series = selected.map_or_else(|| self.series(), |ids| ids.len());
        Ok(pairs)
    }

    /// Calls `visit` with the value of `label`, the hash and the last time of each outline that [`HeadReader::outlines`]
    /// would give. Most series need no look at a chunk for that.
    pub fn for_each_end<E>(
        &mut self,
        (matchers, range): (&[Matcher], TimeRange),
        label: &str,
        mut visit: impl FnMut(&str, u64, i64) -> Result<(), E>,
    ) -> Result<(), E> {
        for outline in self.head().reduced.outlines() {
            let last = outline.spans.iter().map(|span| span.range.end).max();
            last.map_or(Ok(()), |last| visit(outline.value, outline.hash, last))?;
        }
        let ids = self.matching(matchers);
        let prefetch = |head: &Head, group: &[&MemSeries]| group.iter().for_each(|it| head.prefetch_first_label(it));
        self.for_each_prefetched(&ids, prefetch, |head, tenant, series| {
            let newest = series.floats.last_t();
            let last = match !series.floats.is_empty() && range.contains(newest) {
                true => Some(newest),
                false => series.chunks_in(range).iter().map(|chunk| chunk.last_t()).max(),
            };
            if let Some(last) = last {
                let value = tenant.index.value_in(head.labels.get(series.labels_at, series.label_count), label);
                visit(value, series.hash, last)?;
            }
            Ok(())
        })
    }

    /// Number of the tenant's series.
    pub(super) fn series(&self) -> u64 {
        self.current().map_or(0, |(_, tenant)| tenant.index.all.len())
    }

    /// Number of the tenant's chunks, including open ones.
    pub fn chunks(&self) -> u64 {
        self.current().map_or(0, |(_, tenant)| tenant.chunks)
    }
}
