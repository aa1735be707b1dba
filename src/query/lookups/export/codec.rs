//! Encodes the series of an export's page.
//!
//! ```text
//! series  labels | number of chunks | chunks | number of histograms | (position, histogram)…
//!         | number of exemplars | (time, value, labels)…
//! ```
//!
//! The chunks have the format of heads, come in any order, and have all samples: a histogram appears there as its sum.
//! Labels are in canonical form.
//!
//! *Invariants:* a series round-trips bit for bit. Chunks of histograms would lose reset hints.
//!
//! *Not here:* choosing the series, compression (`page`).

use std::borrow::Borrow;
use std::sync::Arc;

use super::scan::{Encoded, StoredSeries, WholeSeries};
use metrolith_model::chunk::{self, Chunk, ChunkCursor};
use metrolith_model::codec::{ByteReader, Malformed, put_f64, put_str, put_varint, put_zigzag};
use metrolith_model::error::{Error, Kind};
use metrolith_model::histogram::codec::{put_histogram, read_histogram};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Columns, Exemplar, Histogram, Labels, TimeRange};

/// A chunk must span less than 2³² ms.
const CHUNK_MS: i64 = 28 * DAY_MS;

/// Appends a series, unless it has neither samples nor exemplars. Returns the bytes that were decoded for that.
pub(super) fn put_stored(out: &mut Vec<u8>, series: StoredSeries) -> Result<usize, Error> {
    if let [(_, Encoded::Head(cursor))] = series.samples.as_slice()
        && !cursor.is_empty()
        && cursor.is_whole_float_chunks()
    {
        put_fields(out, &series.labels, &Vec::from_iter(cursor.chunks()), &[], &series.exemplars);
        return Ok(0);
    }
    let Some(series) = series.decode()? else { return Ok(0) };
    let decoded_bytes = series.bytes();
    put_decoded(out, series).map(|()| decoded_bytes)
}

fn put_decoded(out: &mut Vec<u8>, series: WholeSeries) -> Result<(), Error> {
    let WholeSeries { labels, mut samples, exemplars } = series;
    let histograms = std::mem::take(&mut samples.histograms);
    let chunks = chunk::split(&samples, CHUNK_MS);
    let chunks =
        chunks.ok_or_else(|| Error::new(Kind::Internal, format!("BUG: no chunks hold the floats of {labels}")))?;
    put_fields(out, &labels, &chunks, &histograms, &exemplars);
    Ok(())
}

fn put_fields(
    out: &mut Vec<u8>,
    labels: &Labels,
    chunks: &[impl Borrow<Chunk>],
    histograms: &[(u32, Arc<Histogram>)],
    exemplars: &[Exemplar],
) {
    put_str(out, labels.canonical());
    put_varint(out, chunks.len() as u64);
    chunks.iter().for_each(|chunk| chunk.borrow().write(out));
    put_varint(out, histograms.len() as u64);
    for (position, histogram) in histograms {
        put_varint(out, u64::from(*position));
        put_histogram(out, histogram);
    }
    put_varint(out, exemplars.len() as u64);
    for Exemplar { labels, value, t } in exemplars {
        put_zigzag(out, *t);
        put_f64(out, *value);
        put_str(out, labels.canonical());
    }
}

pub(super) fn read_series(r: &mut ByteReader<'_>) -> Result<WholeSeries, Malformed> {
    let labels = read_labels(r)?;
    let mut chunks = Vec::new();
    for _ in 0..r.count("chunks")? {
        chunks.push(Chunk::from_bytes(r.part("chunk")?.rest()).map_err(|_| r.malformed("chunk"))?);
    }
    let mut samples = Columns::default();
    ChunkCursor::new(chunks, TimeRange::all()).read_into(&mut samples).map_err(|_| r.malformed("chunks"))?;
    for _ in 0..r.count("histograms")? {
        let free = samples.histograms.last().map_or(0, |(last, _)| last + 1)..samples.len() as u32;
        let position = u32::try_from(r.varint("position")?).ok().filter(|position| free.contains(position));
        samples.histograms.push((position.ok_or(r.malformed("position"))?, Arc::new(read_histogram(r)?)));
    }
    let mut exemplars = Vec::new();
    for _ in 0..r.count("exemplars")? {
        exemplars.push(Exemplar { t: r.zigzag("time")?, value: r.f64("value")?, labels: read_labels(r)? });
    }
    Ok(WholeSeries { labels, samples, exemplars })
}

