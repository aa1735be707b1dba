//! Splits a template into text and action tokens.
//!
//! *Invariants:* tokens are returned in source order. Only `Eof` follows an error or the end of input.
//!
//! *Not here:* the grammar (`parser`).

use std::collections::VecDeque;

use metrolith_model::labels::Quoted;

const OPEN: &str = "{{";
const CLOSE: &str = "}}";
const COMMENT: (&str, &str) = ("/*", "*/");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateTokenKind {
    Error,
    Eof,
    Text,
    Open,
    Close,
    Space,
    Assign,
    Declare,
    Pipe,
    LeftParen,
    RightParen,
    /// Any other printable character.
    Char,
    Number,
    Rune,
    Quoted,
    Raw,
    Identifier,
    Bool,
    Variable,
    Field,
    Dot,
    Nil,
    Keyword,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TemplateToken {
    pub kind: TemplateTokenKind,
    /// Byte offset in the source.
    pub offset: usize,
    /// Line number, starting at 1.
    pub line: usize,
    pub text: String,
}

/// Keywords that start a control action.
const KEYWORDS: [&str; 10] = ["block", "break", "continue", "define", "else", "end", "if", "range", "template", "with"];

impl TemplateToken {
    /// Formats the token for error messages.
    pub(super) fn describe(&self) -> String {
        match self.kind {
            TemplateTokenKind::Eof => "EOF".into(),
            TemplateTokenKind::Error => self.text.clone(),
            TemplateTokenKind::Dot | TemplateTokenKind::Nil | TemplateTokenKind::Keyword => format!("<{}>", self.text),
            _ if self.text.len() > 10 => {
                let prefix: String = self.text.chars().take(10).collect();
                format!("{}...", Quoted(&prefix))
            }
            _ => Quoted(&self.text).to_string(),
        }
    }
}

pub(super) struct TemplateLexer<'a> {
    text: &'a str,
    at: usize,
    line: usize,
    /// Whether the next character belongs to an action.
    in_action: bool,
    paren_depth: usize,
    pending_tokens: VecDeque<TemplateToken>,
    is_finished: bool,
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

fn is_alphanumeric(c: char) -> bool {
    c == '_' || c.is_alphabetic() || c.is_numeric()
}

/// A character as Go's `%#U` writes it.
fn format_char(c: char) -> String {
    let code = format!("U+{:04X}", c as u32);
    let is_printable = c == ' ' || (!c.is_control() && !c.is_whitespace());
    if is_printable { format!("{code} '{c}'") } else { code }
}

impl<'a> TemplateLexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self {
            text,
            at: 0,
            line: 1,
            in_action: false,
            paren_depth: 0,
            pending_tokens: VecDeque::new(),
            is_finished: false,
        }
    }

    /// Returns the next token. At the end of input, keeps returning [`TemplateTokenKind::Eof`].
    pub(super) fn next(&mut self) -> TemplateToken {
        loop {
            if let Some(token) = self.pending_tokens.pop_front() {
                return token;
            }
            if self.is_finished {
                return TemplateToken {
                    kind: TemplateTokenKind::Eof,
                    offset: self.text.len(),
                    line: self.line,
                    text: String::new(),
                };
            }
            if self.in_action { self.action() } else { self.scan_text() }
        }
    }

    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    /// Emits the next `len` bytes as a token.
    fn emit(&mut self, kind: TemplateTokenKind, len: usize) {
        let text = self.rest()[..len].to_owned();
        let (at, line) = (self.at, self.line);
        self.skip(len);
        self.pending_tokens.push_back(TemplateToken { kind, offset: at, line, text });
    }

    fn skip(&mut self, len: usize) {
        self.line += self.rest()[..len].matches('\n').count();
        self.at += len;
    }

    fn fail(&mut self, message: impl Into<String>) {
        self.pending_tokens.push_back(TemplateToken {
            kind: TemplateTokenKind::Error,
            offset: self.at,
            line: self.line,
            text: message.into(),
        });
        self.is_finished = true;
    }

    /// Scans the text up to the next action, and the opening delimiter.
    fn scan_text(&mut self) {
        let Some(open) = self.rest().find(OPEN) else {
            if !self.rest().is_empty() {
                self.emit(TemplateTokenKind::Text, self.rest().len());
            }
            self.is_finished = true;
            return;
        };
        let trims = trims_left(&self.rest()[open + OPEN.len()..]);
        let text_len = if trims { self.rest()[..open].trim_end_matches(is_space).len() } else { open };
        if text_len > 0 {
            self.emit(TemplateTokenKind::Text, text_len);
        }
        self.skip(open - text_len);
        let trim_marker_len = if trims { 2 } else { 0 };
        if self.rest()[OPEN.len() + trim_marker_len..].starts_with(COMMENT.0) {
            self.skip(OPEN.len() + trim_marker_len);
            return self.comment();
        }
        self.emit(TemplateTokenKind::Open, OPEN.len());
        self.skip(trim_marker_len);
        (self.in_action, self.paren_depth) = (true, 0);
    }

    fn comment(&mut self) {
        // The two markers must not share their `*`.
        self.skip(COMMENT.0.len());
        let Some(end) = self.rest().find(COMMENT.1) else { return self.fail("unclosed comment") };
        self.skip(end + COMMENT.1.len());
        match self.closing_delimiter() {
            Some((len, trims)) => self.close_action(len, trims),
            None => self.fail("comment ends before closing delimiter"),
        }
    }

    /// The length of the closing delimiter at the current offset, if any, and whether it trims the following text.
    fn closing_delimiter(&self) -> Option<(usize, bool)> {
        let rest = self.rest();
        let trimmed = rest.strip_prefix(is_space).and_then(|rest| rest.strip_prefix('-'));
        if trimmed.is_some_and(|rest| rest.starts_with(CLOSE)) {
            return Some((2 + CLOSE.len(), true));
        }
        rest.starts_with(CLOSE).then_some((CLOSE.len(), false))
    }

    fn close_action(&mut self, len: usize, trims: bool) {
        self.skip(len);
        if trims {
            let rest = self.rest();
            self.skip(rest.len() - rest.trim_start_matches(is_space).len());
        }
        self.in_action = false;
    }

    fn action(&mut self) {
        if let Some((len, trims)) = self.closing_delimiter() {
            if self.paren_depth > 0 {
                return self.fail("unclosed left paren");
            }
            let (at, line) = (self.at, self.line);
            self.pending_tokens.push_back(TemplateToken {
                kind: TemplateTokenKind::Close,
                offset: at,
                line,
                text: CLOSE.into(),
            });
            return self.close_action(len, trims);
        }
        let Some(c) = self.peek() else { return self.fail("unclosed action") };
        let next_char = self.rest()[c.len_utf8()..].chars().next();
        match c {
            c if is_space(c) => self.space(),
            '=' => self.emit(TemplateTokenKind::Assign, 1),
            ':' if next_char == Some('=') => self.emit(TemplateTokenKind::Declare, 2),
            ':' => self.fail("expected :="),
            '|' => self.emit(TemplateTokenKind::Pipe, 1),
            '"' => self.quoted('"', TemplateTokenKind::Quoted, "unterminated quoted string"),
            '\'' => self.quoted('\'', TemplateTokenKind::Rune, "unterminated character constant"),
            '`' => match self.rest()[1..].find('`') {
                Some(end) => self.emit(TemplateTokenKind::Raw, end + 2),
                None => self.fail("unterminated raw quoted string"),
            },
            '$' => self.name(TemplateTokenKind::Variable),
            '.' if !next_char.is_some_and(|c| c.is_ascii_digit()) => self.name(TemplateTokenKind::Field),
            '.' | '+' | '-' | '0'..='9' => self.number(),
            c if is_alphanumeric(c) => self.identifier(),
            '(' => {
                self.paren_depth += 1;
                self.emit(TemplateTokenKind::LeftParen, 1);
            }
            ')' => {
                let is_open = self.paren_depth > 0;
                self.paren_depth = self.paren_depth.saturating_sub(1);
                self.emit(TemplateTokenKind::RightParen, 1);
                if !is_open {
                    self.fail("unexpected right paren");
                }
            }
            c if c.is_ascii_graphic() => self.emit(TemplateTokenKind::Char, 1),
            c => self.fail(format!("unrecognized character in action: {}", format_char(c))),
        }
    }

    /// Scans spaces, except the one that begins the delimiter ` -}}`.
    fn space(&mut self) {
        let rest = self.rest();
        let mut len = rest.len() - rest.trim_start_matches(is_space).len();
        if rest[len..].strip_prefix('-').is_some_and(|rest| rest.starts_with(CLOSE)) {
            len -= 1;
        }
        if len > 0 {
            self.emit(TemplateTokenKind::Space, len);
        }
    }

    fn quoted(&mut self, quote: char, kind: TemplateTokenKind, unterminated: &str) {
        let mut escaped = false;
        for (at, c) in self.rest().char_indices().skip(1) {
            match c {
                '\n' => break,
                _ if escaped => escaped = false,
                '\\' => escaped = true,
                c if c == quote => return self.emit(kind, at + 1),
                _ => {}
            }
        }
        self.fail(unterminated);
    }

    /// Whether a name may end before `rest`.
    fn is_terminator(&self, rest: &str) -> bool {
        let next = rest.chars().next();
        next.is_none_or(|c| is_space(c) || matches!(c, '.' | ',' | '|' | ':' | ')' | '(')) || rest.starts_with(CLOSE)
    }

    /// Scans a variable, a field or a lone dot.
    fn name(&mut self, kind: TemplateTokenKind) {
        let rest = &self.rest()[1..];
        if self.is_terminator(rest) {
            return self.emit(if kind == TemplateTokenKind::Field { TemplateTokenKind::Dot } else { kind }, 1);
        }
        let len = rest.find(|c| !is_alphanumeric(c)).unwrap_or(rest.len());
        self.word(kind, 1 + len);
    }

    fn identifier(&mut self) {
        let rest = self.rest();
        let len = rest.find(|c| !is_alphanumeric(c)).unwrap_or(rest.len());
        let kind = match &rest[..len] {
            "true" | "false" => TemplateTokenKind::Bool,
            "nil" => TemplateTokenKind::Nil,
            word if KEYWORDS.contains(&word) => TemplateTokenKind::Keyword,
            _ => TemplateTokenKind::Identifier,
        };
        self.word(kind, len);
    }

    fn word(&mut self, kind: TemplateTokenKind, len: usize) {
        let after = &self.rest()[len..];
        match after.chars().next().filter(|_| !self.is_terminator(after)) {
            Some(c) => self.fail(format!("bad character {}", format_char(c))),
            None => self.emit(kind, len),
        }
    }

    fn number(&mut self) {
        let rest = self.rest();
        let sign = usize::from(rest.starts_with(['+', '-']));
        let digits = &rest[sign..];
        let is_hex = digits.starts_with("0x") || digits.starts_with("0X");
        let mut len = 0;
        for (at, c) in digits.char_indices() {
            let before = digits[..at].chars().next_back();
            let is_exponent = matches!((c, is_hex), ('e' | 'E', false) | ('p' | 'P', true));
            let is_exponent_sign = matches!(c, '+' | '-')
                && matches!((before, is_hex), (Some('e' | 'E'), false) | (Some('p' | 'P'), true));
            let is_prefix = at == 1 && matches!(c, 'x' | 'X' | 'o' | 'O' | 'b' | 'B') && digits.starts_with('0');
            let is_digit = c.is_ascii_digit() || c == '_' || c == '.' || (is_hex && c.is_ascii_hexdigit());
            if !(is_digit || is_exponent || is_exponent_sign || is_prefix) {
                break;
            }
            len = at + 1;
        }
        len += sign;
        match rest[len..].chars().next().filter(|c| is_alphanumeric(*c)) {
            Some(c) => {
                let literal = Quoted(&rest[..len + c.len_utf8()]).to_string();
                self.fail(format!("bad number syntax: {literal}"));
            }
            None => self.emit(TemplateTokenKind::Number, len),
        }
    }
}

/// Whether the text after `{{` starts with `-` and a space, which trims the whitespace before the action.
fn trims_left(action: &str) -> bool {
    action.strip_prefix('-').is_some_and(|rest| rest.starts_with(is_space))
}
