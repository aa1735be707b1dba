//! Converts classic histograms to native histograms with custom buckets.
//!
//! *Invariants:* in text, a histogram is a run of `_bucket`, `_sum` and `_count` series with equal other labels, after
//! the `# TYPE` of their family. Any other sample or metadata ends it.
//!
//! *Not here:* limits on the number of buckets (`scrape`).

use super::entry::{Exemplar, Field, Metadata, Sample, Visitor};
use super::series::{Series, push_all, push_escaped};
use super::syntax::parse_value;
use metrolith_model::histogram::{CUSTOM_BUCKETS_SCHEMA, compacted};
use metrolith_model::{Histogram, MetricType, Span};

#[derive(Default)]
pub(super) struct Classic {
    /// Upper bounds and cumulative counts, in any order.
    pub(super) buckets: Vec<(f64, f64)>,
    pub(super) count: Option<f64>,
    pub(super) sum: f64,
}

impl Classic {
    /// `None` if the buckets are not cumulative or contradict the count.
    pub(super) fn convert(self) -> Option<Histogram> {
        let Self { mut buckets, count, sum } = self;
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        buckets.dedup_by_key(|bucket| bucket.0);
        let (highest_bound, highest_count) = buckets.last().copied().unwrap_or_default();
        let count = count.unwrap_or(highest_count);
        if highest_bound != f64::INFINITY {
            buckets.push((f64::INFINITY, count));
        }
        let mut below = 0.0;
        let positive: Vec<f64> = buckets.iter().map(|(_, n)| n - std::mem::replace(&mut below, *n)).collect();
        (below == count && positive.iter().all(|n| *n >= 0.0)).then(|| {
            compacted(Histogram {
                integer: positive.iter().all(|n| n.fract() == 0.0) && count <= (1u64 << 53) as f64,
                schema: CUSTOM_BUCKETS_SCHEMA,
                count,
                sum,
                positive_spans: vec![Span { offset: 0, length: positive.len() as u32 }],
                positive,
                custom_values: buckets[..buckets.len() - 1].iter().map(|bucket| bucket.0).collect(),
                ..Histogram::default()
            })
        })
    }
}

/// Stands between the text parser and its visitor.
pub(super) struct Converter<'v> {
    visitor: &'v mut dyn Visitor,
    keeps_classic: bool,
    /// The escaped name in the last `# TYPE` line.
    family: Vec<u8>,
    pending: Option<Pending>,
    /// The series text of `pending`.
    text: Vec<u8>,
    /// The series text of the histogram that the current sample belongs to.
    next_text: Vec<u8>,
}

#[derive(Default)]
struct Pending {
    classic: Classic,
    timestamp: Option<i64>,
    start: i64,
    exemplars: Vec<Exemplar>,
}

enum Role {
    Bucket(f64),
    Count,
    Sum,
}

impl<'v> Converter<'v> {
    pub(super) fn new(visitor: &'v mut dyn Visitor, keeps_classic: bool) -> Self {
        Self { visitor, keeps_classic, family: Vec::new(), pending: None, text: Vec::new(), next_text: Vec::new() }
    }

    /// Passes on the histogram that has been collected, if any.
    pub(super) fn flush(&mut self) -> Result<(), String> {
        let Some(Pending { classic, timestamp, start, exemplars }) = self.pending.take() else { return Ok(()) };
        let (series, histogram) = (Series { text: &self.text, kind: MetricType::Histogram }, classic.convert());
        if histogram.is_none() {
            self.visitor.inconsistent_histogram(series);
            return Ok(());
        }
        Sample { series, histogram: histogram.as_ref(), timestamp, start, exemplars: &exemplars, ..Sample::default() }
            .pass_to(self.visitor)
    }

    /// Sets `next_text` if the series is part of a histogram.
    fn role_of(&mut self, series: Series<'_>) -> Result<Option<Role>, String> {
        if series.kind != MetricType::Histogram {
            return Ok(None);
        }
        let parts = series.parts()?;
        let role = match (parts.name.strip_prefix(self.family.as_slice()), parts.bound.map(parse_value)) {
            (Some(b"_bucket"), Some(Ok(bound))) if !bound.is_nan() => Role::Bucket(bound),
            (Some(b"_count"), _) => Role::Count,
            (Some(b"_sum"), _) => Role::Sum,
            _ => return Ok(None),
        };
        self.next_text.clear();
        push_all(&mut self.next_text, [b"{\"", &self.family, b"\""]);
        for (name, value) in &parts.others {
            push_all(&mut self.next_text, [b",\"", name, b"\"=\"", value, b"\""]);
        }
        self.next_text.push(b'}');
        Ok(Some(role))
    }
}

impl Visitor for Converter<'_> {
    fn expected_series(&self) -> &[u8] {
        self.visitor.expected_series()
    }

    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        let Some(role) = self.role_of(sample.series)? else {
            self.flush()?;
            return sample.pass_to(self.visitor);
        };
        if self.next_text != self.text {
            self.flush()?;
            std::mem::swap(&mut self.text, &mut self.next_text);
        }
        let pending = self.pending.get_or_insert_default();
        (pending.timestamp, pending.start) = (sample.timestamp, sample.start);
        pending.exemplars.extend_from_slice(sample.exemplars);
        match role {
            Role::Bucket(bound) => pending.classic.buckets.push((bound, sample.value)),
            Role::Count => pending.classic.count = Some(sample.value),
            Role::Sum => pending.classic.sum = sample.value,
        }
        if self.keeps_classic { Sample { exemplars: &[], ..*sample }.pass_to(self.visitor) } else { Ok(()) }
    }

    fn metadata(&mut self, metadata: Metadata<'_>) -> Result<(), String> {
        self.flush()?;
        if let Field::Type(_) = metadata.field {
            self.family.clear();
            push_escaped(&mut self.family, metadata.name.as_bytes());
        }
        self.visitor.metadata(metadata)
    }
}
