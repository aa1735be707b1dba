//! Joins newly sealed float chunks with their predecessors, in an encoding that is smaller and faster to read.
//!
//! *Terms:* a *run* is neighbours in a series' list of sealed chunks that become one chunk.
//!
//! *Flow:* take a batch of runs from the head, join each without holding its lock, and put the results back.
//!
//! *Invariants:* repacking changes no sample and no verdict, so each replica does it on its own, at any time. A run
//! that has changed in the meantime is not replaced.
//!
//! *Not here:* the encoding (`chunk::join`), when to repack (`node::background`).

use hashbrown::HashMap;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::core::Head;
use super::series::{HeadChunk, MemSeries};
use super::window::window_of;
use metrolith_model::Columns;
use metrolith_model::chunk::{Chunk, ChunkKind, Error, join};

/// Runs per batch, after which no further series is added. Taking or returning them takes under a millisecond.
const BATCH_RUNS: usize = 1024;

/// A run has at most this many samples, or one chunk: a window at 15 s. Every join encodes all its samples again.
const MAX_RUN_SAMPLES: usize = 512;

type Run = SmallVec<Chunk, 2>;

/// Runs to join, with the ids of their series.
#[derive(Debug)]
pub struct RepackBatch(Vec<(u32, Run)>);

/// Series ids, each with a run and its replacement.
#[derive(Debug)]
pub struct RepackedChunks(Vec<(u32, Run, Chunk)>);

/// Lets equal chunks share their memory. The series of a target have the same timestamps, and many stay at 0 or 1.
/// [`Head::bytes`] still counts each of them.
#[derive(Default)]
pub(super) struct EqualChunks(HashMap<u64, Chunk>);

impl EqualChunks {
    pub(super) fn share(&mut self, chunk: Chunk) -> Chunk {
        let first = self.0.entry(xxh3_64(chunk.bytes())).or_insert_with(|| chunk.clone());
        if first.bytes() == chunk.bytes() { first.clone() } else { chunk }
    }
}

impl RepackBatch {
    /// Joins the runs that become smaller.
    pub fn convert(self) -> Result<RepackedChunks, Error> {
        let (mut converted, mut scratch) = (Vec::with_capacity(self.0.len()), Columns::default());
        let mut equal = EqualChunks::default();
        for (id, mut run) in self.0 {
            let mut joined = join(&run, &mut scratch)?;
            // The new samples may not fit the old ones: one stale marker among decimals is enough.
            if joined.is_none() && run.len() > 1 {
                run.remove(0);
                joined = join(&run, &mut scratch)?;
            }
            converted.extend(joined.map(|joined| (id, run, equal.share(joined))));
        }
        Ok(RepackedChunks(converted))
    }
}

impl MemSeries {
    /// The runs that contain a chunk which starts at or after `from`, and has not been repacked.
    fn runs(&self, from: i64) -> impl Iterator<Item = Run> {
        let mut rest = &*self.sealed;
        let all = std::iter::from_fn(move || {
            let mut samples = rest.first()?.chunk.len();
            let followers = rest.windows(2).take_while(|pair| {
                samples += pair[1].chunk.len();
                samples <= MAX_RUN_SAMPLES && may_join(&pair[0], &pair[1])
            });
            let len = 1 + followers.count();
            rest.split_off(..len)
        });
        let is_new = move |sealed: &HeadChunk| sealed.chunk.first_t() >= from && sealed.chunk.is_row_floats();
        all.filter(move |run| run.iter().any(is_new)).map(|run| run.iter().map(|s| s.chunk.clone()).collect())
    }

