//! The type and help of metrics in a search of metric names: as details of the results, and as filters.

use std::collections::{HashMap, HashSet};

use crate::http::listing::choices;
use crate::http::params::Params;
use crate::http::reply::ApiError;
use metrolith_model::{MetadataRow, MetricType};

const TYPES: [&str; 8] = ["counter", "gauge", "histogram", "gaugehistogram", "summary", "info", "stateset", "unknown"];

/// The metadata of a tenant's metrics, and the use that a search makes of it.
#[derive(Clone, Default)]
pub(super) struct MetricMetadata {
    is_included: bool,
    /// Whether a name such as `x_bucket` has the metadata of `x`. Prometheus' search looks up only the exact name.
    uses_families: bool,
    types: Vec<&'static str>,
    /// The terms to look for in help texts, in lower case.
    help_terms: Vec<String>,
    rows: HashMap<String, MetadataRow>,
    /// The families whose senders declare different types.
    disputed: HashSet<String>,
}

impl MetricMetadata {
    /// Reads the parameters. The rows are added by [`MetricMetadata::extend`].
    pub(super) fn of(params: &Params, includes_stats: bool) -> Result<Self, ApiError> {
        let (types, searches_help) = (choices(params, "type", &TYPES)?, params.boolean("search_help", false)?);
        Ok(Self {
            is_included: params.boolean("include_metadata", false)?,
            uses_families: includes_stats || searches_help || !types.is_empty(),
            types,
            help_terms: params.all("search[]").filter(|_| searches_help).map(str::to_lowercase).collect(),
            rows: HashMap::new(),
            disputed: HashSet::new(),
        })
    }

    pub(super) fn needs_rows(&self) -> bool {
        self.is_included || !self.types.is_empty() || !self.help_terms.is_empty()
    }

    /// Adds rows; the first of each metric counts, unless only a later one has a type.
    pub(super) fn extend(&mut self, rows: Vec<MetadataRow>) {
        for row in rows {
            let first = self.rows.entry(row.metric.to_string()).or_insert_with(|| row.clone());
            if row.kind == first.kind || row.kind == MetricType::Unknown {
                continue;
            }
            if first.kind == MetricType::Unknown {
                *first = row;
            } else {
                self.disputed.insert(row.metric.to_string());
            }
        }
    }

    pub(super) fn types_differ(&self, row: &MetadataRow) -> bool {
        self.disputed.contains(&*row.metric)
    }

    fn row(&self, name: &str) -> Option<&MetadataRow> {
        if self.uses_families {
            MetadataRow::of_series(name, |family| self.rows.get(family))
        } else {
            self.rows.get(name)
        }
    }

    /// The metadata to send with a result.
    pub(super) fn included(&self, name: &str) -> Option<&MetadataRow> {
        self.row(name).filter(|_| self.is_included)
    }

    pub(super) fn has_wanted_type(&self, name: &str) -> bool {
        self.types.is_empty() || self.types.contains(&self.row(name).map(|row| row.kind).unwrap_or_default().as_str())
    }

    pub(super) fn has_matching_help(&self, name: &str) -> bool {
        let has_term = |row: &MetadataRow| {
            let help = row.help.to_lowercase();
            self.help_terms.iter().any(|term| help.contains(term))
        };
        !self.help_terms.is_empty() && self.row(name).is_some_and(has_term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::MetricType::{Counter, Gauge, Unknown};

    #[test]
    fn only_declared_types_can_differ() {
        for (kinds, expected) in [([Unknown, Gauge], false), ([Gauge, Unknown], false), ([Gauge, Counter], true)] {
            let mut all = MetricMetadata::default();
            all.extend(
                kinds.map(|kind| MetadataRow { metric: "m".into(), kind, help: "".into(), unit: "".into() }).to_vec(),
            );
            let row = all.row("m").unwrap();
            assert_eq!((row.kind, all.types_differ(row)), (Gauge, expected), "{kinds:?}");
        }
    }
}
