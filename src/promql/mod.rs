//! The PromQL parser, planner and query engine.
//!
//! The engine computes all steps of one series at a time, and reads storage only through [`source::Source`]. Start with
//! [`parse`] and [`exec::Engine`]. Where to look:
//!
//! - `lexer`, `token` and `literal`: tokens and their values; `parser`: the grammar; `check`: type checking;
//! - `ast`: the syntax tree; `operator`, `signature` and `value_type`: the language's operators, functions and types;
//! - `printer`, `pretty` and `json`: an AST as one line, as indented text and as JSON;
//! - `duration`: folding of duration expressions; `plan`: the logical plan; `stepwise`: which queries are cacheable;
//! - `exec`: evaluation, including selectors, joins, aggregations, limits, threads and partial results;
//! - `explain`: an AST with the measured cost of each expression; `meaning`: an expression in words;
//! - `functions`: the kernels of PromQL functions;
//! - `source` and `batches`: the storage interface;
//! - `memory`: an in-memory source; `series_values`: the `1+2x3` notation of tests;
//! - `error`: parse errors; `annotations`: warnings and infos; `position`: spans in the query text.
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
//! *Invariants:* outside tests, this module depends only on `error`, `codec` and `model`. No query can overflow
//! the stack, however deeply it nests.
//!
//! *Not here:* reading heads and blocks, caching and distribution (`query`), HTTP (`api`).

pub mod annotations;
pub mod ast;
pub(crate) mod batches;
mod check;
mod compat;
pub mod duration;
pub mod error;
pub mod exec;
pub(crate) mod explain;
pub mod functions;
mod json;
mod lexer;
mod literal;
pub(crate) mod meaning;
pub mod memory;
pub mod operator;
pub mod parser;
pub mod plan;
pub mod position;
pub mod pretty;
mod printer;
pub mod series_values;
pub mod signature;
pub mod source;
pub mod stepwise;
mod token;
pub mod value_type;

pub use crate::model::histogram;
pub use duration::fold_durations;
pub use error::ParseError;
pub use parser::{ParseOptions, parse, parse_metric, parse_selector, parse_within};
