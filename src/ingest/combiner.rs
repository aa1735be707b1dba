//! Combines the batches that a tenant's concurrent writers bring into one.
//!
//! *Invariants:* the first member of a group writes for all. If it is cancelled, the others are told to write alone.
//!
//! *Not here:* which batches are worth it, and what a result means (`forward::gather`, `scrape::lane`).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, BatchBuilder, TenantId};

/// A batch of more rows gains too little for its copy.
const MAX_SMALL_ROWS: usize = 5000;
const MAX_COMBINED_ROWS: usize = 10_000;
/// Of one batch, and of a group that takes another.
const MAX_BYTES: usize = 8 << 20;

pub struct Combiner<T> {
    tenant: TenantId,
    newest: Mutex<Weak<Group<T>>>,
    /// Of the last group. The next one starts with that capacity, because growing would copy its labels again.
    last_label_bytes: AtomicUsize,
}

struct Group<T> {
    /// `None` once the write has begun.
    rows: Mutex<Option<BatchBuilder>>,
    result: watch::Sender<Option<T>>,
}

enum Member<T> {
    First(Arc<Group<T>>),
    Other(watch::Receiver<Option<T>>),
}

fn rows_of(batch: &Batch) -> usize {
    batch.series.len().max(batch.samples.len() + batch.histograms.len())
}

impl<T: Clone> Combiner<T> {
    pub fn new(tenant: TenantId) -> Self {
        Self { tenant, newest: Mutex::default(), last_label_bytes: AtomicUsize::new(0) }
    }

    /// A group takes batches until the `turn` of its first member comes, whose output lives through the write. `None`
    /// means that the batch needs a write of its own.
    pub async fn combine<F: Future<Output = T>>(
        &self,
        (batch, bounds): (&Batch, LabelBounds),
        turn: impl Future,
        write: impl FnOnce(BatchBuilder) -> F,
    ) -> Option<T> {
        if rows_of(batch) > MAX_SMALL_ROWS || batch.bytes() > MAX_BYTES {
            return None;
        }
        match self.join(batch, bounds) {
            Member::Other(mut result) => result.changed().await.ok().and_then(|()| result.borrow().clone()),
            Member::First(group) => {
                let _turn = turn.await;
                let Some(rows) = group.rows.lock().take() else { unreachable!("BUG: a group is written twice") };
                self.last_label_bytes.store(rows.batch.labels.len(), Ordering::Relaxed);
                let result = Some(write(rows).await);
                group.result.send_replace(result.clone());
                result
            }
        }
    }

    fn join(&self, batch: &Batch, bounds: LabelBounds) -> Member<T> {
        let mut newest = self.newest.lock();
        if let Some(group) = newest.upgrade()
            && let Some(rows) = group.rows.lock().as_mut()
            && rows_of(&rows.batch) < MAX_COMBINED_ROWS
            && rows.batch.bytes() < MAX_BYTES
        {
            rows.append(batch, bounds);
            return Member::Other(group.result.subscribe());
        }
        let mut rows = BatchBuilder::new(&self.tenant);
        rows.batch.labels.reserve(self.last_label_bytes.load(Ordering::Relaxed));
        rows.append(batch, bounds);
        let group = Arc::new(Group { rows: Mutex::new(Some(rows)), result: watch::Sender::new(None) });
        *newest = Arc::downgrade(&group);
        Member::First(group)
    }
}
