//! Converts the classic histograms of a `load_with_nhcb` command to native histograms with custom buckets (NHCB).
//!
//! *Invariants:* buckets must be cumulative and end at the total count; otherwise the load fails.
//!
//! *Not here:* storing (`run`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::parse::{Load, LoadSeries};
use metrolith_model::histogram::CUSTOM_BUCKETS_SCHEMA;
use metrolith_model::{Histogram, Labels, METRIC_NAME, Span};
use metrolith_promql::memory::Point;

#[derive(Default)]
struct ClassicSamples {
    /// Upper bound and cumulative count, ascending, without +Inf.
    buckets: Vec<(f64, f64)>,
    /// The count of the +Inf bucket.
    infinite: Option<f64>,
    count: Option<f64>,
    sum: f64,
}

/// Builds labels, timestamps and histograms from all `_bucket`, `_count` and `_sum` series.
pub(crate) fn convert(load: &Load) -> Result<Vec<(Labels, i64, Point)>, String> {
    let mut histograms: BTreeMap<Labels, BTreeMap<i64, ClassicSamples>> = BTreeMap::new();
    for series in &load.series {
        collect(series, load.step, &mut histograms);
    }
    let mut out = Vec::new();
    for (labels, steps) in histograms {
        for (t, classic) in steps {
            out.push((
                labels.clone(),
                t,
                Point::Histogram(Arc::new(build(classic).map_err(|e| format!("{labels}: {e}"))?)),
            ));
        }
    }
    Ok(out)
}

fn collect(series: &LoadSeries, step: i64, histograms: &mut BTreeMap<Labels, BTreeMap<i64, ClassicSamples>>) {
    let name = series.labels.metric();
    let Some((base, suffix)) = name.rsplit_once('_').filter(|(_, p)| matches!(*p, "bucket" | "count" | "sum")) else {
        return;
    };
    let bound = series.labels.get("le").parse::<f64>().ok().filter(|b| !b.is_nan());
    if suffix == "bucket" && bound.is_none() {
        return;
    }
    let labels = series.labels.to_builder().set(METRIC_NAME, base).remove("le").build();
    for (i, point) in series.points.iter().enumerate() {
        let Some(Point::Float(v)) = point.as_ref().map(|w| &w.point) else { continue };
        let classic = histograms.entry(labels.clone()).or_default().entry(i as i64 * step).or_default();
        match (suffix, bound) {
            ("bucket", Some(f64::INFINITY)) => classic.infinite = Some(*v),
            ("bucket", Some(bound)) => classic.buckets.push((bound, *v)),
            ("count", _) => classic.count = Some(*v),
            _ => classic.sum = *v,
        }
    }
}

fn build(mut classic: ClassicSamples) -> Result<Histogram, String> {
    classic.buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    classic.buckets.dedup_by(|a, b| a.0 == b.0);
    let top = classic.buckets.last().map_or(0.0, |b| b.1);
    let count = classic.count.or(classic.infinite).unwrap_or(top);
    let infinite = classic.infinite.unwrap_or(count);
    if infinite != count {
        return Err(format!("count {count} differs from the +Inf bucket, {infinite}"));
    }
    let (mut previous, mut counts) = (0.0, Vec::new());
    for v in classic.buckets.iter().map(|b| b.1).chain([infinite]) {
        if v < previous {
            return Err(format!("buckets are not cumulative: {v} after {previous}"));
        }
        counts.push(v - previous);
        previous = v;
    }
    let h = Histogram {
        schema: CUSTOM_BUCKETS_SCHEMA,
        count,
        sum: classic.sum,
        positive_spans: vec![Span { offset: 0, length: counts.len() as u32 }],
        positive: counts,
        custom_values: classic.buckets.iter().map(|b| b.0).collect(),
        ..Histogram::default()
    };
    Ok(metrolith_model::histogram::compacted(h))
}
