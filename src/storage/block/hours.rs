//! The hours file of a rollup: one row per series, with a list for each field of its hourly summaries.
//!
//! *Terms:*
//! - *hour timeline*: the first timestamp, last timestamp and sample count of each hour. Series can share one.
//! - *form*: how a row stores a field: as a list of decimals, as a list of doubles, or not at all (*implied*).
//!
//! *Invariants:* the lists of a row are as long as its hour timeline, and that of spreads ten times as long.
//! A field is implied, and its lists are null, if in
//! every hour it can be computed from `first`, `last` and the sample count. The `forms` column holds the forms of a
//! row, so that a reader fetches no null lists.
//!
//! *Not here:* reading (`packed_hours`), computing summaries (`model::hours`).

use parquet::data_type::{ByteArray, DataType, DoubleType, Int32Type, Int64Type};
use parquet::errors::Result;

use super::samples::{VALUE, write_decimals};
use super::schema::{HOUR_COLUMNS, SPREAD_COLUMN};
use super::slices::SliceRows;
use super::write::encoding::{self, File, Levels, RowGroup};
use metrolith_model::ShardKey;
use metrolith_model::TimeRange;
use metrolith_model::decimal::{self, Decimal};
use metrolith_model::hours::{Summary, higher, lower};
use metrolith_model::spread::STEPS;

/// Rows per page, which are decoded together.
pub(super) const PAGE_ROWS: usize = 32;

/// A field of a summary, in the order of `schema::HOUR_COLUMNS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    First,
    Last,
    Min,
    Max,
    Sum,
    /// The sum of the last values before each counter reset. A counter's increase is `last - first + lost`.
    Lost,
}

/// How a row stores a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// See [`Field::implied`].
    Implied = 0,
    Decimals = 1,
    Doubles = 2,
}

impl Field {
    pub(super) const ALL: [Self; 6] = [Self::First, Self::Last, Self::Min, Self::Max, Self::Sum, Self::Lost];

    #[inline(always)]
    pub(super) fn of(self, hour: &mut Summary) -> &mut f64 {
        match self {
            Self::First => &mut hour.first,
            Self::Last => &mut hour.last,
            Self::Min => &mut hour.min,
            Self::Max => &mut hour.max,
            Self::Sum => &mut hour.sum,
            Self::Lost => &mut hour.lost,
        }
    }

    /// The value that a null list stands for. It is right for most counters, and for constant series. `First` is always
    /// stored, so its value here is never used.
    #[inline(always)]
    pub(super) fn implied(self, hour: &Summary) -> f64 {
        match self {
            Self::First | Self::Lost => 0.0,
            Self::Last => hour.first,
            Self::Min => lower(hour.first, hour.last),
            Self::Max => higher(hour.first, hour.last),
            Self::Sum => hour.first * f64::from(hour.count),
        }
    }

    /// Extracts this field's form from a row's `forms`, which has two bits per field.
    pub(super) fn form_in(self, forms: u32) -> Form {
        match forms >> (2 * self as u32) & 3 {
            0 => Form::Implied,
            1 => Form::Decimals,
            _ => Form::Doubles,
        }
    }
}

/// A list column of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum List {
    Values(Field, Form),
    Spreads,
}

/// The bit of `forms` that is set if a row has spreads.
const HAS_SPREADS: u32 = 1 << (2 * Field::ALL.len());

impl List {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Values(field, form) => HOUR_COLUMNS[field as usize][usize::from(form == Form::Doubles)],
            Self::Spreads => SPREAD_COLUMN,
        }
    }

    /// The numbers per hour in the list of a row with these `forms`; 0 if it is null.
    pub(super) fn width_in(self, forms: u32) -> usize {
        match self {
            Self::Values(field, form) => usize::from(field.form_in(forms) == form),
            Self::Spreads => STEPS * usize::from(forms & HAS_SPREADS != 0),
        }
    }
}

/// Buffered rows of one row group.
#[derive(Default)]
pub(super) struct HourRows {
    pub(super) rows: SliceRows,
    decimals: Vec<Option<Decimal>>,
    forms: Vec<i32>,
    /// For each field, the lists of all rows that store it as decimals, back to back.
    integers: [Vec<i64>; 6],
    /// Likewise for doubles.
    doubles: [Vec<f64>; 6],
    spreads: Vec<i64>,
}

