//! Tests of blocks whose rows are ordered by stripe.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use metrolith_model::hours::{Aggregates, summarise};

async fn written(series: &[Series], version: Version) -> BlockReader {
    let options = WriterOptions { page_rows: 8, slice_ms: 240 * HOUR, ..options() };
    let mut writer = BlockWriter::with_version(options, version, Scratch::default()).unwrap();
    for (i, s) in series.iter().enumerate() {
        let mut hours = Vec::new();
        summarise(&s.samples, &mut hours);
        let input = SeriesInput { labels: &s.labels, hash: hash(i), samples: &s.samples, exemplars: &[] };
        writer.push_with_hours(input, &hours).unwrap();
    }
    open(&writer.finish().unwrap()).await
}

/// A large metric between two small ones, with rows of every form and of different lengths, in two slices.
fn varied() -> Vec<Series> {
    let series = |n: usize| {
        let mut samples = Columns::default();
        for i in 0..30 + n % 23 {
            let value = (hash(100 * n + i) >> 40) as f64;
            let value = if n % 3 == 1 { value.sqrt() } else { value };
            let t = START + i as i64 * HOUR / 3 + if i > 32 { 240 * HOUR } else { 0 };
            samples.push_float(t, if (n + i) % 61 == 1 { stale_nan() } else { value });
            samples.set_last_start(if n % 4 == 1 && i % 5 > 1 { START - n as i64 } else { 0 });
        }
        let metric = ["a", "b", "c"][usize::from(n >= 5) + usize::from(n >= 295)];
        new_series(&[("__name__", metric), ("pod", &format!("{n:03}"))], samples)
    };
    (0..300).map(series).collect()
}

#[tokio::test]
async fn striped_rows_can_be_read_in_any_order_and_repeatedly() {
    let series = varied();
    let (plain, striped) = (written(&series, Version::V1).await, written(&series, Version::V2).await);
    for divisor in [1u64, 3] {
        let is_wanted = |hash: u64| hash.is_multiple_of(divisor);
        let found = striped.select_hashes(&[], TimeRange::all().into(), is_wanted, &|_| Ok(())).await.unwrap();
        let expected: Vec<usize> = (0..series.len()).filter(|n| is_wanted(hash(*n))).collect();
        let count = expected.len();
        assert_eq!(found.len(), count);
        for at in (0..count).chain((0..count).rev()).chain((0..count).map(|n| n * n % count)) {
            assert_eq!(bits(&found[at].clone().samples().unwrap()), bits(&series[expected[at]].samples), "{at}");
        }
    }
    for (found, expected) in
        striped.read_rollup(0..300).await.unwrap().iter().zip(plain.read_rollup(0..300).await.unwrap())
    {
        assert_eq!(format!("{:?}", found.hours), format!("{:?}", expected.hours), "{}", found.labels);
    }
}

/// The bytes that a node allocates for the samples, and for the hours, of one of twelve shards.
async fn bytes_of_a_shard(reader: &BlockReader) -> [usize; 2] {
    let (bytes, is_wanted) = (AtomicUsize::new(0), |hash: u64| hash / (u64::MAX / 12) == 5);
    let admit = |n: usize| -> Result<()> {
        bytes.fetch_add(n, Ordering::Relaxed);
        Ok(())
    };
    let selection = HourSelection { samples: TimeRange::all().into(), aggregates: Aggregates::ALL };
    reader.select_hashes(&[], selection.samples, is_wanted, &admit).await.unwrap();
    let of_samples = bytes.swap(0, Ordering::Relaxed);
    // Decoding takes the same memory in any order of rows, so select few hours.
    let selection = HourSelection { samples: TimeRange::new(START, START).into(), ..selection };
    reader.select_hours(&[], selection, is_wanted, &admit).await.unwrap();
    [of_samples, bytes.load(Ordering::Relaxed)]
}

#[tokio::test]
async fn a_shard_is_read_without_the_pages_of_the_others() {
    let series = |n: usize| {
        let mut samples = Columns::default();
        (0..100).for_each(|i: usize| samples.push_float(START + i as i64 * HOUR, (hash(100 * n + i) as f64).sqrt()));
        new_series(&[("__name__", "a"), ("pod", &format!("{n:03}"))], samples)
    };
    let series: Vec<Series> = (0..200).map(series).collect();
    let plain = bytes_of_a_shard(&written(&series, Version::V1).await).await;
    let striped = bytes_of_a_shard(&written(&series, Version::V2).await).await;
    assert!(2 * striped[0] < plain[0] && 2 * striped[1] < plain[1], "{striped:?} against {plain:?}");
}
