//! A label set: one immutable string of length-prefixed names and values, sorted by name.
//!
//! *Invariants:* names are unique, non-empty and sorted bytewise; values are non-empty (an empty value means an absent
//! label). Equal label sets have equal bytes, so equality, hashing and the stable series hash need only the bytes.
//!
//! *Terms:*
//! - part: a label name or value.
//! - canonical form: `len(name) name len(value) value` for each label in order. A length below 127 takes one byte; any
//!   other is the byte 127 followed by five base-128 digits, most significant first. All length bytes are ASCII, so the
//!   form is valid UTF-8 and can be stored in an `Arc<str>` without unsafe code.
//!
//! *Flow:*
//! 1. [`LabelsBuilder`] or [`push_canonical`] writes the canonical form.
//! 2. [`series_hash`] hashes it, and [`LabelIter`] reads it without copying.
//!
//! *Not here:* label limits (`ingest::limits::admit`), interning (`head`).

use std::cell::RefCell;
use std::cmp::Ordering;
use std::fmt;
use std::sync::{Arc, LazyLock};

use regex_automata::meta::Regex;

use xxhash_rust::{const_xxh3, xxh3};

/// The label that holds the metric name.
pub const METRIC_NAME: &str = "__name__";

/// The label that identifies the tenant in federated query results and in alert notifications.
pub const TENANT_LABEL: &str = "__tenant_id__";

const LONG_LENGTH_MARKER: u8 = 127;

/// A label set in canonical form; cheap to clone and compare.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Labels(Arc<str>);

impl Default for Labels {
    fn default() -> Self {
        Self::empty()
    }
}

impl Labels {
    /// The label set `{}`.
    #[inline]
    pub fn empty() -> Self {
        Self(Arc::from(""))
    }

    /// Builds a label set from pairs in any order. The last duplicate of a name wins, and empty values are dropped.
    pub fn from_pairs<N: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (N, V)>) -> Self {
        let mut builder = LabelsBuilder::new();
        for (name, value) in pairs {
            builder.set(name.as_ref(), value.as_ref());
        }
        builder.build()
    }

    /// Validates and copies a label set that is already in canonical form.
    ///
    /// Returns `None` when lengths do not add up, names are not strictly ascending or a part is empty.
    pub fn from_canonical(bytes: &str) -> Option<Self> {
        is_canonical(bytes).then(|| Self(Arc::from(bytes)))
    }

    /// Builds a label set from pairs that are known to be sorted, distinct and not empty, with a single allocation.
    pub fn from_sorted<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        thread_local! {
            static BUFFER: RefCell<String> = const { RefCell::new(String::new()) };
        }
        BUFFER.with_borrow_mut(|buffer| {
            buffer.clear();
            pairs.for_each(|(name, value)| push_canonical(buffer, name, value));
            #[cfg(any(test, feature = "testkit"))]
            assert!(is_canonical(buffer), "BUG: labels are not sorted: {buffer:?}");
            Self(Arc::from(buffer.as_str()))
        })
    }

    #[inline]
    pub fn canonical(&self) -> &str {
        &self.0
    }

    /// Name and value pairs in order of name.
    #[inline]
    pub fn iter(&self) -> LabelIter<'_> {
        LabelIter { rest: &self.0 }
    }

    /// The value of `name`, or `""` if the label is absent, as in PromQL.
    pub fn get(&self, name: &str) -> &str {
        // Names are sorted, so the search ends at the first greater initial.
        let mut candidates = self.iter().take_while(|(n, _)| n.bytes().next() <= name.bytes().next());
        candidates.find(|(n, _)| *n == name).map_or("", |(_, v)| v)
    }

    /// Whether the label `name` is present.
    #[inline]
    pub fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// The metric name, or `""`.
    #[inline]
    pub fn metric(&self) -> &str {
        self.get(METRIC_NAME)
    }

    /// Counts the labels, in linear time.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether this is `{}`.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// These labels with `name` set. An empty value removes it.
    pub fn with(&self, name: &str, value: &str) -> Self {
        let (before, after) = (self.iter().take_while(|(n, _)| *n < name), self.iter().skip_while(|(n, _)| *n <= name));
        Self::from_sorted(before.chain((!value.is_empty()).then_some((name, value))).chain(after))
    }

    /// A builder that starts from this label set.
    #[inline]
    pub fn to_builder(&self) -> LabelsBuilder {
        LabelsBuilder { pairs: self.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect() }
    }

    /// Heap size in bytes, rounded up to the allocator's size class. Clones share this memory.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        allocation_size(self.0.len() + 2 * size_of::<usize>())
    }
}

/// Rounds up to a jemalloc size class; there are four per power of two. This adds up to 25% for long labels, which
/// memory budgets must account for.
#[inline]
fn allocation_size(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}

