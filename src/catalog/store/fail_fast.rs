//! Fail-fast bucket access for queries: a stalled read times out quickly, with an error that names the bucket.
//!
//! *Invariants:*
//! - The timeout applies to idle time only, so a read continues as long as data arrives.
//! - If a read times out and no other read received data meanwhile, new reads fail immediately for a short time, so
//!   that queries do not each wait in turn.
//! - Writes and listings pass through unchanged.
//!
//! *Not here:* retries (`bucket`), background work, which has longer timeouts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::error::root_cause;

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
#[derive(Debug)]
pub(super) struct FailFastStore {
    inner: Arc<dyn ObjectStore>,
    url: Arc<str>,
    breaker: Arc<CircuitBreaker>,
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
        Self { inner, url, breaker: Arc::default() }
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
        let Ok(response) = timeout(IDLE_TIMEOUT, self.inner.get_opts(key, options)).await else {
            self.breaker.record_timeout(started);
            return Err(unavailable(&self.url, timeout_reason()));
        };
        let mut result = response.map_err(|e| classify_error(&self.url, e))?;
        self.breaker.record_response();
        if let GetResultPayload::Stream(chunks) = result.payload {
            let (url, breaker) = (Arc::clone(&self.url), Arc::clone(&self.breaker));
            let with_timeout = stream::try_unfold(chunks, move |mut chunks| {
                let (url, breaker) = (Arc::clone(&url), Arc::clone(&breaker));
                async move {
                    let started = Instant::now();
                    let Ok(chunk) = timeout(IDLE_TIMEOUT, chunks.try_next()).await else {
                        breaker.record_timeout(started);
                        return Err(unavailable(&url, timeout_reason()));
                    };
                    let chunk = chunk.map_err(|e| classify_error(&url, e))?;
                    breaker.record_response();
                    Ok(chunk.map(|chunk| (chunk, chunks)))
                }
            });
            result.payload = GetResultPayload::Stream(with_timeout.boxed());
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
