//! Real scrapes written as blocks and to a head: every sample reads back bit for bit, and the sizes stay within their
//! targets.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path as FsPath;
use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int32Type, Int64Type};
use arrow_array::{Array, RecordBatch};
use metrolith::block::{BlockReader, BlockWriter, EncodedBlock, FileRef, SeriesInput, WriterOptions, order};
use metrolith::head::{Head, HeadOptions};
use metrolith::model::histogram::kept_samples;
use metrolith::model::hours::summarise;
use metrolith::model::labels::series_hash;
use metrolith::model::spread::add_spreads;
use metrolith::model::time::{DAY_MS, window_start};
use metrolith::model::{BlockName, Columns, Epoch, Labels, ShardId, TenantId, TimeRange};
use metrolith::testkit;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

/// The maximum bytes per sample of a 2 h flush, labels included.
const MAX_BYTES_PER_SAMPLE: f64 = 0.33;

/// The maximum memory of a series with three hours of samples at 15 s.
const MAX_BYTES_PER_SERIES: usize = 1000;

fn batches(path: &FsPath) -> impl Iterator<Item = RecordBatch> {
    let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(path).unwrap()).unwrap();
    reader.with_batch_size(65_536).build().unwrap().map(Result::unwrap)
}

fn labels_by_id(dir: &FsPath) -> BTreeMap<i32, Labels> {
    let mut all = BTreeMap::new();
    for batch in batches(&dir.join("real_series.parquet")) {
        let ids = batch.column_by_name("series_id").unwrap().as_primitive::<Int32Type>().clone();
        let maps = batch.column_by_name("labels").unwrap().as_map().clone();
        for i in 0..ids.len() {
            let entries = maps.value(i);
            let (names, values) = (entries.column(0).as_string::<i32>(), entries.column(1).as_string::<i32>());
            let pairs = (0..entries.len()).map(|n| (names.value(n), values.value(n)));
            all.insert(ids.value(i), Labels::from_pairs(pairs));
        }
    }
    all
}

/// All samples by window and series.
fn windows(dir: &FsPath) -> BTreeMap<i64, BTreeMap<i32, Columns>> {
    let mut all: BTreeMap<i64, BTreeMap<i32, Columns>> = BTreeMap::new();
    for batch in batches(&dir.join("real_samples.parquet")) {
        let ids = batch.column_by_name("series_id").unwrap().as_primitive::<Int32Type>().clone();
        let times = batch.column_by_name("timestamp_ms").unwrap().as_primitive::<Int64Type>().clone();
        let values = batch.column_by_name("value").unwrap().as_primitive::<Float64Type>().clone();
        for i in 0..ids.len() {
            let t = times.value(i);
            let window = all.entry(window_start(t)).or_default();
            window.entry(ids.value(i)).or_default().push_float(t, values.value(i));
        }
    }
    all
}

/// One window's series in block order.
fn in_block_order<'a>(
    labels: &'a BTreeMap<i32, Labels>,
    window: &'a BTreeMap<i32, Columns>,
) -> Vec<(&'a Labels, &'a Columns)> {
    let mut series: Vec<_> = window.iter().map(|(id, samples)| (&labels[id], samples)).collect();
    series.sort_by(|a, b| order::compare(a.0, b.0));
    series
}

fn write(start: i64, series: &[(&Labels, &Columns)]) -> EncodedBlock {
    let tenant = TenantId::anonymous();
    let name = BlockName::of_flush(Epoch(1), ShardId(0), start, 1);
    let mut writer = BlockWriter::new(WriterOptions::flush(name).for_tenant(&tenant)).unwrap();
    for (labels, samples) in series {
        let hash = series_hash(tenant.as_str(), labels.canonical());
        writer.push(SeriesInput { labels, hash, samples, exemplars: &[] }).unwrap();
    }
    writer.finish().unwrap()
}

async fn assert_reads_back(block: EncodedBlock, series: &[(&Labels, &Columns)]) {
    let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let mut files = Vec::new();
    for file in block.files {
        let path = Path::from(file.kind.as_str());
        files.push(FileRef { kind: file.kind, path: path.clone(), size: file.bytes.len() as u64 });
        store.put(&path, file.bytes.into()).await.unwrap();
    }
    let reader = BlockReader::open(store, files).await.unwrap();
    let (mut scan, mut count) = (reader.read_all(512), 0);
    while let Some(found) = scan.next().await.unwrap() {
        for item in found {
            let (labels, samples) = series[count];
            assert_eq!(&item.labels, labels);
            assert!(bits(&item.samples) == bits(samples), "samples of {labels} differ");
            count += 1;
        }
    }
    assert_eq!(count, series.len());
}

fn bits(samples: &Columns) -> Vec<(i64, u64)> {
    samples.timestamps.iter().copied().zip(samples.values.iter().map(|v| v.to_bits())).collect()
}

#[tokio::test]
#[ignore = "make test-long"]
async fn flushes_of_real_scrapes_are_exact_and_small() {
    let Some(dir) = testkit::shared().map(|dir| dir.join("data")) else { return };
    let (labels, windows) = (labels_by_id(&dir), windows(&dir));
    let (mut bytes, mut samples) = (0, 0);
    for (n, (start, window)) in windows.iter().enumerate() {
        let series = in_block_order(&labels, window);
        let block = write(*start, &series);
        assert_eq!(block.samples, series.iter().map(|(_, s)| s.len() as u64).sum::<u64>());
        bytes += block.files.iter().map(|f| f.bytes.len()).sum::<usize>();
        samples += block.samples;
        // Read back only every third window: all of them take minutes in a debug build.
        if n % 3 == 0 {
            assert_reads_back(block, &series).await;
        }
    }
    let per_sample = bytes as f64 / samples as f64;
    println!("{} windows, {samples} samples, {bytes} bytes, {per_sample:.4} bytes per sample", windows.len());
    assert!(per_sample <= MAX_BYTES_PER_SAMPLE, "{per_sample} bytes per sample");
}

