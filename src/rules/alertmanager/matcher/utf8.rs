//! The UTF-8 syntax of matchers: names and values are words without reserved characters, or Go's quoted strings.
//!
//! *Invariants:* an error starts with the columns that it is about, counted in characters from 0.
//!
//! *Not here:* choosing a syntax (`matcher`).

use super::condition::{BoundedList, Matcher, is_reserved, strip_operator};
use crate::template::literal::unquote_bytes;

pub(super) fn parse_one(text: &str) -> Result<Matcher, String> {
    let mut matchers = parse_list(text)?;
    if matchers.len() > 1 {
        return Err(format!("expected 1 matcher, found {}", matchers.len()));
    }
    matchers.pop().ok_or_else(|| "no matchers".into())
}

pub(super) fn parse_list(text: &str) -> Result<Vec<Matcher>, String> {
    let (mut parser, mut list) = (Parser { text, rest: text.trim_start() }, BoundedList::default());
    let has_brace = parser.skip("{");
    while !parser.is_at_list_end() {
        list.push(parser.matcher()?)?;
        if !parser.skip(",") && !parser.is_at_list_end() {
            return Err(parser.expected("a comma or close brace"));
        }
    }
    match (has_brace, parser.skip("}")) {
        (true, false) => Err(parser.expected("close brace")),
        (false, true) => Err(format!("0:{}: }}: expected opening brace", parser.column())),
        _ if !parser.rest.is_empty() => Err(parser.expected("end of input")),
        _ => Ok(list.matchers),
    }
}

struct Parser<'a> {
    text: &'a str,
    /// Never starts with white space.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn matcher(&mut self) -> Result<Matcher, String> {
        let name = self.string("label name")?;
        let operator = strip_operator(self.rest);
        let (op, _) = operator.ok_or_else(|| self.expected("an operator such as '=', '!=', '=~' or '!~'"))?;
        self.skip(op.as_str());
        Matcher::new(&name, op, &self.string("label value")?)
    }

    fn string(&mut self, what: &str) -> Result<String, String> {
        let token = self.peek_string().ok_or_else(|| self.expected(what))?;
        let string = match token.starts_with('"') {
            true if token.contains('\n') => None,
            true => unquote_bytes(token).and_then(|bytes| String::from_utf8(bytes).ok()),
            false => Some(token.to_owned()),
        };
        let string = string.ok_or_else(|| format!("{}: {token}: invalid input", self.columns_of(token)))?;
        self.skip(token);
        Ok(string)
    }

    /// The word or the quoted string that comes next.
    fn peek_string(&self) -> Option<&'a str> {
        let Some(quoted) = self.rest.strip_prefix('"') else {
            return self.rest.split(is_reserved).next().filter(|word| !word.is_empty());
        };
        let mut is_escaped = false;
        let length = quoted.bytes().position(|byte| {
            let is_end = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            is_end
        })?;
        Some(&self.rest[..length + 2])
    }

    fn skip(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest.trim_start();
        true
    }

    fn is_at_list_end(&self) -> bool {
        self.rest.is_empty() || self.rest.starts_with('}')
    }

    fn column(&self) -> usize {
        self.text.chars().count() - self.rest.chars().count()
    }

    fn columns_of(&self, next_token: &str) -> String {
        format!("{}:{}", self.column(), self.column() + next_token.chars().count())
    }

    fn expected(&self, what: &str) -> String {
        let token = self.peek_string().or_else(|| Some(strip_operator(self.rest)?.0.as_str()));
        match token.or_else(|| self.rest.get(..1)) {
            None => format!("0:{}: end of input: expected {what}", self.column()),
            Some(sign @ ("!" | "~" | "\\" | "\"" | "'" | "`")) => {
                format!("{}: {sign}: invalid input: expected {what}", self.columns_of(sign))
            }
            Some(token) => format!("{}: unexpected {token}: expected {what}", self.columns_of(token)),
        }
    }
}
