//! Reports the samples that `--replica-label` loses, because the chosen replica has a gap within a block.

use std::ops::ControlFlow;

use anyhow::Context;

use super::BlockSource;
use crate::cli::columns::printable;
use crate::cli::progress::Progress;
use crate::cli::units;
use crate::transfer::Series;
use crate::transfer::tsdb::Coverage;

pub(super) const ADVICE: &str = "--replica-label does not fill a series or a gap within a block from another replica \
                                 (for Thanos Receive, whose replicas hold different series, use --drop-label)";

/// Describes the samples that only `standbys` have, if there are any.
pub(super) fn compare(chosen: &[BlockSource<'_>], standbys: &[BlockSource<'_>]) -> anyhow::Result<Option<String>> {
    let (mut progress, mut total) = (Progress::new(), 0);
    for (done, standby) in standbys.iter().enumerate() {
        let ulid = &standby.meta.ulid;
        progress.update(Some(done as f64 / standbys.len() as f64), || format!("comparing replicas: {ulid}"));
        let mut coverage = Coverage::default();
        for block in chosen.iter().filter(|b| b.labels == standby.labels && b.meta.range.overlaps(&standby.meta.range))
        {
            for_each_series(block, |series| coverage.add(series))?;
        }
        let (mut count, mut example) = (0u64, None);
        for_each_series(standby, |series| {
            for t in coverage.missing(&series) {
                example.get_or_insert_with(|| format!("{} at {}", series.labels, units::time(t)));
                count += 1;
            }
        })?;
        progress.clear();
        if let Some(example) = example {
            eprintln!(
                "warning: block {ulid} has {count} samples that the chosen replica lacks, such as {}",
                printable(&example)
            );
        }
        total += count;
    }
    Ok((total > 0).then(|| format!("{total} samples are left out, because {ADVICE}")))
}

/// Passes over damaged chunks: the import itself reports those of the blocks that it takes.
fn for_each_series(source: &BlockSource<'_>, mut visit: impl FnMut(Series)) -> anyhow::Result<()> {
    let context = || format!("comparing block {} with its replica (--accept-loss skips this)", source.meta.ulid);
    let (block, _download) = source.open(&mut |_| ()).with_context(context)?;
    let mut each = |series| {
        visit(series);
        ControlFlow::Continue(())
    };
    source.ranges.iter().try_for_each(|range| block.read(*range, &mut each).map(drop)).with_context(context)
}
