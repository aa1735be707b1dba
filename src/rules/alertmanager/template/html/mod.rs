//! Escapes values for their place in an HTML document, like Go's `html/template`.
//!
//! Go works out each action's context before it executes a template, and refuses one whose branches disagree. Here the
//! context follows the text as it is written, which gives the same output and refuses nothing.
//!
//! *Invariants:* only the template's own text and the result of `safeHtml` open or close an element or an attribute's
//! value. As in Go, comments are dropped and a `<` that starts no tag is escaped.
//!
//! *Not here:* URLs, styles and scripts (`content`), the escapes themselves (`escape`).

mod content;
mod escape;

use std::borrow::Cow;

use super::object::Object;
use crate::template::TemplateValue;
use crate::template::dialect::TemplateOutput;
use crate::template::format::print;
use content::Content;
use escape::{REFUSED, push_html, strip_tags};

/// The elements that contain no markup, and the language of their text.
const RAW_ELEMENTS: [(&str, Content); 4] =
    [("script", Content::SCRIPT), ("style", Content::Style), ("textarea", Content::Plain), ("title", Content::Plain)];

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Context {
    #[default]
    Text,
    Comment,
    /// In a tag, but not in a value.
    Tag,
    /// After the `=` of an attribute.
    BeforeValue(Content),
    /// In an attribute's value, with the quote that ends it.
    Value(Option<char>, Content),
    /// In one of [`RAW_ELEMENTS`].
    Raw(&'static str, Content),
}

#[derive(Debug, Default)]
pub(super) struct HtmlOutput {
    out: String,
    context: Context,
    /// The context that follows the current tag.
    after_tag: Context,
}

impl HtmlOutput {
    pub(super) fn finish(self) -> String {
        self.out
    }

    /// Writes the first `len` bytes of `text`, enters `context`, and returns the rest.
    fn advance<'a>(&mut self, text: &'a str, len: usize, context: Context) -> &'a str {
        self.out.push_str(&text[..len]);
        self.context = context;
        &text[len..]
    }

    fn scan_text<'a>(&mut self, text: &'a str) -> &'a str {
        let text = self.advance(text, text.find('<').unwrap_or(text.len()), Context::Text);
        let Some(after) = text.strip_prefix('<') else { return text };
        if let Some(comment) = after.strip_prefix("!--") {
            self.context = Context::Comment;
            return comment;
        }
        if after.strip_prefix('/').unwrap_or(after).starts_with(|c: char| c.is_ascii_alphabetic()) {
            let raw = RAW_ELEMENTS.into_iter().find(|(name, _)| starts_with_name(after, name));
            self.after_tag = raw.map_or(Context::Text, |(name, content)| Context::Raw(name, content));
            return self.advance(text, 1, Context::Tag);
        }
        self.out.push_str(if starts_with_name(after, "!doctype") { "<" } else { "&lt;" });
        after
    }

    fn scan_tag<'a>(&mut self, text: &'a str) -> &'a str {
        let text = self.advance(text, text.find(['=', '>']).unwrap_or(text.len()), Context::Tag);
        match text.chars().next() {
            Some('=') => {
                let is_boundary = |c: char| c.is_ascii_whitespace() || matches!(c, '"' | '\'' | '/' | '<' | '=');
                let name = self.out.trim_ascii_end().rsplit(is_boundary).next().unwrap_or_default();
                self.advance(text, 1, Context::BeforeValue(Content::of_attribute(name)))
            }
            Some(_) => self.advance(text, 1, self.after_tag),
            None => text,
        }
    }

    fn scan_before_value<'a>(&mut self, text: &'a str, content: Content) -> &'a str {
        match text.chars().next() {
            Some(c) if c.is_ascii_whitespace() => self.advance(text, 1, self.context),
            quote @ Some('"' | '\'') => self.advance(text, 1, Context::Value(quote, content)),
            _ => self.advance(text, 0, Context::Value(None, content)),
        }
    }

    fn scan_value<'a>(&mut self, text: &'a str, quote: Option<char>, content: Content) -> &'a str {
        let end = match quote {
            Some(quote) => text.find(quote).map(|at| at + 1),
            None => text.find(|c: char| c.is_ascii_whitespace() || c == '>'),
        };
        match end {
            Some(end) => self.advance(text, end, Context::Tag),
            None => self.advance(text, text.len(), Context::Value(quote, content.scan(text, &mut |_| {}))),
        }
    }

    fn scan_raw<'a>(&mut self, text: &'a str, element: &'static str, mut content: Content) -> &'a str {
        let end = text.match_indices("</").map(|(at, _)| at).find(|at| starts_with_name(&text[at + 2..], element));
        let (inner, rest) = text.split_at(end.unwrap_or(text.len()));
        match content {
            Content::Plain => self.out.push_str(&inner.replace('<', "&lt;")),
            _ => content = content.scan(inner, &mut |kept| self.out.push_str(kept)),
        }
        self.context = if end.is_some() { Context::Text } else { Context::Raw(element, content) };
        rest
    }

    /// Writes a value as the name of an attribute, if that attribute is harmless.
    fn push_name(&mut self, name: &str) {
        let is_word = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric());
        let is_unsafe = ["srcdoc", "content", "type", "rel"].iter().any(|known| name.eq_ignore_ascii_case(known));
        // Letters could complete the name of an element or attribute that the template began; `<h{{ 1 }}>` cannot.
        let extends = self.out.ends_with(|c: char| c.is_ascii_alphabetic()) && name.contains(char::is_alphabetic);
        match is_word && !is_unsafe && !extends && Content::of_attribute(name) == Content::Plain {
            true => self.out.push_str(&name.to_ascii_lowercase()),
            false => self.out.push_str(REFUSED),
        }
    }
}

