//! Templates of labels and annotations: Go's `text/template` with the functions of Prometheus. Notifications use
//! the same engine with a [`dialect`] of their own.
//!
//! *Invariants:* output and error messages match Prometheus, except that a template fails if it exceeds a limit on
//! depth, work or output.
//!
//! *Not here:* the state of an alert whose template fails (`rules::alert`).

pub(crate) mod builtins;
pub(crate) mod dialect;
pub(crate) mod exec;
pub(crate) mod format;
pub(crate) mod functions;
mod lexer;
pub(crate) mod library;
pub(crate) mod literal;
pub(crate) mod parser;
mod scope;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod time;
mod tree;
pub(crate) mod value;

use std::collections::BTreeMap;
use std::sync::Arc;

use dialect::{Budget, FunctionContext, FunctionError};
use functions::PROMETHEUS;
pub use functions::string_map;
pub use value::Strings;
pub(crate) use value::{Data, TemplateSample, TemplateValue};

/// The [`Budget`] of one expansion.
const MAX_WORK_BYTES: usize = 128 << 20;

/// Prometheus prepends this to every template. Doing the same keeps the column numbers in error messages equal.
const DEFINITIONS: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}\
                           {{$value := .Value}}";

/// The template of a label or annotation of an alert.
#[derive(Debug, Clone)]
pub(crate) struct Template {
    name: Box<str>,
    text: Box<str>,
    trees: Result<Arc<tree::ParsedTemplate>, String>,
}

/// The result or error of a template query.
pub type TemplateQueryResult = Result<Arc<Vec<Arc<TemplateSample>>>, String>;

/// Template query results, keyed by query text.
pub type TemplateQueryResults = BTreeMap<String, TemplateQueryResult>;

/// Expansion stopped at this query. The caller must run it and expand the template again with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeedsQuery(pub String);

impl Template {
    /// Parses a template of the alert named `alert`.
    pub(crate) fn parse(alert: &str, text: &str) -> Result<Self, String> {
        match Self::unchecked(alert, text) {
            Self { trees: Err(reason), .. } => Err(reason),
            template => Ok(template),
        }
    }

    /// Like [`Self::parse`], but an invalid template expands to its error.
    pub(crate) fn unchecked(alert: &str, text: &str) -> Self {
        let (name, text) = (format!("__alert_{alert}"), format!("{DEFINITIONS}{text}"));
        let trees = parser::parse(&PROMETHEUS, &name, &text).map(Arc::new);
        Self { name: name.into(), text: text.into(), trees }
    }

    /// Expands the template at `now_ms`. As in Prometheus, an execution error is returned as the output.
    pub(crate) fn expand(
        &self,
        data: &Arc<Data>,
        now_ms: i64,
        external_url: Option<&str>,
        results: &TemplateQueryResults,
    ) -> Result<String, NeedsQuery> {
        let trees = match &self.trees {
            Ok(trees) => trees,
            Err(reason) => {
                return Ok(format!("<error expanding template: error parsing template {}: {reason}>", self.name));
            }
        };
        let lookup = |query: &str| results.get(query).cloned();
        let (budget, mut out) = (Budget::new(MAX_WORK_BYTES), String::new());
        let context = FunctionContext {
            external_url,
            query_lookup: &lookup,
            ..FunctionContext::new(&PROMETHEUS, &budget, now_ms)
        };
        let program = exec::Program { name: &self.name, text: &self.text, trees, library: None };
        match program.execute(&TemplateValue::Data(Arc::clone(data)), &context, &mut out) {
            Ok(()) => Ok(out),
            Err(FunctionError::NeedsQuery(query)) => Err(NeedsQuery(query)),
            Err(FunctionError::Failed(reason)) => {
                let name = &self.name;
                Ok(format!("<error expanding template: error executing template {name}: {reason}>"))
            }
        }
    }
}
