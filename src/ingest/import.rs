//! Imports of finished blocks, which a client builds from another system's data.
//!
//! *Terms:*
//! - A *source* here is one TSDB block or one file to import. Its *id* is a hash that the client derives from it.
//! - An import is *open* from its registration until its blocks are committed, and *done* afterwards.
//! - An import's *transaction* is a Delta `txn` action: an application id, derived from the source's id, and a sequence
//!   number.
//!
//! *Flow:*
//! 1. [`Importer::register`] commits a table version that holds only the import's transaction.
//! 2. The client uploads the files of its blocks. A block holds raw samples, or the rollups of one day.
//! 3. [`Importer::commit`] adds all blocks in one version.
//!
//! *Invariants:*
//! - The transaction's sequence number encodes the whole state of an import. If it was registered in table version `v`,
//!   the number is `2v` while it is open and `2v + 1` once it is done. The state therefore survives a rebuild of meta
//!   from the bucket.
//! - Imported samples count as written at the registration. A delete after the registration hides them, even if they
//!   are uploaded after the delete.
//! - An import is reported as done only once the bucket has its commit, because the client may then discard the source.
//! - The sweep does not delete the files of an open import, because they may still be committed.
//!
//! *Not here:* reading sources (`transfer`), building blocks (`cli::import`).

mod metadata;
mod stored;

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::Ingest;
use crate::precedence::{raise_newest_imported, sequence_after};
pub use metadata::{MetadataByFamily, NewNames};
use metrolith_catalog::meta::editor::{MAX_ATTEMPTS, overtaken, to_error};
use metrolith_catalog::meta::{TableEditor, TableView};
use metrolith_catalog::store::catalog::delete::FINISHED_APP_ID;
use metrolith_catalog::store::catalog::{AddFile, Block, BlockTags, FileStats, TableChange, TableSnapshot};
use metrolith_catalog::store::layout::{
    BlockOrigin, DataFile, HOURLY, IMPORT_APP_PREFIX, RAW, import_app_id, parse_stored_kind, stored_kind_name,
};
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::{DAY_MS, WINDOW_MS, window_start};
use metrolith_model::{BlockName, Epoch, TenantId, TimeRange};
use metrolith_storage::block::integrity::checksums::verify_file;
use metrolith_storage::block::{BlockReader, StoredFile, StoredKind, Version};
pub use stored::{StoredHours, StoredRequest, UncountedSamples};

/// The length of an id in hexadecimal digits.
const ID_DIGITS: usize = 32;
/// The number of uploaded blocks that are checked concurrently.
const CHECK_CONCURRENCY: usize = 8;

/// The state of an import, and the limits that its blocks must respect.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Registration {
    pub tenant: String,
    pub is_done: bool,
    /// The sequence number in the names of the import's blocks; 0 if it is not registered.
    pub sequence: u64,
    /// The longest time span of a block, in milliseconds.
    pub longest_block_ms: i64,
    /// The oldest and newest timestamp that the tenant accepts now.
    pub oldest_ms: i64,
    pub newest_ms: i64,
}

impl Registration {
    /// The length of the aligned periods within which the blocks must lie.
    pub fn period_ms(&self) -> i64 {
        [DAY_MS, DAY_MS / 3].into_iter().find(|ms| *ms <= self.longest_block_ms).unwrap_or(WINDOW_MS)
    }
}

/// The answer to a registration, or to a request for its state.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RegistrationReply {
    #[serde(flatten)]
    pub registration: Registration,
    /// The oldest timestamp that is kept of a series: the first selector that matches decides, and `None` matches all.
    pub oldest_by_selector: Vec<(Option<String>, i64)>,
    /// The level of the cluster, which decides the columns of rollups.
    pub protocol_level: u32,
}

/// A block whose files are uploaded.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImportedBlock {
    /// The stored name, which ends in the content hash.
    pub name: String,
    pub min_ts: i64,
    pub max_ts: i64,
    pub samples: u64,
    pub files: Vec<ImportedFile>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImportedFile {
    pub kind: String,
    pub size: u64,
    pub stats: FileStats,
}

