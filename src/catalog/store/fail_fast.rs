//! Fail-fast bucket access for queries: a stalled read times out quickly, with an error that names the bucket.
//!
//! *Invariants:*
//! - The timeout applies to idle time only, so a read continues as long as data arrives.
//! - A read that stalls is first sent again, or what is left of it. The first answer counts.
//! - If a read times out and no other read received data meanwhile, new reads fail immediately for a short time, so
//!   that queries do not each wait in turn.
//! - Writes and listings pass through unchanged.
//!
//! *Not here:* when to send again (`hedging`), retries after errors (`cloud`), background work, which has longer
//! timeouts.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::hedging::Hedging;
use super::policies::InArchiveTier;
use metrolith_model::error::root_cause;

/// Maximum time that a read may receive no data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long new reads fail immediately after a timeout.
const COOLDOWN: Duration = Duration::from_secs(2);

/// The bucket is temporarily unreadable.
#[derive(Debug, Clone, thiserror::Error)]
#[error("bucket {url} cannot be read now: {reason}")]
pub struct BucketUnavailable {
    url: Arc<str>,
    reason: String,
}

impl BucketUnavailable {
    /// Finds this error in the source chain of `e`.
    pub fn find_in<'e>(e: &'e (dyn std::error::Error + 'static)) -> Option<&'e Self> {
        std::iter::successors(Some(e), |e| e.source()).find_map(|e| e.downcast_ref())
    }
}

/// Wraps an object store with an idle timeout and a circuit breaker for reads.
#[derive(Debug, Clone)]
pub(super) struct FailFastStore {
    inner: Arc<dyn ObjectStore>,
    url: Arc<str>,
    breaker: Arc<CircuitBreaker>,
    hedging: Arc<Hedging>,
}

/// Holds the time of the bucket's last response, and the time until which reads fail immediately.
#[derive(Debug, Default)]
struct CircuitBreaker(Mutex<(Option<Instant>, Option<Instant>)>);

impl CircuitBreaker {
    fn is_open(&self) -> bool {
        self.0.lock().1.is_some_and(|until| Instant::now() < until)
    }

    fn record_response(&self) {
        *self.0.lock() = (Some(Instant::now()), None);
    }

    /// Records the timeout of a read that started waiting at `started`.
    fn record_timeout(&self, started: Instant) {
        let mut breaker = self.0.lock();
        // If other reads succeeded meanwhile, one slow read does not indicate an outage.
        if breaker.0.is_none_or(|last| last < started) {
            breaker.1 = Some(Instant::now() + COOLDOWN);
        }
    }
}

impl FailFastStore {
    pub(super) fn over(inner: Arc<dyn ObjectStore>, url: Arc<str>) -> Self {
        Self { inner, url, breaker: Arc::default(), hedging: Arc::default() }
    }

    /// Awaits one step of a read. While that lags, `repeat` starts further attempts beside it.
    async fn patiently<'a, T>(&self, first: Attempt<'a, T>, repeat: impl Fn() -> Attempt<'a, T>) -> Result<T> {
        let started = Instant::now();
        let deadline = started + IDLE_TIMEOUT;
        let mut attempts = FuturesUnordered::from_iter([first]);
        while Instant::now() < deadline {
            match timeout_at(deadline.min(Instant::now() + self.hedging.delay()), attempts.next()).await {
                // A repeat may be refused while the first attempt is still on its way.
                Ok(Some(Err(_))) if !attempts.is_empty() => {}
                Ok(Some(outcome)) => {
                    let value = outcome.map_err(|e| classify_error(&self.url, e))?;
                    self.breaker.record_response();
                    return Ok(value);
                }
                _ if Instant::now() < deadline && self.hedging.take_repeat() => attempts.push(repeat()),
                _ => {}
            }
        }
        self.breaker.record_timeout(started);
        Err(unavailable(&self.url, timeout_reason()))
    }
}

type Attempt<'a, T> = BoxFuture<'a, Result<T>>;
type Chunks = BoxStream<'static, Result<Bytes>>;

