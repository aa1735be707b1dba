//! Regular expressions compatible with Go's `regexp`: RE2 syntax, identical error messages, replacement templates.
//!
//! A custom parser builds the syntax tree, because `regex-syntax` implements a different dialect (`\<`, `(?x)`, `&&` in
//! classes, Unicode `\d`). `regex-automata` executes the tree. Label patterns of a common *shape*, such as a list of
//! plain values (`a|b|c`), are matched by string comparison instead, and other short ones by `automaton`.
//!
//! *Invariants:* matching takes linear time in the input. Compiled size and nesting depth are limited for all patterns,
//! and length for patterns from clients ([`check_length`]).
//!
//! *Not here:* label matchers (`model::matcher`).

mod automaton;
mod bracket;
mod cache;
mod class;
mod escape;
mod list;
mod parse;
mod shape;
mod template;

#[cfg(test)]
mod tests;

use std::fmt;

use regex_automata::meta;
use regex_automata::util::captures::Captures;
use regex_automata::util::syntax;
use regex_syntax::hir::{Hir, Look};

use automaton::Automaton;
use parse::{Flags, ParsedRegex};
use shape::PatternShape;
pub use template::Template;

/// Maximum size in bytes of each of a compiled pattern's two NFAs.
const SIZE_LIMIT: usize = 4 << 20;
/// Capacity of a pattern's lazy DFA cache, per search direction.
const CACHE_BYTES: usize = 128 << 10;
/// A longer pattern goes to the engine at once. This bounds the work of writing out its repetitions.
const MAX_SHORT_BYTES: usize = 1 << 10;

/// Maximum length of a pattern from a client. Longer patterns rarely compile within [`SIZE_LIMIT`].
pub const MAX_PATTERN_BYTES: usize = 256 << 10;
/// Maximum length of a pattern from a client, if it is a list of plain values.
pub const MAX_LIST_BYTES: usize = 1 << 20;
/// Estimated parser memory per byte of pattern: one byte (`.`) can become a character class node, held in two vectors.
const TREE_BYTES_PER_PATTERN_BYTE: usize = 320;
/// Parser memory for a large Unicode class, such as `\pL`.
const UNICODE_CLASS_BYTES: usize = 8 << 10;
/// Memory overhead per value in a list of plain values.
const LIST_VALUE_OVERHEAD_BYTES: usize = 48;

/// Rejects a client's pattern if it is too long. The error states the limits.
pub fn check_length(pattern: &str) -> Result<(), String> {
    let len = pattern.len();
    if len <= MAX_PATTERN_BYTES || len <= MAX_LIST_BYTES && list::is_list(pattern) {
        return Ok(());
    }
    Err(format!(
        "regular expression of {len} bytes is too long: at most {MAX_PATTERN_BYTES} are allowed, or {MAX_LIST_BYTES} \
         for a list of plain values (a|b|c)"
    ))
}

/// Estimates the temporary memory needed to parse a pattern, excluding the compiled result. The estimate includes an
/// allowance for each Unicode class, such as `\pL`.
pub fn working_bytes(pattern: &str) -> usize {
    if list::is_list(pattern) {
        let values = 1 + pattern.bytes().filter(|b| *b == b'|').count();
        return pattern.len() + LIST_VALUE_OVERHEAD_BYTES * values;
    }
    let unicode_classes = pattern.matches(r"\p").count() + pattern.matches(r"\P").count();
    pattern.len() * TREE_BYTES_PER_PATTERN_BYTE + unicode_classes * UNICODE_CLASS_BYTES
}

/// The reason a pattern was rejected, in Go's wording.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyntaxError {
    code: &'static str,
    /// The offending part of the pattern.
    expr: String,
}

impl SyntaxError {
    fn new(code: &'static str, expr: &str) -> Self {
        Self { code, expr: expr.to_owned() }
    }
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error parsing regexp: {}: `{}`", self.code, self.expr)
    }
}

impl std::error::Error for SyntaxError {}

/// The pattern of a label matcher. It is anchored at both ends, and `.` also matches newlines.
pub struct Pattern {
    shape: PatternShape,
    prefix: Box<str>,
    prefixes: Box<[Box<str>]>,
    infix: Box<str>,
}

impl Pattern {
    pub fn new(pattern: &str) -> Result<Self, SyntaxError> {
        if let Some(values) = list::values(pattern) {
            return Ok(Self::of_set(values));
        }
        let flags = Flags { dot_matches_newline: true, ..Flags::default() };
        let ParsedRegex { hir, .. } = parse::parse(pattern, flags, false)?;
        let prefix = shape::prefix(&hir).into();
        let (prefixes, infix) = (shape::prefixes(&hir), shape::infix(&hir).into());
        let short = || (pattern.len() <= MAX_SHORT_BYTES).then(|| shape::parts(&hir)).and_then(Automaton::new);
        let simple = shape::classify(&hir).or_else(|| short().map(PatternShape::Short));
        let shape = match simple {
            Some(PatternShape::Set(values)) => return Ok(Self::of_set(values)),
            Some(shape) => shape,
            None => {
                let anchored = Hir::concat(vec![Hir::look(Look::Start), hir, Hir::look(Look::End)]);
                // These find matches within a text, or their groups, and take long to build.
                let config = meta::Config::new().auto_prefilter(false).onepass(false).dfa(false);
                PatternShape::Other(Box::new(compile_with(config, &anchored, pattern)?))
            }
        };
        Ok(Self { shape, prefix, prefixes, infix })
    }

