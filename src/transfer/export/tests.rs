//! Tests of the four export formats.
//!
//! *Invariants:* TSDB files are read back by code that shares nothing with the writer.
//!
//! *Not here:* the data within chunks (`chunk::prometheus`), runs of promtool or Prometheus.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::path::PathBuf;
use std::sync::Arc;

use ::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use ::parquet::basic::Compression;
use ::parquet::file::reader::{FileReader, SerializedFileReader};
use arrow_schema::DataType;
use serde_json::{Value, json};

use super::*;
use metrolith_model::{Columns, Histogram, Labels, Span, stale_nan};
use metrolith_storage::block::schema::{FileKind, file_schema};

const DAY_MS: i64 = 86_400_000;
/// 2023-11-15T00:00:00Z.
const T0: i64 = 19_676 * DAY_MS;
const DAY: TimeRange = TimeRange { start: T0, end: T0 + DAY_MS - 1 };

fn floats(labels: &[(&str, &str)], points: &[(i64, f64)]) -> Series {
    let mut samples = Columns::default();
    points.iter().for_each(|(t, value)| samples.push_float(*t, *value));
    Series { labels: Labels::from_pairs(labels.iter().copied()), samples }
}

fn histogram(first_bucket: f64, second_bucket: f64) -> Histogram {
    Histogram {
        integer: true,
        schema: 1,
        zero_threshold: 0.5,
        zero_count: 3.0,
        count: first_bucket + second_bucket + 7.0,
        sum: 9.5,
        positive_spans: vec![Span { offset: -1, length: 2 }],
        positive: vec![first_bucket, second_bucket],
        negative_spans: vec![Span { offset: 3, length: 1 }],
        negative: vec![4.0],
        ..Histogram::default()
    }
}

fn custom_histogram() -> Histogram {
    let (positive_spans, positive) = (vec![Span { offset: 0, length: 1 }], vec![2.0]);
    Histogram { schema: -53, count: 2.0, positive_spans, positive, custom_values: vec![0.25], ..Histogram::default() }
}

/// A float with a start timestamp, a stale marker, a histogram, one with custom buckets, and a stale one.
fn mixed() -> Series {
    let mut series = floats(&[("__name__", "m"), ("job", "a")], &[(T0, 1.5)]);
    series.samples.set_last_start(T0 - 1000);
    series.samples.push_float(T0 + 1, stale_nan());
    series.samples.push_histogram(T0 + 2, Arc::new(histogram(1.0, 2.0)));
    series.samples.push_histogram(T0 + 3, Arc::new(custom_histogram()));
    series.samples.push_histogram(T0 + 4, Arc::new(Histogram { sum: stale_nan(), ..custom_histogram() }));
    series
}

fn awkward() -> [Series; 4] {
    let values = [0.1 + 0.2, -0.0, 1e300, f64::NAN, f64::INFINITY, f64::NEG_INFINITY];
    [
        floats(&[("__name__", "=a(\"b\",\n1)"), ("é.x", "ü")], &[(T0, 1.0)]),
        floats(&[("__name__", "a:b"), ("k", "\"\\\n,"), ("l", "=1")], &[(T0, 2.0)]),
        floats(&[("__name__", "v")], &(T0..).zip(values).collect::<Vec<_>>()),
        floats(&[("job", "x")], &[(T0, 3.0)]),
    ]
}

fn export(format: Format, series: &[Series]) -> (File, Summary) {
    let mut file = tempfile::tempfile().unwrap();
    let mut exporter = to_stream(format, "out", Box::new(file.try_clone().unwrap())).unwrap();
    exporter.write(DAY, series).unwrap();
    let summary = exporter.finish().unwrap();
    assert_eq!(summary.bytes, file.metadata().unwrap().len());
    file.rewind().unwrap();
    (file, summary)
}

fn text(format: Format, series: &[Series]) -> String {
    io::read_to_string(export(format, series).0).unwrap()
}

