//! The samples with which a block fills the gaps of preferred replicas, as a source of an import.
//!
//! *Not here:* what counts as a gap (`transfer::tsdb::replicas`).

use std::ops::ControlFlow;

use anyhow::Context;

use super::{BlockSource, EachSeries, copy_series};
use crate::cli::import::blocks::BlockUploader;
use crate::cli::import::source::{ImportSource, SourceSummary, id_of};
use metrolith_model::TimeRange;
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::Coverage;

pub(super) struct GapSource<'a> {
    pub standby: BlockSource<'a>,
    /// The blocks of the preferred replicas that overlap it.
    pub preferred: Vec<BlockSource<'a>>,
}

impl GapSource<'_> {
    /// A damaged chunk covers nothing, so the standby fills it too.
    fn coverage(&self, report: &mut dyn FnMut(f64)) -> anyhow::Result<Coverage> {
        let mut coverage = Coverage::default();
        for (at, source) in self.preferred.iter().enumerate() {
            let mut report = |part: f64| report((at as f64 + part) / self.preferred.len() as f64);
            let (block, _download) = source.open(&mut report).with_context(|| source.name())?;
            let (series_count, mut done) = (block.series_count() as f64, 0.0);
            block.read(self.standby.meta.range, &mut |series| {
                done += 1.0;
                report(done / series_count);
                coverage.add(series);
                ControlFlow::Continue(())
            })?;
        }
        Ok(coverage)
    }
}

impl ImportSource for GapSource<'_> {
    fn name(&self) -> String {
        format!("{} (fills gaps)", self.standby.name())
    }

    fn id(&self) -> String {
        let preferred: Vec<String> = self.preferred.iter().map(BlockSource::name).collect();
        id_of(&["gaps", &self.standby.id(), &preferred.join(",")])
    }

    fn weight(&self) -> u64 {
        self.standby.weight()
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        self.standby.summary()
    }

    fn is_gone(&self) -> bool {
        self.preferred.iter().chain([&self.standby]).any(BlockSource::is_gone)
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        let coverage = self.coverage(&mut |done| report(done / 2.0))?;
        let report = &mut |done: f64| report(0.5 + done / 2.0);
        let (block, _download) = self.standby.open(report)?;
        let read = |period: TimeRange, each: &mut EachSeries<'_>| {
            block.read(period, &mut |series| each(Series { samples: coverage.missing(&series), ..series }))
        };
        copy_series(&self.name(), &self.standby.ranges, block.series_count(), &read, uploader, report)
    }
}
