//! Reuse of node values, fetched series and annotations within one evaluation.
//!
//! *Invariants:* the last consumer of a value or of fetched series takes the original; earlier consumers get a copy.
//! The annotations of a shared subexpression are replayed at each occurrence, as if it had been evaluated there.
//!
//! Statistics reflect the work done: a series fetched once but decoded twice counts as read twice, and a subexpression
//! evaluated once counts once. A value stays charged until its last use.
//!
//! *Not here:* finding common subexpressions (`plan::share`).

use std::collections::HashMap;

use super::column::Value;
use crate::annotations::Annotations;
use crate::plan::{NodeId, Plan};
use crate::position::Span;
use crate::source::SelectedSeries;

/// A value and its number of remaining uses.
struct UseCounted<T> {
    inner: T,
    uses: u32,
}

/// Stores node values until they are consumed.
pub struct ValueStore {
    values: Vec<Option<UseCounted<Value>>>,
    /// Uses beyond the first.
    extra_uses: HashMap<NodeId, u32>,
}

/// A value handed to a consumer.
pub struct ConsumedValue {
    pub value: Value,
    /// This was the last use, so the value is no longer stored.
    pub last: bool,
}

impl ValueStore {
    pub fn new(plan: &Plan) -> Self {
        let values = (0..plan.nodes.len()).map(|_| None).collect();
        Self { values, extra_uses: plan.shared.iter().map(|s| (s.root, s.again)).collect() }
    }

    /// Stores a value until its last use.
    pub fn keep(&mut self, id: NodeId, value: Value) {
        let uses = 1 + self.extra_uses.get(&id).copied().unwrap_or(0);
        self.values[id.0 as usize] = Some(UseCounted { inner: value, uses });
    }

    /// Whether the node's value is stored.
    pub fn has(&self, id: NodeId) -> bool {
        self.values[id.0 as usize].is_some()
    }

    pub(super) fn peek(&self, id: NodeId) -> Option<&Value> {
        self.values[id.0 as usize].as_ref().map(|counted| &counted.inner)
    }

    /// Consumes one use of a value.
    pub fn take(&mut self, id: NodeId) -> Option<ConsumedValue> {
        let entry = &mut self.values[id.0 as usize];
        let counted = entry.as_mut()?;
        counted.uses -= 1;
        if counted.uses > 0 {
            return Some(ConsumedValue { value: counted.inner.clone(), last: false });
        }
        entry.take().map(|counted| ConsumedValue { value: counted.inner, last: true })
    }
}

/// Fetched series, indexed by request.
pub struct FetchedSeries(Vec<Option<UseCounted<Vec<SelectedSeries>>>>);

impl FetchedSeries {
    /// `sets` has one entry per request of the plan.
    pub fn new(plan: &Plan, sets: Vec<Vec<SelectedSeries>>) -> Self {
        let mut uses = vec![0; sets.len()];
        for request in plan.nodes.iter().filter_map(|node| node.op.request()) {
            uses[request] += 1;
        }
        Self(sets.into_iter().zip(uses).map(|(inner, uses)| Some(UseCounted { inner, uses })).collect())
    }

    /// Returns a request's series to one of its readers, forking them for all but the last.
    pub fn take(&mut self, request: usize) -> Vec<SelectedSeries> {
        let entry = &mut self.0[request];
        match entry {
            Some(counted) if counted.uses > 1 => {
                counted.uses -= 1;
                counted.inner.iter().map(SelectedSeries::fork).collect()
            }
            _ => entry.take().map(|counted| counted.inner).unwrap_or_default(),
        }
    }
}

/// Records the annotations of shared subexpressions for replay.
#[derive(Default)]
pub struct AnnotationRecorder {
    /// Index of the next entry of [`Plan::shared`].
    next: usize,
    /// Stack of subexpressions being evaluated, each with the annotations raised before it.
    open: Vec<(NodeId, Annotations)>,
    recorded: HashMap<NodeId, Annotations>,
}

impl AnnotationRecorder {
    /// Call before evaluating node `at`: starts recording for the subexpressions that begin there.
    pub fn begin(&mut self, plan: &Plan, at: NodeId, notes: &mut Annotations) {
        while let Some(shared) = plan.shared.get(self.next).filter(|s| s.begin == at) {
            self.open.push((shared.root, std::mem::take(notes)));
            self.next += 1;
        }
    }

    /// Call after evaluating node `at`: stores the annotations of the subexpression that ends there.
    pub fn end(&mut self, at: NodeId, notes: &mut Annotations) {
        let Some((root, earlier_notes)) = self.open.pop_if(|(root, _)| *root == at) else { return };
        let recorded = std::mem::replace(notes, earlier_notes);
        if !recorded.is_empty() {
            notes.merge(recorded.clone());
            self.recorded.insert(root, recorded);
        }
    }

