//! Tells where the raw samples of a selector are, without reading them. A rename sees from it whether more have come.
//!
//! *Invariants:* a new sample in the range gives a new place that includes its time. So do flushes and compactions.
//!
//! *Not here:* reading the samples (`page`).

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::scan::Encoded;
use crate::error::storage_error;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use metrolith_model::error::Error;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_storage::head::{HeadPartKind, HeadReader, HeadSeries};

const BLOCKS_IN_FLIGHT: usize = 16;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// The name of a block, or the number of unflushed samples.
    pub name: String,
    pub start: i64,
    pub end: i64,
}

impl Querier {
    pub async fn places(
        &self,
        tenant: &TenantId,
        (matchers, range): (&[Matcher], TimeRange),
        budget: &QueryBudget,
    ) -> Result<Vec<Place>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(Vec::new()) };
        let (local, matchers) = (self.barrier().await, &cancellable(matchers, budget));
        let query = HeadQuery { tenant, kind: HeadPartKind::Samples, reduction: None, matchers, range };
        let admit = |series: &HeadSeries| budget.charge(series.bytes() as u64);
        let select =
            |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.select_within(matchers, range.into(), admit);
        let ((heads, blocks), mut unflushed) =
            (self.read(&local, query, budget, select).await?, BTreeMap::<_, usize>::new());
        for head in heads {
            for series in head.found? {
                let Some(TimeRange { start, end }) = series.bounds().intersection(range) else { continue };
                // The chunks of a series that goes on also have samples after the range.
                let is_within = series.bounds() == TimeRange::new(start, end);
                let samples =
                    if is_within { series.samples() } else { Encoded::Head(series.into_cursor()).decode()?.len() };
                *unflushed.entry((start.div_euclid(DAY_MS), end.div_euclid(DAY_MS))).or_default() += samples;
            }
        }
        let of_blocks = Vec::from_iter(blocks.raw.iter().map(|block| async move {
            let reader = self.blocks.open_lazily(block).await?;
            let has_series = reader.has_series(matchers, range, &|_| true).await.map_err(storage_error)?;
            let TimeRange { start, end } = block.tags.range;
            Ok::<_, Error>(has_series.then(|| Place { name: block.name.to_string(), start, end }))
        }));
        let of_blocks: Vec<_> = stream::iter(of_blocks).buffered(BLOCKS_IN_FLIGHT).try_collect().await?;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        let of_heads = unflushed.into_iter().map(|((first, last), samples)| Place {
            name: samples.to_string(),
            start: first * DAY_MS,
            end: (last + 1) * DAY_MS - 1,
        });
        Ok(of_blocks.into_iter().flatten().chain(of_heads).collect())
    }
}
