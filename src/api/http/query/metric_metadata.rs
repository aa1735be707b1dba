//! The type and help of metrics in a search of metric names: as details of the results, and as filters.

use std::collections::HashMap;

use crate::api::http::listing::choices;
use crate::api::http::params::Params;
use crate::api::http::reply::ApiError;
use crate::model::MetadataRow;

const TYPES: [&str; 8] = ["counter", "gauge", "histogram", "gaugehistogram", "summary", "info", "stateset", "unknown"];

/// The metadata of a tenant's metrics, and the use that a search makes of it.
#[derive(Default)]
pub(super) struct MetricMetadata {
    is_included: bool,
    /// Whether a name such as `x_bucket` has the metadata of `x`. Prometheus' search looks up only the exact name.
    uses_families: bool,
    types: Vec<&'static str>,
    /// The terms to look for in help texts, in lower case.
    help_terms: Vec<String>,
    rows: HashMap<String, MetadataRow>,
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
        })
    }

    pub(super) fn needs_rows(&self) -> bool {
        self.is_included || !self.types.is_empty() || !self.help_terms.is_empty()
    }

    /// Adds rows; the first of each metric counts.
    pub(super) fn extend(&mut self, rows: Vec<MetadataRow>) {
        for row in rows {
            self.rows.entry(row.metric.to_string()).or_insert(row);
        }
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
