//! Writes and uploads the blocks of one commit.
//!
//! *Invariants:* a block is uploaded and freed before the next one starts. The blocks of a commit have different names,
//! and a name depends on the content, so a node cannot overwrite another node's file with different data.
//!
//! *Not here:* reading the inputs (`merge`), committing (`compactor`).

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::CompactError;
use super::input::{InputBlock, MergeScope};
use super::merge::SeriesMerger;
use metrolith_catalog::store::Bucket;
use metrolith_catalog::store::CachedStore;
use metrolith_catalog::store::catalog::{AddFile, Block, BlockTags, FileStats, RemoveFile, TableSnapshot};
use metrolith_catalog::store::layout::{DataFile, RAW, TableDir, stored_kind_name};
use metrolith_model::{BlockName, TimeRange};
use metrolith_storage::block::{
    self, BlockWriter, FinishedBlock, Scratch, SeriesHistograms, SeriesInput, WriterOptions,
};

/// The blocks that one commit adds.
pub(super) struct Output {
    pub dir: TableDir,
    /// Whether all nodes know the columns of table schema 5.
    pub is_schema_5: bool,
    /// Has the memory budget of the job.
    pub scratch: Scratch,
    /// Only the series with keys at these positions are written.
    pub keys: RangeInclusive<u64>,
    /// Gets a copy of the files.
    pub cache: Option<CachedStore>,
    /// Set if the blocks are committed as this import, and not as a compaction.
    pub import_id: Option<&'static str>,
    bucket: Bucket,
    /// Sequence number of the commit.
    sequence: u64,
    /// When the first upload began, in milliseconds.
    pub started_ms: i64,
    /// The files uploaded so far.
    pub adds: Vec<AddFile>,
    /// The number in the name of the next block.
    pub blocks: usize,
}

/// The properties of the blocks that replace a set of inputs.
pub(super) struct OutputSpec {
    /// The blocks' metadata in the catalog (Delta tags). `upload` fills in the time range and the number of samples.
    pub tags: BlockTags,
    /// Length of the period, in milliseconds.
    pub length: i64,
}

impl Output {
    pub(super) fn new(dir: TableDir, bucket: Bucket, sequence: u64, started_ms: i64, scratch: Scratch) -> Self {
        Self {
            dir,
            is_schema_5: false,
            scratch,
            keys: 0..=u64::MAX,
            cache: None,
            import_id: None,
            bucket,
            sequence,
            started_ms,
            adds: Vec::new(),
            blocks: 0,
        }
    }

    /// Writes the merged series of `inputs` as one block, or several if large.
    pub(super) async fn write_raw(&mut self, inputs: Vec<InputBlock>, spec: &OutputSpec) -> Result<(), CompactError> {
        let scope = self.merge_scope(inputs.len());
        let mut merger = SeriesMerger::within(inputs, scope).await?;
        let mut open_writer = None;
        let mut histograms = SeriesHistograms::default();
        while let Some(series) = merger.next_either(&mut histograms).await? {
            let writer = match &mut open_writer {
                Some(writer) => writer,
                none => none.insert(self.writer(self.options(spec))?),
            };
            let input = SeriesInput {
                labels: &series.labels,
                hash: series.hash,
                samples: &series.samples,
                exemplars: &series.exemplars,
            };
            writer.push_histograms(input, &histograms).map_err(CompactError::Write)?;
            if writer.is_full() {
                self.upload(open_writer.take(), RAW, spec).await?;
            }
        }
        self.upload(open_writer, RAW, spec).await
    }

    /// What to read of this many inputs. They share the part of the budget that the writer leaves.
    pub(super) fn merge_scope(&self, inputs: usize) -> MergeScope {
        MergeScope { keys: self.keys.clone(), ..MergeScope::all(self.scratch.budget(), inputs) }
    }

    pub(super) fn writer(&self, options: WriterOptions) -> Result<BlockWriter, CompactError> {
        BlockWriter::spooled(options, self.scratch.clone()).map_err(CompactError::Write)
    }

    /// The options of the next block.
    pub(super) fn options(&self, spec: &OutputSpec) -> WriterOptions {
        let name = match self.import_id {
            Some(id) => BlockName::of_import(id, self.sequence, self.blocks),
            None => BlockName::of_compaction(spec.tags.window_start, self.sequence, self.blocks),
        };
        WriterOptions { is_schema_5: self.is_schema_5, ..WriterOptions::flush(name) }
            .spanning(spec.length)
            .for_tenant(self.dir.tenant())
    }

    /// Finishes and uploads the block being written, if there is one.
    pub(super) async fn upload(
        &mut self,
        writer: Option<BlockWriter>,
        resolution: &str,
        spec: &OutputSpec,
    ) -> Result<(), CompactError> {
        let Some(writer) = writer else { return Ok(()) };
        let FinishedBlock { stored_name, files, min_ts, max_ts, samples, .. } =
            writer.close().map_err(CompactError::Write)?;
        let tags = BlockTags { range: TimeRange::new(min_ts, max_ts), samples, ..spec.tags.clone() };
        let read_error = |e: io::Error| {
            CompactError::Write(block::Error::Encode { block: stored_name.to_string(), source: e.into() })
        };
        for file in files {
            let add = AddFile {
                file: DataFile::new(
                    resolution,
                    &stored_kind_name(resolution, file.kind),
                    tags.window_start,
                    stored_name.clone(),
                ),
                size: file.content.len(),
                modified_ms: self.started_ms,
                stats: FileStats::of_finished(&file),
                tags: tags.clone(),
            };
            let key = add.file.key(&self.dir);
            let parts = || file.content.parts(Bucket::PART_BYTES).map(|part| part.map_err(read_error));
            if add.size <= 2 * Bucket::PART_BYTES as u64 {
                let whole = file.content.parts(2 * Bucket::PART_BYTES).next().transpose().map_err(read_error)?;
                self.bucket.put(&key, whole.unwrap_or_default()).await?;
            } else {
                self.bucket.put_parts(&key, parts()).await?;
            }
            if let Some(cache) = &self.cache {
                for (part, offset) in parts().zip((0..).step_by(Bucket::PART_BYTES)) {
                    cache.keep(&key, offset, &part?).await;
                }
            }
            self.adds.push(add);
        }
        self.blocks += 1;
        Ok(())
    }
}

/// Builds the remove actions for all files of `blocks`. `data_change` is true if their samples are deleted rather than
/// rewritten.
pub fn removes(snapshot: &TableSnapshot, blocks: &[Arc<Block>], data_change: bool) -> Vec<RemoveFile> {
    let files = blocks.iter().flat_map(|block| {
        block.files.iter().map(|file| RemoveFile {
            file: DataFile::new(&block.resolution, &file.kind, block.tags.window_start, block.name.clone()),
            size: file.size,
            data_change,
        })
    });
    let removes: Vec<RemoveFile> = files.collect();
    assert!(removes.iter().all(|r| snapshot.has_file(&r.file.relative())), "BUG: file to remove is not listed");
    removes
}
