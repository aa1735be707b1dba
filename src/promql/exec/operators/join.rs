//! Arithmetic and comparisons between two vectors.
//!
//! *Terms:* the *fill value* of PromQL's `fill` modifiers stands in for a missing operand. The *reserved* labels are
//! the metric's name, type and unit. `Series::dropped` marks them for removal at the end of the query.
//!
//! *Invariants:* output labels and signatures (the labels that series are matched on) are computed once, not per step.
//! Matched series are combined as entire columns. Of several matching errors, the one at the earliest step is reported.
//! Each pair of series is charged to the budget as soon as it is combined, and cancellation is checked for each pair.
//!
//! *Not here:* set operators (`operators::set`), the operators themselves (`operators::binary`).

use hashbrown::HashMap;
use smallvec::SmallVec;

use super::binary::{ElementwiseOp, changes_meaning};
use super::set::{signature_ids, signature_labels};
use crate::annotations::Annotations;
use crate::ast::{Cardinality, Matching};
use crate::exec::column::{Column, Sample, Series};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyIndex, drop_reserved, is_reserved, merge_steps};
use crate::exec::work::NameRemoval;
use metrolith_model::Labels;

/// Marks a step at which no series has been seen.
const NONE: u32 = u32::MAX;

/// A binary operation between two vectors. The "many" side is the left operand, except with `group_right`.
pub struct Join<'a> {
    /// The operator applied to each matched pair of samples.
    pub elements: ElementwiseOp,
    pub matching: &'a Matching,
    pub removal: NameRemoval,
    pub steps: usize,
}

/// Number of pairs between cancellation checks in the search for duplicate matches.
const PAIRS_PER_CANCEL_CHECK: usize = 1024;

/// A matching error and the step at which it occurs.
type MatchFailure = (usize, Error);

/// A matched pair of series, recorded to detect duplicate matches. `None` stands for the fill value.
struct MatchedPair {
    signature: usize,
    many: Option<usize>,
    one: Option<usize>,
}

/// The series of both operands, with the id of each one's signature (the labels that it is matched on).
struct Sides {
    many: Vec<Series>,
    one: Vec<Series>,
    many_signature: Vec<usize>,
    one_signature: Vec<usize>,
    /// Indexes into `one`, grouped by signature.
    one_indexes: Vec<Vec<u32>>,
    /// Indexes into `many`, grouped by signature.
    many_indexes: Vec<Vec<u32>>,
    /// Steps from this index on are ignored.
    until: usize,
}

impl Sides {
    /// Whether the series has a sample before step `until`.
    fn has_samples(&self, series: &Series) -> bool {
        series.column.first_step().is_some_and(|step| step < self.until)
    }

    /// Restricts the join to the steps before `until` and to series with a sample there.
    fn truncate(&mut self, until: usize) {
        self.until = until;
        let (mut one_indexes, mut many_indexes) =
            (std::mem::take(&mut self.one_indexes), std::mem::take(&mut self.many_indexes));
        one_indexes.iter_mut().for_each(|one_indexes| one_indexes.retain(|o| self.has_samples(&self.one[*o as usize])));
        many_indexes
            .iter_mut()
            .for_each(|many_indexes| many_indexes.retain(|m| self.has_samples(&self.many[*m as usize])));
        (self.one_indexes, self.many_indexes) = (one_indexes, many_indexes);
    }
}

