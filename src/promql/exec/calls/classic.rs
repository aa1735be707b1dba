//! Collects the native and classic histograms of a vector, for `histogram_quantile`, `histogram_quantiles` and
//! `histogram_fraction`.
//!
//! *Invariants:* bucket series form one classic histogram if their labels are equal apart from `le`. If a classic and a
//! native histogram have the same labels, both are ignored at the steps where both are present.
//!
//! *Not here:* quantiles of a list of buckets (`functions::quantile`) and of a native histogram (`model::histogram`).

use crate::annotations::{Annotations, ForcedMonotonicity};
use crate::exec::column::{Column, Series};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::labels::KeyIndex;
use crate::functions::quantile::{ClassicBucket, MonotonicityRepair, bucket_fraction, bucket_quantile};
use crate::functions::window::{ABSENT, is_absent};
use crate::position::Span;
use metrolith_model::labels::Quoted;
use metrolith_model::{Histogram, Labels};

/// The label with a bucket's upper bound.
const BUCKET_LABEL: &str = "le";

/// One classic histogram: its bucket series.
pub struct ClassicHistogram {
    /// Labels without `le`.
    pub labels: Labels,
    /// Upper bound and series index of each bucket, sorted by bound.
    bucket_series: Vec<(f64, usize)>,
    /// Index of the native histogram series with the same labels.
    counterpart: Option<usize>,
}

/// The native histograms of a series.
pub struct NativeHistograms {
    /// Index of the series in the vector.
    series: usize,
    /// Index of the classic histogram with the same labels.
    counterpart: Option<usize>,
}

/// The classic histograms of a vector, and its native ones.
pub struct VectorHistograms {
    series: Vec<Series>,
    /// Classic histograms in order of their first bucket.
    pub classic: Vec<ClassicHistogram>,
    /// Native histograms in order of their series.
    pub native: Vec<NativeHistograms>,
    /// Whether annotations include the metric name. Set only with Prometheus' feature `promql-delayed-name-removal`.
    show_metric_names: bool,
}

impl VectorHistograms {
    /// Groups the bucket series of a vector. `span` locates the vector in the query text; `notes` receives warnings.
    pub fn of(
        series: Vec<Series>,
        span: Span,
        show_metric_names: bool,
        notes: &mut Annotations,
        budget: &mut Budget,
    ) -> Result<Self, Error> {
        let keys = BucketKeys;
        let (mut index, mut buf) = (KeyIndex::default(), String::new());
        let mut classic: Vec<ClassicHistogram> = Vec::new();
        let mut native = Vec::new();
        for (i, s) in series.iter().enumerate() {
            budget.check()?;
            budget.hold(0, size_of::<NativeHistograms>() + 2 * size_of::<(f64, usize)>())?;
            if !s.column.histograms.is_empty() {
                native.push(NativeHistograms { series: i, counterpart: None });
            }
            if s.column.first_float().is_none() {
                continue;
            }
            let bound = s.labels.get(BUCKET_LABEL);
            let Some(upper) = parse_bound(bound) else {
                let text = format!("bucket label \"le\" is missing or has a malformed value of {}", Quoted(bound));
                notes.warning(span, with_metric(text, if show_metric_names { s.labels.metric() } else { "" }));
                continue;
            };
            keys.write(&mut buf, &s.labels);
            let (n, is_new) = index.number(&buf, budget)?;
            if is_new {
                let labels = Labels::from_canonical(&buf).unwrap_or_default();
                budget.hold(0, size_of::<ClassicHistogram>() + labels.heap_bytes())?;
                classic.push(ClassicHistogram { labels, bucket_series: Vec::new(), counterpart: None });
            }
            classic[n].bucket_series.push((upper, i));
        }
        for ClassicHistogram { bucket_series, .. } in &mut classic {
            // Counts of numerically equal bounds are summed, so break ties by labels for a deterministic order.
            bucket_series
                .sort_by(|(a, i), (b, j)| a.total_cmp(b).then_with(|| series[*i].labels.cmp(&series[*j].labels)));
        }
        for native in &mut native {
            native.counterpart = index.find(series[native.series].labels.canonical());
            if let Some(counterpart) = native.counterpart {
                classic[counterpart].counterpart = Some(native.series);
            }
        }
        Ok(Self { series, classic, native, show_metric_names })
    }

    /// The labels of a series with native histograms.
    pub fn labels(&self, native: &NativeHistograms) -> &Labels {
        &self.series[native.series].labels
    }