    /// The pattern that matches exactly `values`, and its text.
    pub(crate) fn one_of(mut values: Vec<&str>) -> (Self, String) {
        values.sort_unstable();
        values.dedup();
        (Self::of_set(values.iter().map(|value| Box::<str>::from(*value)).collect()), list::text(&values))
    }

    fn of_set(values: Box<[Box<str>]>) -> Self {
        let shape = PatternShape::Set(values);
        Self { shape, prefix: Box::default(), prefixes: Box::default(), infix: Box::default() }
    }

    /// Whether the entire value matches.
    pub fn matches(&self, value: &str) -> bool {
        self.shape.matches(value)
    }

    /// A text, possibly empty, that every matching value begins with.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Texts of which one begins every matching value; empty if none are known. They ascend, and none begins another.
    pub fn prefixes(&self) -> &[Box<str>] {
        &self.prefixes
    }

    /// A text, possibly empty, that every matching value contains.
    pub fn infix(&self) -> &str {
        &self.infix
    }

    /// The matching values, sorted, if they are a known finite set.
    pub fn literals(&self) -> Option<&[Box<str>]> {
        match &self.shape {
            PatternShape::Set(values) => Some(values),
            _ => None,
        }
    }

    /// Heap size in bytes, including the cache that matching may allocate.
    pub fn heap_bytes(&self) -> usize {
        self.shape.heap_bytes() + self.prefix.len() + shape::texts_bytes(&self.prefixes) + self.infix.len()
    }

    /// Whether every value matches.
    pub fn matches_everything(&self) -> bool {
        self.shape.is_everything()
    }
}

/// The pattern of `label_replace`: anchored at both ends, with capture groups.
pub struct Replacer {
    regex: meta::Regex,
    /// Capture group names by index. Group 0, the entire match, is unnamed.
    names: Vec<Option<Box<str>>>,
}

impl Replacer {
    pub fn new(pattern: &str) -> Result<Self, SyntaxError> {
        // Anchor by string concatenation, like Prometheus: `a)|(b` becomes two alternatives, each anchored at one end.
        let whole = format!("^(?s:{pattern})$");
        let ParsedRegex { hir, names } = parse::parse(&whole, Flags::default(), true)?;
        Ok(Self { regex: compile(&hir, &whole)?, names })
    }

    /// Heap size in bytes, excluding the cache that matching may allocate.
    pub fn heap_bytes(&self) -> usize {
        self.regex.memory_usage()
    }

    /// Parses a replacement template against this pattern's capture groups.
    pub fn template(&self, text: &str) -> Template {
        Template::new(text, &self.names)
    }

    /// Expands `template` for `value`, or returns `None` if the pattern does not match.
    pub fn replace(&self, value: &str, template: &Template) -> Option<String> {
        self.replace_within(value, template, usize::MAX).ok().flatten()
    }

    /// Like [`Replacer::replace`], but fails with the replacement's length if it exceeds `max_bytes`.
    pub fn replace_within(&self, value: &str, template: &Template, max_bytes: usize) -> Result<Option<String>, usize> {
        let mut found: Captures = self.regex.create_captures();
        self.regex.captures(value, &mut found);
        if !found.is_match() {
            return Ok(None);
        }
        template.expand(|group| found.get_group(group).map(|span| &value[span]), max_bytes).map(Some)
    }
}

/// An unanchored pattern, which may match anywhere in the input.
pub struct Search {
    regex: meta::Regex,
    names: Vec<Option<Box<str>>>,
}

impl Search {
    pub fn new(pattern: &str) -> Result<Self, SyntaxError> {
        let ParsedRegex { hir, names } = parse::parse(pattern, Flags::default(), true)?;
        Ok(Self { regex: compile(&hir, pattern)?, names })
    }

    /// Heap size in bytes, excluding the cache that matching may allocate.
    pub fn heap_bytes(&self) -> usize {
        self.regex.memory_usage()
    }

    /// Whether `text` contains a match.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// The text with each match replaced.
    pub fn replace_all(&self, text: &str, replacement: &str) -> String {
        self.replace_all_within(text, replacement, usize::MAX).unwrap_or_default()
    }

    /// Like [`Search::replace_all`], but returns `None` if a replacement would end beyond `max_bytes`.
    pub fn replace_all_within(&self, text: &str, replacement: &str, max_bytes: usize) -> Option<String> {
        let (template, mut out, mut end) = (Template::new(replacement, &self.names), String::new(), 0);
        for found in self.regex.captures_iter(text) {
            let Some(whole) = found.get_match() else { continue };
            out.push_str(&text[end..whole.start()]);
            end = whole.end();
            let group = |group| found.get_group(group).map(|span| &text[span]);
            out.push_str(&template.expand(group, max_bytes.checked_sub(out.len())?).ok()?);
        }
        out.push_str(&text[end..]);
        Some(out)
    }
}

fn compile(hir: &Hir, pattern: &str) -> Result<meta::Regex, SyntaxError> {
    compile_with(meta::Config::new(), hir, pattern)
}

fn compile_with(config: meta::Config, hir: &Hir, pattern: &str) -> Result<meta::Regex, SyntaxError> {
    let config = config.nfa_size_limit(Some(SIZE_LIMIT)).hybrid_cache_capacity(CACHE_BYTES);
    let mut builder = meta::Builder::new();
    builder.configure(config).syntax(syntax::Config::new().utf8(true));
    builder.build_from_hir(hir).map_err(|_| SyntaxError::new("expression too large", pattern))
}
