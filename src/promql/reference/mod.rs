//! PromQL written for clarity: the oracle the fast engine is compared with.
//!
//! It walks the syntax tree and evaluates every expression one step and one series at a time, from plain sample lists.
//! Nothing is cached, shared between steps or stored by column, so each function reads like its PromQL definition.
//! In these modules a *window* is the time range of a range vector at one step, not a head's 2 h window.
//! With *delayed name removal* (Prometheus' `promql-delayed-name-removal`), an operation only marks the metric name for
//! removal, and the name is removed at the end of the query.
//!
//! - `value`: expression values; `data`: sample selection; `evaluator`: the tree walk;
//! - `matching` and `elements`: binary operators; `aggregate` and `ranking`: aggregations;
//! - `range_call`: functions of range vectors (`over_time`, `rate`, `extended`, `trend`);
//! - `call`: functions of instant vectors (`float_math`, `relabel`, `classic`, `native`, `info`);
//! - `running`: sums, means, variances and quantiles of floats; `unpacked` and `trim`: native histogram arithmetic;
//! - `durations`: duration expressions; `annotations`: the texts of warnings and infos.
//!
//! *Invariants:* it uses no evaluation code from `promql::exec`, `promql::plan` or `promql::functions`. Only the syntax
//! tree, the result types and basic native histogram arithmetic are shared, so a bug shows up as a difference.
//!
//! *Not here:* speed, limits, cancellation.

mod aggregate;
mod annotations;
mod call;
mod classic;
mod data;
mod durations;
mod elements;
mod evaluator;
pub(crate) mod exact;
mod extended;
mod float_math;
mod info;
mod matching;
mod native;
mod over_time;
mod range_call;
mod ranking;
mod rate;
mod relabel;
mod running;
mod trend;
mod trim;
mod unpacked;
mod value;

use std::collections::HashSet;

use crate::annotations::Annotations;
use crate::ast::Ast;
use crate::exec::error::Error;
use crate::exec::result::{InstantSample, QueryResult, QueryStats, QueryValue, RangeSeries};
use crate::exec::{EngineOptions, Times};
use crate::memory::MemorySource;
use evaluator::Evaluator;
use metrolith_model::Labels;
use value::{ReferenceValue, Sample, StepSeries};

#[derive(Debug, Clone, Default)]
pub struct Reference {
    options: EngineOptions,
}

impl Reference {
    /// Creates an evaluator. The limits in `options` are ignored.
    pub fn new(options: EngineOptions) -> Self {
        Self { options }
    }

    /// Evaluates a parsed and type-checked query over everything stored in `data`.
    pub fn query(&self, data: &MemorySource, ast: &Ast, times: Times) -> Result<QueryResult, Error> {
        let grid = times.grid();
        let mut ast = ast.clone();
        durations::fold(&mut ast, grid)?;
        // The selectors that need only the count and sum of histograms. Prometheus does not decode their buckets, which
        // affects the reset hints.
        let mut without_buckets = HashSet::new();
        evaluator::without_buckets(&ast, ast.root, None, &mut without_buckets);
        let annotations = Annotations::default();
        let mut evaluator =
            Evaluator { ast: &ast, data, options: self.options, query: grid, without_buckets, annotations };
        let value = evaluator.eval(ast.root, grid)?;
        let value = match times {
            Times::Instant(t) => instant_result(value, t)?,
            Times::Range(_) => QueryValue::Matrix(range_result(value)?),
        };
        Ok(QueryResult { value, annotations: evaluator.annotations, stats: QueryStats::default() })
    }
}

fn instant_result(value: ReferenceValue, t: i64) -> Result<QueryValue, Error> {
    Ok(match value {
        ReferenceValue::Scalar(steps) => QueryValue::Scalar(t, steps.get(&t).copied().unwrap_or(f64::NAN)),
        ReferenceValue::Text(bytes) => QueryValue::String(t, bytes),
        ReferenceValue::Matrix(series) => QueryValue::Matrix(range_result(ReferenceValue::Matrix(series))?),
        ReferenceValue::Vector(series) => {
            let mut out: Vec<InstantSample> = Vec::new();
            for (labels, samples) in series.into_iter().map(final_labels) {
                let Some((_, sample)) = samples.into_iter().next() else { continue };
                if out.iter().any(|s| s.labels == labels) {
                    return Err(Error::same_labels());
                }
                out.push(InstantSample { labels, t, sample });
            }
            QueryValue::Vector(out)
        }
    })
}

/// Returns the series in label order. Series that became equal through name removal are merged, provided that they
/// never have a sample at the same time.
fn range_result(value: ReferenceValue) -> Result<Vec<RangeSeries>, Error> {
    let series = match value {
        ReferenceValue::Scalar(steps) => {
            let samples = steps.into_iter().map(|(t, v)| (t, Sample::Float(v))).collect();
            vec![StepSeries { labels: Labels::empty(), is_name_dropped: false, samples }]
        }
        ReferenceValue::Vector(series) | ReferenceValue::Matrix(series) => series,
        ReferenceValue::Text(_) => return Err(Error::query("BUG: a range query cannot return a string")),
    };
    let with_final_labels = series.into_iter().map(final_labels);
    let merged = value::merge(
        with_final_labels.map(|(labels, samples)| StepSeries { labels, is_name_dropped: false, samples }).collect(),
    )?;
    let mut out: Vec<RangeSeries> = merged.into_iter().map(range_series).collect();
    out.retain(|s| !s.floats.is_empty() || !s.histograms.is_empty());
    out.sort_by(|a, b| a.labels.cmp(&b.labels));
    Ok(out)
}

fn final_labels(series: StepSeries) -> (Labels, value::StepSamples) {
    let labels = if series.is_name_dropped { value::without_metadata(&series.labels) } else { series.labels };
    (labels, series.samples)
}

fn range_series(series: StepSeries) -> RangeSeries {
    let mut out = RangeSeries { labels: series.labels, ..RangeSeries::default() };
    for (t, sample) in series.samples {
        match sample {
            Sample::Float(v) => out.floats.push((t, v)),
            Sample::Histogram(h) => out.histograms.push((t, h)),
        }
    }
    out
}
