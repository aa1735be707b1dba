//! Templates of labels and annotations: Go's `text/template` with the functions of Prometheus.
//!
//! *Invariants:* output and error messages match Prometheus, except that a template fails if it exceeds a limit on
//! depth, work or output.
//!
//! *Not here:* the state of an alert whose template fails (`rules::alert`).

mod builtins;
mod exec;
mod format;
mod functions;
mod lexer;
mod parser;
pub(crate) mod quote;
#[cfg(test)]
mod tests;
mod time;
mod tree;
mod value;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use functions::string_map;
pub(crate) use value::{Data, Strings, TemplateSample, TemplateValue};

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
pub(crate) type TemplateQueryResult = Result<Arc<Vec<Arc<TemplateSample>>>, String>;

/// Template query results, keyed by query text.
pub(crate) type TemplateQueryResults = BTreeMap<String, TemplateQueryResult>;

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
        let trees = parser::parse(&name, &text).map(Arc::new);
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
        let context = functions::FunctionContext { now_ms, external_url, query_lookup: &lookup };
        match exec::execute(&self.name, &self.text, trees, TemplateValue::Data(Arc::clone(data)), &context) {
            Ok(text) => Ok(text),
            Err(exec::ExecInterrupt::NeedsQuery(query)) => Err(NeedsQuery(query)),
            Err(exec::ExecInterrupt::Failed(reason)) => {
                let name = &self.name;
                Ok(format!("<error expanding template: error executing template {name}: {reason}>"))
            }
            // Unreachable: the parser rejects `break` and `continue` outside a `range`.
            Err(exec::ExecInterrupt::Break | exec::ExecInterrupt::Continue) => Ok(String::new()),
        }
    }
}
