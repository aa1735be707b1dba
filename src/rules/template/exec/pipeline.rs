//! Evaluates pipelines: constants, variables, fields, methods and function calls.
//!
//! *Invariants:* a function runs only on arguments of the number and types that it declares.
//!
//! *Not here:* control flow and output (`exec`).

use std::sync::Arc;

use super::super::dialect::{FunctionError, ParamType, Reads};
use super::super::time::call_method;
use super::super::tree::{TemplateCommand, TemplateExpr, TemplateExprKind, TemplatePipeline};
use super::super::value::{MAX_TEXT_BYTES, TemplateValue, total};
use super::{ErrorSite, ExecInterrupt, ExecResult, STEP_BYTES, TemplateExecutor};
use metrolith_model::labels::Quoted;

impl<'a> TemplateExecutor<'a> {
    pub(super) fn pipeline(
        &mut self,
        dot: &TemplateValue,
        pipeline: &'a TemplatePipeline,
    ) -> ExecResult<TemplateValue> {
        self.site = Some(ErrorSite::Pipeline(pipeline));
        let mut value = None;
        for command in &pipeline.commands {
            self.add_work(STEP_BYTES)?;
            value = Some(self.command(dot, command, value)?);
        }
        let value = value.unwrap_or(TemplateValue::Missing);
        for name in &pipeline.variables {
            match pipeline.assigns {
                true => self.set_variable(name, &value)?,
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
            TemplateExprKind::Text(text, _) => TemplateValue::Text(Arc::clone(text)),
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
                let value = self.variable(name)?.cloned().unwrap_or(TemplateValue::Missing);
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
        self.add_work(method.len())?;
        for name in fields {
            self.add_work(name.len())?;
            value = match value {
                TemplateValue::Time(_) | TemplateValue::Duration(_) | TemplateValue::Object(_) => {
                    self.method(&value, name, &[])?
                }
                _ => self.field(&value, name, false)?,
            };
        }
        let has_arguments = !arguments.is_empty() || piped.is_some();
        if let TemplateValue::Time(_) | TemplateValue::Duration(_) | TemplateValue::Object(_) = value {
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
        let result = match receiver {
            TemplateValue::Object(object) => object.member(name, arguments, &|bytes| self.context.budget.spend(bytes)),
            _ => call_method(receiver, name, arguments),
        };
        match result {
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
        self.add_work(STEP_BYTES)?;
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
        let Some(function) = (self.context.dialect.functions)(name) else {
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
        let size = match function.reads {
            Reads::Everything => total(values.iter().map(|value| value.size(0))),
            Reads::Structure => total(values.iter().map(|value| value.structure_size(0))),
            Reads::OneElement => Some(0),
        };
        self.add_work(size.unwrap_or(usize::MAX))?;
        match (function.run)(&values, self.context) {
            Ok(TemplateValue::Text(text)) if text.len() > MAX_TEXT_BYTES => {
                self.fail(format!("result of {name} is too large"))
            }
            Ok(TemplateValue::Text(text)) => self.add_work(text.len()).map(|()| TemplateValue::Text(text)),
            Ok(value) => Ok(value),
            Err(FunctionError::NeedsQuery(query)) => Err(ExecInterrupt::NeedsQuery(query)),
            Err(FunctionError::Failed(reason)) => {
                self.site = Some(call_site);
                self.fail(format!("error calling {name}: {reason}"))
            }
        }
    }
}
