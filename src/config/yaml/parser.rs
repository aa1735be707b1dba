//! Builds the trees of YAML documents from tokens.
//!
//! *Invariants:* aliases and tags are resolved here, but merge keys (`<<`) are left to the decoder. The parser recurses
//! at most [`MAX_DEPTH`] times.
//!
//! *Not here:* indentation (`scanner`), typed fields (`decode`).

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine;
use serde::de::IgnoredAny;

use super::cursor::{Cursor, Dialect, UNICODE_BREAKS, is_printable};
use super::document::{MAX_DEPTH, YamlKind, YamlNode, YamlPosition};
use super::scanner::{Scanner, Token};
use super::spaces::with_false_space;

/// The documents of a text.
#[derive(Debug, Default)]
pub struct Documents {
    /// The root of an empty document is null.
    pub roots: Vec<Arc<YamlNode>>,
    /// The syntax error after the last root. Prometheus reads only the first document, so it ignores this.
    pub error: Option<String>,
    /// The line of the first unquoted value that stands in curly quotes.
    curly_line: Option<usize>,
}

const CURLY_QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '‚'];

impl Documents {
    /// The root of the first document, unless it is empty.
    pub fn first(&self) -> Option<&Arc<YamlNode>> {
        self.roots.first().filter(|root| !root.is_null())
    }

    /// Whether anything but empty documents follows the first one.
    pub fn has_more(&self) -> bool {
        self.error.is_some() || self.roots.iter().skip(1).any(|root| !root.is_null())
    }

    /// The warning for `severity: “page”`, as phones and word processors write it. To YAML, those quotes are text.
    pub fn curly_quotes(&self) -> Option<String> {
        self.curly_line
            .map(|line| format!("line {line}: curly quotes become part of the value: use straight ones (\")"))
    }
}

/// Parses a text. Fails if its first document is invalid.
pub fn parse(text: &str) -> Result<Documents, String> {
    parse_as_go(text).map_err(|error| with_false_space(text, error))
}

fn parse_as_go(text: &str) -> Result<Documents, String> {
    // JSON strings hold unescaped characters that YAML forbids or folds.
    if serde_json::from_str::<IgnoredAny>(text).is_ok() {
        return documents(Cursor::new(text, Dialect::Go, false));
    }
    if let Some(at) = text.find(|c| !is_printable(c)) {
        let position = YamlPosition { line: text[..at].split('\n').count(), column: 0 };
        return Err(position.error("control characters are not allowed"));
    }
    match documents(Cursor::new(text, Dialect::Go, true)) {
        Err(_) if text.contains(UNICODE_BREAKS) => documents(Cursor::new(text, Dialect::Go, false)),
        result => result,
    }
}

pub(super) fn parse_as(text: &str, dialect: Dialect) -> Result<Documents, String> {
    // A crash can leave zeros in place of a file's end, which must not pass as a comment.
    match dialect == Dialect::Standard && !text.contains('\0') {
        true => documents(Cursor::new(text, dialect, false)),
        false => parse_as_go(text),
    }
}

fn documents(cursor: Cursor<'_>) -> Result<Documents, String> {
    let mut scanner = Scanner::new(cursor);
    let (tokens, previous, is_standard) = (scanner.next_tokens().into_iter(), cursor.position, cursor.is_standard());
    let anchors = HashMap::new();
    let mut parser = Parser { scanner, tokens, previous, anchors, depth: 0, is_standard, curly_line: None };
    let mut roots = Vec::new();
    loop {
        match parser.document(roots.is_empty()) {
            Ok(Some(root)) => roots.push(root),
            Err(error) if roots.is_empty() => return Err(error),
            end => return Ok(Documents { roots, error: end.err(), curly_line: parser.curly_line }),
        }
    }
}

type Parsed = Result<Arc<YamlNode>, String>;

