//! The columns shared by sample and histogram rows, each of which covers one series in one time slice.
//!
//! *Invariants:* all rows of a row group belong to one slice, and a series has at most one. No page holds the values
//! of two stripes.
//!
//! *Not here:* the values (`samples`, `histograms`).

use std::ops::Range;

use parquet::data_type::{ByteArray, ByteArrayType, Int32Type, Int64Type};
use parquet::errors::Result;

use super::stripes::StripeOrder;
use super::write::encoding::{self, RowGroup};
use metrolith_model::ShardKey;
use metrolith_model::TimeRange;

/// Start of the slice that holds `t`.
pub(crate) fn slice_start(t: i64, slice_ms: i64) -> i64 {
    t.div_euclid(slice_ms).saturating_mul(slice_ms)
}

/// Splits ascending timestamps into slices: `(start of the slice, index range)`.
pub(crate) fn split(timestamps: &[i64], slice_ms: i64) -> impl Iterator<Item = (i64, Range<usize>)> + '_ {
    let mut from = 0;
    std::iter::from_fn(move || {
        let start = slice_start(*timestamps.get(from)?, slice_ms);
        let end = start.saturating_add(slice_ms - 1);
        let len = timestamps[from..].partition_point(|t| *t <= end);
        let range = from..from + len;
        from = range.end;
        Some((start, range))
    })
}

/// Series that live for a day have short rows in a rollup of weeks. A page of a stripe takes more of them, because
/// its header and index entry would outweigh the values.
const MIN_PAGE_VALUES: u32 = 256;
const MAX_TINY_PAGE_ROWS: usize = 32;

/// The scalar columns of a row group's rows.
#[derive(Default)]
pub(crate) struct SliceRows {
    pub(crate) series_id: Vec<i32>,
    pub(crate) min_ts: Vec<i64>,
    pub(crate) max_ts: Vec<i64>,
    pub(crate) timeline_id: Vec<i32>,
    pub(crate) metric: Vec<ByteArray>,
    /// Number of samples of each row.
    pub(crate) len: Vec<u32>,
    /// The stripe of each row, which is not stored. Empty unless the rows are ordered by stripe.
    stripes: Vec<Option<u8>>,
}

impl SliceRows {
    /// Appends a row; `timestamps` must not be empty.
    pub(crate) fn push(&mut self, series_id: u32, timestamps: &[i64], timeline_id: u32, metric: &ByteArray) {
        let span = TimeRange::new(timestamps[0], timestamps[timestamps.len() - 1]);
        self.push_span(series_id, (span, timestamps.len()), timeline_id, metric);
    }

    /// Appends a row that covers the time range `span`, and whose list columns have `len` elements each.
    pub(crate) fn push_span(
        &mut self,
        series_id: u32,
        (span, len): (TimeRange, usize),
        timeline_id: u32,
        metric: &ByteArray,
    ) {
        self.series_id.push(series_id as i32);
        self.min_ts.push(span.start);
        self.max_ts.push(span.end);
        self.timeline_id.push(timeline_id as i32);
        self.metric.push(metric.clone());
        self.len.push(len as u32);
    }

    pub(crate) fn len(&self) -> usize {
        self.series_id.len()
    }

    /// The order of the rows by stripe. `key_of` maps a series id to its shard key.
    pub(super) fn stripe_order(&self, key_of: impl Fn(u32) -> ShardKey) -> StripeOrder {
        StripeOrder::new(&self.metric, |row| key_of(self.series_id[row] as u32))
    }

    pub(super) fn reorder(&mut self, order: &StripeOrder) {
        order.apply(&mut self.series_id);
        order.apply(&mut self.min_ts);
        order.apply(&mut self.max_ts);
        order.apply(&mut self.timeline_id);
        order.apply(&mut self.len);
        self.stripes = order.stripes();
    }

    pub(super) fn is_same_stripe(&self, a: usize, b: usize) -> bool {
        self.stripes.get(a) == self.stripes.get(b)
    }

    /// Whether row `i` starts a new page after one with the lists of the rows in `page`: that page is full, or of
    /// another stripe, or at least a quarter full and the metric changes.
    pub(crate) fn starts_page(&self, i: usize, page: &[usize], page_rows: usize) -> bool {
        let is_tiny = self.stripes.get(i).is_some_and(Option::is_some)
            && page.len() < MAX_TINY_PAGE_ROWS
            && page.iter().map(|row| self.len[*row]).sum::<u32>() < MIN_PAGE_VALUES;
        (page.len() >= page_rows && !is_tiny)
            || page.first().is_some_and(|first| !self.is_same_stripe(*first, i))
            || (page.len() >= page_rows.div_ceil(4) && self.metric[i] != self.metric[i - 1])
    }

    /// Writes `block` and the scalars as the first six columns.
    pub(crate) fn write(&self, group: &mut RowGroup<'_>, block: &ByteArray) -> Result<()> {
        encoding::write_scalar::<ByteArrayType>(group, &vec![block.clone(); self.len()], None)?;
        encoding::write_scalar::<Int32Type>(group, &self.series_id, None)?;
        encoding::write_scalar::<Int64Type>(group, &self.min_ts, None)?;
        encoding::write_scalar::<Int64Type>(group, &self.max_ts, None)?;
        encoding::write_scalar::<Int32Type>(group, &self.timeline_id, None)?;
        encoding::write_scalar::<ByteArrayType>(group, &self.metric, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_at_multiples_of_the_slice_length() {
        let slices = |t: &[i64]| split(t, 10).collect::<Vec<_>>();
        assert_eq!(slices(&[-1, 0, 9, 10, 35]), [(-10, 0..1), (0, 1..3), (10, 3..4), (30, 4..5)]);
        assert_eq!(slices(&[]), []);
        assert_eq!(slices(&[i64::MAX]).len(), 1);
        assert_eq!(slices(&[i64::MIN]).len(), 1);
    }
}
