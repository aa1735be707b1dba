//! Converts query results for use by rules. A scalar becomes a vector with one sample.

use std::sync::Arc;

use super::template::{Answer, Sample, Value, strings};
use crate::model::Labels;
use crate::promql::exec::column;
use crate::promql::exec::result::QueryValue;
use crate::promql::histogram;

/// One sample of a rule's query result.
#[derive(Debug, Clone)]
pub struct Element {
    /// Includes the metric name, if there is one.
    pub labels: Labels,
    /// A float or a histogram.
    pub value: column::Sample,
}

/// Extracts the samples of a vector or scalar. Other result types fail with Prometheus's error message.
pub fn elements(value: QueryValue) -> Result<Vec<Element>, String> {
    match value {
        QueryValue::Vector(samples) => {
            Ok(samples.into_iter().map(|one| Element { labels: one.labels, value: one.sample }).collect())
        }
        QueryValue::Scalar(_, v) => Ok(vec![Element { labels: Labels::empty(), value: column::Sample::Float(v) }]),
        _ => Err("rule result is not a vector or scalar".into()),
    }
}

/// Converts a sample to a template value.
pub fn shown_value(value: &column::Sample) -> Value {
    match value {
        column::Sample::Float(v) => Value::Float(*v),
        column::Sample::Histogram(h) => Value::Histogram(histogram::text(h).into()),
    }
}

/// Converts a query result for the `query` template function.
pub fn answer_of(value: QueryValue) -> Answer {
    let sample = |one: Element| {
        let labels = strings(one.labels.iter());
        Arc::new(Sample { labels, value: shown_value(&one.value) })
    };
    Ok(Arc::new(elements(value)?.into_iter().map(sample).collect()))
}
