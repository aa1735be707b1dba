//! Keeps a sender that has selectors from writing the series of others.
//!
//! *Invariants:* a series is judged by the labels with which it would be stored, before it leaves the node that has the
//! request. Other nodes need not know the sender.
//!
//! *Not here:* who has selectors (`api::http::team`), pushed groups (`api::http::team::pushed`).

use std::collections::BTreeSet;

use super::admit::describe;
use crate::outcome::{Reason, Rejections};
use metrolith_model::cold::Tree;
use metrolith_model::labels::LabelIter;
use metrolith_model::{Batch, METRIC_NAME, Selectors, SeriesRow};

/// Removes the series that `selectors` do not admit, with their metadata, and counts them in `rejected`.
pub(crate) fn keep_own_series(batch: &mut Batch, selectors: Option<&Selectors>, rejected: &mut Rejections) {
    let Some(selectors) = selectors else { return };
    let Batch { labels, series, metadata, .. } = batch;
    let (labels, sent) = (labels.as_str(), series.len());
    let labels_of = |row: &SeriesRow| &labels[row.labels.start as usize..row.labels.end as usize];
    series.retain(|row| {
        let is_own = selectors.admit(labels_of(row));
        if !is_own {
            let samples = (row.samples.len() + row.histograms.len()).max(1) as u64;
            rejected.add(Reason::LabelInvalid, samples, || {
                let series = describe(labels_of(row));
                format!("{series} matches none of the sender's selectors {selectors}: correct its labels")
            });
        }
        is_own
    });
    metadata.retain(|row| row.series_names().any(|name| selectors.admit_metric(&name)));
    if series.len() < sent && !metadata.is_empty() {
        let pairs = series.iter().flat_map(|row| LabelIter::over(labels_of(row)));
        let metrics = BTreeSet::of(pairs.filter(|(name, _)| *name == METRIC_NAME).map(|(_, metric)| metric));
        metadata.retain(|row| row.series_names().any(|name| metrics.contains(name.as_str())));
    }
}