/// The stable series hash: XXH3-64 of the canonical form, seeded with XXH3-64 of the tenant's name.
///
/// The hash identifies a series and is stored in blocks, so it must never change.
#[inline]
pub fn series_hash(tenant: &str, canonical: &str) -> u64 {
    series_hash_seeded(tenant_seed(tenant), canonical)
}

/// The seed of a tenant's series hashes.
pub fn tenant_seed(tenant: &str) -> u64 {
    xxh3::xxh3_64(tenant.as_bytes())
}

/// [`series_hash`] with a precomputed [`tenant_seed`], for hashing many series of one tenant.
pub fn series_hash_seeded(seed: u64, canonical: &str) -> u64 {
    xxh3::xxh3_64_with_seed(canonical.as_bytes(), seed)
}

/// Computes [`series_hash`] for many series of one tenant. For input above 240 bytes, XXH3 derives a secret from its
/// seed; this type does so only once.
pub struct SeriesHasher {
    seed: u64,
    secret: [u8; 192],
}

impl SeriesHasher {
    #[inline]
    pub fn new(tenant: &str) -> Self {
        let seed = tenant_seed(tenant);
        Self { seed, secret: const_xxh3::const_custom_default_secret(seed) }
    }

    #[inline]
    pub fn hash(&self, canonical: &str) -> u64 {
        match canonical.len() {
            ..=240 => series_hash_seeded(self.seed, canonical),
            _ => xxh3::xxh3_64_with_secret(canonical.as_bytes(), &self.secret),
        }
    }
}

/// Appends one label in canonical form. The caller must append labels in order of name.
#[inline]
pub fn push_canonical(buf: &mut String, name: &str, value: &str) {
    push_part(buf, name);
    push_part(buf, value);
}

#[inline(always)]
fn push_part(buf: &mut String, part: &str) {
    if part.len() < LONG_LENGTH_MARKER as usize {
        buf.push(part.len() as u8 as char);
    } else {
        long_length(part.len()).into_iter().for_each(|b| buf.push(b as char));
    }
    buf.push_str(part);
}

/// The length prefix for a name or value of 127 bytes or more. Shorter parts have a one-byte prefix.
pub fn long_length(len: usize) -> [u8; 6] {
    let digit = |shift: u32| ((len >> shift) & 0x7f) as u8;
    [LONG_LENGTH_MARKER, digit(28), digit(21), digit(14), digit(7), digit(0)]
}

/// Splits off the first part. Returns `None` at the end or on malformed input. A long prefix on a short part is
/// malformed, because each label set has exactly one encoding.
#[inline(always)]
fn split_part(rest: &str) -> Option<(&str, &str)> {
    let first = *rest.as_bytes().first()?;
    let (len, at) = if first < LONG_LENGTH_MARKER { (first as usize, 1) } else { (read_long_length(rest)?, 6) };
    let end = at + len;
    Some((rest.get(at..end)?, rest.get(end..)?))
}

#[cold]
fn read_long_length(rest: &str) -> Option<usize> {
    let [LONG_LENGTH_MARKER, digits @ ..] = rest.as_bytes().get(..6)? else { return None };
    let len = digits.iter().fold(0usize, |n, d| (n << 7) | *d as usize);
    (digits.is_ascii() && len >= LONG_LENGTH_MARKER as usize).then_some(len)
}

/// Upper bounds on several label sets, which let a caller check limits without reading each set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LabelBounds {
    /// Length of the longest canonical form.
    pub max_bytes: usize,
    pub max_labels: usize,
    pub may_lack_metric_name: bool,
}

impl LabelBounds {
    /// Bounds that hold for any label sets.
    pub const UNKNOWN: Self = Self { max_bytes: usize::MAX, max_labels: usize::MAX, may_lack_metric_name: true };

    /// Widens the bounds for a canonical form with `count` labels.
    #[inline]
    pub fn include(&mut self, canonical: &str, count: usize) {
        self.max_bytes = self.max_bytes.max(canonical.len());
        self.max_labels = self.max_labels.max(count);
        self.may_lack_metric_name |= !canonical.starts_with("\x08__name__");
    }
}

/// Whether a string is a label set in canonical form.
pub fn is_canonical(mut rest: &str) -> bool {
    let mut last = "";
    while !rest.is_empty() {
        let Some((name, after)) = split_part(rest) else { return false };
        let Some((value, after)) = split_part(after) else { return false };
        if name <= last || value.is_empty() {
            return false;
        }
        last = name;
        rest = after;
    }
    true
}

/// Iterator over `(name, value)`.
#[derive(Clone)]
pub struct LabelIter<'a> {
    rest: &'a str,
}

