//! Lists the label sets of a head's matching series, or only those that can be among the first in label order.
//!
//! *Flow:* the caller collects the first label sets, and tells the last of them. The index then rules out most series
//! by their first label, and the others are compared in place.
//!
//! *Not here:* removing duplicates and sorting (`query::lookups::lookup_results`).

use std::cell::RefCell;
use std::collections::BinaryHeap;

use roaring::RoaringBitmap;

use super::matching::infallible;
use super::reader::{HeadReader, ITEMS_PER_SLICE, SERIES_WORK};
use metrolith_model::{Labels, Matcher, TimeRange};

/// The number of series that are visited before the index is asked again. It grows fourfold each time.
const FIRST_BATCH_SERIES: u32 = if cfg!(test) { 8 } else { 1024 };

impl HeadReader<'_> {
    /// Calls `visit` with the label set and the id of each matching series in the range, unless it sorts after what
    /// `last` returns. That may only fall.
    pub fn series_up_to<E>(
        &mut self,
        (matchers, range): (&[Matcher], TimeRange),
        last: &dyn Fn() -> Option<Labels>,
        visit: &mut dyn FnMut(Labels, u32) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(range) = self.head().range_to_test(range) else { return Ok(()) };
        let (mut ids, mut batch_series, mut bound) = (self.matching(matchers), FIRST_BATCH_SERIES, last());
        while !ids.is_empty() {
            if let Some(first_label) = bound.as_ref().and_then(|labels| labels.iter().next()) {
                self.remove_after(first_label, &mut ids);
            }
            let mut batch = ids.clone();
            batch.remove_biggest(ids.len().saturating_sub(batch_series.into()));
            ids -= &batch;
            batch_series = batch_series.saturating_mul(4);
            self.for_each_series(&batch, |head, tenant, series| {
                let pairs = tenant.index.pairs_in(head.labels.get(series.labels_at, series.label_count));
                if bound.as_ref().is_none_or(|bound| pairs.le(bound.iter())) && series.is_listed_in(range) {
                    visit(head.labels_of(series), series.id)?;
                    bound = last();
                }
                Ok(SERIES_WORK)
            })?;
        }
        Ok(())
    }

    /// The first `limit` matching series in the range. `admit` receives the bytes of about as many label sets.
    pub(super) fn first_series<E>(
        &mut self,
        selection: (&[Matcher], TimeRange),
        limit: usize,
        mut admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<RoaringBitmap, E> {
        let first = RefCell::new(BinaryHeap::<(Labels, u32)>::new());
        let last = || {
            let first = first.borrow();
            first.peek().filter(|_| first.len() == limit).map(|(labels, _)| labels.clone())
        };
        self.series_up_to(selection, &last, &mut |labels, id| {
            let (mut first, bytes) = (first.borrow_mut(), labels.heap_bytes());
            first.push((labels, id));
            if first.len() <= limit {
                return admit(bytes);
            }
            first.pop();
            Ok(())
        })?;
        Ok(first.into_inner().into_iter().map(|(_, id)| id).collect())
    }

    /// Removes the series whose first label is `name` with a greater value, unless comparing them costs less.
    fn remove_after(&mut self, (name, value): (&str, &str), ids: &mut RoaringBitmap) {
        if self.has_fewer_series(ids, name) {
            return;
        }
        let (_, mut kept) = infallible(self.scan_index(<(usize, RoaringBitmap)>::default, |tenant, (next, found)| {
            let slice = tenant.index.names_from(*next, ITEMS_PER_SLICE);
            *next += slice.len();
            slice.iter().filter(|other| *other.text < *name).for_each(|other| other.series.add_to(found));
            Ok(slice.len() == ITEMS_PER_SLICE)
        }));
        kept |= self.find_by_value_scan((name, ""), &|other| other <= value);
        kept &= &*ids;
        if let Some(name) = self.current().and_then(|(_, tenant)| tenant.index.name(name)) {
            name.series.remove_from(ids);
        }
        *ids |= kept;
    }
}
