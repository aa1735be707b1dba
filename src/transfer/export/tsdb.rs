//! Writes each slice as a TSDB block: encodes it in memory, names it after its content, and publishes it by a rename.
//!
//! *Invariants:* a directory whose name is a ULID holds a complete, synced block, and is never changed.
//!
//! Source: Prometheus `tsdb/docs/format/`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde_json::json;
use xxhash_rust::xxh3::Xxh3;

use super::tsdb_chunks::{MAX_SEGMENT_BYTES, Segments, encode_samples};
use super::tsdb_index::{IndexedSeries, encode_index};
use super::{Error, Exporter, Series, Summary};
use metrolith_model::TimeRange;

/// Magic number, version 1, and the CRC of no entries.
const NO_TOMBSTONES: [u8; 9] = [0x01, 0x30, 0xba, 0x30, 1, 0, 0, 0, 0];

pub(super) struct TsdbExporter {
    dir: PathBuf,
    /// Size limit of a chunk file (segment): [`MAX_SEGMENT_BYTES`], except in tests.
    pub(super) segment_bytes: usize,
    summary: Summary,
}

impl TsdbExporter {
    pub(super) fn new(dir: &Path) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(failed("create the directory", dir))?;
        Ok(Self { dir: dir.to_owned(), segment_bytes: MAX_SEGMENT_BYTES, summary: Summary::default() })
    }

    /// Stores a block, given as paths within it and their contents, unless an earlier export has done so.
    fn publish(&self, ulid: &str, files: &[(String, Vec<u8>)]) -> Result<(), Error> {
        let target = self.dir.join(ulid);
        if target.join("meta.json").is_file() {
            return sync_directory(&self.dir);
        }
        // Prometheus does not load a directory with this suffix. An interrupted export may have left one.
        let temporary = self.dir.join(format!("{ulid}.tmp-for-creation"));
        if temporary.exists() {
            fs::remove_dir_all(&temporary).map_err(failed("remove the unfinished block", &temporary))?;
        }
        let chunks = temporary.join("chunks");
        fs::create_dir_all(&chunks).map_err(failed("create the directory", &chunks))?;
        for (name, bytes) in files {
            let path = temporary.join(name);
            let written = File::create(&path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
            written.map_err(failed("write", &path))?;
        }
        sync_directory(&chunks)?;
        sync_directory(&temporary)?;
        fs::rename(&temporary, &target).map_err(failed("rename the finished block to", &target))?;
        sync_directory(&self.dir)
    }
}

impl Exporter for TsdbExporter {
    fn write(&mut self, slice: TimeRange, series: &[Series]) -> Result<(), Error> {
        // The order of `Labels` is that of Prometheus' `labels.Compare`, which the index requires.
        debug_assert!(series.is_sorted_by(|a, b| a.labels < b.labels), "BUG: exported series are not sorted");
        let samples_before = self.summary.samples;
        let mut segments = Segments::new(self.segment_bytes);
        let mut indexed = Vec::new();
        for Series { labels, samples } in series {
            let chunks = encode_samples(samples, &mut segments, &mut self.summary);
            if !chunks.is_empty() {
                indexed.push(IndexedSeries { labels, chunks });
            }
        }
        if indexed.is_empty() {
            return Ok(());
        }
        let index = encode_index(&indexed).map_err(|_| {
            let reason = format!("the {} series of one day exceed a TSDB index; export fewer at once", indexed.len());
            Error::invalid(self.dir.display(), reason)
        })?;
        let mut files = vec![("index".to_owned(), index), ("tombstones".to_owned(), NO_TOMBSTONES.to_vec())];
        files.extend(segments.into_files());
        let ulid = ulid(slice.start, &files);
        files.push(("meta.json".to_owned(), meta(&ulid, &indexed, self.summary.samples - samples_before)));
        self.summary.bytes += files.iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>();
        self.publish(&ulid, &files)
    }

    fn finish(self: Box<Self>) -> Result<Summary, Error> {
        Ok(self.summary)
    }
}

/// A ULID with 48 bits of `start_ms` and, in place of the random part, 80 bits of a hash of the files.
fn ulid(start_ms: i64, files: &[(String, Vec<u8>)]) -> String {
    const CROCKFORD_DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let mut hash = Xxh3::new();
    files.iter().for_each(|(_, bytes)| hash.update(bytes));
    let bits = ((start_ms.clamp(0, (1 << 48) - 1) as u128) << 80) | (hash.digest128() >> 48);
    (0..26).rev().map(|digit| char::from(CROCKFORD_DIGITS[(bits >> (5 * digit)) as usize % 32])).collect()
}

/// The content of `meta.json`. The time range is that of the samples, not of the slice: Prometheus refuses to ingest
/// before the end of its newest block, and the slice of today may end in the future.
fn meta(ulid: &str, series: &[IndexedSeries], samples: u64) -> Vec<u8> {
    let chunks = || series.iter().flat_map(|series| &series.chunks);
    let meta = json!({
        "ulid": ulid,
        "minTime": chunks().map(|chunk| chunk.min_t).min(),
        "maxTime": chunks().map(|chunk| chunk.max_t.saturating_add(1)).max(),
        "stats": {"numSamples": samples, "numSeries": series.len(), "numChunks": chunks().count()},
        "compaction": {"level": 1, "sources": [ulid]},
        "version": 1,
    });
    format!("{meta:#}\n").into_bytes()
}

fn sync_directory(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync the directory", dir))
}

fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::io(format_args!("{action} {}", path.display()), source)
}
