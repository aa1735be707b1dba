//! Splits a query's steps into runs that come from an extent, and *gaps*: runs that must be evaluated.
//!
//! *Invariants:* runs are contiguous and cover all requested steps. An evaluated run has at least two steps: the engine
//! treats a single step as an instant query, which it may order and annotate differently.
//!
//! *Not here:* which extents are usable (`query::results_cache`).

use super::extent::StepRange;

/// Maximum gaps per query. Each is a separate evaluation, which selects the series and reads their samples again.
const MAX_GAPS: usize = 3;

/// Consecutive steps that all come from one extent, or that must all be evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepRun {
    pub steps: StepRange,
    /// Index of the extent that holds the steps; `None` if they must be evaluated.
    pub extent_index: Option<usize>,
}

/// Steps of an extent that may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsableSteps {
    /// Index of the extent.
    pub extent: usize,
    pub steps: StepRange,
    /// Whether the steps must be used all together or not at all. Set if the extent has annotations, because those
    /// belong to its whole range.
    pub indivisible: bool,
}

/// Divides `requested`, which has at least two steps, into runs. If that leaves more than [`MAX_GAPS`] gaps, only the
/// longest cached run is used.
pub fn cover(requested: StepRange, usable: &[UsableSteps]) -> Vec<StepRun> {
    let mut runs = cover_greedily(requested, usable);
    widen_gaps(&mut runs, usable);
    if runs.iter().filter(|run| run.extent_index.is_none()).count() > MAX_GAPS {
        let longest = runs.iter().filter(|run| run.extent_index.is_some()).map(|run| run.steps.count()).max();
        let mut has_kept_run = false;
        for run in &mut runs {
            let keep = !has_kept_run && run.extent_index.is_some() && Some(run.steps.count()) == longest;
            has_kept_run |= keep;
            run.extent_index = run.extent_index.filter(|_| keep);
        }
        widen_gaps(&mut runs, usable);
    }
    runs
}

/// Covers the steps greedily from the first, always with the extent that reaches farthest.
fn cover_greedily(requested: StepRange, usable: &[UsableSteps]) -> Vec<StepRun> {
    let (mut runs, mut next) = (Vec::new(), requested.first);
    let can_supply = |u: &&UsableSteps, step: i64| {
        let steps = u.steps.clip(requested);
        steps.first <= step && step <= steps.last && (!u.indivisible || u.steps.first == step && u.steps == steps)
    };
    while next <= requested.last {
        let best = usable.iter().filter(|u| can_supply(u, next)).max_by_key(|u| u.steps.last);
        let (last, extent_index) = match best {
            Some(best) => (best.steps.last.min(requested.last), Some(best.extent)),
            None => {
                let later = usable.iter().map(|u| u.steps).filter(|s| s.first > next && !s.clip(requested).is_empty());
                let last = later.map(|s| s.first - 1).min().unwrap_or(requested.last);
                (last.min(requested.last), None)
            }
        };
        runs.push(StepRun { steps: StepRange { first: next, last }, extent_index });
        next = last + 1;
    }
    runs
}

/// Widens every single-step gap at the expense of a neighbouring run.
fn widen_gaps(runs: &mut Vec<StepRun>, usable: &[UsableSteps]) {
    join_gaps(runs);
    let indivisible = |run: &StepRun| usable.iter().any(|u| run.extent_index == Some(u.extent) && u.indivisible);
    for i in 0..runs.len() {
        if runs[i].extent_index.is_some() || runs[i].steps.count() != 1 {
            continue;
        }
        let neighbour = if i > 0 { i - 1 } else { 1 };
        let Some(donor) = runs.get(neighbour).copied() else { continue };
        if indivisible(&donor) || donor.steps.count() == 1 {
            runs[neighbour].extent_index = None;
        } else if neighbour < i {
            runs[neighbour].steps.last -= 1;
            runs[i].steps.first -= 1;
        } else {
            runs[neighbour].steps.first += 1;
            runs[i].steps.last += 1;
        }
    }
    join_gaps(runs);
}

