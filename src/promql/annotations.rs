//! Annotations: the warnings and infos returned with a successful query.
//!
//! *Invariants:* annotations are deduplicated by severity and text; the last duplicate sets the position in the query.
//! Memory is limited to [`MAX_BYTES`], even if each of a million series has its own annotation.
//!
//! *Not here:* the texts (defined by the modules that raise them), their encoding in responses (`api`).

use std::collections::BTreeMap;

use crate::position::{LineCol, Span};
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint};
use metrolith_model::number::{format_g, format_g_precision};

/// Maximum annotations per severity in an API response.
pub const API_LIMIT: usize = 10;

/// Maximum total size of stored annotations. Further ones are only counted.
const MAX_BYTES: usize = 4 << 20;

/// Approximate overhead per annotation, excluding its text.
const ENTRY_BYTES: usize = 128;

/// How serious an annotation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Severity {
    /// The result is probably not the intended one.
    Warning,
    /// The result may be worth checking.
    Info,
}

impl Severity {
    fn prefix(self) -> &'static str {
        match self {
            Self::Warning => "PromQL warning: ",
            Self::Info => "PromQL info: ",
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

/// A deduplicated set of annotations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Annotations {
    /// Keyed by severity and text. The prefix and position are added when rendering, except to storage warnings.
    entries: BTreeMap<(Severity, Box<str>), AnnotationOrigin>,
    /// Approximate size of `entries`.
    bytes: usize,
    /// Number of warnings and infos dropped because of the size limit.
    omitted: [usize; 2],
}

#[derive(Debug, Clone, PartialEq)]
enum AnnotationOrigin {
    Storage,
    Expression(Span, Option<ForcedMonotonicity>),
}

/// Corrections made to the buckets of a classic histogram, merged across steps.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ForcedMonotonicity {
    /// Timestamps of the first and last affected step, in milliseconds.
    pub steps: (i64, i64),
    /// Lowest and highest upper bound of a corrected bucket.
    pub buckets: (f64, f64),
    /// Largest correction.
    pub max_diff: f64,
    /// Number of affected samples.
    pub samples: u64,
}

impl ForcedMonotonicity {
    fn merge(&mut self, other: &Self) {
        self.steps = (self.steps.0.min(other.steps.0), self.steps.1.max(other.steps.1));
        self.buckets = (self.buckets.0.min(other.buckets.0), self.buckets.1.max(other.buckets.1));
        self.max_diff = self.max_diff.max(other.max_diff);
        self.samples += other.samples;
    }
}

impl Annotations {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the annotations that both sets share have equal spans. If not, the result of merging the sets depends on
    /// their order.
    pub fn agrees(&self, other: &Annotations) -> bool {
        let span_of = |origin: &AnnotationOrigin| match origin {
            AnnotationOrigin::Storage => None,
            AnnotationOrigin::Expression(span, _) => Some(*span),
        };
        let (smaller, larger) = if self.len() < other.len() { (self, other) } else { (other, self) };
        smaller
            .entries
            .iter()
            .all(|(key, origin)| larger.entries.get(key).is_none_or(|o| span_of(o) == span_of(origin)))
    }

    pub fn has_warning(&self, text: &str) -> bool {
        self.entries.keys().any(|(severity, known)| *severity == Severity::Warning && **known == *text)
    }

    /// Whether no annotation was dropped.
    pub fn is_whole(&self) -> bool {
        self.omitted == [0; 2]
    }

    /// Lists all annotations with their spans; `None` if any was dropped, came from storage or has bucket corrections.
    pub fn plain(&self) -> Option<Vec<(Severity, &str, Span)>> {
        let entries = self.entries.iter().map(|((severity, text), origin)| match origin {
            AnnotationOrigin::Expression(span, None) => Some((*severity, &**text, *span)),
            _ => None,
        });
        entries.collect::<Option<_>>().filter(|_| self.is_whole())
    }

