//! A fault-injecting object store for tests and simulations: failed requests, lost responses and latency.
//!
//! *Invariants:* the caller's plan determines every fault; this module uses no randomness.
//!
//! *Not here:* network faults of a real server (the end-to-end tests).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use super::bucket::Bucket;

/// The operation that is about to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreOp {
    /// An overwriting put, or the start of a multipart one.
    Put,
    /// A put that requires the key to be absent.
    Create,
    /// A read of any kind.
    Get,
    /// The start of a listing.
    List,
    Delete,
}

/// The fault to inject into an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The operation runs normally.
    None,
    /// The operation fails without taking effect.
    Reject,
    /// A put takes effect but returns an error.
    LostResponse,
    /// A create reports a conflict although nothing was written.
    FalseConflict,
    /// A create overwrites the object, as on stores that ignore the condition.
    IgnoreCondition,
    /// A read fails with 403 Forbidden.
    Denied,
    /// A create fails with 501 Not Implemented, as on stores without conditional puts.
    NotImplemented,
    /// A put is acknowledged immediately but takes effect only after this delay.
    DelayedWrite(Duration),
}

type FaultPlan = Box<dyn FnMut(StoreOp, &Path) -> Fault + Send>;
type LatencyFn = Box<dyn Fn() -> Duration + Send + Sync>;
/// Returns an object's modification time in Unix milliseconds, or `None` to keep the inner store's.
type ModifiedAtFn = Arc<dyn Fn(&Path) -> Option<i64> + Send + Sync>;

/// Wraps an object store and injects the faults that a plan selects.
pub struct FaultyStore {
    inner: Arc<dyn ObjectStore>,
    plan: Arc<Mutex<FaultPlan>>,
    /// One-way latency of a request or response.
    latency: LatencyFn,
    modified_at: ModifiedAtFn,
}

impl FaultyStore {
    /// Runs `plan` before every operation on `inner`, except copies and listings with a delimiter.
    pub fn over(inner: Arc<dyn ObjectStore>, plan: impl FnMut(StoreOp, &Path) -> Fault + Send + 'static) -> Bucket {
        Self::with_latency(inner, plan, || Duration::ZERO)
    }

    /// Like [`FaultyStore::over`], but delays each get by `latency`, and each put by twice that.
    pub fn with_latency(
        inner: Arc<dyn ObjectStore>,
        plan: impl FnMut(StoreOp, &Path) -> Fault + Send + 'static,
        latency: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Bucket {
        Self::with_modified_times(inner, plan, latency, |_| None)
    }

    /// Like [`FaultyStore::with_latency`], but objects are backdated to the times that `modified_at` returns.
    pub fn with_modified_times(
        inner: Arc<dyn ObjectStore>,
        plan: impl FnMut(StoreOp, &Path) -> Fault + Send + 'static,
        latency: impl Fn() -> Duration + Send + Sync + 'static,
        modified_at: impl Fn(&Path) -> Option<i64> + Send + Sync + 'static,
    ) -> Bucket {
        let plan = Arc::new(Mutex::new(Box::new(plan) as FaultPlan));
        let store = Self { inner, plan, latency: Box::new(latency), modified_at: Arc::new(modified_at) };
        Bucket::over(Arc::new(store), "faulty://")
    }

    async fn delay(&self) {
        let time = (self.latency)();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    fn fault(&self, op: StoreOp, key: &Path) -> Fault {
        (self.plan.lock())(op, key)
    }
}

fn backdated(mut object: ObjectMeta, modified_at: &ModifiedAtFn) -> ObjectMeta {
    let backdate_ms = modified_at(&object.location).map(|at| object.last_modified.timestamp_millis() - at);
    if let Some(backdate_ms) = backdate_ms.and_then(|backdate_ms| u64::try_from(backdate_ms).ok()) {
        object.last_modified -= Duration::from_millis(backdate_ms);
    }
    object
}

fn injected_error(message: &'static str) -> Error {
    Error::Generic { store: "faulty", source: message.into() }
}

impl fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Faulty({:?})", self.inner)
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Faulty({})", self.inner)
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, key: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        let op = if options.mode == PutMode::Create { StoreOp::Create } else { StoreOp::Put };
        self.delay().await;
        let result = match self.fault(op, key) {
            Fault::None => self.inner.put_opts(key, payload, options).await,
            Fault::Reject | Fault::Denied => Err(injected_error("refused")),
            Fault::NotImplemented => Err(injected_error("Server returned non-2xx status code: 501 Not Implemented: ")),
            Fault::LostResponse => {
                self.inner.put_opts(key, payload, options).await?;
                Err(injected_error("response lost"))
            }
            Fault::FalseConflict => {
                Err(Error::AlreadyExists { path: key.to_string(), source: "false conflict".into() })
            }
            Fault::IgnoreCondition => {
                options.mode = PutMode::Overwrite;
                self.inner.put_opts(key, payload, options).await
            }
            Fault::DelayedWrite(write_delay) => {
                let (inner, key) = (Arc::clone(&self.inner), key.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(write_delay).await;
                    // The put was already acknowledged, so its result has no receiver.
                    drop(inner.put_opts(&key, payload, options).await);
                });
                Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
            }
        };
        self.delay().await;
        result
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        match self.fault(StoreOp::Put, key) {
            Fault::None => self.inner.put_multipart_opts(key, options).await,
            _ => Err(injected_error("refused")),
        }
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.delay().await;
        match self.fault(StoreOp::Get, key) {
            Fault::None => {
                let found = self.inner.get_opts(key, options).await?;
                Ok(GetResult { meta: backdated(found.meta, &self.modified_at), ..found })
            }
            Fault::Denied => Err(Error::PermissionDenied { path: key.to_string(), source: "403 Forbidden".into() }),
            _ => Err(injected_error("refused")),
        }
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let plan = Arc::clone(&self.plan);
        let checked_keys = keys.map(move |key| {
            let key = key?;
            if (plan.lock())(StoreOp::Delete, &key) == Fault::None { Ok(key) } else { Err(injected_error("refused")) }
        });
        self.inner.delete_stream(checked_keys.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.fault(StoreOp::List, prefix.unwrap_or(&Path::default())) {
            Fault::None => {
                let modified_at = Arc::clone(&self.modified_at);
                self.inner.list(prefix).map_ok(move |object| backdated(object, &modified_at)).boxed()
            }
            _ => futures::stream::once(async { Err(injected_error("refused")) }).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
