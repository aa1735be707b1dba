//! Joins a tenant's concurrent requests before they are split over many shards.
//!
//! Each part of a request costs a log section, and mostly a message, however few rows it has.
//!
//! *Invariants:*
//! - With few shards no request waits. With many, it waits for a period of `shard::pace`, and before that for at most
//!   [`MAX_TURN_PERIODS`] while a small append is under way.
//! - Each request gets its own outcome. A joint one does not tell whose rows were refused, so the requests are then
//!   appended again one by one, which stores nothing twice.
//!
//! *Not here:* splitting and delivering (`distributor`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::IngestError;
use crate::combiner::Combiner;
use crate::origin::{Priority, RowClass};
use crate::outcome::WriteOutcome;
use crate::shard::pace::period_ms;
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, BatchBuilder, TenantId};

/// A tenant whose rows are refused is likely to send more of them. Its requests go alone for this long.
const PAUSE: Duration = Duration::from_secs(30);
/// Senders that wait for their answers fall into groups that take turns, and each pays for an entry in every shard.
/// So requests wait for an append of fewer rows than this to end, which lets its senders join them.
const SMALL_ROWS: usize = 4000;
const MAX_TURN_PERIODS: u32 = 4;
/// Idle tenants are forgotten beyond this number.
const MAX_TENANTS: usize = 1024;

#[derive(Default)]
pub(super) struct Gatherer(Mutex<BTreeMap<(TenantId, RowClass), Arc<TenantRequests>>>);

struct TenantRequests {
    /// The result tells whether all rows are stored.
    combiner: Combiner<Result<bool, IngestError>>,
    paused_until: Mutex<Instant>,
    small_append: tokio::sync::Mutex<()>,
}

/// How long a batch that is spread over so many shards waits for others; `None` means not at all.
pub(super) fn gathering_time(batch: &Batch, shards: u32) -> Option<Duration> {
    let parts = u64::from(shards).min(batch.series.len() as u64);
    Some(Duration::from_millis(period_ms(parts))).filter(|time| !time.is_zero())
}

impl Gatherer {
    /// Stores a batch with others, by the `append` of one of them. `None` means that it has to be appended alone.
    pub(super) async fn append<F: Future<Output = Result<WriteOutcome, IngestError>>>(
        &self,
        (tenant, class, batch): (&TenantId, RowClass, &Batch),
        time: Duration,
        append: impl FnOnce(Batch) -> F,
    ) -> Result<Option<WriteOutcome>, IngestError> {
        let requests = &*self.of(tenant, class);
        if Instant::now() < *requests.paused_until.lock() {
            return Ok(None);
        }
        let write = |rows: BatchBuilder| async move {
            // Rules and scrapes follow a schedule, so waiting would not bring them together.
            let is_awaited = class.priority == Priority::Push && rows.batch.weight() < SMALL_ROWS;
            let _turn = is_awaited.then(|| requests.small_append.try_lock().ok());
            let expected = all_stored(&rows.batch);
            match append(rows.batch).await {
                Ok(outcome) if outcome == expected => return Ok(true),
                Err(e) if e.kind() != Kind::Invalid => return Err(e),
                _ => *requests.paused_until.lock() = Instant::now() + PAUSE,
            }
            Ok(false)
        };
        let turn = async {
            drop(timeout(time * MAX_TURN_PERIODS, requests.small_append.lock()).await);
            sleep(time).await;
        };
        let is_stored = requests.combiner.combine((batch, LabelBounds::UNKNOWN), turn, write).await;
        Ok(is_stored.unwrap_or(Ok(false))?.then(|| all_stored(batch)))
    }

    fn of(&self, tenant: &TenantId, class: RowClass) -> Arc<TenantRequests> {
        let mut tenants = self.0.lock();
        if tenants.len() > MAX_TENANTS {
            tenants.retain(|_, requests| Arc::strong_count(requests) > 1);
        }
        let new = || TenantRequests {
            combiner: Combiner::new(tenant.clone()),
            paused_until: Instant::now().into(),
            small_append: tokio::sync::Mutex::default(),
        };
        Arc::clone(tenants.entry((tenant.clone(), class)).or_insert_with(|| Arc::new(new())))
    }
}

