//! Combines a tenant's small scrapes into few writes, and bounds the writes that run at once.
//!
//! A write costs a message and a log section for each shard, however small it is. Thousands of them, each with its own
//! retries, would keep a busy cluster from electing the leaders that they wait for.
//!
//! *Invariants:* a combined write succeeds only if nothing was refused, because its outcome does not tell whose samples
//! were. Storing a scrape again is harmless.
//!
//! *Not here:* the order and the retries of one target's scrapes (`writer`).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::model::labels::LabelBounds;
use crate::model::{Batch, BatchBuilder, TenantId};

const CONCURRENT_WRITES: usize = 32;
/// A larger scrape gains too little for its copy.
const MAX_SMALL_SERIES: usize = 5000;
const MAX_COMBINED_SERIES: usize = 10_000;
/// Writers that are due at the same time wake within this.
const GATHERING: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Combined {
    Stored,
    /// Retrying helps.
    Failed(String),
    /// The scrape needs a write of its own.
    Alone,
}

/// The writes of one tenant's scrapes on this node.
pub(super) struct Lane {
    tenant: TenantId,
    pub permits: Semaphore,
    newest: Mutex<Weak<Group>>,
    /// Of the last group. The next one starts with that capacity, because growing would copy its labels again.
    last_label_bytes: AtomicUsize,
}

/// Its first member holds it, and writes for all.
struct Group {
    /// `None` once the write has begun.
    rows: Mutex<Option<BatchBuilder>>,
    result: watch::Sender<Combined>,
}

enum Member {
    First(Arc<Group>),
    Other(watch::Receiver<Combined>),
}

impl Lane {
    pub(super) fn new(tenant: TenantId) -> Self {
        Self {
            tenant,
            permits: Semaphore::new(CONCURRENT_WRITES),
            newest: Mutex::default(),
            last_label_bytes: AtomicUsize::new(0),
        }
    }

    /// Stores a scrape together with others, by the `write` of one of them.
    pub(super) async fn combine<F: Future<Output = Combined>>(
        &self,
        (batch, bounds): (&Batch, LabelBounds),
        write: impl FnOnce(BatchBuilder) -> F,
    ) -> Combined {
        if batch.series.len() > MAX_SMALL_SERIES {
            return Combined::Alone;
        }
        match self.join(batch, bounds) {
            Member::Other(mut result) => result.changed().await.map_or(Combined::Alone, |()| result.borrow().clone()),
            Member::First(group) => {
                tokio::time::sleep(GATHERING).await;
                let _permit = self.permits.acquire().await;
                let Some(rows) = group.rows.lock().take() else { unreachable!("BUG: a group is written twice") };
                self.last_label_bytes.store(rows.batch.labels.len(), Ordering::Relaxed);
                let result = write(rows).await;
                group.result.send_replace(result.clone());
                result
            }
        }
    }

    fn join(&self, batch: &Batch, bounds: LabelBounds) -> Member {
        let mut newest = self.newest.lock();
        if let Some(group) = newest.upgrade()
            && let Some(rows) = group.rows.lock().as_mut()
            && rows.batch.series.len() < MAX_COMBINED_SERIES
        {
            rows.append(batch, bounds);
            return Member::Other(group.result.subscribe());
        }
        let mut rows = BatchBuilder::new(&self.tenant);
        rows.batch.labels.reserve(self.last_label_bytes.load(Ordering::Relaxed));
        rows.append(batch, bounds);
        let group = Arc::new(Group { rows: Mutex::new(Some(rows)), result: watch::Sender::new(Combined::Alone) });
        *newest = Arc::downgrade(&group);
        Member::First(group)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::model::Labels;
    use crate::scrape::scraper::stale_markers;

    #[tokio::test(start_paused = true)]
    async fn small_scrapes_share_bounded_writes_and_their_results() {
        let lane = Lane::new(TenantId::anonymous());
        let series: Vec<Labels> = (0..5001).map(|n| Labels::from_pairs([("n", n.to_string())])).collect();
        let [small, large] = [500, 5001].map(|count| stale_markers(&lane.tenant, &series[..count], 1));
        let write = |rows: BatchBuilder| std::future::ready(Combined::Failed(rows.batch.times().count().to_string()));
        let batches = [&small; 22].into_iter().chain([&large]);
        let results = join_all(batches.map(|batch| lane.combine((batch, LabelBounds::UNKNOWN), write))).await;
        assert_eq!(results[..20], vec![Combined::Failed("10000".into()); 20]);
        assert_eq!(results[20..22], vec![Combined::Failed("1000".into()); 2]);
        assert_eq!(results[22], Combined::Alone);
    }
}
