//! Removes the samples that are stored twice and that no merge would reach, because SQL counts both copies.
//!
//! *Terms:* the *rivals* of a raw block overlap it and rank before it. A *repeat* is a sample whose series and timestamp a
//! rival has too. A block is *unmerged* if it is longer than a day, or has waited for the merge of its day for too long.
//!
//! *Invariants:*
//! - Only pairs with an unmerged block are compared.
//! - Only a block that has repeats is rewritten, never its rival. Late samples that are new cause no write.
//! - A node compares two blocks once while it runs. It reads only the series of the smaller one, at their common times.
//!
//! *Not here:* the rewrite (`cleanup`), which periods are merged (`plan`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::input::InputBlock;
use super::parts::{SeriesBounds, overlap};
use super::plan::{Eligibility, are_siblings, is_ingested, period_length};
use super::{CompactError, Compactor};
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_catalog::store::layout::RAW;
use metrolith_env::work;
use metrolith_model::cold::ColdSort;
use metrolith_model::time::{DAY_MS, WINDOW_MS};
use metrolith_model::{BlockName, Matcher, TimeRange};
use metrolith_storage::block::{PackedSeries, SeriesRow};

const SERIES_PER_READ: usize = 256;
/// Plain SQL readers are promised one copy of each sample within a day, also of a day that keeps getting late ones.
const MAX_MERGE_WAIT_MS: i64 = DAY_MS / 2;
/// For how long a scheduled pass starts comparisons in one table.
const COMPARE_TIME: Duration = Duration::from_secs(60);

/// A rival, and the block that loses against it.
pub type Pair = [Arc<Block>; 2];

/// A pending delete may hide a repeat that its undo reveals.
fn fingerprint(pair: &Pair) -> u64 {
    pair.iter().fold(0, |seed: u64, block| {
        let deletes: u64 = block.pending_deletes().map(|delete| delete.version).sum();
        xxh3_64_with_seed(block.name.0.as_bytes(), seed ^ deletes)
    })
}

/// The series and metrics of blocks, parsed once. A backfill writes a long block for each of hundreds of rules.
#[derive(Default)]
struct Bounds(BTreeMap<BlockName, (SeriesBounds, Option<RangeInclusive<String>>)>);

impl Bounds {
    fn may_share_series(&mut self, a: &Block, b: &Block) -> bool {
        for block in [a, b] {
            self.0.entry(block.name.clone()).or_insert_with(|| (SeriesBounds::of(block), block.metrics()));
        }
        let ((series_a, metrics_a), (series_b, metrics_b)) = (&self.0[&a.name], &self.0[&b.name]);
        series_a.overlap(series_b) && metrics_a.as_ref().zip(metrics_b.as_ref()).is_none_or(|(a, b)| overlap(a, b))
    }
}

/// The rivals among the raw blocks of a table that pass `is_comparable`, in pairs of which at least one `is_chosen`.
pub fn rivals(
    table: &TableSnapshot,
    is_comparable: &dyn Fn(&Block) -> bool,
    is_chosen: &dyn Fn(&Block) -> bool,
) -> Vec<Pair> {
    let raw = |range| table.blocks_in(RAW, range).filter(|block| block.has_samples() && is_comparable(block));
    let (mut pairs, mut bounds) = (Vec::new(), Bounds::default());
    for chosen in raw(TimeRange::all()).filter(|block| is_chosen(block)) {
        for other in raw(chosen.tags.range) {
            if are_siblings(chosen, other) || !bounds.may_share_series(chosen, other) {
                continue;
            }
            // The blocks of one import have the same rank.
            if (chosen.rank(), &chosen.name) < (other.rank(), &other.name) {
                pairs.push([chosen, other].map(Arc::clone));
            } else if !is_chosen(other) {
                pairs.push([other, chosen].map(Arc::clone));
            }
        }
    }
    pairs
}

/// Blocks of up to `merged_ms` are merged whenever their period changes and then stays quiet.
fn is_unmerged(block: &Block, merged_ms: i64, now: i64) -> bool {
    let awaits_merge = block.tags.epoch.is_some() || period_length(block) < merged_ms;
    period_length(block) > merged_ms || (awaits_merge && block.written_ms() < now - MAX_MERGE_WAIT_MS)
}

impl Compactor {
    fn pairs(&self, table: &TableSnapshot) -> Vec<Pair> {
        let merged_ms = self.config.limits_of(table.tenant()).longest_block_ms().clamp(WINDOW_MS, DAY_MS);
        let now = self.clock.now_ms();
        rivals(table, &|block| !self.is_quarantined(block), &|block| is_unmerged(block, merged_ms, now))
    }

    /// The pairs that are due for a comparison. Forgets those that have left the table.
    pub(super) fn uncompared(&self, table: &TableSnapshot, eligibility: Eligibility) -> Vec<Pair> {
        let mut pairs = self.pairs(table);
        if let Some(known) = self.without_repeats.lock().get_mut(table.tenant()) {
            *known = pairs.iter().map(fingerprint).filter(|pair| known.contains(pair)).collect();
            pairs.retain(|pair| !known.contains(&fingerprint(pair)));
        }
        let is_quiet = |block: &Arc<Block>| !is_ingested(block) || block.written_ms() <= eligibility.quiet_since_ms;
        pairs.retain(|pair| pair.iter().all(is_quiet) && pair[1].tags.range.end < eligibility.ended_by_ms);
        pairs
    }

