//! Splits a query into tokens.
//!
//! *Invariants:* tokens are scanned on demand, so the error reported is the first in the text. Scanning depends on
//! context: inside braces all words are identifiers, and inside square brackets only duration expressions are valid.
//!
//! *Not here:* values of literals (`literal`), grammar (`parser`).

use super::error::RawParseError;
use super::operator::BinaryOp;
use super::position::Span;
use super::token::{Keyword, Token, TokenKind};
use crate::labels::Quoted;

/// The query text and the scanning state.
pub(super) struct Lexer<'a> {
    text: &'a str,
    /// Byte offset of the current token.
    start: usize,
    /// Byte offset of the next character.
    pos: usize,
    paren_depth: usize,
    in_braces: bool,
    in_brackets: bool,
    /// In brackets, before the first number of a duration.
    before_duration: bool,
    /// The current brackets already contain a number or a duration function, so a colon may follow.
    got_duration: bool,
    got_colon: bool,
}

type LexResult = Result<TokenKind, RawParseError>;

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self {
            text,
            start: 0,
            pos: 0,
            paren_depth: 0,
            in_braces: false,
            in_brackets: false,
            before_duration: false,
            got_duration: false,
            got_colon: false,
        }
    }

    /// Returns the next token, or [`TokenKind::Eof`] on every call after the end.
    pub(super) fn next(&mut self) -> Result<Token, RawParseError> {
        self.skip_space();
        self.start = self.pos;
        let kind = if self.in_braces {
            self.inside_braces()?
        } else if self.before_duration {
            self.duration_expression()?
        } else {
            self.general_token()?
        };
        Ok(Token { kind, span: Span::new(self.start, self.pos) })
    }

    fn skip_space(&mut self) {
        loop {
            match self.peek() {
                Some(' ' | '\t' | '\n' | '\r') => self.pos += 1,
                Some('#') if self.in_braces || !self.before_duration => {
                    let rest = &self.text[self.pos..];
                    self.pos += rest.find(['\n', '\r']).unwrap_or(rest.len());
                }
                _ => return,
            }
        }
    }

    fn peek(&self) -> Option<char> {
        // Fast path for ASCII.
        match self.text.as_bytes().get(self.pos)? {
            b if b.is_ascii() => Some(*b as char),
            _ => self.text[self.pos..].chars().next(),
        }
    }

    fn bump(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.pos += c.len_utf8();
        Some(c)
    }

    fn accept(&mut self, c: char) -> bool {
        let found = self.peek() == Some(c);
        self.pos += if found { c.len_utf8() } else { 0 };
        found
    }

    fn accept_any(&mut self, set: &str) -> bool {
        let found = self.peek().is_some_and(|c| set.contains(c));
        self.pos += usize::from(found);
        found
    }

    /// An error that spans from the current token to the end of the text, as in Prometheus.
    fn error(&self, message: impl Into<String>) -> RawParseError {
        RawParseError::new(Span::new(self.start, self.text.len()), message)
    }

    /// Prometheus' message for the character `c`, with advice if it is one that comes with pasted text.
    fn unexpected(&self, what: &str, c: char) -> RawParseError {
        let advice = match c {
            '$' if self.peek().is_some_and(|next| is_alpha(next) || next == '{') => {
                ": replace Grafana's variables with values, such as $__rate_interval with 5m"
            }
            '“' | '”' | '„' | '‘' | '’' | '«' | '»' => ": use straight quotes (\")",
            '–' | '—' | '−' => ": use a plain minus (-)",
            '\u{a0}' | '\u{202f}' | '\u{200b}' => ": use a plain space",
            _ => "",
        };
        self.error(format!("unexpected {what}: {}{advice}", quoted_char(Some(c))))
    }

    /// An error that starts just after the current token.
    fn error_after_token(&mut self, message: String) -> RawParseError {
        self.start = self.pos;
        self.error(message)
    }

    /// Scans a token outside braces. In brackets, `duration_expression` scans the tokens up to the first number.
    fn general_token(&mut self) -> LexResult {
        let Some(c) = self.bump() else { return self.end_of_input() };
        Ok(match c {
            ',' => TokenKind::Comma,
            '*' => TokenKind::Op(BinaryOp::Mul),
            '/' => TokenKind::Op(BinaryOp::Div),
            '%' => TokenKind::Op(BinaryOp::Mod),
            '+' => TokenKind::Op(BinaryOp::Add),
            '-' => TokenKind::Op(BinaryOp::Sub),
            '^' => TokenKind::Op(BinaryOp::Pow),
            '@' => TokenKind::At,
            '=' if self.accept('=') => TokenKind::Op(BinaryOp::Eq),
            '=' if self.peek() == Some('~') => return Err(self.error("unexpected character after '=': '~'")),
            '=' => TokenKind::Assign,
            '!' if self.accept('=') => TokenKind::Op(BinaryOp::Ne),
            '!' => return Err(self.error(format!("unexpected character after '!': {}", quoted_char(self.peek())))),
            '<' if self.accept('=') => TokenKind::Op(BinaryOp::Le),
            '<' if self.accept('/') => TokenKind::Op(BinaryOp::TrimUpper),
            '<' => TokenKind::Op(BinaryOp::Lt),
            '>' if self.accept('=') => TokenKind::Op(BinaryOp::Ge),
            '>' if self.accept('/') => TokenKind::Op(BinaryOp::TrimLower),
            '>' => TokenKind::Op(BinaryOp::Gt),
            '0'..='9' => return self.number_or_duration(),
            '.' if self.peek().is_some_and(|c| c.is_ascii_digit()) => return self.number_or_duration(),
            '"' | '\'' | '`' => return self.string(c),
            '(' => self.left_paren(),
            ')' => return self.right_paren(),
            '{' => {
                self.in_braces = true;
                TokenKind::LeftBrace
            }
            '[' => return self.left_bracket(),
            ']' => return self.right_bracket(),
            _ if is_alpha(c) || c == ':' => {
                return if self.in_brackets { self.in_bracket_word(c) } else { self.word() };
            }
            _ => return Err(self.unexpected("character", c)),
        })
    }

    fn end_of_input(&self) -> LexResult {
        match (self.paren_depth, self.in_brackets) {
            (0, false) => Ok(TokenKind::Eof),
            (0, true) => Err(self.error("unclosed left bracket")),
            _ => Err(self.error("unclosed left parenthesis")),
        }
    }

    fn left_paren(&mut self) -> TokenKind {
        self.paren_depth += 1;
        TokenKind::LeftParen
    }

    fn right_paren(&mut self) -> LexResult {
        let Some(depth) = self.paren_depth.checked_sub(1) else {
            return Err(self.error_after_token("unexpected right parenthesis ')'".to_owned()));
        };
        self.paren_depth = depth;
        Ok(TokenKind::RightParen)
    }

    fn left_bracket(&mut self) -> LexResult {
        if self.in_brackets {
            return Err(self.error("unexpected left bracket '['"));
        }
        self.in_brackets = true;
        self.before_duration = true;
        self.got_duration = false;
        self.got_colon = false;
        Ok(TokenKind::LeftBracket)
    }

    fn right_bracket(&mut self) -> LexResult {
        if !self.in_brackets {
            return Err(self.error("unexpected right bracket ']'"));
        }
        self.in_brackets = false;
        self.before_duration = false;
        Ok(TokenKind::RightBracket)
    }

    /// Scans a colon or a duration function after the first number in brackets.
    fn in_bracket_word(&mut self, first: char) -> LexResult {
        if first == ':' {
            if self.got_colon {
                return Err(self.error("unexpected colon ':'"));
            }
            self.got_colon = true;
            return Ok(TokenKind::Colon);
        }
        self.duration_function()
            .ok_or_else(|| self.error(format!("unexpected character: {}, expected ':'", quoted_char(Some(first)))))
    }

    /// Scans a token in brackets, up to and including the first number.
    fn duration_expression(&mut self) -> LexResult {
        let Some(c) = self.bump() else {
            return Err(self.error("unexpected end of input in duration expression"));
        };
        Ok(match c {
            ']' => return self.right_bracket(),
            ':' => return self.colon_before_number(),
            '(' => self.left_paren(),
            ')' => return self.right_paren(),
            '+' => TokenKind::Op(BinaryOp::Add),
            '-' => TokenKind::Op(BinaryOp::Sub),
            '*' => TokenKind::Op(BinaryOp::Mul),
            '/' => TokenKind::Op(BinaryOp::Div),
            '%' => TokenKind::Op(BinaryOp::Mod),
            '^' => TokenKind::Op(BinaryOp::Pow),
            ',' => TokenKind::Comma,
            '0'..='9' => return self.number_or_duration(),
            '.' if self.peek().is_some_and(|c| c.is_ascii_digit()) => return self.number_or_duration(),
            _ => {
                let function = if is_alpha(c) { self.duration_function() } else { None };
                return function.ok_or_else(|| self.unexpected("character in duration expression", c));
            }
        })
    }

    fn colon_before_number(&mut self) -> LexResult {
        if !self.got_duration {
            return Err(self.error_after_token("unexpected colon before duration in duration expression".to_owned()));
        }
        if self.got_colon {
            return Err(self.error_after_token("unexpected repeated colon in duration expression".to_owned()));
        }
        self.got_colon = true;
        Ok(TokenKind::Colon)
    }

    /// Scans the rest of `step`, `range`, `min_of` or `max_of`.
    fn duration_function(&mut self) -> Option<TokenKind> {
        while self.peek().is_some_and(is_alpha) {
            self.pos += 1;
        }
        let word = match self.text[self.start..self.pos].to_ascii_lowercase().as_str() {
            "step" => Keyword::Step,
            "range" => Keyword::Range,
            "min_of" => Keyword::MinOf,
            "max_of" => Keyword::MaxOf,
            _ => return None,
        };
        self.got_duration = true;
        Some(TokenKind::Word(word))
    }

    fn inside_braces(&mut self) -> LexResult {
        let Some(c) = self.bump() else { return Err(self.error("unexpected end of input inside braces")) };
        Ok(match c {
            ',' => TokenKind::Comma,
            '"' | '\'' | '`' => return self.string(c),
            '=' if self.accept('~') => TokenKind::EqualRegex,
            '=' => TokenKind::Assign,
            '!' if self.accept('~') => TokenKind::NotEqualRegex,
            '!' if self.accept('=') => TokenKind::Op(BinaryOp::Ne),
            '!' => {
                let next = quoted_char(self.peek());
                return Err(self.error(format!("unexpected character after '!' inside braces: {next}")));
            }
            '{' => return Err(self.error("unexpected left brace '{'")),
            '}' => {
                self.in_braces = false;
                TokenKind::RightBrace
            }
            _ if is_alpha(c) => {
                while self.peek().is_some_and(is_alphanumeric) {
                    self.pos += 1;
                }
                TokenKind::Identifier
            }
            _ => return Err(self.unexpected("character inside braces", c)),
        })
    }

    fn word(&mut self) -> LexResult {
        while self.peek().is_some_and(|c| is_alphanumeric(c) || c == ':') {
            self.pos += 1;
        }
        let word = &self.text[self.start..self.pos];
        Ok(match TokenKind::of_word(&word.to_ascii_lowercase()) {
            // PromQL added these keywords late, and existing metrics may have these names, so they are keywords only
            // before `(`.
            Some(TokenKind::Word(Keyword::Fill | Keyword::FillLeft | Keyword::FillRight)) if !self.paren_follows() => {
                TokenKind::Identifier
            }
            Some(kind) => kind,
            None if word.contains(':') => TokenKind::MetricIdentifier,
            None => TokenKind::Identifier,
        })
    }

    fn paren_follows(&self) -> bool {
        self.text[self.pos..].trim_start_matches([' ', '\t', '\n', '\r']).starts_with('(')
    }
}

mod numbers;
mod strings;

fn is_alpha(c: char) -> bool {
    c == '_' || c.is_ascii_alphabetic()
}

fn is_alphanumeric(c: char) -> bool {
    is_alpha(c) || c.is_ascii_digit()
}

/// Quotes a character like Go's `%q`. End of input becomes the replacement character.
fn quoted_char(c: Option<char>) -> String {
    let c = c.unwrap_or(char::REPLACEMENT_CHARACTER);
    match c {
        '\'' => r"'\''".to_owned(),
        '"' => "'\"'".to_owned(),
        _ => {
            let quoted = Quoted(c.encode_utf8(&mut [0; 4])).to_string();
            format!("'{}'", quoted.get(1..quoted.len() - 1).unwrap_or_default())
        }
    }
}
