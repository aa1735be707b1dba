//! Parses template tokens into syntax trees.
//!
//! *Invariants:* errors match Go's `text/template` word for word, because users search for them. Nesting is limited.
//!
//! *Not here:* tokenising (`lexer`), function implementations (`functions`).

use std::sync::Arc;

use super::functions;
use super::lexer::{Kind, Lexer, Token};
use super::quote::unquote;
use super::tree::{Branch, Command, Expr, Node, Pipeline, Trees, What};
use crate::model::labels::Quoted;
use crate::model::number::parse_float;

/// Maximum nesting of actions and parentheses.
const DEEPEST: usize = 100;

/// Parses a template. `name` appears in error messages.
pub fn parse(name: &str, text: &str) -> Result<Trees, String> {
    let mut parser = Parser {
        name,
        lexer: Lexer::new(text),
        ahead: Vec::new(),
        line: 1,
        variables: vec!["$".into()],
        ranges: 0,
        depth: 0,
        trees: Trees::default(),
    };
    parser.all()?;
    Ok(parser.trees)
}

struct Parser<'a> {
    name: &'a str,
    lexer: Lexer<'a>,
    /// Stack of lookahead tokens, with the next one on top.
    ahead: Vec<Token>,
    /// Line of the last token.
    line: usize,
    variables: Vec<Box<str>>,
    /// Number of enclosing `range` actions.
    ranges: usize,
    depth: usize,
    trees: Trees,
}

/// The action that terminates a list of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    End,
    Else,
}

impl End {
    fn shown(self) -> &'static str {
        if self == Self::End { "{{end}}" } else { "{{else}}" }
    }
}

/// A node or a list terminator.
enum Piece {
    Node(Node),
    /// A definition or a comment.
    Nothing,
    End(End),
}

type Parsed<T> = Result<T, String>;

