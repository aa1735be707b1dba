//! The syntax tree of a template.
//!
//! *Invariants:* operands, commands and pipelines record their byte offset and print as source text, because error
//! messages quote them.
//!
//! *Not here:* parsing (`parser`), execution (`exec`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use metrolith_model::labels::Quoted;

/// An operand of a command, such as a constant, a field or a function name.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TemplateExpr {
    /// Byte offset in the source.
    pub offset: usize,
    pub kind: TemplateExprKind,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum TemplateExprKind {
    Dot,
    Nil,
    Bool(bool),
    /// The value and its source text.
    Int(i64, Box<str>),
    /// The value and its source text.
    Float(f64, Box<str>),
    /// The unquoted string and its source text.
    Text(Arc<str>, Box<str>),
    /// `.a.b`
    Field(Vec<Box<str>>),
    /// `$x.a.b`: the variable's name, including the `$`, and the field names.
    Variable(Box<str>, Vec<Box<str>>),
    /// Field accesses on another expression.
    Chain(Box<TemplateExpr>, Vec<Box<str>>),
    /// The name of a function.
    Function(Box<str>),
    Pipeline(Box<TemplatePipeline>),
}

/// One stage of a pipeline. The first operand is a function, method or value; the others are its arguments.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TemplateCommand {
    pub offset: usize,
    /// Never empty.
    pub operands: Vec<TemplateExpr>,
}

/// A sequence of commands, each receiving the previous command's value.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TemplatePipeline {
    pub offset: usize,
    /// The variables that receive the result.
    pub variables: Vec<Box<str>>,
    /// Whether the variables are assigned (`=`) rather than declared (`:=`).
    pub assigns: bool,
    pub commands: Vec<TemplateCommand>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum TemplateNode {
    Text(Box<str>),
    Print(TemplatePipeline),
    /// An `if` and each `else if`. Only the last has an `else`. They do not nest, so a chain may be of any length.
    If(Vec<Branch>),
    With(Vec<Branch>),
    Range(Branch),
    /// A template call: the byte offset of the name, the name and the argument.
    Template(usize, Box<str>, Option<TemplatePipeline>),
    Break,
    Continue,
}

/// The pipeline, body and `else` branch of an `if`, `with` or `range`.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Branch {
    pub pipeline: TemplatePipeline,
    pub body: Vec<TemplateNode>,
    pub otherwise: Vec<TemplateNode>,
}

/// A parsed template and the named templates that it defines.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ParsedTemplate {
    pub(super) root: Vec<TemplateNode>,
    pub(super) defined: BTreeMap<Box<str>, Arc<Vec<TemplateNode>>>,
}

impl TemplatePipeline {
    /// The name of the function that the last command calls.
    pub(super) fn last_function(&self) -> Option<&str> {
        match &self.commands.last()?.operands.first()?.kind {
            TemplateExprKind::Function(name) => Some(name),
            _ => None,
        }
    }
}

fn fields(f: &mut fmt::Formatter<'_>, fields: &[Box<str>]) -> fmt::Result {
    fields.iter().try_for_each(|field| write!(f, ".{field}"))
}

impl fmt::Display for TemplateExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            TemplateExprKind::Dot => f.write_str("."),
            TemplateExprKind::Nil => f.write_str("nil"),
            TemplateExprKind::Bool(b) => write!(f, "{b}"),
            TemplateExprKind::Int(_, text) | TemplateExprKind::Float(_, text) | TemplateExprKind::Text(_, text) => {
                f.write_str(text)
            }
            TemplateExprKind::Field(names) => fields(f, names),
            TemplateExprKind::Variable(name, names) => {
                f.write_str(name)?;
                fields(f, names)
            }
            TemplateExprKind::Chain(receiver, names) => {
                write!(f, "{receiver}")?;
                fields(f, names)
            }
            TemplateExprKind::Function(name) => f.write_str(name),
            TemplateExprKind::Pipeline(pipeline) => write!(f, "({pipeline})"),
        }
    }
}

impl fmt::Display for TemplateCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, operand) in self.operands.iter().enumerate() {
            write!(f, "{}{operand}", if i == 0 { "" } else { " " })?;
        }
        Ok(())
    }
}

impl fmt::Display for TemplatePipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            write!(f, "{} {} ", self.variables.join(", "), if self.assigns { "=" } else { ":=" })?;
        }
        for (i, command) in self.commands.iter().enumerate() {
            write!(f, "{}{command}", if i == 0 { "" } else { " | " })?;
        }
        Ok(())
    }
}

/// Displays a template call as source text.
pub(super) struct TemplateCallDisplay<'a>(pub &'a str, pub Option<&'a TemplatePipeline>);

impl fmt::Display for TemplateCallDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{{template {}", Quoted(self.0))?;
        if let Some(data) = self.1 {
            write!(f, " {data}")?;
        }
        f.write_str("}}")
    }
}
