//! Expression values: series of samples by step.
//!
//! *Invariants:* a series of an instant vector has samples only at steps of the grid it was evaluated on. A series of a
//! range vector keeps the timestamps of its samples.
//!
//! *Not here:* stored samples (`data`).

use std::collections::BTreeMap;

use crate::exec::error::Error;
use metrolith_model::{Labels, METRIC_NAME, StepGrid};

pub(super) use crate::exec::column::Sample;

/// Samples by timestamp in milliseconds.
pub(super) type StepSamples = BTreeMap<i64, Sample>;

/// A series of an instant vector over all steps of a query.
#[derive(Debug, Clone, Default)]
pub(super) struct StepSeries {
    pub labels: Labels,
    /// The name is still in `labels` but is to be removed at the end of the query.
    pub is_name_dropped: bool,
    pub samples: StepSamples,
}

/// One series of an instant vector at one step.
#[derive(Debug, Clone)]
pub(super) struct Element {
    pub labels: Labels,
    pub is_name_dropped: bool,
    pub sample: Sample,
    /// The index of the operand series that this element derives from. Result series are sorted by it.
    pub from: usize,
}

/// The value of an expression.
#[derive(Debug, Clone)]
pub(super) enum ReferenceValue {
    /// A number for each step.
    Scalar(BTreeMap<i64, f64>),
    Text(Box<[u8]>),
    /// An instant vector for each step.
    Vector(Vec<StepSeries>),
    /// A range vector, only as the result of an instant query.
    Matrix(Vec<StepSeries>),
}

/// The instant vector at one step, in the order of the series.
pub(super) fn at(series: &[StepSeries], t: i64) -> Vec<Element> {
    let element = |(from, s): (usize, &StepSeries)| {
        let sample = s.samples.get(&t)?.clone();
        Some(Element { labels: s.labels.clone(), is_name_dropped: s.is_name_dropped, sample, from })
    };
    series.iter().enumerate().filter_map(element).collect()
}

/// Assembles per-step vectors into series by label set. Duplicate label sets at one step are an error. If there is only
/// one step, the elements keep their order, and duplicates are an error only if `reject_duplicates` is set.
pub(super) fn collect(steps: Vec<(i64, Vec<Element>)>, reject_duplicates: bool) -> Result<Vec<StepSeries>, Error> {
    let is_single_step = steps.len() == 1;
    let mut out: Vec<(usize, StepSeries)> = Vec::new();
    for (t, elements) in steps {
        for Element { labels, is_name_dropped, sample, from } in elements {
            let position = out.iter().position(|(_, s)| s.labels == labels);
            let position = position.filter(|_| !is_single_step || reject_duplicates);
            let n = position.unwrap_or_else(|| {
                out.push((from, StepSeries { labels, is_name_dropped, samples: StepSamples::new() }));
                out.len() - 1
            });
            out[n].0 = out[n].0.min(from);
            if out[n].1.samples.insert(t, sample).is_some() {
                return Err(Error::same_labels());
            }
        }
    }
    if !is_single_step {
        out.sort_by_key(|(from, _)| *from);
    }
    Ok(out.into_iter().map(|(_, series)| series).collect())
}

/// Repeats the value of one step at all steps.
pub(super) fn repeat_at_all_steps(value: ReferenceValue, grid: StepGrid) -> ReferenceValue {
    match value {
        ReferenceValue::Scalar(steps) => match steps.into_values().next() {
            Some(v) => ReferenceValue::Scalar(grid.iter().map(|t| (t, v)).collect()),
            None => ReferenceValue::Scalar(BTreeMap::new()),
        },
        ReferenceValue::Vector(mut series) => {
            for s in &mut series {
                if let Some(sample) = s.samples.values().next().cloned() {
                    s.samples = grid.iter().map(|t| (t, sample.clone())).collect();
                }
            }
            ReferenceValue::Vector(series)
        }
        other => other,
    }
}

/// Merges series with equal labels. Fails if two of them have a sample at the same time.
pub(super) fn merge(series: Vec<StepSeries>) -> Result<Vec<StepSeries>, Error> {
    let mut out: Vec<StepSeries> = Vec::new();
    for s in series {
        let Some(existing) = out.iter_mut().find(|o| o.labels == s.labels) else {
            out.push(s);
            continue;
        };
        for (t, sample) in s.samples {
            if existing.samples.insert(t, sample).is_some() {
                return Err(Error::same_labels());
            }
        }
    }
    Ok(out)
}

/// Fails if two series have the same labels, whether or not they have a sample at the same time.
pub(super) fn check_distinct(series: &[StepSeries]) -> Result<(), Error> {
    let is_duplicate = |i: usize| series[..i].iter().any(|s| s.labels == series[i].labels);
    if (0..series.len()).any(is_duplicate) { Err(Error::same_labels()) } else { Ok(()) }
}

/// Whether a label is the metric's name, type or unit.
pub(super) fn is_metadata(name: &str) -> bool {
    name == METRIC_NAME || name == "__type__" || name == "__unit__"
}

/// The labels without name, type and unit.
pub(super) fn without_metadata(labels: &Labels) -> Labels {
    labels.to_builder().retain(|name| !is_metadata(name)).build()
}
