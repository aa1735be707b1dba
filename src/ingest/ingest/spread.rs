//! Gives each tenant as many shards as its series need, by starting epochs.
//!
//! A request costs a log entry, and a flush a block, for each shard of its tenant. So tenants begin in one shard.
//!
//! *Flow:* every node that leads a shard estimates the tenants' sizes from its own replicas, and lets `rules` decide.
//! If several nodes propose an epoch at once, meta accepts only one.
//!
//! *Invariants:* a burst of series is noticed within [`WATCH_INTERVAL`]. A tenant loses shards by its peak of the last
//! day or two, as far as this node has seen them.
//!
//! *Not here:* the map (`meta::shard_map`), placing the new shards (`meta::admin`), sealing the old ones (`flush`).

mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use super::flush::lanes::{COPIES_OF_SAMPLES, SERIES_BYTES};
use super::shard::registry::Shards;
use crate::config::LiveConfig;
use crate::env::clock::until_next;
use crate::env::{LongLock, Rng};
use crate::memory::Need;
use crate::meta::admin::ClusterAdmin;
use crate::meta::{self, State, protocol};
use crate::model::TenantId;
use rules::{Change, Cluster, DAY, Sizes};

/// A shard holds this many times `small_tenant_series` of a tenant.
const GROWTH_FACTOR: u64 = 5;
/// And fewer, if their flush would take more than the heads' memory divided by this.
const FLUSH_MEMORY_DIVISOR: u64 = 4;
/// The interval between checks of all tenants, as a multiple of `flush.check_interval`.
const CHECK_INTERVAL_FACTOR: u32 = 4;
/// How often the series of the node are counted. The tenants are checked early if these have grown by a tenth.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the tenants' shards in proportion to their series.
pub struct SpreadPlanner {
    pub meta: meta::Client,
    /// The replicas of this node.
    pub shards: Shards,
    pub config: LiveConfig,
}

/// The largest size of each tenant on this day of the node's life, and on the one before.
#[derive(Default)]
struct Peaks {
    day: u64,
    days: [Sizes; 2],
}

impl Peaks {
    fn record(&mut self, sizes: &Sizes, now: Duration) -> Sizes {
        let day = now.as_secs() / DAY.as_secs();
        if std::mem::replace(&mut self.day, day) != day {
            self.days = [Sizes::new(), std::mem::take(&mut self.days[0])];
        }
        raise(&mut self.days[0], sizes);
        let mut peaks = self.days[0].clone();
        raise(&mut peaks, &self.days[1]);
        peaks
    }
}

fn raise(peaks: &mut Sizes, sizes: &Sizes) {
    for (tenant, size) in sizes {
        let peak = peaks.entry(tenant.clone()).or_default();
        *peak = (*peak).max(*size);
    }
}

impl SpreadPlanner {
    /// Checks the tenants periodically, until dropped. `rng` generates the ids of new replicas.
    pub async fn run(self, rng: impl Rng) {
        let (clock, interval) = (&*self.meta.clock, self.config.flush.check_interval * CHECK_INTERVAL_FACTOR);
        let (mut epoch, mut began) = (self.meta.views.current().shard_map.epoch, None);
        let (mut checked_at, mut checked_series, mut peaks) = (clock.monotonic(), 0, Peaks::default());
        loop {
            tokio::time::sleep(until_next(WATCH_INTERVAL, clock).min(interval)).await;
            let (state, now) = (self.meta.views.current(), clock.monotonic());
            if state.shard_map.epoch != epoch {
                (epoch, began, checked_series) = (state.shard_map.epoch, Some(now), 0);
            }
            let (is_regular, series) = (now >= checked_at + interval, self.local_series(&state));
            if !is_regular && series <= checked_series + checked_series / 10 {
                continue;
            }
            checked_series = series;
            checked_at = if is_regular { now } else { checked_at };
            let epoch_age = began.map_or(Duration::MAX, |began| now.saturating_sub(began));
            let (cluster, sizes) = (self.cluster(&state, epoch_age), self.sizes(&state));
            let peaks = peaks.record(&sizes, now);
            let may_narrow = is_regular && self.shards.memory.admit(0, Need::Growth).is_ok();
            let change = cluster.growth(&sizes).or_else(|| cluster.narrowing(&peaks).filter(|_| may_narrow));
            if let Some(change) = change.filter(|_| self.may_plan(&state)) {
                self.begin_epoch(&state, change, &rng).await;
            }
        }
    }

