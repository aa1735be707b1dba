//! The operand of a join that pieces look up, and the matchers that it adds to the other operand.
//!
//! A side narrows the other operand by at most two labels, each with up to 1,000 values.
//!
//! *Terms:* a series' *signature* is the labels that it is matched on.
//!
//! *Not here:* looking series up (`probe`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hashbrown::{HashMap, HashSet};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::exec::column::Series;
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyLabels, is_reserved};
use crate::exec::set::signature_labels;
use crate::plan::division::Lookup;
use metrolith_model::labels::push_canonical;
use metrolith_model::{Labels, Matcher};

/// Looking up more values in every index costs about what it can save.
const MAX_VALUES: usize = 1000;
const MAX_VALUE_BYTES: usize = 256;
/// The labels with the most values mostly imply the others.
const MAX_MATCHERS: usize = 2;

/// One of `count` subsets of the signatures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Part {
    pub index: u32,
    pub count: u32,
}

impl Part {
    pub(super) const ALL: Self = Self { index: 0, count: 1 };

    pub(super) fn has(self, signature: &str) -> bool {
        self.count <= 1 || xxh3_64(signature.as_bytes()) % u64::from(self.count) == u64::from(self.index)
    }
}

/// Lets storage leave out series that the sink of a chain would drop, because they belong to another part.
#[derive(Clone)]
pub struct PartFilter {
    pub(super) keys: KeyLabels,
    pub(super) part: Part,
}

impl PartFilter {
    /// Whether this label helps to decide the part.
    pub fn reads(&self, name: &str) -> bool {
        self.keys.keeps(name)
    }

    /// Whether a stored series with these labels may be in the part. `signature` is a buffer.
    pub fn may_have(&self, pairs: &mut dyn Iterator<Item = (&str, &str)>, signature: &mut String) -> bool {
        signature.clear();
        for (name, value) in pairs.filter(|(name, _)| self.reads(name)) {
            // The chain may remove this label.
            if is_reserved(name) {
                return true;
            }
            push_canonical(signature, name, value);
        }
        self.part.has(signature)
    }
}

/// The series of a side, by signature.
pub(super) struct SideIndex {
    /// Other signatures are joined in another round.
    pub part: Part,
    pub series: HashMap<Box<str>, SmallVec<Series, 1>>,
    pub bytes: usize,
}

impl SideIndex {
    pub(super) fn new(part: Part) -> Self {
        Self { part, series: HashMap::new(), bytes: 0 }
    }

    /// Keeps of `all` what the join needs.
    pub(super) fn of(all: Vec<Series>, lookup: &Lookup<'_>, part: Part, budget: &Budget) -> Result<Self, Error> {
        let (mut index, keys, mut signature) = (Self::new(part), signature_labels(lookup.matching), String::new());
        let is_included = |name: &str| lookup.matching.include.iter().any(|included| **included == *name);
        for series in all {
            budget.check()?;
            keys.write(&mut signature, &series.labels, false);
            match lookup.op.is_set().then(|| index.series.get_mut(&*signature)).flatten() {
                Some(known) => {
                    let present =
                        known[0].column.values.iter_mut().enumerate().filter(|(at, _)| series.column.has(*at));
                    present.for_each(|(_, value)| *value = 1.0);
                }
                None => drop(index.add(&signature, series)),
            }
        }
        // The error for duplicates shows all their labels.
        for only in index.series.values_mut().filter(|matches| matches.len() == 1).flatten() {
            index.bytes -= only.labels.heap_bytes();
            only.labels = Labels::from_sorted(only.labels.iter().filter(|(name, _)| is_included(name)));
            index.bytes += only.labels.heap_bytes();
        }
        Ok(index)
    }

    /// Returns the added memory.
    pub(super) fn add(&mut self, signature: &str, series: Series) -> usize {
        let bytes = signature.len() + size_of::<(Box<str>, Series)>() + series.bytes();
        self.series.entry(signature.into()).or_default().push(series);
        self.bytes += bytes;
        bytes
    }
}

/// Matchers that all of `series` satisfy, on labels that `is_usable` accepts.
pub(super) fn common_matchers(series: &[Series], is_usable: impl Fn(&str) -> bool) -> Vec<Matcher> {
    let names = series.iter().take(1).flat_map(|first| first.labels.iter()).filter(|(name, _)| is_usable(name));
    let mut values: BTreeMap<&str, HashSet<&str>> = names.map(|(name, _)| (name, HashSet::new())).collect();
    for Series { labels, .. } in series {
        values.retain(|name, values| {
            let value = labels.get(name);
            values.insert(value);
            values.len() <= MAX_VALUES && value.len() <= MAX_VALUE_BYTES
        });
    }
    let mut lists = Vec::from_iter(values.into_iter().map(|(name, values)| (name, Vec::from_iter(values))));
    lists.sort_by_key(|(_, values)| Reverse(values.len()));
    lists.truncate(MAX_MATCHERS);
    // Caches know a selector by its text.
    lists.iter_mut().for_each(|(_, values)| values.sort_unstable());
    lists.into_iter().map(|(name, values)| Matcher::one_of(name, values)).collect()
}
