//! `label_replace`, `label_join`, and the order of `sort_by_label`.
//!
//! *Invariants:* output label sets are canonical, and an empty value removes the label. Values are limited to
//! [`MAX_VALUE_BYTES`], because each nested call can multiply the length by any factor.
//!
//! *Not here:* merging of series that became equal (`exec::labels`).

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use metrolith_model::Labels;
use metrolith_model::regexp::{Replacer, SyntaxError, Template, check_length};

/// Maximum length of a generated label value.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// LRU cache of compiled regexes. Rules reuse a few patterns, and compiling one takes longer than most evaluations.
static REGEX_CACHE: Mutex<VecDeque<(Box<str>, Arc<Replacer>)>> = Mutex::new(VecDeque::new());

/// Maximum number of cached patterns, and maximum compiled size of each in bytes.
const REGEX_CACHE_LIMITS: (usize, usize) = (32, 64 << 10);

/// Returns a compiled pattern, from the cache if possible.
fn compiled(pattern: &str) -> Result<Arc<Replacer>, SyntaxError> {
    let mut cache = REGEX_CACHE.lock();
    let cached = cache.iter().position(|(cached, _)| **cached == *pattern);
    if let Some((text, compiled)) = cached.and_then(|at| cache.remove(at)) {
        cache.push_front((text, Arc::clone(&compiled)));
        return Ok(compiled);
    }
    drop(cache);
    let compiled = Arc::new(Replacer::new(pattern)?);
    if pattern.len() + compiled.heap_bytes() <= REGEX_CACHE_LIMITS.1 {
        let mut cache = REGEX_CACHE.lock();
        cache.truncate(REGEX_CACHE_LIMITS.0 - 1);
        cache.push_front((pattern.into(), Arc::clone(&compiled)));
    }
    Ok(compiled)
}

fn too_long_message(bytes: usize, function: &str) -> String {
    format!("label value of {bytes} bytes in {function}(), at most {MAX_VALUE_BYTES} are allowed")
}

/// A compiled `label_replace`.
pub struct Replace {
    target: String,
    replacement: Template,
    source: String,
    pattern: Arc<Replacer>,
}

impl Replace {
    /// Compiles the arguments; on failure, returns the query's error message.
    pub fn new(target: &str, replacement: &str, source: &str, pattern: &str) -> Result<Self, String> {
        check_length(pattern).map_err(|e| format!("{e} in label_replace()"))?;
        let compiled =
            compiled(pattern).map_err(|_| format!("invalid regular expression in label_replace(): {pattern}"))?;
        if target.is_empty() {
            return Err(format!("invalid destination label name in label_replace(): {target}"));
        }
        Ok(Self {
            target: target.to_owned(),
            replacement: compiled.template(replacement),
            source: source.to_owned(),
            pattern: compiled,
        })
    }

    /// The destination label.
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Returns the new label set, or `None` if the pattern does not match. `Err` holds the query's error message.
    pub fn apply(&self, labels: &Labels) -> Result<Option<Labels>, String> {
        let value = self.pattern.replace_within(labels.get(&self.source), &self.replacement, MAX_VALUE_BYTES);
        let value = value.map_err(|bytes| too_long_message(bytes, "label_replace"))?;
        Ok(value.map(|value| labels.with(&self.target, &value)))
    }
}

/// `label_join`: the values of `sources`, with `separator` between them, as label `target`.
pub fn join(labels: &Labels, target: &str, separator: &str, sources: &[String]) -> Result<Labels, String> {
    let values: Vec<&str> = sources.iter().map(|s| labels.get(s)).collect();
    let bytes = values.iter().map(|v| v.len()).sum::<usize>() + separator.len() * values.len().saturating_sub(1);
    if bytes > MAX_VALUE_BYTES {
        return Err(too_long_message(bytes, "label_join"));
    }
    Ok(labels.to_builder().set(target, &values.join(separator)).build())
}

