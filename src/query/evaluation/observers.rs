//! Optional measurements of a query, none of which changes its result.

use std::sync::Arc;

use crate::frontend::Queries;
use crate::storage::read_trace::ReadTrace;
use metrolith_promql::exec::profile::Profiler;

/// The measurements that a request asks for.
#[derive(Default)]
pub struct QueryObservers {
    /// Whether the query counts as a use of the metrics that it names (`query::stats::metric_use`).
    pub tracks_metrics: bool,
    /// An explained query runs on one thread and bypasses the results cache.
    pub explanation: Option<Explanation>,
}

/// Collects the costs of a query's expressions and reads. Clones share the figures.
#[derive(Clone)]
pub struct Explanation {
    pub profiler: Arc<Profiler>,
    pub reads: Arc<ReadTrace>,
}

impl Queries {
    /// Creates an empty explanation for one query.
    pub fn new_explanation(&self) -> Explanation {
        let clock = Arc::clone(&self.clock);
        let profiler = Arc::new(Profiler::new(Arc::new(move || clock.monotonic())));
        Explanation { profiler, reads: Arc::new(ReadTrace::new(Arc::clone(&self.clock))) }
    }
}
