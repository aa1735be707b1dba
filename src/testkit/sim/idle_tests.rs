//! Counts the bucket requests of nodes that have default settings, and store only their own metrics.
//!
//! *Invariants:* time is paused, so the counts do not depend on the machine.
//!
//! *Not here:* restoring from the archive (`disaster_tests`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::Options;
use super::clock::SimClock;
use super::node::SimNode;
use super::world::{DISK_LATENCY_US, World, has_compared_clocks};
use metrolith_api::health;
use metrolith_catalog::store::layout;
use metrolith_config::Config;
use metrolith_env::rng;
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::{Ingest, Origin};
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, Labels, SampleRow, TenantId};
use metrolith_recovery::objects::ARCHIVE;

const MINUTE: Duration = Duration::from_secs(60);
const MAX_DAILY_REQUESTS: u32 = 10_800;

/// Counts requests by the part of the bucket and the operation.
#[derive(Debug, Clone, Default)]
struct CountingStore {
    inner: Arc<InMemory>,
    counts: Arc<Mutex<Counts>>,
}

type Counts = BTreeMap<(&'static str, &'static str), u32>;

impl CountingStore {
    fn count(&self, operation: &'static str, key: Option<&Path>) -> &InMemory {
        let key = key.map(Path::to_string).unwrap_or_default();
        let part = [ARCHIVE, layout::OWNER, layout::TABLES].into_iter().find(|part| key.starts_with(part));
        *self.counts.lock().entry((part.unwrap_or("other"), operation)).or_default() += 1;
        &self.inner
    }

    async fn during(&self, time: Duration) -> Counts {
        self.counts.lock().clear();
        sleep(time).await;
        self.counts.lock().clone()
    }
}

impl fmt::Display for CountingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("counting")
    }
}

#[async_trait::async_trait]
impl ObjectStore for CountingStore {
    async fn put_opts(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.count("put", Some(key)).put_opts(key, payload, options).await
    }

    async fn put_multipart_opts(&self, key: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.count("put", Some(key)).put_multipart_opts(key, options).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.count("get", Some(key)).get_opts(key, options).await
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        self.inner.delete_stream(keys.inspect(move |key| _ = this.count("delete", key.as_ref().ok())).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count("list", prefix).list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.count("list", prefix).list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.count("put", Some(to)).copy_opts(from, to, options).await
    }
}

async fn start(nodes: u64, shards: u32) -> (Arc<World>, CountingStore) {
    let seed = (0..100).find(|seed| has_compared_clocks(*seed)).unwrap();
    rng::seed_thread(seed);
    let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
    let (settings, store) = (Arc::get_mut(&mut world).unwrap(), CountingStore::default());
    (settings.config, settings.shards) = (Config::default().into(), shards);
    (settings.has_archive, settings.has_expiring_client) = (true, false);
    settings.bucket.store = Arc::new(store.clone());
    settings.nodes = (1..=nodes).map(|id| (id, SimNode::new(id, DISK_LATENCY_US, SimClock::new(true)))).collect();
    world.heal();
    world.start_cluster().await;
    // A simulated node has neither health checks nor metrics.
    let ingest = world.process(1).unwrap().ingest;
    let probed = Arc::clone(&ingest);
    tokio::spawn(async move { health::bucket::watch(&probed).await });
    tokio::spawn(async move {
        loop {
            sleep(ingest.config.self_monitoring.interval).await;
            write(&ingest, Origin::SelfMonitoring, ["anonymous", "metrolith", "n1"]).await;
        }
    });
    sleep(MINUTE * 3 / 2).await;
    (world, store)
}

/// Writes enough series to reach every shard.
async fn write(ingest: &Ingest, origin: Origin, [tenant, job, instance]: [&str; 3]) {
    let (tenant, mut batch) = (TenantId::new(tenant).unwrap(), Batch::default());
    for n in 0..100 {
        let labels = Labels::from_pairs([("__name__", &*format!("m{n}")), ("instance", instance), ("job", job)]);
        push(&mut batch, &tenant, &labels, SampleRow { t: ingest.clock.now_ms(), v: 1.0, start: 0 });
    }
    assert_eq!(ingest.store_from(origin, &tenant, (&mut batch, LabelBounds::UNKNOWN)).await.unwrap().samples, 100);
}

/// Two hours have one flush and its merge. `METROLITH_SIM_HOURS=72` adds the rarer merges and the removal of files.
pub async fn an_idle_node_makes_few_bucket_requests() {
    let hours: u32 = std::env::var("METROLITH_SIM_HOURS").map_or(2, |hours| hours.parse().unwrap());
    let (world, store) = start(1, 12).await;
    let mut counts = store.during(60 * hours * MINUTE).await;
    counts.values_mut().for_each(|count| *count = *count * 24 / hours);
    let total: u32 = counts.values().sum();
    println!("{total} requests a day: {counts:?}");
    assert!(world.process(1).unwrap().ingest.metrics.flushes.get() >= 12);
    assert!(counts[&(ARCHIVE, "put")] >= 12 * 24, "own metrics are archived too");
    assert!(total <= MAX_DAILY_REQUESTS);
}

pub async fn only_the_own_metrics_of_nodes_wait_for_the_archive() {
    let (world, store) = start(3, 1).await;
    let follower = world.process(world.leader(world.groups()[0]).unwrap().0 % 3 + 1).unwrap().ingest;
    let is_archived = async || store.during(MINUTE).await.contains_key(&(ARCHIVE, "put"));
    // The second write names its series by id.
    let job = ["anonymous", "app", "n1"];
    for series in [job, job, ["anonymous", "metrolith", "other"], ["team", "metrolith", "n1"]] {
        write(&follower, Origin::RemoteWrite, series).await;
        assert!(is_archived().await, "{series:?}");
    }
    assert!(!is_archived().await);
}
