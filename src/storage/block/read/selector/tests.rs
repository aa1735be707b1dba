//! Tests that every way to find series equals a scan, what a narrow read costs, and malformed postings.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arrow_array::builder::{Int32Builder, ListBuilder};
use arrow_array::{ArrayRef, RecordBatch, StringArray};
use bytes::Bytes;
use futures::executor::block_on;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use parquet::arrow::ArrowWriter;
use parquet::file::metadata::{KeyValue, ParquetMetaData};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::block::integrity::checksums;
use crate::block::write::encoding;
use crate::block::write::postings_writer::{self, HEADER_KEY, PostingsLimits, PostingsWriter};
use crate::block::write::spool::Scratch;
use crate::block::{
    BlockFooters, BlockWriter, Error, PieceCache, SeriesInput, StoredFile, StoredKind, TextLookup, Version,
    WriterOptions, order,
};
use metrolith_model::matcher::{CancelCheck, all_match};
use metrolith_model::{BlockName, Columns, Epoch, MatchOp, ShardId};

type Files = Vec<(StoredKind, Bytes)>;

/// Two groups of series. Some have no name, no `zone` (a column) or no `tier` (in the map).
static SERIES: LazyLock<Vec<Labels>> = LazyLock::new(|| {
    let series = |n: usize| {
        let (metric, pod) = (["", "a", "ab", "b"][n % 4], format!("p{}", n / 4));
        let (zone, tier) = (["", "a", "é"][n / 4 % 3], ["", "a", "ab", "A", "b"][n % 5]);
        Labels::from_pairs([("__name__", metric), ("pod", pod.as_str()), ("zone", zone), ("tier", tier)])
    };
    let mut all: Vec<Labels> = (0..1200).map(series).collect();
    all.sort_by(order::compare);
    all
});

static INDEXED: LazyLock<Files> = LazyLock::new(|| write(&SERIES, Version::V2, 32));

/// The same series filtered by column, scanned, with postings, and with postings in many segments and row groups, which
/// have lifespans or not.
static BLOCKS: LazyLock<[OpenBlock; 5]> = LazyLock::new(|| {
    let fragmented = |has_lifespans| {
        with_postings(&postings_writer::schema(has_lifespans), |file| {
            let limits = PostingsLimits { group_rows: 40, group_runs: 100, segment_bytes: 64_000 };
            let mut postings = PostingsWriter::new(file, "block", limits, has_lifespans);
            for (id, labels) in (0..).zip(SERIES.iter()) {
                postings.push(labels, TimeRange::new(time_of(id), time_of(id))).unwrap();
            }
            postings.finish().unwrap();
        })
    };
    let old = write(&SERIES, Version::V1, 4096);
    let mut blocks = [&old, &old, &*INDEXED, &fragmented(true), &fragmented(false)].map(open);
    blocks[0].max_scanned_series = 0;
    blocks
});

/// The time of the only sample of a series. Its value and the series' hash are the id.
fn time_of(id: u32) -> i64 {
    i64::from(id % 7)
}

fn write(series: &[Labels], version: Version, row_group_rows: usize) -> Files {
    write_schema(series, version, row_group_rows, true)
}

fn write_schema(series: &[Labels], version: Version, row_group_rows: usize, is_schema_5: bool) -> Files {
    let name = BlockName::of_flush(Epoch(1), ShardId(0), 0, 1);
    let options = WriterOptions { row_group_rows, series_level: 1, is_schema_5, ..WriterOptions::flush(name) };
    let mut writer = BlockWriter::with_version(options, version, Scratch::default()).unwrap();
    for (id, labels) in (0u32..).zip(series) {
        let mut samples = Columns::default();
        samples.push_float(time_of(id), f64::from(id));
        writer.push(SeriesInput { labels, hash: id.into(), samples: &samples, exemplars: &[] }).unwrap();
    }
    writer.close().unwrap().files.into_iter().map(|file| (file.kind, file.content.into_bytes().unwrap())).collect()
}

/// [`INDEXED`] with other postings.
fn with_postings(schema: &arrow_schema::Schema, fill: impl FnOnce(&mut ArrowWriter<Vec<u8>>)) -> Files {
    let properties = encoding::properties(StoredKind::Postings, Version::V2, 1).unwrap();
    let mut file = ArrowWriter::try_new(Vec::new(), Arc::new(schema.clone()), Some(properties)).unwrap();
    fill(&mut file);
    let mut files: Files = INDEXED.to_vec();
    let postings = files.iter_mut().find(|(kind, _)| *kind == StoredKind::Postings).unwrap();
    postings.1 = checksums::seal(file.into_inner().unwrap()).unwrap().into();
    files
}