impl TemplateOutput for HtmlOutput {
    fn literal(&mut self, mut text: &str) {
        while !text.is_empty() {
            text = match self.context {
                Context::Text => self.scan_text(text),
                Context::Comment => text.split_once("-->").map_or("", |(_, rest)| self.advance(rest, 0, Context::Text)),
                Context::Tag => self.scan_tag(text),
                Context::BeforeValue(content) => self.scan_before_value(text, content),
                Context::Value(quote, content) => self.scan_value(text, quote, content),
                Context::Raw(element, content) => self.scan_raw(text, element, content),
            };
        }
    }

    fn value(&mut self, value: &TemplateValue, last_function: &str) {
        let mut text = Cow::Borrowed("");
        match value {
            TemplateValue::Text(plain) => text = Cow::Borrowed(plain),
            TemplateValue::Missing | TemplateValue::Nil => {}
            _ => print(text.to_mut(), value),
        }
        let (is_html, is_escaped) = (matches!(Object::of(value), Some(Object::Html(_))), last_function == "html");
        if let Context::BeforeValue(content) = self.context {
            self.context = Context::Value(None, content);
        }
        match self.context {
            Context::Comment | Context::BeforeValue(_) => {}
            Context::Text if is_html => self.out.push_str(&text),
            Context::Text | Context::Raw(_, Content::Plain) | Context::Value(Some(_), Content::Plain) if is_escaped => {
                self.out.push_str(&text);
            }
            Context::Text | Context::Raw(_, Content::Plain) => push_html(&mut self.out, &text, is_html, false),
            Context::Tag => self.push_name(&text),
            Context::Raw(_, content) => self.out.push_str(&content.escape(&text, value, last_function)),
            Context::Value(quote, Content::Plain) if is_html => {
                push_html(&mut self.out, &strip_tags(&text), true, quote.is_none());
            }
            Context::Value(quote, content) => {
                push_html(&mut self.out, &content.escape(&text, value, last_function), is_escaped, quote.is_none());
            }
        }
    }

    fn written_bytes(&self) -> usize {
        self.out.len()
    }
}

/// Whether `text` starts with this element's name, in any case, and not with a longer name.
fn starts_with_name(text: &str, name: &str) -> bool {
    text.split_at_checked(name.len()).is_some_and(|(start, rest)| {
        start.eq_ignore_ascii_case(name) && rest.bytes().next().is_none_or(|b| b" \t\n\x0c\r/>".contains(&b))
    })
}