    /// Encodes the annotations as in `exec/divided/format.md`. They must have no bucket corrections.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.entries.len() as u64);
        for ((severity, text), origin) in &self.entries {
            let numbers = match origin {
                AnnotationOrigin::Storage => [0; 3],
                AnnotationOrigin::Expression(span, _) => [1 + *severity as u32, span.start, span.end],
            };
            numbers.into_iter().for_each(|number| put_varint(out, number.into()));
            put_str(out, text);
        }
        self.omitted.into_iter().for_each(|count| put_varint(out, count as u64));
    }

    pub(crate) fn read(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let number =
            |r: &mut ByteReader<'_>| u32::try_from(r.varint("annotation")?).map_err(|_| r.malformed("annotation"));
        let mut all = Self::default();
        for _ in 0..r.count("annotations")? {
            let (kind, span, text) = (number(r)?, Span { start: number(r)?, end: number(r)? }, r.str("annotation")?);
            match kind {
                0 => all.storage_warning(text),
                1 => all.warning(span, text),
                _ => all.info(span, text),
            }
        }
        all.omitted = [number(r)? as usize, number(r)? as usize];
        Ok(all)
    }

    /// Adds a warning about the expression at `span`; `text` is without prefix and position.
    pub fn warning(&mut self, span: Span, text: impl Into<Box<str>>) {
        self.insert((Severity::Warning, text.into()), AnnotationOrigin::Expression(span, None));
    }

    /// Adds an info about the expression at `span`.
    pub fn info(&mut self, span: Span, text: impl Into<Box<str>>) {
        self.insert((Severity::Info, text.into()), AnnotationOrigin::Expression(span, None));
    }

    /// Adds an info about corrected buckets, merged with an earlier one of the same text.
    pub fn forced_monotonicity(&mut self, span: Span, text: impl Into<Box<str>>, mut corrections: ForcedMonotonicity) {
        let key = (Severity::Info, text.into());
        if let Some(AnnotationOrigin::Expression(_, Some(earlier))) = self.entries.get(&key) {
            corrections.merge(earlier);
        }
        self.insert(key, AnnotationOrigin::Expression(span, Some(corrections)));
    }

    /// Adds a storage warning, which is rendered verbatim.
    pub fn storage_warning(&mut self, text: impl Into<Box<str>>) {
        self.insert((Severity::Warning, text.into()), AnnotationOrigin::Storage);
    }

    /// Adds all annotations of `other`.
    pub fn merge(&mut self, other: Annotations) {
        for ((severity, text), origin) in other.entries {
            match origin {
                AnnotationOrigin::Expression(span, Some(corrections)) => {
                    self.forced_monotonicity(span, text, corrections)
                }
                origin => self.insert((severity, text), origin),
            }
        }
        self.omitted.iter_mut().zip(other.omitted).for_each(|(n, more)| *n += more);
    }

    fn insert(&mut self, key: (Severity, Box<str>), origin: AnnotationOrigin) {
        let bytes = ENTRY_BYTES + key.1.len();
        if self.bytes + bytes > MAX_BYTES && !self.entries.contains_key(&key) {
            self.omitted[key.0 as usize] += 1;
        } else if self.entries.insert(key, origin).is_none() {
            self.bytes += bytes;
        }
    }

    /// Returns a copy with all spans shifted `by` bytes.
    pub fn moved(&self, by: i64) -> Self {
        let mut moved = self.clone();
        for origin in moved.entries.values_mut() {
            if let AnnotationOrigin::Expression(span, _) = origin {
                *span = span.moved(by);
            }
        }
        moved
    }

    /// Renders the annotations of one severity, sorted, with their positions in `query`. Returns at most `limit` (0 for
    /// no limit), followed by a line with the number omitted, if any.
    pub fn render(&self, severity: Severity, query: &str, limit: usize) -> Vec<String> {
        let mut out = Vec::new();
        let mut omitted = self.omitted[severity as usize];
        for ((_, text), origin) in self.entries.iter().filter(|((s, _), _)| *s == severity) {
            if limit > 0 && out.len() == limit {
                omitted += 1;
            } else {
                out.push(render_one(severity, text, origin, query));
            }
        }
        if omitted > 0 {
            out.push(format!("{omitted} more {} annotations omitted", severity.noun()));
        }
        out
    }
}

