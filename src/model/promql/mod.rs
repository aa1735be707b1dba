//! The syntax of PromQL. Settings, deletes and retention rules hold selectors, and need no engine.
//!
//! - `lexer`, `token` and `literal`: tokens and their values; `parser`: the grammar; `check`: type checking;
//! - `ast`: the syntax tree; `operator`, `signature` and `value_type`: the language's operators, functions and types;
//! - `printer`, `pretty` and `json`: an AST as one line, as indented text and as JSON;
//! - `duration`: folding of duration expressions; `error`: parse errors; `position`: spans in the query text.
//!
//! *Invariants:* no query can overflow the stack, however deeply it nests.
//!
//! *Not here:* planning and evaluation (the crate `promql`, which re-exports these modules).

pub mod ast;
mod check;
pub mod duration;
pub mod error;
mod json;
mod lexer;
mod literal;
pub mod operator;
pub mod parser;
pub mod position;
pub mod pretty;
mod printer;
pub mod signature;
mod token;
pub mod value_type;

pub use duration::fold_durations;
pub use error::ParseError;
pub use parser::{ParseOptions, parse, parse_metric, parse_selector, parse_within};