impl<'a> LabelIter<'a> {
    /// Iterates over a canonical form that is not (yet) a [`Labels`].
    #[inline]
    pub fn over(canonical: &'a str) -> Self {
        Self { rest: canonical }
    }

    /// The canonical form of the remaining labels.
    #[inline]
    pub fn rest(&self) -> &'a str {
        self.rest
    }
}

impl<'a> Iterator for LabelIter<'a> {
    type Item = (&'a str, &'a str);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (name, rest) = split_part(self.rest)?;
        let (value, rest) = split_part(rest)?;
        self.rest = rest;
        Some((name, value))
    }
}

impl Ord for Labels {
    /// Compares label by label, name before value. If one set is a prefix of the other, the shorter sorts first.
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Ordering::Equal;
        }
        // Series that are sorted together share most labels, which a comparison of whole words skips fastest.
        let [own, others] = [self, other].map(|labels| labels.0.as_bytes().as_chunks::<8>().0);
        let common = 8 * own.iter().zip(others).take_while(|(a, b)| a == b).count();
        let mut at = 0;
        while let Some(end) = end_of_short_label(&self.0.as_bytes()[..common], at) {
            at = end;
        }
        LabelIter::over(&self.0[at..]).cmp(LabelIter::over(&other.0[at..]))
    }
}

/// The end of the label at `start`, if that lies in `canonical` and has no long part.
#[inline(always)]
fn end_of_short_label(canonical: &[u8], start: usize) -> Option<usize> {
    let end_of_part =
        |at: usize| canonical.get(at).filter(|len| **len < LONG_LENGTH_MARKER).map(|len| at + 1 + usize::from(*len));
    end_of_part(end_of_part(start)?).filter(|end| *end <= canonical.len())
}

impl PartialOrd for Labels {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Labels {
    /// Formats like Prometheus: `name{a="b"}`, `{a="b"}`, `{}`. Names outside the legacy character set are quoted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let metric = self.metric();
        let is_bare_name = is_legacy_metric_name(metric);
        if is_bare_name {
            f.write_str(metric)?;
            if self.len() == 1 {
                return Ok(());
            }
        }
        f.write_str("{")?;
        let mut first = true;
        if !metric.is_empty() && !is_bare_name {
            write!(f, "{}", Quoted(metric))?;
            first = false;
        }
        for (name, value) in self.iter().filter(|(n, _)| *n != METRIC_NAME) {
            if !first {
                f.write_str(", ")?;
            }
            first = false;
            if is_legacy_label_name(name) {
                f.write_str(name)?;
            } else {
                write!(f, "{}", Quoted(name))?;
            }
            write!(f, "={}", Quoted(value))?;
        }
        f.write_str("}")
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// A string in double quotes, escaped as Go's `strconv.Quote` does.
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use fmt::Write;
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' => f.write_str("\\\"")?,
                '\\' => f.write_str("\\\\")?,
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                '\x07' => f.write_str("\\a")?,
                '\x08' => f.write_str("\\b")?,
                '\x0c' => f.write_str("\\f")?,
                '\x0b' => f.write_str("\\v")?,
                c if (c as u32) < 0x20 || c as u32 == 0x7f => write!(f, "\\x{:02x}", c as u32)?,
                c if c.is_ascii() || is_printable(c) => f.write_char(c)?,
                c if c <= '\u{ffff}' => write!(f, "\\u{:04x}", c as u32)?,
                c => write!(f, "\\U{:08x}", c as u32)?,
            }
        }
        f.write_char('"')
    }
}

/// Quotes bytes like [`Quoted`], escaping invalid UTF-8 in the form `\xff`.
pub fn quote_bytes(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        let text = Quoted(chunk.valid()).to_string();
        out.push_str(&text[1..text.len() - 1]);
        chunk.invalid().iter().for_each(|b| out.push_str(&format!("\\x{b:02x}")));
    }
    out.push('"');
    out
}

/// Whether `c` is a letter, mark, number, punctuation or symbol, rather than a control, format or space character.
fn is_printable(c: char) -> bool {
    static PRINTABLE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"[\pL\pM\pN\pP\pS]").unwrap_or_else(|e| unreachable!("BUG: a constant pattern is invalid: {e}"))
    });
    PRINTABLE.is_match(&*c.encode_utf8(&mut [0; 4]))
}

/// Whether `name` is a label name of the classic form `[a-zA-Z_][a-zA-Z0-9_]*`.
#[inline]
pub fn is_legacy_label_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Whether `name` is a metric name of the classic form `[a-zA-Z_:][a-zA-Z0-9_:]*`.
#[inline]
pub fn is_legacy_metric_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_' || b == b':')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b':')
}

/// Builds a [`Labels`] label by label.
#[derive(Debug, Clone, Default)]
pub struct LabelsBuilder {
    pairs: Vec<(String, String)>,
}

