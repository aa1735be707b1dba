//! A native histogram sample: exponential or custom buckets, integer or float.
//!
//! *Invariants:* see [`Histogram::validate`]. Integer histograms also store their counts as `f64`, which is exact up to
//! 2⁵³. Larger counts are rejected at ingestion.
//!
//! *Not here:* arithmetic, quantiles, reset detection (the files beside this one), encoding (`chunk::histogram`).
//!
//! Source: Prometheus native histograms specification (schemas −4..=8 exponential, −53 custom buckets).

/// Schema number of histograms with custom buckets (NHCB).
pub const CUSTOM_BUCKETS_SCHEMA: i32 = -53;

/// Whether a counter reset occurred between the previous histogram and this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[repr(u8)]
pub enum ResetHint {
    /// The reader must compare with the previous histogram.
    #[default]
    Unknown = 0,
    Reset = 1,
    NotReset = 2,
    /// A gauge histogram, to which resets do not apply.
    Gauge = 3,
}

impl ResetHint {
    /// Converts the number used on the wire and in blocks. Unrecognised numbers become [`ResetHint::Unknown`].
    pub fn from_u8(n: u8) -> Self {
        match n {
            1 => Self::Reset,
            2 => Self::NotReset,
            3 => Self::Gauge,
            _ => Self::Unknown,
        }
    }
}

/// A run of consecutive buckets: `offset` empty buckets after the previous span (or from index 0), then `length`
/// buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Span {
    /// Gap to the previous span; for the first span the index of its first bucket.
    pub offset: i32,
    /// Number of buckets in the span.
    pub length: u32,
}

/// One native histogram. Bucket counts are absolute (not deltas), one per bucket covered by the spans.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Histogram {
    /// Whether the histogram was sent with integer counts.
    pub integer: bool,
    /// Bucket schema: −4..=8 exponential, −53 custom.
    pub schema: i32,
    pub reset_hint: ResetHint,
    /// The zero bucket covers `-zero_threshold..=zero_threshold`.
    pub zero_threshold: f64,
    /// Observations in the zero bucket.
    pub zero_count: f64,
    /// Total number of observations.
    pub count: f64,
    /// Sum of all observations. If it is the stale marker, the sample is a stale marker.
    pub sum: f64,
    /// Spans of the positive side.
    pub positive_spans: Vec<Span>,
    /// Counts of the positive side.
    pub positive: Vec<f64>,
    /// Spans of the negative side.
    pub negative_spans: Vec<Span>,
    /// Counts of the negative side.
    pub negative: Vec<f64>,
    /// Upper bounds of custom buckets, ascending, without +Inf; empty unless `schema` is −53.
    pub custom_values: Vec<f64>,
}

impl Histogram {
    /// Whether the histogram has custom buckets (NHCB).
    pub fn is_custom(&self) -> bool {
        self.schema == CUSTOM_BUCKETS_SCHEMA
    }

    /// Whether this sample is a stale marker.
    pub fn is_stale(&self) -> bool {
        crate::is_stale(self.sum)
    }

    /// Whether two histogram samples have the same value, ignoring their reset hints. All stale markers are equal.
    pub fn is_same_observation(&self, other: &Self) -> bool {
        if self.is_stale() || other.is_stale() {
            return self.is_stale() && other.is_stale();
        }
        self.integer == other.integer
            && self.schema == other.schema
            && self.zero_threshold == other.zero_threshold
            && self.zero_count == other.zero_count
            && self.count == other.count
            && self.sum.to_bits() == other.sum.to_bits()
            && self.positive_spans == other.positive_spans
            && self.negative_spans == other.negative_spans
            && self.positive == other.positive
            && self.negative == other.negative
            && self.custom_values == other.custom_values
    }

