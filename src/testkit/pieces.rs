//! Evaluates a query in pieces within one process, and takes every liberty that storage and a cluster have.
//!
//! *Invariants:* the seed determines all choices. Each stored series lies in one piece, by the hash of its labels.
//!
//! *Not here:* shards, peers and memory budgets (`query::pieces`), comparing results (`tests/promql`).

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::executor::block_on;
use metrolith_model::codec::{ByteReader, Malformed};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use metrolith_env::{Rng, SeededRng};
use metrolith_model::error::{self, Kind};
use metrolith_model::matcher::all_match;
use metrolith_model::{Columns, Histogram, Labels, Span, StepGrid};
use metrolith_promql::ast::Ast;
use metrolith_promql::batches::{NextBatch, Selected, SeriesBatches};
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::divided::{Read, Results, Scheduler, Work};
use metrolith_promql::exec::error::Error;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::memory::MemorySource;
use metrolith_promql::plan::NodeId;
use metrolith_promql::plan::division::{Division, Sizes};
use metrolith_promql::source::{SelectedSeries, SeriesSet, Source};
use metrolith_promql::{ParseOptions, parse};

/// One way to divide a query.
#[derive(Debug, Clone, Copy)]
pub struct Pieces {
    pub seed: u64,
    /// Whether to plan as for a large query, whose joins run in the pieces.
    pub is_large: bool,
}

#[derive(Debug)]
pub struct Outcome {
    pub result: Result<QueryResult, Error>,
    /// The pieces could not be merged, so the result is that of an undivided evaluation.
    pub is_fallback: bool,
    /// Series went unread, because a join narrowed their selector or had an empty operand.
    pub has_unread_series: bool,
    /// An operator that was cut has passed its results to one that may break ties by their order.
    pub has_other_order: bool,
}

impl Pieces {
    pub fn query(self, engine: &Engine, source: &dyn Source, ast: &Ast, times: Times) -> Outcome {
        let undivided = || block_on(engine.query(source, ast, times, &CancelToken::default()));
        if engine.plan(ast, times).is_ok_and(|plan| plan.is_raw()) {
            return Outcome {
                result: undivided(),
                is_fallback: false,
                has_unread_series: false,
                has_other_order: false,
            };
        }
        let mut scheduler = RandomScheduler::new(source, ast, self.seed);
        let result = match scheduler.query(engine, times, self.is_large) {
            Err(Error::NotMergeable(_)) => {
                return Outcome {
                    result: undivided(),
                    is_fallback: true,
                    has_unread_series: false,
                    has_other_order: false,
                };
            }
            // As on a node, a small query reports the first of several errors. One that only pieces find stays.
            Err(e @ Error::Query(_)) if !self.is_large => undivided().and(Err(e)),
            result => result,
        };
        let has_unread_series = scheduler.has_narrowed || !scheduler.unread_leaves.is_empty();
        Outcome { result, is_fallback: false, has_unread_series, has_other_order: scheduler.has_other_order }
    }
}

struct RandomScheduler<'a> {
    source: &'a dyn Source,
    ast: &'a Ast,
    rng: SeededRng,
    /// The [`damaged`] bytes of each frame of tasks, and of results.
    damage: [&'a [u8]; 2],
    unread_leaves: BTreeSet<NodeId>,
    has_narrowed: bool,
    has_other_order: bool,
}

/// One of `count` subsets of the stored series.
#[derive(Clone, Copy)]
struct Piece {
    salt: u64,
    index: u64,
    count: u64,
}

impl Scheduler for RandomScheduler<'_> {
    fn run(&mut self, work: &Work<'_>) -> Result<Results, Error> {
        let mut tasks = Vec::new();
        work.write_tasks(&mut |frame| tasks.push(frame));
        tasks.iter().try_for_each(|frame| self.mark_read(work.division, frame)).map_err(corrupt)?;
        let (salt, count, mut all) = (self.rng.next_u64(), 1 + self.rng.below(4), Vec::new());
        for piece in (0..count).map(|index| Piece { salt, index, count }) {
            let is_sent = self.flip() || self.damage.iter().any(|damage| !damage.is_empty());
            let results = if is_sent { self.on_peer(work, &tasks, piece)? } else { self.evaluate(work, piece)? };
            let may_stop = work.is_void(&results);
            all.push(results);
            if may_stop && self.flip() {
                break;
            }
        }
        let mut merged = work.no_results()?;
        while !all.is_empty() {
            let results = all.swap_remove(self.below(all.len()));
            let into = self.below(all.len() + 1);
            work.merge(all.get_mut(into).unwrap_or(&mut merged), results)?;
        }
        Ok(merged)
    }
}