impl LabelsBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    /// The value of `name`, or `""` if there is none.
    #[inline]
    pub fn get(&self, name: &str) -> &str {
        self.iter().find(|(n, _)| *n == name).map_or("", |(_, value)| value)
    }

    /// The labels, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Sets `name`; an empty value removes it.
    pub fn set(&mut self, name: &str, value: &str) -> &mut Self {
        if value.is_empty() {
            return self.remove(name);
        }
        match self.pairs.iter_mut().find(|(n, _)| n == name) {
            Some((_, v)) => value.clone_into(v),
            None => self.pairs.push((name.to_owned(), value.to_owned())),
        }
        self
    }

    #[inline]
    pub fn remove(&mut self, name: &str) -> &mut Self {
        self.pairs.retain(|(n, _)| n != name);
        self
    }

    /// Keeps only the labels for which `keep(name)` holds.
    pub fn retain(&mut self, mut keep: impl FnMut(&str) -> bool) -> &mut Self {
        self.pairs.retain(|(n, _)| keep(n));
        self
    }

    /// The label set built so far.
    pub fn build(&mut self) -> Labels {
        self.pairs.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let mut buf = String::with_capacity(self.pairs.iter().map(|(n, v)| n.len() + v.len() + 2).sum());
        for (name, value) in &self.pairs {
            push_canonical(&mut buf, name, value);
        }
        Labels(Arc::from(buf))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_utf8_is_escaped() {
        assert_eq!(quote_bytes(b"a\"\xff\xc3\xa9\xc3"), "\"a\\\"\\xff\u{e9}\\xc3\"");
    }

    #[test]
    fn heap_bytes_are_rounded_to_size_classes() {
        let sizes = [1, 16, 17, 128, 129, 256, 257, 4097, 24_660].map(allocation_size);
        assert_eq!(sizes, [16, 16, 32, 128, 160, 256, 320, 5120, 28_672]);
    }

    #[test]
    fn sorts_and_drops_empty_values() {
        let l = Labels::from_pairs([("b", "2"), ("__name__", "up"), ("c", ""), ("b", "3")]);
        assert_eq!(l.to_string(), "up{b=\"3\"}");
        assert_eq!((l.len(), l.get("b"), l.get("c"), l.metric()), (2, "3", "", "up"));
    }

    #[test]
    fn round_trips_long_values_and_rejects_non_canonical_input() {
        let long = "x".repeat(70_000);
        let l = Labels::from_pairs([("a", long.as_str()), ("b", "é")]);
        assert_eq!(Labels::from_canonical(l.canonical()), Some(l.clone()));
        assert_eq!(l.get("a").len(), 70_000);
        for bad in [
            "\u{1}b\u{1}2\u{1}a\u{1}1",
            "\u{1}a",
            "\u{1}a\u{0}",
            "\u{2}a",
            "\u{1}a\u{1}1\u{1}a\u{1}2",
            "\u{1}a\u{7f}\0\0\0\0\u{1}1",
        ] {
            assert_eq!(Labels::from_canonical(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn quotes_as_go_does() {
        let text =
            "a\"\\\n\r\t\u{7}\u{8}\u{b}\u{c}\0\u{1f}\u{7f}é日\u{301}\u{a0}\u{200b}\u{2028}\u{e000}\u{fffd}😀\u{e0001}";
        let want = r#""a\"\\\n\r\t\a\b\v\f\x00\x1f\x7fé日"#.to_owned()
            + "\u{301}"
            + r#"\u00a0\u200b\u2028\ue000"#
            + "\u{fffd}😀"
            + r#"\U000e0001""#;
        assert_eq!(Quoted(text).to_string(), want);
    }

    #[test]
    fn orders_label_by_label() {
        let labels = |p: &[(&str, &str)]| Labels::from_pairs(p.iter().copied());
        assert!(labels(&[("a", "1")]) < labels(&[("a", "1"), ("b", "1")]));
        assert!(labels(&[("a", "10")]) < labels(&[("a", "9")]));
        assert!(labels(&[("a", "zzzz")]) < labels(&[("b", "")].map(|_| ("b", "1"))));
    }

    #[test]
    fn series_hash_is_pinned() {
        let l = Labels::from_pairs([("__name__", "up"), ("job", "node")]);
        assert_eq!(series_hash("anonymous", l.canonical()), 0x3b70_265c_fc22_c5ab, "stored in blocks: never changes");
    }

    #[test]
    fn the_series_hasher_gives_the_stable_hash_at_every_length() {
        let (hasher, text) = (SeriesHasher::new("team-1"), "abcdefg".repeat(200));
        for len in 0..text.len() {
            assert_eq!(hasher.hash(&text[..len]), series_hash("team-1", &text[..len]), "{len} bytes");
        }
    }
}