struct Parser<'a> {
    scanner: Scanner<'a>,
    tokens: std::vec::IntoIter<(Token<'a>, YamlPosition)>,
    /// The position of the last consumed token.
    previous: YamlPosition,
    anchors: HashMap<&'a str, Arc<YamlNode>>,
    depth: usize,
    is_standard: bool,
    curly_line: Option<usize>,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> &Token<'a> {
        self.tokens.as_slice().first().map_or(&Token::End, |(token, _)| token)
    }

    fn position(&self) -> YamlPosition {
        self.tokens.as_slice().first().map_or(self.previous, |(_, position)| *position)
    }

    fn take(&mut self) -> Token<'a> {
        self.previous = self.position();
        let token = self.tokens.next().map_or(Token::End, |(token, _)| token);
        if token == Token::Dash && self.tokens.len() == 0 {
            self.tokens = self.scanner.next_tokens().into_iter();
        }
        token
    }

    fn skip(&mut self, token: &Token<'_>) -> bool {
        let is_next = self.peek() == token;
        if is_next {
            self.take();
        }
        is_next
    }

    fn missing(&self, expected: &str) -> String {
        match self.peek() {
            Token::Error(message) => message.to_string(),
            _ => self.position().error(&format!("did not find expected {expected}")),
        }
    }

    fn require(&mut self, token: &Token<'_>, expected: &str) -> Result<(), String> {
        if self.skip(token) { Ok(()) } else { Err(self.missing(expected)) }
    }

    fn document(&mut self, is_first: bool) -> Result<Option<Arc<YamlNode>>, String> {
        let mut needs_marker = !is_first;
        while self.skip(&Token::DocumentEnd) {
            needs_marker = false;
        }
        if self.skip(&Token::End) {
            return Ok(None);
        }
        while self.skip(&Token::Directive) {
            needs_marker = true;
        }
        if !self.skip(&Token::DocumentStart) && needs_marker {
            return Err(self.missing("<document start>"));
        }
        match self.peek() {
            Token::Directive | Token::DocumentStart | Token::DocumentEnd | Token::End => self.null().map(Some),
            _ => self.required_node().map(Some),
        }
    }

    /// The node that is left out after the previous token.
    fn null(&self) -> Parsed {
        let position = YamlPosition { column: self.previous.column + 1, ..self.previous };
        YamlNode::new(position, YamlKind::Scalar("".into(), true))
    }

    fn required_node(&mut self) -> Parsed {
        self.node(false)?.ok_or_else(|| self.missing("node content"))
    }

    fn node_or_null(&mut self, is_in_block_map: bool) -> Parsed {
        self.node(is_in_block_map)?.map_or_else(|| self.null(), Ok)
    }

    /// Parses a node if one starts here.
    fn node(&mut self, is_in_block_map: bool) -> Result<Option<Arc<YamlNode>>, String> {
        let (position, mut anchor, mut tag) = (self.position(), None, None);
        if let Token::Alias(name) = *self.peek() {
            self.take();
            let unknown = || position.error(&format!("unknown anchor '{name}' referenced"));
            return self.anchors.get(name).cloned().map(Some).ok_or_else(unknown);
        }
        loop {
            match *self.peek() {
                Token::Anchor(name) if anchor.is_none() => anchor = Some(name),
                Token::Tag(name) if tag.is_none() => tag = Some(name),
                _ => break,
            }
            self.take();
        }
        if self.depth >= MAX_DEPTH {
            return Err(position.too_deep());
        }
        self.depth += 1;
        let content = self.content(is_in_block_map)?;
        self.depth -= 1;
        let Some(kind) = content.or_else(|| anchor.or(tag).map(|_| YamlKind::Scalar("".into(), true))) else {
            return Ok(None);
        };
        let has_effect = |tag: &&str| match self.is_standard {
            true => *tag == "!" || tag.starts_with("!!") || tag.starts_with("!<"),
            false => *tag != "!",
        };
        let tag = tag.filter(has_effect);
        let kind = if self.is_standard && tag == Some("!!null") { YamlKind::Scalar("".into(), true) } else { kind };
        let kind = tagged(kind, tag).ok_or_else(|| position.error("!!binary value is not base64 of UTF-8 text"))?;
        let node = YamlNode::new(position, kind)?;
        self.anchors.extend(anchor.map(|name| (name, Arc::clone(&node))));
        Ok(Some(node))
    }

    fn content(&mut self, is_in_block_map: bool) -> Result<Option<YamlKind>, String> {
        let start = match self.peek() {
            // A list at the column of its key has no start and end tokens.
            Token::Dash if is_in_block_map => return self.block_items().map(Some),
            Token::Error(message) => return Err(message.to_string()),
            Token::Scalar(..) | Token::BlockList | Token::BlockMap | Token::FlowList | Token::FlowMap => self.take(),
            _ => return Ok(None),
        };
        Ok(Some(match start {
            Token::Scalar(text, is_plain) => {
                if is_plain && text.starts_with(CURLY_QUOTES) && text.ends_with(CURLY_QUOTES) {
                    self.curly_line.get_or_insert(self.previous.line);
                }
                YamlKind::Scalar(text, is_plain)
            }
            Token::FlowList => YamlKind::List(self.flow(&Token::FlowListEnd, "',' or ']'", Self::flow_item)?),
            Token::FlowMap => YamlKind::Map(self.flow(&Token::FlowMapEnd, "',' or '}'", Self::flow_entry)?),
            Token::BlockList => {
                let items = self.block_items()?;
                self.require(&Token::BlockEnd, "'-' indicator")?;
                items
            }
            _ => self.block_map()?,
        }))
    }

    fn block_items(&mut self) -> Result<YamlKind, String> {
        let mut items = Vec::new();
        while self.skip(&Token::Dash) {
            items.push(self.node_or_null(false)?);
        }
        Ok(YamlKind::List(items))
    }

    fn block_map(&mut self) -> Result<YamlKind, String> {
        let mut entries = Vec::new();
        while !self.skip(&Token::BlockEnd) {
            self.require(&Token::Key, "key")?;
            entries.push((self.node_or_null(true)?, self.value(true)?));
        }
        Ok(YamlKind::Map(entries))
    }

    fn value(&mut self, is_in_block_map: bool) -> Parsed {
        if self.skip(&Token::Value) { self.node_or_null(is_in_block_map) } else { self.null() }
    }

    fn flow<T>(
        &mut self,
        end: &Token<'_>,
        expected: &str,
        item: fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let mut items = Vec::new();
        while !self.skip(end) {
            items.push(item(self)?);
            if self.peek() != end {
                self.require(&Token::Comma, expected)?;
            }
        }
        Ok(items)
    }

    fn flow_item(&mut self) -> Parsed {
        match self.peek() {
            Token::Key => YamlNode::new(self.position(), YamlKind::Map(vec![self.flow_entry()?])),
            _ => self.required_node(),
        }
    }

    fn flow_entry(&mut self) -> Result<(Arc<YamlNode>, Arc<YamlNode>), String> {
        Ok(match self.skip(&Token::Key) {
            true => (self.node_or_null(false)?, self.value(false)?),
            false => (self.required_node()?, self.null()?),
        })
    }
}

/// Applies a tag. It decides whether a scalar is text, which its quotes do otherwise.
fn tagged(kind: YamlKind, tag: Option<&str>) -> Option<YamlKind> {
    let (YamlKind::Scalar(text, _), Some(tag)) = (&kind, tag) else { return Some(kind) };
    let name = tag.strip_prefix("!!").or_else(|| tag.strip_prefix("!<tag:yaml.org,2002:")?.strip_suffix('>'));
    if name == Some("binary") {
        let bytes = base64::engine::general_purpose::STANDARD.decode(text.replace(['\r', '\n'], "")).ok()?;
        return Some(YamlKind::Scalar(String::from_utf8(bytes).ok()?.into(), false));
    }
    Some(YamlKind::Scalar(text.clone(), matches!(name, Some("null" | "bool" | "int" | "float" | "merge"))))
}