async fn open_in(store: Arc<dyn ObjectStore>, files: &Files, cache: &PieceCache) -> OpenBlock {
    let mut stored = Vec::new();
    for (kind, bytes) in files {
        let path = Path::from(kind.as_str());
        store.put(&path, bytes.clone().into()).await.unwrap();
        stored.push(StoredFile::new(*kind, path, bytes.len() as u64));
    }
    OpenBlock::new(&BlockFooters::open(store, stored).await.unwrap(), cache)
}

fn open(files: &Files) -> OpenBlock {
    block_on(open_in(Arc::new(InMemory::new()), files, &PieceCache::unlimited()))
}

async fn values(block: &OpenBlock, matchers: &[Matcher]) -> Result<Vec<f64>> {
    let series = block.select(matchers, TimeRange::all(), &|_| true, &|_| Ok(())).await?;
    let packed = block.fetch_series(&series, TimeRange::all().into(), &|_| Ok(())).await?;
    Ok(packed.into_iter().flat_map(|series| series.samples().unwrap().values).collect())
}

fn scan(series: &[Labels], matchers: &[Matcher]) -> Vec<f64> {
    let found = (0u32..).zip(series).filter(|(_, labels)| all_match(matchers, labels.canonical()));
    found.map(|(id, _)| f64::from(id)).collect()
}

fn texts(block: &OpenBlock, label: Option<&str>, matchers: &[Matcher], range: TimeRange) -> BTreeSet<String> {
    let found = Mutex::new(BTreeSet::new());
    let add = |text: &str| -> Result<()> {
        found.lock().insert(text.to_owned());
        Ok(())
    };
    let is_known = |text: &str| found.lock().contains(text);
    let lookup = TextLookup { label, matchers, range, is_known: &is_known, each: &add, admit: &|_| Ok(()) };
    block_on(block.label_texts(lookup)).unwrap();
    // This caller knows all texts and fills the cache. The next one knows none.
    block_on(block.label_texts(lookup)).unwrap();
    let expected = std::mem::take(&mut *found.lock());
    block_on(block.label_texts(lookup)).unwrap();
    assert_eq!(std::mem::take(&mut *found.lock()), expected);
    // So few series are mostly cheaper to decode than their postings, which must give the same.
    if let Some((series, postings)) = block.series.as_deref().zip(block.postings.as_deref()) {
        let postings = Postings::new(postings, series.total_rows()).unwrap();
        block_on(block.search_postings(series, &postings, lookup)).unwrap();
        assert_eq!(*found.lock(), expected);
    }
    expected
}

fn first_series(block: &OpenBlock, selection: (&[Matcher], TimeRange), limit: usize) -> BTreeSet<Labels> {
    let found = Mutex::new(BTreeSet::new());
    let add = |labels: Labels| -> Result<()> {
        let mut found = found.lock();
        found.insert(labels);
        if found.len() > limit {
            found.pop_last();
        }
        Ok(())
    };
    let last = || found.lock().iter().nth(limit - 1).cloned();
    block_on(block.series_up_to(selection, (limit, &last), &add)).unwrap();
    found.into_inner()
}

