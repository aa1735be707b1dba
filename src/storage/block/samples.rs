//! The samples file: one row per series and slice, with floats stored as exact decimals if possible, else as doubles.
//!
//! *Terms:* a row of *decimals* stores integers; each float is exactly `value_i * mul / 10^scale`.
//!
//! *Invariants:* exactly one of `value_i` and `value_f` is non-null in a row; a null element is the stale marker;
//! `scale` and `mul` are null exactly when `value_f` is used, so they tell a reader which list to fetch.
//!
//! *Not here:* timestamps (`timelines`), histograms.

use parquet::data_type::{ByteArray, DoubleType, Int32Type, Int64Type};
use parquet::errors::Result;

use super::slices::SliceRows;
use super::write::encoding::{self, File, Levels, RowGroup};
use super::write::varints::PackedLists;
use metrolith_model::ShardKey;
use metrolith_model::decimal::{self, Decimal};
use metrolith_model::is_stale;

/// Parquet's definition level of a null element, in an optional list of optional elements.
const NULL_ELEMENT: i16 = 2;
/// The definition level of a non-null element in such a list.
pub(super) const VALUE: i16 = 3;

/// Roughly the memory of a buffered row without its lists.
pub(super) const ROW_BYTES: usize = 128;

/// Buffered rows of one row group.
#[derive(Default)]
pub(crate) struct SampleRows {
    pub(crate) rows: SliceRows,
    /// Decimal parameters of each row; `None` if the row holds doubles.
    decimal: Vec<Option<Decimal>>,
    /// The values of each row, without stale markers; empty if the row holds doubles.
    integers: PackedLists,
    /// Values of the other rows, back to back, without stale markers.
    doubles: Vec<f64>,
    /// Positions of stale markers within their rows, back to back. `stale_counts` has the number per row.
    stale: Vec<u32>,
    stale_counts: Vec<u32>,
    /// The start timestamps of each row; empty if it has none. 0 means that a sample has none.
    created: PackedLists,
    /// Scratch buffers for the values of one row without its stale markers.
    live: Vec<f64>,
    live_integers: Vec<i64>,
}

impl SampleRows {
    /// Adds the samples of a series in this slice. `starts` is empty or as long as `values`.
    pub(crate) fn push(
        &mut self,
        series_id: u32,
        timestamps: &[i64],
        timeline_id: u32,
        metric: &ByteArray,
        values: &[f64],
        starts: &[i64],
    ) {
        self.rows.push(series_id, timestamps, timeline_id, metric);
        let stale_before = self.stale.len();
        self.stale.extend((0u32..).zip(values).filter(|(_, v)| is_stale(**v)).map(|(i, _)| i));
        self.stale_counts.push((self.stale.len() - stale_before) as u32);
        let live = if self.stale.len() == stale_before {
            values
        } else {
            self.live.clear();
            self.live.extend(values.iter().filter(|v| !is_stale(**v)));
            &self.live
        };
        self.live_integers.clear();
        let decimal = decimal::split(live, &mut self.live_integers);
        self.integers.push(&self.live_integers);
        if decimal.is_none() {
            self.doubles.extend_from_slice(live);
        }
        self.decimal.push(decimal);
        self.created.push(if starts.iter().any(|s| *s != 0) { starts } else { &[] });
    }

    /// The memory of the rows.
    pub(super) fn buffered_bytes(&self) -> usize {
        let lists = self.integers.bytes() + self.created.bytes() + size_of_val(&self.doubles[..]);
        lists + size_of_val(&self.stale[..]) + self.rows.len() * ROW_BYTES
    }

    /// Orders the rows by stripe, once all are added. `key_of` maps a series id to its shard key.
    pub(super) fn stripe(&mut self, key_of: impl Fn(u32) -> ShardKey) {
        let order = self.rows.stripe_order(key_of);
        let live = |i: usize| self.rows.len[i] - self.stale_counts[i];
        order.apply(&mut self.integers.ranges);
        order.apply_to_lists(&mut self.doubles, |i| if self.decimal[i].is_none() { live(i) } else { 0 });
        order.apply_to_lists(&mut self.stale, |i| self.stale_counts[i]);
        order.apply(&mut self.created.ranges);
        order.apply(&mut self.decimal);
        order.apply(&mut self.stale_counts);
        self.rows.reorder(&order);
    }