/// The counts of what was left out, each with the words before the reason.
fn left_out(summary: &Summary) -> Vec<(&str, u64)> {
    summary.left_out.iter().map(|(what, count)| (what.split(" (").next().unwrap(), *count)).collect()
}

#[test]
fn csv_keeps_awkward_labels_and_values() {
    let expected = [
        "metric,labels,timestamp,value",
        "\"'=a(\"\"b\"\",\n1)\",\"{\"\"é.x\"\":\"\"ü\"\"}\",2023-11-15T00:00:00.000Z,1",
        r#"a:b,"{""k"":""\""\\\n,"",""l"":""=1""}",2023-11-15T00:00:00.000Z,2"#,
        "v,{},2023-11-15T00:00:00.000Z,0.30000000000000004",
        "v,{},2023-11-15T00:00:00.001Z,-0",
        "v,{},2023-11-15T00:00:00.002Z,1e+300",
        "v,{},2023-11-15T00:00:00.003Z,NaN",
        "v,{},2023-11-15T00:00:00.004Z,Inf",
        "v,{},2023-11-15T00:00:00.005Z,-Inf",
        r#","{""job"":""x""}",2023-11-15T00:00:00.000Z,3"#,
        "",
    ];
    assert_eq!(text(Format::Csv, &awkward()), expected.join("\r\n"));
}

#[test]
fn csv_guards_against_formulas() {
    for (name, field) in [("@a", "'@a"), ("＝a", "'＝a"), (" =a", "' =a"), ("'=a", "''=a"), ("a;=b", "\"a;=b\"")] {
        let csv = text(Format::Csv, &[floats(&[("__name__", name)], &[(-1, 1.0)])]);
        assert_eq!(csv.lines().nth(1).unwrap(), format!("{field},{{}},1969-12-31T23:59:59.999Z,1"));
    }
}

#[test]
fn openmetrics_keeps_awkward_labels_and_values() {
    let expected = r#"{"=a(\"b\",\n1)","é.x"="ü"} 1 1700006400.000
a:b{k="\"\\\n,",l="=1"} 2 1700006400.000
v 0.30000000000000004 1700006400.000
v -0 1700006400.001
v 1e+300 1700006400.002
v NaN 1700006400.003
v +Inf 1700006400.004
v -Inf 1700006400.005
# EOF
"#;
    let (file, summary) = export(Format::OpenMetrics, &awkward());
    assert_eq!(io::read_to_string(file).unwrap(), expected);
    assert_eq!(left_out(&summary), [("samples of series without a metric name", 1)]);
}

#[test]
fn openmetrics_times_survive_truncation_and_rounding() {
    let times = (-1100..1100).chain(1_080_000_000_000..1_080_000_001_000).chain(T0..T0 + 1000);
    let points: Vec<_> = times.map(|t| (t, 1.0)).collect();
    let text = text(Format::OpenMetrics, &[floats(&[("__name__", "m")], &points)]);
    assert_eq!(text.lines().count(), points.len() + 1);
    for (line, (t, _)) in text.lines().zip(points) {
        let ms = line.strip_prefix("m 1 ").unwrap().parse::<f64>().unwrap() * 1000.0;
        assert_eq!((ms as i64, ms.round() as i64), (t, t), "{line}");
    }
}

#[test]
fn text_formats_count_what_they_leave_out() {
    let far = floats(&[("__name__", "z")], &[(-(1 << 60) - 1, 1.0), ((1 << 60) + 1, 1.0)]);
    for (format, times) in
        [(Format::Csv, "samples outside the years 0 to 9999"), (Format::OpenMetrics, "samples too far from 1970")]
    {
        let (_, summary) = export(format, &[mixed(), far.clone()]);
        let starts = ("start timestamps", 1);
        assert_eq!(left_out(&summary), [("native histogram samples", 2), (times, 2), ("stale markers", 2), starts]);
        assert_eq!(summary.samples, 1);
    }
}

