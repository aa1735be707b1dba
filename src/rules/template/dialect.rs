//! What a user of the engine supplies: functions, limits, and the place for the output.
//!
//! *Invariants:* all that a template allocates or scans is charged to a [`Budget`], which thus bounds its memory and
//! its time.
//!
//! *Not here:* the types that a dialect adds (`value::TemplateObject`).

use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;

use super::format::print_result;
use super::value::{TemplateSample, TemplateValue};

/// The functions and limits of one kind of template.
pub(crate) struct Dialect {
    /// Looks up a function, including Go's built-ins.
    pub functions: fn(&str) -> Option<TemplateFunction>,
    /// Maximum number of nodes executed.
    pub max_steps: usize,
    pub max_output_bytes: usize,
}

/// The work that templates may still do, in bytes read or allocated.
#[derive(Debug)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Cell::new(bytes))
    }

    pub(crate) fn spend(&self, bytes: usize) -> Result<(), &'static str> {
        self.0.set(self.0.get().checked_sub(bytes).ok_or("values are too large or nested too deeply")?);
        Ok(())
    }
}

/// Receives what a template writes.
pub(crate) trait TemplateOutput {
    /// Appends the template's own text.
    fn literal(&mut self, text: &str);
    /// Appends the result of an action. `last_function` names the function that ends its pipeline, or is empty.
    fn value(&mut self, value: &TemplateValue, last_function: &str);
    fn written_bytes(&self) -> usize;
}

impl TemplateOutput for String {
    fn literal(&mut self, text: &str) {
        self.push_str(text);
    }

    fn value(&mut self, value: &TemplateValue, _: &str) {
        print_result(self, value);
    }

    fn written_bytes(&self) -> usize {
        self.len()
    }
}

/// Looks up the result of a template query. Returns `None` if the query has not run yet.
type QueryLookup<'a> = &'a dyn Fn(&str) -> Option<Result<Arc<Vec<Arc<TemplateSample>>>, String>>;

/// The inputs available to functions besides their arguments.
#[derive(Clone, Copy)]
pub(crate) struct FunctionContext<'a> {
    pub dialect: &'a Dialect,
    pub budget: &'a Budget,
    /// The evaluation time.
    pub now_ms: i64,
    /// Execution succeeds early once the output is longer than this.
    pub wanted_bytes: Option<usize>,
    /// The cluster's external URL. Functions that need it fail if it is `None`.
    pub external_url: Option<&'a str>,
    pub query_lookup: QueryLookup<'a>,
    /// State that only the dialect's own functions know.
    pub extension: &'a dyn Any,
}

impl<'a> FunctionContext<'a> {
    pub(crate) fn new(dialect: &'a Dialect, budget: &'a Budget, now_ms: i64) -> Self {
        Self {
            dialect,
            budget,
            now_ms,
            wanted_bytes: None,
            external_url: None,
            query_lookup: &|_| None,
            extension: &(),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum FunctionError {
    Failed(String),
    /// The result of this query is missing.
    NeedsQuery(String),
}

impl From<String> for FunctionError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

impl From<&str> for FunctionError {
    fn from(reason: &str) -> Self {
        Self::Failed(reason.to_owned())
    }
}

pub(crate) type FunctionResult = Result<TemplateValue, FunctionError>;

/// The type of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParamType {
    Any,
    Text,
    Samples,
    Sample,
}

impl ParamType {
    /// The Go type name.
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Any => "interface {}",
            Self::Text => "string",
            Self::Samples => "template.queryResult",
            Self::Sample => "*template.sample",
        }
    }
}

/// How much of its arguments a function is charged for. Loops pass large values to functions that hardly read them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reads {
    Everything,
    /// Lists and maps, but not the contents of the strings and objects in them.
    Structure,
    OneElement,
}

type Implementation = fn(&[TemplateValue], &FunctionContext<'_>) -> FunctionResult;

#[derive(Clone, Copy)]
pub(crate) struct TemplateFunction {
    /// The types of the required parameters.
    pub fixed: &'static [ParamType],
    /// Whether more arguments may follow.
    pub is_variadic: bool,
    pub reads: Reads,
    pub run: Implementation,
}

impl TemplateFunction {
    pub(crate) fn new(fixed: &'static [ParamType], run: Implementation) -> Self {
        Self { fixed, is_variadic: false, reads: Reads::Everything, run }
    }

    pub(crate) fn variadic(self) -> Self {
        Self { is_variadic: true, ..self }
    }

    pub(crate) fn reading(self, reads: Reads) -> Self {
        Self { reads, ..self }
    }
}