fn read_labels(r: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
    Labels::from_canonical(r.str("labels")?).ok_or(r.malformed("labels"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use metrolith_model::{ResetHint, stale_nan};

    #[test]
    fn the_chunks_of_a_head_are_copied_only_if_they_are_what_a_query_reads() {
        let chunk = |times: &[i64], value: f64| {
            let mut samples = Columns::default();
            times.iter().for_each(|t| samples.push_float(*t, value));
            chunk::split(&samples, CHUNK_MS).unwrap().remove(0)
        };
        let (early, late, across) = (chunk(&[1, 2], 1.0), chunk(&[3, 4], 2.0), chunk(&[2, 3], 3.0));
        for (chunks, end, is_copied, values) in [
            ([&early, &late], 4, true, &[1.0, 1.0, 2.0, 2.0][..]),
            ([&early, &late], 3, false, &[1.0, 1.0, 2.0]),
            ([&early, &across], 4, false, &[1.0, 1.0, 3.0]),
            ([&early, &late], 0, true, &[]),
        ] {
            let cursor = ChunkCursor::new(chunks.map(Chunk::clone), TimeRange::new(0, end));
            let samples = [((0, 0), Encoded::Head(cursor))].into_iter().collect();
            let (labels, mut bytes) = (Labels::from_pairs([("__name__", "m")]), Vec::new());
            let decoded_bytes = put_stored(&mut bytes, StoredSeries { labels, samples, exemplars: Vec::new() });
            assert_eq!((decoded_bytes.unwrap() == 0, bytes.is_empty()), (is_copied, values.is_empty()));
            let found = read_series(&mut ByteReader::new(&bytes));
            assert_eq!(found.map_or(Vec::new(), |series| series.samples.values), values);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_series_round_trips_and_is_refused_if_cut(
            cells in prop::collection::vec((prop_oneof![1..400i64, Just(60 * DAY_MS)], 0..9u8, any::<u64>()), 0..30),
        ) {
            let (mut samples, mut exemplars, mut t) = (Columns::default(), Vec::new(), -5000);
            for (gap, kind, bits) in cells {
                t += gap;
                let histogram = Histogram { sum: gap as f64, reset_hint: ResetHint::from_u8(kind), ..Histogram::default() };
                match kind {
                    0..4 => samples.push_histogram(t, Arc::new(histogram)),
                    4 => samples.push_float(t, stale_nan()),
                    5 => samples.push_float(t, f64::from_bits(bits)),
                    _ => samples.push_float(t, gap as f64 / 10.0),
                }
                samples.set_last_start(if bits % 4 == 0 { t - 7 } else { 0 });
                exemplars.extend((bits % 5 == 0).then(|| Exemplar { labels: Labels::from_pairs([("id", "7")]), value: 0.5, t }));
            }
            let series = WholeSeries { labels: Labels::from_pairs([("__name__", "m")]), samples, exemplars };
            let mut bytes = Vec::new();
            put_decoded(&mut bytes, series.clone()).unwrap();
            let essence = |WholeSeries { labels, samples: c, exemplars }| {
                let rows = Vec::from_iter((0..c.len()).map(|i| (c.timestamps[i], c.values[i].to_bits(), c.start(i))));
                (labels, rows, c.histograms, exemplars)
            };
            prop_assert_eq!(essence(read_series(&mut ByteReader::new(&bytes)).unwrap()), essence(series));
            prop_assert!((0..bytes.len()).all(|len| read_series(&mut ByteReader::new(&bytes[..len])).is_err()));
        }
    }
}
