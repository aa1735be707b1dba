//! Evaluates a share of another node's query.
//!
//! *Invariants:*
//! - A share uses the same engine, heads, blocks and node budget as local queries.
//! - Replicas wait for a read index, so every write acknowledged before the request is visible.
//! - A share sends no shares, and reads of remote heads have their own slots, so nodes cannot deadlock.
//! - The caller receives a message at least every [`KEEPALIVE_INTERVAL`]; dropping the stream cancels the evaluation.
//!
//! *Not here:* the other end (`client`), the connection (`api::grpc`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::runtime::Handle;

use super::local::LocalShare;
use super::request::{Request, VERSION};
use crate::evaluation::stage_timer::StageTimer;
use crate::frontend::{AST_BUDGET_DIVISOR, PLAN_BYTES_PER_NODE, Queries, QueryEvaluator};
use crate::jobs::active::{ActiveQuery, JobOutput, QueryJob, QueryKind};
use crate::jobs::origin::{Origin, with_origin};
use crate::querier::Querier;
use crate::remote::wire::{EvaluateRpc, compress, decompress};
use crate::rule::{RuleQuery, marked_request, with_rule};
use metrolith_catalog::store::FetchStats;
use metrolith_env::work::WaitFor;
use metrolith_formats::proto::v1::share_end::Outcome;
use metrolith_formats::proto::v1::{EvaluateReply, EvaluateRequest, Failure, FragmentReads, ShareEnd};
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_promql::exec::divided::Work;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::parse_within;
use metrolith_promql::plan::division::Sizes;
use metrolith_promql::plan::estimated::Borders;
use metrolith_raft::peers::{Peers, failed};

/// Interval between empty messages while a share is being evaluated.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// They count against the query's memory budget until they are sent.
type Replies = JobOutput<Vec<EvaluateReply>>;

enum StreamState {
    Working(BoxFuture<'static, Result<Replies, Error>>),
    Sending(std::vec::IntoIter<EvaluateReply>, Arc<ActiveQuery>),
    Finished,
}

impl Queries {
    /// Serves another node's `Evaluate` request. The last message may carry a failure.
    pub fn evaluate(self: &Arc<Self>, request: EvaluateRequest) -> BoxStream<'static, EvaluateReply> {
        let this = Arc::clone(self);
        let work = with_origin(Origin::current(), async move { this.replies(request).await });
        let work = with_rule(RuleQuery::current(), work).boxed();
        stream::unfold(StreamState::Working(work), serve).boxed()
    }

    async fn replies(&self, request: EvaluateRequest) -> Result<Replies, Error> {
        if request.version != VERSION {
            let message = format!("the request has format version {}, this node expects {VERSION}", request.version);
            return Err(Error::new(Kind::Unavailable, message));
        }
        let request = Request::of(request, self.options.limits).map_err(invalid)?;
        let explanation = request.share.is_explained.then(|| self.new_explanation());
        let (profiler, trace) = explanation.map(|explanation| (explanation.profiler, explanation.reads)).unzip();
        let engine = Engine::new(request.options).with_helpers(Arc::clone(&self.helpers)).with_profiler(profiler);
        let (tenant, text, reader) = (request.tenant.clone(), request.text.clone(), request.reader.clone());
        let job = QueryJob {
            tenant,
            kind: QueryKind::Fragment,
            text,
            times: Some(Times::Range(request.grid)),
            reach: Default::default(),
        };
        let (label_cache, metrics, timer) =
            (Arc::clone(&self.label_cache), self.metrics.clone(), StageTimer::new(&self.clock));
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, runtime: &Handle| {
            let (parser_options, max_bytes) =
                (request.parser_options, request.options.limits.max_bytes / AST_BUDGET_DIVISOR);
            let ast = active
                .budget
                .with_temporary_charge(|admit| parse_within(&request.text, parser_options, max_bytes, admit));
            let ast = Arc::new(ast?.map_err(invalid)?);
            active.budget.charge((ast.heap_bytes() + PLAN_BYTES_PER_NODE * ast.nodes.len()) as u64)?;
            let source = querier
                .source(active)
                .with_source_tenants(&request.source_tenants)
                .with_label_cache(label_cache)
                .with_trace(trace)
                .partial(request.share.is_partial)
                .with_rollups(request.share.reads_rollups);
            let mut evaluator = QueryEvaluator { engine, parser_options, ast, source, active, runtime, metrics, timer };
            let mut replies = evaluator.serve_share(&request)?;
            replies.last_mut().into_iter().for_each(|last| last.reads = Some(reads_of(&active.fetched)));
            active.budget.set_held(replies.iter().map(|reply| reply.data.len() as u64).sum());
            Ok(replies)
        };
        self.job(&reader, job, None, work).await.map_err(|e: Error| match RuleQuery::current() {
            // After `Unavailable` the caller would ask each replica in turn, and each would wait for the bucket.
            Some(rule) if rule.take_outside_failure() => Error::new(Kind::Limited, e.message),
            _ => e,
        })
    }
}

