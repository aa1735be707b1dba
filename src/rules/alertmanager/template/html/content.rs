//! The languages inside HTML: URLs, styles and scripts.
//!
//! *Invariants:* a value never changes the position in its language, so it cannot end a string or a comment.
//!
//! *Not here:* the markup around them (`html`).

use std::borrow::Cow;

use super::super::object::Object;
use super::escape::{self, REFUSED};
use crate::template::TemplateValue;

/// The attributes that hold a URL although their names contain no `src`, `uri` or `url`.
const URL_ATTRIBUTES: &str = "action archive background cite classid codebase data formaction href icon longdesc \
                              manifest poster profile usemap xmlns";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum UrlPart {
    Start,
    Path,
    /// The query or the fragment.
    Query,
}

impl UrlPart {
    fn after(self, c: char) -> Self {
        match (self, c) {
            (_, '?' | '#') => Self::Query,
            (Self::Start, c) if !c.is_ascii_whitespace() => Self::Path,
            _ => self,
        }
    }
}

/// A language, and a position in it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Content {
    Plain,
    Url(UrlPart),
    Style,
    StyleComment,
    /// In a string or a `url()`, up to `end`. A string may be a URL too.
    StyleText {
        end: char,
        is_url: bool,
        part: UrlPart,
    },
    /// In a script, with the quote of the current string.
    Script(Option<char>),
}

impl Content {
    pub(super) const SCRIPT: Self = Self::Script(None);

    pub(super) fn of_attribute(name: &str) -> Self {
        let name = name.to_ascii_lowercase();
        let name = name.strip_prefix("data-").or_else(|| Some(name.split_once(':')?.1)).unwrap_or(&name);
        match name {
            "style" => Self::Style,
            _ if name.starts_with("on") => Self::SCRIPT,
            _ if URL_ATTRIBUTES.split(' ').any(|known| known == name) => Self::Url(UrlPart::Start),
            _ if ["src", "uri", "url"].iter().any(|part| name.contains(part)) => Self::Url(UrlPart::Start),
            _ => Self::Plain,
        }
    }

    /// Returns the position after a piece of the template's own text. Passes all but comments to `keep`.
    pub(super) fn scan(mut self, mut text: &str, keep: &mut dyn FnMut(&str)) -> Self {
        while let Some(c) = text.chars().next() {
            let (next, len) = self.step(c, text);
            match (self, next) {
                (Self::StyleComment, _) => {}
                (_, Self::StyleComment) => keep(" "),
                _ => keep(&text[..len]),
            }
            (self, text) = (next, &text[len..]);
        }
        self
    }

    /// Reads one token of `text`, which starts with `c`. Returns the position after it, and its length.
    fn step(self, c: char, text: &str) -> (Self, usize) {
        let open = |end, is_url| Self::StyleText { end, is_url, part: UrlPart::Start };
        match (self, c) {
            (Self::Url(part), _) => (Self::Url(part.after(c)), c.len_utf8()),
            (Self::Style, '/') if text.starts_with("/*") => (Self::StyleComment, 2),
            (Self::StyleComment, '*') if text.starts_with("*/") => (Self::Style, 2),
            (Self::Style, '"' | '\'') => (open(c, false), 1),
            (Self::Style, _) if text.get(..4).is_some_and(|s| s.eq_ignore_ascii_case("url(")) => (open(')', true), 4),
            (Self::StyleText { .. } | Self::Script(Some(_)), '\\') => (self, text.ceil_char_boundary(2)),
            (Self::StyleText { end: ')', part: UrlPart::Start, .. }, '"' | '\'') => (open(c, true), 1),
            (Self::StyleText { end, .. }, _) if c == end => (Self::Style, 1),
            (Self::StyleText { end, is_url, part }, _) => {
                (Self::StyleText { end, is_url, part: part.after(c) }, c.len_utf8())
            }
            (Self::Script(None), '"' | '\'' | '`') => (Self::Script(Some(c)), 1),
            (Self::Script(Some(quote)), _) if c == quote => (Self::SCRIPT, 1),
            _ => (self, c.len_utf8()),
        }
    }

    /// Escapes `text`, the printed form of `value`, for this position.
    pub(super) fn escape<'a>(self, text: &'a str, value: &TemplateValue, last_function: &str) -> Cow<'a, str> {
        let is_url = matches!(Object::of(value), Some(Object::Url(_))) || last_function == "urlquery";
        match self {
            Self::Plain => text.into(),
            Self::Url(part) | Self::StyleText { part, .. } => match part {
                UrlPart::Start if !is_url && !escape::has_safe_scheme(text) => format!("#{REFUSED}").into(),
                UrlPart::Query => escape::url(text, is_url).into(),
                _ if matches!(self, Self::StyleText { is_url: false, .. }) => escape::style_string(text).into(),
                _ => escape::url(text, true).into(),
            },
            Self::Style => if escape::is_safe_style_value(text) { text } else { REFUSED }.into(),
            Self::StyleComment => " ".into(),
            Self::Script(Some(_)) => escape::script_string(text).into(),
            Self::Script(None) => match value {
                TemplateValue::Bool(_) | TemplateValue::Int(_) | TemplateValue::Float(_) => format!(" {text} ").into(),
                _ => format!("\"{}\"", escape::script_string(text)).into(),
            },
        }
    }
}
