//! Encodes the series of one source as blocks, uploads them and commits the import.
//!
//! *Terms:* a *period* is an aligned span of a day, or of 8 h or 2 h if the tenant's retention is short.
//!
//! *Invariants:* a block lies within one period, and at most one block is in memory. Samples that the tenant would not
//! accept are left out and counted.
//!
//! *Not here:* reading sources (`tsdb`, `dumps`).

mod rollups;
mod unsorted;

use std::fmt;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use reqwest::{Method, StatusCode};

use super::retention::Retention;
use super::uncounted;
use crate::cli::server::{Refusal, RetryingClient};
use crate::cli::units;
use metrolith_catalog::meta::protocol;
use metrolith_catalog::store::catalog::FileStats;
use metrolith_catalog::store::layout::{RAW, stored_kind_name};
use metrolith_env::crash;
use metrolith_env::memory::{Memory, Need, Shortage};
use metrolith_ingest::import::{ImportedBlock, ImportedFile, MetadataByFamily, Registration, RegistrationReply};
use metrolith_model::labels::series_hash;
use metrolith_model::{BlockName, Columns, Exemplar, Labels, TenantId, TimeRange};
use metrolith_recovery::undo::Effect;
use metrolith_storage::block::{BlockWriter, Scratch, SeriesInput, WriterOptions};
use metrolith_transfer::tsdb::Damage;
use rollups::RollupBuffer;
use unsorted::UnsortedSeries;

/// A block ends at this many samples and histogram buckets, so that none of its files exceeds what the node accepts.
const MAX_BLOCK_VALUES: usize = 1 << 25;
/// About what a value takes in memory until its block is stored.
const VALUE_BYTES: usize = 16;
/// A shortage that a query causes is over by then. Giving up costs the work done on the source.
const MEMORY_WAIT_S: u32 = 60;

/// The outcome of an import.
#[derive(Debug, Default)]
pub(super) struct ImportCounts {
    /// Samples uploaded. Whether the tenant has some of them already is not known here.
    samples: u64,
    /// Hours of rollups: uploaded, or left out because the tenant has all or a part of them.
    pub hours: u64,
    stored_hours: u64,
    partly_stored_hours: u64,
    bytes: u64,
    too_old: u64,
    too_new: u64,
    /// Samples that `--end` has cut off.
    too_late: u64,
    /// Samples for whose series and time the source has another value.
    pub conflicting: u64,
    /// Series that an added or overwritten label made equal to another.
    merged: u64,
    /// Series that `--relabel` made equal to another, or left without a name.
    pub misnamed: u64,
    /// Warnings about the source.
    pub problems: Vec<String>,
    /// Whether damaged chunks or invalid lines were left out.
    pub is_incomplete: bool,
}

impl ImportCounts {
    pub(super) fn add(&mut self, other: &Self) {
        (self.samples, self.bytes) = (self.samples + other.samples, self.bytes + other.bytes);
        (self.too_old, self.too_new) = (self.too_old + other.too_old, self.too_new + other.too_new);
        (self.conflicting, self.merged) = (self.conflicting + other.conflicting, self.merged + other.merged);
        (self.hours, self.stored_hours) = (self.hours + other.hours, self.stored_hours + other.stored_hours);
        self.misnamed += other.misnamed;
        self.too_late += other.too_late;
        self.partly_stored_hours += other.partly_stored_hours;
        self.problems.extend_from_slice(&other.problems);
        self.is_incomplete |= other.is_incomplete;
    }

    pub(super) fn add_merged(&mut self, source: &str, series: usize) {
        if series > 0 {
            self.merged += series as u64;
            let problem =
                "series differ from another only in a label that is added or overwritten, and are merged with it";
            self.problems.push(format!("{source}: {series} {problem}"));
        }
    }

    pub(super) fn add_damage(&mut self, source: &str, Damage { chunks, examples }: &Damage) {
        if *chunks > 0 {
            self.is_incomplete = true;
            let problem = "damaged chunks are left out (import an intact copy with --again)";
            self.problems.push(format!("{source}: {chunks} {problem}: {}", examples.join("; ")));
        }
    }

    /// The part of [`Self::losses`] that has no advice for `metrolith import`.
    pub(super) fn counted_losses(&self) -> Vec<String> {
        let counted = [
            (self.too_old, "samples older than the retention were left out"),
            (self.too_new, "samples in the future were left out"),
            (self.conflicting, "samples were left out because the source has another value for their series and time"),
            (self.merged, "series were merged with others"),
            (self.misnamed, "series lose their name or become equal to another by --relabel (see the warnings)"),
            (self.partly_stored_hours, "hourly rollups were left out because the tenant has a part of their hour"),
        ];
        counted.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{n} {what}")).collect()
    }

    /// Describes each kind of data that was left out.
    pub(super) fn losses(&self) -> Vec<String> {
        let mut losses = self.counted_losses();
        if self.is_incomplete {
            losses
                .push("damaged data or invalid lines were left out (see the warnings), and the rest is stored".into());
        }
        if self.samples + self.hours + self.stored_hours == 0 && self.too_old + self.too_new > 0 {
            losses
                .push("all samples were left out: correct the retention or the unit of times, then use --again".into());
        }
        losses
    }
}

