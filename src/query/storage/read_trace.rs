//! Records the heads and blocks that each selector of an explained query reads, and the attempts at that query.
//!
//! *Invariants:* selectors with equal matchers share one record. The totals count every read, but only the first
//! [`MAX_SOURCES`] sources of a selector are listed. Reads of the catalog belong to no source.
//!
//! *Not here:* the cost of evaluation (`promql::exec::profile`), the totals of a query (`query::jobs::active`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_catalog::meta::shard_of_group;
use metrolith_catalog::store::FetchStats;
use metrolith_catalog::store::catalog::Block;
use metrolith_catalog::store::fetch_stats::{self, FetchTotals, with_fetch_stats};
use metrolith_env::Clock;
use metrolith_formats::proto::v1::FragmentReads;
use metrolith_formats::proto::v1::share_end::{Selector, Source};
use metrolith_model::Matcher;
use metrolith_model::error::Error;
use metrolith_promql::exec::error::Remedy;
use metrolith_raft::GroupId;

const MAX_SOURCES: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceKind {
    Head,
    /// A head on another node.
    RemoteHead,
    Block,
    Rollup,
}

/// The sum of some reads.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadCost {
    pub reads: u64,
    /// A series counts once per read that found it.
    pub series: u64,
    pub fetched: FetchTotals,
}

impl ReadCost {
    fn add(&mut self, Self { reads, series, fetched }: Self) {
        self.reads += reads;
        self.series += series;
        self.fetched.requests += fetched.requests;
        self.fetched.bytes += fetched.bytes;
        self.fetched.cache_hits += fetched.cache_hits;
        self.fetched.cache_misses += fetched.cache_misses;
    }
}

/// The reads of one selector.
#[derive(Debug, Clone, Default)]
pub struct SelectorReads {
    /// Wall time. Selectors are fetched concurrently, so their times overlap.
    pub time: Duration,
    pub totals: BTreeMap<SourceKind, ReadCost>,
    /// By kind and name.
    pub sources: BTreeMap<(SourceKind, String), ReadCost>,
    /// The number of reads that are missing from `sources`.
    pub omitted: u64,
}

impl SelectorReads {
    fn list(&mut self, source: (SourceKind, String), cost: ReadCost) {
        match self.sources.len() < MAX_SOURCES || self.sources.contains_key(&source) {
            true => self.sources.entry(source).or_default().add(cost),
            false => self.omitted += cost.reads,
        }
    }
}

/// One attempt, as an explained query lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    pub division: &'static str,
    /// `None` if all steps are evaluated at once.
    pub slice_ms: Option<i64>,
    pub is_estimated: bool,
    /// The error, and what it asked for.
    pub failure: Option<(String, Remedy)>,
}

impl Attempt {
    /// Errors of one kind differ in their figures.
    fn is_like(&self, other: &Self) -> bool {
        let key = |a: &Self| (a.division, a.slice_ms, a.is_estimated, a.failure.as_ref().map(|(_, remedy)| *remedy));
        key(self) == key(other)
    }
}

/// The reads of one query.
pub struct ReadTrace {
    clock: Arc<dyn Clock>,
    selectors: Mutex<BTreeMap<String, SelectorReads>>,
    attempts: Mutex<Vec<(Attempt, u64)>>,
}

/// The text that identifies a selector in a trace.
pub fn selector_text(matchers: &[Matcher]) -> String {
    format!("{{{}}}", matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(", "))
}