    /// Replaces a run with one chunk, and returns its generation. Returns `None` if the series no longer has the run.
    fn replace_run(&mut self, run: &[Chunk], joined: &Chunk) -> Option<u32> {
        let is_run = |sealed: &[HeadChunk]| sealed.iter().zip(run).all(|(sealed, chunk)| sealed.chunk.is_same(chunk));
        let at = self.sealed.windows(run.len()).rposition(is_run)?;
        // The last chunk of the run already has the right end.
        self.sealed[at + run.len() - 1].chunk = joined.clone();
        self.sealed.drain(at..at + run.len() - 1);
        self.sealed.shrink_to_fit();
        Some(self.sealed[at].generation)
    }
}

fn may_join(earlier: &HeadChunk, later: &HeadChunk) -> bool {
    let key = |sealed: &HeadChunk| (sealed.chunk.kind(), window_of(sealed.chunk.first_t()), sealed.generation);
    earlier.chunk.kind() == ChunkKind::Float
        && key(earlier) == key(later)
        && earlier.chunk.last_t() < later.chunk.first_t()
}

impl Head {
    /// Whether a series has sealed a chunk since it was last in a batch.
    pub fn needs_repacking(&self) -> bool {
        !self.to_repack.is_empty()
    }

    pub fn take_repack_batch(&mut self) -> RepackBatch {
        let mut runs = Vec::new();
        for _ in 0..BATCH_RUNS {
            let Some((id, from)) = self.to_repack.pop_first() else { break };
            runs.extend(self.series_by_id(id).into_iter().flat_map(|series| series.runs(from)).map(|run| (id, run)));
            if runs.len() >= BATCH_RUNS {
                break;
            }
        }
        RepackBatch(runs)
    }

