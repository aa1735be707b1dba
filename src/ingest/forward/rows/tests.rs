//! Tests that rows round-trip and that arbitrary bytes are handled safely.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::limits::series_budget::SeriesBudget;
use metrolith_fixtures::golden::golden;
use metrolith_model::labels::series_hash;
use metrolith_model::{ExemplarRow, Histogram, Labels, MetadataRow, MetricType, TenantId};

const TENANT: &str = "team-a";

/// Samples (timestamp, bits of the value, start), histograms (timestamp, count) and exemplar timestamps of a series.
type Content = (Vec<(i64, u64, i64)>, Vec<(i64, u32)>, Vec<i64>);

fn batch(series: &[(Vec<(String, String)>, Content)], metadata: &[String]) -> Batch {
    let mut b = Batch::default();
    for (pairs, (samples, histograms, exemplars)) in series {
        let labels = Labels::from_pairs(pairs.iter().map(|(n, v)| (n, v)));
        let at = |table: usize| table as u32;
        let from = (at(b.labels.len()), at(b.samples.len()), at(b.histograms.len()), at(b.exemplars.len()));
        b.labels.push_str(labels.canonical());
        let sample = |&(t, bits, start)| SampleRow { t, v: f64::from_bits(bits), start };
        b.samples.extend(samples.iter().map(sample));
        b.histograms.extend(histograms.iter().map(|&(t, count)| {
            let count = f64::from(count);
            let h = Histogram { integer: true, zero_count: count, count, sum: 0.5, ..Histogram::default() };
            HistogramRow { t, h: Arc::new(h), start: t / 2 }
        }));
        let exemplar = |&t| ExemplarRow { t, v: 0.5, labels: Labels::from_pairs([("trace_id", "x")]) };
        b.exemplars.extend(exemplars.iter().map(exemplar));
        b.series.push(SeriesRow {
            labels: from.0..at(b.labels.len()),
            hash: series_hash(TENANT, labels.canonical()),
            samples: from.1..at(b.samples.len()),
            histograms: from.2..at(b.histograms.len()),
            exemplars: from.3..at(b.exemplars.len()),
        });
    }
    b.metadata.extend(metadata.iter().map(|help| MetadataRow {
        metric: "up".into(),
        kind: MetricType::Gauge,
        help: help.as_str().into(),
        unit: "".into(),
    }));
    b
}

fn packed(batch: &Batch, rows: &[u32]) -> PackedRows {
    let (tenant, budget) = (TenantId::new(TENANT).unwrap(), Arc::new(SeriesBudget::default()));
    let request = IngestRequest {
        tenant: &tenant,
        batch,
        out_of_order_ms: 77,
        budget: &budget,
        series_limit: 0,
        quotas: None,
        accepts_new_series: true,
        series_out_of_order_ms: None,
    };
    let metadata: Vec<u32> = (0..batch.metadata.len() as u32).collect();
    pack(request, GroupId(1), rows, &metadata).unwrap()
}

fn unpack_and_decode(packed: PackedRows) -> Result<Batch, Malformed> {
    let bytes = unpack(packed.bytes, packed.uncompressed)?;
    let mut batch = Batch::default();
    ForwardedRows::read(&bytes)?.decode(&mut batch)?;
    Ok(batch)
}

/// The contents of a series, independent of its position in the batch.
fn contents_of(batch: &Batch, row: &SeriesRow) -> impl PartialEq + std::fmt::Debug + use<> {
    let samples: Vec<_> = batch.samples_of(row).iter().map(|s| (s.t, s.v.to_bits(), s.start)).collect();
    (
        batch.labels_of(row).to_owned(),
        row.hash,
        samples,
        batch.histograms_of(row).to_vec(),
        batch.exemplars_of(row).to_vec(),
    )
}

fn content() -> impl Strategy<Value = Content> {
    let samples = prop::collection::vec((any::<i64>(), any::<u64>(), prop_oneof![Just(0i64), any::<i64>()]), 0..4);
    (samples, prop::collection::vec((any::<i64>(), any::<u32>()), 0..3), prop::collection::vec(any::<i64>(), 0..3))
}

