//! Exports to a directory that is a bucket with one table, which holds all that a node stores.
//!
//! *Invariants:* the log is written last, so an interrupted export is no table. The blocks share no sample. The table's
//! id follows from its content, so an import recognises an equal export.
//!
//! *Not here:* reading the series (`cli::reader`), the files (`block`), importing the table (`cli::import::table`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use tokio::runtime::Runtime;
use xxhash_rust::xxh3::Xxh3;

use super::{Counts, Selection};
use crate::cli::progress::Progress;
use crate::cli::reader::{Rollups, is_selected};
use crate::cli::units;
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::catalog::actions::{commit_lines, table_lines};
use metrolith_catalog::store::catalog::{AddFile, BlockTags, FileStats, TableSchema};
use metrolith_catalog::store::layout::{self, DataFile, DirEncoding, HOURLY, RAW, TableDir, stored_kind_name};
use metrolith_env::work::WaitFor;
use metrolith_model::cold::ColdSort;
use metrolith_model::labels::series_hash;
use metrolith_model::time::DAY_MS;
use metrolith_model::{BlockName, TenantId, TimeRange};
use metrolith_storage::block::rollup_line::with_hours;
use metrolith_storage::block::{BlockWriter, RollupSeries, Scratch, SeriesInput, WriterOptions, order};

/// Lies beside the directory of the tables.
pub(in crate::cli) const METADATA_FILE: &str = "metadata.json";
/// A block ends once its series take this much when they are decoded. Its files are in memory until then.
const BLOCK_BYTES: usize = 512 << 20;
/// Rollups are sorted in memory, up to this many bytes at a time.
const ROLLUP_BYTES: usize = 128 << 20;
/// The version of the table has this sequence number.
const SEQUENCE: u64 = 1;

pub(super) struct TableExport<'a> {
    path: PathBuf,
    bucket: Bucket,
    dir: TableDir,
    runtime: &'a Runtime,
    now_ms: i64,
    adds: Vec<AddFile>,
    blocks: usize,
}

impl<'a> TableExport<'a> {
    pub(super) fn create(path: &Path, tenant: &TenantId, runtime: &'a Runtime, now_ms: i64) -> anyhow::Result<Self> {
        let is_empty = std::fs::create_dir_all(path).and_then(|()| Ok(path.read_dir()?.next().is_none()));
        let name = path.display();
        ensure!(
            is_empty.with_context(|| format!("create {name}"))?,
            "{name} is not empty: remove it, or choose a new directory"
        );
        let (bucket, dir) = (Bucket::open_dir(path)?, TableDir::new(tenant, DirEncoding::At));
        Ok(Self { path: path.to_owned(), bucket, dir, runtime, now_ms, adds: Vec::new(), blocks: 0 })
    }

    /// Returns what it has written, and the size of the files.
    pub(super) fn write(mut self, selection: &Selection<'_>) -> anyhow::Result<(Counts, u64)> {
        let Selection { reader, selectors, range } = *selection;
        let (mut counts, mut progress, mut first_ms) = (Counts::default(), Progress::new(), None);
        reader.for_each_period(selectors, (range, DAY_MS), |day| {
            let first_ms = *first_ms.get_or_insert(day.start);
            let done = (day.start - first_ms) as f64 / (range.end - first_ms + 1) as f64;
            let mut show =
                |samples| progress.update(Some(done), || format!("{}, {samples} samples", units::time(day.start)));
            (0..selectors.len()).try_for_each(|at| self.write_day(selection, (at, day), &mut counts, &mut show))
        })?;
        // After the samples, so that an hour that expires meanwhile is not missed.
        self.write_rollups(selection, &mut counts, &mut progress)?;
        let metadata = reader.metadata()?.renamed(&counts.names);
        counts.metadata = metadata.0.len();
        let file = self.path.join(METADATA_FILE);
        self.runtime
            .wait_for(self.bucket.put(&METADATA_FILE.into(), serde_json::to_vec_pretty(&metadata)?.into()))
            .with_context(|| format!("write {}", file.display()))?;
        self.commit(serde_json::to_string(&metadata)?.as_bytes())?;
        Ok((counts, self.adds.iter().map(|add| add.size).sum()))
    }

    /// Writes the series of the selector `at` that no earlier one has.
    fn write_day(
        &mut self,
        Selection { reader, selectors, .. }: &Selection<'_>,
        (at, day): (usize, TimeRange),
        counts: &mut Counts,
        show: &mut dyn FnMut(u64),
    ) -> anyhow::Result<()> {
        let (start, mut bytes) = (day.start - day.start.rem_euclid(DAY_MS), 0);
        let mut writer = self.writer(start, RAW)?;
        reader.for_each_series(&selectors[at], day, &mut |series| {
            if is_selected(&selectors[..at], &series.labels) {
                return Ok(());
            }
            let (labels, hash) = (&series.labels, series_hash(self.dir.tenant().as_str(), series.labels.canonical()));
            writer.push(SeriesInput { labels, hash, samples: &series.samples, exemplars: &series.exemplars })?;
            counts.add(&series);
            show(counts.samples);
            bytes += series.bytes();
            if bytes >= BLOCK_BYTES || writer.is_full() {
                bytes = 0;
                let full = std::mem::replace(&mut writer, self.writer(start, RAW)?);
                self.store(full, start, RAW)?;
            }
            Ok(())
        })?;
        self.store(writer, start, RAW)
    }