fn render_one(severity: Severity, text: &str, origin: &AnnotationOrigin, query: &str) -> String {
    let prefix = severity.prefix();
    match origin {
        AnnotationOrigin::Storage => text.to_owned(),
        AnnotationOrigin::Expression(span, None) => format!("{prefix}{text} ({})", position(query, *span)),
        AnnotationOrigin::Expression(span, Some(corrections)) => {
            format!("{prefix}{text}, {} ({})", render_monotonicity(corrections), position(query, *span))
        }
    }
}

fn position(query: &str, span: Span) -> String {
    LineCol::of(query, span.start).map_or_else(|| "invalid position".to_owned(), |at| at.to_string())
}

fn render_monotonicity(corrections: &ForcedMonotonicity) -> String {
    format!(
        "from buckets {} to {}, with a max diff of {}, over {} samples from {} to {}",
        format_g(corrections.buckets.0),
        format_g(corrections.buckets.1),
        format_g_precision(corrections.max_diff, 2),
        corrections.samples,
        format_utc(corrections.steps.0),
        format_utc(corrections.steps.1)
    )
}

/// Formats a timestamp as RFC 3339 in whole seconds, or as a number if it is outside the calendar's range.
fn format_utc(ms: i64) -> String {
    let seconds = ms.div_euclid(1000);
    jiff::Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |t| t.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_text_is_kept_once_with_the_last_position() {
        let mut a = Annotations::default();
        a.warning(Span::new(0, 1), "x");
        a.warning(Span::new(2, 3), "x");
        a.info(Span::new(0, 1), "x");
        let mut b = Annotations::default();
        b.storage_warning("node 3 did not answer");
        a.merge(b);
        assert_eq!(a.render(Severity::Warning, "a+b", 10), ["node 3 did not answer", "PromQL warning: x (1:3)"]);
        assert_eq!(a.render(Severity::Info, "a+b", 10), ["PromQL info: x (1:1)"]);
    }

    #[test]
    fn annotations_beyond_the_render_limit_are_counted() {
        let mut a = Annotations::default();
        (0..13).for_each(|i| a.info(Span::default(), format!("{i:02}")));
        let rendered = a.render(Severity::Info, "a", API_LIMIT);
        assert_eq!(rendered.len(), 11);
        assert_eq!(rendered[10], "3 more info annotations omitted");
        assert_eq!(a.render(Severity::Info, "a", 0).len(), 13);
    }

    #[test]
    fn annotations_beyond_the_size_limit_are_only_counted() {
        let mut a = Annotations::default();
        (0..100_000).for_each(|i| a.warning(Span::default(), format!("{i:06}")));
        assert!(a.bytes <= MAX_BYTES && a.entries.len() > 10_000);
        assert_eq!(a.render(Severity::Warning, "a", 10)[10], "99990 more warning annotations omitted");
        assert!(a.render(Severity::Info, "a", 10).is_empty());
    }

    #[test]
    fn corrected_buckets_are_merged_across_steps() {
        let mut a = Annotations::default();
        for (t, low, high, diff) in [(1_735_084_800_000, 5., 50., 5.5), (1_703_462_400_000, 10., 100., 10.)] {
            let corrections = ForcedMonotonicity { steps: (t, t), buckets: (low, high), max_diff: diff, samples: 1 };
            let mut other = Annotations::default();
            other.forced_monotonicity(Span::new(3, 5), "fixed", corrections);
            a.merge(other);
        }
        assert_eq!(
            a.render(Severity::Info, "lorem ipsum", 10),
            ["PromQL info: fixed, from buckets 5 to 100, with a max diff of 10, over 2 samples from \
              2023-12-25T00:00:00Z to 2024-12-25T00:00:00Z (1:4)"]
        );
    }
}
