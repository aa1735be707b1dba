//! Tests of a cluster that is short of memory.
//!
//! *Not here:* real processes (`benches/peers/overload.py`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::scraping::{Cluster, static_job, wait};
use super::world::NODES;
use metrolith_env::memory::{Memory, Resident};

/// The resident memory of every node.
#[derive(Debug, Default)]
pub(super) struct Used(pub(super) AtomicUsize);

impl Resident for Used {
    fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn release_unused(&self) {}
}

pub async fn targets_without_room_are_down_with_the_reason_until_there_is_room() {
    let used = Arc::new(Used::default());
    let cluster = Cluster::within(Memory::new(256 << 20, used.clone())).await;
    // Room for no task, then for no new series, then for everything.
    for (bytes, expected) in [((236 << 20) - (30 << 10), [0, 0, 0]), (220 << 20, [4, 4, 0]), (0, [4, 4, 4])] {
        used.0.store(bytes, Ordering::Relaxed);
        for node in 1..=NODES {
            cluster.manager(node).context.ingest.observe();
        }
        cluster.reload(static_job(4));
        wait(18).await;
        let targets = cluster.targets().await.active;
        let errors = targets.into_iter().filter_map(|target| target.last_scrape.unwrap().error);
        assert_eq!(errors.filter(|error| error.contains("memory_limit_bytes")).count(), 4 - expected[0]);
        // The reads need room too.
        used.0.fetch_min(220 << 20, Ordering::Relaxed);
        let up = cluster.series("up").await;
        let healthy = up.iter().filter(|(_, samples)| samples[samples.len() - 1].1 > 0.0).count();
        let (reports, scraped) = (cluster.series("scrape_samples_scraped").await, cluster.series("requests").await);
        assert_eq!((up.len(), [healthy, reports.len(), scraped.len()]), (4, expected));
    }
}