    /// Replays the annotations of `root`, shifted from span `from` to span `to`.
    pub fn repeat(&self, root: NodeId, (from, to): (Span, Span), notes: &mut Annotations) {
        if let Some(recorded) = self.recorded.get(&root) {
            notes.merge(recorded.moved(i64::from(to.start) - i64::from(from.start)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::executor::block_on;
    use futures::future::BoxFuture;

    use super::super::control::CancelToken;
    use super::super::result::QueryResult;
    use super::super::{Engine, EngineOptions, Times};
    use crate::annotations::Severity;
    use crate::memory::{MemorySource, Point};
    use crate::source::{SelectRequest, SeriesSet, Source};
    use crate::{ParseOptions, parse};
    use metrolith_model::error::Error;
    use metrolith_model::{Labels, StepGrid};

    struct CountingSource(MemorySource, AtomicUsize);

    impl Source for CountingSource {
        fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.select(request)
        }
    }

    fn source() -> CountingSource {
        let mut source = MemorySource::new();
        for (name, job) in [("a", "x"), ("a", "y"), ("b", "x")] {
            let labels = Labels::from_pairs([("__name__", name), ("job", job)]);
            for i in 0..40 {
                source.append(&labels, i * 15_000, 0, &Point::Float((i * i) as f64 / 7.0)).unwrap();
            }
        }
        CountingSource(source, AtomicUsize::new(0))
    }

    const TIMES: Times = Times::Range(StepGrid { start: 0, end: 600_000, step: 60_000 });

    /// Returns the query's result and the number of storage requests.
    fn run_query(query: &str, count_samples: bool) -> (QueryResult, usize) {
        let (ast, source) = (parse(query, ParseOptions::all()).unwrap(), source());
        let engine = Engine::new(EngineOptions { count_samples, ..EngineOptions::default() });
        let result = block_on(engine.query(&source, &ast, TIMES, &CancelToken::default())).unwrap();
        (result, source.1.into_inner())
    }

    #[test]
    fn common_subexpressions_are_fetched_and_evaluated_once() {
        for (query, subexpression, expected_requests, expected_reads) in [
            ("sum(rate(a[5m])) / sum(rate(a[5m]))", "sum(rate(a[5m]))", 1, 1),
            ("a + a + a", "a", 1, 1),
            ("sum(rate(a[5m])) / count(rate(a[5m]))", "sum(rate(a[5m]))", 1, 2),
            ("a + a offset 1m", "a", 2, 2),
        ] {
            let (result, requests) = run_query(query, false);
            assert_eq!(requests, expected_requests, "{query}");
            let subexpression_stats = run_query(subexpression, false).0.stats;
            assert_eq!(result.stats.series_read, subexpression_stats.series_read * expected_requests as u64, "{query}");
            // The offset selector reads slightly fewer samples, because its range ends before the data does.
            let actual_reads = (result.stats.samples_read as f64 / subexpression_stats.samples_read as f64).round();
            assert_eq!(actual_reads, f64::from(expected_reads), "{query}");
        }
    }

    #[test]
    fn sharing_does_not_change_the_result() {
        for query in [
            "a + a * a - a",
            "(a + b) * (a + b) - (a + b) * (a + b)",
            "sum(rate(a[5m])) / count(rate(a[5m]))",
            "max_over_time((a - b)[5m:30s]) - min_over_time((a - b)[5m:30s])",
            "topk(1, a) or bottomk(1, a)",
            "sum by (job) (a @ 300) / sum by (job) (a @ 300)",
            "absent(c) + absent(c)",
        ] {
            // Counting samples disables sharing.
            let (shared, unshared) = (run_query(query, false).0, run_query(query, true).0);
            assert_eq!((&shared.value, &shared.annotations), (&unshared.value, &unshared.annotations), "{query}");
            let render_infos = |r: &QueryResult| r.annotations.render(Severity::Info, query, 10);
            assert_eq!(render_infos(&shared), render_infos(&unshared), "{query}");
        }
    }

    #[test]
    fn a_shared_annotation_points_at_the_last_occurrence() {
        let query = "topk(1, rate(a[5m])) + bottomk(1, rate(a[5m]))";
        let (result, _) = run_query(query, false);
        let infos = result.annotations.render(Severity::Info, query, 10);
        assert_eq!(infos.len(), 1);
        assert!(infos[0].contains("might not be a counter") && infos[0].ends_with("(1:40)"), "{infos:?}");
        assert_eq!(infos, run_query(query, true).0.annotations.render(Severity::Info, query, 10));
        let interleaved_query = "topk(1, rate(a[5m])) + (sum(rate(b[5m])) + topk(1, rate(a[5m])))";
        let render_infos = |count_samples| {
            run_query(interleaved_query, count_samples).0.annotations.render(Severity::Info, interleaved_query, 1)
        };
        assert_eq!(render_infos(false), render_infos(true));
        assert!(render_infos(false)[1].starts_with("1 more"));
    }

    #[test]
    fn samples_count_for_each_occurrence_of_a_selector() {
        let counts = |query| run_query(query, true).0.stats.counts.unwrap().queryable.iter().sum::<u64>();
        assert_eq!(counts("a + a"), 2 * counts("a"));
    }
}
