//! Executes a template.
//!
//! *Invariants:* as in Go's `text/template`, an error points at the last node visited. Output and work are limited.
//! Execution never waits: if a query result is missing, it stops and returns the query text.
//!
//! *Not here:* function implementations (`functions`, `builtins`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::format::{print, print_result};
use super::functions::{self, FunctionContext, ParamType};
use super::time::call_method;
use super::tree::{
    Branch, ParsedTemplate, TemplateCallDisplay, TemplateCommand, TemplateExpr, TemplateExprKind, TemplateNode,
    TemplatePipeline,
};
use super::value::{MAX_TEXT_BYTES, TemplateValue};
use crate::model::labels::Quoted;

/// Maximum nesting of node lists, including called templates. Each level uses stack space.
const MAX_DEPTH: usize = 100;
/// Maximum number of nodes executed.
const MAX_STEPS: usize = 1_000_000;
/// Largest integer that `range` iterates over.
const MAX_RANGE_COUNT: i64 = 10_000;
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// Total size of the values that functions may read and return, and that `range` may iterate over.
const MAX_WORK_BYTES: usize = 128 << 20;

/// The reason execution ended early.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ExecInterrupt {
    Failed(String),
    /// The result of this query is needed first.
    NeedsQuery(String),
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

struct TemplateExecutor<'a> {
    name: &'a str,
    text: &'a str,
    trees: &'a ParsedTemplate,
    context: &'a FunctionContext<'a>,
    /// The name of the template being executed. It equals `name`, except during a `template` call.
    template: &'a str,
    site: Option<ErrorSite<'a>>,
    variables: Vec<(&'a str, TemplateValue)>,
    out: String,
    depth: usize,
    steps: usize,
    work_bytes: usize,
}

/// Executes `trees`, parsed from `text`, on `data` and returns the output.
pub(super) fn execute(
    name: &str,
    text: &str,
    trees: &ParsedTemplate,
    data: TemplateValue,
    context: &FunctionContext<'_>,
) -> ExecResult<String> {
    let mut executor = TemplateExecutor {
        name,
        text,
        trees,
        context,
        template: name,
        site: None,
        variables: vec![("$", data.clone())],
        out: String::new(),
        depth: 0,
        steps: 0,
        work_bytes: 0,
    };
    executor.walk(&trees.root, &data)?;
    Ok(executor.out)
}

impl<'a> TemplateExecutor<'a> {
    fn fail<T>(&self, detail: impl AsRef<str>) -> ExecResult<T> {
        let detail = detail.as_ref();
        let Some(site) = self.site else {
            return Err(ExecInterrupt::Failed(format!("template: {}: {detail}", self.name)));
        };
        let (at, source) = match site {
            ErrorSite::Expr(expr) => (expr.offset, expr.to_string()),
            ErrorSite::Command(command) => (command.offset, command.to_string()),
            ErrorSite::Pipeline(pipeline) => (pipeline.offset, pipeline.to_string()),
            ErrorSite::Print(pipeline) => (pipeline.offset, format!("{{{{{pipeline}}}}}")),
            ErrorSite::Call(at, name, data) => (at, TemplateCallDisplay(name, data).to_string()),
        };
        let before = &self.text[..at];
        let line = 1 + before.matches('\n').count();
        let column = before.rfind('\n').map_or(at, |newline| at - newline - 1);
        let (name, template) = (self.name, Quoted(self.template));
        let message = format!("template: {name}:{line}:{column}: executing {template} at <{source}>: {detail}");
        Err(ExecInterrupt::Failed(message))
    }