/// The body of a response, as far as it has not arrived.
struct Download {
    store: FailFastStore,
    key: Path,
    /// With the tag of the response, so that the rest is of the same object.
    options: GetOptions,
    rest: Range<u64>,
}

impl Download {
    async fn next(mut self, chunks: Chunks) -> Result<Option<(Bytes, (Self, Chunks))>> {
        let advance = |mut chunks: Chunks| async move { Ok((chunks.try_next().await?, chunks)) };
        let resume = || {
            async {
                if self.rest.is_empty() {
                    return advance(stream::empty().boxed()).await;
                }
                let options = GetOptions { range: Some(self.rest.clone().into()), ..self.options.clone() };
                advance(self.store.inner.get_opts(&self.key, options).await?.into_stream()).await
            }
            .boxed()
        };
        let (Some(chunk), chunks) = self.store.patiently(advance(chunks).boxed(), resume).await? else {
            return Ok(None);
        };
        self.rest.start += chunk.len() as u64;
        Ok(Some((chunk, (self, chunks))))
    }
}

fn unavailable(url: &Arc<str>, reason: String) -> object_store::Error {
    object_store::Error::Generic {
        store: "bucket",
        source: Box::new(BucketUnavailable { url: Arc::clone(url), reason }),
    }
}

fn timeout_reason() -> String {
    format!("no data received for {} seconds", IDLE_TIMEOUT.as_secs())
}

/// Converts generic failures to [`BucketUnavailable`]. Specific errors such as `NotFound` pass through.
fn classify_error(url: &Arc<str>, e: object_store::Error) -> object_store::Error {
    match e {
        _ if InArchiveTier::find_in(&e).is_some() => e,
        object_store::Error::Generic { source, .. } => unavailable(url, root_cause(&*source)),
        other => other,
    }
}

#[async_trait::async_trait]
impl ObjectStore for FailFastStore {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        if self.breaker.is_open() {
            return Err(unavailable(&self.url, timeout_reason()));
        }
        let started = Instant::now();
        let request = || self.inner.get_opts(key, options.clone());
        let mut result = self.patiently(request(), request).await?;
        self.hedging.record_response(started.elapsed());
        if let GetResultPayload::Stream(chunks) = result.payload {
            let rest = if options.head { 0..0 } else { result.range.clone() };
            let options = GetOptions { if_match: result.meta.e_tag.clone(), ..options };
            let download = Download { store: self.clone(), key: key.clone(), options, rest };
            let chunks = stream::try_unfold((download, chunks), |(download, chunks)| download.next(chunks));
            result.payload = GetResultPayload::Stream(chunks.boxed());
        }
        Ok(result)
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(keys)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

impl fmt::Display for FailFastStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FailFastStore({})", self.inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use object_store::memory::InMemory;

    use super::*;
    use crate::store::Bucket;
    use crate::store::faulty::{Fault, FaultyStore};

