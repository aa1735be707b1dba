//! Counts distinct series in rows, each of which stands for a value of one label.
//!
//! A row lists the hashes of its series as they come, and removes the repeats when the list is full. Unlike a set for
//! each row, that seldom leaves the processor's cache.
//!
//! *Invariants:* memory grows with the distinct series, however often each is counted, and is charged to the query.
//!
//! *Not here:* what else a row sums up (`usage`, `metric_series`).

use hashbrown::HashMap;

use crate::jobs::budget::{ChargeGuard, QueryBudget};
use metrolith_model::error::Error;

/// The worst-case memory of a hash in a set that is growing.
pub(super) const SERIES_HASH_BYTES: u64 = 32;

/// A list has room for so many times its distinct hashes.
const ROOM: usize = 3;

/// A query may be cancelled after so many series. A check takes longer than counting one.
const SERIES_PER_CHECK: u64 = 256;

pub(super) struct Row<T> {
    pub(super) value: String,
    pub(super) sums: T,
    hashes: Vec<u64>,
}

impl<T> Row<T> {
    /// Only the rows of [`Tally::into_rows`] are without repeats.
    pub(super) fn series(&self) -> u64 {
        self.hashes.len() as u64
    }

    fn remove_repeats(&mut self) {
        // A stable sort only merges the part that it has sorted before.
        self.hashes.sort();
        self.hashes.dedup();
    }
}

pub(super) struct Tally<'a, T> {
    rows: Vec<Row<T>>,
    positions: HashMap<Box<str>, usize>,
    last_position: usize,
    counted: u64,
    budget: &'a QueryBudget,
    charge: ChargeGuard<'a>,
}

impl<'a, T: Default> Tally<'a, T> {
    pub(super) fn new(budget: &'a QueryBudget) -> Self {
        let charge = ChargeGuard::new(budget);
        Self { rows: Vec::new(), positions: HashMap::new(), last_position: 0, counted: 0, budget, charge }
    }

    /// The position of the row of `value`, if it has one.
    #[inline]
    pub(super) fn find(&mut self, value: &str) -> Option<usize> {
        if self.rows.get(self.last_position).is_none_or(|row| row.value != value) {
            self.last_position = *self.positions.get(value)?;
        }
        Some(self.last_position)
    }

    #[inline]
    pub(super) fn find_or_add(&mut self, value: &str) -> Result<usize, Error> {
        self.find(value).map_or_else(|| self.add_row(value), Ok)
    }

    fn add_row(&mut self, value: &str) -> Result<usize, Error> {
        // A collection that grows briefly holds its entries three times.
        self.charge.charge((3 * size_of::<(Row<T>, Box<str>, usize)>() + 2 * value.len()) as u64)?;
        self.positions.insert(value.into(), self.rows.len());
        self.rows.push(Row { value: value.to_owned(), sums: T::default(), hashes: Vec::new() });
        Ok(self.rows.len() - 1)
    }

    /// Counts a series in the row at `position`, unless it was counted before or has no `hash`. Returns the row's sums.
    #[inline]
    pub(super) fn count(&mut self, position: usize, hash: Option<u64>) -> Result<&mut T, Error> {
        self.counted += 1;
        if self.counted.is_multiple_of(SERIES_PER_CHECK) {
            self.budget.check()?;
        }
        let row = &mut self.rows[position];
        if let Some(hash) = hash {
            if row.hashes.len() == row.hashes.capacity() {
                Self::make_room(row, &mut self.charge)?;
            }
            row.hashes.push(hash);
        }
        Ok(&mut row.sums)
    }

    #[cold]
    fn make_room(row: &mut Row<T>, charge: &mut ChargeGuard<'_>) -> Result<(), Error> {
        row.remove_repeats();
        let capacity = ROOM * row.hashes.len().max(1);
        // Half as much again is for the buffer of a sort.
        charge.charge((capacity.saturating_sub(row.hashes.capacity()) * size_of::<u64>() * 3 / 2) as u64)?;
        row.hashes.reserve_exact(capacity - row.hashes.len());
        Ok(())
    }

    /// The rows in the order of their arrival. Their memory stays charged until the query ends.
    pub(super) fn into_rows(mut self) -> Vec<Row<T>> {
        self.rows.iter_mut().for_each(Row::remove_repeats);
        self.charge.keep();
        self.rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::budget::NodeBudget;
    use metrolith_model::error::Kind;

    #[test]
    fn a_series_is_counted_and_charged_once() {
        let count = |distinct: u64| {
            let budget = QueryBudget::new(NodeBudget::new(u64::MAX), 20_000, Default::default());
            let mut tally = Tally::<u64>::new(&budget);
            for hash in (0..3000).map(|n| n % distinct) {
                let position = tally.find_or_add(["a", "a", "b"][hash as usize % 3])?;
                *tally.count(position, Some(hash))? += 1;
            }
            assert_eq!([tally.find("c"), tally.find("a")], [None, Some(0)]);
            Ok::<_, Error>(Vec::from_iter(tally.into_rows().iter().map(|row| (row.series(), row.sums))))
        };
        assert_eq!(count(300).unwrap(), [(200, 2000), (100, 1000)]);
        assert_eq!(count(3000).unwrap_err().kind, Kind::Limited);
    }
}
