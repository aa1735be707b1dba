//! Counts distinct series in rows, each of which stands for a value of one label.
//!
//! *Invariants:* memory grows by one hash per series, which is charged to the query. Neighbouring series mostly have
//! the same value, and their row has a set of its own, so counting them seldom leaves the processor's cache.
//!
//! *Not here:* what else a row sums up (`usage`, `metric_series`).

use hashbrown::{HashMap, HashSet};

use crate::jobs::budget::{ChargeGuard, QueryBudget};
use metrolith_model::error::Error;

/// The worst-case memory of a hash in a set that is growing.
pub(super) const SERIES_HASH_BYTES: u64 = 32;

/// A query is charged, and may be cancelled, after so many series. A charge takes longer than counting one.
const SERIES_PER_CHARGE: u64 = 256;

pub(super) struct Row<T> {
    pub(super) value: String,
    pub(super) sums: T,
    hashes: HashSet<u64>,
}

impl<T> Row<T> {
    pub(super) fn series(&self) -> u64 {
        self.hashes.len() as u64
    }
}

pub(super) struct Tally<'a, T> {
    rows: Vec<Row<T>>,
    positions: HashMap<Box<str>, usize>,
    last_position: usize,
    /// The series since the last charge, and how many of them were new.
    unchecked: u64,
    uncharged: u64,
    charge: ChargeGuard<'a>,
}

impl<'a, T: Default> Tally<'a, T> {
    pub(super) fn new(budget: &'a QueryBudget) -> Self {
        let charge = ChargeGuard::new(budget);
        Self { rows: Vec::new(), positions: HashMap::new(), last_position: 0, unchecked: 0, uncharged: 0, charge }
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
        self.rows.push(Row { value: value.to_owned(), sums: T::default(), hashes: HashSet::new() });
        Ok(self.rows.len() - 1)
    }

    /// Counts a series in the row at `position`, unless it was counted before or has no `hash`. Returns the row's sums.
    #[inline]
    pub(super) fn count(&mut self, position: usize, hash: Option<u64>) -> Result<&mut T, Error> {
        self.uncharged += u64::from(hash.is_some_and(|hash| self.rows[position].hashes.insert(hash)));
        self.unchecked += 1;
        if self.unchecked == SERIES_PER_CHARGE {
            self.charge.charge(self.uncharged * SERIES_HASH_BYTES)?;
            (self.unchecked, self.uncharged) = (0, 0);
        }
        Ok(&mut self.rows[position].sums)
    }

    /// The rows in the order of their arrival. Their memory stays charged until the query ends.
    pub(super) fn into_rows(self) -> Vec<Row<T>> {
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
