//! Creates and closes the Parquet files of a block.
//!
//! *Invariants:* every file of a block passes through here, and so gets its version and its checksums.
//!
//! *Not here:* encodings (`encoding`), the layout of checksums (`checksums`).

use std::sync::Arc;

use arrow_schema::Schema;
use parquet::arrow::ArrowSchemaConverter;
use parquet::errors::Result;
use parquet::file::properties::WriterProperties;

use super::encoding::{self, ArrowFile, File, Sink};
use super::finished::{FileBounds, FinishedFile};
use super::spool::Scratch;
use crate::block::integrity::checksums::SealingWriter;
use crate::block::schema::{FileKind, file_schema};
use crate::block::slices::SliceRows;
use crate::block::{StoredKind, Version};

/// The two ways to write a file: column by column, or from record batches.
pub(in crate::block) trait ParquetFile: Sized {
    fn create(sink: Sink, schema: &Schema, properties: WriterProperties) -> Result<Self>;
    /// Writes the footer.
    fn into_sink(self) -> Result<Sink>;
}

impl ParquetFile for File {
    fn create(sink: Sink, schema: &Schema, properties: WriterProperties) -> Result<Self> {
        Self::new(sink, ArrowSchemaConverter::new().convert(schema)?.root_schema_ptr(), Arc::new(properties))
    }

    fn into_sink(mut self) -> Result<Sink> {
        self.inner_mut().hold();
        self.into_inner()
    }
}

impl ParquetFile for ArrowFile {
    fn create(sink: Sink, schema: &Schema, properties: WriterProperties) -> Result<Self> {
        encoding::new_arrow_file(sink, schema, properties)
    }

    fn into_sink(mut self) -> Result<Sink> {
        self.inner_mut().hold();
        self.into_inner()
    }
}

/// What the files of a block have in common.
pub(in crate::block) struct FileFactory {
    pub version: Version,
    pub scratch: Scratch,
}

impl FileFactory {
    /// `level` is the zstd level.
    pub(super) fn create<F: ParquetFile>(
        &self,
        kind: StoredKind,
        schema: &Schema,
        level: i32,
    ) -> Result<FileInProgress<F>> {
        let sink = SealingWriter::new(self.scratch.spool(), self.version);
        let file = F::create(sink, schema, encoding::properties(kind, self.version, level)?)?;
        let stats = FileBounds { min_ts: i64::MAX, max_ts: i64::MIN, ..FileBounds::default() };
        Ok(FileInProgress { kind, file, rows: 0, stats })
    }

    pub(super) fn get_or_create<'f, F: ParquetFile>(
        &self,
        file: &'f mut Option<FileInProgress<F>>,
        kind: FileKind,
        level: i32,
    ) -> Result<&'f mut FileInProgress<F>> {
        Ok(match file {
            Some(file) => file,
            none => none.insert(self.create(kind.into(), &file_schema(kind, &[]), level)?),
        })
    }
}

/// A file being written, with statistics of the row groups written so far.
pub(in crate::block) struct FileInProgress<F> {
    kind: StoredKind,
    pub file: F,
    pub rows: u64,
    pub stats: FileBounds,
}

impl<F: ParquetFile> FileInProgress<F> {
    pub(super) fn record_rows(&mut self, rows: &SliceRows) -> Result<()> {
        self.rows += rows.len() as u64;
        self.stats.samples += rows.len.iter().map(|n| u64::from(*n)).sum::<u64>();
        self.stats.min_ts = rows.min_ts.iter().copied().fold(self.stats.min_ts, i64::min);
        self.stats.max_ts = rows.max_ts.iter().copied().fold(self.stats.max_ts, i64::max);
        // Metric names are not sorted across row groups, because the order restarts with each slice.
        for metric in &rows.metric {
            let metric = metric.as_utf8()?;
            match &mut self.stats.metric {
                None => self.stats.metric = Some((metric.to_owned(), metric.to_owned())),
                Some((min, _)) if metric < min.as_str() => metric.clone_into(min),
                Some((_, max)) if metric > max.as_str() => metric.clone_into(max),
                Some(_) => {}
            }
        }
        Ok(())
    }

    pub(in crate::block) fn close(self) -> Result<FinishedFile> {
        let content = self.file.into_sink()?.finish()?;
        Ok(FinishedFile { kind: self.kind, content, rows: self.rows, stats: self.stats })
    }
}
