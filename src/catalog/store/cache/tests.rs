//! Tests of the cache's results, bucket requests and persistence.

use std::sync::atomic::AtomicUsize;

use object_store::memory::InMemory;
use proptest::prelude::*;
use proptest::strategy::ValueTree;

use super::disk::ErasedDeletes;
use super::*;
use crate::store::faulty::{Fault, FaultyStore};
use crate::store::fetch_stats::with_fetch_stats;
use metrolith_env::work;

const FILE: (u128, Requester) = (7, Requester::ThisNode);

fn content(len: usize) -> Bytes {
    (0..len).map(|i| (i * 31 / 7) as u8).collect::<Vec<_>>().into()
}

fn config(memory_bytes: usize, disk: Option<(PathBuf, usize)>) -> CacheConfig {
    CacheConfig { memory_bytes, disk, namespace: "cluster bucket".into() }
}

/// Returns a cache over one file of `len` bytes, the cache's metrics and the file's key.
async fn cache_with_file(len: usize, config: CacheConfig) -> (CachedStore, Metrics, Path) {
    let (memory, key, metrics) = (Arc::new(InMemory::new()), Path::from("a/b.parquet"), Metrics::default());
    memory.put(&key, content(len).into()).await.unwrap();
    (CachedStore::open(memory, config, metrics.clone()).await.unwrap(), metrics, key)
}

#[tokio::test]
async fn ranges_match_file_content() {
    let len = 700_001;
    let (store, _, key) = cache_with_file(len, config(64 << 20, None)).await;
    let expected = content(len);
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let ranges = prop::collection::vec((0..len as u64, 1u64..200_000), 1..5);
    for _ in 0..60 {
        let ranges: Vec<_> =
            ranges.new_tree(&mut runner).unwrap().current().into_iter().map(|(s, n)| s..s + n).collect();
        let got = store.get_ranges(&key, &ranges).await.unwrap();
        for (range, bytes) in ranges.iter().zip(&got) {
            assert_eq!(*bytes, expected.slice(range.start as usize..(range.end as usize).min(len)), "{range:?}");
            assert_eq!(store.get_range(&key, range.clone()).await.unwrap(), bytes);
        }
    }
    assert_eq!(store.get_range(&key, 5..5).await.unwrap(), Bytes::new());
    let missing = store.get_range(&Path::from("a/none"), 0..5).await.unwrap_err();
    assert!(matches!(missing, object_store::Error::NotFound { .. }), "{missing}");
}

#[tokio::test]
async fn each_part_is_fetched_once_and_counted_for_the_fetching_query() {
    let (store, metrics, key) = cache_with_file(1 << 20, config(64 << 20, None)).await;
    let (first, second) = (Arc::new(FetchStats::default()), Arc::new(FetchStats::default()));
    // One request covers parts 0, 1 (adjacent) and 3 (across a small gap); part 12 needs another.
    let ranges = [
        10..CACHE_PART_BYTES + 1,
        3 * CACHE_PART_BYTES..3 * CACHE_PART_BYTES + 5,
        12 * CACHE_PART_BYTES..12 * CACHE_PART_BYTES + 1,
    ];
    with_fetch_stats(first.clone(), store.get_ranges(&key, &ranges)).await.unwrap();
    let totals = first.totals();
    assert_eq!(
        (totals.requests, totals.bytes, totals.cache_hits, totals.cache_misses),
        (2, 5 * CACHE_PART_BYTES, 0, 4)
    );
    // Part 2 was fetched to fill the gap.
    with_fetch_stats(second.clone(), store.get_range(&key, 0..4 * CACHE_PART_BYTES)).await.unwrap();
    let totals = second.totals();
    assert_eq!((totals.requests, totals.bytes, totals.cache_hits, totals.cache_misses), (0, 0, 4, 0));
    assert_eq!((metrics.fetch_requests.get(), metrics.cache_hits.get(), metrics.cache_misses.get()), (2, 4, 4));
    // Part 12 is cached, so it is no gap to fill.
    let ranges = [11, 13].map(|part| part * CACHE_PART_BYTES..part * CACHE_PART_BYTES + 1);
    with_fetch_stats(second.clone(), store.get_ranges(&key, &ranges)).await.unwrap();
    assert_eq!(second.totals().bytes, 2 * CACHE_PART_BYTES);
}

/// Returns a store that counts its calls, and fails all of them if `fail` is set.
fn counting_store(memory: Arc<InMemory>, calls: Arc<AtomicUsize>, fail: bool) -> Arc<dyn ObjectStore> {
    let bucket = FaultyStore::over(memory, move |_, _| {
        calls.fetch_add(1, Ordering::SeqCst);
        if fail { Fault::Reject } else { Fault::None }
    });
    bucket.store().clone()
}

