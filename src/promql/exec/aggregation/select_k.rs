//! Aggregations over all series of a group at once: `topk bottomk limitk limit_ratio quantile count_values`.
//!
//! *Invariants:* given the same series order, ties are broken exactly as by Prometheus' heap. In a *large* input, the
//! earlier series wins instead, and groups are in label order (`best`).
//!
//! *Not here:* streaming aggregations such as `sum` (`aggregation::aggregate`).

use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use xxhash_rust::xxh64::xxh64;

use super::best::{MAX_HEAP_ORDER_SERIES, best_first};
use crate::annotations::Annotations;
use crate::exec::column::{Column, Sample, ScalarColumn, Series, Vector};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::{KeyIndex, KeyLabels};
use crate::functions::quantile::quantile;
use crate::functions::window::is_absent;
use crate::operator::AggregateOp;
use crate::position::Span;
use metrolith_model::histogram::text;
use metrolith_model::number::{format_f, format_g};
use metrolith_model::{Histogram, Labels};

/// An aggregation that needs its entire input vector.
pub struct SelectK<'a> {
    pub op: AggregateOp,
    /// The labels to group by.
    pub keys: &'a KeyLabels,
    /// `k`, ratio or quantile.
    pub param: &'a ScalarColumn,
    pub param_span: Span,
    pub input_span: Span,
    /// Span of the entire aggregation.
    pub span: Span,
    pub steps: usize,
    /// The grid has one step, so series are returned group by group (best first for `topk`), not in input order.
    pub instant: bool,
}