/// Merges adjacent gaps.
fn join_gaps(runs: &mut Vec<StepRun>) {
    runs.dedup_by(|next, kept| {
        let are_gaps = next.extent_index.is_none() && kept.extent_index.is_none();
        if are_gaps {
            kept.steps.last = next.steps.last;
        }
        are_gaps
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn steps(first: i64, last: i64) -> StepRange {
        StepRange { first, last }
    }

    fn cached(extent: usize, first: i64, last: i64) -> UsableSteps {
        UsableSteps { extent, steps: steps(first, last), indivisible: false }
    }

    fn covered(requested: (i64, i64), usable: &[UsableSteps]) -> Vec<(i64, i64, Option<usize>)> {
        let runs = cover(steps(requested.0, requested.1), usable);
        runs.into_iter().map(|run| (run.steps.first, run.steps.last, run.extent_index)).collect()
    }

    #[test]
    fn cached_steps_are_used_and_the_rest_evaluated() {
        assert_eq!(covered((0, 9), &[]), [(0, 9, None)]);
        assert_eq!(covered((0, 9), &[cached(0, -5, 20)]), [(0, 9, Some(0))]);
        assert_eq!(covered((0, 9), &[cached(0, -5, 4)]), [(0, 4, Some(0)), (5, 9, None)]);
        assert_eq!(covered((0, 9), &[cached(0, 3, 6)]), [(0, 2, None), (3, 6, Some(0)), (7, 9, None)]);
        assert_eq!(covered((0, 9), &[cached(0, 20, 30), cached(1, -9, -1)]), [(0, 9, None)]);
        assert_eq!(
            covered((0, 9), &[cached(0, 0, 4), cached(1, 0, 6), cached(2, 5, 9)]),
            [(0, 6, Some(1)), (7, 9, Some(2))]
        );
    }

    #[test]
    fn no_single_step_is_evaluated() {
        assert_eq!(covered((0, 9), &[cached(0, 0, 8)]), [(0, 7, Some(0)), (8, 9, None)]);
        assert_eq!(covered((0, 9), &[cached(0, 1, 9)]), [(0, 1, None), (2, 9, Some(0))]);
        assert_eq!(covered((0, 9), &[cached(0, 0, 0), cached(1, 2, 9)]), [(0, 1, None), (2, 9, Some(1))]);
        assert_eq!(covered((0, 1), &[cached(0, 0, 0)]), [(0, 1, None)]);
    }

    #[test]
    fn annotated_extents_are_taken_whole_or_not_at_all() {
        let indivisible = |first, last| UsableSteps { indivisible: true, ..cached(0, first, last) };
        assert_eq!(covered((0, 9), &[indivisible(0, 5)]), [(0, 5, Some(0)), (6, 9, None)]);
        assert_eq!(covered((0, 9), &[indivisible(-1, 5)]), [(0, 9, None)]);
        assert_eq!(covered((0, 9), &[indivisible(0, 8)]), [(0, 9, None)], "the gap would need its last step");
        assert_eq!(covered((0, 9), &[indivisible(3, 9), cached(1, 0, 4)]), [(0, 4, Some(1)), (5, 9, None)]);
    }

    #[test]
    fn with_too_many_gaps_only_the_longest_extent_is_used() {
        let extents = [cached(0, 2, 3), cached(1, 6, 9), cached(2, 12, 13), cached(3, 16, 17)];
        assert_eq!(covered((0, 19), &extents), [(0, 5, None), (6, 9, Some(1)), (10, 19, None)]);
    }

    proptest! {
        #[test]
        fn runs_cover_the_request_and_lie_in_their_extents(
            ranges in prop::collection::vec((-5i64..40, 0i64..20, any::<bool>()), 0..8),
            (first, count) in (0i64..10, 2i64..30),
        ) {
            let requested = steps(first, first + count - 1);
            let of = |(extent, (first, len, indivisible)): (usize, (i64, i64, bool))| UsableSteps {
                extent,
                steps: steps(first, first + len),
                indivisible,
            };
            let usable: Vec<UsableSteps> = ranges.into_iter().enumerate().map(of).collect();
            let runs = cover(requested, &usable);
            let mut next = requested.first;
            for run in &runs {
                prop_assert_eq!(run.steps.first, next);
                prop_assert!(!run.steps.is_empty());
                match run.extent_index {
                    None => prop_assert!(run.steps.count() >= 2),
                    Some(extent_index) => {
                        prop_assert!(usable[extent_index].steps.contains(run.steps));
                        prop_assert!(!usable[extent_index].indivisible || usable[extent_index].steps == run.steps);
                    }
                }
                next = run.steps.last + 1;
            }
            prop_assert_eq!(next, requested.last + 1);
            prop_assert!(runs.iter().filter(|run| run.extent_index.is_none()).count() <= MAX_GAPS);
            prop_assert!(runs.windows(2).all(|two| two[0].extent_index.is_some() || two[1].extent_index.is_some()));
        }
    }
}
