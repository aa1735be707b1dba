//! Evaluates query fragments for other nodes, over some of the shards.
//!
//! *Terms:* a *partial* is a fragment's aggregate over the requested shards, which the caller merges with those of other
//! nodes. A *frame* is one message of encoded partials.
//!
//! *Invariants:*
//! - Fragments use the same engine, heads, blocks and node budget as local queries.
//! - Replicas wait for a read index, so every write acknowledged before the request is visible.
//! - A fragment sends no fragments, and reads of remote heads have their own permits, so nodes cannot deadlock.
//! - The caller receives a message at least every [`KEEPALIVE_INTERVAL`]; dropping the stream cancels the evaluation.
//!
//! *Not here:* the client side (`query::remote::fragments_client`), the connection (`api::grpc`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::runtime::Handle;

use super::rounds::{LocalFragments, shapes, to_error};
use super::steps;
use super::wire::{EvaluateRpc, compress};
use crate::env::work::WaitFor;
use crate::error::{Error, Kind};
use crate::meta::{ShardMap, protocol};
use crate::model::{Epoch, ShardId, StepGrid, TenantId};
use crate::peers::{Peers, failed};
use crate::promql::exec::control::Limits;
use crate::promql::exec::partial::{self, Partial, Partials, Shape};
use crate::promql::exec::{Engine, EngineOptions, Times};
use crate::promql::plan::{Fragment, Plan};
use crate::promql::{ParseOptions, parse_within};
use crate::proto::v1::{EvaluateReply, EvaluateRequest, Failure, FragmentReads};
use crate::query::frontend::{AST_BUDGET_DIVISOR, PLAN_BYTES_PER_NODE, Queries};
use crate::query::jobs::active::{ActiveQuery, JobOutput, QueryJob, QueryKind};
use crate::query::partitions::{ShardSubset, sole_shard_map};
use crate::query::querier::Querier;
use crate::query::reader::Reader;
use crate::query::rule::{RuleQuery, marked_request, with_rule};
use crate::query::source::TenantSource;
use crate::store::FetchStats;

/// Interval between empty messages while a fragment is being evaluated.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// Encoded partial results, which count against the query's memory budget until they are sent.
type EncodedPartials = JobOutput<Vec<Vec<u8>>>;

enum FragmentStreamState {
    Working(BoxFuture<'static, Result<EncodedPartials, Error>>),
    Sending(std::vec::IntoIter<Vec<u8>>, Arc<ActiveQuery>),
    Finished,
}

impl Queries {
    /// Serves another node's `Evaluate` request. The last message may carry a failure.
    pub fn evaluate(self: &Arc<Self>, request: EvaluateRequest) -> BoxStream<'static, EvaluateReply> {
        let this = Arc::clone(self);
        let work = with_rule(RuleQuery::current(), async move { this.partials(request).await }).boxed();
        stream::unfold(FragmentStreamState::Working(work), serve).boxed()
    }

    async fn partials(&self, request: EvaluateRequest) -> Result<EncodedPartials, Error> {
        let fragment_request = FragmentRequest::of(request, self.options.limits)?;
        let engine = Engine::new(fragment_request.options).with_helpers(Arc::clone(&self.helpers));
        let (tenant, text, times) =
            (fragment_request.tenant.clone(), fragment_request.text.clone(), Some(Times::Range(fragment_request.grid)));
        let job = QueryJob { tenant, kind: QueryKind::Fragment, text, times };
        let label_cache = Arc::clone(&self.label_cache);
        let work = move |querier: &Arc<Querier>, active: &Arc<ActiveQuery>, runtime: &Handle| {
            let before = active.budget.held();
            let source = querier.source(active).with_label_cache(label_cache);
            let frames = fragment_request.evaluate(&engine, source, active, runtime)?;
            active.budget.set_held(before + frames.iter().map(|p| p.len() as u64).sum::<u64>());
            Ok(frames)
        };
        self.job(&Reader::UNRESTRICTED, job, None, work).await.map_err(|e: Error| match RuleQuery::current() {
            // After `Unavailable` the caller would ask each replica in turn, and each would wait for the bucket.
            Some(rule) if rule.take_bucket_failure() => Error::new(Kind::Limited, e.message),
            _ => e,
        })
    }
}