#[test]
fn parquet_reads_back_with_a_row_per_sample() {
    let (file, summary) = export(Format::Parquet, &[mixed()]);
    assert_eq!((summary.samples, left_out(&summary)), (3, vec![("stale markers", 2)]));
    let file = SerializedFileReader::new(file).unwrap();
    assert!(file.metadata().row_group(0).columns().iter().all(|c| matches!(c.compression(), Compression::ZSTD(_))));
    let rows: Vec<_> = file.get_row_iter(None).unwrap().map(|row| row.unwrap().to_string()).collect();
    let row = |ms: u8, rest: &str| {
        format!(r#"{{metric: "m", labels: {{"job" -> "a"}}, ts: 2023-11-15 00:00:00.00{ms} +00:00, value: {rest}}}"#)
    };
    let exponential = "null, histogram: {integer: true, schema: 1, reset_hint: 0, zero_threshold: 0.5, \
        zero_count: 3.0, count: 10.0, sum: 9.5, positive_spans: [{offset: -1, length: 2}], positive: [1.0, 2.0], \
        negative_spans: [{offset: 3, length: 1}], negative: [4.0], custom_values: []}, start_ts: null";
    assert_eq!(rows[0], row(0, "1.5, histogram: null, start_ts: 2023-11-14 23:59:59.000 +00:00"));
    assert_eq!(rows[1], row(2, exponential));
    assert!(rows[2].contains("schema: -53") && rows[2].contains("custom_values: [0.25]"), "{}", rows[2]);
}

#[test]
fn an_empty_parquet_file_has_the_types_of_blocks() {
    let file = ParquetRecordBatchReaderBuilder::try_new(export(Format::Parquet, &[]).0).unwrap();
    let exported = |name| file.schema().field_with_name(name).unwrap().data_type().clone();
    let stored = |kind, name| file_schema(kind, &[]).field_with_name(name).unwrap().data_type().clone();
    assert_eq!(exported("labels"), stored(FileKind::Series, "labels"));
    assert_eq!(exported("ts"), stored(FileKind::Series, "min_ts"));
    let DataType::List(element) = stored(FileKind::Histograms, "histogram") else { panic!("not a list") };
    assert_eq!(&exported("histogram"), element.data_type());
}

#[test]
fn parquet_ends_row_groups_within_a_series() {
    let file = tempfile::tempfile().unwrap();
    let mut exporter = Box::new(parquet::ParquetExporter::new("out", Box::new(file.try_clone().unwrap())).unwrap());
    exporter.row_group_bytes = 1;
    let points: Vec<_> = (T0..T0 + 5).map(|t| (t, 1.0)).collect();
    exporter.write(DAY, &[floats(&[("long", &"x".repeat(1 << 20))], &points)]).unwrap();
    exporter.finish().unwrap();
    let file = SerializedFileReader::new(file).unwrap();
    assert_eq!(file.metadata().row_groups().iter().map(|group| group.num_rows()).collect::<Vec<_>>(), [2, 2, 1]);
}

#[test]
fn write_errors_name_the_file_and_keep_their_kind() {
    for format in [Format::Parquet, Format::Csv, Format::OpenMetrics] {
        let mut exporter = to_stream(format, "out", Box::new(io::Cursor::new([0; 4]))).unwrap();
        let result = exporter.write(DAY, &[mixed()]).and_then(|()| exporter.finish());
        let Err(Error::Io { action, source }) = result else { panic!("{format:?}: {result:?}") };
        assert_eq!((action.as_str(), source.kind()), ("write out", io::ErrorKind::WriteZero), "{format:?}");
    }
    assert!(matches!(to_stream(Format::Tsdb, "out", Box::new(io::sink())), Err(Error::Invalid { .. })));
}

/// Reads the parts of TSDB files and checks their CRCs.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, n: usize) -> &'a [u8] {
        self.0.split_off(..n).unwrap()
    }

    fn fixed(&mut self, n: usize) -> usize {
        self.take(n).iter().fold(0, |number, byte| (number << 8) | usize::from(*byte))
    }

    fn uvarint(&mut self) -> usize {
        let byte = self.fixed(1);
        if byte < 0x80 { byte } else { (byte & 0x7f) | (self.uvarint() << 7) }
    }

    fn str(&mut self) -> &'a str {
        let length = self.uvarint();
        str::from_utf8(self.take(length)).unwrap()
    }

    fn checked(&mut self, length: usize) -> Self {
        let content = self.take(length);
        assert_eq!(self.fixed(4), crc32c::crc32c(content) as usize);
        Self(content)
    }

    fn table<T>(mut self, item: impl Fn(&mut Self) -> T) -> Vec<T> {
        let length = self.fixed(4);
        let mut content = self.checked(length);
        let items = (0..content.fixed(4)).map(|_| item(&mut content)).collect();
        assert!(content.0.is_empty());
        items
    }
}