impl Join<'_> {
    pub fn eval(
        &self,
        lhs: Vec<Series>,
        rhs: Vec<Series>,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<Vec<Series>, Error> {
        let mut sides = self.sides(lhs, rhs, budget)?;
        let mut failure = self.check_one_side(&sides, budget)?;
        if let Some((step, _)) = failure {
            // Only an earlier error matters now, and the full join could be very large.
            sides.truncate(step);
        }
        let (mut out, pairs) = self.combine_all(&sides, notes, budget)?;
        let duplicate_match = match self.matching.cardinality {
            Cardinality::OneToOne => self.check_one_to_one(&sides, budget)?,
            _ => self.check_unique(&sides, &out, &pairs, budget)?,
        };
        // At the same step, an error on the "one" side takes precedence.
        if let Some(duplicate) = duplicate_match
            && failure.as_ref().is_none_or(|f| duplicate.0 < f.0)
        {
            failure = Some(duplicate);
        }
        if let Some((_, error)) = failure {
            return Err(error);
        }
        out.retain(|s| !s.column.is_empty());
        // Merge series with equal labels. With one step and delayed name removal, the next operator or the end of the
        // query detects duplicate labels instead.
        if self.steps == 1 && self.removal == NameRemoval::Delayed { Ok(out) } else { merge_steps(out, budget) }
    }

    /// Combines all matching pairs; returns the output series and the pair behind each.
    fn combine_all(
        &self,
        sides: &Sides,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<(Vec<Series>, Vec<MatchedPair>), Error> {
        // With `group_right`, Prometheus swaps the sides but not the fill values, so `fill_left` always applies to the
        // "many" side.
        let (fill_many, fill_one) = (self.matching.fill_left, self.matching.fill_right);
        let (mut out, mut pairs) = (Vec::new(), Vec::new());
        let mut emit = |series: Series, pair: MatchedPair, budget: &mut Budget| {
            out.push(series);
            pairs.push(pair);
            budget.hold(0, out[out.len() - 1].bytes() + size_of::<MatchedPair>())
        };
        for (m, many) in sides.many.iter().enumerate().filter(|(_, many)| sides.has_samples(many)) {
            let signature = sides.many_signature[m];
            let one_indexes = &sides.one_indexes[signature];
            for &o in one_indexes {
                budget.check()?;
                let one = &sides.one[o as usize];
                // When several series share a signature over time, most do not overlap this one.
                if one_indexes.len() > 1 && !overlap(&many.column, &one.column) {
                    continue;
                }
                let column = self.combine(&many.column, &one.column, notes);
                let pair = MatchedPair { signature, many: Some(m), one: Some(o as usize) };
                emit(self.series(many, &one.labels, column), pair, budget)?;
            }
            if let Some(fill) = fill_one {
                budget.check()?;
                let column = self.combine_fill(&many.column, &sides.one, one_indexes, fill, true, notes);
                let labels = signature_labels_of(self.matching, &many.labels);
                let pair = MatchedPair { signature, many: Some(m), one: None };
                emit(self.series(many, &labels, column), pair, budget)?;
            }
        }
        if let Some(fill) = fill_many {
            for (o, one) in sides.one.iter().enumerate().filter(|(_, one)| sides.has_samples(one)) {
                budget.check()?;
                let signature = sides.one_signature[o];
                let column =
                    self.combine_fill(&one.column, &sides.many, &sides.many_indexes[signature], fill, false, notes);
                let labels = signature_labels_of(self.matching, &one.labels);
                let placeholder = Series { labels, dropped: false, column: Column::default() };
                let pair = MatchedPair { signature, many: None, one: Some(o) };
                emit(self.series(&placeholder, &one.labels, column), pair, budget)?;
            }
        }
        Ok((out, pairs))
    }

    fn is_swapped(&self) -> bool {
        self.matching.cardinality == Cardinality::OneToMany
    }

    fn sides(&self, lhs: Vec<Series>, rhs: Vec<Series>, budget: &mut Budget) -> Result<Sides, Error> {
        let (many, one) = if self.is_swapped() { (rhs, lhs) } else { (lhs, rhs) };
        let keys = signature_labels(self.matching);
        let mut index = KeyIndex::default();
        let many_signature = signature_ids(&keys, &mut index, &many, budget)?;
        let one_signature = signature_ids(&keys, &mut index, &one, budget)?;
        // Each signature has one `Vec` per side, with a capacity of at least four.
        budget.hold(0, 2 * index.count() * (size_of::<Vec<u32>>() + 16) + 8 * (many.len() + one.len()))?;
        let group = |ids: &[usize]| {
            let mut groups = vec![Vec::new(); index.count()];
            ids.iter().enumerate().for_each(|(i, n)| groups[*n].push(i as u32));
            groups
        };
        let (one_indexes, many_indexes) = (group(&one_signature), group(&many_signature));
        Ok(Sides { many, one, many_signature, one_signature, one_indexes, many_indexes, until: self.steps })
    }

    /// The steps at which matching takes place. Without fill values, a step with an empty side cannot fail.
    fn active_steps(&self, sides: &Sides, budget: &Budget) -> Result<Vec<bool>, Error> {
        if self.matching.fill_left.is_some() || self.matching.fill_right.is_some() {
            return Ok(vec![true; self.steps]);
        }
        let steps_with_samples = |series: &[Series]| {
            let mut found = vec![false; self.steps];
            for s in series {
                budget.check()?;
                found.iter_mut().enumerate().for_each(|(step, f)| *f |= s.column.has(step));
            }
            Ok::<_, Error>(found)
        };
        let (mut active_steps, one) = (steps_with_samples(&sides.many)?, steps_with_samples(&sides.one)?);
        active_steps.iter_mut().zip(one).for_each(|(many, one)| *many &= one);
        Ok(active_steps)
    }

    /// Finds the first step at which two series on the "one" side share a signature, which is an error.
    fn check_one_side(&self, sides: &Sides, budget: &Budget) -> Result<Option<MatchFailure>, Error> {
        let mut first: Option<(usize, u32, u32)> = None;
        if sides.one_indexes.iter().all(|one_indexes| one_indexes.len() < 2) {
            return Ok(None);
        }
        let active_steps = self.active_steps(sides, budget)?;
        for one_indexes in sides.one_indexes.iter().filter(|one_indexes| one_indexes.len() > 1) {
            let mut series_by_step = vec![NONE; self.steps];
            for &o in one_indexes {
                budget.check()?;
                for (step, previous) in series_by_step.iter_mut().enumerate() {
                    if !sides.one[o as usize].column.has(step) {
                        continue;
                    }
                    if *previous != NONE && first.is_none_or(|f| step < f.0) && active_steps[step] {
                        first = Some((step, *previous, o));
                    }
                    *previous = o;
                }
            }
        }
        let Some((step, a, b)) = first else { return Ok(None) };
        Ok(Some((step, self.duplicate_series(&sides.one[a as usize].labels, &sides.one[b as usize].labels))))
    }

    /// The error for two series of the "one" side that have the same signature.
    pub(crate) fn duplicate_series(&self, a: &Labels, b: &Labels) -> Error {
        let group = PlainLabels(&signature_labels_of(self.matching, a)).to_string();
        let side = if self.is_swapped() { "left" } else { "right" };
        let mut pair = [PlainLabels(a).to_string(), PlainLabels(b).to_string()];
        pair.sort();
        let text = format!(
            "found duplicate series for the match group {group} on the {side} hand-side of the operation: \
             [{}, {}];many-to-many matching not allowed: matching labels must be unique on one side",
            pair[0], pair[1]
        );
        Error::query(text)
    }

    /// The error for two series of the "many" side that the join cannot tell apart.
    pub(crate) fn multiple_matches(&self) -> Error {
        let text = match self.matching.cardinality {
            Cardinality::OneToOne => "many-to-one matching must be explicit (group_left/group_right)",
            _ => "grouping labels must ensure unique matches",
        };
        Error::query(format!("multiple matches for labels: {text}"))
    }

    /// One-to-one: no two series of a signature may be matched on one step.
    fn check_one_to_one(&self, sides: &Sides, budget: &mut Budget) -> Result<Option<MatchFailure>, Error> {
        let mut first: Option<usize> = None;
        for (signature, many_indexes) in sides.many_indexes.iter().enumerate().filter(|(_, m)| m.len() > 1) {
            let pair = |m: u32, one: Option<u32>| MatchedPair {
                signature,
                many: Some(m as usize),
                one: one.map(|o| o as usize),
            };
            let fill_pairs = usize::from(self.matching.fill_right.is_some());
            budget.check_fits(
                many_indexes.len() * (sides.one_indexes[signature].len() + fill_pairs) * size_of::<MatchedPair>(),
            )?;
            let mut pairs: Vec<MatchedPair> = Vec::new();
            for m in many_indexes {
                budget.check()?;
                pairs.extend(sides.one_indexes[signature].iter().map(|o| pair(*m, Some(*o))));
                pairs.extend(self.matching.fill_right.map(|_| pair(*m, None)));
            }
            let found = self.first_duplicate_step(sides, pairs.iter(), budget)?;
            first = first.into_iter().chain(found).min();
        }
        Ok(first.map(|step| (step, self.multiple_matches())))
    }

    /// The first step at which two of the pairs are both matched.
    fn first_duplicate_step<'o>(
        &self,
        sides: &Sides,
        pairs: impl Iterator<Item = &'o MatchedPair> + Clone,
        budget: &Budget,
    ) -> Result<Option<usize>, Error> {
        for step in 0..sides.until {
            let mut matched = 0;
            for (i, pair) in pairs.clone().enumerate() {
                if i % PAIRS_PER_CANCEL_CHECK == 0 {
                    budget.check()?;
                }
                matched += usize::from(self.is_matched(sides, pair, step));
                if matched == 2 {
                    return Ok(Some(step));
                }
            }
        }
        Ok(None)
    }

    pub(crate) fn combine(&self, many: &Column, one: &Column, notes: &mut Annotations) -> Column {
        let mut out = Column::absent(self.steps);
        let (lhs, rhs) = if self.is_swapped() { (one, many) } else { (many, one) };
        self.elements.columns(lhs, rhs, &mut out, notes);
        out
    }

    /// Combines `column` with the fill value at the steps where none of its `counterparts` (indexes into `others`) has
    /// a sample. `is_many` is true if `column` belongs to the "many" side.
    fn combine_fill(
        &self,
        column: &Column,
        others: &[Series],
        counterparts: &[u32],
        fill: f64,
        is_many: bool,
        notes: &mut Annotations,
    ) -> Column {
        let mut out = Column::absent(self.steps);
        for step in 0..self.steps {
            let Some(sample) = column.sample(step) else { continue };
            if counterparts.iter().any(|o| others[*o as usize].column.has(step)) {
                continue;
            }
            let fill = Sample::Float(fill);
            // The "many" side is the left operand unless the sides are swapped.
            let (lhs, rhs) = if is_many != self.is_swapped() { (&sample, &fill) } else { (&fill, &sample) };
            if let Some(found) = self.elements.pair(lhs, rhs, notes) {
                out.put(step, found);
            }
        }
        out
    }

    /// Builds the output series of a pair from its combined `column`.
    pub(crate) fn series(&self, many: &Series, one: &Labels, column: Column) -> Series {
        let return_bool = self.elements.return_bool;
        let mut labels = self.result_labels(&many.labels, one);
        if return_bool && self.removal == NameRemoval::AtOnce {
            labels = drop_reserved(&labels);
        }
        Series { labels, dropped: return_bool || many.dropped, column }
    }

    fn result_labels(&self, many: &Labels, one: &Labels) -> Labels {
        let (matching, drops_name) = (self.matching, changes_meaning(self.elements.op));
        let is_matched = |name: &str| matching.labels.iter().any(|l| **l == *name) == matching.on;
        let is_kept = |name: &str| {
            !(drops_name && is_reserved(name)) && (matching.cardinality != Cardinality::OneToOne || is_matched(name))
        };
        let kept = Labels::from_sorted(many.iter().filter(|(name, _)| is_kept(name)));
        matching.include.iter().fold(kept, |labels, name| match one.get(name) {
            value if value == labels.get(name) => labels,
            value => labels.with(name, value),
        })
    }

    /// Many-to-one: output series of one signature must have distinct labels at every step.
    fn check_unique(
        &self,
        sides: &Sides,
        out: &[Series],
        pairs: &[MatchedPair],
        budget: &mut Budget,
    ) -> Result<Option<MatchFailure>, Error> {
        type PairGroup<'o> = SmallVec<&'o MatchedPair, 1>;
        budget.hold(0, 2 * pairs.len() * size_of::<((usize, &str), PairGroup<'_>)>())?;
        let mut pairs_by_labels: HashMap<(usize, &str), PairGroup<'_>> = HashMap::new();
        for (i, pair) in pairs.iter().enumerate() {
            budget.check()?;
            pairs_by_labels.entry((pair.signature, out[i].labels.canonical())).or_default().push(pair);
        }
        let mut first: Option<usize> = None;
        for group in pairs_by_labels.values().filter(|group| group.len() > 1) {
            let found = self.first_duplicate_step(sides, group.iter().copied(), budget)?;
            first = first.into_iter().chain(found).min();
        }
        Ok(first.map(|step| (step, self.multiple_matches())))
    }

    /// Whether a pair is combined at `step`: both sides have a sample, or one does and the fill value replaces the
    /// other.
    fn is_matched(&self, sides: &Sides, pair: &MatchedPair, step: usize) -> bool {
        let absent = |series: &[Series], indexes: &[u32]| !indexes.iter().any(|i| series[*i as usize].column.has(step));
        let fill = |v: Option<f64>| v.map(Sample::Float);
        let many = match pair.many {
            Some(m) => sides.many[m].column.sample(step),
            None if absent(&sides.many, &sides.many_indexes[pair.signature]) => fill(self.matching.fill_left),
            None => None,
        };
        let one = match pair.one {
            Some(o) => sides.one[o].column.sample(step),
            None if absent(&sides.one, &sides.one_indexes[pair.signature]) => fill(self.matching.fill_right),
            None => None,
        };
        self.combines(many, one)
    }

    pub(crate) fn combines(&self, many: Option<Sample>, one: Option<Sample>) -> bool {
        let (Some(many), Some(one)) = (many, one) else { return false };
        let (lhs, rhs) = if self.is_swapped() { (one, many) } else { (many, one) };
        self.elements.is_possible(&lhs, &rhs)
    }
}

/// Whether two columns have a sample on the same step.
fn overlap(a: &Column, b: &Column) -> bool {
    (0..a.values.len()).any(|step| a.has(step) && b.has(step))
}

fn signature_labels_of(matching: &Matching, labels: &Labels) -> Labels {
    signature_labels(matching).of(labels)
}

/// Formats a label set with `__name__` as an ordinary label, as Prometheus does in errors.
struct PlainLabels<'a>(&'a Labels);

impl std::fmt::Display for PlainLabels<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use metrolith_model::labels::{Quoted, is_legacy_label_name};
        f.write_str("{")?;
        for (i, (name, value)) in self.0.iter().enumerate() {
            let comma = if i > 0 { ", " } else { "" };
            if is_legacy_label_name(name) {
                write!(f, "{comma}{name}={}", Quoted(value))?;
            } else {
                write!(f, "{comma}{}={}", Quoted(name), Quoted(value))?;
            }
        }
        f.write_str("}")
    }
}
