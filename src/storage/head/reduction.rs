//! Reduces series where their head is, so that a part carries the result of a read instead of its input.
//!
//! *Terms:* the *outline* of a series is its hash, the value of one label, and the sizes of its chunks.
//!
//! *Invariants:* the read gives the same result on a reduced part, on a whole part and on the head. So a node of an
//! earlier release may ignore the request to reduce.

use super::core::Head;
use super::reader::HeadReader;
use super::reduced::{ChunkSpan, Outline};
use super::series::MemSeries;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Matcher, TimeRange};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reduction<'a> {
    /// [`HeadReader::label_pairs`] of one label, or of all.
    PairCounts(Option<&'a str>),
    /// [`HeadReader::outlines`] with this label.
    Outlines(&'a str),
    /// So many of [`HeadReader::series_labels`], in label order.
    First(usize),
}

impl HeadReader<'_> {
    /// Calls `visit` for every series that `select` would return. An error from `visit` aborts.
    pub fn outlines<E>(
        &mut self,
        matchers: &[Matcher],
        range: TimeRange,
        label: &str,
        mut visit: impl FnMut(Outline<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.head().reduced.outlines().try_for_each(&mut visit)?;
        let (ids, mut spans) = (self.matching(matchers), Vec::<ChunkSpan>::new());
        let prefetch_spans = |head: &Head, group: &[&MemSeries]| {
            for series in group {
                head.prefetch_first_label(series);
                series.prefetch_recent();
            }
            let sealed = group.iter().flat_map(|series| &series.sealed).filter(|sealed| sealed.may_be_in(range));
            sealed.for_each(|sealed| sealed.chunk.prefetch_header());
        };
        self.for_each_prefetched(&ids, prefetch_spans, |head, tenant, series| {
            spans.clear();
            series.spans_in(range, &mut spans);
            // Usage divides only what crosses midnight or an end of the range.
            spans.dedup_by(|next, span| {
                let both = TimeRange::new(span.range.start.min(next.range.start), span.range.end.max(next.range.end));
                let is_undivided = both.intersection(range) == Some(both)
                    && both.start.div_euclid(DAY_MS) == both.end.div_euclid(DAY_MS);
                if is_undivided {
                    *span =
                        ChunkSpan { range: both, samples: span.samples + next.samples, bytes: span.bytes + next.bytes };
                }
                is_undivided
            });
            if !spans.is_empty() {
                let value = tenant.index.value_in(head.labels.get(series.labels_at, series.label_count), label);
                visit(Outline { hash: series.hash, value, spans: &spans })?;
            }
            Ok(())
        })
    }
}
