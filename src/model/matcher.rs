//! Label matchers: `=`, `!=`, `=~`, `!~`; regular expressions are anchored at both ends.
//!
//! *Invariants:* an absent label is matched as `""`.
//!
//! *Terms:*
//! - pattern: the regular expression of a `=~` or `!~` matcher.
//! - literals: the finite set of values that a matcher accepts, which an index can look up without a scan.
//!
//! *Flow:*
//! 1. [`Matcher::new`] checks the pattern's length and compiles it.
//! 2. [`Matcher::until`] makes matching cancellable.
//! 3. Storage looks up [`Matcher::literals`], or tests each value with [`Matcher::matches`].
//!
//! *Not here:* pattern syntax (`model::regexp`), postings (`head`), pruning (`block`).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::Labels;
use crate::labels::{LabelIter, Quoted, is_legacy_label_name};
use crate::regexp::{Pattern, check_length};

/// The comparison operator of a matcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MatchOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `=~`
    Regex,
    /// `!~`
    NotRegex,
}

impl MatchOp {
    /// The operator as written in a selector.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::NotEqual => "!=",
            Self::Regex => "=~",
            Self::NotRegex => "!~",
        }
    }

    /// Whether the operator is `!=` or `!~`.
    pub fn is_negative(self) -> bool {
        matches!(self, Self::NotEqual | Self::NotRegex)
    }
}

/// A cancellation check: returns true once the caller no longer needs the result.
pub type CancelCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// One condition on one label.
#[derive(Clone)]
pub struct Matcher {
    /// Name of the label to match.
    pub name: Arc<str>,
    pub op: MatchOp,
    /// Value or pattern as written.
    pub value: Arc<str>,
    pattern: Option<Arc<Pattern>>,
    is_cancelled: Option<CancelCheck>,
}

impl Matcher {
    /// Builds a matcher from client input. Fails if the pattern is too long or invalid; syntax errors use Go's wording.
    #[inline]
    pub fn new(name: &str, op: MatchOp, value: &str) -> Result<Self, String> {
        if matches!(op, MatchOp::Regex | MatchOp::NotRegex) {
            check_length(value)?;
        }
        Self::accepted(name, op, value)
    }

    /// Builds a matcher that another node has already accepted. Skips the length check, because that node may run an
    /// earlier release that allows longer patterns.
    pub fn accepted(name: &str, op: MatchOp, value: &str) -> Result<Self, String> {
        let pattern = match op {
            MatchOp::Regex | MatchOp::NotRegex => Some(Pattern::shared(value).map_err(|e| e.to_string())?),
            MatchOp::Equal | MatchOp::NotEqual => None,
        };
        Ok(Self { name: Arc::from(name), op, value: Arc::from(value), pattern, is_cancelled: None })
    }

    /// Builds the matcher `name="value"`.
    pub fn equal(name: &str, value: &str) -> Self {
        Self { name: Arc::from(name), op: MatchOp::Equal, value: Arc::from(value), pattern: None, is_cancelled: None }
    }

    /// Builds the matcher `name=~"a|b|c"`, which accepts exactly `values`: with `""` an absent label, and without any
    /// nothing. Compiles nothing, and checks no length.
    pub fn one_of<'a>(name: &str, values: impl IntoIterator<Item = &'a str>) -> Self {
        let (pattern, text) = Pattern::one_of(values.into_iter().collect());
        Self { op: MatchOp::Regex, pattern: Some(Arc::new(pattern)), ..Self::equal(name, &text) }
    }

    /// Matchers that all of `series` satisfy, and few others, so that an index finds them. `None` without series.
    pub fn covering<'a>(series: impl Iterator<Item = &'a Labels> + Clone) -> Option<Vec<Self>> {
        let shared = series.clone().next()?.iter().filter(|(name, _)| series.clone().all(|labels| labels.has(name)));
        let values = |name: &str| BTreeSet::from_iter(series.clone().map(|labels| labels.get(name)));
        Some(shared.map(|(name, _)| Self::one_of(name, values(name))).collect())
    }

    /// Returns a cancellable copy, since matching a pattern against millions of values can be slow. Once the check
    /// returns true, `=~` matches nothing and `!~` everything, so call `is_cancelled` before using any results.
    pub fn until(&self, is_cancelled: &CancelCheck) -> Self {
        Self { is_cancelled: Some(Arc::clone(is_cancelled)), ..self.clone() }
    }

    /// Heap size of the compiled pattern in bytes, including the cache that it may allocate while matching.
    pub fn pattern_bytes(&self) -> usize {
        self.pattern.as_ref().map_or(0, |p| p.heap_bytes())
    }

    /// Whether a label value matches. Pass `""` for an absent label.
    pub fn matches(&self, value: &str) -> bool {
        match self.op {
            MatchOp::Equal => *self.value == *value,
            MatchOp::NotEqual => *self.value != *value,
            MatchOp::Regex => self.pattern_matches(value),
            MatchOp::NotRegex => !self.pattern_matches(value),
        }
    }

    /// Whether a series without the label matches.
    #[inline]
    pub fn matches_empty(&self) -> bool {
        self.matches("")
    }

    /// The accepted values, sorted, if the matcher is positive and accepts only a known finite set.
    pub fn literals(&self) -> Option<Vec<&str>> {
        match self.op {
            MatchOp::Equal => Some(vec![&self.value]),
            MatchOp::Regex => self.pattern.as_ref()?.literals().map(|l| l.iter().map(|s| &**s).collect()),
            _ => None,
        }
    }

    /// Whether every series matches (`=~".*"`).
    pub fn matches_everything(&self) -> bool {
        self.op == MatchOp::Regex && self.pattern.as_ref().is_some_and(|p| p.matches_everything())
    }

    /// A text that every value that a `=~` matcher accepts begins with. Empty for the other operators.
    #[inline]
    pub fn prefix(&self) -> &str {
        self.required_pattern().map_or("", Pattern::prefix)
    }

    /// The pattern of a `=~` matcher.
    #[inline]
    pub fn required_pattern(&self) -> Option<&Pattern> {
        self.pattern.as_deref().filter(|_| self.op == MatchOp::Regex)
    }

    /// Whether the check given to [`Matcher::until`] returns true.
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.as_ref().is_some_and(|is_cancelled| is_cancelled())
    }

    fn pattern_matches(&self, value: &str) -> bool {
        if self.is_cancelled() {
            return false;
        }
        self.pattern.as_ref().is_some_and(|pattern| pattern.matches(value))
    }
}