impl<'a> RandomScheduler<'a> {
    fn new(source: &'a dyn Source, ast: &'a Ast, seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        Self {
            source,
            ast,
            rng,
            damage: Default::default(),
            unread_leaves: BTreeSet::new(),
            has_narrowed: false,
            has_other_order: false,
        }
    }

    fn below(&self, n: usize) -> usize {
        self.rng.below(n as u64) as usize
    }

    fn flip(&self) -> bool {
        self.below(2) == 0
    }

    fn query(&mut self, engine: &Engine, times: Times, is_large: bool) -> Result<QueryResult, Error> {
        let sizes = is_large.then(|| {
            // With little memory, a side of three series is cut. With much, it is sent, or narrowed if it is larger.
            let (side_bytes, choices) = if self.flip() { (200, [0, 1, 1]) } else { (u64::MAX, [1, 2, 100]) };
            let series = self.ast.nodes.iter().map(|_| choices[self.below(3)]).collect();
            Sizes { series, side_bytes, part_factor: 1 }
        });
        let division = engine.divide(self.ast, times, sizes)?;
        let (cut, stored): (Vec<_>, Vec<_>) = division.chains.values().partition(|chain| chain.cut.is_some());
        self.has_other_order = cut.iter().any(|chain| division.is_ordered(chain));
        self.unread_leaves = stored.iter().map(|chain| chain.nodes[0]).collect();
        engine.evaluate_divided(&division, self, times, &CancelToken::default(), None)
    }

    /// Only its frames tell a scheduler which chains some work consists of.
    fn mark_read(&mut self, division: &Division, frame: &[u8]) -> Result<(), Malformed> {
        let mut records = ByteReader::new(frame);
        while !records.is_empty() {
            let mut record = records.part("record")?;
            if record.varint("kind")? == 0 {
                let leaves = division.leaves(NodeId(record.varint("root")? as u32));
                self.unread_leaves.retain(|leaf| !leaves.contains(leaf));
            }
        }
        Ok(())
    }

    /// Like a peer, plans the query again, always as a range query.
    fn on_peer(&mut self, work: &Work<'_>, tasks: &[Vec<u8>], piece: Piece) -> Result<Results, Error> {
        let division =
            work.engine.divide(self.ast, Times::Range(work.division.plan.grid), work.division.sizes.clone())?;
        let mut received = Work::without_tasks(work.engine, &division);
        for frame in tasks {
            received.read_tasks(&damaged(frame.clone(), self.damage[0])).map_err(corrupt)?;
        }
        let (mut frames, mut results) = (Vec::new(), work.no_results()?);
        self.evaluate(&received, piece)?.write(&mut |frame| frames.push(frame));
        for frame in frames {
            work.read_results(&damaged(frame, self.damage[1]), &mut results).map_err(corrupt)?;
        }
        Ok(results)
    }

    fn evaluate(&mut self, work: &Work<'_>, piece: Piece) -> Result<Results, Error> {
        let selected = work.reads().iter().map(|read| self.select(read, piece)).collect::<Result<Vec<_>, _>>()?;
        work.evaluate(selected, &CancelToken::default(), None)
    }