proptest! {
    #[test]
    fn rows_round_trip(
        series in prop::collection::vec((prop::collection::vec(("[ab\u{e4}\u{e5}]{1,3}", ".{0,140}"), 0..4), content()), 0..12),
        metadata in prop::collection::vec(".{0,9}", 0..3),
        omit_mask in any::<u16>(),
    ) {
        let batch = batch(&series, &metadata);
        let rows: Vec<u32> = (0..series.len() as u32).filter(|n| omit_mask >> n & 1 == 0).collect();
        let packed = packed(&batch, &rows);
        let bytes = unpack(packed.bytes.clone(), packed.uncompressed).unwrap();
        let header = ForwardedRows::read(&bytes).unwrap();
        prop_assert_eq!((header.tenant(), header.out_of_order_ms()), (TENANT, 77));
        let decoded = unpack_and_decode(packed).unwrap();
        let sent: Vec<_> = rows.iter().map(|n| contents_of(&batch, &batch.series[*n as usize])).collect();
        prop_assert_eq!(decoded.series.iter().map(|row| contents_of(&decoded, row)).collect::<Vec<_>>(), sent);
        prop_assert_eq!(decoded.metadata, batch.metadata);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), uncompressed in 0u64..600) {
        let _ = unpack_and_decode(PackedRows { bytes: bytes.clone().into(), uncompressed });
        let mut versioned = vec![VERSION];
        versioned.extend(bytes);
        let _ = unpack_and_decode(PackedRows { bytes: versioned.into(), uncompressed: 0 });
    }

    #[test]
    fn corrupt_rows_are_rejected_or_decode_to_a_valid_batch(
        series in prop::collection::vec((prop::collection::vec(("[a-c]{1,3}", "[a-z]{0,9}"), 1..4), content()), 1..6),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let batch = batch(&series, &[]);
        let rows: Vec<u32> = (0..series.len() as u32).collect();
        let packed = packed(&batch, &rows);
        let mut bytes = packed.bytes.to_vec();
        damage.iter().for_each(|(at, byte)| { let at = at.index(bytes.len()); bytes[at] = *byte });
        if let Ok(decoded) = unpack_and_decode(PackedRows { bytes: bytes.into(), uncompressed: packed.uncompressed }) {
            for row in &decoded.series {
                prop_assert!(is_canonical(decoded.labels_of(row)));
                contents_of(&decoded, row);
            }
        }
    }
}

fn scrape(series: usize) -> Batch {
    let content: Content = (vec![(1_700_000_000_000, 1.5f64.to_bits(), 0)], vec![], vec![]);
    let pair = |n: &str, v: String| (n.to_owned(), v);
    let labels =
        |n| vec![pair("__name__", "up".into()), pair("env", "production".into()), pair("pod", format!("pod-{n}"))];
    batch(&(0..series).map(|n| (labels(n), content.clone())).collect::<Vec<_>>(), &[])
}

#[test]
fn only_large_payloads_are_compressed() {
    let batch = scrape(2000);
    let all: Vec<u32> = (0..2000).collect();
    let (many, few) = (packed(&batch, &all), packed(&batch, &all[..20]));
    assert_eq!(few.uncompressed, 0);
    assert!(many.bytes.len() * 2 < many.uncompressed as usize, "{} of {}", many.bytes.len(), many.uncompressed);
    assert_eq!(unpack_and_decode(many).unwrap().series.len(), 2000);
}

#[test]
fn wrong_declared_lengths_are_rejected_before_allocating() {
    let batch = scrape(2000);
    let all: Vec<u32> = (0..2000).collect();
    let good = packed(&batch, &all);
    for uncompressed in [good.uncompressed - 1, good.uncompressed + 1, u64::MAX] {
        assert_eq!(unpack_and_decode(PackedRows { uncompressed, ..good.clone() }).unwrap_err().what, "compressed rows");
    }
    let mut bytes = vec![VERSION];
    put_varint(&mut bytes, MAX_BYTES as u64 + 1);
    assert_eq!(ForwardedRows::read(&bytes).err().unwrap().what, "label bytes");
}

#[test]
fn labels_longer_than_declared_are_rejected() {
    // Front coding can expand greatly: 200 rows share 1,000 bytes.
    let (mut front_coded, label) = (Vec::new(), Labels::from_pairs([("a", "b".repeat(1000))]));
    for n in 0..200 {
        let labels = label.canonical().as_bytes();
        let shared = if n == 0 { 0 } else { labels.len() };
        put_varint(&mut front_coded, shared as u64);
        put_varint(&mut front_coded, (labels.len() - shared) as u64);
        front_coded.extend_from_slice(&labels[shared..]);
    }
    let read = |declared_bytes: usize| {
        let mut bytes = vec![VERSION];
        put_varint(&mut bytes, declared_bytes as u64);
        put_varint(&mut bytes, 200);
        put_varint(&mut bytes, front_coded.len() as u64);
        bytes.extend_from_slice(&front_coded);
        bytes.extend(SectionBuilder::default().finish(TENANT, 0));
        ForwardedRows::read(&bytes).unwrap().decode(&mut Batch::default())
    };
    let total_bytes = 200 * label.canonical().len();
    assert!(read(total_bytes).is_ok());
    assert_eq!(read(total_bytes - 1).unwrap_err().what, "labels of a row");
}

#[test]
fn reads_rows_of_the_previous_release() {
    let pairs = |pod: &str| vec![("__name__".to_owned(), "up".to_owned()), ("pod".to_owned(), pod.to_owned())];
    let content: Content = (vec![(1_700_000_000_000, 1.5f64.to_bits(), 9)], vec![(4, 2)], vec![5]);
    let batch = batch(&[(pairs("a-1"), content.clone()), (pairs("a-2"), content)], &["is it".to_owned()]);
    let packed = packed(&batch, &[0, 1]);
    assert_eq!(packed.uncompressed, 0);
    let golden_bytes = golden("rows_1.bin", &packed.bytes);
    let decoded = unpack_and_decode(PackedRows { bytes: golden_bytes.into(), uncompressed: 0 }).unwrap();
    let all = |batch: &Batch| batch.series.iter().map(|row| contents_of(batch, row)).collect::<Vec<_>>();
    assert_eq!((all(&decoded), &decoded.metadata), (all(&batch), &batch.metadata));
}