/// Whether a label set in canonical form satisfies all matchers.
pub fn all_match(matchers: &[Matcher], canonical: &str) -> bool {
    matchers.iter().all(|m| {
        let value = LabelIter::over(canonical).find(|(n, _)| **n == *m.name).map_or("", |(_, v)| v);
        m.matches(value)
    })
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        self.op == other.op && self.name == other.name && self.value == other.value
    }
}

impl Eq for Matcher {}

impl std::hash::Hash for Matcher {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.op, &self.name, &self.value).hash(state);
    }
}

impl fmt::Display for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if is_legacy_label_name(&self.name) {
            f.write_str(&self.name)?;
        } else {
            write!(f, "{}", Quoted(&self.name))?;
        }
        write!(f, "{}{}", self.op.as_str(), Quoted(&self.value))
    }
}

impl fmt::Debug for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn patterns_are_anchored_and_dot_matches_newline() {
        let m = |op, v: &str| Matcher::new("a", op, v).unwrap();
        assert!(m(MatchOp::Regex, "b.*").matches("b\nc"));
        assert!(!m(MatchOp::Regex, "b").matches("abc"));
        assert!(!m(MatchOp::Regex, "a|b").matches("ab"));
        assert!(m(MatchOp::Regex, "a|bc").matches("bc"));
        assert!(m(MatchOp::NotRegex, "a|b").matches(""));
        assert!(m(MatchOp::Regex, "a||b").matches_empty());
        let error = Matcher::new("a", MatchOp::Regex, "(").unwrap_err();
        assert_eq!(error, "error parsing regexp: missing closing ): `(`");
    }

    #[test]
    fn length_limit_applies_only_to_client_patterns() {
        let long = "a".repeat(2 << 20);
        assert!(Matcher::new("a", MatchOp::NotRegex, &long).unwrap_err().contains("2097152 bytes"));
        assert!(Matcher::accepted("a", MatchOp::Regex, &long).unwrap().matches(&long));
        assert!(Matcher::new("a", MatchOp::Equal, &long).is_ok(), "only patterns have a length limit");
    }

    #[test]
    fn a_cancelled_pattern_stops_matching() {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        let is_cancelled: CancelCheck = Arc::new(move || flag.load(Ordering::Relaxed));
        let m = Matcher::new("a", MatchOp::Regex, "(b.)*c").unwrap().until(&is_cancelled);
        assert!(m.matches("bxc"));
        stop.store(true, Ordering::Relaxed);
        assert!(!m.matches("bxc"));
        assert!(m.pattern_bytes() > Matcher::new("a", MatchOp::Regex, "b|c").unwrap().pattern_bytes());
    }

    #[test]
    fn a_list_of_values_reads_back_from_its_text() {
        let ascii = String::from_iter('\0'..='\x7f');
        let lists: [&[&str]; 6] =
            [&[], &[""], &["b", "", "a|b", "b"], &["(?:a", "b)"], &["é\\", "a{2}"], &[ascii.as_str()]];
        for values in lists {
            let (built, sorted) = (Matcher::one_of("a", values.iter().copied()), BTreeSet::from_iter(values.to_vec()));
            assert_eq!(built.literals(), Some(Vec::from_iter(sorted)));
            // The anchor keeps the text from the fast path for lists.
            for text in [built.value.to_string(), format!("^(?:{})", built.value)] {
                assert_eq!(Matcher::new("a", built.op, &text).unwrap().literals(), built.literals(), "{text}");
            }
        }
    }

    #[test]
    fn literals_and_match_all_patterns_are_detected() {
        let m = |op, v: &str| Matcher::new("a", op, v).unwrap();
        assert_eq!(m(MatchOp::Regex, "(b|a)c?").literals(), Some(vec!["a", "ac", "b", "bc"]));
        assert_eq!(m(MatchOp::NotRegex, "a|b").literals(), None);
        assert!(m(MatchOp::Regex, ".*").matches_everything() && !m(MatchOp::NotRegex, ".*").matches_everything());
    }
}
