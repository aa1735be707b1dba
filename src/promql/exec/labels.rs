//! Label handling: name removal, group keys, join signatures, and merging of series with equal labels.
//!
//! *Invariants:* keys are canonical label sets, so equal keys mean equal labels and no hash can collide.
//!
//! *Not here:* values (`aggregation::aggregate`, `operators::join`).

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::column::Series;
use super::control::Budget;
use super::error::Error;
use metrolith_model::Labels;
use metrolith_model::labels::{METRIC_NAME, push_canonical};

/// Name of the label with a metric's declared type.
pub const TYPE_LABEL: &str = "__type__";
/// Name of the label with a metric's unit.
pub const UNIT_LABEL: &str = "__unit__";

/// Whether the label is the metric's name, type or unit, which name removal drops.
pub fn is_reserved(name: &str) -> bool {
    matches!(name, METRIC_NAME | TYPE_LABEL | UNIT_LABEL)
}

/// The label set without name, type and unit.
pub fn drop_reserved(labels: &Labels) -> Labels {
    if !labels.iter().any(|(n, _)| is_reserved(n)) {
        return labels.clone();
    }
    Labels::from_sorted(labels.iter().filter(|(n, _)| !is_reserved(n)))
}

/// The label set without the name.
pub fn drop_name(labels: &Labels) -> Labels {
    if !labels.has(METRIC_NAME) {
        return labels.clone();
    }
    Labels::from_sorted(labels.iter().filter(|(n, _)| *n != METRIC_NAME))
}

/// The labels that form a group key or a join signature.
#[derive(Debug, Clone)]
pub struct KeyLabels {
    /// Sorted for binary search.
    names: Vec<Arc<str>>,
    /// Whether to keep `names` rather than exclude them.
    only: bool,
}

impl KeyLabels {
    /// Keeps only `names` (`by`, `on`).
    pub fn only(names: &[Arc<str>]) -> Self {
        let mut names = names.to_vec();
        names.sort();
        Self { names, only: true }
    }

    /// Keeps all labels except `names` and the metric name (`without`, `ignoring`).
    pub fn all_but(names: &[Arc<str>]) -> Self {
        let mut names = names.to_vec();
        names.push(Arc::from(METRIC_NAME));
        names.sort();
        Self { names, only: false }
    }

    /// Whether every key is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.only && self.names.is_empty()
    }

    pub(crate) fn keeps(&self, name: &str) -> bool {
        // Most names differ in length, which `==` checks first, so a short list is scanned faster than bisected.
        let is_listed = match self.names.len() {
            0..=8 => self.names.iter().any(|n| **n == *name),
            _ => self.names.binary_search_by(|n| (**n).cmp(name)).is_ok(),
        };
        is_listed == self.only
    }

    /// Writes the canonical key of `labels` to `buf`; `nameless` omits name, type and unit.
    pub fn write(&self, buf: &mut String, labels: &Labels, nameless: bool) {
        buf.clear();
        if self.is_empty() {
            return;
        }
        // `by` and `on` are done once they have found all their names.
        let mut missing = if self.only { self.names.len() } else { usize::MAX };
        for (name, value) in labels.iter().filter(|(name, _)| self.keeps(name)) {
            if !(nameless && is_reserved(name)) {
                push_canonical(buf, name, value);
            }
            missing -= 1;
            if missing == 0 {
                break;
            }
        }
    }

    /// The key of `labels` as a label set.
    pub fn of(&self, labels: &Labels) -> Labels {
        let mut buf = String::new();
        self.write(&mut buf, labels, false);
        Labels::from_canonical(&buf).unwrap_or_default()
    }
}

/// Index overhead per key, excluding its text. The hash table is half full after growing, hence the factor of two.
const KEY_BYTES: usize = 2 * size_of::<(Box<str>, u32)>();

/// Numbers keys in order of their first appearance.
#[derive(Debug, Default)]
pub struct KeyIndex {
    numbers: HashMap<Box<str>, u32, foldhash::fast::RandomState>,
}

impl KeyIndex {
    /// Returns the key's number and whether it is new. A new key is charged to the budget.
    pub fn number(&mut self, key: &str, budget: &mut Budget) -> Result<(usize, bool), Error> {
        if let Some(n) = self.numbers.get(key) {
            return Ok((*n as usize, false));
        }
        budget.check()?;
        budget.hold(0, KEY_BYTES + key.len())?;
        let n = self.numbers.len();
        self.numbers.insert(Box::from(key), n as u32);
        Ok((n, true))
    }