async fn serve(state: FragmentStreamState) -> Option<(EvaluateReply, FragmentStreamState)> {
    let (mut frames, active) = match state {
        FragmentStreamState::Working(mut work) => match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
            Err(_) => return Some((EvaluateReply::default(), FragmentStreamState::Working(work))),
            Ok(Ok(JobOutput { value, active })) => (value.into_iter(), active),
            Ok(Err(e)) => {
                let failure = Some(Failure::from(&e));
                return Some((EvaluateReply { failure, ..EvaluateReply::default() }, FragmentStreamState::Finished));
            }
        },
        FragmentStreamState::Sending(frames, active) => (frames, active),
        FragmentStreamState::Finished => return None,
    };
    let (data, raw_bytes) = compress(frames.next()?);
    let reads = frames.as_slice().is_empty().then(|| reads_of(&active.fetched));
    Some((EvaluateReply { data, raw_bytes, failure: None, reads }, FragmentStreamState::Sending(frames, active)))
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

/// A validated `EvaluateRequest`. Its `nodes` identify the fragments in the query plan; they are not cluster nodes.
struct FragmentRequest {
    tenant: TenantId,
    text: String,
    grid: StepGrid,
    parser_options: ParseOptions,
    options: EngineOptions,
    nodes: Vec<u32>,
    map: ShardMap,
    shard_ids: Vec<u32>,
}

impl FragmentRequest {
    fn of(request: EvaluateRequest, local_limit: Limits) -> Result<Self, Error> {
        let invalid = |message: String| Error::new(Kind::Invalid, message);
        if request.version != partial::VERSION {
            let message = format!(
                "the request uses fragment format version {}, this node uses {}",
                request.version,
                partial::VERSION
            );
            return Err(Error::new(Kind::Unavailable, message));
        }
        let tenant = TenantId::one_or_union(&request.tenant).map_err(invalid)?;
        let EvaluateRequest { start, end, step, .. } = request;
        if step < 1 || end < start || request.lookback < 0 {
            let message = format!("steps from {start} to {end} by {step}, lookback {}", request.lookback);
            return Err(invalid(message));
        }
        let parser_options = ParseOptions {
            experimental_functions: request.experimental_functions,
            extended_range_selectors: request.extended_range_selectors,
            fill_modifiers: request.fill_modifiers,
            long_patterns: true,
        };
        let capped = |requested: u64, local_limit: usize| {
            usize::try_from(requested).map_or(local_limit, |requested| requested.min(local_limit))
        };
        let limits = Limits {
            max_samples: capped(request.max_samples, local_limit.max_samples),
            max_bytes: capped(request.max_bytes, local_limit.max_bytes),
        };
        let options = EngineOptions {
            lookback: request.lookback,
            limits,
            delayed_name_removal: request.delayed_name_removal,
            use_start_timestamps: request.use_start_timestamps,
            type_and_unit_labels: request.type_and_unit_labels,
            hours_span: request.hours_span,
            ..EngineOptions::default()
        };
        let (grid, text) = (StepGrid { start, end, step }, request.query);
        let map = ShardMap { epoch: Epoch(request.epoch), shards: request.shards };
        Ok(Self {
            tenant,
            text,
            grid,
            parser_options,
            options,
            nodes: request.nodes,
            map,
            shard_ids: request.shard_ids,
        })
    }

