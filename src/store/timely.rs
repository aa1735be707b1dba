//! Fail-fast bucket access for queries: a stalled read times out quickly, with an error that names the bucket.
//!
//! *Invariants:*
//! - The timeout applies to idle time only, so a read continues as long as data arrives.
//! - After a timeout, new reads fail immediately for a short time, so that queries do not each wait in turn.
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
const PATIENCE: Duration = Duration::from_secs(5);
/// How long new reads fail immediately after a timeout.
const PAUSE: Duration = Duration::from_secs(2);

/// The bucket is temporarily unreadable.
#[derive(Debug, Clone, thiserror::Error)]
#[error("bucket {url} cannot be read now: {reason}")]
pub struct Away {
    url: Arc<str>,
    reason: String,
}

impl Away {
    /// Finds this error in the source chain of `e`.
    pub fn behind<'e>(e: &'e (dyn std::error::Error + 'static)) -> Option<&'e Self> {
        std::iter::successors(Some(e), |e| e.source()).find_map(|e| e.downcast_ref())
    }
}

/// Wraps an object store with an idle timeout and a circuit breaker for reads.
#[derive(Debug)]
pub(super) struct Timely {
    inner: Arc<dyn ObjectStore>,
    url: Arc<str>,
    silence: Arc<Silence>,
}

/// Holds the time of the bucket's last response, and the time until which reads fail immediately.
#[derive(Debug, Default)]
struct Silence(Mutex<(Option<Instant>, Option<Instant>)>);

impl Silence {
    fn is_away(&self) -> bool {
        self.0.lock().1.is_some_and(|until| Instant::now() < until)
    }

    fn answered(&self) {
        *self.0.lock() = (Some(Instant::now()), None);
    }

    /// Records the timeout of a read that started waiting at `began`.
    fn gave_up(&self, began: Instant) {
        let mut silence = self.0.lock();
        // If other reads succeeded meanwhile, one slow read does not indicate an outage.
        if silence.0.is_none_or(|last| last < began) {
            silence.1 = Some(Instant::now() + PAUSE);
        }
    }
}

impl Timely {
    pub(super) fn over(inner: Arc<dyn ObjectStore>, url: Arc<str>) -> Self {
        Self { inner, url, silence: Arc::default() }
    }
}

fn away(url: &Arc<str>, reason: String) -> object_store::Error {
    object_store::Error::Generic { store: "bucket", source: Box::new(Away { url: Arc::clone(url), reason }) }
}

fn nothing_came() -> String {
    format!("no data received for {} seconds", PATIENCE.as_secs())
}

/// Converts generic failures to [`BucketUnavailable`]. Specific errors such as `NotFound` pass through.
fn explain(url: &Arc<str>, e: object_store::Error) -> object_store::Error {
    match e {
        object_store::Error::Generic { source, .. } => away(url, root_cause(&*source)),
        answer => answer,
    }
}

#[async_trait::async_trait]
impl ObjectStore for Timely {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        if self.silence.is_away() {
            return Err(away(&self.url, nothing_came()));
        }
        let began = Instant::now();
        let Ok(answer) = timeout(PATIENCE, self.inner.get_opts(key, options)).await else {
            self.silence.gave_up(began);
            return Err(away(&self.url, nothing_came()));
        };
        let mut result = answer.map_err(|e| explain(&self.url, e))?;
        self.silence.answered();
        if let GetResultPayload::Stream(pieces) = result.payload {
            let (url, silence) = (Arc::clone(&self.url), Arc::clone(&self.silence));
            let timely = stream::try_unfold(pieces, move |mut pieces| {
                let (url, silence) = (Arc::clone(&url), Arc::clone(&silence));
                async move {
                    let began = Instant::now();
                    let Ok(piece) = timeout(PATIENCE, pieces.try_next()).await else {
                        silence.gave_up(began);
                        return Err(away(&url, nothing_came()));
                    };
                    let piece = piece.map_err(|e| explain(&url, e))?;
                    silence.answered();
                    Ok(piece.map(|piece| (piece, pieces)))
                }
            });
            result.payload = GetResultPayload::Stream(timely.boxed());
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

impl fmt::Display for Timely {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Timely({})", self.inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use object_store::memory::InMemory;

    use super::*;
    use crate::store::Bucket;
    use crate::store::faulty::{Fault, Faulty};

    /// Returns a bucket with one object and `ms` of latency, the adjustable latency, and a request counter.
    async fn slow(ms: u64) -> (Bucket, Arc<AtomicU64>, Arc<AtomicU64>) {
        let (takes, asked) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let (way, count) = (Arc::clone(&takes), Arc::clone(&asked));
        let count = move |_, _: &Path| {
            count.fetch_add(1, Ordering::Relaxed);
            Fault::None
        };
        let way = move || Duration::from_millis(way.load(Ordering::Relaxed));
        let bucket = Faulty::far_away(Arc::new(InMemory::new()), count, way);
        bucket.put(&Path::from("a"), "1".into()).await.unwrap();
        takes.store(ms, Ordering::Relaxed);
        asked.store(0, Ordering::Relaxed);
        (bucket.timely(), takes, asked)
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_bucket_is_given_up_once_for_all_and_found_again() {
        let (bucket, takes, asked) = slow(60_000).await;
        let began = Instant::now();
        let e = bucket.get(&Path::from("a")).await.unwrap_err();
        assert_eq!(began.elapsed(), PATIENCE);
        let away = Away::behind(&e).unwrap().to_string();
        assert_eq!(away, "bucket faulty:// cannot be read now: no data received for 5 seconds");
        let before = asked.load(Ordering::Relaxed);
        assert!(bucket.get(&Path::from("a")).await.is_err());
        assert_eq!((began.elapsed(), asked.load(Ordering::Relaxed)), (PATIENCE, before), "fails immediately");
        takes.store(0, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
        assert_eq!(&bucket.get(&Path::from("a")).await.unwrap()[..], b"1");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_bucket_is_waited_for() {
        let (bucket, ..) = slow(2_000).await;
        assert_eq!(&bucket.get(&Path::from("a")).await.unwrap()[..], b"1");
        assert!(bucket.get_if_exists(&Path::from("b")).await.unwrap().is_none(), "not found is not an outage");
    }

    #[tokio::test]
    async fn a_bucket_that_refuses_is_named_and_asked_again() {
        let refuses = Arc::new(AtomicBool::new(true));
        let plan = move |_, _: &Path| if refuses.swap(false, Ordering::Relaxed) { Fault::Before } else { Fault::None };
        let bucket = Faulty::over(Arc::new(InMemory::new()), plan).timely();
        let e = bucket.get(&Path::from("a")).await.unwrap_err();
        assert_eq!(Away::behind(&e).unwrap().to_string(), "bucket faulty:// cannot be read now: refused");
        assert!(bucket.get_if_exists(&Path::from("a")).await.unwrap().is_none());
    }
}
