//! Tells a slow read from an unavailable bucket, so that rules and writes wait only for the first.
//!
//! *Flow:* a rule whose read takes a while starts a *probe*: a small request that is repeated until the bucket answers.
//! Once the probe is older than a rule's bucket timeout, that rule's reads fail as soon as they miss the cache.
//!
//! *Invariants:* a node runs one probe at a time, so an outage costs one timeout, however many rules need the bucket.
//! While the bucket answers, no read is cut short.
//!
//! *Not here:* the timeouts of all queries (`store::fail_fast`).

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::time::{Instant, sleep, timeout};

use crate::probe::Probe;
use crate::rule::RuleQuery;
use metrolith_catalog::store::fetch_stats::{self, FetchTotals};
use metrolith_catalog::store::layout;
use metrolith_model::error::{Error, Kind};

/// How often a waiting read starts a probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter than the idle timeout of `store::fail_fast`, so that a probe never makes other reads fail.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(4500);

/// Starts the error of a rule's query that found the bucket unavailable.
pub const BUCKET_FAILURE: &str = "the query needs the bucket, which is unavailable";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BucketRead {
    /// Waits for nothing but the bucket.
    Catalog,
    /// May also wait for the disk cache.
    Blocks,
}

#[derive(Default)]
pub(crate) struct BucketProbe(Probe);

impl BucketProbe {
    /// Awaits `read`. In a rule's query it fails if `bucket` is unavailable, and records that in the query's mark.
    pub(crate) async fn guard<T>(
        &self,
        bucket: &Arc<dyn ObjectStore>,
        kind: BucketRead,
        mut read: impl Future<Output = Result<T, Error>> + Unpin,
    ) -> Result<T, Error> {
        let Some(rule) = RuleQuery::current() else { return read.await };
        let (earlier, mut tick) = (fetch_totals(), pin!(sleep(PROBE_INTERVAL)));
        // A read that waits for another query's fetch counts no miss, but it has no hits either.
        let (mut hits_at_tick, mut is_stuck) = (earlier.cache_hits, false);
        let guarded = poll_fn(|context| {
            if let Poll::Ready(result) = read.poll_unpin(context) {
                return Poll::Ready(result);
            }
            let totals = fetch_totals();
            let is_uncached = kind == BucketRead::Catalog || totals.cache_misses > earlier.cache_misses;
            while !((is_uncached || is_stuck) && self.is_silent_for(rule.bucket_timeout)) {
                ready!(tick.as_mut().poll(context));
                tick.as_mut().reset(Instant::now() + PROBE_INTERVAL);
                is_stuck = std::mem::replace(&mut hits_at_tick, totals.cache_hits) == totals.cache_hits;
                self.start(bucket);
            }
            let reason = format!("it has served no request for more than {:?}", rule.bucket_timeout);
            Poll::Ready(Err(Error::new(Kind::Unavailable, reason)))
        });
        match guarded.await {
            Err(e) if e.kind == Kind::Unavailable => {
                rule.record_outside_failure();
                Err(Error::new(Kind::Unavailable, format!("{BUCKET_FAILURE}: {e}")))
            }
            result => result,
        }
    }

    /// Resolves once `bucket` has not answered for `duration`, but leaves a cached read the time to finish.
    pub(crate) async fn silence(&self, bucket: &Arc<dyn ObjectStore>, duration: Duration) {
        sleep(PROBE_INTERVAL).await;
        while !self.is_silent_for(duration) {
            self.start(bucket);
            sleep(PROBE_INTERVAL).await;
        }
    }

    pub(crate) fn is_silent_for(&self, duration: Duration) -> bool {
        self.0.is_silent_for(duration)
    }

    fn start(&self, bucket: &Arc<dyn ObjectStore>) {
        let bucket = Arc::clone(bucket);
        self.0.start(move || is_answering(Arc::clone(&bucket)).boxed());
    }
}

fn fetch_totals() -> FetchTotals {
    fetch_stats::current().map(|stats| stats.totals()).unwrap_or_default()
}

async fn is_answering(bucket: Arc<dyn ObjectStore>) -> bool {
    // The key of a real object: S3 servers on a file system answer 500 for a prefix. "Not found" is an answer too.
    let answer = timeout(ATTEMPT_TIMEOUT, bucket.head(&Path::from(layout::OWNER))).await;
    !matches!(answer, Err(_) | Ok(Err(object_store::Error::Generic { .. })))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use object_store::memory::InMemory;

    use super::*;
    use crate::rule::with_rule;
    use metrolith_catalog::store::faulty::{Fault, FaultyStore};

    /// Guards a rule's read that takes `ms`. Returns whether it succeeded, and after how many whole seconds.
    async fn read(probe: &BucketProbe, bucket: &Arc<dyn ObjectStore>, kind: BucketRead, ms: u64) -> (bool, u64) {
        let (rule, started) = (RuleQuery::new(Duration::from_secs(2)), Instant::now());
        let read = sleep(Duration::from_millis(ms)).map(Ok::<(), Error>).boxed();
        let result = with_rule(Some(Arc::clone(&rule)), probe.guard(bucket, kind, read)).await;
        assert_eq!(rule.take_outside_failure(), result.is_err());
        (result.is_ok(), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_costs_one_timeout_and_a_slow_read_completes() {
        for hangs in [false, true] {
            let is_away = Arc::new(AtomicBool::new(true));
            let (refuses, is_slow) = (Arc::clone(&is_away), Arc::clone(&is_away));
            let fault = move |_, key: &Path| {
                if refuses.load(Ordering::Relaxed) || *key == layout::tables() { Fault::Reject } else { Fault::None }
            };
            let latency = move || Duration::from_secs(if hangs && is_slow.load(Ordering::Relaxed) { 3600 } else { 0 });
            let bucket = FaultyStore::with_latency(Arc::new(InMemory::new()), fault, latency);
            let (probe, bucket) = (BucketProbe::default(), bucket.store());
            assert_eq!(read(&probe, bucket, BucketRead::Blocks, 60_000).await, (false, 2));
            assert_eq!(read(&probe, bucket, BucketRead::Blocks, 60_000).await, (false, 0));
            assert_eq!(read(&probe, bucket, BucketRead::Catalog, 60_000).await, (false, 0));
            assert_eq!(read(&probe, bucket, BucketRead::Blocks, 10).await, (true, 0), "the cache still serves");
            is_away.store(false, Ordering::Relaxed);
            sleep(2 * ATTEMPT_TIMEOUT).await;
            assert_eq!(read(&probe, bucket, BucketRead::Blocks, 60_000).await, (true, 60));
        }
    }
}
