//! An object store in memory, on the simulated clock. A request and its response each take a round, so a process can
//! die before or after either.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Bytes;
use futures::executor::block_on;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::machine::World;

#[derive(Clone)]
pub(crate) struct Bucket {
    world: &'static World,
    objects: Arc<InMemory>,
    written_ms: Arc<Mutex<BTreeMap<Path, i64>>>,
    away_until_ms: Arc<AtomicI64>,
}

impl Bucket {
    pub(crate) fn new(world: &'static World) -> Self {
        Self { world, objects: Arc::default(), written_ms: Arc::default(), away_until_ms: Arc::default() }
    }

    pub(crate) fn go_away_for(&self, ms: i64) {
        self.away_until_ms.store(self.world.now() + ms, SeqCst);
    }

    pub(crate) fn read(&self, key: &str) -> Option<Bytes> {
        block_on(async { self.objects.get(&Path::parse(key).unwrap()).await?.bytes().await }).ok()
    }

    /// The objects in a directory, each with a tag that changes when it is written.
    pub(crate) fn tags(&self, dir: &str) -> Vec<(String, Option<String>)> {
        let objects = self.objects.list(Some(&dir.into()));
        block_on(objects.map_ok(|object| (object.location.to_string(), object.e_tag)).try_collect()).unwrap()
    }

    /// Also lists the objects that are gone.
    pub(crate) fn written_since(&self, ms: i64) -> Vec<String> {
        self.written_ms.lock().iter().filter(|(_, at)| **at >= ms).map(|(key, _)| key.to_string()).collect()
    }

    pub(crate) fn write(&self, key: &str, text: &str) {
        self.written_ms.lock().insert(key.into(), self.world.now());
        block_on(self.objects.put(&key.into(), text.to_owned().into())).unwrap();
    }

    pub(crate) fn lose(&self, key: &str) {
        block_on(self.objects.delete(&Path::parse(key).unwrap())).unwrap();
    }

    pub(crate) fn lose_all(&self) {
        self.tags("").iter().for_each(|(key, _)| self.lose(key));
    }

    async fn travel(&self) -> Result<()> {
        self.world.next_round.notified().await;
        if self.world.now() < self.away_until_ms.load(SeqCst) {
            return Err(Error::Generic { store: "simulated", source: "the bucket is away".into() });
        }
        Ok(())
    }

    fn dated(&self, object: ObjectMeta) -> ObjectMeta {
        let since_epoch = Duration::from_millis(self.written_ms.lock()[&object.location].unsigned_abs());
        ObjectMeta { last_modified: (UNIX_EPOCH + since_epoch).into(), ..object }
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated bucket")
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.travel().await?;
        let result = self.objects.put_opts(key, payload, options).await?;
        self.written_ms.lock().insert(key.clone(), self.world.now());
        self.travel().await.map(|()| result)
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.travel().await?;
        self.written_ms.lock().insert(key.clone(), self.world.now());
        self.objects.put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.travel().await?;
        let result = self.objects.get_opts(key, options).await?;
        Ok(GetResult { meta: self.dated(result.meta), ..result })
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let keys = keys.zip(stream::repeat(self.clone()));
        self.objects.delete_stream(keys.then(|(key, bucket)| async move { bucket.travel().await.and(key) }).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, prefix) = (self.clone(), prefix.cloned());
        let listing = async move {
            bucket.travel().await?;
            Ok::<_, Error>(bucket.objects.list(prefix.as_ref()).map_ok(move |object| bucket.dated(object)))
        };
        stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.travel().await?;
        let listing = self.objects.list_with_delimiter(prefix).await?;
        Ok(ListResult { objects: listing.objects.into_iter().map(|object| self.dated(object)).collect(), ..listing })
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.travel().await?;
        self.written_ms.lock().insert(to.clone(), self.world.now());
        self.objects.copy_opts(from, to, options).await
    }
}
