//! A client that writes, deletes and reads in turn. It checks that a deleted sample never returns, and that no other
//! sample is lost, across flushes, compactions, rewrites and faults.
//!
//! *Invariants:* this client runs for about one seed in three, chosen by a separate random generator. Every write has
//! a value of its own, so a deleted sample differs from its replacement.
//!
//! *Not here:* checking that the bytes leave the bucket (`tests/api_http`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Planted;
use super::node::SimProcess;
use super::workload::{REQUEST_TIMEOUT, select_series};
use super::world::{NODES, World};
use crate::env::{Rng, SeededRng};
use crate::ingest::decode::exposition::push;
use crate::ingest::delete::DeleteRequest;
use crate::ingest::outcome::Rejections;
use crate::model::time::HOUR_MS;
use crate::model::{Batch, Labels, Matcher, SampleRow, TenantId, TimeRange};

const NAME: &str = "deleting";
const SERIES: u64 = 3;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// Timestamps are multiples of this, so that writes often replace deleted samples.
const GRID_MS: i64 = HOUR_MS / 4;

/// Whether a seed has this client.
pub(super) fn is_enabled(seed: u64) -> bool {
    SeededRng::new(seed ^ 0xDE1E7E).below(3) == 0
}

/// The state of the last sample written for a series and timestamp.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Expected {
    Stored(f64),
    /// A write or delete of this sample failed but may still take effect, so a read may or may not return the value.
    Unknown(f64),
    Deleted,
}

struct Client {
    world: Arc<World>,
    tenant: TenantId,
    rng: SeededRng,
    samples: BTreeMap<(u64, i64), Expected>,
    /// The series and range of each delete that failed, and may therefore still be applied.
    unknown_deletes: Vec<(u64, TimeRange)>,
    writes: u64,
}

/// Runs until the simulation stops.
pub(super) async fn run(world: Arc<World>) {
    let Ok(tenant) = TenantId::new(NAME) else { return };
    let rng = SeededRng::new(world.options.seed ^ 0xDE1E7F);
    let mut client = Client { world, tenant, rng, samples: BTreeMap::new(), unknown_deletes: Vec::new(), writes: 0 };
    while !client.world.is_stopped() {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        client.world.wait_while_idle().await;
        let node = 1 + client.rng.below(NODES);
        let Some(process) = client.world.process(node) else { continue };
        match client.rng.below(8) {
            0 => client.delete(&process).await,
            1 | 2 => client.check(&process, node).await,
            _ => client.write(&process).await,
        }
    }
}

impl Client {
    /// A random timestamp in the last `hours`.
    fn recent_time(&self, hours: u64) -> i64 {
        (self.world.now_ms() / GRID_MS - self.rng.below(4 * hours) as i64) * GRID_MS
    }

    async fn write(&mut self, process: &SimProcess) {
        let key @ (series, t) = (self.rng.below(SERIES), self.recent_time(3));
        if self.samples.get(&key).is_some_and(|sample| *sample != Expected::Deleted) {
            return;
        }
        self.writes += 1;
        let (mut batch, v) = (Batch::default(), self.writes as f64);
        let labels = Labels::from_pairs([("__name__", NAME.to_owned()), ("n", series.to_string())]);
        push(&mut batch, &self.tenant, &labels, SampleRow { t, v, start: 0 });
        let response = process.ingest.store(&self.tenant, &mut batch, Rejections::default());
        let response = tokio::time::timeout(REQUEST_TIMEOUT, response).await;
        let is_acked =
            matches!(response, Ok(Ok(outcome)) if outcome.samples == 1) && process.alive.load(Ordering::Relaxed);
        let is_safe = !self.unknown_deletes.iter().any(|(n, range)| *n == series && range.contains(t));
        self.samples.insert(key, if is_acked && is_safe { Expected::Stored(v) } else { Expected::Unknown(v) });
    }

    async fn delete(&mut self, process: &SimProcess) {
        let (series, end) = (self.rng.below(SERIES), self.recent_time(2));
        let range = TimeRange::new(end - self.rng.below(12) as i64 * HOUR_MS, end);
        let request = DeleteRequest { selectors: vec![format!("{{n=\"{series}\"}}")], range };
        // A node whose clock is behind would cut off the end of the range and delete less than this client expects.
        if process.deleter.effective_range(range) != range {
            return;
        }
        let succeeded = match self.world.planted(Planted::DeleteSkipsHeads) {
            true => process.deleter.register(&self.tenant, &request.selectors, range).await.is_ok(),
            false => process.deleter.delete(&self.tenant, &request).await.is_ok(),
        };
        let succeeded = succeeded && process.alive.load(Ordering::Relaxed);
        match succeeded {
            true => self.world.count("series deleted"),
            false => self.unknown_deletes.push((series, range)),
        }
        for (_, sample) in self.samples.range_mut((series, range.start)..=(series, range.end)) {
            if let Expected::Stored(v) = *sample {
                *sample = if succeeded { Expected::Deleted } else { Expected::Unknown(v) };
            }
        }
    }

    async fn check(&self, process: &SimProcess, node: u64) {
        let read = select_series(process, self.tenant.clone(), Matcher::equal("__name__", NAME), TimeRange::all());
        let Ok(Ok(read)) = tokio::time::timeout(REQUEST_TIMEOUT, read).await else { return };
        if !process.alive.load(Ordering::Relaxed) {
            return;
        }
        let mut found: BTreeMap<(u64, i64), f64> = BTreeMap::new();
        for (labels, samples) in read {
            let series = labels.get("n").parse().unwrap_or(SERIES);
            found.extend(samples.into_iter().map(|(t, v)| ((series, t), v)));
        }
        for (key, expected) in &self.samples {
            let invariant = match (*expected, found.get(key).copied()) {
                (Expected::Stored(v) | Expected::Unknown(v), Some(value)) if value == v => continue,
                (Expected::Unknown(_) | Expected::Deleted, None) => continue,
                (Expected::Stored(_), None) => "deletes_spare_other_samples",
                (_, Some(_)) => "deleted_samples_stay_gone",
            };
            let details =
                format!("node {node}: series and time {key:?} are {expected:?}, but read as {:?}", found.get(key));
            return self.world.record_violation(invariant, details);
        }
    }
}
