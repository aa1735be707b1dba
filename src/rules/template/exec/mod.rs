//! Executes a template.
//!
//! *Invariants:* as in Go's `text/template`, an error points at the last node visited. Output and work are limited.
//! Execution never waits: if a query result is missing, it stops and returns the query text.
//!
//! *Not here:* expressions (`pipeline`), function implementations (`functions`, `builtins`).

mod pipeline;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::dialect::{Dialect, FunctionContext, FunctionError, TemplateOutput};
use super::format::print;
use super::functions::text;
use super::library::TemplateLibrary;
use super::tree::{
    Branch, ParsedTemplate, TemplateCallDisplay, TemplateCommand, TemplateExpr, TemplateNode, TemplatePipeline,
};
use super::value::{TemplateValue, Underlying};
use metrolith_model::labels::Quoted;

/// Maximum nesting of node lists, including called templates. Each level uses stack space.
const MAX_DEPTH: usize = 100;
/// Largest integer that `range` iterates over.
const MAX_RANGE_COUNT: i64 = 10_000;
/// The work charged for each node, command and argument, besides the size of its values.
const STEP_BYTES: usize = 8;

/// The reason execution ended early.
#[derive(Debug, Clone, PartialEq)]
enum ExecInterrupt {
    Failed(String),
    /// The result of this query is needed first.
    NeedsQuery(String),
    /// The caller wants no more output.
    Enough,
    Break,
    Continue,
}

type ExecResult<T> = Result<T, ExecInterrupt>;

/// The node that an error message points at.
#[derive(Clone, Copy)]
enum ErrorSite<'a> {
    Expr(&'a TemplateExpr),
    Command(&'a TemplateCommand),
    Pipeline(&'a TemplatePipeline),
    Print(&'a TemplatePipeline),
    Call(usize, &'a str, Option<&'a TemplatePipeline>),
}

/// A template to execute.
#[derive(Clone, Copy)]
pub(crate) struct Program<'a> {
    pub name: &'a str,
    pub text: &'a str,
    /// The result of parsing `text`.
    pub trees: &'a ParsedTemplate,
    /// The templates that it may call besides its own.
    pub library: Option<&'a TemplateLibrary>,
}

/// The template being executed, and the file that defines it.
#[derive(Clone, Copy)]
struct Origin<'a> {
    template: &'a str,
    file: &'a str,
    text: &'a str,
}

struct TemplateExecutor<'a> {
    program: Program<'a>,
    context: &'a FunctionContext<'a>,
    origin: Origin<'a>,
    site: Option<ErrorSite<'a>>,
    variables: Vec<(&'a str, TemplateValue)>,
    out: &'a mut dyn TemplateOutput,
    depth: usize,
    steps: usize,
}

impl Program<'_> {
    pub(crate) fn execute(
        self,
        data: &TemplateValue,
        context: &FunctionContext<'_>,
        out: &mut dyn TemplateOutput,
    ) -> Result<(), FunctionError> {
        let origin = Origin { template: self.name, file: self.name, text: self.text };
        // Every template of a rule declares four more.
        let mut variables = Vec::with_capacity(8);
        variables.push(("$", data.clone()));
        let mut executor =
            TemplateExecutor { program: self, context, origin, site: None, variables, out, depth: 0, steps: 0 };
        match executor.walk(&self.trees.root, data) {
            Err(ExecInterrupt::Failed(reason)) => Err(FunctionError::Failed(reason)),
            Err(ExecInterrupt::NeedsQuery(query)) => Err(FunctionError::NeedsQuery(query)),
            // The parser rejects `break` and `continue` outside a `range`.
            Ok(()) | Err(ExecInterrupt::Enough | ExecInterrupt::Break | ExecInterrupt::Continue) => Ok(()),
        }
    }
}