    fn write_rollups(
        &mut self,
        selection: &Selection<'_>,
        counts: &mut Counts,
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        let (mut buffer, mut bytes, mut before_period) = (Vec::new(), 0, (self.adds.len(), 0));
        selection.reader.for_each_rollups(selection.selectors, selection.range, |page| {
            let Rollups { lines, from_ms, is_restart, ends_period } = page;
            if is_restart {
                (buffer, bytes, counts.hours) = (Vec::new(), 0, before_period.1);
                for add in self.adds.split_off(before_period.0) {
                    self.runtime.wait_for(self.bucket.delete(&add.file.key(&self.dir)))?;
                }
            }
            for line in lines {
                let series = line.into_series().map_err(|reason| anyhow!("a rollup is invalid: {reason}"))?;
                counts.add_name(series.labels.metric());
                counts.hours += series.hours.len();
                bytes += series.labels.heap_bytes() + series.tails.heap_bytes() + size_of_val(&*series.hours);
                buffer.push(series);
            }
            if ends_period || bytes >= ROLLUP_BYTES {
                bytes = 0;
                self.store_rollups(std::mem::take(&mut buffer))?;
            }
            if ends_period {
                before_period = (self.adds.len(), counts.hours);
            }
            progress.update(None, || format!("rollups from {}, {} hours", units::time(from_ms), counts.hours));
            Ok(())
        })
    }

    /// Writes a rollup for each day. Two parts of a series' day go to different ones.
    fn store_rollups(&mut self, mut all: Vec<RollupSeries>) -> anyhow::Result<()> {
        all.cold_sort_by(|a, b| order::compare(&a.labels, &b.labels));
        let mut rollups = BTreeMap::<(i64, usize), Vec<RollupSeries>>::new();
        for series in all {
            let day_of = |t: i64| t - t.rem_euclid(DAY_MS);
            for hours in series.hours.chunk_by(|a, b| day_of(a.last_t) == day_of(b.last_t)) {
                let mut key = (day_of(hours[0].last_t), 0);
                while rollups.get(&key).and_then(|it| it.last()).is_some_and(|last| last.labels == series.labels) {
                    key.1 += 1;
                }
                rollups.entry(key).or_default().push(with_hours(&series, |hour| day_of(hour.last_t) == key.0));
            }
        }
        for ((day, _), all) in rollups {
            let mut writer = self.writer(day, HOURLY)?;
            for RollupSeries { labels, tails, hours } in &all {
                let hash = series_hash(self.dir.tenant().as_str(), labels.canonical());
                writer.push_with_hours(SeriesInput { labels, hash, samples: tails, exemplars: &[] }, hours)?;
            }
            self.store(writer, day, HOURLY)?;
        }
        Ok(())
    }

    fn writer(&mut self, day: i64, resolution: &str) -> anyhow::Result<BlockWriter> {
        self.blocks += 1;
        let options = WriterOptions::flush(BlockName::of_compaction(day, SEQUENCE, self.blocks));
        let options = WriterOptions { is_schema_5: true, ..options.spanning(DAY_MS).for_tenant(self.dir.tenant()) };
        let options = if resolution == HOURLY { options.for_rollup(DAY_MS) } else { options };
        Ok(BlockWriter::spooled(options, Scratch::default())?)
    }

    fn store(&mut self, writer: BlockWriter, day: i64, resolution: &str) -> anyhow::Result<()> {
        let block = writer.close()?;
        let tags = BlockTags {
            samples: block.samples,
            // Tells queries that raw samples are missing.
            expiry_mark: (resolution == HOURLY).then_some(0),
            ..BlockTags::new(TimeRange::new(block.min_ts, block.max_ts), day, SEQUENCE)
        };
        for file in block.files {
            let path =
                DataFile::new(resolution, &stored_kind_name(resolution, file.kind), day, block.stored_name.clone());
            let (size, stats) = (file.content.len(), FileStats::of_finished(&file));
            self.runtime.wait_for(self.bucket.put(&path.key(&self.dir), file.content.into_bytes()?))?;
            self.adds.push(AddFile { file: path, size, modified_ms: self.now_ms, stats, tags: tags.clone() });
        }
        Ok(())
    }

    fn commit(&self, metadata: &[u8]) -> anyhow::Result<()> {
        let mut content = Xxh3::new();
        self.adds.iter().for_each(|add| content.update(add.file.block.0.as_bytes()));
        content.update(metadata);
        let id = self.dir.encoding().table_id(content.digest128().to_be_bytes());
        let app = layout::compaction_app_id(self.dir.tenant());
        let lines = [
            table_lines(&id, &TableSchema::newest(), self.now_ms, true),
            commit_lines(&app, SEQUENCE, self.now_ms, &self.adds, &[]),
        ];
        Ok(self.runtime.wait_for(self.bucket.put(&layout::log_entry(&self.dir, 0), lines.concat().into()))?)
    }
}