impl QueryEvaluator<'_> {
    fn serve_share(&mut self, request: &Request) -> Result<Vec<EvaluateReply>, Error> {
        let Self { engine, source, active, runtime, timer, ast, .. } = self;
        let Request { layout, shards, share, .. } = request;
        if layout.tenants.len() != source.tenants().len() || shards.iter().any(|shard| shard.0 >= layout.map.shards) {
            return Err(invalid("the shards of the request do not fit its tenants and its shard map"));
        }
        if share.splits.iter().any(|count| *count > 0) {
            // The barrier brings meta up to date.
            runtime.wait_for(source.local());
        }
        let layout = layout.with_splits(&source.querier.meta.current(), source.tenants(), &share.splits);
        let layout = &layout.ok_or_else(|| Error::new(Kind::Unavailable, "this node lacks the query's shard map"))?;
        timer.next();
        if share.is_estimated {
            *engine =
                engine.with_borders(Borders(share.borders.iter().map(|b| (b.selector.clone(), b.time)).collect_tree()));
        }
        let sizes = share.sizes.clone().map(|sizes| Sizes {
            series: sizes.series,
            side_bytes: sizes.side_bytes,
            part_factor: 0,
        });
        let division = engine.divide(ast, Times::Range(request.grid), sizes).map_err(invalid)?;
        let mut work = Work::without_tasks(engine, &division);
        for frame in &share.tasks {
            let before = work.side_bytes();
            work.read_tasks(&decompress(&frame.data, frame.raw_bytes).map_err(invalid)?).map_err(invalid)?;
            active.budget.charge((frame.data.len() + work.side_bytes().saturating_sub(before)) as u64)?;
        }
        let mut results = work.no_results().map_err(to_error)?;
        let evaluated = LocalShare { source, active, runtime, layout, shards }.evaluate(
            &work,
            share.small_series,
            timer,
            &mut results,
        );
        let (series, samples) = results.reads().fold((0, 0), |(n, m), read| (n + read.series, m + read.samples));
        // Otherwise the asking node may have the memory that this one lacks.
        let has_full_budget = !request.is_capped && active.budget.available() == active.budget.remaining();
        active.record_cost(|cost| {
            (cost.series, cost.samples, cost.evaluate) = (series, samples, cost.evaluate + timer.next())
        });
        let (outcome, message) = match evaluated {
            Ok(()) => (Outcome::Evaluated, String::new()),
            Err(EvalError::Query(text)) => (Outcome::QueryError, text),
            Err(EvalError::Storage(e)) if e.kind == Kind::Expired => (Outcome::Expired, e.message),
            Err(e) if e.kind() == Kind::Limited && (has_full_budget || division.sizes.is_none()) => {
                (Outcome::TooLarge, e.to_string())
            }
            Err(e) => return Err(to_error(e)),
        };
        let counted = division.plan.requests.iter().filter(|_| outcome == Outcome::TooLarge);
        let end = ShareEnd {
            shard_ids: shards.iter().map(|shard| shard.0).collect(),
            outcome: outcome.into(),
            message,
            head_series: counted.map(|request| source.head_series(request, &[])).collect(),
            selectors: source.trace().map_or_else(Vec::new, |trace| trace.to_wire()),
        };
        let mut replies = Vec::new();
        if outcome == Outcome::Evaluated {
            results.write(&mut |frame| replies.push(reply(frame)));
        }
        let last = EvaluateReply { end: Some(end), ..replies.pop().unwrap_or_default() };
        replies.push(last);
        Ok(replies)
    }
}

async fn serve(state: StreamState) -> Option<(EvaluateReply, StreamState)> {
    let (mut replies, active) = match state {
        StreamState::Working(mut work) => match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
            Err(_) => return Some((EvaluateReply::default(), StreamState::Working(work))),
            Ok(Ok(JobOutput { value, active })) => (value.into_iter(), active),
            Ok(Err(e)) => {
                let failure = Some(Failure::from(&e));
                return Some((EvaluateReply { failure, ..EvaluateReply::default() }, StreamState::Finished));
            }
        },
        StreamState::Sending(replies, active) => (replies, active),
        StreamState::Finished => return None,
    };
    Some((replies.next()?, StreamState::Sending(replies, active)))
}

fn reply(frame: Vec<u8>) -> EvaluateReply {
    let (data, raw_bytes) = compress(frame);
    EvaluateReply { data, raw_bytes, ..EvaluateReply::default() }
}

fn invalid(e: impl ToString) -> Error {
    Error::new(Kind::Invalid, e.to_string())
}

pub(super) fn to_error(e: EvalError) -> Error {
    Error::new(e.kind(), e.to_string())
}

fn reads_of(stats: &FetchStats) -> FragmentReads {
    let read = |n: &AtomicU64| n.load(Ordering::Relaxed);
    FragmentReads {
        requests: read(&stats.requests),
        bytes: read(&stats.bytes),
        cache_hits: read(&stats.cache_hits),
        cache_misses: read(&stats.cache_misses),
        hours: read(&stats.hours),
        rollups: read(&stats.rollups),
    }
}

/// Returns an [`EvaluateRpc`] that uses the peer connections.
pub fn evaluate_rpc(peers: Peers) -> EvaluateRpc {
    Arc::new(move |node, request| {
        let (client, request) = (peers.client(node), marked_request(request));
        let frames = async move {
            let reply = client?.evaluate(request).await.map_err(failed(node))?;
            Ok(reply.into_inner().map(move |reply| reply.map_err(failed(node))))
        };
        frames.into_stream().try_flatten().boxed()
    })
}