    fn may_plan(&self, state: &State) -> bool {
        let mut led = self.shards.all().to_vec().into_iter().filter(|shard| shard.group.is_leader());
        state.protocol_level() >= protocol::HOME_SHARDS && led.any(|shard| shard.epoch == state.shard_map.epoch)
    }

    async fn begin_epoch(&self, state: &State, Change { widths, grown }: Change, rng: &impl Rng) {
        let admin = ClusterAdmin { meta: &self.meta, local_replica: Box::new(|_| None), rng };
        let width = widths.as_ref().zip(grown.as_ref()).and_then(|(widths, tenant)| widths.get(tenant).copied());
        let shards = width.unwrap_or(state.shard_map.shards);
        match (admin.set_widths(state, widths, grown.is_some()).await, grown) {
            (Ok(()), Some(tenant)) => tracing::info!(%tenant, shards, "began an epoch to give a tenant more shards"),
            (Ok(()), None) => tracing::info!("began an epoch to move tenants between shards"),
            // Another node was first.
            (Err(_), _) if self.meta.views.current().shard_map != state.shard_map => {}
            (Err(e), _) => tracing::info!(error = %e, "cannot move tenants between shards yet"),
        }
    }

    fn series_per_shard(&self) -> u64 {
        self.config.small_tenant_series.saturating_mul(GROWTH_FACTOR)
    }

    fn cluster(&self, state: &State, epoch_age: Duration) -> Cluster {
        Cluster {
            shards: state.shard_map.shards,
            widths: state.newest_widths(),
            series_per_shard: self.series_per_shard(),
            has_widths: state.protocol_level() >= protocol::WIDTHS,
            live_epochs: state.epochs.len(),
            epoch_age,
        }
    }

    fn local_series(&self, state: &State) -> usize {
        let shards = self.shards.all();
        let newest = shards.iter().filter(|shard| shard.epoch == state.shard_map.epoch);
        newest.map(|shard| shard.state.lock_read().head.series_count()).sum()
    }

    /// The series of each tenant that has any here. They count for more if their flush needs much memory.
    fn sizes(&self, state: &State) -> Sizes {
        let (map, flush_limit) = (state.shard_map, state.smallest_head_bytes() / FLUSH_MEMORY_DIVISOR);
        // A learner may not have caught up.
        let mut replicas = self.shards.all().to_vec();
        replicas.retain(|shard| shard.epoch == map.epoch && shard.group.is_voter());
        let mut sizes = BTreeMap::<TenantId, u64>::new();
        for shard in &replicas {
            let head = &shard.state.lock_read().head;
            let window_bytes = head.windows().iter().map(|window| window.bytes as usize).max().unwrap_or(0);
            let flush_bytes = SERIES_BYTES + window_bytes * COPIES_OF_SAMPLES / head.series_count().max(1);
            let weight = self.series_per_shard() as f64 * flush_bytes as f64 / flush_limit as f64;
            let weight = if flush_limit == 0 { 1.0 } else { weight.max(1.0) };
            for (_, tenant) in head.tenants() {
                // Take the larger count, because a flush may have removed active series from the head.
                let held = head.tenant_stats(tenant).map_or(0, |stats| stats.series as u64);
                if let series @ 1.. = held.max(head.active_series(tenant)) {
                    *sizes.entry(tenant.clone()).or_default() += (series as f64 * weight) as u64;
                }
            }
        }
        // The shards on other nodes look the same.
        for (tenant, size) in &mut sizes {
            let map = state.tenant_map(map, tenant);
            let seen = replicas.iter().filter(|shard| map.uses(shard.id)).count().max(1);
            *size = size.saturating_mul(map.width().into()).div_ceil(seen as u64);
        }
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_remembered_for_at_least_a_day() {
        let (mut peaks, tenant) = (Peaks::default(), TenantId::anonymous());
        let mut record = |(hour, size)| peaks.record(&[(tenant.clone(), size)].into(), DAY / 24 * hour)[&tenant];
        assert_eq!([(1, 5), (23, 9), (24, 1), (47, 2), (48, 1)].map(&mut record), [5, 9, 9, 9, 2]);
    }
}