/// Compares label sets by the values of `names` in natural order, breaking ties by all labels.
pub fn compare_by(a: &Labels, b: &Labels, names: &[String]) -> Ordering {
    let by_value = |name: &String| natural_order(a.get(name), b.get(name));
    names.iter().map(by_value).find(|order| order.is_ne()).unwrap_or_else(|| a.cmp(b))
}

/// Natural order: digit runs compare numerically, other runs bytewise, and a prefix sorts first. Ties such as `01` and
/// `1` are broken bytewise. Prometheus' `facette/natsort` is the same, except that it orders such ties inconsistently.
fn natural_order(a: &str, b: &str) -> Ordering {
    let (mut left, mut right) = (a.as_bytes(), b.as_bytes());
    while let (Some((x, after_x)), Some((y, after_y))) = (split_run(left), split_run(right)) {
        let order = if x[0].is_ascii_digit() && y[0].is_ascii_digit() {
            let (x, y) = (trim_leading_zeros(x), trim_leading_zeros(y));
            x.len().cmp(&y.len()).then_with(|| x.cmp(y))
        } else {
            x.cmp(y)
        };
        if order.is_ne() {
            return order;
        }
        (left, right) = (after_x, after_y);
    }
    // The string that ends first sorts first; remaining ties are broken bytewise.
    right.is_empty().cmp(&left.is_empty()).then_with(|| a.cmp(b))
}

/// Splits off the leading run of digits or of non-digits.
fn split_run(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let digits = text.first()?.is_ascii_digit();
    Some(text.split_at(text.iter().position(|b| b.is_ascii_digit() != digits).unwrap_or(text.len())))
}

fn trim_leading_zeros(digits: &[u8]) -> &[u8] {
    let zeros = digits.iter().take_while(|b| **b == b'0').count();
    &digits[zeros..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_where_the_whole_value_matches() {
        let labels = Labels::from_pairs([("src", "source-value-10"), ("dst", "x")]);
        let apply = |repl: &str, re: &str| Replace::new("dst", repl, "src", re).unwrap().apply(&labels).unwrap();
        assert_eq!(apply("v-$1", "source-value-(.*)").unwrap().get("dst"), "v-10");
        assert!(!apply("", "(.*)").unwrap().has("dst"));
        assert!(apply("$1", "value-(.*)").is_none());
        assert!(Replace::new("dst", "", "src", "(").is_err());
    }

    #[test]
    fn values_do_not_grow_without_bound() {
        let half_limit_labels = Labels::from_pairs([("a", "x".repeat(MAX_VALUE_BYTES / 2))]);
        let sources = ["a", "a"].map(str::to_owned);
        let replace = |text: &str| Replace::new("a", text, "a", ".*").unwrap().apply(&half_limit_labels);
        assert_eq!(join(&half_limit_labels, "a", "", &sources).unwrap().get("a").len(), MAX_VALUE_BYTES);
        assert_eq!(replace("$0$0").unwrap().unwrap().get("a").len(), MAX_VALUE_BYTES);
        let prefix = "label value of 1048577 bytes in";
        assert!(join(&half_limit_labels, "a", "-", &sources).unwrap_err().starts_with(prefix));
        assert!(replace("$0-$0").unwrap_err().starts_with(prefix));
    }

    #[test]
    fn digit_runs_sort_numerically() {
        let labels_with = |v: &str| Labels::from_pairs([("a", v)]);
        let mut all =
            ["x10", "x9", "x1y", "2", "10", "é1", "é", "02", "-1", "", "x9y1", "99999999999999999999"].map(labels_with);
        all.sort_by(|a, b| compare_by(a, b, &["a".to_owned()]));
        let want = ["", "-1", "02", "2", "10", "99999999999999999999", "x1y", "x9", "x9y1", "x10", "é", "é1"];
        assert_eq!(all.each_ref().map(|l| l.get("a").to_owned()), want);
    }
}