impl SelectK<'_> {
    /// Evaluates the aggregation. The flag is true if series tied for the last place of `topk` or `bottomk`, so that
    /// the result depends on the order of the input.
    pub fn eval(
        &self,
        input: Vec<Series>,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<(Vector, bool), Error> {
        let count = input.len() as u64;
        self.eval_candidates(input, count, notes, budget)
    }

    /// Like [`SelectK::eval`], for what [`SelectK::retain_candidates`] has left of `count` series.
    pub(crate) fn eval_candidates(
        &self,
        input: Vec<Series>,
        count: u64,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<(Vector, bool), Error> {
        let params = || (0..self.steps).map(|s| self.param.at(s));
        let any_nan = params().any(f64::is_nan);
        let (max, min) = (params().fold(f64::MIN, f64::max), params().fold(f64::MAX, f64::min));
        match self.op {
            AggregateOp::Quantile => {
                let bad = [(any_nan, f64::NAN), (!any_nan && max > 1.0, max), (!any_nan && min < 0.0, min)];
                for (_, q) in bad.iter().filter(|(bad, _)| *bad) {
                    let text = format!("quantile value should be between 0 and 1, got {}", format_g(*q));
                    notes.warning(self.param_span, text);
                }
                return Ok((self.quantiles(&input, notes, budget)?.into(), false));
            }
            AggregateOp::LimitRatio => {
                if any_nan {
                    return Err(Error::query("Ratio value is NaN"));
                }
                for (q, cap) in [(max, 1.0), (min, -1.0)].into_iter().filter(|(q, cap)| q.abs() > 1.0 && q * cap > 0.0)
                {
                    let text = "ratio value should be between -1 and 1, got";
                    notes.warning(self.param_span, format!("{text} {}, capping to {cap}", format_g(q)));
                }
            }
            _ => {
                if any_nan {
                    return Err(Error::query("Parameter value is NaN"));
                }
                if max < 1.0 {
                    return Ok((Vector::default(), false));
                }
                if min <= i64::MIN as f64 {
                    return Err(Error::query(format!("Scalar value {} underflows int64", format_g(min))));
                }
                if max >= i64::MAX as f64 {
                    return Err(Error::query(format!("Scalar value {} overflows int64", format_g(max))));
                }
            }
        }
        self.select_series(input, count > MAX_HEAP_ORDER_SERIES, notes, budget)
    }

    /// The group of each series, and the labels of the groups.
    fn groups(&self, input: &[Series], budget: &mut Budget) -> Result<(Vec<usize>, Vec<Labels>), Error> {
        let (mut index, mut buf, mut labels) = (KeyIndex::default(), String::new(), Vec::new());
        budget.hold(0, size_of::<usize>() * input.len())?;
        let mut groups = Vec::with_capacity(input.len());
        for s in input {
            budget.check()?;
            self.keys.write(&mut buf, &s.labels, false);
            let (n, is_new) = index.number(&buf, budget)?;
            if is_new {
                let group_labels = Labels::from_canonical(&buf).unwrap_or_default();
                budget.hold(0, size_of::<Labels>() + group_labels.heap_bytes())?;
                labels.push(group_labels);
            }
            groups.push(n);
        }
        Ok((groups, labels))
    }

    fn quantiles(&self, input: &[Series], notes: &mut Annotations, budget: &mut Budget) -> Result<Vec<Series>, Error> {
        let (groups, labels) = self.groups(input, budget)?;
        // Charge a column and a value list per group; together the lists hold one step's samples.
        budget.hold(0, labels.len() * (size_of::<Series>() + size_of::<Vec<f64>>() + 8 * self.steps))?;
        budget.hold(0, 2 * size_of::<f64>() * input.len())?;
        let mut values: Vec<Vec<f64>> = vec![Vec::new(); labels.len()];
        let mut columns = vec![Column::absent(self.steps); labels.len()];
        for step in 0..self.steps {
            budget.check()?;
            values.iter_mut().for_each(Vec::clear);
            for (s, group) in input.iter().zip(&groups) {
                let v = s.column.values[step];
                if !is_absent(v) {
                    values[*group].push(v);
                } else if s.column.histogram(step).is_some() {
                    notes.info(self.input_span, "ignored histogram in quantile aggregation");
                }
            }
            for (column, values) in columns.iter_mut().zip(&mut values).filter(|(_, v)| !v.is_empty()) {
                column.values[step] = quantile(self.param.at(step), values);
            }
        }
        let mut dropped = vec![false; labels.len()];
        // `dropped` marks a series whose metric name is removed at the end of the query. A group inherits the mark.
        input.iter().zip(&groups).for_each(|(s, g)| dropped[*g] |= s.dropped);
        let rows = labels.into_iter().zip(columns).zip(dropped);
        let output = rows.map(|((labels, column), dropped)| Series { labels, dropped, column });
        Ok(output.filter(|s| !s.column.is_empty()).collect())
    }

    fn select_series(
        &self,
        input: Vec<Series>,
        is_large: bool,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<(Vector, bool), Error> {
        let (groups, labels) = self.groups(&input, budget)?;
        // Per-series overhead: a heap entry, an output position, and the input and output entries.
        let bytes_per_series = size_of::<(f64, usize)>() + size_of::<usize>() + 2 * size_of::<Option<Series>>();
        budget.hold(0, bytes_per_series * input.len() + size_of::<TopKHeap>() * labels.len())?;
        let mut heaps: Vec<TopKHeap> =
            (0..labels.len()).map(|_| TopKHeap { is_large, ..TopKHeap::default() }).collect();
        let mut columns: Vec<Option<Column>> = vec![None; input.len()];
        let mut order = Vec::new();
        let offsets: Vec<f64> = match self.op {
            AggregateOp::LimitRatio => input.iter().map(|s| ratio_offset(&s.labels)).collect(),
            _ => Vec::new(),
        };
        for step in 0..self.steps {
            budget.check()?;
            heaps.iter_mut().for_each(TopKHeap::clear);
            let k = self.k(step, input.len());
            for (i, s) in input.iter().enumerate() {
                if heaps[groups[i]].rejects(self.op, s.column.values[step], k) {
                    continue;
                }
                let Some(sample) = s.column.sample(step) else { continue };
                let offset = offsets.get(i).copied().unwrap_or(0.0);
                self.offer(&mut heaps[groups[i]], i, &sample, offset, step, input.len(), notes);
            }
            for group in &mut heaps {
                group.sort(self.op);
                for (_, i) in &group.heap {
                    if columns[*i].is_none() {
                        budget.hold(0, 8 * self.steps)?;
                    }
                    let column = columns[*i].get_or_insert_with(|| Column::absent(self.steps));
                    if let Some(sample) = input[*i].column.sample(step) {
                        column.put(step, sample);
                    }
                    if self.instant {
                        order.push(*i);
                    }
                }
            }
        }
        if !self.instant {
            order = (0..input.len()).collect();
        } else if is_large {
            order.sort_by_key(|i| &labels[groups[*i]]);
        }
        let mut input: Vec<Option<Series>> = input.into_iter().map(Some).collect();
        let mut series = Vec::new();
        for i in order {
            if let (Some(column), Some(s)) = (columns[i].take(), input[i].take()) {
                series.push(Series { column, ..s });
            }
        }
        let has_tie = heaps.iter().any(|group| group.has_tie);
        Ok((Vector { series, ordered: matches!(self.op, AggregateOp::Topk | AggregateOp::Bottomk) }, has_tie))
    }

    /// The number of series to select at a step.
    pub(super) fn k(&self, step: usize, input_len: usize) -> usize {
        (self.param.at(step) as i64).min(input_len as i64).max(0) as usize
    }

    /// Offers the sample of input series `i` to its group. `offset` is the series' `ratio_offset`, for `limit_ratio`.
    #[allow(clippy::too_many_arguments, reason = "selecting a sample depends on all of these")]
    fn offer(
        &self,
        group: &mut TopKHeap,
        i: usize,
        sample: &Sample,
        offset: f64,
        step: usize,
        input_len: usize,
        notes: &mut Annotations,
    ) {
        let param = self.param.at(step);
        let k = self.k(step, input_len);
        match (self.op, sample) {
            (AggregateOp::LimitRatio, _) => {
                if is_in_ratio(offset, param) {
                    group.heap.push((0.0, i));
                }
            }
            (AggregateOp::Limitk, _) => {
                if group.heap.len() < k {
                    group.heap.push((0.0, i));
                }
            }
            _ if k == 0 => {}
            (op, Sample::Histogram(_)) => notes.info(self.span, format!("ignored histogram in {op} aggregation")),
            (op, Sample::Float(v)) => group.offer(if op == AggregateOp::Topk { *v } else { -*v }, i, k),
        }
    }
}

/// A group's best series so far, in a heap with the worst at the root.
#[derive(Default)]
struct TopKHeap {
    /// Value (negated for `bottomk`) and input index of each series. A plain list for `limitk` and `limit_ratio`.
    heap: Vec<(f64, usize)>,
    /// At some step, a series was excluded while another with the same value was kept.
    has_tie: bool,
    is_large: bool,
}

impl TopKHeap {
    fn clear(&mut self) {
        self.heap.clear();
    }

    fn less(&self, a: usize, b: usize) -> bool {
        let (a, b) = (self.heap[a], self.heap[b]);
        if self.is_large { best_first(a.0, b.0).then(a.1.cmp(&b.1)).is_gt() } else { a.0.is_nan() || a.0 < b.0 }
    }

    /// Whether the heap is full and `v` is worse than all its values, as it is for most series. False for any NaN.
    #[inline(always)]
    fn rejects(&self, op: AggregateOp, v: f64, k: usize) -> bool {
        match (op, self.heap.first()) {
            (AggregateOp::Topk, Some((worst, _))) => self.heap.len() >= k && v < *worst,
            (AggregateOp::Bottomk, Some((worst, _))) => self.heap.len() >= k && -v < *worst,
            _ => false,
        }
    }

    fn offer(&mut self, v: f64, i: usize, k: usize) {
        if self.heap.len() < k {
            self.heap.push((v, i));
            self.sift_up(self.heap.len() - 1);
            return;
        }
        let worst = self.heap[0].0;
        if worst < v || (worst.is_nan() && !v.is_nan()) {
            self.heap[0] = (v, i);
            self.sift_down();
            self.has_tie |= is_equal(worst, self.heap[0].0);
        } else {
            self.has_tie |= is_equal(worst, v);
        }
    }

    fn sift_up(&mut self, mut at: usize) {
        while at > 0 {
            let parent = (at - 1) / 2;
            if !self.less(at, parent) {
                break;
            }
            self.heap.swap(at, parent);
            at = parent;
        }
    }

    fn sift_down(&mut self) {
        let mut at = 0;
        loop {
            let left = 2 * at + 1;
            if left >= self.heap.len() {
                return;
            }
            let right = left + 1;
            let child = if right < self.heap.len() && self.less(right, left) { right } else { left };
            if !self.less(child, at) {
                return;
            }
            self.heap.swap(at, child);
            at = child;
        }
    }

    /// Best first, NaN last; ties stay in heap order, unless the input is large.
    fn sort(&mut self, op: AggregateOp) {
        if matches!(op, AggregateOp::Topk | AggregateOp::Bottomk) {
            if self.is_large {
                self.heap.sort_unstable_by_key(|(_, i)| *i);
            }
            self.heap.sort_by(|a, b| best_first(a.0, b.0));
        }
    }
}

fn is_equal(a: f64, b: f64) -> bool {
    a == b || (a.is_nan() && b.is_nan())
}

pub(super) fn is_in_ratio(offset: f64, ratio: f64) -> bool {
    let r = ratio.clamp(-1.0, 1.0);
    (r >= 0.0 && offset < r) || (r < 0.0 && offset >= 1.0 + r)
}

/// Maps a label set to [0, 1] for `limit_ratio`, by hashing it in Prometheus' encoding.
pub(super) fn ratio_offset(labels: &Labels) -> f64 {
    let mut bytes = Vec::new();
    for part in labels.iter().flat_map(|(n, v)| [n, v]) {
        match u8::try_from(part.len()) {
            Ok(len) if len < 0xff => bytes.push(len),
            _ => {
                bytes.push(0xff);
                bytes.extend_from_slice(&(part.len() as u32).to_le_bytes()[..3]);
            }
        }
        bytes.extend_from_slice(part.as_bytes());
    }
    xxh64(&bytes, 0) as f64 / u64::MAX as f64
}

/// `count_values`: one series per group and value.
pub fn count_values(
    input: &[Series],
    label: &str,
    keys: &KeyLabels,
    steps: usize,
    budget: &mut Budget,
) -> Result<Vec<Series>, Error> {
    let mut index = KeyIndex::default();
    let mut out: Vec<Series> = Vec::new();
    let mut output_index = |group: &Labels, value: &str, out: &mut Vec<Series>| -> Result<usize, Error> {
        let labels = if keys.keeps(label) { group.with(label, value) } else { group.clone() };
        let (n, is_new) = index.number(labels.canonical(), budget)?;
        if is_new {
            budget.check_fits(8 * steps)?;
            let series = Series { labels, dropped: false, column: Column::absent(steps) };
            budget.hold(0, series.bytes())?;
            out.push(series);
        }
        budget.check()?;
        Ok(n)
    };
    let count = |series: &mut Series, step: usize| {
        let count = &mut series.column.values[step];
        *count = if is_absent(*count) { 1.0 } else { *count + 1.0 };
    };
    // Caches the output index by the value's bits, because formatting is slow and values repeat.
    let mut index_by_value: HashMap<u64, usize> = HashMap::new();
    for s in input {
        index_by_value.clear();
        let (group, mut last_float) = (keys.of(&s.labels), None);
        for (step, v) in s.column.each_float() {
            let n = match last_float {
                Some((previous, n)) if previous == v.to_bits() => n,
                _ => match index_by_value.entry(v.to_bits()) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => *new.insert(output_index(&group, &format_f(v), &mut out)?),
                },
            };
            last_float = Some((v.to_bits(), n));
            count(&mut out[n], step);
        }
        let mut last_histogram: Option<(&Arc<Histogram>, usize)> = None;
        for (step, h) in &s.column.histograms {
            let n = match last_histogram {
                Some((previous, n)) if Arc::ptr_eq(previous, h) => n,
                _ => output_index(&group, &text(h), &mut out)?,
            };
            last_histogram = Some((h, n));
            count(&mut out[n], *step as usize);
        }
    }
    Ok(out)
}