impl<'a> TemplateExecutor<'a> {
    #[cold]
    fn fail<T>(&self, detail: impl AsRef<str>) -> ExecResult<T> {
        let detail = detail.as_ref();
        let Some(site) = self.site else {
            return Err(ExecInterrupt::Failed(format!("template: {}: {detail}", self.origin.file)));
        };
        let (at, source) = match site {
            ErrorSite::Expr(expr) => (expr.offset, expr.to_string()),
            ErrorSite::Command(command) => (command.offset, command.to_string()),
            ErrorSite::Pipeline(pipeline) => (pipeline.offset, pipeline.to_string()),
            ErrorSite::Print(pipeline) => (pipeline.offset, format!("{{{{{pipeline}}}}}")),
            ErrorSite::Call(at, name, data) => (at, TemplateCallDisplay(name, data).to_string()),
        };
        let before = &self.origin.text[..at];
        let line = 1 + before.matches('\n').count();
        let column = before.rfind('\n').map_or(at, |newline| at - newline - 1);
        let (name, template) = (self.origin.file, Quoted(self.origin.template));
        let message = format!("template: {name}:{line}:{column}: executing {template} at <{source}>: {detail}");
        Err(ExecInterrupt::Failed(message))
    }

    fn add_work(&self, bytes: usize) -> ExecResult<()> {
        self.context.budget.spend(bytes).or_else(|reason| self.fail(reason))
    }

    /// Charges for reading all of a value.
    fn add_size(&self, value: &TemplateValue) -> ExecResult<()> {
        self.add_work(value.size(0).unwrap_or(usize::MAX))
    }

    fn step(&mut self) -> ExecResult<()> {
        let (Dialect { max_steps, max_output_bytes, .. }, written) = (self.context.dialect, self.out.written_bytes());
        if self.context.wanted_bytes.is_some_and(|wanted| written > wanted) {
            return Err(ExecInterrupt::Enough);
        }
        self.steps += 1;
        if self.steps > *max_steps || written > *max_output_bytes {
            return self.fail(format!("more than {max_steps} steps or {max_output_bytes} bytes"));
        }
        self.add_work(STEP_BYTES)
    }

    fn walk(&mut self, nodes: &'a [TemplateNode], dot: &TemplateValue) -> ExecResult<()> {
        if self.depth == MAX_DEPTH {
            return self.fail(format!("exceeded maximum template depth ({MAX_DEPTH})"));
        }
        self.depth += 1;
        let result = self.walk_nodes(nodes, dot);
        self.depth -= 1;
        result
    }

    fn walk_nodes(&mut self, nodes: &'a [TemplateNode], dot: &TemplateValue) -> ExecResult<()> {
        for node in nodes {
            self.step()?;
            match node {
                TemplateNode::Text(text) => {
                    self.add_work(text.len())?;
                    self.out.literal(text);
                }
                TemplateNode::Print(pipeline) => {
                    let value = self.pipeline(dot, pipeline)?;
                    if pipeline.variables.is_empty() {
                        self.site = Some(ErrorSite::Print(pipeline));
                        self.add_size(&value)?;
                        self.out.value(&value, pipeline.last_function().unwrap_or_default());
                    }
                }
                TemplateNode::If(branches) => self.branch(branches, dot, false)?,
                TemplateNode::With(branches) => self.branch(branches, dot, true)?,
                TemplateNode::Range(branch) => self.range(branch, dot)?,
                TemplateNode::Template(at, name, data) => self.call_template((*at, name, data.as_ref()), dot)?,
                TemplateNode::Break => return Err(ExecInterrupt::Break),
                TemplateNode::Continue => return Err(ExecInterrupt::Continue),
            }
        }
        Ok(())
    }

    fn branch(&mut self, branches: &'a [Branch], dot: &TemplateValue, is_with: bool) -> ExecResult<()> {
        let scope_start = self.variables.len();
        for branch in branches {
            let value = self.pipeline(dot, &branch.pipeline)?;
            if value.is_true() {
                self.walk(&branch.body, if is_with { &value } else { dot })?;
                break;
            }
            self.walk(&branch.otherwise, dot)?;
        }
        self.variables.truncate(scope_start);
        Ok(())
    }

