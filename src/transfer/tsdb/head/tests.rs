//! Heads that are written by hand. `tests/e2e/transfer/heads.rs` reads those of a real Prometheus.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use super::chunk_files::HEADER;
use super::segment::PAGE_BYTES;
use super::{HeadFiles, TsdbHead, replay_arbitrary};
use crate::Series;
use crate::tsdb::Subset;
use metrolith_env::memory::Need;
use metrolith_env::memory::testing::with_room;
use metrolith_model::chunk::bits::{push_varint, push_zigzag};
use metrolith_model::chunk::prometheus::PrometheusEncoder;
use metrolith_model::{Labels, STALE_NAN_BITS, TimeRange};

const PAGE: usize = PAGE_BYTES as usize;

fn varints(numbers: &[i64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    numbers.iter().for_each(|n| push_zigzag(&mut bytes, *n));
    bytes
}

fn series(reference: u64, name: &str) -> Vec<u8> {
    [&[1][..], &reference.to_be_bytes(), b"\x01\x08__name__", &[name.len() as u8], name.as_bytes()].concat()
}

fn floats(reference: u64, samples: impl IntoIterator<Item = (i64, f64)>) -> Vec<u8> {
    let items = samples.into_iter().flat_map(|(t, v)| [varints(&[-1, t - 9]), v.to_be_bytes().into()].concat());
    [&[2][..], &(reference + 1).to_be_bytes(), &9u64.to_be_bytes(), &items.collect::<Vec<u8>>()].concat()
}

fn tombstone(reference: u64, min: i64, max: i64) -> Vec<u8> {
    [&[3][..], &reference.to_be_bytes(), &varints(&[min, max])].concat()
}

fn segment(compression: u8, records: &[Vec<u8>]) -> Vec<u8> {
    let mut out = Vec::new();
    for record in records {
        let packed = match compression {
            8 => snap::raw::Encoder::new().compress_vec(record).unwrap(),
            16 => zstd::encode_all(&record[..], 1).unwrap(),
            _ => record.clone(),
        };
        let mut rest = &packed[..];
        for number in 0.. {
            if PAGE - out.len() % PAGE < 7 {
                out.resize(out.len().next_multiple_of(PAGE), 0);
            }
            let data = rest.split_off(..rest.len().min(PAGE - out.len() % PAGE - 7)).unwrap();
            out.push(compression | [[3, 4], [2, 1]][usize::from(number == 0)][usize::from(rest.is_empty())]);
            out.extend([&(data.len() as u16).to_be_bytes()[..], &crc32c::crc32c(data).to_be_bytes(), data].concat());
            if rest.is_empty() {
                break;
            }
        }
    }
    out
}

fn chunk(reference: u64, flags: u8, times: &[i64]) -> Vec<u8> {
    let mut encoder = PrometheusEncoder::default();
    times.iter().for_each(|t| assert!(encoder.push_float(*t, 1.0).is_none()));
    let chunk = encoder.finish().unwrap();
    let mut out =
        [&reference.to_be_bytes()[..], &chunk.min_t.to_be_bytes(), &chunk.max_t.to_be_bytes(), &[flags]].concat();
    push_varint(&mut out, chunk.bytes.len() as u64);
    out.extend(chunk.bytes);
    out.extend(crc32c::crc32c(&out).to_be_bytes());
    out
}

/// Reads a head whose files are removed once they are open, as a running Prometheus may do.
fn read(files: &[(&str, Vec<u8>)], floor: i64) -> (Vec<Series>, String) {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in files {
        fs::create_dir_all(dir.path().join(Path::new(name).parent().unwrap())).unwrap();
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    let files = HeadFiles::open(dir.path()).unwrap().unwrap();
    drop(dir);
    let (head, mut all) =
        (TsdbHead::replay(&files, floor, &Labels::empty(), &Subset::default(), &mut |_| ()).unwrap(), Vec::new());
    let damage = head.read(TimeRange::all(), &mut |series| {
        assert!(series.samples.timestamps.iter().all(|t| head.times.contains(*t)));
        all.push(series);
        ControlFlow::Continue(())
    });
    (all, [damage.unwrap().examples, head.damage].concat().join("; "))
}

#[test]
fn half_of_a_head_fits_where_all_of_it_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let samples = |reference| floats(reference, (0..40_000).map(|t| (t, 1.0)));
    let records = [samples(1), series(1, "a"), series(2, "b"), samples(2), floats(3, [(1, 1.0)])];
    fs::create_dir(dir.path().join("wal")).unwrap();
    fs::write(dir.path().join("wal/00000000"), segment(0, &records)).unwrap();
    let (files, memory) = (HeadFiles::open(dir.path()).unwrap().unwrap(), with_room(1 << 20, Need::Growth));
    let all = Subset { memory: memory.clone(), ..Subset::default() };
    assert!(TsdbHead::replay(&files, 0, &Labels::empty(), &all, &mut |_| ()).is_err_and(|e| e.is_shortage()));
    for name in ["a", "b"] {
        let takes = |labels: &Labels| labels.metric() == name;
        let half = Subset { takes: Some(&takes), memory: memory.clone(), ..Subset::default() };
        let (head, mut found) =
            (TsdbHead::replay(&files, 0, &Labels::empty(), &half, &mut |_| ()).unwrap(), Vec::new());
        let mut each = |series: Series| {
            found.push((series.labels.metric().to_owned(), series.samples.len()));
            ControlFlow::Continue(())
        };
        head.read(TimeRange::all(), &mut each).unwrap();
        assert_eq!(found, [(name.to_owned(), 40_000)]);
        assert!(head.damage.concat().contains("lacks the labels of 1 series"));
    }
}

#[test]
fn a_head_has_what_prometheus_would_serve() {
    let ones = |reference, times: &[i64]| floats(reference, times.iter().map(|t| (*t, 1.0)));
    let wrong = segment(0, &[floats(1, [(99, 2.0)])]);
    let after_restart = [ones(2, &[50, 60]), series(2, "a"), tombstone(1, 60, 60), floats(2, [(50, 2.0), (45, 2.0)])];
    let evicted = [series(3, "a"), ones(3, &[70]), tombstone(3, i64::MIN, i64::MAX), vec![], vec![4, 9], vec![6, 9]];
    let chunks = [&HEADER[..], &chunk(1, 1, &[5, 10, 20]), &chunk(1, 0x81, &[1, 15]), &chunk(9, 0x81, &[1]), &[0; 99]];
    let files = [
        ("wal/checkpoint.00000001/00000000", wrong.clone()),
        ("wal/checkpoint.00000002/00000000", segment(0, &[series(1, "a"), ones(1, &[6, 20, 30])])),
        ("wal/checkpoint.00000004.tmp/00000000", wrong.clone()),
        ("wal/00000002", wrong),
        ("wal/00000003", segment(8, &after_restart)),
        ("wal/00000004", segment(16, &evicted)),
        ("wal/00000005", Vec::new()),
        ("wbl/00000007", segment(8, &[vec![5, 9], ones(1, &[25, 2, 15]), floats(1, [(2, 2.0), (50, 2.0)])])),
        ("chunks_head/000001", chunks.concat()),
    ];
    let (found, damage) = read(&files, 10);
    assert_eq!((found.len(), damage.as_str()), (1, ""));
    assert_eq!(found[0].samples.timestamps, [1, 2, 10, 15, 20, 25, 30, 50]);
    assert_eq!(found[0].samples.values, [1.0; 8]);
}

#[test]
fn only_an_unfinished_last_record_is_left_out_silently() {
    let long = || (1..9000).map(|t| (t, (t as f64).sqrt()));
    for compression in [0, 8, 16] {
        let bytes =
            segment(compression, &[series(1, "a"), floats(1, [(0, 0.0)]), floats(1, long()), floats(1, [(9000, 0.0)])]);
        let (whole, damage) = read(&[("wal/0", bytes.clone())], 0);
        assert!(damage.is_empty() && whole[0].samples.values[1..9000].iter().copied().eq(long().map(|(_, v)| v)));
        let check = |files: &[(&str, Vec<u8>)], samples: usize, reason: &str| {
            let (found, damage) = read(files, 0);
            assert_eq!(found[0].samples.len(), samples);
            assert!(damage.contains(reason) && damage.is_empty() == reason.is_empty(), "{damage}");
        };
        let next = || segment(0, &[series(2, "b")]);
        for cut in [500, PAGE, PAGE + 3] {
            check(&[("wal/0", bytes[..cut].into())], 1, "");
            check(&[("wal/0", bytes[..cut].into()), ("wal/1", next())], 1, "ends within a record");
        }
        let mut flipped = bytes.clone();
        flipped[500] ^= 1;
        check(&[("wal/0", flipped)], 2, "wrong CRC");
        check(&[("wal/0", bytes.clone()), ("wal/2", next())], 9001, "segments 1 to 1 are missing");
        check(&[("wal/0", bytes.clone()), ("wal/1", segment(0, &[vec![99]]))], 9001, "type 99");
        check(&[("wal/0", bytes), ("wbl/0", segment(0, &[floats(7, [(1, 1.0)])]))], 9001, "lacks the labels");
    }
}

#[test]
fn every_type_of_sample_is_read() {
    let doubles = |values: &[f64]| values.iter().flat_map(|v| v.to_be_bytes()).collect::<Vec<u8>>();
    // The sum is 2.5, and the buckets are 3 and 1.
    let histogram = |is_integer: bool, schema: i64| {
        let (counts, buckets) =
            if is_integer { (vec![0, 4], varints(&[3, -2])) } else { (doubles(&[0.0, 4.0]), doubles(&[3.0, 1.0])) };
        let bounds = if schema == -53 { [vec![1], doubles(&[7.0])].concat() } else { Vec::new() };
        [varints(&[0, schema]), doubles(&[0.0]), counts, doubles(&[2.5]), vec![1, 0, 2, 0, 2], buckets, vec![0], bounds]
            .concat()
    };
    for (kind, is_integer, schema) in
        [(7, true, 1), (8, false, 1), (9, true, -53), (10, false, -53), (11, false, 0), (12, true, -53), (13, false, 1)]
    {
        let value = if kind == 11 { doubles(&[2.5]) } else { histogram(is_integer, schema) };
        let (base, prefixes, starts) = match kind {
            ..11 => ([1u64, 10].map(u64::to_be_bytes).concat(), [0, 1, 2, 3].map(|dt| varints(&[0, dt])), [0; 4]),
            _ => (Vec::new(), [varints(&[1, 10, 5]), vec![0, 2, 2, 4], vec![0, 4, 1], vec![0, 6, 0]], [5, 7, 7, 0]),
        };
        let record = [vec![kind], base, prefixes.join(&value[..]), value].concat();
        (1..=record.len()).for_each(|len| replay_arbitrary(&record[1..len]));
        let (found, damage) = read(&[("wal/0", segment(0, &[series(1, "a"), record]))], 0);
        let samples = &found[0].samples;
        assert_eq!(
            (&samples.timestamps[..], &samples.values[..], &*damage),
            (&[10, 11, 12, 13][..], &[2.5; 4][..], "")
        );
        assert_eq!([0, 1, 2, 3].map(|at| samples.start(at)), starts);
        let shape =
            samples.histogram(3).map(|h| (h.integer, i64::from(h.schema), h.positive.clone(), h.custom_values.len()));
        assert_eq!(shape, (kind != 11).then(|| (is_integer, schema, vec![3.0, 1.0], usize::from(schema == -53))));
    }
}

#[test]
fn only_a_stale_marker_may_have_the_marker_as_its_count() {
    let mut as_integer = vec![0];
    push_varint(&mut as_integer, STALE_NAN_BITS);
    let as_float = [0, STALE_NAN_BITS].map(u64::to_be_bytes).concat();
    for (kind, counts) in [(7, as_integer), (8, as_float)] {
        for (sum, is_marker) in [(STALE_NAN_BITS, true), (f64::NAN.to_bits(), false)] {
            let base = [1u64, 10].map(u64::to_be_bytes).concat();
            let record = [vec![kind], base, vec![0; 12], counts.clone(), sum.to_be_bytes().into(), vec![0; 4]].concat();
            let (found, damage) = read(&[("wal/0", segment(0, &[series(1, "a"), floats(1, [(5, 1.0)]), record]))], 0);
            let last = found[0].samples.histogram(found[0].samples.len() - 1);
            assert_eq!((last.is_some_and(|h| h.is_stale()), damage.is_empty()), (is_marker, is_marker), "{damage}");
        }
    }
}