impl HourRows {
    /// Adds a series; `hours` must not be empty.
    pub(super) fn push(&mut self, series_id: u32, hours: &[Summary], timeline_id: u32, metric: &ByteArray) {
        let span = TimeRange::new(hours[0].first_t, hours[hours.len() - 1].last_t);
        self.rows.push_span(series_id, (span, hours.len()), timeline_id, metric);
        let lists = Field::ALL.map(|field| {
            let values: Vec<f64> = hours.iter().copied().map(|mut hour| *field.of(&mut hour)).collect();
            let is_implied = values.iter().zip(hours).all(|(v, hour)| v.to_bits() == field.implied(hour).to_bits());
            (field == Field::First || !is_implied).then_some(values)
        });
        // All lists of a row share one decimal scale. `sum` and `lost` are left out of choosing it: they may need more
        // digits, which would enlarge the integers of every list.
        let sample_values: Vec<f64> = lists[..=Field::Max as usize].iter().flatten().flatten().copied().collect();
        let decimal = decimal::split(&sample_values, &mut Vec::new());
        let mut forms = 0;
        for (at, values) in lists.iter().enumerate() {
            let Some(values) = values else { continue };
            let integers =
                decimal.and_then(|decimal| values.iter().map(|v| decimal.integer(*v)).collect::<Option<Vec<_>>>());
            match &integers {
                Some(integers) => self.integers[at].extend(integers),
                None => self.doubles[at].extend(values),
            }
            forms |= (if integers.is_some() { Form::Decimals } else { Form::Doubles } as i32) << (2 * at);
        }
        self.decimals.push(decimal);
        self.forms.push(forms);
    }

    /// Gives the last row the spreads of its `hours`, if they have any. Returns the length of that list.
    pub(super) fn add_spreads(&mut self, hours: &[Summary]) -> usize {
        let has_any = hours.iter().any(|hour| hour.spread.is_known());
        let Some(forms) = self.forms.last_mut().filter(|_| has_any) else { return 0 };
        *forms |= HAS_SPREADS as i32;
        self.spreads.extend(hours.iter().flat_map(|hour| hour.spread.0.map(i64::from)));
        hours.len() * STEPS
    }

    /// Orders the rows by stripe, once all are added. `key_of` maps a series id to its shard key.
    pub(super) fn stripe(&mut self, key_of: impl Fn(u32) -> ShardKey) {
        let order = self.rows.stripe_order(key_of);
        let len = |i: usize, list: List| list.width_in(self.forms[i] as u32) as u32 * self.rows.len[i];
        for field in Field::ALL {
            order.apply_to_lists(&mut self.integers[field as usize], |i| len(i, List::Values(field, Form::Decimals)));
            order.apply_to_lists(&mut self.doubles[field as usize], |i| len(i, List::Values(field, Form::Doubles)));
        }
        order.apply_to_lists(&mut self.spreads, |i| len(i, List::Spreads));
        order.apply(&mut self.decimals);
        order.apply(&mut self.forms);
        self.rows.reorder(&order);
    }

    /// Writes the rows as one row group.
    pub(super) fn write(&self, file: &mut File, block: &ByteArray, has_spreads: bool) -> Result<()> {
        let mut group = file.next_row_group()?;
        self.rows.write(&mut group, block)?;
        write_decimals(&mut group, &self.decimals)?;
        encoding::write_scalar::<Int32Type>(&mut group, &self.forms, None)?;
        for field in Field::ALL {
            self.write_lists::<Int64Type>(
                &mut group,
                List::Values(field, Form::Decimals),
                &self.integers[field as usize],
            )?;
            self.write_lists::<DoubleType>(
                &mut group,
                List::Values(field, Form::Doubles),
                &self.doubles[field as usize],
            )?;
        }
        if has_spreads {
            self.write_lists::<Int64Type>(&mut group, List::Spreads, &self.spreads)?;
        }
        group.close()?;
        Ok(())
    }

    /// Writes one list column. A page ends after [`PAGE_ROWS`] rows or with its stripe, unless it holds only nulls.
    fn write_lists<T: DataType>(&self, group: &mut RowGroup<'_>, list: List, values: &[T::T]) -> Result<()> {
        let mut column = encoding::next_column(group)?;
        let (mut levels, mut from, mut to, mut stripe_start) = (Levels::default(), 0, 0, 0);
        for (row, (forms, len)) in self.forms.iter().zip(&self.rows.len).enumerate() {
            if !self.rows.is_same_stripe(stripe_start, row) {
                stripe_start = row;
            }
            if (row - stripe_start) % PAGE_ROWS == 0 && to > from {
                column.typed::<T>().write_batch(&values[from..to], Some(&levels.def), Some(&levels.rep))?;
                levels.clear();
                from = to;
            }
            if let len @ 1.. = list.width_in(*forms as u32) * *len as usize {
                levels.push_list(len, VALUE);
                to += len;
            } else {
                levels.push_null();
            }
        }
        column.typed::<T>().write_batch(&values[from..to], Some(&levels.def), Some(&levels.rep))?;
        column.close()
    }
}

/// The lists of an hour timeline, back to back.
pub(super) fn timeline_of(hours: &[Summary]) -> Vec<i64> {
    let (first, last) = (hours.iter().map(|hour| hour.first_t), hours.iter().map(|hour| hour.last_t));
    first.chain(last).chain(hours.iter().map(|hour| i64::from(hour.count))).collect()
}