impl ReadTrace {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, selectors: Mutex::default(), attempts: Mutex::default() }
    }

    /// The distinct attempts at the query in the order of their first run, each with its number of runs.
    pub fn attempts(&self) -> Vec<(Attempt, u64)> {
        self.attempts.lock().clone()
    }

    pub(crate) fn record_attempt(&self, attempt: Attempt) {
        let mut all = self.attempts.lock();
        match all.iter_mut().find(|(earlier, _)| earlier.is_like(&attempt)) {
            Some((_, runs)) => *runs += 1,
            None => all.push((attempt, 1)),
        }
    }

    /// The reads by [`selector_text`].
    pub fn selectors(&self) -> BTreeMap<String, SelectorReads> {
        self.selectors.lock().clone()
    }

    pub(crate) fn to_wire(&self) -> Vec<Selector> {
        let source = |kind: SourceKind, name: &str, &ReadCost { reads, series, fetched }: &ReadCost| {
            let FetchTotals { requests, bytes, cache_hits, cache_misses } = fetched;
            let fetched = Some(FragmentReads { requests, bytes, cache_hits, cache_misses, hours: 0, rollups: 0 });
            Source { kind: kind as u32, name: name.to_owned(), reads, series, fetched }
        };
        let selector = |(text, reads): (String, SelectorReads)| Selector {
            text,
            nanoseconds: reads.time.as_nanos() as u64,
            totals: reads.totals.iter().map(|(kind, cost)| source(*kind, "", cost)).collect(),
            sources: reads.sources.iter().map(|((kind, name), cost)| source(*kind, name, cost)).collect(),
            omitted: reads.omitted,
        };
        self.selectors().into_iter().map(selector).collect()
    }

    /// Adds the reads of a peer.
    pub(crate) fn add_remote(&self, selectors: &[Selector]) {
        let kind = |source: &Source| {
            [SourceKind::Block, SourceKind::Rollup]
                .into_iter()
                .find(|kind| *kind as u32 == source.kind)
                .unwrap_or(SourceKind::RemoteHead)
        };
        let cost = |source: &Source| {
            let FragmentReads { requests, bytes, cache_hits, cache_misses, .. } = source.fetched.unwrap_or_default();
            ReadCost {
                reads: source.reads,
                series: source.series,
                fetched: FetchTotals { requests, bytes, cache_hits, cache_misses },
            }
        };
        let mut all = self.selectors.lock();
        for selector in selectors {
            let reads = all.entry(selector.text.clone()).or_default();
            reads.time += Duration::from_nanos(selector.nanoseconds);
            reads.omitted += selector.omitted;
            selector.totals.iter().for_each(|total| reads.totals.entry(kind(total)).or_default().add(cost(total)));
            selector.sources.iter().for_each(|source| reads.list((kind(source), source.name.clone()), cost(source)));
        }
    }

    pub(crate) fn begin(&self, matchers: &[Matcher]) -> SelectorTrace<'_> {
        SelectorTrace { trace: self, selector: selector_text(matchers), started: Some(self.clock.monotonic()) }
    }
}

/// Records one fetch of a selector, which lasts until this is dropped.
pub(crate) struct SelectorTrace<'a> {
    trace: &'a ReadTrace,
    selector: String,
    /// `None` while paused.
    started: Option<Duration>,
}

impl SelectorTrace<'_> {
    /// Stops the clock while the engine evaluates a batch.
    pub(crate) fn pause(&mut self) {
        let Some(started) = self.started.take() else { return };
        let time = self.trace.clock.monotonic().saturating_sub(started);
        self.update(|reads| reads.time += time);
    }

    pub(crate) fn resume(&mut self) {
        self.started = Some(self.trace.clock.monotonic());
    }

    pub(crate) fn record_head(&self, group: GroupId, is_local: bool, series: usize) {
        let kind = if is_local { SourceKind::Head } else { SourceKind::RemoteHead };
        let name = shard_of_group(group).map_or_else(|| group.to_string(), |(_, shard)| format!("shard {}", shard.0));
        self.record((kind, name), ReadCost { reads: 1, series: series as u64, ..ReadCost::default() });
    }

    /// Awaits a step in the read of a block and records it. `reads` is 1 for the first step, and 0 for the others.
    /// `count_series` returns the number of series in its result.
    pub(crate) async fn read_block<T>(
        &self,
        block: &Block,
        reads: u64,
        read: impl Future<Output = Result<T, Error>>,
        count_series: fn(&T) -> usize,
    ) -> Result<T, Error> {
        let stats = Arc::new(FetchStats::default());
        let found = with_fetch_stats(Arc::clone(&stats), read).await;
        let fetched = stats.totals();
        if let Some(query_stats) = fetch_stats::current() {
            query_stats.add(fetched);
        }
        let kind = if block.is_rollup() { SourceKind::Rollup } else { SourceKind::Block };
        let series = found.as_ref().map_or(0, count_series) as u64;
        self.record((kind, block.name.to_string()), ReadCost { reads, series, fetched });
        found
    }

    fn record(&self, source: (SourceKind, String), cost: ReadCost) {
        self.update(|reads| {
            reads.totals.entry(source.0).or_default().add(cost);
            reads.list(source, cost);
        });
    }

    fn update(&self, change: impl FnOnce(&mut SelectorReads)) {
        change(self.trace.selectors.lock().entry(self.selector.clone()).or_default());
    }
}

impl Drop for SelectorTrace<'_> {
    fn drop(&mut self) {
        self.pause();
    }
}