    /// Returns a bucket with one object and `ms` of latency, the adjustable latency, and a request counter.
    async fn slow_bucket(ms: u64) -> (Bucket, Arc<AtomicU64>, Arc<AtomicU64>) {
        let (latency_ms, requests) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let (latency, count) = (Arc::clone(&latency_ms), Arc::clone(&requests));
        let count = move |_, _: &Path| {
            count.fetch_add(1, Ordering::Relaxed);
            Fault::None
        };
        let latency = move || Duration::from_millis(latency.load(Ordering::Relaxed));
        let bucket = FaultyStore::with_latency(Arc::new(InMemory::new()), count, latency);
        bucket.put(&Path::from("a"), "1".into()).await.unwrap();
        latency_ms.store(ms, Ordering::Relaxed);
        requests.store(0, Ordering::Relaxed);
        (bucket.fail_fast(), latency_ms, requests)
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_bucket_times_out_once_then_fails_fast_and_recovers() {
        let (bucket, latency_ms, requests) = slow_bucket(60_000).await;
        let started = Instant::now();
        let e = bucket.get(&Path::from("a")).await.unwrap_err();
        assert_eq!(started.elapsed(), IDLE_TIMEOUT);
        let unavailable = BucketUnavailable::find_in(&e).unwrap().to_string();
        assert_eq!(unavailable, "bucket faulty:// cannot be read now: no data received for 5 seconds");
        let before = requests.load(Ordering::Relaxed);
        assert!(bucket.get(&Path::from("a")).await.is_err());
        assert_eq!((started.elapsed(), requests.load(Ordering::Relaxed)), (IDLE_TIMEOUT, before), "fails immediately");
        latency_ms.store(0, Ordering::Relaxed);
        tokio::time::sleep(COOLDOWN).await;
        assert_eq!(&bucket.get(&Path::from("a")).await.unwrap()[..], b"1");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_read_within_timeout_succeeds() {
        let (bucket, ..) = slow_bucket(2_000).await;
        assert_eq!(&bucket.get(&Path::from("a")).await.unwrap()[..], b"1");
        assert!(bucket.get_if_exists(&Path::from("b")).await.unwrap().is_none(), "not found is not an outage");
    }

    /// Reads an object 5,000 times. Returns the requests that this takes, if each has the latency for its number.
    async fn requests_with(latency_ms: fn(u64) -> u64) -> u64 {
        let (store, requests) = (Arc::new(InMemory::new()), Arc::new(AtomicU64::new(0)));
        Bucket::over(store.clone(), "memory://").put(&Path::from("a"), "1".into()).await.unwrap();
        let counter = Arc::clone(&requests);
        let latency = move || Duration::from_millis(latency_ms(counter.fetch_add(1, Ordering::Relaxed)));
        let bucket = FaultyStore::with_latency(store, |_, _: &Path| Fault::None, latency).fail_fast();
        for _ in 0..5000 {
            assert_eq!(&bucket.get(&Path::from("a")).await.unwrap()[..], b"1");
        }
        requests.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn stragglers_are_repeated_but_a_slow_bucket_gets_hardly_more_requests() {
        assert_eq!(requests_with(|n| if n % 1000 == 0 { 60_000 } else { 30 }).await, 5006);
        assert_eq!(requests_with(|n| if n % 20 == 0 { 600 } else { 30 }).await, 5000, "an ordinary tail");
        assert!((5001..=5100).contains(&requests_with(|_| 4000).await));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_stalls_goes_on_where_it_stopped_unless_the_object_was_replaced() {
        for is_replaced in [false, true] {
            let (store, key) = (FailFastStore::over(Arc::new(InMemory::new()), "memory://".into()), Path::from("a"));
            let put = || store.put_opts(&key, "012345".into(), PutOptions::default());
            let options = GetOptions { if_match: put().await.unwrap().e_tag, ..GetOptions::default() };
            if is_replaced {
                put().await.unwrap();
            }
            let download = Download { store: store.clone(), key: key.clone(), options, rest: 1..5 };
            let stalling = stream::iter([Ok(Bytes::from("12"))]).chain(stream::pending()).boxed();
            let chunks = stream::try_unfold((download, stalling), |(download, chunks)| download.next(chunks));
            let body = chunks.try_collect::<Vec<_>>().await.map(|chunks| chunks.concat());
            assert_eq!(body.ok(), (!is_replaced).then(|| b"1234".to_vec()));
        }
    }

    #[tokio::test]
    async fn rejected_read_names_the_bucket_and_leaves_the_breaker_closed() {
        let reject_next = Arc::new(AtomicBool::new(true));
        let plan =
            move |_, _: &Path| if reject_next.swap(false, Ordering::Relaxed) { Fault::Reject } else { Fault::None };
        let bucket = FaultyStore::over(Arc::new(InMemory::new()), plan).fail_fast();
        let e = bucket.get(&Path::from("a")).await.unwrap_err();
        assert_eq!(BucketUnavailable::find_in(&e).unwrap().to_string(), "bucket faulty:// cannot be read now: refused");
        assert!(bucket.get_if_exists(&Path::from("a")).await.unwrap().is_none());
    }
}