/// A line per postings entry: the key, the series, and each chunk's encoding, sample count and times after [`T0`].
fn describe_block(block: &Path) -> Vec<String> {
    let index = fs::read(block.join("index")).unwrap();
    assert_eq!(index[..5], [0xba, 0xaa, 0xd7, 0, 2]);
    let at = |offset: usize| Reader(&index[offset..]);
    let mut toc = at(index.len() - 52).checked(48);
    let [symbols, _, _, label_table, _, postings_table] = [(); 6].map(|()| toc.fixed(8));
    let symbols = at(symbols).table(Reader::str);
    assert!(symbols.is_sorted_by(|a, b| a < b) && at(label_table).table(|_| ()).is_empty());
    let mut lines = Vec::new();
    for (parts, name, value, list) in at(postings_table).table(|r| (r.fixed(1), r.str(), r.str(), r.uvarint())) {
        assert_eq!(parts, 2);
        for reference in at(list).table(|r| r.fixed(4)) {
            let mut entry = at(reference * 16);
            let length = entry.uvarint();
            let mut entry = entry.checked(length);
            let pairs = (0..entry.uvarint()).map(|_| (symbols[entry.uvarint()], symbols[entry.uvarint()]));
            let labels = Labels::from_pairs(pairs);
            lines.push(format!("{name}={value} {labels}{}", describe_chunks(block, entry)));
        }
    }
    lines
}