#[tokio::test]
async fn concurrent_misses_share_one_request_and_one_error() {
    for fail in [false, true] {
        let (memory, key, calls) = (Arc::new(InMemory::new()), Path::from("x"), Arc::new(AtomicUsize::new(0)));
        memory.put(&key, content(1 << 20).into()).await.unwrap();
        let store =
            CachedStore::open(counting_store(memory, calls.clone(), fail), config(1 << 20, None), Metrics::default())
                .await
                .unwrap();
        // All readers join the fetch before it is polled.
        let part_fetches: Vec<_> = (0..20).flat_map(|_| store.join_or_start_fetches(&key, FILE, &[2, 3])).collect();
        let results = join_all(part_fetches.into_iter().map(|(_, _, fetch)| fetch)).await;
        assert!(results.iter().all(|r| r.is_err() == fail));
        assert_eq!(calls.load(Ordering::SeqCst), 1, "fail: {fail}");
        assert!(store.inner.inflight.lock().is_empty());
    }
}

#[tokio::test]
async fn cancelled_reader_leaves_no_inflight_entry() {
    let (store, _, key) = cache_with_file(1 << 20, config(1 << 20, None)).await;
    let abandoned = store.join_or_start_fetches(&key, FILE, &[1]);
    let other = store.join_or_start_fetches(&key, FILE, &[1]);
    drop(abandoned);
    assert_eq!(other[0].2.clone().await.unwrap().len(), 1, "the remaining reader completes the fetch");
    drop(store.join_or_start_fetches(&key, FILE, &[2]));
    assert!(store.inner.inflight.lock().is_empty());
}

#[tokio::test]
async fn memory_is_bounded() {
    let limit = 1 << 20;
    let (store, _, key) = cache_with_file(16 << 20, config(limit, None)).await;
    for part in 0..256 {
        store.get_range(&key, part * CACHE_PART_BYTES..(part + 1) * CACHE_PART_BYTES).await.unwrap();
    }
    assert!(store.inner.cache.memory().usage() <= limit, "{}", store.inner.cache.memory().usage());
}

#[tokio::test]
async fn disk_cache_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Some((dir.path().join("cache"), 64 << 20));
    let (store, metrics, key) = cache_with_file(1 << 20, config(4 << 20, disk.clone())).await;
    let expected = content(1 << 20);
    assert_eq!(store.get_range(&key, 0..1 << 20).await.unwrap(), expected);
    store.close().await.unwrap();
    drop(store);
    let (store, metrics_after_restart, key) = cache_with_file(1 << 20, config(4 << 20, disk.clone())).await;
    assert_eq!(store.get_range(&key, 0..1 << 20).await.unwrap(), expected);
    assert_eq!(
        (
            metrics.fetch_requests.get(),
            metrics_after_restart.fetch_requests.get(),
            metrics_after_restart.cache_hits.get()
        ),
        (1, 0, 16)
    );
    drop(store);
    // Another cluster with the same bucket name must not see the cached parts.
    let other = CacheConfig { namespace: "other".into(), ..config(4 << 20, disk) };
    let (store, metrics, key) = cache_with_file(1 << 20, other).await;
    store.get_range(&key, 0..1).await.unwrap();
    assert_eq!(metrics.cache_hits.get(), 0);
}

/// A cache with a disk over one file that is much larger than the cache's memory. It waits for its disk without a limit.
async fn cache_on_disk(dir: &std::path::Path, len: usize) -> (CachedStore, Metrics, Path) {
    let (mut store, metrics, key) = cache_with_file(len, config(1 << 20, Some((dir.to_owned(), 256 << 20)))).await;
    Arc::get_mut(&mut store.inner).unwrap().directory.as_mut().unwrap().max_wait = std::time::Duration::from_secs(3600);
    (store, metrics, key)
}

#[tokio::test]
async fn a_burst_of_fetches_reaches_the_disk() {
    let (dir, len) = (tempfile::tempdir().unwrap(), 32 << 20);
    let (store, metrics, key) = cache_on_disk(dir.path(), len).await;
    for _ in 0..2 {
        assert_eq!(store.get_range(&key, 0..len as u64).await.unwrap().len(), len);
        store.inner.cache.storage().wait().await;
    }
    assert_eq!(metrics.fetch_bytes.get(), len as u64);
}

#[tokio::test]
async fn erasing_removes_the_bytes_from_the_disk_and_the_cache_keeps_working() {
    let (dir, len) = (tempfile::tempdir().unwrap(), 3 << 20);
    let (store, metrics, key) = cache_on_disk(dir.path(), len).await;
    let expected = content(len);
    let is_on_disk = || {
        let mut files = std::fs::read_dir(dir.path()).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
        files.any(|bytes| memchr::memmem::find(&bytes, &expected[..200]).is_some())
    };
    for round in 1..=2 {
        for _ in 0..2 {
            assert_eq!(store.get_range(&key, 0..len as u64).await.unwrap(), expected);
            store.inner.cache.storage().wait().await;
        }
        assert_eq!((is_on_disk(), metrics.fetch_bytes.get()), (true, round * len as u64));
        let erased = ErasedDeletes::from([("tenant".to_owned(), round)]);
        store.erase(erased.clone()).await.unwrap();
        assert_eq!((is_on_disk(), store.erased_deletes().await), (false, Some(erased)));
        assert_eq!(store.inner.cache.memory().usage(), 0);
    }
}