    /// Writes the rows as one row group.
    pub(crate) fn write(&self, file: &mut File, block: &ByteArray, page_rows: usize) -> Result<()> {
        let mut group = file.next_row_group()?;
        self.rows.write(&mut group, block)?;
        write_decimals(&mut group, &self.decimal)?;
        self.write_values::<Int64Type>(&mut group, true, page_rows, |row, _, out| self.integers.append_to(row, out))?;
        let mut from = 0;
        self.write_values::<DoubleType>(&mut group, false, page_rows, |_, len, out| {
            out.extend_from_slice(&self.doubles[from..from + len]);
            from += len;
            Ok(())
        })?;
        write_created(&mut group, &self.rows, &self.created, page_rows)?;
        group.close()?;
        Ok(())
    }

    /// Writes one of the two value columns. Rows of the other kind are null and do not count towards the page size.
    /// `append` gets a row and the number of its values, and appends those.
    fn write_values<T: parquet::data_type::DataType>(
        &self,
        group: &mut RowGroup<'_>,
        is_decimal_column: bool,
        page_rows: usize,
        mut append: impl FnMut(usize, usize, &mut Vec<T::T>) -> Result<()>,
    ) -> Result<()> {
        let mut column = encoding::next_column(group)?;
        let mut levels = Levels::default();
        let (mut page, mut values, mut stale_at) = (Vec::new(), Vec::<T::T>::new(), 0);
        for i in 0..self.rows.len() {
            let stale = &self.stale[stale_at..stale_at + self.stale_counts[i] as usize];
            stale_at += stale.len();
            if self.decimal[i].is_some() != is_decimal_column {
                levels.push_null();
                continue;
            }
            if self.rows.starts_page(i, &page, page_rows) {
                column.typed::<T>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
                levels.clear();
                page.clear();
                values.clear();
            }
            let len = self.rows.len[i] as usize;
            let at = levels.push_list(len, VALUE);
            for s in stale {
                levels.def[at + *s as usize] = NULL_ELEMENT;
            }
            append(i, len - stale.len(), &mut values)?;
            page.push(i);
        }
        column.typed::<T>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
        column.close()
    }
}

/// Writes the columns `scale` and `mul`.
pub(super) fn write_decimals(group: &mut RowGroup<'_>, decimals: &[Option<Decimal>]) -> Result<()> {
    let present: Vec<i16> = decimals.iter().map(|d| i16::from(d.is_some())).collect();
    let scale: Vec<i32> = decimals.iter().flatten().map(|d| i32::from(d.scale)).collect();
    encoding::write_scalar::<Int32Type>(group, &scale, Some(&present))?;
    let mul: Vec<i64> = decimals.iter().flatten().map(|d| d.mul).collect();
    encoding::write_scalar::<Int64Type>(group, &mul, Some(&present))
}

/// Writes the start timestamps: a null list for a row without any, a null element for a sample without one.
pub(super) fn write_created(
    group: &mut RowGroup<'_>,
    rows: &SliceRows,
    created: &PackedLists,
    page_rows: usize,
) -> Result<()> {
    let mut column = encoding::next_column(group)?;
    let mut levels = Levels::default();
    let mut values = Vec::new();
    let (mut page, mut starts) = (Vec::new(), Vec::new());
    for i in 0..rows.len() {
        starts.clear();
        created.append_to(i, &mut starts)?;
        if starts.is_empty() {
            levels.push_null();
            continue;
        }
        if rows.starts_page(i, &page, page_rows) {
            column.typed::<Int64Type>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
            levels.clear();
            values.clear();
            page.clear();
        }
        let at = levels.push_list(starts.len(), VALUE);
        for (level, start) in levels.def[at..].iter_mut().zip(&starts) {
            if *start == 0 {
                *level = NULL_ELEMENT;
            } else {
                values.push(*start);
            }
        }
        page.push(i);
    }
    column.typed::<Int64Type>().write_batch(&values, Some(&levels.def), Some(&levels.rep))?;
    column.close()
}