    fn add_work(&mut self, bytes: usize) -> ExecResult<()> {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
        if self.work_bytes > MAX_WORK_BYTES {
            return self.fail("values are too large or nested too deeply");
        }
        Ok(())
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
            self.steps += 1;
            if self.steps > MAX_STEPS || self.out.len() > MAX_OUTPUT_BYTES {
                return self.fail(format!("more than {MAX_STEPS} steps or {MAX_OUTPUT_BYTES} bytes"));
            }
            match node {
                TemplateNode::Text(text) => self.out.push_str(text),
                TemplateNode::Print(pipeline) => {
                    let value = self.pipeline(dot, pipeline)?;
                    if pipeline.variables.is_empty() {
                        self.site = Some(ErrorSite::Print(pipeline));
                        print_result(&mut self.out, &value);
                    }
                }
                TemplateNode::If(branch) => self.branch(branch, dot, false)?,
                TemplateNode::With(branch) => self.branch(branch, dot, true)?,
                TemplateNode::Range(branch) => self.range(branch, dot)?,
                TemplateNode::Template(at, name, data) => self.call_template((*at, name, data.as_ref()), dot)?,
                TemplateNode::Break => return Err(ExecInterrupt::Break),
                TemplateNode::Continue => return Err(ExecInterrupt::Continue),
            }
        }
        Ok(())
    }

    fn branch(&mut self, branch: &'a Branch, dot: &TemplateValue, is_with: bool) -> ExecResult<()> {
        let scope_start = self.variables.len();
        let value = self.pipeline(dot, &branch.pipeline)?;
        match value.is_true() {
            true => self.walk(&branch.body, if is_with { &value } else { dot })?,
            false => self.walk(&branch.otherwise, dot)?,
        }
        self.variables.truncate(scope_start);
        Ok(())
    }

    fn range(&mut self, branch: &'a Branch, dot: &TemplateValue) -> ExecResult<()> {
        let scope_start = self.variables.len();
        let collection = self.pipeline(dot, &branch.pipeline)?;
        let Some(items) = items(&collection) else {
            let mut printed = String::new();
            print(&mut printed, &collection);
            return self.fail(format!("range can't iterate over {printed}"));
        };
        self.add_work(size_of_val(&*items))?;
        if items.is_empty() {
            let result = self.walk(&branch.otherwise, dot);
            self.variables.truncate(scope_start);
            return result;
        }
        let (body_scope_start, names) = (self.variables.len(), &branch.pipeline.variables);
        for (key, item) in items {
            // With two variables the key comes first.
            let values = if names.len() > 1 { vec![key, item.clone()] } else { vec![item.clone()] };
            for (name, value) in names.iter().zip(values) {
                self.set_variable(name, value);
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
        let trees: &'a ParsedTemplate = self.trees;
        let Some(body) = trees.defined.get(name) else {
            return self.fail(format!("template {} not defined", Quoted(name)));
        };
        let dot = match data {
            Some(data) => self.pipeline(dot, data)?,
            None => TemplateValue::Missing,
        };
        let variables = std::mem::replace(&mut self.variables, vec![("$", dot.clone())]);
        let template = std::mem::replace(&mut self.template, name);
        self.walk(body, &dot)?;
        (self.variables, self.template) = (variables, template);
        Ok(())
    }

    fn set_variable(&mut self, name: &str, value: TemplateValue) {
        if let Some((_, known)) = self.variables.iter_mut().rev().find(|(known, _)| *known == name) {
            *known = value;
        }
    }

    fn pipeline(&mut self, dot: &TemplateValue, pipeline: &'a TemplatePipeline) -> ExecResult<TemplateValue> {
        self.site = Some(ErrorSite::Pipeline(pipeline));
        let mut value = None;
        for command in &pipeline.commands {
            value = Some(self.command(dot, command, value)?);
        }
        let value = value.unwrap_or(TemplateValue::Missing);
        for name in &pipeline.variables {
            match pipeline.assigns {
                true => self.set_variable(name, value.clone()),
                false => self.variables.push((name, value.clone())),
            }
        }
        Ok(value)
    }

    fn command(
        &mut self,
        dot: &TemplateValue,
        command: &'a TemplateCommand,
        piped: Option<TemplateValue>,
    ) -> ExecResult<TemplateValue> {
        let Some((first, arguments)) = command.operands.split_first() else { return Ok(TemplateValue::Missing) };
        match &first.kind {
            TemplateExprKind::Function(name) => {
                self.site = Some(ErrorSite::Expr(first));
                self.call(dot, (name, ErrorSite::Command(command)), arguments, piped)
            }
            TemplateExprKind::Field(_) | TemplateExprKind::Chain(..) | TemplateExprKind::Variable(..) => {
                self.field_chain(dot, first, arguments, piped)
            }
            TemplateExprKind::Pipeline(inner) => {
                self.reject_arguments(first, arguments, piped.is_some())?;
                self.pipeline(dot, inner)
            }
            other => {
                self.site = Some(ErrorSite::Expr(first));
                self.reject_arguments(first, arguments, piped.is_some())?;
                match other {
                    TemplateExprKind::Nil => self.fail("nil is not a command"),
                    _ => self.constant(dot, first),
                }
            }
        }
    }

    fn reject_arguments(&self, first: &TemplateExpr, arguments: &[TemplateExpr], has_piped: bool) -> ExecResult<()> {
        if arguments.is_empty() && !has_piped {
            return Ok(());
        }
        self.fail(format!("can't give argument to non-function {first}"))
    }

    fn constant(&self, dot: &TemplateValue, expr: &TemplateExpr) -> ExecResult<TemplateValue> {
        Ok(match &expr.kind {
            TemplateExprKind::Dot => dot.clone(),
            TemplateExprKind::Bool(b) => TemplateValue::Bool(*b),
            TemplateExprKind::Int(n, _) => TemplateValue::Int(*n),
            TemplateExprKind::Float(v, _) => TemplateValue::Float(*v),
            TemplateExprKind::Text(text, _) => TemplateValue::text(&**text),
            _ => return self.fail(format!("can't evaluate command {}", Quoted(&expr.to_string()))),
        })
    }

    /// Evaluates a field, variable or field chain. The last name may be a method with arguments.
    fn field_chain(
        &mut self,
        dot: &TemplateValue,
        expr: &'a TemplateExpr,
        arguments: &'a [TemplateExpr],
        piped: Option<TemplateValue>,
    ) -> ExecResult<TemplateValue> {
        self.site = Some(ErrorSite::Expr(expr));
        let (mut value, names): (TemplateValue, &'a [Box<str>]) = match &expr.kind {
            TemplateExprKind::Field(names) => (dot.clone(), names),
            TemplateExprKind::Variable(name, names) => {
                let known = self.variables.iter().rev().find(|(known, _)| *known == &**name);
                let value = known.map_or(TemplateValue::Missing, |(_, value)| value.clone());
                if names.is_empty() {
                    self.reject_arguments(expr, arguments, piped.is_some())?;
                    return Ok(value);
                }
                (value, names)
            }
            TemplateExprKind::Chain(receiver, names) => (self.argument(dot, receiver, ParamType::Any)?, names),
            _ => return self.fail("no fields"),
        };
        let Some((method, fields)) = names.split_last() else { return Ok(value) };
        for name in fields {
            value = match value {
                TemplateValue::Time(_) | TemplateValue::Duration(_) => self.method(&value, name, &[])?,
                _ => self.field(&value, name, false)?,
            };
        }
        let has_arguments = !arguments.is_empty() || piped.is_some();
        if let TemplateValue::Time(_) | TemplateValue::Duration(_) = value {
            let mut values = Vec::new();
            for argument in arguments {
                values.push(self.argument(dot, argument, ParamType::Any)?);
            }
            values.extend(piped);
            return self.method(&value, method, &values);
        }
        self.field(&value, method, has_arguments)
    }

    fn method(
        &mut self,
        receiver: &TemplateValue,
        name: &str,
        arguments: &[TemplateValue],
    ) -> ExecResult<TemplateValue> {
        match call_method(receiver, name, arguments) {
            Ok(Some(TemplateValue::Text(text))) => self.add_work(text.len()).map(|()| TemplateValue::Text(text)),
            Ok(Some(value)) => Ok(value),
            Ok(None) => self.fail(format!("can't evaluate field {name} in type {}", receiver.type_name())),
            Err(reason) => self.fail(reason),
        }
    }

    fn field(&self, receiver: &TemplateValue, name: &str, has_arguments: bool) -> ExecResult<TemplateValue> {
        let is_map = matches!(receiver, TemplateValue::Strings(_) | TemplateValue::Arguments(_));
        let found = match receiver {
            TemplateValue::Missing | TemplateValue::Nil => return Ok(TemplateValue::Missing),
            TemplateValue::Strings(map) => Some(TemplateValue::text(map.get(name).map_or("", String::as_str))),
            TemplateValue::Arguments(map) => Some(map.get(name).cloned().unwrap_or(TemplateValue::Missing)),
            TemplateValue::Sample(sample) => match name {
                "Labels" => Some(TemplateValue::Strings(Arc::clone(&sample.labels))),
                "Value" => Some(sample.value.clone()),
                _ => None,
            },
            TemplateValue::Data(data) => match name {
                "Labels" => Some(TemplateValue::Strings(Arc::clone(&data.labels))),
                "ExternalLabels" => Some(TemplateValue::Strings(Arc::clone(&data.external_labels))),
                "ExternalURL" => Some(TemplateValue::Text(Arc::clone(&data.external_url))),
                "Value" => Some(data.value.clone()),
                _ => None,
            },
            _ => None,
        };
        match found {
            Some(_) if has_arguments && is_map => self.fail(format!("{name} is not a method but has arguments")),
            Some(_) if has_arguments => self.fail(format!("{name} has arguments but cannot be invoked as function")),
            Some(value) => Ok(value),
            None => self.fail(format!("can't evaluate field {name} in type {}", receiver.type_name())),
        }
    }

    /// Evaluates an argument for a parameter of type `kind`.
    fn argument(&mut self, dot: &TemplateValue, expr: &'a TemplateExpr, kind: ParamType) -> ExecResult<TemplateValue> {
        self.site = Some(ErrorSite::Expr(expr));
        let value = match &expr.kind {
            TemplateExprKind::Dot => dot.clone(),
            TemplateExprKind::Nil if kind == ParamType::Any => return Ok(TemplateValue::Nil),
            TemplateExprKind::Nil => return self.fail(format!("cannot assign nil to {}", kind.type_name())),
            TemplateExprKind::Field(_) | TemplateExprKind::Variable(..) | TemplateExprKind::Chain(..) => {
                self.field_chain(dot, expr, &[], None)?
            }
            TemplateExprKind::Pipeline(inner) => self.pipeline(dot, inner)?,
            TemplateExprKind::Function(name) => self.call(dot, (name, ErrorSite::Expr(expr)), &[], None)?,
            TemplateExprKind::Text(..) if matches!(kind, ParamType::Any | ParamType::Text) => {
                return self.constant(dot, expr);
            }
            _ if kind == ParamType::Any => return self.constant(dot, expr),
            _ if kind == ParamType::Text => return self.fail(format!("expected string; found {expr}")),
            _ => return self.fail(format!("can't handle {expr} for arg of type {}", kind.type_name())),
        };
        self.check_type(value, kind)
    }

    /// Checks a value against the parameter's type.
    fn check_type(&self, value: TemplateValue, kind: ParamType) -> ExecResult<TemplateValue> {
        match (&value, kind) {
            (TemplateValue::Missing, ParamType::Any) => Ok(TemplateValue::Nil),
            (_, ParamType::Any) | (TemplateValue::Text(_), ParamType::Text) => Ok(value),
            (TemplateValue::Samples(_), ParamType::Samples) | (TemplateValue::Sample(_), ParamType::Sample) => {
                Ok(value)
            }
            (TemplateValue::Missing | TemplateValue::Nil, _) => {
                self.fail(format!("invalid value; expected {}", kind.type_name()))
            }
            _ => {
                let (want, have) = (kind.type_name(), value.type_name());
                self.fail(format!("wrong type for value; expected {want}; got {have}"))
            }
        }
    }

    fn call(
        &mut self,
        dot: &TemplateValue,
        (name, call_site): (&'a str, ErrorSite<'a>),
        arguments: &'a [TemplateExpr],
        piped: Option<TemplateValue>,
    ) -> ExecResult<TemplateValue> {
        let Some(function) = functions::lookup(name) else {
            return self.fail(format!("{} is not a defined function", Quoted(name)));
        };
        let (argument_count, fixed) = (arguments.len() + usize::from(piped.is_some()), function.fixed.len());
        match function.is_variadic {
            true if argument_count < fixed => {
                let have = arguments.len();
                return self.fail(format!("wrong number of args for {name}: want at least {fixed} got {have}"));
            }
            false if argument_count != fixed => {
                return self.fail(format!("wrong number of args for {name}: want {fixed} got {argument_count}"));
            }
            _ => {}
        }
        // `and` and `or` short-circuit.
        if let "and" | "or" = name {
            let mut value = TemplateValue::Missing;
            for argument in arguments {
                value = self.argument(dot, argument, ParamType::Any)?;
                if value.is_true() == (name == "or") {
                    return Ok(value);
                }
            }
            return Ok(piped.unwrap_or(value));
        }
        let kind = |at: usize| function.fixed.get(at).copied().unwrap_or(ParamType::Any);
        let mut values = Vec::with_capacity(argument_count);
        for (at, argument) in arguments.iter().enumerate() {
            values.push(self.argument(dot, argument, kind(at))?);
        }
        if let Some(piped) = piped {
            values.push(self.check_type(piped, kind(argument_count - 1))?);
        }
        // The arguments of `len`, `index` and `first` do not count towards `MAX_WORK_BYTES`: these functions read one
        // element at most, and are common in loops over large results.
        if !matches!(name, "len" | "index" | "first") {
            values.iter().try_for_each(|value| self.add_work(value.size(0).unwrap_or(usize::MAX)))?;
        }
        match (function.run)(&values, self.context) {
            Ok(TemplateValue::Text(text)) if text.len() > MAX_TEXT_BYTES => {
                self.fail(format!("result of {name} is too large"))
            }
            Ok(TemplateValue::Text(text)) => self.add_work(text.len()).map(|()| TemplateValue::Text(text)),
            Ok(value) => Ok(value),
            Err(functions::FunctionError::NeedsQuery(query)) => Err(ExecInterrupt::NeedsQuery(query)),
            Err(functions::FunctionError::Failed(reason)) => {
                self.site = Some(call_site);
                self.fail(format!("error calling {name}: {reason}"))
            }
        }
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
        TemplateValue::List(list) => numbered(list.to_vec()),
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
