//! What a Prometheus has outside of blocks as a source of an import.
//!
//! *Not here:* reading its logs and chunks (`transfer::tsdb::head`).

use std::ops::ControlFlow;

use super::{copy_series, passes};
use crate::cli::import::blocks::BlockUploader;
use crate::cli::import::naming::Naming;
use crate::cli::import::source::{EachSeries, ImportSource, SourceSummary, Tally, id_of};
use metrolith_model::TimeRange;
use metrolith_transfer::Series;
use metrolith_transfer::tsdb::{HeadFiles, Subset, TsdbHead};

const MAX_EXAMPLES: usize = 5;

pub(super) struct HeadSource {
    name: String,
    id: String,
    files: HeadFiles,
    /// Older in-order samples are in blocks.
    floor: i64,
    naming: Naming,
}

impl HeadSource {
    pub(super) fn new(dir: &str, files: HeadFiles, floor: i64, naming: Naming) -> anyhow::Result<Self> {
        let id = id_of(&["head", &format!("{:032x} {floor}", files.fingerprint()?), &naming.id()]);
        Ok(Self { name: format!("{}/wal", dir.trim_end_matches('/')), id, files, floor, naming })
    }

    fn replay(&self, floor: i64, subset: &Subset<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<TsdbHead<'_>> {
        let replay = |subset: &Subset<'_>| TsdbHead::replay(&self.files, floor, &self.naming.defaults, subset, report);
        Ok(self.naming.within(subset, replay)?)
    }
}

fn problems(TsdbHead { damage, .. }: &TsdbHead<'_>) -> Vec<String> {
    let examples = damage[..damage.len().min(MAX_EXAMPLES)].join("; ");
    let problem = format!("{} parts of the write-ahead log cannot be read: {examples}", damage.len());
    Vec::from_iter((!damage.is_empty()).then_some(problem))
}

impl ImportSource for HeadSource {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn weight(&self) -> u64 {
        self.files.bytes() / 4
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let (head, mut tally) = (self.replay(self.floor, &Subset::default(), &mut |_| ())?, Tally::default());
        head.read(TimeRange::all(), &mut |Series { labels, samples }| {
            let span = TimeRange::new(samples.timestamps[0], samples.timestamps[samples.len() - 1]);
            tally.add(&labels, span, samples.len() as u64);
            ControlFlow::Continue(())
        })?;
        Ok(tally.into_summary(self.files.bytes(), problems(&head)))
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        passes::copy_all(uploader, report, |subset, uploader, report| {
            let head = self.replay(self.floor, subset, &mut |done| report(done / 2.0))?;
            uploader.counts.is_incomplete |= !head.damage.is_empty();
            uploader.counts.problems.extend(problems(&head));
            uploader.counts.add_merged(&self.name, head.merged_series());
            let (ranges, report) = (Vec::from_iter(head.times.iter()), &mut |done: f64| report(0.5 + done / 2.0));
            copy_series(
                &self.name,
                &ranges,
                head.series_count(),
                &|period, each| head.read(period, each),
                uploader,
                report,
            )
        })
    }

    fn peek(&self, subset: &Subset<'_>, range: TimeRange, each: &mut EachSeries<'_>) -> anyhow::Result<()> {
        self.replay(self.floor.max(range.start), subset, &mut |_| ())?.read(range, each)?;
        Ok(())
    }
}