impl fmt::Display for ImportCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rollups = if self.hours > 0 { format!(" and {} hourly rollups", self.hours) } else { String::new() };
        write!(f, "{} samples{rollups} uploaded in {}", self.samples, units::bytes(self.bytes))?;
        if self.stored_hours > 0 {
            write!(f, "; the tenant had {} hourly rollups already", self.stored_hours)?;
        }
        for (n, reason) in [(self.too_old, "older than the retention"), (self.too_new, "in the future")] {
            if n > 0 {
                write!(f, "; {n} left out because they are {reason}")?;
            }
        }
        if self.too_late > 0 {
            write!(f, "; {} samples left out because they are not before --end", self.too_late)?;
        }
        if self.problems.is_empty() { Ok(()) } else { f.write_str("; see the warnings") }
    }
}

/// Stores the type and help of the metrics of the import `id`.
pub(super) fn add_metadata(client: &RetryingClient<'_>, id: &str, metadata: &MetadataByFamily) -> anyhow::Result<()> {
    if metadata.0.is_empty() {
        return Ok(());
    }
    let sent = client.send(Method::POST, &format!("admin/imports/{id}/metadata"), serde_json::to_vec(metadata)?.into());
    sent.map(drop).context("storing the metadata")
}

pub(super) struct BlockUploader<'a> {
    client: &'a RetryingClient<'a>,
    /// The source's id.
    id: String,
    tenant: TenantId,
    /// The number that the node gave the import when it was registered; part of the blocks' names.
    sequence: u64,
    protocol_level: u32,
    retention: Retention,
    /// The length of the aligned periods in which series are pushed, in milliseconds.
    pub period_ms: i64,
    /// The time of `--end`.
    pub end_ms: Option<i64>,
    /// The block being written, and the number of its values.
    open: Option<(BlockWriter, usize)>,
    rollups: RollupBuffer,
    unsorted: UnsortedSeries,
    uploaded: Vec<ImportedBlock>,
    /// The uploaded blocks with samples that rollups would ignore.
    pub doubtful: Vec<ImportedBlock>,
    /// Whether to fill `doubtful`, which costs the node a query for each block.
    pub finds_doubtful: bool,
    pub counts: ImportCounts,
    /// The budget of the node in whose process the import runs.
    pub memory: Memory,
    /// Another run has finished this import, so nothing more is uploaded.
    pub is_overtaken: bool,
}

impl<'a> BlockUploader<'a> {
    pub(super) fn new(client: &'a RetryingClient<'a>, id: String, reply: RegistrationReply) -> anyhow::Result<Self> {
        let (retention, state) = (Retention::of(&reply)?, reply.registration);
        ensure!(!state.is_done, "another client has imported it meanwhile");
        Ok(Self {
            client,
            id,
            tenant: TenantId::new(&state.tenant).map_err(|reason| anyhow!(reason))?,
            sequence: state.sequence,
            retention,
            period_ms: state.period_ms(),
            end_ms: None,
            open: None,
            protocol_level: reply.protocol_level,
            rollups: RollupBuffer::default(),
            unsorted: UnsortedSeries::default(),
            uploaded: Vec::new(),
            doubtful: Vec::new(),
            finds_doubtful: true,
            counts: ImportCounts::default(),
            memory: Memory::default(),
            is_overtaken: false,
        })
    }

    /// The period that holds `t`.
    pub(super) fn period_of(&self, t: i64) -> TimeRange {
        let start = t.saturating_sub(t.rem_euclid(self.period_ms));
        TimeRange::new(start, t.saturating_add(self.period_ms - 1 - t.rem_euclid(self.period_ms)))
    }

    /// The memory for writing one block.
    pub(super) fn block_bytes(&self) -> usize {
        self.memory.buffer_bytes(MAX_BLOCK_VALUES * VALUE_BYTES)
    }

