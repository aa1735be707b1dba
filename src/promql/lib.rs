//! The planner and the engine of PromQL.
//!
//! The engine computes all steps of one series at a time, and reads storage only through [`source::Source`]. Start with
//! [`parse`] and [`exec::Engine`]. Where to look:
//!
//! - `parser`, `ast` and the rest of the syntax: re-exported from the crate `model`;
//! - `plan`: the logical plan; `stepwise`: which queries are cacheable;
//! - `exec`: evaluation, including selectors, joins, aggregations, limits, threads and partial results;
//! - `explain`: an AST with the measured cost of each expression; `meaning`: an expression in words;
//! - `functions`: the kernels of PromQL functions;
//! - `source` and `batches`: the storage interface;
//! - `memory`: an in-memory source; `series_values`: the `1+2x3` notation of tests;
//! - `annotations`: warnings and infos; `reference`: a slow evaluator, for tests.
//!
//! *Terms:*
//! - *step*: one evaluation timestamp; *grid*: all steps of a query or subquery;
//! - *window*: the time range that a selector reads for one step (unrelated to a head's window);
//! - *node*: an element of an AST or plan; a server is a *cluster node*;
//! - *hours*: hourly summaries of a series (`model::hours`), which some range functions read instead of raw samples;
//! - *entangled*: a step's result may depend on other steps, so it cannot be cached on its own.
//!
//! *Flow:*
//! 1. [`parse`] turns the query text into a type-checked AST.
//! 2. [`exec::Engine::plan`] resolves times and builds a plan.
//! 3. [`exec::Engine::fetch`] selects the plan's series from a source.
//! 4. [`exec::Engine::evaluate`] computes the result and its annotations.
//!
//! *Invariants:* no query can overflow the stack, however deeply it nests.
//!
//! *Not here:* reading heads and blocks, caching and distribution (`query`), HTTP (`api`).

pub mod annotations;
pub mod batches;
pub mod exec;
pub mod explain;
pub mod functions;
pub mod meaning;
pub mod memory;
pub mod plan;
#[cfg(any(test, feature = "testkit"))]
pub mod reference;
pub mod series_values;
pub mod source;
pub mod stepwise;

pub use metrolith_model::histogram;
#[doc(inline)]
pub use metrolith_model::promql::{
    ParseError, ParseOptions, ast, duration, error, fold_durations, operator, parse, parse_metric, parse_selector,
    parse_within, parser, position, pretty, signature, value_type,
};