    /// Evaluates the requested fragments, or without any the whole query, and encodes the partial results.
    fn evaluate(
        &self,
        engine: &Engine,
        source: TenantSource,
        active: &Arc<ActiveQuery>,
        runtime: &Handle,
    ) -> Result<Vec<Vec<u8>>, Error> {
        let (plan, fragments) = self.plan(engine, active)?;
        // `hours_span` is `None` if the query must not use hourly summaries.
        let source = source.with_rollups(self.options.hours_span.is_some());
        if fragments.is_empty() {
            let fetched =
                runtime.wait_for(engine.select(&source, &plan, |_| true, &active.cancel)).map_err(to_error)?;
            let (times, meter) = (Times::Range(self.grid), Some(Arc::clone(&active.budget) as _));
            let result = engine
                .evaluate_selected(&plan, (fetched, Partials::default()), times, &active.cancel, meter)
                .map_err(to_error)?;
            let not_joinable = || Error::new(Kind::Internal, "the result cannot be joined with those of other steps");
            let partial = steps::to_partial(result, self.grid).ok_or_else(not_joinable)?;
            return encode(&[partial], vec![steps::shape(self.grid)], active);
        }
        let local = runtime.wait_for(source.local());
        let state = source.querier.meta.current();
        // The caller's shard ids are valid only if this node has the same shard map and no resharding is under way.
        let map = sole_shard_map(&state, &self.tenant).filter(|sole| sole.map == self.map);
        let subset = map.map(|map| ShardSubset::of(map, |shard| self.shard_ids.contains(&shard.0)));
        let subset = subset.filter(|subset| self.shard_ids.iter().all(|n| subset.has(ShardId(*n))));
        let no_replica = || Error::new(Kind::Unavailable, "not all of the shards have a caught-up replica here");
        // Callers of earlier releases look for a replica, and try the next one after a refusal.
        let is_readable = |subset: &ShardSubset| {
            state.protocol_level() >= protocol::FAN_OUT || subset.shards().all(|shard| local.has(subset.group(shard)))
        };
        let subset = subset.filter(is_readable).ok_or_else(no_replica)?;
        let here = LocalFragments { engine, plan: &plan, fragments: &fragments, source: &source, active, runtime };
        let partials = here.evaluate(&here.rounds(&subset))?;
        encode(&partials, shapes(&plan, &fragments), active)
    }

    /// Plans the query and finds the requested fragments.
    fn plan(&self, engine: &Engine, active: &ActiveQuery) -> Result<(Plan, Vec<Fragment>), Error> {
        let invalid = |e: &dyn std::fmt::Display| Error::new(Kind::Invalid, e.to_string());
        let max_ast_bytes = self.options.limits.max_bytes / AST_BUDGET_DIVISOR;
        let parsed = active
            .budget
            .with_temporary_charge(|admit| parse_within(&self.text, self.parser_options, max_ast_bytes, admit));
        let ast = parsed?.map_err(|e| invalid(&e))?;
        active.budget.charge((ast.heap_bytes() + PLAN_BYTES_PER_NODE * ast.nodes.len()) as u64)?;
        let plan = engine.plan(&ast, Times::Range(self.grid)).map_err(|e| invalid(&e))?;
        let all = plan.fragments();
        let find = |node: &u32| all.iter().find(|f| f.node.0 == *node).copied();
        let fragments: Option<Vec<Fragment>> = self.nodes.iter().map(find).collect();
        let plan_mismatch = || Error::new(Kind::Unavailable, "this node planned the query differently");
        fragments.map(|fragments| (plan, fragments)).ok_or_else(plan_mismatch)
    }
}

fn encode(partials: &[Partial], shapes: Vec<Shape>, active: &ActiveQuery) -> Result<Vec<Vec<u8>>, Error> {
    active.record_cost(|s| {
        s.series += partials.iter().map(|p| p.end.series_read).sum::<u64>();
        s.samples += partials.iter().map(|p| p.end.samples_read).sum::<u64>();
    });
    // Encoding holds the rows in memory twice.
    let bytes = partials.iter().zip(shapes).flat_map(|(p, shape)| p.rows.iter().map(move |r| r.bytes(shape)));
    active.budget.charge(2 * bytes.sum::<usize>() as u64)?;
    partial::encode_chunks(partials).ok_or_else(|| Error::new(Kind::Internal, "an annotation cannot be merged"))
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