fn matcher() -> impl Strategy<Value = Matcher> {
    let of_pod =
        vec!["p0", "p17", "p99", "p1|p250|x", "p1.*", "p2[0-9]+5", "p1?7.*", "p1.+|p3.*", "(?i)P2.*", ".*7", "|p1"];
    let of_pod = [of_pod, vec!["p[13]2.*", "p(1|12|3).+", ".*1p.*", ".+2[0-9]", r"[^\s\S]"]].concat();
    let of_others = vec!["", "a", "ab", "é", "a|b", "a.*", "a.+", "(?i)a", "a?", "|ab|é|x", ".*", ".+"];
    let others = (select(vec!["__name__", "zone", "tier", "tier", "absent"]), select(of_others));
    let op = select(vec![MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::Regex, MatchOp::NotRegex]);
    (prop_oneof![(Just("pod"), select(of_pod)), others], op)
        .prop_map(|((name, value), op)| Matcher::new(name, op, value).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn selections_and_look_ups_equal_a_scan(
        matchers in prop::collection::vec(matcher(), 0..4),
        delete in prop::option::weighted(0.2, matcher()),
        range in prop_oneof![Just((-1, 9)), (0..7i64, -1..3i64)].prop_map(|(t, length)| TimeRange::new(t, t + length)),
        label in select(vec![None, Some("pod"), Some("tier"), Some("__name__"), Some("absent")]),
        limit in 1..20usize,
    ) {
        let deleted = TimeRange::new(3, 9);
        let is_visible = |(id, labels): &(u32, &Labels)| {
            let is_hidden = delete.iter().any(|m| deleted.contains(time_of(*id)) && m.matches(labels.get(&m.name)));
            range.contains(time_of(*id)) && all_match(&matchers, labels.canonical()) && !is_hidden
        };
        let expected: Vec<(u32, &Labels)> = (0u32..).zip(SERIES.iter()).filter(is_visible).collect();
        let pairs = expected.iter().flat_map(|(_, labels)| labels.iter()).filter(|p| label.is_none_or(|l| l == p.0));
        let expected_texts: BTreeSet<String> =
            pairs.map(|(name, value)| label.map_or(name, |_| value).to_owned()).collect();
        for block in BLOCKS.iter() {
            let block = block.clone().hiding(delete.iter().map(|m| (std::slice::from_ref(m), deleted)));
            let (mut cursor, mut found) = (block_on(block.cursor(&matchers)).unwrap(), Vec::<SeriesRow>::new());
            while cursor.remaining() > 0 {
                let ids = cursor.take_ids(500);
                found.extend(block_on(block.rows(&ids, &matchers, range, &|_| true, &|_| Ok(()))).unwrap());
            }
            assert_eq!(found.iter().map(|series| (series.id, &series.labels)).collect::<Vec<_>>(), expected);
            assert_eq!(texts(&block, label, &matchers, range), expected_texts);
            let sorted = BTreeSet::from_iter(expected.iter().map(|(_, labels)| (*labels).clone()));
            assert_eq!(first_series(&block, (&matchers, range), limit), sorted.into_iter().take(limit).collect());
        }
        if delete.is_none() {
            // Without cached series, their times are decoded alone.
            assert_eq!(texts(&open(&INDEXED), label, &matchers, range), expected_texts);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_series_takes_few_round_trips_and_keeps_little() {
    let config = ThrottleConfig { wait_get_per_call: Duration::from_secs(1), ..ThrottleConfig::default() };
    let (started, cache) = (tokio::time::Instant::now(), PieceCache::unlimited());
    let block = open_in(Arc::new(ThrottledStore::new(InMemory::new(), config)), &INDEXED, &cache).await;
    let matchers = [Matcher::equal("__name__", "a"), Matcher::equal("pod", "p17")];
    assert_eq!(block.cursor(&matchers).await.unwrap().remaining(), 1);
    // The ends of the files, then the directory, then the pages. The index of so few series came with the first.
    for round_trips in [3, 4] {
        assert_eq!(values(&block, &matchers).await.unwrap(), scan(&SERIES, &matchers));
        assert_eq!(started.elapsed().as_secs(), round_trips);
    }
    let narrow_bytes = cache.bytes();
    assert_eq!(values(&block, &[]).await.unwrap(), scan(&SERIES, &[]));
    assert!(5 * narrow_bytes < cache.bytes(), "{narrow_bytes} of {}", cache.bytes());
}

#[test]
fn answers_do_not_depend_on_what_the_cache_keeps() {
    // A large row group of version 1 is read page by page.
    let many: Vec<Labels> = (0..8300).map(|n| Labels::from_pairs([("pod", format!("p{n:04}"))])).collect();
    let old = write(&many, Version::V1, 4096);
    for (series, files, capacity) in [(&*SERIES, &*INDEXED, 0), (&*SERIES, &*INDEXED, 400_000), (&many, &old, 1 << 20)]
    {
        let cache = PieceCache::new(capacity);
        let mut block = block_on(open_in(Arc::new(InMemory::new()), files, &cache));
        block.max_scanned_series = 0;
        for pods in ["p10|p8191|p8192", "p11|p8299", "p12|p8200", "p10|p8191|p8192"] {
            let matchers = [Matcher::new("pod", MatchOp::Regex, pods).unwrap()];
            assert_eq!(block_on(values(&block, &matchers)).unwrap(), scan(series, &matchers));
            assert!(cache.bytes() <= capacity);
        }
    }
}

#[test]
fn a_half_full_cache_keeps_postings_only_once_several_selectors_need_them() {
    let cache = PieceCache::new(4 << 20);
    for n in 0..3 {
        cache.count_miss(crate::block::PieceKey::of_files([].iter()).with_numbers(vec![n; 100_000]));
    }
    let filled = cache.bytes();
    let block = block_on(open_in(Arc::new(InMemory::new()), &INDEXED, &cache));
    let [_, second, third] = ["p1", "p2", "p3"].map(|pod| {
        block_on(block.cursor(&[Matcher::equal("pod", pod)])).unwrap();
        cache.bytes() - filled
    });
    assert!(2 * second < third, "{second} and {third}");
}

/// A matcher of pods that counts its `tests` of values: each asks whether it is cancelled.
fn counting(tests: &Arc<AtomicUsize>, pattern: &str) -> Matcher {
    let tests = Arc::clone(tests);
    let count: CancelCheck = Arc::new(move || {
        tests.fetch_add(1, Ordering::Relaxed);
        false
    });
    Matcher::new("pod", MatchOp::Regex, pattern).unwrap().until(&count)
}

#[test]
fn a_pattern_is_tested_only_on_the_values_that_it_may_select() {
    let block = open(&INDEXED);
    let patterns =
        [("p1|p250|x", 0), ("|p1|p250", 0), (".*77", 3), (".*77[0-9]*", 3), ("p[12]7.+", 22), ("p17.+|p28.+", 22)];
    for (pattern, values) in patterns {
        let tests = Arc::new(AtomicUsize::new(0));
        let matchers = [counting(&tests, pattern)];
        let candidates = block_on(block.cursor(&matchers)).unwrap().remaining();
        // The empty value, and the check before the result is cached.
        assert_eq!(tests.load(Ordering::Relaxed), values + 2, "{pattern}");
        assert_eq!(candidates, scan(&SERIES, &matchers).len(), "{pattern}");
    }
}

#[test]
fn values_in_a_part_of_the_time_need_no_labels_of_series_and_with_lifespans_no_times() {
    for (files, reads_series) in [(&*INDEXED, false), (&write_schema(&SERIES, Version::V2, 32, false), true)] {
        let block = open(files);
        assert_eq!(texts(&block, Some("__name__"), &[], TimeRange::new(2, 3)).len(), 3);
        let file = block.series.as_deref().unwrap();
        assert!(file.cache().get::<SeriesGroup>(file.key(0)).is_none());
        assert_eq!(file.cache().get::<ParquetMetaData>(file.key(0)).is_some(), reads_series);
    }
}

#[test]
fn a_series_that_does_not_match_is_no_witness() {
    // Each pod has a series in each metric, at different times.
    let (matchers, range) = ([Matcher::equal("__name__", "a")], TimeRange::new(0, 0));
    for block in BLOCKS.iter() {
        assert_eq!(texts(block, Some("pod"), &matchers, range).len(), 300usize.div_ceil(7));
    }
}

#[test]
fn ranges_share_a_cached_answer_only_if_they_cut_the_block_alike() {
    let block = open(&INDEXED);
    let tests = Arc::new(AtomicUsize::new(0));
    let matchers = [counting(&tests, "p1.*")];
    // Returns the number of pods, and whether the look-up has tested any.
    let pods = |start: i64, end: i64| {
        let (before, found) = (tests.load(Ordering::Relaxed), AtomicUsize::new(0));
        let each = |_: &str| -> Result<()> {
            found.fetch_add(1, Ordering::Relaxed);
            Ok(())
        };
        let (label, range) = (Some("pod"), TimeRange::new(start, end));
        let lookup =
            TextLookup { label, matchers: &matchers, range, is_known: &|_| false, each: &each, admit: &|_| Ok(()) };
        block_on(block.label_texts(lookup)).unwrap();
        (found.into_inner(), tests.load(Ordering::Relaxed) > before)
    };
    assert_eq!([pods(0, 6), pods(-5, 7), pods(-1, 99)], [(111, true), (111, true), (111, false)]);
    let (late, _) = pods(6, 6);
    assert!(late < 111);
    assert_eq!([pods(6, 7), pods(6, 99)], [(late, true), (late, false)]);
}

#[test]
fn the_first_series_are_found_among_those_of_the_first_metrics() {
    let series = |n: usize, name| Labels::from_pairs([("__name__", format!("m{n:04}")), (name, "1".to_owned())]);
    let mut all = Vec::from_iter((0..1100).map(|n| series(n, "zone")));
    let block = open(&write(&all, Version::V2, 32));
    assert_eq!(first_series(&block, (&[], TimeRange::all()), 2), all[..2].iter().cloned().collect());
    let file = block.series.as_deref().unwrap();
    assert!(file.cache().get::<SeriesGroup>(file.key(1024)).is_none());

    // This name sorts before that of the metric.
    all[1099] = series(1099, "Zone");
    let found = first_series(&open(&write(&all, Version::V2, 32)), (&[], TimeRange::all()), 2);
    assert_eq!(found, [&all[1099], &all[0]].into_iter().cloned().collect());
}

#[test]
fn a_cancelled_search_leaves_nothing_in_the_cache() {
    let (block, matchers) = (open(&INDEXED), [Matcher::new("pod", MatchOp::Regex, "p29.+").unwrap()]);
    let is_cancelled: CancelCheck = Arc::new(|| true);
    assert!(texts(&block, Some("pod"), &[matchers[0].until(&is_cancelled)], TimeRange::all()).is_empty());
    assert_eq!(texts(&block, Some("pod"), &matchers, TimeRange::all()).len(), 10);
}

#[test]
fn malformed_postings_are_corrupt() {
    let read = |header: &str, value: &str, edges: &[i32]| {
        let text = |text: &str| Arc::new(StringArray::from(vec![text])) as ArrayRef;
        let mut runs = ListBuilder::new(Int32Builder::new());
        runs.append_value(edges.iter().copied().map(Some));
        let runs: ArrayRef = Arc::new(runs.finish());
        let columns = [("label_name", text("pod")), ("label_value", text(value)), ("series_runs", runs)];
        let batch = RecordBatch::try_from_iter(columns).unwrap();
        let block = open(&with_postings(&batch.schema(), |file| {
            file.write(&batch).unwrap();
            file.append_key_value_metadata(KeyValue::new(HEADER_KEY.to_owned(), header.to_owned()));
        }));
        block_on(values(&block, &[Matcher::equal("pod", "p0")]))
    };
    let header = r#"{"names":["pod"],"segments":[[[["pod","p0"],["pod","p0"]]]]}"#;
    assert_eq!(read(header, "p0", &[0, 2]).unwrap(), [0.0]);
    let bad_runs: [&[i32]; 7] = [&[], &[0], &[0, 1, 2], &[2, 1], &[-1, 1], &[0, 1201], &[0, 5, 3, 9]];
    let (unsorted, unnamed) = (header.replacen("p0", "p1", 1), header.replacen("pod", "job", 1));
    let bad_headers: [&str; 4] = ["", r#"{"names":["pod"],"segments":[]}"#, &unsorted, &unnamed];
    let mut results = vec![read(header, "p1", &[0, 2])];
    results.extend(bad_runs.map(|edges| read(header, "p0", edges)));
    results.extend(bad_headers.map(|header| read(header, "p0", &[0, 2])));
    for result in results {
        assert!(matches!(&result, Err(Error::Corrupt { path, .. }) if path == "postings"), "{result:?}");
    }
}

#[test]
fn the_stored_outline_equals_the_footer_and_is_refused_if_cut() {
    use crate::block::parquet::outline::{Outline, encode};
    let file = &INDEXED.iter().find(|(kind, _)| kind.as_str() == "samples").unwrap().1;
    let (size, end) = (file.len() as u64, file.len() - 8);
    let start = end - u32::from_le_bytes(*file[end..].first_chunk().unwrap()) as usize;
    let derived = Outline::of_footer(&file[start..end], start as u64).unwrap();
    let stored = encode(&file[start..end], start as u64).unwrap();
    assert!(5 * stored.len() < end - start);
    assert_eq!(Outline::decode(&stored, size).unwrap().groups, derived.groups);
    let plain = zstd::stream::decode_all(stored.as_slice()).unwrap();
    for len in (0..plain.len()).step_by(97) {
        assert!(Outline::decode(&zstd::bulk::compress(&plain[..len], 1).unwrap(), size).is_err());
    }
}

#[test]
fn the_ends_are_those_of_all_series() {
    for block in &*BLOCKS {
        let mut ends = Vec::new();
        block_on(block.for_each_end(&mut |hash, end| ends.push((hash, end)))).unwrap();
        assert_eq!(ends, Vec::from_iter((0..SERIES.len() as u32).map(|id| (u64::from(id), time_of(id)))));
    }
}