/// The registration version of the oldest open import into a table.
pub fn oldest_open_import(table: &TableSnapshot) -> Option<u64> {
    let imports = table.transactions().iter().filter(|(app, _)| app.starts_with(IMPORT_APP_PREFIX));
    imports.filter(|(_, sequence)| sequence.is_multiple_of(2)).map(|(_, sequence)| sequence / 2).min()
}

/// One import into a tenant's table.
pub struct Importer<'a> {
    pub ingest: &'a Ingest,
    pub editor: &'a TableEditor,
    pub tenant: &'a TenantId,
    pub id: &'a str,
}

impl Importer<'_> {
    fn app(&self) -> Result<String, Error> {
        let is_valid = self.id.len() == ID_DIGITS && self.id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let message = || format!("an import's id has {ID_DIGITS} lower-case hexadecimal digits, got {:?}", self.id);
        is_valid.then(|| import_app_id(self.tenant, self.id)).ok_or_else(|| invalid(message()))
    }

    fn sequence(&self, view: &TableView) -> Result<Option<u64>, Error> {
        Ok(view.table.transactions().get(&self.app()?).copied())
    }

    fn registration(&self, sequence: Option<u64>) -> Registration {
        let (limits, now) = (self.ingest.config.limits_of(self.tenant), self.ingest.clock.now_ms());
        Registration {
            tenant: self.tenant.as_str().to_owned(),
            is_done: sequence.is_some_and(|sequence| sequence % 2 == 1),
            sequence: sequence.map_or(0, |sequence| sequence | 1),
            longest_block_ms: limits.longest_block_ms(),
            // Use the tenant's longest retention. A sample that is too old to be kept raw may still belong in a rollup.
            oldest_ms: limits.retention_ms().map_or(i64::MIN, |retention_ms| now.saturating_sub(retention_ms)),
            newest_ms: now.saturating_add(limits.creation_grace_period.as_millis() as i64),
        }
    }

    async fn confirmed_registration(&self, sequence: Option<u64>) -> Result<Registration, Error> {
        let registration = self.registration(sequence);
        if registration.is_done {
            self.editor.confirm_copied(self.tenant).await?;
        }
        Ok(registration)
    }

    /// Returns the state of the import without changing it.
    #[metrolith_macros::boxed]
    pub async fn status(&self) -> Result<Registration, Error> {
        let view = self.editor.read(self.tenant).await?;
        let sequence = view.map(|view| self.sequence(&view)).transpose()?.flatten();
        self.confirmed_registration(sequence).await
    }

    /// Registers the import, unless it is already open or done. With `again`, it always makes a new registration.
    #[metrolith_macros::boxed]
    pub async fn register(&self, again: bool) -> Result<Registration, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let view = self.editor.read_or_create(self.tenant).await?;
            if let Some(sequence) = self.sequence(&view)?.filter(|_| !again) {
                check_deletes(&view.table, sequence)?;
                return self.confirmed_registration(Some(sequence)).await;
            }
            let sequence = 2 * (view.version() + 1);
            if self.editor.commit_if_unchanged(&view, (self.app()?, sequence), &TableChange::default()).await? {
                return Ok(self.registration(Some(sequence)));
            }
        }
        Err(overtaken(self.tenant))
    }

    /// Locates a file, provided that its block belongs to the registration `open`.
    fn locate(&self, open: Option<u64>, block: &str, kind: &str, min_ts: i64) -> Result<(DataFile, StoredKind), Error> {
        let name = BlockName(block.into());
        let expected = open
            .map(|sequence| Ok::<_, Error>(BlockOrigin { app: self.app()?, sequence: sequence + 1, epoch: None }))
            .transpose()?;
        let is_plain = block.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        if expected.is_none() || !is_plain || BlockOrigin::parse(self.tenant, &name) != expected {
            let hint = "is the same source being imported elsewhere?";
            return Err(invalid(format!("block {block:?} does not belong to the open import {}: {hint}", self.id)));
        }
        let is_v2 = Version::of_stored(&name) == Version::V2;
        let stored_kind = parse_stored_kind(kind).filter(|parsed| {
            (is_v2 || parsed.data().is_some()) && stored_kind_name(resolution_of(kind), *parsed) == kind
        });
        let stored_kind = stored_kind.ok_or_else(|| invalid(format!("unknown kind of file {kind:?}")))?;
        let resolution = resolution_of(kind);
        Ok((DataFile::new(resolution, kind, period_start(resolution, min_ts), name), stored_kind))
    }

    /// Stores one file of a block whose first timestamp is `min_ts`.
    pub async fn upload(&self, (block, kind, min_ts): (&str, &str, i64), bytes: Bytes) -> Result<(), Error> {
        let view = self.editor.read_or_create(self.tenant).await?;
        let open = self.sequence(&view)?.filter(|sequence| sequence.is_multiple_of(2));
        let (file, _) = self.locate(open, block, kind, min_ts)?;
        verify_file(&bytes, Version::of_stored(&file.block))
            .map_err(|reason| invalid(format!("uploaded file {}: {reason}; run the import again", file.relative())))?;
        self.editor.bucket.put(&file.key(view.table.dir()), bytes).await.map_err(to_error)
    }

    /// Adds the blocks to the table and marks the import as done. Succeeds without a change if it is done already.
    #[metrolith_macros::boxed]
    pub async fn commit(&self, blocks: &[ImportedBlock]) -> Result<(), Error> {
        self.commit_from(None, blocks).await
    }

    /// Like [`Self::commit`]. Blocks that come from the lost `heads` of an epoch rank right after that epoch's flushes,
    /// so they still win against what was imported or written later.
    #[metrolith_macros::boxed]
    pub async fn commit_from(&self, heads: Option<Epoch>, blocks: &[ImportedBlock]) -> Result<(), Error> {
        for attempt in 0..MAX_ATTEMPTS {
            let view = self.editor.read_or_create(self.tenant).await?;
            let sequence =
                self.sequence(&view)?.ok_or_else(|| invalid(format!("import {} is not registered", self.id)))?;
            if sequence % 2 == 1 {
                return self.publish(view.version()).await;
            }
            check_deletes(&view.table, sequence)?;
            let files = blocks.iter().map(|block| self.files_of(&view, sequence, block, heads));
            let files = files.collect::<Result<Vec<_>, _>>()?;
            let (adds, refs): (Vec<Vec<AddFile>>, Vec<Vec<StoredFile>>) = files.into_iter().unzip();
            if attempt == 0 {
                self.check_uploaded(refs).await?;
                let newest = blocks.iter().map(|block| block.max_ts).max();
                raise_newest_imported(&self.ingest.flusher, self.tenant, newest).await.map_err(to_error)?;
            }
            let change = TableChange { adds: adds.concat(), ..TableChange::default() };
            if self.editor.commit_if_unchanged(&view, (self.app()?, sequence + 1), &change).await? {
                let samples: u64 = blocks.iter().map(|block| block.samples).sum();
                tracing::info!(tenant = %self.tenant, id = self.id, blocks = blocks.len(), samples, "imported");
                return self.publish(view.version() + 1).await;
            }
        }
        Err(overtaken(self.tenant))
    }

    /// The files that [`Self::commit`] would add; none if the import is done.
    pub fn uncommitted(&self, view: &TableView, blocks: &[ImportedBlock]) -> Result<Vec<AddFile>, Error> {
        let sequence = self.sequence(view)?.ok_or_else(|| invalid(format!("import {} is not registered", self.id)))?;
        check_deletes(&view.table, sequence)?;
        let mut adds = Vec::new();
        for block in blocks.iter().filter(|_| sequence.is_multiple_of(2)) {
            adds.extend(self.files_of(view, sequence, block, None)?.0);
        }
        Ok(adds)
    }

    /// Builds the catalog entries of a block of the import with this `sequence`. Unless it comes from `heads`, it
    /// ranks after the blocks of `view`, so a sample that is already stored stays.
    fn files_of(
        &self,
        view: &TableView,
        sequence: u64,
        block: &ImportedBlock,
        heads: Option<Epoch>,
    ) -> Result<(Vec<AddFile>, Vec<StoredFile>), Error> {
        let (now, range) = (self.ingest.clock.now_ms(), TimeRange::new(block.min_ts, block.max_ts));
        let newest = view.state.shard_map.epoch;
        let (epoch, rank) = match heads {
            // A new cluster uses the epochs again that never flushed.
            Some(epoch) => (epoch.min(newest), Block::HEAD_SEQUENCE + 1),
            None => (newest, sequence_after(view.table.version())),
        };
        let resolution = block.files.first().map_or(RAW, |file| resolution_of(&file.kind));
        let (is_rollup, start) = (resolution == HOURLY, period_start(resolution, block.min_ts));
        if block.files.iter().any(|file| resolution_of(&file.kind) != resolution)
            || (is_rollup && period_start(resolution, block.max_ts) != start)
        {
            return Err(invalid(format!("block {:?} must hold raw samples, or the rollups of one day", block.name)));
        }
        let tags = BlockTags {
            // Without an epoch, the block makes a running job of the compactor on its day start over.
            epoch: (!is_rollup).then_some(epoch),
            // Tells queries that raw samples are missing.
            expiry_mark: is_rollup.then_some(0),
            samples: block.samples,
            deletes_applied: sequence / 2,
            ..BlockTags::new(range, start, rank)
        };
        let entries = block.files.iter().map(|ImportedFile { kind, size, stats }| {
            let (file, kind) = self.locate(Some(sequence), &block.name, kind, block.min_ts)?;
            let file_ref = StoredFile::new(kind, file.key(view.table.dir()), *size);
            Ok((AddFile { file, size: *size, modified_ms: now, stats: stats.clone(), tags: tags.clone() }, file_ref))
        });
        entries.collect()
    }

    /// Opens each block, so that a missing or truncated file never enters the table.
    async fn check_uploaded(&self, blocks: Vec<Vec<StoredFile>>) -> Result<(), Error> {
        let open = |files| async move {
            BlockReader::open_stored(Arc::clone(self.editor.bucket.store()), files).await.map(drop)
        };
        let result = stream::iter(blocks).map(open).buffer_unordered(CHECK_CONCURRENCY).try_collect().await;
        result.map_err(to_error).map_err(|e| match e.kind {
            Kind::Corrupt | Kind::NotFound => invalid(format!("an uploaded block cannot be read: {e}")),
            _ => e,
        })
    }

    /// Announces `version` to all shards. Queries learn it from there, so they see the import even while meta is down.
    /// Then waits for the bucket.
    async fn publish(&self, version: u64) -> Result<(), Error> {
        self.ingest.history.announce(self.tenant, version).await.map_err(to_error)?;
        self.editor.confirm_copied(self.tenant).await
    }
}

/// The files of rollups have kinds of their own.
fn resolution_of(kind: &str) -> &'static str {
    if parse_stored_kind(kind).is_some_and(|parsed| stored_kind_name(HOURLY, parsed) == kind) { HOURLY } else { RAW }
}

/// The start of the window or day under which a block that begins at `t` is filed.
fn period_start(resolution: &str, t: i64) -> i64 {
    if resolution == HOURLY { t.saturating_sub(t.rem_euclid(DAY_MS)) } else { window_start(t) }
}

/// Fails if a delete came after an open import's registration and has since been removed from the table. That delete
/// can no longer hide the imported samples.
fn check_deletes(table: &TableSnapshot, sequence: u64) -> Result<(), Error> {
    match table.transactions().get(FINISHED_APP_ID) {
        Some(finished) if sequence.is_multiple_of(2) && *finished > sequence / 2 => Err(invalid(format!(
            "this import began more than a week ago, and samples were deleted since (table version {finished}): \
             --again imports the source anew, including any deleted samples that it has"
        ))),
        _ => Ok(()),
    }
}

fn invalid(message: String) -> Error {
    Error::new(Kind::Invalid, message)
}
