//! The JSON for the parameter `explain`: each expression with its meaning and cost, and the data that was read.
//!
//! An attempt's `division` is `undivided`, `shares` (a small query on the nodes with its shards), `pieces` or `rounds`.
//! `sliceSeconds` is the length of its slices, and `runs` their number. A failed attempt has its `error`, and the
//! `remedy` that the node then looked for.
//!
//! *Invariants:* a figure that was not measured is null. The notes name every reason for which a figure of this query
//! is incomplete. An explanation has at most [`MAX_NODES`] expressions.
//!
//! *Not here:* measuring (`promql::exec::profile`, `query::storage::read_trace`), the tree (`promql::explain`).

use serde_json::{Map, Value, json};

use super::text::parse_text;
use crate::http::app::App;
use crate::http::reply::ApiError;
use metrolith_promql::ast::{Ast, Expr};
use metrolith_promql::exec::error::Remedy;
use metrolith_promql::exec::profile::Profile;
use metrolith_promql::explain::{ExplainedExpr, explain};
use metrolith_promql::meaning::meaning;
use metrolith_query::ActiveQuery;
use metrolith_query::evaluation::observers::Explanation;
use metrolith_query::storage::read_trace::{Attempt, ReadCost, SelectorReads, SourceKind, selector_text};

const MAX_NODES: usize = 1000;
/// Every expression repeats the text of its operands, so the whole texts would take quadratic space.
const MAX_TEXT_CHARS: usize = 200;

/// A query that is being explained.
pub(super) struct Explainer {
    ast: Ast,
    pub explanation: Explanation,
}

impl Explainer {
    pub(super) fn new(app: &App, text: &str) -> Result<Self, ApiError> {
        let ast = parse_text(app, text).map_err(|e| ApiError::parameter("query", e))?;
        let nodes = explain(&ast, &Profile::default()).len();
        if nodes > MAX_NODES {
            let problem = format!("the query has {nodes} expressions, and at most {MAX_NODES} can be explained");
            return Err(ApiError::parameter("explain", problem));
        }
        Ok(Self { ast, explanation: app.queries.new_explanation() })
    }

    /// Describes the query after it has run.
    pub(super) fn describe(&self, active: &ActiveQuery) -> Value {
        let (profile, reads) = (self.explanation.profiler.profile(), self.explanation.reads.selectors());
        let (nodes, cost) = (explain(&self.ast, &profile), *active.cost.lock());
        let selectors: Vec<&String> = reads.keys().collect();
        json!({
            "query": &*self.ast.text,
            "fetchSeconds": cost.prepare.as_secs_f64(),
            "evaluationSeconds": cost.evaluate.as_secs_f64(),
            "notes": notes(&profile, &nodes),
            "attempts": self.explanation.reads.attempts().iter().map(describe_attempt).collect::<Vec<_>>(),
            "nodes": nodes.iter().map(|node| describe_node(&self.ast, node, &selectors)).collect::<Vec<_>>(),
            "reads": reads.iter().map(|(selector, reads)| describe_reads(selector, reads)).collect::<Vec<_>>(),
        })
    }
}

