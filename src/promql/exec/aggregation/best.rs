//! Drops the series that `topk`, `bottomk`, `limitk` and `limit_ratio` cannot select, whatever other series there are.
//!
//! *Invariants:* above [`MAX_HEAP_ORDER_SERIES`], the earlier of two equal series wins, so any subset of the input can
//! be pruned alone. One series more than needed is kept, which shows whether there was a tie.
//!
//! *Not here:* the selection itself (`select_k`).

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use hashbrown::HashMap;
use smallvec::SmallVec;

use super::aggregate::Origin;
use super::select_k::{SelectK, is_in_ratio, ratio_offset};
use crate::annotations::Annotations;
use crate::exec::column::{Column, Series};
use crate::functions::window::is_absent;
use crate::operator::AggregateOp as A;
use metrolith_model::Labels;

/// Up to this many input series, ties are broken as by Prometheus' heap, which must see them all.
pub(crate) const MAX_HEAP_ORDER_SERIES: u64 = 10_000;

/// The steps that are examined together: one line of the processor's cache, which a single step would read in vain.
const STEPS_AT_ONCE: usize = 8;

/// A series, and its place in the input if that matters.
pub(crate) struct Ranked {
    pub origin: Option<Origin>,
    pub series: Series,
}

impl Ranked {
    pub(crate) fn stored_labels(&self) -> &Labels {
        self.origin.as_ref().map_or(&self.series.labels, |origin| &origin.labels)
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Origin>() + self.origin.as_ref().map_or(0, |origin| origin.labels.heap_bytes()) + self.series.bytes()
    }
}

/// Sorts the greatest value first, and NaN last.
pub(super) fn best_first(a: f64, b: f64) -> Ordering {
    b.partial_cmp(&a).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}

/// A value in the order of [`best_first`].
struct Score(f64);

impl Ord for Score {
    fn cmp(&self, other: &Self) -> Ordering {
        best_first(self.0, other.0)
    }
}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Score {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Score {}

impl SelectK<'_> {
    pub(crate) fn retain_candidates(&self, all: &mut Vec<Ranked>, notes: &mut Annotations) {
        if self.op == A::LimitRatio {
            return all.retain(|ranked| {
                let offset = ratio_offset(&ranked.series.labels);
                (0..self.steps).any(|step| is_in_ratio(offset, self.param.at(step)))
            });
        }
        let (mut groups, mut key) = (HashMap::<String, Vec<usize>>::new(), String::new());
        for (at, ranked) in all.iter().enumerate() {
            self.keys.write(&mut key, &ranked.series.labels, false);
            groups.entry_ref(key.as_str()).or_default().push(at);
        }
        let (mut is_kept, mut heaps) = (vec![false; all.len()], [const { BinaryHeap::new() }; STEPS_AT_ONCE]);
        let sign = if self.op == A::Bottomk { -1.0 } else { 1.0 };
        let firsts = (0..self.steps).step_by(STEPS_AT_ONCE);
        for (group, first) in groups.values().flat_map(|group| firsts.clone().map(move |first| (group, first))) {
            let steps = first..self.steps.min(first + STEPS_AT_ONCE);
            let ks = SmallVec::<usize, STEPS_AT_ONCE>::from_iter(steps.clone().map(|step| self.k(step, all.len())));
            // Most values are plainly worse than the worst of a full heap.
            let mut floors = [f64::NEG_INFINITY; STEPS_AT_ONCE];
            for &at in group {
                let column = &all[at].series.column;
                for (n, value) in column.values[steps.clone()].iter().enumerate() {
                    if sign * value < floors[n] || ks[n] == 0 {
                        continue;
                    }
                    let Some(score) = self.score(column, first + n, notes) else { continue };
                    let (entry, worst_first) = ((Score(score), &all[at].origin, at), &mut heaps[n]);
                    if worst_first.len() <= ks[n] {
                        worst_first.push(entry);
                    } else if let Some(mut worst) = worst_first.peek_mut() {
                        if self.op != A::Limitk {
                            floors[n] = worst.0.0;
                        }
                        if entry < *worst {
                            *worst = entry;
                        }
                    }
                }
            }
            heaps.iter_mut().flat_map(BinaryHeap::drain).for_each(|(.., at)| is_kept[at] = true);
        }
        let mut is_kept = is_kept.into_iter();
        all.retain(|_| is_kept.next() == Some(true));
    }

    /// Higher is better. `None` if the series cannot be selected at this step.
    #[inline(always)]
    fn score(&self, column: &Column, step: usize, notes: &mut Annotations) -> Option<f64> {
        let value = column.values[step];
        match self.op {
            A::Limitk => column.has(step).then_some(0.0),
            op if is_absent(value) => {
                if column.has(step) {
                    notes.info(self.span, format!("ignored histogram in {op} aggregation"));
                }
                None
            }
            A::Topk => Some(value),
            _ => Some(-value),
        }
    }
}
