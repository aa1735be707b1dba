//! Converts query results for use by rules. A scalar becomes a vector with one sample.

use std::sync::Arc;

use crate::template::{TemplateQueryResult, TemplateSample, TemplateValue, string_map};
use metrolith_model::{Labels, histogram};
use metrolith_promql::exec::column;
use metrolith_promql::exec::result::QueryValue;

/// One sample of a rule's query result.
#[derive(Debug, Clone)]
pub struct RuleSample {
    /// Includes the metric name, if there is one.
    pub labels: Labels,
    /// A float or a histogram.
    pub value: column::Sample,
}

/// Extracts the samples of a vector or scalar. Other result types fail with Prometheus's error message.
pub fn rule_samples(value: QueryValue) -> Result<Vec<RuleSample>, String> {
    match value {
        QueryValue::Vector(samples) => {
            Ok(samples.into_iter().map(|item| RuleSample { labels: item.labels, value: item.sample }).collect())
        }
        QueryValue::Scalar(_, v) => Ok(vec![RuleSample { labels: Labels::empty(), value: column::Sample::Float(v) }]),
        _ => Err("rule result is not a vector or scalar".into()),
    }
}

/// Converts a sample to a template value.
pub(crate) fn template_value(value: &column::Sample) -> TemplateValue {
    match value {
        column::Sample::Float(v) => TemplateValue::Float(*v),
        column::Sample::Histogram(h) => TemplateValue::Histogram(histogram::text(h).into()),
    }
}

/// Converts a query result for the `query` template function.
pub fn to_template_result(value: QueryValue) -> TemplateQueryResult {
    let sample = |item: RuleSample| {
        let labels = string_map(item.labels.iter());
        Arc::new(TemplateSample { labels, value: template_value(&item.value) })
    };
    Ok(Arc::new(rule_samples(value)?.into_iter().map(sample).collect()))
}

#[cfg(test)]
mod tests;
