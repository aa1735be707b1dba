//! Fills the caches with what the first reads of a block would load.
//!
//! *Not here:* choosing the blocks (`query::storage::preload`).

use super::id_runs::IdRuns;
use super::open::OpenBlock;
use super::postings::Postings;
use crate::block::Result;
use metrolith_model::TimeRange;

impl OpenBlock {
    /// Loads the postings, and the metadata of the timelines. Nearly every read needs some of both.
    #[metrolith_macros::boxed]
    pub async fn load_postings(&self) -> Result<()> {
        if let Some(file) = &self.postings {
            Postings::new(file, self.series_count() as u32)?.load().await?;
        }
        if let Some(file) = &self.timelines {
            file.load(&Vec::from_iter(0..file.groups())).await?;
        }
        Ok(())
    }

    /// Loads the labels and the directories of all series.
    #[metrolith_macros::boxed]
    pub async fn load_series(&self) -> Result<()> {
        let ids = Vec::from_iter(0..self.series_count() as u32);
        self.visit(&IdRuns::of_ids(&ids), &mut |_| Ok(())).await?;
        for rows in self.samples.iter().chain(&self.histograms) {
            for group in 0..rows.file.groups() {
                rows.hits_in(&[group], &ids, TimeRange::all()).await?;
            }
        }
        Ok(())
    }
}
