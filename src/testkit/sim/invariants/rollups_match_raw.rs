//! Wherever all raw blocks of an hour are marked as rolled up, the rollups hold exactly the summary of
//! their samples.

use std::collections::BTreeMap;

use crate::testkit::sim::world::World;
use metrolith_catalog::store::TableSnapshot;
use metrolith_model::hours::{Summary, summarise, whole_hours};
use metrolith_model::{Columns, Labels, TimeRange, TimeRanges};
use metrolith_storage::block;

pub(in crate::testkit::sim) async fn check(world: &World) {
    let Some(table) = world.table().await else { return };
    match compare(world, &table).await {
        Ok(None) => {}
        Ok(Some(difference)) => world.record_violation("rollups_match_raw", difference),
        Err(e) => world.record_violation("rollups_match_raw", e.to_string()),
    }
}

/// Describes the first series whose stored hourly summaries differ from those computed from its raw samples.
async fn compare(world: &World, table: &TableSnapshot) -> Result<Option<String>, block::Error> {
    let mut series: BTreeMap<Labels, (BTreeMap<i64, f64>, Vec<Summary>)> = BTreeMap::new();
    for block in table.blocks() {
        let reader = block.open(world.bucket.tables().bucket().store().clone()).await?;
        if block.is_rollup() {
            world.count("rollup checked");
            for rollup in reader.read_rollup(0..reader.series_count() as u32).await? {
                series.entry(rollup.labels).or_default().1.extend(rollup.hours);
            }
            continue;
        }
        for raw in reader.select(&[], TimeRange::all()).await? {
            series.entry(raw.labels).or_default().0.extend(raw.samples.timestamps.into_iter().zip(raw.samples.values));
        }
    }
    let not_rolled_up = table.blocks().iter().filter(|block| !block.is_rollup() && !block.tags.is_rolled_up);
    let pending_hours: TimeRanges = not_rolled_up.map(|block| whole_hours(block.tags.range)).collect();
    for (labels, (samples, mut stored)) in series {
        let (mut columns, mut expected) = (Columns::default(), Vec::new());
        samples.into_iter().filter(|(t, _)| !pending_hours.contains(*t)).for_each(|(t, v)| columns.push_float(t, v));
        summarise(&columns, &mut expected);
        stored.retain(|hour| !pending_hours.contains(hour.last_t));
        // Earlier protocol levels keep no spreads.
        if stored.iter().any(|hour| hour.spread.is_known()) {
            metrolith_model::spread::add_spreads(labels.metric(), &columns, &mut expected);
        }
        if stored != expected {
            let difference = stored.iter().zip(&expected).find(|(a, b)| a != b);
            return Ok(Some(format!("{labels}: {} hours instead of {}; {difference:?}", stored.len(), expected.len())));
        }
    }
    Ok(None)
}
