//! Tests of writing and reading in bounded memory.

use super::*;
use crate::block::write::options::WriterLimits;
use crate::block::write::sink::FileFactory;
use metrolith_env::SimDisk;
use metrolith_model::hours::summarise;

fn limits() -> WriterLimits {
    WriterLimits::new(Version::V2, 64 << 20)
}

/// A writer of version 2 that has got `series`, with their hours.
fn filled(series: &[Series], limits: WriterLimits, scratch: Scratch) -> BlockWriter {
    let mut writer =
        BlockWriter::with_limits(options(), FileFactory { version: Version::V2, scratch }, limits).unwrap();
    for (i, s) in series.iter().enumerate() {
        let mut hours = Vec::new();
        summarise(&s.samples, &mut hours);
        let input = SeriesInput { labels: &s.labels, hash: hash(i), samples: &s.samples, exemplars: &s.exemplars };
        writer.push_with_hours(input, &hours).unwrap();
    }
    writer
}

fn encoded(series: &[Series], limits: WriterLimits) -> EncodedBlock {
    filled(series, limits, Scratch::default()).finish().unwrap()
}

fn row_groups(block: &EncodedBlock, kind: FileKind) -> usize {
    let file = block.files.iter().find(|file| file.kind == kind).unwrap();
    ParquetMetaDataReader::new().parse_and_finish(&file.bytes).unwrap().num_row_groups()
}

/// Two counters of each pod. Each pod has its own scrape times.
fn fleet(pods: i64, samples: i64) -> Vec<Series> {
    let series = |metric: &str, pod: i64| {
        let mut columns = Columns::default();
        (0..samples).for_each(|i| columns.push_float(START + pod + 15_000 * i, (pod * i) as f64));
        new_series(&[("__name__", metric), ("pod", &format!("{pod:05}"))], columns)
    };
    (0..2 * pods).map(|i| series(if i < pods { "a" } else { "b" }, i % pods)).collect()
}

#[tokio::test]
async fn every_limit_adds_row_groups_and_changes_no_data() {
    let read = async |block: &EncodedBlock| {
        let reader = open(block).await;
        let series = reader.read_rollup(0..block.series as u32).await.unwrap();
        let series: Vec<_> =
            series.iter().map(|s| (s.labels.clone(), bits(&s.tails), format!("{:?}", s.hours))).collect();
        (series, reader.exemplars(&[], TimeRange::all()).await.unwrap())
    };
    let whole = encoded(&sample_set(), limits());
    let expected = read(&whole).await;
    assert!(expected.0.iter().zip(sample_set()).all(|(found, written)| found.1 == bits(&written.samples)));
    for (kind, limits) in [
        (FileKind::Samples, WriterLimits { row_floats: 2, ..limits() }),
        (FileKind::Histograms, WriterLimits { row_histogram_values: 20, ..limits() }),
        (FileKind::Samples, WriterLimits { buffered_bytes: 300, ..limits() }),
        (FileKind::Exemplars, WriterLimits { group_exemplars: 1, ..limits() }),
        (FileKind::Timelines, WriterLimits { timeline_group_values: 5, known_timelines: 1, ..limits() }),
        (FileKind::HourTimelines, WriterLimits { timeline_group_values: 7, ..limits() }),
    ] {
        let block = encoded(&sample_set(), limits);
        assert!(row_groups(&block, kind) > row_groups(&whole, kind), "{limits:?}");
        assert_eq!(read(&block).await, expected, "{limits:?}");
    }
}

#[test]
fn spilling_changes_no_byte() {
    let (disk, series) = (SimDisk::new(1), fleet(100, 10));
    let on_disk = Scratch::open(Arc::new(disk.clone()), "scratch".into()).unwrap().with_budget(0);
    let [spilled, held] =
        [on_disk, Scratch::default()].map(|scratch| filled(&series, limits(), scratch).close().unwrap());
    assert_eq!(spilled.stored_name, held.stored_name);
    assert_eq!(spilled.files[1].rows, 100, "both metrics share the timelines");
    assert!(disk.operations() > 100);
}

#[test]
fn a_block_is_full_by_its_memory_or_its_disk_space() {
    let is_full =
        |limits| filled(&fleet(3, 10), WriterLimits { buffered_bytes: 1, ..limits }, Scratch::default()).is_full();
    assert!(!is_full(limits()));
    assert!(is_full(WriterLimits { retained_bytes: 50_000, ..limits() }));
    assert!(is_full(WriterLimits { spooled_bytes: 1000, ..limits() }));
}

#[tokio::test]
async fn a_selection_keeps_most_of_many_timelines_encoded() {
    let series = fleet(600, 200);
    let reader = open(&write(WriterOptions { page_rows: 8, ..options() }, &series)).await;
    for range in [TimeRange::all(), TimeRange::new(START + 300, START + HOUR / 2)] {
        let packed = reader.select_packed(&[], range).await.unwrap();
        assert_eq!(packed.len(), series.len());
        let bytes = packed[0].shared_bytes();
        assert!(bytes < 600 * 200 * size_of::<i64>() / 2, "{bytes}");
        for (found, written) in packed.into_iter().zip(&series) {
            let mut expected = Columns::default();
            expected.append_where(&written.samples, |t| range.contains(t));
            assert_eq!(found.samples().unwrap(), expected);
        }
    }
}
