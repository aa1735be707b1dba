//! Sums the series, samples and bytes that tenants store in heads and blocks, by row and by day.
//!
//! *Terms:* a *row* is a tenant, or a value of one label. A *span* is the time from the first to the last sample of a
//! chunk, of a block, or of a series in a block.
//!
//! *Invariants:*
//! - No sample is decoded. A span that crosses midnight or an end of the range is divided in proportion to time, and
//!   [`Usage`] reports that.
//! - Blocks are opened only if the request has a label or matchers. Otherwise the catalog has all figures.
//! - Heads count once, not once per replica.
//!
//! *Not here:* the share of a series in a block (`block::read::usage`), sorting and JSON (`api::http::status::usage`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use hashbrown::HashMap;

use super::tally::Tally;
use crate::error::storage_error;
use crate::jobs::budget::{BatchedCharge, ChargeGuard, QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::blocks::read_error;
use crate::storage::heads::LocalShards;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::Error;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_storage::block::{self, OpenBlock, SeriesOutline, SeriesUsage};
use metrolith_storage::head::{HeadPartKind, HeadReader, Outline, Reduction};

const BLOCKS_IN_FLIGHT: usize = 4;

#[derive(Debug, Clone)]
pub struct UsageRequest {
    /// The label whose values are the rows; `None` for one row per tenant.
    pub label: Option<String>,
    pub matchers: Vec<Matcher>,
    pub range: TimeRange,
    pub includes_heads: bool,
}

impl UsageRequest {
    fn label_name(&self) -> &str {
        self.label.as_deref().unwrap_or_default()
    }

    /// Whether the series of blocks are read.
    pub fn opens_blocks(&self) -> bool {
        self.label.is_some() || !self.matchers.is_empty()
    }
}

/// Samples and bytes. They are fractional because spans are divided.
#[derive(Debug, Clone, Copy, Default)]
pub struct Volume {
    pub head_samples: f64,
    /// The samples of raw blocks; rollups hold only copies.
    pub block_samples: f64,
    /// The size of the compressed chunks, without the index.
    pub head_bytes: f64,
    pub block_bytes: f64,
    pub rollup_bytes: f64,
}

impl Volume {
    fn in_block(block: &Block, samples: u64, bytes: f64) -> Self {
        match block.is_rollup() {
            true => Self { rollup_bytes: bytes, ..Self::default() },
            false => Self { block_samples: samples as f64, block_bytes: bytes, ..Self::default() },
        }
    }

    pub fn samples(&self) -> f64 {
        self.head_samples + self.block_samples
    }

    pub fn bytes(&self) -> f64 {
        self.head_bytes + self.block_bytes + self.rollup_bytes
    }

    fn add(&mut self, other: &Self, share: f64) {
        self.head_samples += other.head_samples * share;
        self.block_samples += other.block_samples * share;
        self.head_bytes += other.head_bytes * share;
        self.block_bytes += other.block_bytes * share;
        self.rollup_bytes += other.rollup_bytes * share;
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct UsageRow {
    /// Distinct series in heads and blocks; 0 unless the request opens blocks.
    pub series: u64,
    pub head_series: u64,
    pub volume: Volume,
}

#[derive(Debug, Default)]
pub struct Usage {
    pub rows: HashMap<String, UsageRow>,
    /// By the start of the day (UTC) in milliseconds.
    pub days: BTreeMap<i64, Volume>,
    /// Whether a span with samples crosses an end of the range.
    pub has_cut_samples: bool,
    /// Whether any span, also that of a rollup, crosses an end of the range.
    pub has_cut_bytes: bool,
    /// Whether a span crosses midnight.
    pub has_divided_days: bool,
    /// Whether a block still holds deleted samples.
    pub has_pending_deletes: bool,
    /// The tenants that could not be read. No figure includes them.
    pub failed: Vec<(TenantId, Error)>,
}

impl Usage {
    /// The sum of all rows.
    pub fn sum(&self) -> UsageRow {
        let mut sum = UsageRow::default();
        for row in self.rows.values() {
            sum.series += row.series;
            sum.head_series += row.head_series;
            sum.volume.add(&row.volume, 1.0);
        }
        sum
    }
}

/// Adds the usage of one tenant to a [`Usage`].
struct UsageCounter<'a> {
    usage: &'a mut Usage,
    tenant: &'a TenantId,
    request: &'a UsageRequest,
    rows: Tally<'a, UsageRow>,
    charges: BatchedCharge<'a>,
    /// The part of the range on the last span's last day, and the volume within it that `usage.days` still lacks.
    /// Neighbouring spans mostly lie within the same day, and need neither a division nor a search.
    open_day: Option<(TimeRange, Volume)>,
}

impl<'a> UsageCounter<'a> {
    fn new(usage: &'a mut Usage, tenant: &'a TenantId, request: &'a UsageRequest, budget: &'a QueryBudget) -> Self {
        Self { usage, tenant, request, rows: Tally::new(budget), charges: BatchedCharge::new(budget), open_day: None }
    }

    /// Counts a series unless it was seen before, and returns its row.
    fn series_row(&mut self, value: &str, hash: u64) -> Result<&mut UsageRow, Error> {
        let position =
            self.rows.find_or_add(if self.request.label.is_some() { value } else { self.tenant.as_str() })?;
        self.rows.count(position, self.request.opens_blocks().then_some(hash))
    }

    fn finish(mut self) {
        self.close_day();
        let rows = self.rows.into_rows().into_iter();
        self.usage.rows.extend(rows.map(|row| {
            let series = row.series();
            (row.value, UsageRow { series, ..row.sums })
        }));
    }

    /// Adds the volume of a span to its days, and returns the part that lies in the range.
    #[inline]
    fn add_to_days(&mut self, span: TimeRange, volume: Volume) -> Result<Volume, Error> {
        match &mut self.open_day {
            Some((day, sum)) if day.start <= span.start && span.end <= day.end => {
                sum.add(&volume, 1.0);
                Ok(volume)
            }
            _ => self.divide_among_days(span, volume),
        }
    }

    fn close_day(&mut self) {
        if let Some((day, sum)) = self.open_day.take() {
            let midnight = day.start.div_euclid(DAY_MS).saturating_mul(DAY_MS);
            self.usage.days.entry(midnight).or_default().add(&sum, 1.0);
        }
    }

    fn divide_among_days(&mut self, span: TimeRange, volume: Volume) -> Result<Volume, Error> {
        let mut in_range = Volume::default();
        let Some(counted) = span.intersection(self.request.range) else { return Ok(in_range) };
        let length = |range: TimeRange| range.end.abs_diff(range.start) as f64 + 1.0;
        let [first_day, last_day] = [counted.start, counted.end].map(|t| t.div_euclid(DAY_MS));
        self.usage.has_cut_bytes |= counted != span;
        self.usage.has_cut_samples |= counted != span && volume.samples() > 0.0;
        self.usage.has_divided_days |= first_day != last_day;
        for start in (first_day..=last_day).map(|day| day.saturating_mul(DAY_MS)) {
            let whole_day = TimeRange::new(start, start.saturating_add(DAY_MS - 1));
            let part = TimeRange::new(start.max(counted.start), whole_day.end.min(counted.end));
            self.close_day();
            self.open_day = whole_day.intersection(self.request.range).map(|day| (day, Volume::default()));
            let day = self.usage.days.entry(start);
            if let Entry::Vacant(_) = day {
                self.charges.charge(2 * size_of::<(i64, Volume)>() as u64)?;
            }
            day.or_default().add(&volume, length(part) / length(span));
        }
        in_range.add(&volume, length(counted) / length(span));
        Ok(in_range)
    }

    fn add_head_series(&mut self, Outline { hash, value, spans }: Outline<'_>) -> Result<(), Error> {
        let mut total = Volume::default();
        for span in spans {
            let (head_samples, head_bytes) = (span.samples as f64, span.bytes as f64);
            total.add(&self.add_to_days(span.range, Volume { head_samples, head_bytes, ..Volume::default() })?, 1.0);
        }
        let row = self.series_row(value, hash)?;
        row.head_series += 1;
        row.volume.add(&total, 1.0);
        Ok(())
    }

    fn add_whole_block(&mut self, block: &Block) -> Result<(), Error> {
        let volume = Volume::in_block(block, block.tags.samples, block.bytes() as f64);
        let volume = self.add_to_days(block.tags.range, volume)?;
        let position = self.rows.find_or_add(self.tenant.as_str())?;
        self.rows.count(position, None)?.volume.add(&volume, 1.0);
        Ok(())
    }

    async fn add_block_series(
        &mut self,
        block: &Block,
        reader: &OpenBlock,
        shares: &[SeriesUsage],
    ) -> Result<(), Error> {
        let (request, shared_bytes) = (self.request, SeriesUsage::shared_bytes(shares, block.bytes()));
        let mut add = |series: &SeriesOutline<'_>| {
            let Some(share) = shares.get(series.id as usize) else { return Ok(()) };
            let volume = Volume::in_block(block, share.samples, share.value_bytes + shared_bytes);
            let volume = self.add_to_days(series.span, volume)?;
            self.series_row(series.value, series.hash)?.volume.add(&volume, 1.0);
            Ok(())
        };
        let mut each = |group: &[SeriesOutline<'_>]| group.iter().try_for_each(&mut add).map_err(block::Error::Refused);
        reader.outlines((&request.matchers, request.range), request.label_name(), &mut each).await.map_err(read_error)
    }
}

impl Querier {
    /// Sums the usage of a tenant. The caller clips the range to what the tenant may read.
    #[metrolith_macros::boxed]
    pub async fn usage(&self, tenant: &TenantId, request: &UsageRequest, budget: &QueryBudget) -> Result<Usage, Error> {
        let request = &UsageRequest { matchers: cancellable(&request.matchers, budget), ..request.clone() };
        let (local, mut usage) = (self.barrier().await.sequential(), Usage::default());
        self.count_usage(&local, UsageCounter::new(&mut usage, tenant, request, budget), budget).await?;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Ok(usage)
    }

    /// Sums the usage of `tenants`, one row each. A tenant that cannot be read is listed in [`Usage::failed`].
    #[metrolith_macros::boxed]
    pub async fn usage_by_tenant(
        &self,
        tenants: &BTreeSet<TenantId>,
        (range, includes_heads): (TimeRange, bool),
        budget: &QueryBudget,
    ) -> Result<Usage, Error> {
        let request = &UsageRequest { label: None, matchers: Vec::new(), range, includes_heads };
        let (local, mut usage) = (self.barrier().await.sequential(), Usage::default());
        for tenant in tenants {
            let days_before = usage.days.clone();
            let counter = UsageCounter::new(&mut usage, tenant, request, budget);
            let counted = self.count_usage(&local, counter, budget).await;
            budget.check()?;
            if let Err(error) = counted {
                usage.days = days_before;
                usage.failed.push((tenant.clone(), error));
            }
        }
        Ok(usage)
    }

    async fn count_usage(
        &self,
        local: &LocalShards,
        mut counter: UsageCounter<'_>,
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let (tenant, request, range) = (counter.tenant, counter.request, counter.request.range);
        let kind = if request.includes_heads { HeadPartKind::Samples } else { HeadPartKind::Tenant };
        let read_head = |head: &mut HeadReader<'_>, matchers: &[Matcher]| match request.includes_heads {
            true => head.outlines(matchers, range, request.label_name(), |outline| counter.add_head_series(outline)),
            false => Ok(()),
        };
        let reduction = request.includes_heads.then(|| Reduction::Outlines(request.label_name()));
        let query = HeadQuery { tenant, kind, reduction, matchers: &request.matchers, range };
        let (heads, blocks) = self.read(local, query, budget, read_head).await?;
        heads.into_iter().try_for_each(|head| head.found)?;
        let blocks: Vec<Arc<Block>> = [blocks.raw, blocks.rollups].concat();
        counter.usage.has_pending_deletes |= blocks.iter().any(|block| block.has_pending_deletes());
        if !request.opens_blocks() {
            blocks.iter().try_for_each(|block| counter.add_whole_block(block))?;
            counter.finish();
            return Ok(());
        }
        let open = |block: Arc<Block>| async move {
            let (reader, mut charge) = (self.blocks.open_lazily(&block).await?, ChargeGuard::new(budget));
            let mut shares = Arc::default();
            if reader.has_series(&request.matchers, range, &|_| true).await.map_err(storage_error)? {
                charge.charge((reader.series_count() * size_of::<SeriesUsage>()) as u64)?;
                shares = reader.usage().await.map_err(storage_error)?;
            }
            Ok::<_, Error>((block, reader, shares, charge))
        };
        let mut opened = stream::iter(blocks).map(open).buffered(BLOCKS_IN_FLIGHT);
        while let Some((block, reader, shares, _charge)) = opened.try_next().await? {
            counter.add_block_series(&block, &reader, &shares).await?;
        }
        counter.finish();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_counts_on_its_own_days_whichever_came_before_it() {
        let hours = |from: i64, to: i64| TimeRange::new(from * DAY_MS / 24, to * DAY_MS / 24 - 1);
        let request = UsageRequest { label: None, matchers: Vec::new(), range: hours(2, 30), includes_heads: true };
        let (mut usage, tenant, budget) = (Usage::default(), TenantId::anonymous(), QueryBudget::unlimited());
        let mut counter = UsageCounter::new(&mut usage, &tenant, &request, &budget);
        let spans = [(2, 4), (4, 6), (0, 4), (22, 26), (26, 28), (28, 32), (6, 8), (8, 10)];
        let in_range = spans.map(|(from, to)| {
            let volume = Volume { head_samples: 8.0, ..Volume::default() };
            counter.add_to_days(hours(from, to), volume).unwrap().samples()
        });
        counter.finish();
        assert_eq!(in_range, [8.0, 8.0, 4.0, 8.0, 8.0, 4.0, 8.0, 8.0]);
        let days = Vec::from_iter(usage.days.iter().map(|(start, volume)| (*start, volume.samples())));
        assert_eq!(days, [(0, 40.0), (DAY_MS, 16.0)]);
    }
}