    fn wait_for_room(&self) -> Result<(), Shortage> {
        let admit = || self.memory.admit(self.block_bytes(), Need::Extra);
        for _ in 0..MEMORY_WAIT_S {
            if admit().is_ok() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        admit()
    }

    fn writer_options(&self, length_ms: i64) -> WriterOptions {
        let name = BlockName::of_import(&self.id, self.sequence, self.uploaded.len());
        let is_schema_5 = self.protocol_level >= protocol::TABLE_SCHEMA_5;
        WriterOptions { is_schema_5, ..WriterOptions::flush(name) }.spanning(length_ms).for_tenant(&self.tenant)
    }

    /// Adds the next series of the current period. Series must arrive sorted as in a block (`block::order`).
    pub(super) fn push(&mut self, labels: &Labels, samples: Columns) -> anyhow::Result<()> {
        self.push_with_exemplars(labels, samples, &[])
    }

    pub(super) fn push_with_exemplars(
        &mut self,
        labels: &Labels,
        mut samples: Columns,
        exemplars: &[Exemplar],
    ) -> anyhow::Result<()> {
        if let Some(end_ms) = self.end_ms {
            self.counts.too_late += samples.timestamps.iter().filter(|t| **t >= end_ms).count() as u64;
            samples = super::ended::cut(&samples, end_ms, self.period_of(end_ms));
        }
        let accepted = self.retention.times_of(labels);
        let too_old = samples.timestamps.partition_point(|t| *t < accepted.start);
        let too_new = samples.len() - samples.timestamps.partition_point(|t| *t <= accepted.end);
        if too_old + too_new > 0 {
            (self.counts.too_old, self.counts.too_new) =
                (self.counts.too_old + too_old as u64, self.counts.too_new + too_new as u64);
            let all = std::mem::take(&mut samples);
            samples.append_where(&all, |t| accepted.contains(t));
        }
        if samples.is_empty() && !exemplars.iter().any(|exemplar| accepted.contains(exemplar.t)) {
            return Ok(());
        }
        let open = match self.open.take() {
            Some(open) => open,
            None => {
                self.wait_for_room()?;
                (BlockWriter::spooled(self.writer_options(self.period_ms), Scratch::default())?, 0)
            }
        };
        let max_values = self.block_bytes() / VALUE_BYTES;
        let (writer, values) = self.open.insert(open);
        self.counts.samples += samples.len() as u64;
        let hash = series_hash(self.tenant.as_str(), labels.canonical());
        writer.push(SeriesInput { labels, hash, samples: &samples, exemplars })?;
        *values +=
            samples.len() + samples.histograms.iter().map(|(_, h)| h.positive.len() + h.negative.len()).sum::<usize>();
        if *values >= max_values { self.end_block() } else { Ok(()) }
    }

    /// Uploads the block being written. Call it at the end of each period.
    pub(super) fn end_block(&mut self) -> anyhow::Result<()> {
        self.open.take().map_or(Ok(()), |(writer, _)| self.upload(writer, RAW))
    }

    fn upload(&mut self, writer: BlockWriter, resolution: &str) -> anyhow::Result<()> {
        let block = writer.close()?;
        let (name, mut files) = (block.stored_name.to_string(), Vec::new());
        for file in block.files {
            let kind = stored_kind_name(resolution, file.kind);
            let path = format!("admin/imports/{}/files/{name}/{kind}/{}", self.id, block.min_ts);
            files.push(ImportedFile { kind, size: file.content.len(), stats: FileStats::of_finished(&file) });
            self.is_overtaken = self.is_overtaken || !self.put_file(&path, file.content.into_bytes()?)?;
            if self.is_overtaken {
                return Ok(());
            }
        }
        self.uploaded.push(ImportedBlock {
            name,
            min_ts: block.min_ts,
            max_ts: block.max_ts,
            samples: block.samples,
            files,
        });
        let last = &self.uploaded[self.uploaded.len() - 1..];
        if self.finds_doubtful && resolution == RAW && uncounted::find(self.client, &self.id, last)?.samples > 0 {
            self.doubtful.extend_from_slice(last);
        }
        Ok(())
    }

    /// Returns `false` if the import is done: the node goes on with the last request of a command that was killed.
    fn put_file(&mut self, path: &str, content: Bytes) -> anyhow::Result<bool> {
        crash::point("import-upload");
        let size = content.len() as u64;
        if let Err(e) = self.client.send(Method::PUT, path, content) {
            let is_refused = e.downcast_ref::<Refusal>().is_some_and(|r| r.status == StatusCode::BAD_REQUEST);
            let status = || self.client.data::<Registration>(Method::GET, &format!("admin/imports/{}", self.id));
            return if is_refused && status()?.is_done { Ok(false) } else { Err(e) };
        }
        self.counts.bytes += size;
        Ok(true)
    }

    pub(super) fn add_metadata(&self, metadata: &MetadataByFamily) -> anyhow::Result<()> {
        add_metadata(self.client, &self.id, metadata)
    }

    /// Ends the uploads, for a caller that commits them in its own way.
    pub(super) fn into_uploaded(mut self) -> anyhow::Result<(Vec<ImportedBlock>, ImportCounts)> {
        self.end_block()?;
        Ok((self.uploaded, self.counts))
    }

    pub(super) fn commit(mut self) -> anyhow::Result<ImportCounts> {
        self.end_block()?;
        // A 32-bit number of Unix seconds, read as milliseconds, falls in January 1970.
        if self.uploaded.iter().any(|block| (1..=i64::from(i32::MAX)).contains(&block.max_ts)) {
            self.counts
                .problems
                .push("some samples are from January 1970: were seconds read as milliseconds?".to_owned());
        }
        crash::point("import-uploaded");
        let path = format!("admin/imports/{}/commit?compare=true", self.id);
        let body = Bytes::from(serde_json::to_vec(&self.uploaded)?);
        loop {
            let reply = self.client.send(Method::POST, &path, body.clone())?;
            // The node has added the blocks as they are.
            if reply.is_empty() {
                return Ok(self.counts);
            }
            let effect: Effect = self.client.data_in(&reply)?;
            if effect.progress.is_none() {
                self.counts.is_incomplete |= !effect.notes.is_empty();
                self.counts.problems.extend(effect.notes);
                return Ok(self.counts);
            }
        }
    }
}
