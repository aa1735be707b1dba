//! Gives each tenant as many shards as its series need.
//!
//! A request costs a log entry, and a flush a block, for each shard of its tenant. So tenants begin in one shard.
//!
//! *Flow:* the leader of a shard that is full of a tenant's series splits it (`splitter`). To take shards away, every
//! node that leads one estimates the tenants' sizes from its own replicas, and lets `rules` decide on an epoch. If
//! several nodes propose one at once, meta accepts only one.
//!
//! *Invariants:* a burst of series is noticed within [`WATCH_INTERVAL`]. A tenant loses shards by its peak of the last
//! day or two, as far as this node has seen them. Nothing changes while a node lacks protocol level 15.
//!
//! *Not here:* the map (`meta::shard_map`), placing the new shards (`meta::admin`), sealing the old ones (`flush`).

mod rules;
mod splitter;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::flush::lanes::{COPIES_OF_SAMPLES, SERIES_BYTES};
use crate::pipeline::NEW_SERIES_BYTES;
use crate::shard::ingester::Shard;
use crate::shard::registry::Shards;
use metrolith_catalog::meta::admin::ClusterAdmin;
use metrolith_catalog::meta::shard_map::Widths;
use metrolith_catalog::meta::{self, State, protocol};
use metrolith_config::LiveConfig;
use metrolith_env::clock::until_next;
use metrolith_env::memory::Need;
use metrolith_env::{LongLock, Rng};
use metrolith_model::{ShardId, TenantId};
use rules::{Cluster, DAY, Sizes};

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
            if state.protocol_level() < protocol::SPLITS {
                continue;
            }
            let (is_regular, series) = (now >= checked_at + interval, self.local_series(&state));
            let has_grown = series > checked_series + checked_series / 10;
            if is_regular || has_grown {
                checked_series = series;
            }
            let leads = self.split_shards(&state, is_regular || has_grown).await;
            if is_regular {
                checked_at = now;
                let cluster = self.cluster(&state, began.map_or(Duration::MAX, |began| now.saturating_sub(began)));
                let widths = cluster.next_epoch(&peaks.record(&self.sizes(&state), now));
                if let Some(widths) = widths.filter(|_| leads && self.has_room_for_epoch(series)) {
                    self.begin_epoch(&state, widths, &rng).await;
                }
            }
        }
    }

    /// Returns whether this node leads a shard of the newest epoch.
    async fn split_shards(&self, state: &State, checks_sizes: bool) -> bool {
        let mut led = self.shards.all().to_vec();
        led.retain(|shard| shard.group.is_leader());
        let split = async |shard: &Shard| {
            self.publish_splits(shard).await?;
            if checks_sizes && self.series_per_shard() > 0 { self.split_if_full(shard).await } else { Ok(()) }
        };
        let results = futures::future::join_all(Vec::from_iter(led.iter().map(|shard| split(shard)))).await;
        for (shard, error) in led.iter().zip(results).filter_map(|(shard, result)| Some((shard.id, result.err()?))) {
            tracing::info!(%shard, %error, "cannot give a tenant more shards yet");
        }
        led.iter().any(|shard| shard.epoch == state.shard_map.epoch)
    }

    /// An epoch creates every series again, and frees the former ones only once the bucket has their samples.
    fn has_room_for_epoch(&self, series: usize) -> bool {
        let (mut bytes, new_bytes) = (0, series * NEW_SERIES_BYTES);
        for shard in self.shards.all().iter() {
            let state = shard.state.lock_read();
            if !state.ledger.closed.is_empty() {
                return false;
            }
            bytes += state.head.bytes();
        }
        let has_room = (bytes + new_bytes) as u64 <= self.config.head.max_memory_bytes.0
            && self.shards.memory.admit(new_bytes, Need::Growth).is_ok();
        if !has_room {
            tracing::info!(new_bytes, "cannot move tenants between shards until the heads have more room");
        }
        has_room
    }

    async fn begin_epoch(&self, state: &State, widths: Widths, rng: &impl Rng) {
        let admin = ClusterAdmin { meta: &self.meta, local_replica: Box::new(|_| None), rng };
        match admin.set_widths(state, widths).await {
            Ok(()) => tracing::info!("began an epoch to move tenants between shards"),
            // Another node was first.
            Err(_) if self.meta.views.current().shard_map != state.shard_map => {}
            Err(e) => tracing::info!(error = %e, "cannot move tenants between shards yet"),
        }
    }

    fn series_per_shard(&self) -> u64 {
        self.config.small_tenant_series.saturating_mul(GROWTH_FACTOR)
    }

    fn cluster(&self, state: &State, epoch_age: Duration) -> Cluster {
        let epoch = state.shard_map.epoch;
        let are_all_at_home =
            state.spread.get(&epoch).is_some_and(|it| it.is_empty()) && !state.widths.contains_key(&epoch);
        Cluster {
            shards: state.shard_map.shards,
            widths: state.newest_widths(),
            series_per_shard: self.series_per_shard(),
            divides_histograms: !state.is_by_key(epoch) && !are_all_at_home && state.shard_map.shards > 1,
            live_epochs: state.epochs.len(),
            epoch_age,
        }
    }

    fn local_series(&self, state: &State) -> usize {
        let shards = self.shards.all();
        let newest = shards.iter().filter(|shard| shard.epoch == state.shard_map.epoch);
        newest.map(|shard| shard.state.lock_read().head.series_count()).sum()
    }

    /// The series of each tenant that has any in a shard. They count for more if their flush needs much memory.
    fn sizes_in(&self, state: &State, shard: &Shard) -> Sizes {
        let (head, flush_limit) = (&shard.state.lock_read().head, state.smallest_head_bytes() / FLUSH_MEMORY_DIVISOR);
        let window_bytes = head.windows().iter().map(|window| window.bytes as usize).max().unwrap_or(0);
        let flush_bytes = SERIES_BYTES + window_bytes * COPIES_OF_SAMPLES / head.series_count().max(1);
        let weight = self.series_per_shard() as f64 * flush_bytes as f64 / flush_limit as f64;
        let weight = if flush_limit == 0 { 1.0 } else { weight.max(1.0) };
        let size = |tenant: &TenantId| {
            // Take the larger count, because a flush may have removed active series from the head.
            let series =
                head.tenant_stats(tenant).map_or(0, |stats| stats.series as u64).max(head.active_series(tenant));
            (series > 0).then(|| (tenant.clone(), (series as f64 * weight) as u64))
        };
        head.tenants().filter_map(|(_, tenant)| size(tenant)).collect()
    }

    /// Like [`Self::sizes_in`], estimated for all shards.
    fn sizes(&self, state: &State) -> Sizes {
        let mut found = BTreeMap::<TenantId, Vec<_>>::new();
        // A learner may not have caught up.
        let mut replicas = self.shards.all().to_vec();
        replicas.retain(|shard| shard.epoch == state.shard_map.epoch && shard.group.is_voter());
        for shard in &replicas {
            for (tenant, size) in self.sizes_in(state, shard) {
                found.entry(tenant).or_default().push((shard.id, size));
            }
        }
        let estimate = |(tenant, mut sizes): (TenantId, Vec<_>)| {
            let map = state.tenant_map(state.shard_map, &tenant);
            let is_empty = |shard: &ShardId| map.uses(*shard) && sizes.iter().all(|(other, _)| other != shard);
            let empty = Vec::from_iter(replicas.iter().map(|shard| shard.id).filter(is_empty));
            sizes.extend(empty.into_iter().map(|shard| (shard, 0)));
            (tenant, map.estimate_series(&sizes))
        };
        found.into_iter().map(estimate).collect()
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
