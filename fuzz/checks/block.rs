//! Checks the block reader with one file replaced by arbitrary bytes.
#![allow(clippy::expect_used)]

use std::sync::{Arc, LazyLock};

use futures::executor::block_on;
use metrolith::block::schema::FileKind;
use metrolith::block::{BlockReader, BlockWriter, EncodedBlock, Error, FileRef, SeriesInput, WriterOptions};
use metrolith::model::labels::series_hash;
use metrolith::model::{
    BlockName, Columns, Epoch, Exemplar, Histogram, Labels, MatchOp, Matcher, ShardId, Span, TenantId, TimeRange,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

const START: i64 = 1_780_272_000_000;

static BLOCK: LazyLock<EncodedBlock> = LazyLock::new(block);

/// Builds a small block with decimals, doubles, histograms, stale markers, start timestamps, exemplars and hours.
pub fn block() -> EncodedBlock {
    let tenant = TenantId::anonymous();
    let options = WriterOptions {
        row_group_rows: 3,
        page_rows: 2,
        promoted: vec!["job".into()],
        ..WriterOptions::flush(BlockName::of_flush(Epoch(1), ShardId(3), START, 7))
    };
    let mut writer = BlockWriter::new(options.for_tenant(&tenant)).expect("valid options");
    for (n, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let instance = format!("i{n}");
        let labels = Labels::from_pairs([("__name__", name), ("job", "x"), ("instance", &instance)]);
        let mut samples = Columns::default();
        for i in 0..6 {
            let t = START + i * 1_500_000;
            if n == 3 && i > 1 {
                samples.push_histogram(t, Arc::new(histogram(i as f64)));
            } else {
                let values = [i as f64, (i as f64).sqrt(), f64::from_bits(metrolith::model::STALE_NAN_BITS)];
                samples.push_float(t, values[if i == 4 { 2 } else { n % 2 }]);
            }
            samples.set_last_start(if n == 2 { START } else { 0 });
        }
        let exemplar_labels = Labels::from_pairs([("trace_id", "abc")]);
        let exemplars = [Exemplar { labels: exemplar_labels, value: 0.5, t: START + 1 }];
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let mut hours = Vec::new();
        metrolith::model::hours::summarise(&samples, &mut hours);
        let input = SeriesInput { labels: &labels, hash, samples: &samples, exemplars: &exemplars };
        writer.push_with_hours(input, &hours).expect("in order");
    }
    writer.finish().expect("a block")
}

fn histogram(n: f64) -> Histogram {
    Histogram {
        integer: true,
        schema: 3,
        zero_threshold: 1e-128,
        zero_count: n,
        count: n + 3.0,
        sum: 18.4,
        positive_spans: vec![Span { offset: -3, length: 1 }, Span { offset: 4, length: 1 }],
        positive: vec![1.0, 2.0],
        ..Histogram::default()
    }
}

/// Checks that reading never panics, fails only as corrupt, and yields only valid, ordered samples. Returns whether the
/// entire block was readable.
///
/// The first input byte selects the file to replace; the rest is its content.
pub fn block_reader(data: &[u8]) -> bool {
    let Some((replaced_kind, bytes)) = data.split_first() else { return false };
    let replaced_kind = FileKind::ALL[usize::from(*replaced_kind) % FileKind::ALL.len()];
    let store = Arc::new(InMemory::new());
    let mut files = Vec::new();
    for file in &BLOCK.files {
        let bytes = if file.kind == replaced_kind { bytes.to_vec().into() } else { file.bytes.clone() };
        let path = Path::from(format!("{}.parquet", file.kind));
        files.push(FileRef { kind: file.kind, path: path.clone(), size: bytes.len() as u64 });
        block_on(store.put(&path, bytes.into())).expect("memory");
    }
    let result = block_on(read(store, files));
    assert!(matches!(result, Ok(()) | Err(Error::Corrupt { .. })), "{result:?}");
    result.is_ok()
}

async fn read(store: Arc<dyn ObjectStore>, files: Vec<FileRef>) -> Result<(), Error> {
    let reader = BlockReader::open(store, files).await?;
    let (full_range, partial_range) = (TimeRange::all(), TimeRange::new(START, START + 3_000_000));
    let job = [Matcher::new("job", MatchOp::Regex, "x|y").expect("a pattern")];
    for matchers in [&[][..], &job] {
        for name in reader.label_names(matchers, full_range) {
            assert!(reader.label_values(name, matchers, partial_range).all(|value| !value.is_empty()));
        }
        assert!(reader.series(matchers, full_range).count() <= reader.series_count());
    }
    let _ = reader.heap_bytes();
    // Run every read path before returning an error: one may reject data that another never reads.
    let selected = reader.select(&job, partial_range).await;
    let exemplars = reader.exemplars(&[], full_range).await;
    let rollup = reader.read_rollup(0..reader.series_count() as u32).await;
    let usage = reader.usage().await;
    let mut scan = reader.read_all(3);
    while let Some(series) = scan.next().await? {
        for item in series {
            assert!(item.samples.timestamps.is_sorted_by(|a, b| a < b), "samples of {} do not ascend", item.labels);
            assert_eq!(item.samples.values.len(), item.samples.timestamps.len());
            let histograms = item.samples.histograms.iter();
            histograms.for_each(|(_, h)| h.validate().expect("a valid histogram"));
        }
    }
    for series in rollup? {
        assert!(
            series.hours.iter().all(|hour| hour.first_t <= hour.last_t),
            "an hour of {} is inverted",
            series.labels
        );
    }
    usage?;
    selected?;
    exemplars.map(drop)
}
