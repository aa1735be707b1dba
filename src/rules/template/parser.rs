//! Parses template tokens into syntax trees.
//!
//! *Invariants:* errors match Go's `text/template` word for word, because users search for them. Nesting is limited.
//!
//! *Not here:* tokenising (`lexer`), function implementations (`functions`).

use std::sync::Arc;

use super::dialect::Dialect;
use super::lexer::{TemplateLexer, TemplateToken, TemplateTokenKind};
use super::literal::{parse_integer, unquote};
use super::scope::Scope;
use super::tree::{
    Branch, ParsedTemplate, TemplateCommand, TemplateExpr, TemplateExprKind, TemplateNode, TemplatePipeline,
};
use metrolith_model::labels::Quoted;
use metrolith_model::number::parse_float;

/// Maximum nesting of actions and parentheses.
const MAX_DEPTH: usize = 100;

/// Parses a template. `name` appears in error messages.
pub(crate) fn parse(dialect: &Dialect, name: &str, text: &str) -> Result<ParsedTemplate, String> {
    let mut parser = TemplateParser {
        dialect,
        name,
        lexer: TemplateLexer::new(text),
        lookahead: Vec::new(),
        line: 1,
        variables: Scope::default(),
        range_depth: 0,
        depth: 0,
        trees: ParsedTemplate::default(),
    };
    parser.parse_root()?;
    Ok(parser.trees)
}

struct TemplateParser<'a> {
    dialect: &'a Dialect,
    name: &'a str,
    lexer: TemplateLexer<'a>,
    /// Stack of lookahead tokens, with the next one on top.
    lookahead: Vec<TemplateToken>,
    /// Line of the last token.
    line: usize,
    variables: Scope,
    /// Number of enclosing `range` actions.
    range_depth: usize,
    depth: usize,
    trees: ParsedTemplate,
}

/// The action that terminates a list of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockEnd {
    End,
    Else,
}

impl BlockEnd {
    fn as_str(self) -> &'static str {
        if self == Self::End { "{{end}}" } else { "{{else}}" }
    }
}

/// One element of a node list: a node, a definition, or the action that terminates the list.
enum ListElement {
    Node(TemplateNode),
    /// A `define` action, which adds no node.
    Definition,
    End(BlockEnd),
}

type TemplateParseResult<T> = Result<T, String>;