    pub(super) async fn blocks_with_repeats(
        &self,
        table: &TableSnapshot,
        eligibility: Eligibility,
    ) -> Result<BTreeSet<BlockName>, CompactError> {
        let (mut found, deadline) = (BTreeSet::new(), self.clock.monotonic() + COMPARE_TIME);
        for pair in self.uncompared(table, eligibility) {
            if eligibility != Eligibility::ALWAYS && self.clock.monotonic() >= deadline {
                break;
            }
            if found.contains(&pair[1].name) || pair.iter().any(|block| self.is_quarantined(block)) {
                continue;
            }
            let compared = self.has_repeats(&pair).await.map(|has_repeats| {
                if has_repeats {
                    found.insert(pair[1].name.clone());
                } else {
                    self.without_repeats.lock().entry(table.tenant().clone()).or_default().insert(fingerprint(&pair));
                }
            });
            self.quarantine_unreadable(table.tenant(), compared)?;
        }
        Ok(found)
    }

    async fn has_repeats(&self, pair: &Pair) -> Result<bool, CompactError> {
        let Some(range) = pair[0].tags.range.intersection(pair[1].tags.range) else { return Ok(false) };
        let mut inputs = Vec::new();
        for input in self.open(pair).await? {
            inputs.push(InputBlock { reader: input.reader.decoding_at_most(self.job_bytes() / 12), ..input });
        }
        inputs.cold_sort_by_key(|input| input.reader.series_count());
        let compare = async move { share_a_sample(&inputs[0], &inputs[1], range).await };
        work::offload(compare).await.map_err(|_| CompactError::Stopping)?
    }

    /// Opens the rivals of a block as masks for its rewrite.
    pub(super) async fn open_rivals(
        &self,
        table: &TableSnapshot,
        block: &Block,
    ) -> Result<Vec<InputBlock>, CompactError> {
        let mut rivals = Vec::new();
        for [rival, loser] in self.pairs(table) {
            rivals.extend((loser.name == block.name).then_some(rival));
        }
        let mut masks = self.open(&rivals).await?;
        for input in &mut masks {
            // It must win against a block of its own rank too.
            (input.mask, input.rank) = (Some(block.tags.range), (0, 0));
        }
        Ok(masks)
    }
}

async fn share_a_sample(small: &InputBlock, large: &InputBlock, range: TimeRange) -> Result<bool, CompactError> {
    let mut cursor = small.reader.cursor(&[]).await.map_err(|e| small.error(e))?;
    while cursor.remaining() > 0 {
        let ids = cursor.take_ids(SERIES_PER_READ);
        let mut own = small.reader.rows(&ids, &[], range, &|_| true, &|_| Ok(())).await.map_err(|e| small.error(e))?;
        let Some(matchers) = Matcher::covering(own.iter().map(|row| &row.labels)) else { continue };
        let wanted = BTreeSet::from_iter(own.iter().map(|row| row.hash));
        let common = large.reader.select(&matchers, range, &|it| wanted.contains(&it.hash), &|_| Ok(())).await;
        let common = common.map_err(|e| large.error(e))?;
        let mut stored = BTreeMap::new();
        for series in fetch(large, &common, range).await? {
            stored.insert(series.labels.clone(), series);
        }
        own.retain(|row| stored.contains_key(&row.labels));
        for series in fetch(small, &own, range).await? {
            let Some(other) = stored.remove(&series.labels) else { continue };
            let times = other.samples().map_err(|e| large.error(e))?.timestamps;
            if series.samples().map_err(|e| small.error(e))?.timestamps.iter().any(|t| times.binary_search(t).is_ok()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

async fn fetch(input: &InputBlock, rows: &[SeriesRow], range: TimeRange) -> Result<Vec<PackedSeries>, CompactError> {
    input.reader.fetch_series(rows, range.into(), &|_| Ok(())).await.map_err(|e| input.error(e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compact::tests::{block, compacted_days, floats, flushed_file, labels, table};

    #[test]
    fn a_late_block_is_compared_with_its_day_once_their_merge_is_overdue() {
        let table = table(&[compacted_days(0, 0, 1, 1), compacted_days(1, 1, 2, 1), flushed_file(WINDOW_MS, 1, 50)]);
        let pairs = |now| rivals(&table, &|_| true, &|block| is_unmerged(block, DAY_MS, now));
        assert!(pairs(MAX_MERGE_WAIT_MS).is_empty());
        let found = pairs(MAX_MERGE_WAIT_MS + 51);
        assert_eq!(Vec::from_iter(found.iter().map(|pair| pair.each_ref().map(is_ingested))), [[false, true]]);
    }

    #[tokio::test]
    async fn only_the_same_series_at_the_same_time_is_a_repeat() {
        let series = |metric: &str, i: usize, t: i64| (labels(metric, i), floats(&[(t, 1.0), (t + 10, 2.0)]), vec![]);
        let large = InputBlock::from(block("a", 1, (0..300).map(|i| series("m", i, 10)).collect()).await);
        for (last, is_repeat) in
            [(series("m", 99, 20), true), (series("m", 99, 15), false), (series("n", 99, 20), false)]
        {
            let between = (0..300).filter(|i| *i != 99).map(|i| series("m", i, 11));
            let small = InputBlock::from(block("b", 2, between.chain([last]).collect()).await);
            assert_eq!(share_a_sample(&small, &large, TimeRange::new(0, 30)).await.unwrap(), is_repeat);
        }
    }
}