impl Parser<'_> {
    fn fail<T>(&self, what: impl AsRef<str>) -> Parsed<T> {
        Err(format!("template: {}:{}: {}", self.name, self.line, what.as_ref()))
    }

    fn next(&mut self) -> Token {
        let token = self.ahead.pop().unwrap_or_else(|| self.lexer.next());
        self.line = token.line;
        token
    }

    fn next_word(&mut self) -> Token {
        loop {
            let token = self.next();
            if token.kind != Kind::Space {
                return token;
            }
        }
    }

    fn back(&mut self, token: Token) {
        self.ahead.push(token);
    }

    fn peek(&mut self) -> Token {
        let token = self.next();
        self.back(token.clone());
        token
    }

    fn peek_word(&mut self) -> Token {
        let token = self.next_word();
        self.back(token.clone());
        token
    }

    fn unexpected<T>(&self, token: &Token, context: &str) -> Parsed<T> {
        match token.kind {
            Kind::Error => self.fail(&token.text),
            _ => self.fail(format!("unexpected {} in {context}", token.shown())),
        }
    }

    fn close(&mut self, context: &str) -> Parsed<()> {
        let token = self.next_word();
        if token.kind == Kind::Close { Ok(()) } else { self.unexpected(&token, context) }
    }

    /// Runs `work` one nesting level deeper, enforcing the depth limit.
    fn nested<T>(&mut self, work: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        self.depth += 1;
        if self.depth > DEEPEST {
            return self.fail(format!("nested deeper than {DEEPEST}"));
        }
        let done = work(self);
        self.depth -= 1;
        done
    }

    fn all(&mut self) -> Parsed<()> {
        while self.peek().kind != Kind::Eof {
            match self.piece()? {
                Piece::Node(node) => self.trees.root.push(node),
                Piece::Nothing => {}
                Piece::End(end) => return self.fail(format!("unexpected {}", end.shown())),
            }
        }
        Ok(())
    }

    fn list(&mut self) -> Parsed<(Vec<Node>, End)> {
        let mut nodes = Vec::new();
        while self.peek_word().kind != Kind::Eof {
            match self.piece()? {
                Piece::Node(node) => nodes.push(node),
                Piece::Nothing => {}
                Piece::End(end) => return Ok((nodes, end)),
            }
        }
        self.fail("unexpected EOF")
    }

    fn piece(&mut self) -> Parsed<Piece> {
        let token = self.next();
        match token.kind {
            Kind::Text => Ok(Piece::Node(Node::Text(token.text.into()))),
            Kind::Open => self.nested(Self::action),
            _ => self.unexpected(&token, "input"),
        }
    }

    fn action(&mut self) -> Parsed<Piece> {
        let token = self.next_word();
        if token.kind != Kind::Keyword {
            self.back(token);
            return Ok(Piece::Node(Node::Print(self.pipeline("command", Kind::Close)?)));
        }
        Ok(match token.text.as_str() {
            "if" => Piece::Node(Node::If(self.branch("if")?)),
            "with" => Piece::Node(Node::With(self.branch("with")?)),
            "range" => Piece::Node(Node::Range(self.branch("range")?)),
            "end" => {
                self.close("end")?;
                Piece::End(End::End)
            }
            "else" => {
                // `else if` is an `if` inside of the `else`.
                let next = self.peek_word();
                if !(next.kind == Kind::Keyword && matches!(next.text.as_str(), "if" | "with")) {
                    self.close("else")?;
                }
                Piece::End(End::Else)
            }
            "define" => self.definition()?,
            "block" => self.block()?,
            "template" => self.call()?,
            word => Piece::Node(self.jump(word)?),
        })
    }

    fn jump(&mut self, word: &str) -> Parsed<Node> {
        let shown = format!("{{{{{word}}}}}");
        self.close(&shown)?;
        if self.ranges == 0 {
            return self.fail(format!("{shown} outside {{{{range}}}}"));
        }
        Ok(if word == "break" { Node::Break } else { Node::Continue })
    }

    fn branch(&mut self, context: &str) -> Parsed<Branch> {
        let known = self.variables.len();
        let pipeline = self.pipeline(context, Kind::Close)?;
        let is_range = usize::from(context == "range");
        self.ranges += is_range;
        let (body, end) = self.list()?;
        self.ranges -= is_range;
        let otherwise = match end {
            End::End => Vec::new(),
            End::Else => self.otherwise(context)?,
        };
        self.variables.truncate(known);
        Ok(Branch { pipeline, body, otherwise })
    }

    fn otherwise(&mut self, context: &str) -> Parsed<Vec<Node>> {
        let next = self.peek_word();
        if next.kind == Kind::Keyword && next.text == context && context != "range" {
            self.next_word();
            let branch = self.nested(|parser| parser.branch(context))?;
            return Ok(vec![if context == "if" { Node::If(branch) } else { Node::With(branch) }]);
        }
        match self.list()? {
            (nodes, End::End) => Ok(nodes),
            (_, end) => self.fail(format!("expected end; found {}", end.shown())),
        }
    }

    /// Parses a quoted name, and returns it with its byte offset.
    fn quoted_name(&mut self, context: &str) -> Parsed<(usize, Box<str>)> {
        let token = self.next_word();
        match token.kind {
            Kind::Quoted | Kind::Raw => Ok((token.at, self.unquoted(&token)?)),
            _ => self.unexpected(&token, context),
        }
    }

    fn definition(&mut self) -> Parsed<Piece> {
        let (_, name) = self.quoted_name("define clause")?;
        self.close("define clause")?;
        let body = self.body_of_definition("define clause")?;
        self.trees.defined.insert(name, Arc::new(body));
        Ok(Piece::Nothing)
    }

    fn body_of_definition(&mut self, context: &str) -> Parsed<Vec<Node>> {
        // A definition cannot access the variables of the enclosing template.
        let outer = (std::mem::replace(&mut self.variables, vec!["$".into()]), std::mem::take(&mut self.ranges));
        let (body, end) = self.list()?;
        (self.variables, self.ranges) = outer;
        if end == End::End { Ok(body) } else { self.fail(format!("unexpected {} in {context}", end.shown())) }
    }

    fn block(&mut self) -> Parsed<Piece> {
        let (at, name) = self.quoted_name("block clause")?;
        let data = self.pipeline("block clause", Kind::Close)?;
        let body = self.body_of_definition("block clause")?;
        self.trees.defined.insert(name.clone(), Arc::new(body));
        Ok(Piece::Node(Node::Template(at, name, Some(data))))
    }

    fn call(&mut self) -> Parsed<Piece> {
        const CONTEXT: &str = "template clause";
        let (at, name) = self.quoted_name(CONTEXT)?;
        let next = self.next_word();
        let data = match next.kind {
            Kind::Close => None,
            _ => {
                self.back(next);
                Some(self.pipeline(CONTEXT, Kind::Close)?)
            }
        };
        Ok(Piece::Node(Node::Template(at, name, data)))
    }

    fn pipeline(&mut self, context: &str, end: Kind) -> Parsed<Pipeline> {
        let at = self.peek_word().at;
        let mut pipeline = Pipeline { at, variables: Vec::new(), assigns: false, commands: Vec::new() };
        while self.declaration(context, &mut pipeline)? {}
        loop {
            let token = self.next_word();
            match token.kind {
                kind if kind == end => break,
                Kind::Bool
                | Kind::Rune
                | Kind::Dot
                | Kind::Field
                | Kind::Identifier
                | Kind::Number
                | Kind::Nil
                | Kind::Raw
                | Kind::Quoted
                | Kind::Variable
                | Kind::LeftParen => {
                    self.back(token);
                    let command = self.nested(Self::command)?;
                    pipeline.commands.push(command);
                }
                _ => return self.unexpected(&token, context),
            }
        }
        if pipeline.commands.is_empty() {
            return self.fail(format!("missing value for {context}"));
        }
        let is_constant = |command: &Command| {
            let first = command.words.first().map(|word| &word.what);
            matches!(
                first,
                Some(What::Bool(_) | What::Dot | What::Nil | What::Int(..) | What::Float(..) | What::Text(..))
            )
        };
        match pipeline.commands.iter().skip(1).position(is_constant) {
            Some(at) => self.fail(format!("non executable command in pipeline stage {}", at + 2)),
            None => Ok(pipeline),
        }
    }

    /// Parses a variable that the pipeline declares or assigns. Returns whether another one follows.
    fn declaration(&mut self, context: &str, pipeline: &mut Pipeline) -> Parsed<bool> {
        let variable = self.peek_word();
        if variable.kind != Kind::Variable {
            return Ok(false);
        }
        self.next_word();
        let after = self.next();
        let next = if after.kind == Kind::Space { self.next_word() } else { after.clone() };
        let is_comma = next.kind == Kind::Char && next.text == ",";
        if !(matches!(next.kind, Kind::Assign | Kind::Declare) || is_comma) {
            self.back(next);
            if after.kind == Kind::Space {
                self.back(after);
            }
            self.back(variable);
            return Ok(false);
        }
        pipeline.assigns = next.kind == Kind::Assign;
        pipeline.variables.push(variable.text.clone().into());
        self.variables.push(variable.text.into());
        if !is_comma {
            return Ok(false);
        }
        if context != "range" || pipeline.variables.len() > 1 {
            return self.fail(format!("too many declarations in {context}"));
        }
        match self.peek_word().kind {
            Kind::Variable | Kind::Close | Kind::RightParen => Ok(true),
            _ => self.fail("range can only initialize variables"),
        }
    }

    fn command(&mut self) -> Parsed<Command> {
        let mut command = Command { at: self.peek_word().at, words: Vec::new() };
        loop {
            if let Some(word) = self.operand()? {
                command.words.push(word);
            }
            let token = self.next();
            match token.kind {
                Kind::Space => {
                    self.peek_word();
                    continue;
                }
                Kind::Close | Kind::RightParen => self.back(token),
                Kind::Pipe => {}
                _ => return self.unexpected(&token, "operand"),
            }
            break;
        }
        if command.words.is_empty() { self.fail("empty command") } else { Ok(command) }
    }

    /// Parses a term and any field accesses on it.
    fn operand(&mut self) -> Parsed<Option<Expr>> {
        let Some(mut term) = self.term()? else { return Ok(None) };
        let first = self.peek();
        if first.kind != Kind::Field {
            return Ok(Some(term));
        }
        let mut names: Vec<Box<str>> = Vec::new();
        while self.peek().kind == Kind::Field {
            names.push(self.next().text[1..].into());
        }
        let at = first.at;
        term = match term.what {
            What::Field(mut before) => {
                before.extend(names);
                Expr { at, what: What::Field(before) }
            }
            What::Variable(name, mut before) => {
                before.extend(names);
                Expr { at, what: What::Variable(name, before) }
            }
            What::Bool(_) | What::Text(..) | What::Int(..) | What::Float(..) | What::Nil | What::Dot => {
                let shown = Quoted(&term.to_string()).to_string();
                return self.fail(format!("unexpected . after term {shown}"));
            }
            _ => Expr { at, what: What::Chain(Box::new(term), names) },
        };
        Ok(Some(term))
    }

    fn term(&mut self) -> Parsed<Option<Expr>> {
        let token = self.next_word();
        let what = match token.kind {
            Kind::Identifier if !functions::exists(&token.text) => {
                return self.fail(format!("function {} not defined", token.shown_whole()));
            }
            Kind::Identifier => What::Function(token.text.into()),
            Kind::Dot => What::Dot,
            Kind::Nil => What::Nil,
            Kind::Variable if !self.variables.iter().any(|known| **known == *token.text) => {
                return self.fail(format!("undefined variable {}", token.shown_whole()));
            }
            Kind::Variable => What::Variable(token.text.into(), Vec::new()),
            Kind::Field => What::Field(vec![token.text[1..].into()]),
            Kind::Bool => What::Bool(token.text == "true"),
            Kind::Number => self.number(&token)?,
            Kind::Rune => {
                let text = self.unquoted(&token)?;
                let mut characters = text.chars();
                match (characters.next(), characters.next()) {
                    (Some(only), None) => What::Int(i64::from(only as u32), token.text.into()),
                    _ => return self.fail(format!("malformed character constant: {}", token.text)),
                }
            }
            Kind::Quoted | Kind::Raw => What::Text(self.unquoted(&token)?, token.text.into()),
            Kind::LeftParen => {
                let pipeline = self.nested(|parser| parser.pipeline("parenthesized pipeline", Kind::RightParen))?;
                return Ok(Some(Expr { at: pipeline.at, what: What::Pipeline(Box::new(pipeline)) }));
            }
            _ => {
                self.back(token);
                return Ok(None);
            }
        };
        Ok(Some(Expr { at: token.at, what }))
    }

    fn unquoted(&self, token: &Token) -> Parsed<Box<str>> {
        match unquote(&token.text) {
            Some(text) => Ok(text.into()),
            None => self.fail("invalid syntax"),
        }
    }

    fn number(&self, token: &Token) -> Parsed<What> {
        let (plain, text) = (token.text.replace('_', ""), token.text.as_str());
        let (sign, digits) = match plain.strip_prefix('-') {
            Some(digits) => (-1, digits),
            None => (1, plain.strip_prefix('+').unwrap_or(&plain)),
        };
        let lower = digits.to_ascii_lowercase();
        let based = |digits: &str, radix| i64::from_str_radix(digits, radix).ok();
        let whole = match lower.split_at_checked(2) {
            Some(("0x", hex)) => based(hex, 16),
            Some(("0o", octal)) => based(octal, 8),
            Some(("0b", binary)) => based(binary, 2),
            _ if lower.len() > 1 && lower.starts_with('0') => based(&lower[1..], 8),
            _ => lower.parse().ok(),
        };
        if let Some(whole) = whole {
            return Ok(What::Int(sign * whole, text.into()));
        }
        match parse_float(&plain) {
            Some(float) => Ok(What::Float(float, text.into())),
            None => self.fail(format!("bad number syntax: {}", token.shown_whole())),
        }
    }
}

impl Token {
    /// The quoted text, without truncation.
    fn shown_whole(&self) -> String {
        Quoted(&self.text).to_string()
    }
}