impl TemplateParser<'_> {
    fn fail<T>(&self, message: impl AsRef<str>) -> TemplateParseResult<T> {
        Err(format!("template: {}:{}: {}", self.name, self.line, message.as_ref()))
    }

    fn next(&mut self) -> TemplateToken {
        let token = self.lookahead.pop().unwrap_or_else(|| self.lexer.next());
        self.line = token.line;
        token
    }

    fn next_non_space(&mut self) -> TemplateToken {
        loop {
            let token = self.next();
            if token.kind != TemplateTokenKind::Space {
                return token;
            }
        }
    }

    fn push_back(&mut self, token: TemplateToken) {
        self.lookahead.push(token);
    }

    fn peek(&mut self) -> TemplateToken {
        let token = self.next();
        self.push_back(token.clone());
        token
    }

    fn peek_non_space(&mut self) -> TemplateToken {
        let token = self.next_non_space();
        self.push_back(token.clone());
        token
    }

    fn unexpected<T>(&self, token: &TemplateToken, context: &str) -> TemplateParseResult<T> {
        match token.kind {
            TemplateTokenKind::Error => self.fail(&token.text),
            _ => self.fail(format!("unexpected {} in {context}", token.describe())),
        }
    }

    fn expect_close(&mut self, context: &str) -> TemplateParseResult<()> {
        let token = self.next_non_space();
        if token.kind == TemplateTokenKind::Close { Ok(()) } else { self.unexpected(&token, context) }
    }

    /// Runs `work` one nesting level deeper, enforcing the depth limit.
    fn nested<T>(&mut self, work: impl FnOnce(&mut Self) -> TemplateParseResult<T>) -> TemplateParseResult<T> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return self.fail(format!("nested deeper than {MAX_DEPTH}"));
        }
        let result = work(self);
        self.depth -= 1;
        result
    }

    fn parse_root(&mut self) -> TemplateParseResult<()> {
        while self.peek().kind != TemplateTokenKind::Eof {
            match self.element()? {
                ListElement::Node(node) => self.trees.root.push(node),
                ListElement::Definition => {}
                ListElement::End(end) => return self.fail(format!("unexpected {}", end.as_str())),
            }
        }
        Ok(())
    }

    fn list(&mut self) -> TemplateParseResult<(Vec<TemplateNode>, BlockEnd)> {
        let mut nodes = Vec::new();
        while self.peek_non_space().kind != TemplateTokenKind::Eof {
            match self.element()? {
                ListElement::Node(node) => nodes.push(node),
                ListElement::Definition => {}
                ListElement::End(end) => return Ok((nodes, end)),
            }
        }
        self.fail("unexpected EOF")
    }

    fn element(&mut self) -> TemplateParseResult<ListElement> {
        let token = self.next();
        match token.kind {
            TemplateTokenKind::Text => Ok(ListElement::Node(TemplateNode::Text(token.text.into()))),
            TemplateTokenKind::Open => self.nested(Self::action),
            _ => self.unexpected(&token, "input"),
        }
    }

    fn action(&mut self) -> TemplateParseResult<ListElement> {
        let token = self.next_non_space();
        if token.kind != TemplateTokenKind::Keyword {
            self.push_back(token);
            return Ok(ListElement::Node(TemplateNode::Print(self.pipeline("command", TemplateTokenKind::Close)?)));
        }
        Ok(match token.text.as_str() {
            "if" => ListElement::Node(TemplateNode::If(self.branches("if")?)),
            "with" => ListElement::Node(TemplateNode::With(self.branches("with")?)),
            "range" => ListElement::Node(TemplateNode::Range(self.branches("range")?.remove(0))),
            "end" => {
                self.expect_close("end")?;
                ListElement::End(BlockEnd::End)
            }
            "else" => {
                // `else if` leaves its `if` to `branches`.
                if !(self.next_is_keyword("if") || self.next_is_keyword("with")) {
                    self.expect_close("else")?;
                }
                ListElement::End(BlockEnd::Else)
            }
            "define" => self.definition()?,
            "block" => self.block()?,
            "template" => self.template_call()?,
            word => ListElement::Node(self.loop_control(word)?),
        })
    }

    fn loop_control(&mut self, word: &str) -> TemplateParseResult<TemplateNode> {
        let action_text = format!("{{{{{word}}}}}");
        self.expect_close(&action_text)?;
        if self.range_depth == 0 {
            return self.fail(format!("{action_text} outside {{{{range}}}}"));
        }
        Ok(if word == "break" { TemplateNode::Break } else { TemplateNode::Continue })
    }

    /// Parses an `if`, `with` or `range`, and each `else if` or `else with` that follows it.
    fn branches(&mut self, context: &str) -> TemplateParseResult<Vec<Branch>> {
        let (scope_start, mut branches) = (self.variables.mark(), Vec::with_capacity(1));
        loop {
            let pipeline = self.pipeline(context, TemplateTokenKind::Close)?;
            let range_levels = usize::from(context == "range");
            self.range_depth += range_levels;
            let (body, end) = self.list()?;
            self.range_depth -= range_levels;
            let continues = end == BlockEnd::Else && context != "range" && self.next_is_keyword(context);
            let otherwise = if end == BlockEnd::End || continues { Vec::new() } else { self.otherwise()? };
            branches.push(Branch { pipeline, body, otherwise });
            if !continues {
                self.variables.leave(scope_start);
                return Ok(branches);
            }
            self.next_non_space();
        }
    }

    fn next_is_keyword(&mut self, word: &str) -> bool {
        let next = self.peek_non_space();
        next.kind == TemplateTokenKind::Keyword && next.text == word
    }

    fn otherwise(&mut self) -> TemplateParseResult<Vec<TemplateNode>> {
        match self.list()? {
            (nodes, BlockEnd::End) => Ok(nodes),
            (_, end) => self.fail(format!("expected end; found {}", end.as_str())),
        }
    }

    /// Parses a quoted name, and returns it with its byte offset.
    fn quoted_name(&mut self, context: &str) -> TemplateParseResult<(usize, Box<str>)> {
        let token = self.next_non_space();
        match token.kind {
            TemplateTokenKind::Quoted | TemplateTokenKind::Raw => Ok((token.offset, self.unquoted(&token)?)),
            _ => self.unexpected(&token, context),
        }
    }

    fn definition(&mut self) -> TemplateParseResult<ListElement> {
        let (_, name) = self.quoted_name("define clause")?;
        self.expect_close("define clause")?;
        let body = self.definition_body("define clause")?;
        self.trees.defined.insert(name, Arc::new(body));
        Ok(ListElement::Definition)
    }

    fn definition_body(&mut self, context: &str) -> TemplateParseResult<Vec<TemplateNode>> {
        // A definition cannot access the variables of the enclosing template.
        let outer = (std::mem::take(&mut self.variables), std::mem::take(&mut self.range_depth));
        let (body, end) = self.list()?;
        (self.variables, self.range_depth) = outer;
        if end == BlockEnd::End { Ok(body) } else { self.fail(format!("unexpected {} in {context}", end.as_str())) }
    }

    fn block(&mut self) -> TemplateParseResult<ListElement> {
        let (at, name) = self.quoted_name("block clause")?;
        let data = self.pipeline("block clause", TemplateTokenKind::Close)?;
        let body = self.definition_body("block clause")?;
        self.trees.defined.insert(name.clone(), Arc::new(body));
        Ok(ListElement::Node(TemplateNode::Template(at, name, Some(data))))
    }

    fn template_call(&mut self) -> TemplateParseResult<ListElement> {
        const CONTEXT: &str = "template clause";
        let (at, name) = self.quoted_name(CONTEXT)?;
        let next = self.next_non_space();
        let data = match next.kind {
            TemplateTokenKind::Close => None,
            _ => {
                self.push_back(next);
                Some(self.pipeline(CONTEXT, TemplateTokenKind::Close)?)
            }
        };
        Ok(ListElement::Node(TemplateNode::Template(at, name, data)))
    }

    fn pipeline(&mut self, context: &str, end: TemplateTokenKind) -> TemplateParseResult<TemplatePipeline> {
        let at = self.peek_non_space().offset;
        let mut pipeline =
            TemplatePipeline { offset: at, variables: Vec::new(), assigns: false, commands: Vec::with_capacity(1) };
        while self.declaration(context, &mut pipeline)? {}
        loop {
            let token = self.next_non_space();
            match token.kind {
                kind if kind == end => break,
                TemplateTokenKind::Bool
                | TemplateTokenKind::Rune
                | TemplateTokenKind::Dot
                | TemplateTokenKind::Field
                | TemplateTokenKind::Identifier
                | TemplateTokenKind::Number
                | TemplateTokenKind::Nil
                | TemplateTokenKind::Raw
                | TemplateTokenKind::Quoted
                | TemplateTokenKind::Variable
                | TemplateTokenKind::LeftParen => {
                    self.push_back(token);
                    let command = self.nested(Self::command)?;
                    pipeline.commands.push(command);
                }
                _ => return self.unexpected(&token, context),
            }
        }
        if pipeline.commands.is_empty() {
            return self.fail(format!("missing value for {context}"));
        }
        let is_constant = |command: &TemplateCommand| {
            let first = command.operands.first().map(|operand| &operand.kind);
            matches!(
                first,
                Some(
                    TemplateExprKind::Bool(_)
                        | TemplateExprKind::Dot
                        | TemplateExprKind::Nil
                        | TemplateExprKind::Int(..)
                        | TemplateExprKind::Float(..)
                        | TemplateExprKind::Text(..)
                )
            )
        };
        match pipeline.commands.iter().skip(1).position(is_constant) {
            Some(at) => self.fail(format!("non executable command in pipeline stage {}", at + 2)),
            None => Ok(pipeline),
        }
    }

    /// Parses a variable that the pipeline declares or assigns. Returns whether another one follows.
    fn declaration(&mut self, context: &str, pipeline: &mut TemplatePipeline) -> TemplateParseResult<bool> {
        let variable = self.peek_non_space();
        if variable.kind != TemplateTokenKind::Variable {
            return Ok(false);
        }
        self.next_non_space();
        let after = self.next();
        let next = if after.kind == TemplateTokenKind::Space { self.next_non_space() } else { after.clone() };
        let is_comma = next.kind == TemplateTokenKind::Char && next.text == ",";
        if !(matches!(next.kind, TemplateTokenKind::Assign | TemplateTokenKind::Declare) || is_comma) {
            self.push_back(next);
            if after.kind == TemplateTokenKind::Space {
                self.push_back(after);
            }
            self.push_back(variable);
            return Ok(false);
        }
        pipeline.assigns = next.kind == TemplateTokenKind::Assign;
        pipeline.variables.push(variable.text.clone().into());
        self.variables.declare(&variable.text);
        if !is_comma {
            return Ok(false);
        }
        if context != "range" || pipeline.variables.len() > 1 {
            return self.fail(format!("too many declarations in {context}"));
        }
        match self.peek_non_space().kind {
            TemplateTokenKind::Variable | TemplateTokenKind::Close | TemplateTokenKind::RightParen => Ok(true),
            _ => self.fail("range can only initialize variables"),
        }
    }

    fn command(&mut self) -> TemplateParseResult<TemplateCommand> {
        let mut command = TemplateCommand { offset: self.peek_non_space().offset, operands: Vec::with_capacity(1) };
        loop {
            if let Some(operand) = self.operand()? {
                command.operands.push(operand);
            }
            let token = self.next();
            match token.kind {
                TemplateTokenKind::Space => {
                    self.peek_non_space();
                    continue;
                }
                TemplateTokenKind::Close | TemplateTokenKind::RightParen => self.push_back(token),
                TemplateTokenKind::Pipe => {}
                _ => return self.unexpected(&token, "operand"),
            }
            break;
        }
        if command.operands.is_empty() { self.fail("empty command") } else { Ok(command) }
    }

    /// Parses a term and any field accesses on it.
    fn operand(&mut self) -> TemplateParseResult<Option<TemplateExpr>> {
        let Some(mut term) = self.term()? else { return Ok(None) };
        let first = self.peek();
        if first.kind != TemplateTokenKind::Field {
            return Ok(Some(term));
        }
        let mut names: Vec<Box<str>> = Vec::new();
        while self.peek().kind == TemplateTokenKind::Field {
            names.push(self.next().text[1..].into());
        }
        let at = first.offset;
        term = match term.kind {
            TemplateExprKind::Field(mut before) => {
                before.extend(names);
                TemplateExpr { offset: at, kind: TemplateExprKind::Field(before) }
            }
            TemplateExprKind::Variable(name, mut before) => {
                before.extend(names);
                TemplateExpr { offset: at, kind: TemplateExprKind::Variable(name, before) }
            }
            TemplateExprKind::Bool(_)
            | TemplateExprKind::Text(..)
            | TemplateExprKind::Int(..)
            | TemplateExprKind::Float(..)
            | TemplateExprKind::Nil
            | TemplateExprKind::Dot => {
                let quoted = Quoted(&term.to_string()).to_string();
                return self.fail(format!("unexpected . after term {quoted}"));
            }
            _ => TemplateExpr { offset: at, kind: TemplateExprKind::Chain(Box::new(term), names) },
        };
        Ok(Some(term))
    }

    fn term(&mut self) -> TemplateParseResult<Option<TemplateExpr>> {
        let token = self.next_non_space();
        let expr_kind = match token.kind {
            TemplateTokenKind::Identifier if (self.dialect.functions)(&token.text).is_none() => {
                return self.fail(format!("function {} not defined", token.quoted_text()));
            }
            TemplateTokenKind::Identifier => TemplateExprKind::Function(token.text.into()),
            TemplateTokenKind::Dot => TemplateExprKind::Dot,
            TemplateTokenKind::Nil => TemplateExprKind::Nil,
            TemplateTokenKind::Variable if !self.variables.contains(&token.text) => {
                return self.fail(format!("undefined variable {}", token.quoted_text()));
            }
            TemplateTokenKind::Variable => TemplateExprKind::Variable(token.text.into(), Vec::new()),
            TemplateTokenKind::Field => TemplateExprKind::Field(vec![token.text[1..].into()]),
            TemplateTokenKind::Bool => TemplateExprKind::Bool(token.text == "true"),
            TemplateTokenKind::Number => self.number(&token)?,
            TemplateTokenKind::Rune => {
                let text = self.unquoted(&token)?;
                let mut characters = text.chars();
                match (characters.next(), characters.next()) {
                    (Some(only), None) => TemplateExprKind::Int(i64::from(only as u32), token.text.into()),
                    _ => return self.fail(format!("malformed character constant: {}", token.text)),
                }
            }
            TemplateTokenKind::Quoted | TemplateTokenKind::Raw => {
                TemplateExprKind::Text(self.unquoted(&token)?.into(), token.text.into())
            }
            TemplateTokenKind::LeftParen => {
                let pipeline =
                    self.nested(|parser| parser.pipeline("parenthesized pipeline", TemplateTokenKind::RightParen))?;
                return Ok(Some(TemplateExpr {
                    offset: pipeline.offset,
                    kind: TemplateExprKind::Pipeline(Box::new(pipeline)),
                }));
            }
            _ => {
                self.push_back(token);
                return Ok(None);
            }
        };
        Ok(Some(TemplateExpr { offset: token.offset, kind: expr_kind }))
    }

    fn unquoted(&self, token: &TemplateToken) -> TemplateParseResult<Box<str>> {
        match unquote(&token.text) {
            Some(text) => Ok(text.into()),
            None => self.fail("invalid syntax"),
        }
    }

    fn number(&self, token: &TemplateToken) -> TemplateParseResult<TemplateExprKind> {
        let (plain, text) = (token.text.replace('_', ""), token.text.as_str());
        if let Some(integer) = parse_integer(&plain) {
            return Ok(TemplateExprKind::Int(integer, text.into()));
        }
        match parse_float(&plain) {
            Some(float) => Ok(TemplateExprKind::Float(float, text.into())),
            None => self.fail(format!("bad number syntax: {}", token.quoted_text())),
        }
    }
}

impl TemplateToken {
    /// The quoted text, without truncation.
    fn quoted_text(&self) -> String {
        Quoted(&self.text).to_string()
    }
}
