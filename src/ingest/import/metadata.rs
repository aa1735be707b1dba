//! The type, help and unit of metrics, as they move with an export or a rename.
//!
//! *Invariants:* the JSON is the `data` of Prometheus' `/api/v1/metadata`.
//!
//! *Not here:* storing and expiring the rows (`head::metadata`).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Importer, invalid};
use metrolith_catalog::meta::editor::to_error;
use metrolith_model::error::Error;
use metrolith_model::{Batch, MetadataRow, MetricType};

/// By the name of the metric family.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MetadataByFamily(pub BTreeMap<String, BTreeSet<MetadataEntry>>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MetadataEntry {
    #[serde(rename = "type")]
    kind: String,
    help: String,
    unit: String,
}

/// The names that the series of each metric get.
#[derive(Debug, Default)]
pub struct NewNames(BTreeMap<String, BTreeSet<String>>);

impl NewNames {
    pub fn add(&mut self, old: &str, new: &str) {
        if !self.0.get(old).is_some_and(|names| names.contains(new)) {
            self.0.entry(old.to_owned()).or_default().insert(new.to_owned());
        }
    }
}

impl MetadataEntry {
    fn row(&self, family: &str) -> Option<MetadataRow> {
        let mut kinds = (0..=MetricType::StateSet as u64).map(MetricType::from_wire);
        let kind = kinds.find(|kind| kind.as_str() == self.kind)?;
        Some(MetadataRow {
            metric: family.into(),
            kind,
            help: self.help.as_str().into(),
            unit: self.unit.as_str().into(),
        })
    }
}

impl MetadataByFamily {
    fn entries(&self) -> impl Iterator<Item = (&str, &MetadataEntry)> {
        self.0.iter().flat_map(|(family, entries)| entries.iter().map(move |entry| (family.as_str(), entry)))
    }

    /// The entries of the metrics in `names`, under their new names.
    pub fn renamed(&self, names: &NewNames) -> Self {
        let mut renamed = Self::default();
        for (family, entry) in self.entries() {
            for old in entry.row(family).iter().flat_map(MetadataRow::series_names) {
                for new in names.0.get(&old).into_iter().flatten() {
                    let new_family = new.strip_suffix(&old[family.len()..]).unwrap_or(new);
                    renamed.0.entry(new_family.to_owned()).or_default().insert(entry.clone());
                }
            }
        }
        renamed
    }
}

impl Importer<'_> {
    #[metrolith_macros::boxed]
    pub async fn add_metadata(&self, metadata: &MetadataByFamily) -> Result<(), Error> {
        let row = |(family, entry): (&str, &MetadataEntry)| {
            entry
                .row(family)
                .ok_or_else(|| invalid(format!("the metric {family:?} has the unknown type {:?}", entry.kind)))
        };
        let mut batch = Batch { metadata: metadata.entries().map(row).collect::<Result<_, _>>()?, ..Batch::default() };
        self.ingest.store(self.tenant, &mut batch, Default::default()).await.map(drop).map_err(to_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_follows_its_series() {
        let entry = |kind| format!(r#"[{{"type":"{kind}","help":"h","unit":""}}]"#);
        let (histogram, gauge) = (entry("histogram"), entry("gauge"));
        let parse = |text: String| serde_json::from_str::<MetadataByFamily>(&text).unwrap();
        let all = parse(format!(r#"{{"a":{histogram},"b":{gauge},"c":{gauge}}}"#));
        let names =
            [("a_bucket", "x_bucket"), ("b", "y"), ("c_sum", "z")].map(|(old, new)| (old.into(), [new.into()].into()));
        assert_eq!(all.renamed(&NewNames(names.into())), parse(format!(r#"{{"x":{histogram},"y":{gauge}}}"#)));
    }
}