    /// Heap size in bytes, including the struct itself.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        size_of::<Self>()
            + 8 * (self.positive_spans.capacity() + self.negative_spans.capacity())
            + 8 * (self.positive.capacity() + self.negative.capacity() + self.custom_values.capacity())
    }

    /// What [`Self::heap_bytes`] would be without spare capacity, which depends on how the histogram was made.
    pub fn used_bytes(&self) -> usize {
        let spans = self.positive_spans.len() + self.negative_spans.len();
        size_of::<Self>() + 8 * (spans + self.positive.len() + self.negative.len() + self.custom_values.len())
    }

    /// Whether the buckets can be iterated. Unlike [`Self::validate`], this does not look at the counts.
    #[inline]
    pub fn has_valid_layout(&self) -> bool {
        let spans = [&self.positive_spans[..], &self.negative_spans];
        is_valid_layout(self.schema, spans, [self.positive.len(), self.negative.len()], self.custom_values.len())
    }

    /// Checks that schema, spans, bounds and counts are consistent. The error describes the first violation.
    pub fn validate(&self) -> Result<(), String> {
        if !(-4..=8).contains(&self.schema) && !self.is_custom() {
            return Err(format!("histogram has an unknown schema {}", self.schema));
        }
        check_side("positive", &self.positive_spans, &self.positive)?;
        check_side("negative", &self.negative_spans, &self.negative)?;
        if self.is_custom() {
            self.validate_custom()?;
        } else if !self.custom_values.is_empty() {
            return Err("histogram with exponential schema must not have custom bounds".into());
        }
        if self.count.is_nan() || self.count < 0.0 || self.zero_count.is_nan() || self.zero_count < 0.0 {
            return Err("histogram has a negative or NaN count".into());
        }
        self.validate_total()
    }

    fn validate_custom(&self) -> Result<(), String> {
        if self.zero_count != 0.0 || self.zero_threshold != 0.0 || !self.negative_spans.is_empty() {
            return Err("custom buckets: zero bucket and negative side must be empty".into());
        }
        if self.custom_values.iter().any(|b| !b.is_finite()) || !self.custom_values.is_sorted_by(|a, b| a < b) {
            return Err("custom buckets: bounds must be finite and strictly ascending".into());
        }
        let bucket_count =
            self.positive_spans.iter().fold(0i64, |at, s| at + i64::from(s.offset) + i64::from(s.length));
        if bucket_count > self.custom_values.len() as i64 + 1 {
            return Err(format!("custom buckets: {bucket_count} buckets but {} bounds", self.custom_values.len()));
        }
        Ok(())
    }

    /// The buckets of an integer histogram must add up to `count`. They may add up to less if NaN was observed.
    fn validate_total(&self) -> Result<(), String> {
        if !self.integer || self.is_stale() {
            return Ok(());
        }
        let total = self.zero_count + self.positive.iter().sum::<f64>() + self.negative.iter().sum::<f64>();
        if total > self.count || (total < self.count && !self.sum.is_nan()) {
            return Err(format!("{total} observations found in buckets, but the count field is {}", self.count));
        }
        Ok(())
    }
}

/// Takes the spans and the number of buckets of the positive and the negative side.
pub(super) fn is_valid_layout(schema: i32, spans: [&[Span]; 2], widths: [usize; 2], bounds: usize) -> bool {
    let fits = |side: usize| {
        spans[side].iter().map(|span| span.length as usize).sum::<usize>() == widths[side]
            && spans[side].iter().skip(1).all(|span| span.offset >= 0)
    };
    let has_bounds = if schema == CUSTOM_BUCKETS_SCHEMA {
        let end = spans[0].iter().map(|span| i64::from(span.offset) + i64::from(span.length));
        spans[1].is_empty() && end.sum::<i64>() <= bounds as i64 + 1
    } else {
        (-4..=8).contains(&schema)
    };
    has_bounds && fits(0) && fits(1)
}

fn check_side(side: &str, spans: &[Span], counts: &[f64]) -> Result<(), String> {
    let expected: u64 = spans.iter().map(|s| u64::from(s.length)).sum();
    if expected != counts.len() as u64 {
        return Err(format!("{side} side: spans need {expected} buckets, have {}", counts.len()));
    }
    if spans.iter().skip(1).any(|s| s.offset < 0) {
        return Err(format!("{side} side: a span other than the first has a negative offset"));
    }
    match counts.iter().find(|c| c.is_nan() || **c < 0.0) {
        Some(c) => Err(format!("{side} side: observation count {c} is negative or NaN")),
        None => Ok(()),
    }
}