/// `selectors` are the sorted texts of the selectors that were read.
fn describe_node(ast: &Ast, node: &ExplainedExpr, selectors: &[&String]) -> Value {
    let (span, cost) = (ast.span(node.id), node.cost);
    let text = ast.text.get(span.start as usize..span.end as usize).unwrap_or_default();
    let (read, output) = (cost.and_then(|cost| cost.read), cost.and_then(|cost| cost.output));
    let selector = ast.selector(node.id).map(|selector| selector_text(&selector.matchers));
    let kind = match ast.expr(node.id) {
        Expr::Number { .. } | Expr::Duration(_) => "number",
        Expr::String(_) => "string",
        Expr::Vector(_) => "selector",
        Expr::Matrix(_) => "range_selector",
        Expr::Subquery(_) => "subquery",
        Expr::Unary { .. } | Expr::Paren(_) => "unary",
        Expr::Binary(_) => "binary",
        Expr::Aggregate(_) => "aggregation",
        Expr::Call(_) => "call",
    };
    json!({
        "parent": node.parent,
        "depth": node.depth,
        "kind": kind,
        "type": ast.value_type(node.id).raw_name(),
        "start": span.start,
        "end": span.end,
        "text": text.chars().take(MAX_TEXT_CHARS).collect::<String>(),
        "meaning": meaning(ast, node.id),
        "seriesIn": node.series_in,
        "seriesOut": output.map(|output| output.series),
        "samplesRead": read.map(|read| read.samples),
        "samplesOut": output.map(|output| output.samples),
        "seconds": cost.map(|cost| cost.time.as_secs_f64()),
        "totalSeconds": node.total_time.map(|time| time.as_secs_f64()),
        "read": selector.and_then(|selector| selectors.binary_search(&&selector).ok()),
        "reused": cost.is_some_and(|cost| cost.is_reused),
        // Earlier releases left out the figures of other nodes.
        "partial": false,
    })
}

fn describe_attempt((attempt, runs): &(Attempt, u64)) -> Value {
    let remedy = attempt.failure.as_ref().map(|(_, remedy)| match remedy {
        Remedy::SmallerPieces => "smaller_pieces",
        Remedy::FewerSteps => "fewer_steps",
        Remedy::Undivided => "undivided",
        Remedy::RawSamples => "raw_samples",
        Remedy::Nothing => "nothing",
    });
    json!({
        "division": attempt.division,
        "sliceSeconds": attempt.slice_ms.map(|ms| ms / 1000),
        "estimated": attempt.is_estimated,
        "runs": runs,
        "error": attempt.failure.as_ref().map(|(error, _)| error),
        "remedy": remedy,
    })
}

fn describe_reads(selector: &str, reads: &SelectorReads) -> Value {
    let totals = reads.totals.iter().map(|(kind, cost)| (kind_name(*kind).to_owned(), describe_cost(cost)));
    let sources = reads.sources.iter().map(|((kind, name), cost)| {
        let mut source = describe_cost(cost);
        source["kind"] = kind_name(*kind).into();
        source["name"] = name.as_str().into();
        source
    });
    json!({
        "selector": selector,
        "seconds": reads.time.as_secs_f64(),
        "totals": totals.collect::<Map<_, _>>(),
        "sources": sources.collect::<Vec<_>>(),
        "sourcesOmitted": reads.omitted,
    })
}

fn kind_name(kind: SourceKind) -> &'static str {
    match kind {
        SourceKind::Head => "head",
        SourceKind::RemoteHead => "remote_head",
        SourceKind::Block => "block",
        SourceKind::Rollup => "rollup",
    }
}

fn describe_cost(ReadCost { reads, series, fetched }: &ReadCost) -> Value {
    json!({
        "reads": reads,
        "series": series,
        "bucketBytes": fetched.bytes,
        "bucketRequests": fetched.requests,
        "cacheHits": fetched.cache_hits,
        "cacheMisses": fetched.cache_misses,
    })
}

fn notes(profile: &Profile, nodes: &[ExplainedExpr]) -> Vec<String> {
    let mut notes =
        vec!["The query ran on one thread and without the results cache, so it may be slower than usual.".into()];
    let remote_samples = profile.costs.values().filter_map(|cost| cost.remote_samples).reduce(|a, b| a + b);
    notes.extend(remote_samples.map(|samples| {
        format!("Other nodes read {samples} of the samples. Their times are added, although they ran side by side.")
    }));
    if profile.evaluations > 1 {
        notes.push(format!(
            "The query ran in {} time slices to save memory; its attempts say why. Series counts are those of the largest \
             slice, and the reads include failed attempts.",
            profile.evaluations
        ));
    }
    if nodes.iter().any(|node| node.cost.is_none()) {
        notes.push("Expressions without figures were evaluated as part of their parent, or not needed.".into());
    }
    notes
}
