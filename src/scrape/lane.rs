//! Combines a tenant's small scrapes into few writes, and bounds the writes that run at once.
//!
//! A write costs a message and a log section for each shard, however small it is. Thousands of them, each with its own
//! retries, would keep a busy cluster from electing the leaders that they wait for.
//!
//! *Invariants:* a combined write succeeds only if nothing was refused, because its outcome does not tell whose samples
//! were. Storing a scrape again is harmless. No write waits for the backlog of another job.
//!
//! *Not here:* the order and the retries of one target's scrapes (`writer`).

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use metrolith_ingest::combiner::Combiner;
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, BatchBuilder, TenantId};

pub(crate) const CONCURRENT_WRITES: usize = 32;
/// Writers that are due at the same time wake within this.
const GATHERING: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Combined {
    Stored,
    /// Retrying helps.
    Failed(String),
    /// The scrape needs a write of its own.
    Alone,
}

/// The writes of one tenant's scrapes on this node.
pub(crate) struct Lane {
    permits: Semaphore,
    combiner: Combiner<Combined>,
}

impl Lane {
    pub(crate) fn new(tenant: TenantId) -> Self {
        Self { permits: Semaphore::new(CONCURRENT_WRITES), combiner: Combiner::new(tenant) }
    }

    /// Waits until a scrape may be written by itself, as all those of a job are whose series a limit refuses.
    pub(crate) async fn turn<'a>(&'a self, job_turns: &'a Semaphore) -> [Option<SemaphorePermit<'a>>; 2] {
        // The semaphores are never closed.
        [job_turns.acquire().await.ok(), self.permits.acquire().await.ok()]
    }

    /// Stores a scrape together with others, by the `write` of one of them.
    pub(crate) async fn combine<F: Future<Output = Combined>>(
        &self,
        (batch, bounds): (&Batch, LabelBounds),
        write: impl FnOnce(BatchBuilder) -> F,
    ) -> Combined {
        let turn = async {
            tokio::time::sleep(GATHERING).await;
            self.permits.acquire().await
        };
        self.combiner.combine((batch, bounds), turn, write).await.unwrap_or(Combined::Alone)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::scraper::stale_markers;
    use metrolith_model::Labels;

    #[tokio::test(start_paused = true)]
    async fn a_write_does_not_wait_for_the_backlog_of_another_job() {
        let (lane, start) = (Lane::new(TenantId::anonymous()), tokio::time::Instant::now());
        let jobs = [CONCURRENT_WRITES; 2].map(Semaphore::new);
        let write = async |job: usize| {
            let _turn = lane.turn(&jobs[job]).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            start.elapsed().as_secs()
        };
        let later = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            write(1).await
        };
        let (flood, other) = tokio::join!(join_all((0..10 * CONCURRENT_WRITES).map(|_| write(0))), later);
        assert_eq!((flood.into_iter().max(), other), (Some(11), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn small_scrapes_share_bounded_writes_and_their_results() {
        let lane = Lane::new(TenantId::anonymous());
        let series: Vec<Labels> = (0..5001).map(|n| Labels::from_pairs([("n", n.to_string())])).collect();
        let [small, large] = [500, 5001].map(|count| stale_markers(&TenantId::anonymous(), &series[..count], 1));
        let write = |rows: BatchBuilder| std::future::ready(Combined::Failed(rows.batch.times().count().to_string()));
        let batches = [&small; 22].into_iter().chain([&large]);
        let results = join_all(batches.map(|batch| lane.combine((batch, LabelBounds::UNKNOWN), write))).await;
        assert_eq!(results[..20], vec![Combined::Failed("10000".into()); 20]);
        assert_eq!(results[20..22], vec![Combined::Failed("1000".into()); 2]);
        assert_eq!(results[22], Combined::Alone);
    }
}