    fn select(&mut self, read: &Read<'_>, piece: Piece) -> Result<Selected<'static>, Error> {
        if read.request.sight.range.is_empty() {
            return Ok(Selected::default());
        }
        let mut set = block_on(read.kind.select(self.source, read.request)).map_err(Error::Storage)?;
        let all = &mut set.series;
        all.retain(|s| xxh3_64_with_seed(s.labels.canonical().as_bytes(), piece.salt) % piece.count == piece.index);
        if self.flip() {
            let before = all.len();
            all.retain(|series| all_match(read.narrowing, series.labels.canonical()));
            self.has_narrowed |= all.len() < before;
        }
        if let Some(part) = read.part.as_ref().filter(|_| self.flip()) {
            all.retain(|series| part.may_have(&mut series.labels.iter(), &mut String::new()));
        }
        if let Some(names) = read.labels.as_ref().filter(|_| self.flip()) {
            for series in all.iter_mut() {
                series.labels = Labels::from_sorted(series.labels.iter().filter(|(name, _)| names.contains(name)));
            }
        }
        (1..all.len()).for_each(|at| all.swap(at, self.below(at + 1)));
        if self.flip() {
            return Ok(set.into());
        }
        let (size, restart_at) = (1 + self.below(all.len()), self.flip().then(|| self.below(all.len() + 1)));
        let batches = Batches { series: std::mem::take(all), size, at: 0, restart_at };
        Ok(Selected { set, batches: Some(Box::new(batches)) })
    }
}

struct Batches {
    series: Vec<SelectedSeries>,
    size: usize,
    at: usize,
    restart_at: Option<usize>,
}

impl SeriesBatches for Batches {
    fn next(&mut self) -> Result<NextBatch, error::Error> {
        if self.restart_at.take_if(|at| *at <= self.at).is_some() {
            return Ok(NextBatch::Restart);
        }
        let series = Vec::from_iter(self.series[self.at..].iter().take(self.size).map(SelectedSeries::fork));
        self.at += series.len();
        Ok(if series.is_empty() {
            NextBatch::End
        } else {
            NextBatch::Series(SeriesSet { series, warnings: Vec::new() })
        })
    }

    fn rewind(&mut self) {
        self.at = 0;
    }
}

fn corrupt(e: Malformed) -> Error {
    Error::Storage(error::Error::new(Kind::Corrupt, e.to_string()))
}

/// Each three bytes of `damage` are a position and the bits to flip there. With no bits, the frame ends there.
fn damaged(mut frame: Vec<u8>, damage: &[u8]) -> Vec<u8> {
    for &[low, high, bits] in damage.as_chunks::<3>().0 {
        match usize::from(u16::from_le_bytes([low, high])).checked_rem(frame.len()) {
            Some(at) if bits == 0 => frame.truncate(at),
            Some(at) => frame[at] ^= bits,
            None => break,
        }
    }
    frame
}

/// Evaluates a query with damaged frames, which must not panic, and returns whether it succeeded. The first byte selects
/// the query, and the second the division and whether tasks or results are damaged. The rest is the damage.
pub fn evaluate_damaged(data: &[u8]) -> bool {
    const QUERIES: [&str; 8] = [
        "sum by (n) (rate(x[1m])) + avg by (n) (x)",
        "stddev(x) + min(x) + count(x)",
        "quantile(0.5, clamp_max(x, time()))",
        "topk(2, x)",
        "count_values('v', x)",
        "x + on (n) x",
        "x unless on (n) (x > 1)",
        "label_replace(x, 'n', 'a$1', 'n', '(.*)')",
    ];
    let [query, seed, damage @ ..] = data else { return false };
    let Ok(ast) = parse(QUERIES[usize::from(*query) % QUERIES.len()], ParseOptions::all()) else { return false };
    let (mut source, grid) = (MemorySource::new(), StepGrid { start: 0, end: 15_000, step: 15_000 });
    let (positive_spans, positive) = (vec![Span { offset: 0, length: 2 }], vec![1.0, 2.0]);
    let histogram = Arc::new(Histogram { count: 3.0, positive_spans, positive, ..Histogram::default() });
    for n in 0..4u8 {
        let mut samples = Columns::default();
        for t in grid.iter() {
            match n {
                0 => samples.push_histogram(t, Arc::clone(&histogram)),
                _ => samples.push_float(t, f64::from(n)),
            }
        }
        source.insert(Labels::from_pairs([("__name__", "x"), ("n", n.to_string().as_str())]), samples);
    }
    let mut scheduler = RandomScheduler::new(&source, &ast, u64::from(*seed));
    scheduler.damage[usize::from(*seed % 2)] = damage;
    let engine = Engine::new(EngineOptions { count_samples: true, ..EngineOptions::default() });
    scheduler.query(&engine, Times::Range(grid), true).is_ok()
}