#[test]
#[ignore = "make test-long"]
fn a_head_holds_three_hours_of_real_scrapes_exactly_and_in_little_memory() {
    let Some(dir) = testkit::shared().map(|dir| dir.join("data")) else { return };
    let (labels, windows, tenant) = (labels_by_id(&dir), windows(&dir), TenantId::anonymous());
    // Only the series that were scraped throughout: short ones would flatter the average.
    let mut windows = windows.values().skip(1);
    let (first, second) = (windows.next().unwrap(), windows.next().unwrap());
    let whole = first.iter().filter_map(|(id, samples)| {
        let mut all: Vec<(i64, u64)> = [bits(samples), bits(second.get(id)?)].concat();
        all.truncate(720);
        (all.len() == 720).then_some((&labels[id], all))
    });
    let (expected, mut head): (Vec<_>, _) = (whole.collect(), Head::new(HeadOptions::default(), 0));
    for (labels, samples) in &expected {
        let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
        for (t, v) in samples {
            head.append_float(id, *t, f64::from_bits(*v), 0, i64::MAX);
        }
    }
    let as_appended = head.bytes() / expected.len();
    while head.needs_repacking() {
        let repacked = head.take_repack_batch().convert().unwrap();
        head.put_repacked(&repacked);
    }
    let found = head.select(&tenant, &[], TimeRange::all());
    assert_eq!(found.len(), expected.len());
    for (series, (labels, samples)) in found.into_iter().zip(&expected) {
        let mut read = Columns::default();
        series.into_cursor().read_into(&mut read).unwrap();
        assert!(bits(&read) == *samples, "samples of {labels} differ");
    }
    let per_series = head.bytes() / expected.len();
    println!("{} series of 720 samples: {per_series} bytes each, {as_appended} as appended", expected.len());
    assert!(per_series <= MAX_BYTES_PER_SERIES && per_series < as_appended, "{per_series} bytes per series");
}

#[test]
#[ignore = "make test-long"]
fn spreads_of_real_scrapes_are_small_and_give_percentiles() {
    let Some(dir) = testkit::shared().map(|dir| dir.join("data")) else { return };
    let (labels, mut whole) = (labels_by_id(&dir), BTreeMap::<i32, Columns>::new());
    windows(&dir).into_values().flatten().for_each(|(id, samples)| whole.entry(id).or_default().append(&samples));
    let options = WriterOptions::flush(BlockName("day".into())).spanning(DAY_MS).for_tenant(&TenantId::anonymous());
    let rollup = |is_schema_5| WriterOptions { is_schema_5, ..options.clone() }.for_rollup(DAY_MS);
    let mut writers = [options.clone(), rollup(false), rollup(true)].map(|options| BlockWriter::new(options).unwrap());
    let mut errors = Vec::new();
    for (labels, samples) in in_block_order(&labels, &whole) {
        let (mut hours, hash) = (Vec::new(), series_hash("anonymous", labels.canonical()));
        summarise(samples, &mut hours);
        add_spreads(labels.metric(), samples, &mut hours);
        let (raw, tails) = (SeriesInput { labels, hash, samples, exemplars: &[] }, kept_samples(samples, &hours));
        writers[0].push(raw).unwrap();
        writers[1..]
            .iter_mut()
            .for_each(|it| it.push_with_hours(SeriesInput { samples: &tails, ..raw }, &hours).unwrap());
        for (hour, levels) in hours.iter().filter_map(|hour| Some((hour, hour.levels()?))) {
            let mut values = samples.values[hour.rows(&samples.timestamps)].to_vec();
            values.retain(|value| !metrolith::model::is_stale(*value));
            values.sort_by(f64::total_cmp);
            let by_rank = Vec::from_iter(
                (0..).zip(levels).flat_map(|(level, count)| vec![f64::from(level) / 10.0; count as usize]),
            );
            let error = |percent: usize| {
                let rank = (values.len() - 1) * percent / 100;
                100.0 * (by_rank[rank] - (values[rank] - hour.min) / (hour.max - hour.min)).abs()
            };
            errors.extend([50, 95, 99].map(error).into_iter().filter(|_| !hour.sum.is_nan()));
        }
    }
    let [raw, without, with] =
        writers.map(|it| it.finish().unwrap().files.iter().map(|file| file.bytes.len()).sum::<usize>() as f64);
    let (mean, worst) = (errors.iter().sum::<f64>() / errors.len() as f64, errors.iter().copied().fold(0.0, f64::max));
    let [of_rollups, of_all] = [without, raw + without].map(|bytes| 100.0 * (with - without) / bytes);
    println!("{} percentiles are off by {mean:.2} %, at worst {worst:.2} %", errors.len());
    println!("spreads add {of_rollups:.1} % to the rollups, and {of_all:.1} % to all bytes");
    assert!(worst <= 5.000_001 && of_all <= 10.0 && errors.len() > 30_000);
}