    fn range(&mut self, branch: &'a Branch, dot: &TemplateValue) -> ExecResult<()> {
        let scope_start = self.variables.len();
        let collection = self.pipeline(dot, &branch.pipeline)?;
        let Some(items) = items(&collection) else {
            self.add_size(&collection)?;
            let mut printed = String::new();
            print(&mut printed, &collection);
            return self.fail(format!("range can't iterate over {printed}"));
        };
        self.add_work(size_of_val(&*items))?;
        // Iterating over a map copies its text.
        if let Some((TemplateValue::Text(_), _)) = items.first() {
            self.add_work(items.iter().map(|(key, item)| text(key).len() + text(item).len()).sum())?;
        }
        if items.is_empty() {
            let result = self.walk(&branch.otherwise, dot);
            self.variables.truncate(scope_start);
            return result;
        }
        let (body_scope_start, names) = (self.variables.len(), &branch.pipeline.variables);
        for (key, item) in items {
            // With two variables the key comes first.
            for (name, value) in names.iter().zip([if names.len() > 1 { &key } else { &item }, &item]) {
                self.set_variable(name, value)?;
            }
            let result = self.walk(&branch.body, &item);
            self.variables.truncate(body_scope_start);
            match result {
                Err(ExecInterrupt::Break) => break,
                Ok(()) | Err(ExecInterrupt::Continue) => {}
                Err(interrupt) => return Err(interrupt),
            }
        }
        self.variables.truncate(scope_start);
        Ok(())
    }

    fn call_template(
        &mut self,
        (at, name, data): (usize, &'a str, Option<&'a TemplatePipeline>),
        dot: &TemplateValue,
    ) -> ExecResult<()> {
        self.site = Some(ErrorSite::Call(at, name, data));
        self.add_work(name.len())?;
        let Some((body, origin)) = self.definition(name) else {
            return self.fail(format!("template {} not defined", Quoted(name)));
        };
        let dot = match data {
            Some(data) => self.pipeline(dot, data)?,
            None => TemplateValue::Missing,
        };
        let variables = std::mem::replace(&mut self.variables, vec![("$", dot.clone())]);
        // A site is an offset in the text of its origin, so both change together.
        let (origin, site) = (std::mem::replace(&mut self.origin, origin), self.site);
        if !std::ptr::eq(origin.text, self.origin.text) {
            self.site = None;
        }
        self.walk(body, &dot)?;
        (self.variables, self.origin, self.site) = (variables, origin, site);
        Ok(())
    }

    fn definition(&self, template: &'a str) -> Option<(&'a [TemplateNode], Origin<'a>)> {
        let Program { name, text, trees, library } = self.program;
        if let Some(body) = trees.defined.get(template) {
            return Some((body, Origin { template, file: name, text }));
        }
        let found = library?.get(template)?;
        Some((&found.body, Origin { template, file: &found.file, text: &found.text }))
    }

    fn variable(&mut self, name: &str) -> ExecResult<Option<&mut TemplateValue>> {
        self.add_work(self.variables.len() * name.len().div_ceil(64))?;
        Ok(self.variables.iter_mut().rev().find(|(known, _)| *known == name).map(|(_, value)| value))
    }

    fn set_variable(&mut self, name: &str, value: &TemplateValue) -> ExecResult<()> {
        if let Some(known) = self.variable(name)? {
            *known = value.clone();
        }
        Ok(())
    }
}

/// The keys and values that `range` iterates over, or `None` if the value is not iterable.
fn items(collection: &TemplateValue) -> Option<Vec<(TemplateValue, TemplateValue)>> {
    let numbered = |values: Vec<TemplateValue>| (0..).map(TemplateValue::Int).zip(values).collect();
    let keyed = |map: &BTreeMap<String, TemplateValue>| {
        map.iter().map(|(k, v)| (TemplateValue::text(&**k), v.clone())).collect()
    };
    Some(match collection {
        TemplateValue::Missing | TemplateValue::Nil => Vec::new(),
        value if let Some(list) = value.as_list() => numbered(list.to_vec()),
        TemplateValue::Object(object) if let Underlying::Map(entries) = object.underlying() => {
            entries.map(|(k, v)| (TemplateValue::text(k), TemplateValue::text(v))).collect()
        }
        TemplateValue::Samples(samples) => {
            numbered(samples.iter().map(|sample| TemplateValue::Sample(Arc::clone(sample))).collect())
        }
        TemplateValue::Strings(map) => {
            map.iter().map(|(k, v)| (TemplateValue::text(&**k), TemplateValue::text(&**v))).collect()
        }
        TemplateValue::Arguments(map) => keyed(map),
        TemplateValue::Int(n) if *n <= MAX_RANGE_COUNT => {
            (0..*n).map(|i| (TemplateValue::Int(i), TemplateValue::Int(i))).collect()
        }
        _ => return None,
    })
}