    /// Looks up a key's number without inserting it.
    pub fn find(&self, key: &str) -> Option<usize> {
        self.numbers.get(key).map(|n| *n as usize)
    }

    pub fn count(&self) -> usize {
        self.numbers.len()
    }
}

/// Merges series with equal labels; fails if two of them have a sample at the same step.
pub fn merge_equal(series: Vec<Series>, budget: &mut Budget) -> Result<Vec<Series>, Error> {
    if series.len() < 2 {
        return Ok(series);
    }
    let mut index = KeyIndex::default();
    let mut out: Vec<Series> = Vec::with_capacity(series.len());
    for s in series {
        budget.check()?;
        let (n, is_new) = index.number(s.labels.canonical(), budget)?;
        if is_new {
            out.push(s);
        } else if !out[n].column.merge(&s.column) {
            return Err(Error::same_labels());
        }
    }
    Ok(out)
}

/// Like [`merge_equal`], but a merged series inherits `dropped` (the mark for delayed name removal) from the input with
/// the earliest sample, not from the first input.
pub fn merge_steps(series: Vec<Series>, budget: &mut Budget) -> Result<Vec<Series>, Error> {
    let mut index = KeyIndex::default();
    let mut earliest: Vec<(usize, bool)> = Vec::new();
    for s in &series {
        budget.check()?;
        let found = (s.column.first_step().unwrap_or(usize::MAX), s.dropped);
        match index.number(s.labels.canonical(), budget)? {
            (_, true) => earliest.push(found),
            (n, false) if found.0 < earliest[n].0 => earliest[n] = found,
            _ => {}
        }
    }
    let mut merged = merge_equal(series, budget)?;
    merged.iter_mut().zip(earliest).for_each(|(s, (_, dropped))| s.dropped = dropped);
    Ok(merged)
}

/// Whether two series have the same labels.
pub fn has_equal(series: &[Series], budget: &mut Budget) -> Result<bool, Error> {
    budget.check_fits(series.len() * KEY_BYTES)?;
    let mut seen = HashSet::with_capacity(series.len());
    for s in series {
        budget.check()?;
        if !seen.insert(s.labels.canonical()) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::super::column::Column;
    use super::super::control::{CancelToken, Limits};
    use super::*;

    fn default_budget() -> Budget {
        Budget::new(Limits::default(), &CancelToken::default(), None)
    }

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        Labels::from_pairs(pairs.iter().copied())
    }

    #[test]
    fn keys_keep_or_exclude_labels() {
        let all = labels(&[("__name__", "m"), ("a", "1"), ("b", "2")]);
        let names = [Arc::from("b")];
        assert_eq!(KeyLabels::only(&names).of(&all), labels(&[("b", "2")]));
        assert_eq!(KeyLabels::all_but(&names).of(&all), labels(&[("a", "1")]));
        assert_eq!(KeyLabels::only(&[]).of(&all), Labels::empty());
        assert_eq!(drop_reserved(&all), labels(&[("a", "1"), ("b", "2")]));
    }

    #[test]
    fn a_merged_series_inherits_dropped_from_its_earliest_sample() {
        let absent = Column::absent(1).values[0];
        let series = |values: [f64; 2], dropped| Series {
            labels: Labels::empty(),
            dropped,
            column: Column { values: values.to_vec(), histograms: Vec::new() },
        };
        let merged = |a, b| merge_steps(vec![a, b], &mut default_budget()).unwrap()[0].dropped;
        assert!(!merged(series([absent, 1.0], true), series([1.0, absent], false)));
        assert!(merged(series([1.0, absent], true), series([absent, 1.0], false)));
    }

    #[test]
    fn series_merge_only_if_their_steps_do_not_overlap() {
        let series = |values: [f64; 2]| Series {
            labels: Labels::empty(),
            dropped: false,
            column: Column { values: values.to_vec(), histograms: Vec::new() },
        };
        let absent = Column::absent(1).values[0];
        let merged = merge_equal(vec![series([1.0, absent]), series([absent, 2.0])], &mut default_budget()).unwrap();
        assert_eq!(merged, [series([1.0, 2.0])]);
        assert!(merge_equal(vec![series([1.0, absent]), series([2.0, absent])], &mut default_budget()).is_err());
    }
}
