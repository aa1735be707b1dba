//! Annotation texts shared by several operators, mostly about native histograms. The wording is Prometheus'.

use metrolith_model::labels::Quoted;

/// Exponential and custom buckets in one sum.
pub fn mixed_schemas(metric: &str) -> String {
    let text = "vector contains a mix of histograms with exponential and custom buckets schemas for metric name";
    format!("{text} {}", Quoted(metric))
}

/// A sample's start timestamp overlaps the previous sample.
pub fn start_overlap(metric: &str) -> String {
    let text = "sample has start time that overlaps with previous sample timestamp for metric";
    format!("{text} {}", Quoted(metric))
}

/// Custom bounds were reduced to their intersection; `operation` is `addition`, `subtraction` or `aggregation`.
pub fn reconciled_bounds(operation: &str) -> String {
    format!("mismatched custom buckets were reconciled during {operation}")
}

/// One operand has the hint `Reset` and another `NotReset`.
pub fn conflicting_resets(operation: &str) -> String {
    format!("conflicting counter resets during histogram {operation}")
}