    /// Replaces runs with their joined form. The caller drops the old chunks with `repacked`, outside the lock.
    pub fn put_repacked(&mut self, repacked: &RepackedChunks) {
        for (id, run, joined) in &repacked.0 {
            let Some(series) = self.ids.get(*id).and_then(|slot| self.slab.get_mut(slot)) else { continue };
            let generation =
                series.counted((&mut self.series_bytes, &mut self.tenants), |it| it.replace_run(run, joined));
            let Some((generation, window)) = generation.zip(window_of(joined.first_t())) else { continue };
            let run_bytes: usize = run.iter().map(|chunk| chunk.bytes().len()).sum();
            self.windows.subtract_bytes(window, generation, run_bytes.saturating_sub(joined.bytes().len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::HeadOptions;
    use metrolith_model::time::WINDOW_MS;
    use metrolith_model::{Labels, SeriesId, TenantId, TimeRange, stale_nan};

    #[test]
    fn a_chunk_that_stays_as_it_is_is_in_one_batch_only() {
        let (mut head, id) = head_with_a_series();
        let mut batches = Vec::new();
        for windows in [0..2, 2..5, 5..6] {
            for t in windows.flat_map(|window| [window * WINDOW_MS, window * WINDOW_MS + 1]) {
                head.append_float(id, t, 1.0, 0, i64::MAX);
            }
            let RepackBatch(chunks) = head.take_repack_batch();
            batches.push(chunks.iter().map(|(_, run)| run[0].first_t() / WINDOW_MS).collect::<Vec<_>>());
        }
        assert_eq!(batches, [vec![0], vec![1, 2, 3], vec![4]]);
    }

    fn head_with_a_series() -> (Head, SeriesId) {
        let mut head = Head::new(HeadOptions::default(), 0);
        let id = head.get_or_create(&TenantId::anonymous(), 1, Labels::from_pairs([("a", "b")]).canonical());
        (head, id)
    }

    fn busy_counter(i: i64) -> f64 {
        (1000 * i + i * i % 97) as f64 / 100.0
    }

    /// Appends a sample every `interval_ms` for two windows and a half, and repacks after each.
    fn scraped(interval_ms: i64, value: impl Fn(i64) -> f64) -> Head {
        let (mut head, id) = head_with_a_series();
        let count = 5 * WINDOW_MS / 2 / interval_ms;
        for i in 0..count {
            head.append_float(id, i * interval_ms, value(i), 0, i64::MAX);
            let repacked = head.take_repack_batch().convert().unwrap();
            head.put_repacked(&repacked);
        }
        head.check_invariants();
        let expected: Vec<u64> = (0..count).map(|i| value(i).to_bits()).collect();
        assert_eq!(samples(&head).values.iter().map(|v| v.to_bits()).collect::<Vec<_>>(), expected);
        head
    }

    fn samples(head: &Head) -> Columns {
        let (series, mut out) = (head.select(&TenantId::anonymous(), &[], TimeRange::all()), Columns::default());
        series.into_iter().for_each(|series| series.into_cursor().read_into(&mut out).unwrap());
        out
    }

    fn sealed(head: &Head) -> Vec<&Chunk> {
        head.slab.iter().flat_map(|(_, series)| &series.sealed).map(|sealed| &sealed.chunk).collect()
    }

    #[test]
    fn a_window_ends_up_as_one_chunk_and_counts_its_bytes() {
        let head = scraped(15_000, busy_counter);
        let chunks = sealed(&head);
        assert_eq!((chunks.len(), chunks[0].len(), chunks[1].len()), (3, 480, 480));
        assert_eq!(head.windows()[0].bytes, chunks[0].bytes().len() as u64);
    }

    #[test]
    fn a_fast_series_is_joined_up_to_a_limit() {
        let head = scraped(2_000, busy_counter);
        let lengths: Vec<usize> = sealed(&head).iter().map(|chunk| chunk.len()).collect();
        assert!(lengths.len() < 25 && lengths.iter().all(|len| *len <= MAX_RUN_SAMPLES), "{lengths:?}");
    }

    #[test]
    fn a_stale_marker_leaves_the_earlier_samples_in_columns() {
        let head = scraped(15_000, |i| if i == 400 { stale_nan() } else { busy_counter(i) });
        let first = sealed(&head)[0];
        assert!(!first.is_row_floats() && (340..=400).contains(&first.len()), "{first:?}");
    }

    #[test]
    fn the_chunks_after_a_stale_marker_are_joined_with_each_other() {
        let head = scraped(15_000, |i| if i == 200 { stale_nan() } else { busy_counter(i) });
        let chunks = sealed(&head);
        assert_eq!(chunks[0].len() + chunks[1].len(), 480, "{chunks:?}");
    }

    #[test]
    fn a_run_that_lost_samples_meanwhile_is_not_put_back() {
        let (mut head, id) = head_with_a_series();
        (0..300).for_each(|i| _ = head.append_float(id, i, busy_counter(i), 0, i64::MAX));
        let repacked = head.take_repack_batch().convert().unwrap();
        assert!(repacked.0[0].1.len() > 3);
        head.delete(&TenantId::anonymous(), &[id.0].into(), TimeRange::new(100, 101));
        head.put_repacked(&repacked);
        head.check_invariants();
        assert_eq!(samples(&head).timestamps, (0..100).chain(102..300).collect::<Vec<_>>());
    }

    #[test]
    fn equal_chunks_share_their_memory_also_after_a_restore() {
        let mut head = Head::new(HeadOptions::default(), 0);
        for (hash, v) in [(1, 0.0), (2, 1.0), (3, 0.0)] {
            let labels = Labels::from_pairs([("n", hash.to_string())]);
            let id = head.get_or_create(&TenantId::anonymous(), hash, labels.canonical());
            (0..500).for_each(|n| _ = head.append_float(id, n * 15_000, v, 0, i64::MAX));
        }
        let (repacked, mut bytes) = (head.take_repack_batch().convert().unwrap(), Vec::new());
        head.put_repacked(&repacked);
        head.snapshot().write(&mut bytes).unwrap();
        for head in [head, Head::restore(&mut &bytes[..], 0).unwrap()] {
            let [a, b, c] = [1, 2, 3].map(|id| &head.series_by_id(id).unwrap().sealed[0].chunk);
            assert!(a.is_same(c) && !a.is_same(b));
        }
    }
}