#[tokio::test]
async fn reading_the_erased_deletes_does_not_block_the_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ..) = cache_on_disk(dir.path(), 1).await;
    // Reading a pipe blocks until it is written.
    let pipe = dir.path().join("erased.json");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let (has_run, wait_for_runtime) = std::sync::mpsc::channel();
    let writer = work::run_blocking(move || {
        let is_responsive = wait_for_runtime.recv_timeout(std::time::Duration::from_secs(60)).is_ok();
        std::fs::write(pipe, if is_responsive { r#"{"tenant":7}"# } else { "{}" }).unwrap();
    });
    let (written, erased, ()) = futures::join!(writer, store.erased_deletes(), async { has_run.send(()).unwrap() });
    written.unwrap();
    assert_eq!(erased, Some(ErasedDeletes::from([("tenant".to_owned(), 7)])));
}

/// Takes another cache for the owner of all files.
struct Owner(CachedStore);

#[async_trait::async_trait]
impl RemoteCaches for Owner {
    async fn read(&self, file: &Path, range: Range<u64>) -> Option<Bytes> {
        // Lets the other node's read begin.
        tokio::task::yield_now().await;
        self.0.read_as_owner(file, range).await.ok()
    }
}

#[tokio::test]
async fn parts_from_an_owner_stay_off_the_disk() {
    let (dir, len) = (tempfile::tempdir().unwrap(), 100_000);
    let with_disk = || config(1 << 20, Some((dir.path().join("cache"), 64 << 20)));
    let (owner, owner_metrics, _) = cache_with_file(len, config(1 << 20, None)).await;
    let (reader, metrics, key) = cache_with_file(len, with_disk()).await;
    reader.share(Owner(owner));
    for _ in 0..2 {
        assert_eq!(reader.get_range(&key, 0..len as u64).await.unwrap(), content(len));
    }
    assert_eq!(
        [&owner_metrics.fetch_bytes, &metrics.peer_bytes, &metrics.fetch_bytes].map(|n| n.get()),
        [len as u64, len as u64, 0]
    );
    let missing = reader.get_range(&Path::from("a/none"), 0..5).await.unwrap_err();
    assert!(matches!(missing, object_store::Error::NotFound { .. }), "{missing}");
    reader.inner.cache.memory().evict_all();
    reader.close().await.unwrap();
    drop(reader);
    let (reader, metrics, _) = cache_with_file(len, with_disk()).await;
    reader.get_range(&key, 0..len as u64).await.unwrap();
    assert_eq!(metrics.cache_hits.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_take_each_other_for_the_owner_do_not_deadlock() {
    let ((a, _, key), (b, ..)) =
        tokio::join!(cache_with_file(9, config(1 << 20, None)), cache_with_file(9, config(1 << 20, None)));
    a.share(Owner(b.clone()));
    b.share(Owner(a.clone()));
    let reads = join_all([a.get_range(&key, 0..9), b.get_range(&key, 0..9)]);
    let reads = tokio::time::timeout(std::time::Duration::from_secs(3600), reads).await.unwrap();
    assert!(reads.into_iter().all(|read| read.unwrap() == content(9)));
}

#[tokio::test]
async fn a_kept_file_is_read_without_the_bucket_until_it_is_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let (store, metrics, key) = cache_with_file(200_000, config(8 << 20, Some((dir.path().into(), 64 << 20)))).await;
    store.keep(&key, 0, &content(200_000)[..CACHE_PART_BYTES as usize]).await;
    store.keep(&key, CACHE_PART_BYTES, &content(200_000)[CACHE_PART_BYTES as usize..]).await;
    store.inner.cache.storage().wait().await;
    assert_eq!(store.get_range(&key, 0..200_000).await.unwrap(), content(200_000));
    assert_eq!(metrics.fetch_bytes.get(), 0);
    store.forget(&key, 200_000);
    assert_eq!(store.get_range(&key, 0..200_000).await.unwrap(), content(200_000));
    assert_eq!(metrics.fetch_bytes.get(), 200_000);
}

#[tokio::test]
async fn unused_parts_move_to_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (store, metrics, key) = cache_with_file(200_000, config(8 << 20, Some((dir.path().into(), 64 << 20)))).await;
    for (end, parts) in [(200_000, 4), (1, 1)] {
        store.get_range(&key, 0..end).await.unwrap();
        store.release_unused().await;
        assert_eq!(store.inner.cache.memory().entries(), parts);
    }
    store.inner.cache.storage().wait().await;
    assert_eq!(store.get_range(&key, 0..200_000).await.unwrap(), content(200_000));
    assert_eq!(metrics.fetch_requests.get(), 1);
}
