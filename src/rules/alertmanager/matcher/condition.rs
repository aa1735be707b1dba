//! One condition on one label.
//!
//! *Invariants:* order and text equal upstream's, because route keys are made of them.
//!
//! *Not here:* parsing (`classic`, `utf8`).

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

use metrolith_model::labels::Quoted;
use metrolith_model::regexp::{Pattern, check_length};
use metrolith_model::{Labels, MatchOp};

/// Unlike in PromQL, the `.` of a regular expression does not match a line break.
#[derive(Clone)]
pub struct Matcher {
    pub name: Box<str>,
    pub op: MatchOp,
    pub value: Box<str>,
    regex: Option<Arc<Regex>>,
}

struct Regex {
    /// PromQL's reading, which mostly needs no regex engine. It is exact for values without a line break.
    one_line: Pattern,
    /// Compiled for the first value with a line break. `None` if only this form exceeds the size limit.
    many_lines: OnceLock<Option<Box<Pattern>>>,
}

impl Matcher {
    pub fn new(name: &str, op: MatchOp, value: &str) -> Result<Self, String> {
        let mut regex = None;
        if matches!(op, MatchOp::Regex | MatchOp::NotRegex) {
            check_length(value)?;
            // Upstream's errors quote the anchored form.
            let explain = |error| Pattern::new(&anchored(value)).err().unwrap_or(error).to_string();
            let one_line = Pattern::new(value).map_err(explain)?;
            regex = Some(Arc::new(Regex { one_line, many_lines: OnceLock::new() }));
        }
        Ok(Self { name: name.into(), op, value: value.into(), regex })
    }

    /// Whether a label value matches. Pass `""` for an absent label.
    pub fn matches(&self, value: &str) -> bool {
        let is_match = match &self.regex {
            None => *self.value == *value,
            Some(regex) => {
                let compile = || Pattern::new(&format!("(?-s){}", self.value)).ok().map(Box::new);
                let matches_lines = || regex.many_lines.get_or_init(compile).as_ref().is_none_or(|p| p.matches(value));
                regex.one_line.matches(value) && (!value.contains('\n') || matches_lines())
            }
        };
        is_match != self.op.is_negative()
    }

    /// The accepted values, if they are a known finite set. They may include `""`.
    pub(crate) fn literals(&self) -> Option<&[Box<str>]> {
        match self.op {
            MatchOp::Equal => Some(std::slice::from_ref(&self.value)),
            MatchOp::Regex => self.regex.as_ref()?.one_line.literals(),
            MatchOp::NotEqual | MatchOp::NotRegex => None,
        }
    }

    /// Includes the cache that matching may allocate.
    pub fn heap_bytes(&self) -> usize {
        self.name.len() + self.value.len() + self.regex.as_ref().map_or(0, |regex| regex.one_line.heap_bytes())
    }

    fn sort_key(&self) -> (&str, &str, MatchOp) {
        (&self.name, &self.value, self.op)
    }
}

pub fn all_match(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers.iter().all(|matcher| matcher.matches(labels.get(&matcher.name)))
}

/// Formats matchers as `{a="b",c=~"d"}`.
pub fn format_list(matchers: &[Matcher]) -> String {
    format!("{{{}}}", matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(","))
}

pub(crate) fn anchored(pattern: &str) -> String {
    format!("^(?:{pattern})$")
}

/// Whether a character ends an unquoted name or value.
pub(super) fn is_reserved(c: char) -> bool {
    c.is_whitespace() || "{}!=~,\\\"'`".contains(c)
}

/// Splits off the operator that `text` begins with.
pub(super) fn strip_operator(text: &str) -> Option<(MatchOp, &str)> {
    let longest_first = [MatchOp::Regex, MatchOp::NotRegex, MatchOp::NotEqual, MatchOp::Equal];
    longest_first.into_iter().find_map(|op| Some((op, text.strip_prefix(op.as_str())?)))
}

impl fmt::Display for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(is_reserved) {
            return write!(f, "{}{}{}", Quoted(&self.name), self.op.as_str(), Quoted(&self.value));
        }
        let value = self.value.replace('\\', r"\\").replace('\n', r"\n").replace('"', "\\\"");
        write!(f, "{}{}\"{value}\"", self.name, self.op.as_str())
    }
}

impl fmt::Debug for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for Matcher {}

impl PartialOrd for Matcher {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Matcher {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl Hash for Matcher {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sort_key().hash(state);
    }
}

/// Collects the matchers of one text within a memory limit: a short regular expression can compile to megabytes.
#[derive(Default)]
pub(super) struct BoundedList {
    pub matchers: Vec<Matcher>,
    bytes: usize,
}

impl BoundedList {
    const MAX_MIB: usize = 16;

    pub(super) fn push(&mut self, matcher: Matcher) -> Result<(), String> {
        self.bytes += size_of::<Matcher>() + matcher.heap_bytes();
        if self.bytes > Self::MAX_MIB << 20 {
            return Err(format!("the matchers need more than {} MiB: use fewer or simpler ones", Self::MAX_MIB));
        }
        self.matchers.push(matcher);
        Ok(())
    }
}