fn all_stored(batch: &Batch) -> WriteOutcome {
    let mut outcome = WriteOutcome::default();
    for row in &batch.series {
        outcome.samples += row.samples.len() as u64;
        outcome.histograms += row.histograms.len() as u64;
        outcome.exemplars += row.exemplars.len() as u64;
    }
    outcome
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::decode::exposition::push;
    use crate::shard::entry::RowKind;
    use metrolith_model::{Labels, SampleRow};

    fn batch(series: u32) -> Batch {
        let (mut batch, sample) = (Batch::default(), SampleRow { t: 1, v: 1.0, start: 0 });
        for n in 0..series {
            push(&mut batch, &TenantId::anonymous(), &Labels::from_pairs([("n", n.to_string())]), sample);
        }
        batch
    }

    #[test]
    fn only_requests_of_many_parts_wait() {
        let ms = |(series, shards)| gathering_time(&batch(series), shards).map(|time| time.as_millis());
        assert_eq!([(500, 12), (3, 204), (500, 48), (500, 4096)].map(ms), [None, None, Some(10), Some(50)]);
    }

    #[tokio::test(start_paused = true)]
    async fn senders_that_take_turns_are_brought_together_unless_appends_are_slow() {
        for (priority, append_ms, expected) in [
            (Priority::Push, 30, &[1, 2, 1][..]),
            (Priority::Push, 1000, &[1; 4][..]),
            (Priority::Rule, 30, &[1; 4][..]),
        ] {
            let (gatherer, appended) = (Gatherer::default(), Mutex::new(Vec::new()));
            let (tenant, rows, ms) = (TenantId::anonymous(), batch(1), Duration::from_millis);
            let append = |rows: Batch| {
                appended.lock().push(rows.samples.len());
                async move {
                    sleep(ms(append_ms)).await;
                    Ok(all_stored(&rows))
                }
            };
            let class = RowClass { kind: RowKind::Samples, priority };
            let send_twice = async |delay: u64| {
                sleep(ms(delay)).await;
                for _ in 0..2 {
                    gatherer.append((&tenant, class, &rows), ms(10), append).await.unwrap();
                }
            };
            tokio::join!(send_twice(0), send_twice(20));
            assert_eq!(*appended.lock(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_of_a_tenant_share_an_append_until_a_row_is_refused() {
        let (gatherer, appended) = (Gatherer::default(), Mutex::new(Vec::new()));
        let requests = [("a", 2), ("b", 4), ("a", 3)].map(|(name, n)| (TenantId::new(name).unwrap(), batch(n)));
        let round = async |max_samples: Result<u64, IngestError>| {
            let append = |rows: Batch| {
                appended.lock().push(rows.samples.len());
                let stored = |max: u64| WriteOutcome { samples: max.min(rows.weight() as u64), ..Default::default() };
                std::future::ready(max_samples.clone().map(stored))
            };
            let (time, class) = (Duration::from_millis(10), RowClass::pushed(RowKind::Samples));
            let results =
                join_all(requests.iter().map(|(tenant, batch)| gatherer.append((tenant, class, batch), time, append)));
            let samples =
                results.await.into_iter().map(|result| result.map_or(-1, |o| o.map_or(0, |o| o.samples as i64)));
            (Vec::from_iter(samples), std::mem::take(&mut *appended.lock()))
        };
        assert_eq!(round(Ok(9)).await, (vec![2, 4, 3], vec![5, 4]));
        assert_eq!(round(Err(IngestError::Stopping)).await, (vec![-1; 3], vec![5, 4]));
        assert_eq!(round(Ok(4)).await, (vec![0, 4, 0], vec![5, 4]));
        assert_eq!(round(Ok(9)).await, (vec![0, 4, 0], vec![4]), "paused");
        sleep(PAUSE).await;
        assert_eq!(round(Ok(9)).await.0, [2, 4, 3]);
    }
}
