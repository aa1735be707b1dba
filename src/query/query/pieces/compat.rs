//! Answers nodes below protocol level 13, whose large aggregations would fail during an upgrade otherwise.
//!
//! *Terms:* a *fragment* is a plain aggregation of one selector (`promql::exec::compat`). A request without any asks
//! for the whole query, with each series of the result as a row of `count`.
//!
//! *Not here:* the stream of replies (`server`).

use std::ops::ControlFlow;
use std::sync::Arc;

use super::local::{Layout, LocalShare};
use super::request::Request;
use super::server::to_error;
use crate::env::work::WaitFor;
use crate::error::{Error, Kind};
use crate::meta::{protocol, shard_group};
use crate::model::{Labels, ShardId, StepGrid};
use crate::promql::batches::SelectKind;
use crate::promql::exec::Times;
use crate::promql::exec::cells::Cells;
use crate::promql::exec::divided::Read;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::partial::{self, End, Partial, Row, Shape};
use crate::promql::exec::result::{QueryResult, QueryValue, RangeSeries};
use crate::promql::functions::window::ABSENT;
use crate::promql::operator::AggregateOp;
use crate::promql::plan::{Fragment, Plan};
use crate::query::frontend::QueryEvaluator;
use crate::query::storage::source::{ShapedSource, Subsets};

impl QueryEvaluator<'_> {
    /// Returns the encoded partial results.
    pub(super) fn serve_fragments(&self, request: &Request) -> Result<Vec<Vec<u8>>, Error> {
        let (Self { engine, source, active, runtime, .. }, times) = (self, Times::Range(request.grid));
        let plan = engine.plan(&self.ast, times).map_err(|e| Error::new(Kind::Invalid, e.to_string()))?;
        let partials = if request.fragments.is_empty() {
            let fetched = runtime.wait_for(engine.select(source, &plan, |_| true, &active.cancel)).map_err(to_error)?;
            let meter = Arc::clone(&active.budget) as _;
            let result =
                engine.evaluate_selected(&plan, fetched, times, &active.cancel, Some(meter)).map_err(to_error)?;
            active.budget.charge(2 * result.value.bytes() as u64)?;
            let not_joinable = || Error::new(Kind::Internal, "the result cannot be joined with those of other steps");
            vec![to_partial(result, request.grid).ok_or_else(not_joinable)?]
        } else {
            self.partials(&plan, request)?
        };
        active.record_cost(|s| {
            s.series += partials.iter().map(|p| p.end.series_read).sum::<u64>();
            s.samples += partials.iter().map(|p| p.end.samples_read).sum::<u64>();
        });
        partial::encode_chunks(&partials).ok_or_else(|| Error::new(Kind::Internal, "an annotation cannot be merged"))
    }

    fn partials(&self, plan: &Plan, request: &Request) -> Result<Vec<Partial>, Error> {
        let (Self { engine, source, active, runtime, .. }, all) = (self, plan.fragments());
        let fragments = request.fragments.iter().map(|node| all.iter().find(|f| f.node.0 == *node).copied());
        let fragments: Option<Vec<Fragment>> = fragments.collect();
        let fragments =
            fragments.ok_or_else(|| Error::new(Kind::Unavailable, "this node planned the query differently"))?;
        let (local, state, map) = (runtime.wait_for(source.local()), source.querier.meta.current(), request.layout.map);
        // The earliest callers look for a replica, and try the next one after a refusal.
        let is_readable = |shard: &ShardId| {
            shard.0 < map.shards
                && (state.protocol_level() >= protocol::FAN_OUT || local.has(shard_group(map.epoch, *shard)))
        };
        if state.epochs != [map] || !request.shards.iter().all(is_readable) {
            return Err(Error::new(Kind::Unavailable, "not all of the shards have a caught-up replica here"));
        }
        let mut evaluate = |subsets: &Subsets| {
            let source = ShapedSource { source, subsets: Some(subsets), delivery: None };
            let is_wanted = |request| fragments.iter().any(|f| f.request == request);
            let fetched = runtime.wait_for(engine.select(&source, plan, is_wanted, &active.cancel))?;
            engine.partials_of_selected(
                plan,
                &fragments,
                fetched,
                &active.cancel,
                Some(Arc::clone(&active.budget) as _),
            )
        };
        let mut merged = Vec::from_iter(fragments.iter().map(|_| Partial::default()));
        let mut merge = |partials: Vec<Partial>| {
            for ((merged, partial), fragment) in merged.iter_mut().zip(partials).zip(&fragments) {
                // A mean has the largest cells, which leaves room for encoding the others.
                let shape = Shape { op: AggregateOp::Avg, steps: plan.node(fragment.node).grid.len() };
                active
                    .budget
                    .charge(partial.rows.iter().map(|row| row.bytes(shape) as u64).sum())
                    .map_err(EvalError::Bytes)?;
                merged.append(partial)?;
            }
            Ok(ControlFlow::Continue(()))
        };
        let reads =
            Vec::from_iter(fragments.iter().map(|f| Read::whole(&plan.requests[f.request], SelectKind::Sorted)));
        let share = LocalShare {
            source,
            active,
            runtime,
            layout: &Layout::of(&state, source.tenants()),
            shards: &request.shards,
        };
        // The caller takes one row of a group for each shard.
        share.in_pieces(&reads, 1, &mut evaluate, &mut merge).map_err(to_error)?;
        Ok(merged)
    }
}

/// Returns `None` if the result has native histograms, or depends on steps outside the slice.
fn to_partial(QueryResult { value, annotations, stats }: QueryResult, slice: StepGrid) -> Option<Partial> {
    let (QueryValue::Matrix(series), false) = (value, stats.entangled) else { return None };
    let row = |RangeSeries { labels, floats, histograms }: RangeSeries| {
        let mut values = vec![ABSENT; slice.len()];
        floats.into_iter().for_each(|(t, v)| values[((t - slice.start) / slice.step) as usize] = v);
        let row = Row { labels, first: Labels::empty(), dropped: false, partition: 0, cells: Cells::Count(values) };
        histograms.is_empty().then_some(row)
    };
    let end =
        End { metric: None, samples_read: stats.samples_read, series_read: stats.series_read, notes: annotations };
    Some(Partial { rows: series.into_iter().map(row).collect::<Option<_>>()?, end })
}
