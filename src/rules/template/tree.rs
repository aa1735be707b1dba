//! The syntax tree of a template.
//!
//! *Invariants:* nodes record their byte offset and print as source text, because error messages quote them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::model::labels::Quoted;

/// A part of an action that has a value.
#[derive(Debug, Clone, PartialEq)]
pub struct Expr {
    /// Byte offset in the source.
    pub at: usize,
    pub what: What,
}

#[derive(Debug, Clone, PartialEq)]
pub enum What {
    Dot,
    Nil,
    Bool(bool),
    /// The value and its source text.
    Int(i64, Box<str>),
    /// The value and its source text.
    Float(f64, Box<str>),
    /// The unquoted string and its source text.
    Text(Box<str>, Box<str>),
    /// `.a.b`
    Field(Vec<Box<str>>),
    /// `$x.a.b`: the variable with its `$`, and fields.
    Variable(Box<str>, Vec<Box<str>>),
    /// Field accesses on another expression.
    Chain(Box<Expr>, Vec<Box<str>>),
    /// The name of a function.
    Function(Box<str>),
    Pipeline(Box<Pipeline>),
}

/// An operand with arguments.
#[derive(Debug, Clone, PartialEq)]
pub struct Command {
    pub at: usize,
    /// Never empty.
    pub words: Vec<Expr>,
}

/// A sequence of commands, each receiving the previous command's value.
#[derive(Debug, Clone, PartialEq)]
pub struct Pipeline {
    pub at: usize,
    /// The variables that receive the result.
    pub variables: Vec<Box<str>>,
    /// Whether the variables are assigned (`=`) rather than declared (`:=`).
    pub assigns: bool,
    pub commands: Vec<Command>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    Text(Box<str>),
    Print(Pipeline),
    If(Branch),
    With(Branch),
    Range(Branch),
    /// A template call: the byte offset of the name, the name and the argument.
    Template(usize, Box<str>, Option<Pipeline>),
    Break,
    Continue,
}

/// The pipeline, body and `else` branch of an `if`, `with` or `range`.
#[derive(Debug, Clone, PartialEq)]
pub struct Branch {
    pub pipeline: Pipeline,
    pub body: Vec<Node>,
    pub otherwise: Vec<Node>,
}

/// A parsed template and the named templates that it defines.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Trees {
    pub root: Vec<Node>,
    pub defined: BTreeMap<Box<str>, Arc<Vec<Node>>>,
}

fn fields(f: &mut fmt::Formatter<'_>, fields: &[Box<str>]) -> fmt::Result {
    fields.iter().try_for_each(|field| write!(f, ".{field}"))
}

impl fmt::Display for Expr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.what {
            What::Dot => f.write_str("."),
            What::Nil => f.write_str("nil"),
            What::Bool(b) => write!(f, "{b}"),
            What::Int(_, text) | What::Float(_, text) | What::Text(_, text) => f.write_str(text),
            What::Field(names) => fields(f, names),
            What::Variable(name, names) => {
                f.write_str(name)?;
                fields(f, names)
            }
            What::Chain(of, names) => {
                write!(f, "{of}")?;
                fields(f, names)
            }
            What::Function(name) => f.write_str(name),
            What::Pipeline(pipeline) => write!(f, "({pipeline})"),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, word) in self.words.iter().enumerate() {
            write!(f, "{}{word}", if i == 0 { "" } else { " " })?;
        }
        Ok(())
    }
}

impl fmt::Display for Pipeline {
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
pub struct ShownCall<'a>(pub &'a str, pub Option<&'a Pipeline>);

impl fmt::Display for ShownCall<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{{template {}", Quoted(self.0))?;
        if let Some(data) = self.1 {
            write!(f, " {data}")?;
        }
        f.write_str("}}")
    }
}