fn describe_chunks(block: &Path, mut entry: Reader) -> String {
    let (mut text, mut max_t, mut reference) = (String::new(), 0, 0);
    for i in 0..entry.uvarint() {
        // The zigzag form of a positive number is its double.
        let min_t = if i == 0 { entry.uvarint() / 2 - T0 as usize } else { max_t + entry.uvarint() };
        max_t = min_t + entry.uvarint();
        reference += if i == 0 { entry.uvarint() } else { entry.uvarint() / 2 };
        let segment = fs::read(block.join(format!("chunks/{:06}", (reference >> 32) + 1))).unwrap();
        assert_eq!(segment[..8], [0x85, 0xbd, 0x40, 0xdd, 1, 0, 0, 0]);
        let mut chunk = Reader(&segment[reference & 0xffff_ffff..]);
        let length = chunk.uvarint();
        let mut chunk = chunk.checked(length + 1);
        text += &format!(" {}:{}@{min_t}-{max_t}", chunk.fixed(1), chunk.fixed(2));
    }
    text
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

fn export_blocks(dir: &Path, series: &[Series]) -> (Vec<PathBuf>, Summary) {
    let mut exporter = to_tsdb(dir).unwrap();
    exporter.write(DAY, series).unwrap();
    (entries(dir), exporter.finish().unwrap())
}

fn block_bytes(block: &Path) -> [Vec<u8>; 4] {
    ["tombstones", "meta.json", "index", "chunks/000001"].map(|name| fs::read(block.join(name)).unwrap())
}

#[test]
fn a_tsdb_block_has_complete_postings_and_meta() {
    let dir = tempfile::tempdir().unwrap();
    let (blocks, summary) =
        export_blocks(dir.path(), &[floats(&[("Z", "z"), ("job", "a")], &[(T0 + 9, 1.0)]), mixed()]);
    let (z, m) = (r#"{Z="z", job="a"} 1:1@9-9"#, r#"m{job="a"} 1:2@0-1 3:1@2-2 3:1@4-4"#);
    let expected = [("=", z), ("=", m), ("Z=z", z), ("__name__=m", m), ("job=a", z), ("job=a", m)];
    assert_eq!(describe_block(&blocks[0]), expected.map(|(key, series)| format!("{key} {series}")));

    let files = block_bytes(&blocks[0]);
    assert_eq!(files[0], [0x01, 0x30, 0xba, 0x30, 1, 0, 0, 0, 0]);
    let ulid = blocks[0].file_name().unwrap().to_str().unwrap();
    assert_eq!((ulid.len(), &ulid[..10]), (26, "01HF84E400"));
    let meta = json!({
        "ulid": ulid, "minTime": T0, "maxTime": T0 + 10, "version": 1,
        "stats": {"numSamples": 5, "numSeries": 2, "numChunks": 4}, "compaction": {"level": 1, "sources": [ulid]},
    });
    assert_eq!(serde_json::from_slice::<Value>(&files[1]).unwrap(), meta);
    assert_eq!((summary.samples, summary.bytes), (5, files.concat().len() as u64));
    let custom = ("native histogram samples with custom buckets", 1);
    assert_eq!(left_out(&summary), [custom, ("start timestamps", 1)]);
}

#[test]
fn repeating_a_tsdb_export_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (blocks, _) = export_blocks(dir.path(), &[mixed()]);
    let bytes = block_bytes(&blocks[0]);
    assert_eq!(export_blocks(dir.path(), &[mixed()]).0, blocks);

    let unfinished = blocks[0].with_extension("tmp-for-creation");
    fs::rename(&blocks[0], &unfinished).unwrap();
    fs::write(unfinished.join("chunks/000002"), "rest").unwrap();
    assert_eq!(export_blocks(dir.path(), &[mixed()]).0, blocks);
    assert_eq!((block_bytes(&blocks[0]), entries(&blocks[0].join("chunks")).len()), (bytes, 1));

    let mut changed = mixed();
    changed.samples.values[0] = 2.5;
    assert_eq!(export_blocks(dir.path(), &[changed]).0.len(), 2);
}

#[test]
fn a_slice_without_exportable_samples_gives_no_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut series = floats(&[("__name__", "h")], &[]);
    series.samples.push_histogram(T0, Arc::new(custom_histogram()));
    assert!(export_blocks(&dir.path().join("new"), &[series]).0.is_empty());
}

#[test]
fn histograms_without_hints_share_a_chunk_until_a_bucket_falls() {
    let dir = tempfile::tempdir().unwrap();
    let mut series = floats(&[("__name__", "h")], &[]);
    for (t, (a, b)) in (T0..).zip([(1.0, 1.0), (2.0, 1.0), (2.0, 1.0), (1.0, 9.0), (2.0, 9.0)]) {
        series.samples.push_histogram(t, Arc::new(histogram(a, b)));
    }
    assert_eq!(describe_block(&export_blocks(dir.path(), &[series]).0[0])[0], "= h 3:3@0-2 3:2@3-4");
}

#[test]
fn chunks_continue_in_the_next_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mut exporter = tsdb::TsdbExporter::new(dir.path()).unwrap();
    exporter.segment_bytes = 128;
    let points: Vec<_> = (T0..T0 + 360).map(|t| (t, 1.0)).collect();
    exporter.write(DAY, &[floats(&[("__name__", "m")], &points)]).unwrap();
    let block = &entries(dir.path())[0];
    assert_eq!(describe_block(block)[0], "= m 1:120@0-119 1:120@120-239 1:120@240-359");
    let sizes: Vec<_> = entries(&block.join("chunks")).iter().map(|path| path.metadata().unwrap().len()).collect();
    assert!(sizes.len() == 2 && sizes.iter().all(|size| *size <= 128), "{sizes:?}");
}