    /// Applies `f` to the native histogram at each step.
    pub fn map_native(&self, native: &NativeHistograms, mut f: impl FnMut(usize, &Histogram) -> f64) -> Column {
        let column = &self.series[native.series].column;
        let mut out = Column::absent(column.values.len());
        for (step, h) in &column.histograms {
            let step = *step as usize;
            // Skip steps that also have a classic histogram with these labels; `buckets` adds the warning.
            if !native.counterpart.is_some_and(|counterpart| self.is_present(&self.classic[counterpart], step)) {
                out.values[step] = f(step, h);
            }
        }
        out
    }

    fn is_present(&self, classic: &ClassicHistogram, step: usize) -> bool {
        classic.bucket_series.iter().any(|(_, i)| !is_absent(self.series[*i].column.values[step]))
    }

    /// Fills `out` with a classic histogram's buckets at `step`; empty if it conflicts with a native histogram there.
    pub fn buckets(
        &self,
        classic: &ClassicHistogram,
        step: usize,
        out: &mut Vec<ClassicBucket>,
        span: Span,
        notes: &mut Annotations,
    ) {
        out.clear();
        for (upper, i) in &classic.bucket_series {
            let count = self.series[*i].column.values[step];
            if !is_absent(count) {
                out.push(ClassicBucket { upper: *upper, count });
            }
        }
        let counterpart = classic.counterpart.and_then(|i| self.series[i].column.histogram(step));
        if !out.is_empty() && counterpart.is_some() {
            let text = "vector contains a mix of classic and native histograms".to_owned();
            let metric = if self.show_metric_names { classic.labels.metric() } else { "" };
            notes.warning(span, with_metric(text, metric));
            out.clear();
        }
    }

    /// The quantile of a classic histogram on each step.
    pub fn quantile(
        &self,
        classic: &ClassicHistogram,
        q: impl Fn(usize) -> f64,
        times: impl Fn(usize) -> i64,
        (span, metric): (Span, &str),
        notes: &mut Annotations,
    ) -> Column {
        let mut buckets = Vec::new();
        self.map(classic, |step| {
            self.buckets(classic, step, &mut buckets, span, notes);
            if buckets.is_empty() {
                return ABSENT;
            }
            let (value, repair) = bucket_quantile(q(step), &mut buckets);
            if let Some(repair) = repair {
                annotate_repair(repair, times(step), span, metric, notes);
            }
            value
        })
    }

    /// The fraction of observations between two bounds on each step.
    pub fn fraction(
        &self,
        classic: &ClassicHistogram,
        bounds: impl Fn(usize) -> (f64, f64),
        span: Span,
        notes: &mut Annotations,
    ) -> Column {
        let mut buckets = Vec::new();
        self.map(classic, |step| {
            self.buckets(classic, step, &mut buckets, span, notes);
            let (lower, upper) = bounds(step);
            if buckets.is_empty() { ABSENT } else { bucket_fraction(lower, upper, &mut buckets) }
        })
    }

    /// Calls `f` for the steps at which the histogram may have buckets.
    fn map(&self, classic: &ClassicHistogram, mut f: impl FnMut(usize) -> f64) -> Column {
        let columns = || classic.bucket_series.iter().map(|(_, i)| &self.series[*i].column);
        let mut out = Column::absent(columns().next().map_or(0, |column| column.values.len()));
        let steps = columns().map(Column::float_steps).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
        steps.into_iter().flatten().for_each(|step| out.values[step] = f(step));
        out
    }
}

/// Parses an `le` value. Unlike Go's `ParseFloat`, it does not accept hexadecimal floats.
fn parse_bound(text: &str) -> Option<f64> {
    text.parse().ok()
}

/// Appends the metric name, if any, to an annotation.
pub fn with_metric(text: String, metric: &str) -> String {
    if metric.is_empty() { text } else { format!("{text} for metric name {}", Quoted(metric)) }
}

fn annotate_repair(repair: MonotonicityRepair, t: i64, span: Span, metric: &str, notes: &mut Annotations) {
    let link = "https://prometheus.io/docs/prometheus/latest/querying/functions/#histogram_quantile";
    let text = format!("input to histogram_quantile needed to be fixed for monotonicity (see {link})");
    let corrections =
        ForcedMonotonicity { steps: (t, t), buckets: (repair.min, repair.max), max_diff: repair.diff, samples: 1 };
    notes.forced_monotonicity(span, with_metric(text, metric), corrections);
}

/// The grouping key of bucket series: all labels except `le`, including the metric name.
struct BucketKeys;

impl BucketKeys {
    fn write(&self, buf: &mut String, labels: &Labels) {
        buf.clear();
        for (name, value) in labels.iter().filter(|(n, _)| *n != BUCKET_LABEL) {
            metrolith_model::labels::push_canonical(buf, name, value);
        }
    }
}
