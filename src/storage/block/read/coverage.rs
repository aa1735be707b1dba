//! Finds the times at which series have samples, from their timelines. No value is read.
//!
//! *Invariants:* every sample in the requested range lies in a span, deleted ones included.
//!
//! *Not here:* comparing the spans with rollups (`query::storage::expired`).

use super::timeline_view::{TimelineView, read_timelines};
use crate::block::{OpenBlock, Result, SeriesRow};
use metrolith_model::{Matcher, TimeRange};

/// A longer pause between two samples ends a span. PromQL's default lookback bridges the others.
const MAX_GAP_MS: i64 = 300_000;

impl OpenBlock {
    /// The spans of the matching series around `range`, each with the hash of its series.
    #[metrolith_macros::boxed]
    pub async fn spans(&self, matchers: &[Matcher], range: TimeRange) -> Result<Vec<(u64, TimeRange)>> {
        let (mut wanted, mut hashes, mut found) = (Vec::<u32>::new(), Vec::<u64>::new(), Vec::new());
        let mut add = |series: SeriesRow| -> Result<()> {
            wanted.push(series.id);
            hashes.push(series.hash);
            Ok(())
        };
        self.for_each_series(matchers, range, &mut add).await?;
        if wanted.is_empty() {
            return Ok(found);
        }
        // With the samples next to the range, a span reaches its ends.
        let range = TimeRange::new(range.start.saturating_sub(MAX_GAP_MS), range.end.saturating_add(MAX_GAP_MS));
        for rows in [&self.samples, &self.histograms] {
            let Some(rows) = rows else { continue };
            for (_, hits) in rows.hits(&wanted, range).await?.1 {
                let ids = hits.iter().map(|hit| hit.timeline).collect();
                let spans = read_timelines(self.timelines.as_deref(), &rows.file, ids, &range.into(), spans_of).await?;
                for hit in &hits {
                    let hash = hashes[hit.series_index];
                    found.extend(spans.get(&hit.timeline).into_iter().flatten().map(|span| (hash, *span)));
                }
            }
        }
        Ok(found)
    }
}

fn spans_of(timeline: TimelineView) -> Vec<TimeRange> {
    let runs = timeline.timestamps.chunk_by(|a, b| b.saturating_sub(*a) <= MAX_GAP_MS);
    runs.map(|run| TimeRange::new(run[0], run[run.len() - 1])).collect()
}
