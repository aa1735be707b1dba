//! Splits a YAML text into tokens by libyaml's algorithm, which turns indentation into start and end tokens.
//!
//! *Terms:* a *flow* collection is in brackets or braces. A *simple key* has no `?`, so only the `:` after it shows that
//! it is a key.
//!
//! *Invariants:* the last token is `End` or `Error`. An error is a token because it matters only if the parser gets there.
//!
//! *Not here:* scalars (`scalar`), the grammar (`parser`).

use super::cursor::{BYTE_ORDER_MARK, Cursor, is_blank};
use super::document::{MAX_DEPTH, YamlPosition};
use super::scalar;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    Directive,
    DocumentStart,
    DocumentEnd,
    BlockList,
    BlockMap,
    BlockEnd,
    FlowList,
    FlowListEnd,
    FlowMap,
    FlowMapEnd,
    Dash,
    Comma,
    Key,
    Value,
    Anchor(&'a str),
    Alias(&'a str),
    Tag(&'a str),
    /// The text, and whether it is plain.
    Scalar(Box<str>, bool),
    Error(Box<str>),
    End,
}

pub(super) struct Scanner<'a> {
    cursor: Cursor<'a>,
    tokens: Vec<(Token<'a>, YamlPosition)>,
    /// The columns of the open block collections.
    indents: Vec<usize>,
    /// The index and position of the token that starts a simple key if a `:` follows.
    key: Option<(usize, YamlPosition)>,
    /// For each open flow collection, its bracket and the `key` outside it.
    flows: Vec<(char, Option<(usize, YamlPosition)>)>,
    /// Whether a key or a block collection may start here.
    allows_key: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(cursor: Cursor<'a>) -> Self {
        Self { cursor, tokens: Vec::new(), indents: Vec::new(), key: None, flows: Vec::new(), allows_key: true }
    }

    /// Scans up to the next item of a block list, before which nothing is inserted any more. All tokens of a long list
    /// would take more memory than its tree.
    pub(super) fn next_tokens(&mut self) -> Vec<(Token<'a>, YamlPosition)> {
        loop {
            if let Err(message) = self.advance() {
                // A possible key has no `Key` before it yet, so the parser would blame it instead of the cause.
                if let Some((index, _)) = self.flows.first().map_or(&self.key, |(_, key)| key) {
                    self.tokens.truncate(*index);
                }
                self.tokens.push((Token::Error(message.into()), self.cursor.position));
            }
            match self.tokens.last() {
                Some((Token::Dash, _)) if self.is_in_flow() => {}
                Some((Token::Dash | Token::End | Token::Error(_), _)) => return std::mem::take(&mut self.tokens),
                _ => {}
            }
        }
    }

    fn is_in_flow(&self) -> bool {
        !self.flows.is_empty()
    }

    fn flow(&self) -> Option<char> {
        self.flows.last().map(|(bracket, _)| *bracket)
    }

    fn indent(&self) -> usize {
        self.indents.last().copied().unwrap_or(0)
    }

    fn advance(&mut self) -> Result<(), String> {
        self.skip_space()?;
        let (position, next) = (self.cursor.position, self.cursor.peek());
        let directives: &[&str] =
            if self.cursor.is_standard() && self.indents.is_empty() { &["%"] } else { &["%YAML", "%TAG"] };
        let is_directive = position.column == 1 && directives.iter().any(|name| self.cursor.rest.starts_with(name));
        let is_boundary = next.is_none() || is_directive || self.cursor.is_at_document_marker();
        let keys_span_lines = self.cursor.is_standard() && self.flow() == Some('{');
        if is_boundary || !keys_span_lines && self.key.is_some_and(|(_, key)| key.line < position.line) {
            self.drop_key()?;
        }
        if !self.is_in_flow() {
            while self.indents.pop_if(|indent| is_boundary || *indent > position.column).is_some() {
                self.tokens.push((Token::BlockEnd, position));
            }
        }
        let token = match next {
            None => Token::End,
            Some(c) if is_boundary => self.boundary(c),
            Some(c) if self.is_indicator(c) => self.indicator(c)?,
            Some(c) => self.node_start(c)?,
        };
        self.tokens.push((token, position));
        Ok(())
    }

    fn skip_space(&mut self) -> Result<(), String> {
        loop {
            if self.cursor.position.column == 1 && self.indents.is_empty() {
                self.cursor.rest = self.cursor.rest.trim_start_matches(BYTE_ORDER_MARK);
            }
            let tab = self.cursor.skip_blanks_and_comment();
            if self.allows_key && !self.is_in_flow() && tab.is_some_and(|column| column <= self.indent()) {
                return Err(self.cursor.position.error("found a tab character that violates indentation"));
            }
            if self.cursor.take_break().is_none() {
                return Ok(());
            }
            self.allows_key |= !self.is_in_flow();
        }
    }

    /// Forgets the possible key. At the column of its collection, it could have been nothing else.
    fn drop_key(&mut self) -> Result<(), String> {
        if let Some((_, key)) = self.key.filter(|(_, key)| !self.is_in_flow() && key.column == self.indent()) {
            return Err(key.error("could not find expected ':'"));
        }
        self.key = None;
        Ok(())
    }

    /// Starts a block collection at token `index`, if `position` is further right than the current one.
    fn open_block(&mut self, start: Token<'a>, index: usize, position: YamlPosition) {
        if !self.is_in_flow() && position.column > self.indent() {
            self.indents.push(position.column);
            self.tokens.insert(index, (start, position));
        }
    }

    fn boundary(&mut self, first: char) -> Token<'a> {
        self.allows_key = false;
        self.cursor.take_while(|c| c == first || first == '%');
        match first {
            '-' => Token::DocumentStart,
            '.' => Token::DocumentEnd,
            _ => Token::Directive,
        }
    }

    fn is_indicator(&self, c: char) -> bool {
        match c {
            ']' | '}' | ',' => true,
            '-' | '?' | ':' if self.cursor.is_space_after(1) => true,
            '?' => self.is_in_flow() && self.allows_key && !self.cursor.is_standard(),
            ':' if self.cursor.is_standard() => {
                let follows_key = matches!(self.tokens.last(), Some((Token::Scalar(..), _)));
                self.is_in_flow() && (follows_key || self.cursor.rest[1..].starts_with([',', '}']))
            }
            // A metric name may start with a colon.
            ':' => self.is_in_flow() && !self.allows_key && !matches!(self.tokens.last(), Some((Token::Value, _))),
            _ => false,
        }
    }

    /// Scans a character between the nodes of a collection.
    fn indicator(&mut self, c: char) -> Result<Token<'a>, String> {
        let position = self.cursor.position;
        self.cursor.take();
        if let Some((index, key)) = self.key.take_if(|_| c == ':') {
            self.tokens.insert(index, (Token::Key, key));
            self.open_block(Token::BlockMap, index, key);
            self.allows_key = false;
            return Ok(Token::Value);
        }
        self.drop_key()?;
        let (token, start, name) = match c {
            '-' => (Token::Dash, Token::BlockList, "block sequence entries"),
            '?' => (Token::Key, Token::BlockMap, "mapping keys"),
            ':' => (Token::Value, Token::BlockMap, "mapping values"),
            ',' => {
                self.allows_key = true;
                return Ok(Token::Comma);
            }
            _ => {
                (self.key, self.allows_key) = (self.flows.pop().and_then(|(_, key)| key), false);
                return Ok(if c == ']' { Token::FlowListEnd } else { Token::FlowMapEnd });
            }
        };
        if !self.is_in_flow() && !self.allows_key {
            return Err(position.error(&format!("{name} are not allowed in this context")));
        }
        self.open_block(start, self.tokens.len(), position);
        self.allows_key = !self.is_in_flow();
        Ok(token)
    }

    /// Scans a token with which a node can start.
    fn node_start(&mut self, c: char) -> Result<Token<'a>, String> {
        let (position, indent, flow) = (self.cursor.position, self.indent(), self.flow());
        if matches!(c, '|' | '>') && flow.is_none() {
            self.drop_key()?;
            self.allows_key = true;
            return Ok(Token::Scalar(scalar::block(&mut self.cursor, indent)?.into(), false));
        }
        if std::mem::take(&mut self.allows_key) {
            self.key = Some((self.tokens.len(), position));
        }
        Ok(match c {
            '[' | '{' if self.flows.len() >= MAX_DEPTH => return Err(position.too_deep()),
            '[' | '{' => {
                self.cursor.take();
                self.flows.push((c, self.key.take()));
                self.allows_key = true;
                if c == '[' { Token::FlowList } else { Token::FlowMap }
            }
            '&' => Token::Anchor(self.anchor_name()?),
            '*' => Token::Alias(self.anchor_name()?),
            '!' => Token::Tag(self.tag()?),
            '\'' | '"' => Token::Scalar(scalar::quoted(&mut self.cursor, c)?.into(), false),
            '|' | '>' | '%' | '@' | '`' => return Err(position.error("found character that cannot start any token")),
            _ => Token::Scalar(scalar::plain(&mut self.cursor, indent, flow).into(), true),
        })
    }

    fn anchor_name(&mut self) -> Result<&'a str, String> {
        self.cursor.take();
        let ends = if self.cursor.is_standard() { ",[]{}" } else { "?:,[]{}" };
        match self.cursor.take_while(|c| !is_blank(c) && !ends.contains(c)) {
            "" => Err(self.cursor.position.error("did not find expected alphabetic or numeric character")),
            name => Ok(name),
        }
    }

    fn tag(&mut self) -> Result<&'a str, String> {
        let tag = self.cursor.take_while(|c| c.is_ascii_graphic() && !"\"\\^`{|}".contains(c));
        match self.cursor.is_space_after(0) {
            true => Ok(tag),
            false => Err(self.cursor.position.error("did not find expected whitespace or line break")),
        }
    }
}
