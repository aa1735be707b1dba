//! The compactor: finds eligible periods, merges their blocks and commits the result.
//!
//! *Terms:*
//! - *pass*: one round of retention and compaction over all tenants.
//! - *quarantined*: an unreadable block that is excluded from planning.
//!
//! *Flow:* for each table with pending work:
//! 1. Acquire the table's lease and remove expired blocks.
//! 2. Read the next sequence number and plan the oldest job.
//! 3. Merge, upload and commit. Repeat from step 2 until no job remains.
//!
//! *Invariants:*
//! - All nodes compact, but only the lease holder works on a given table.
//! - If two nodes do compact the same table, only one commits: the sequence number is read before planning, and meta
//!   accepts each number once.
//! - Files are committed only after all are uploaded. Their names depend on their content, so a node cannot overwrite
//!   another node's file with different data.
//!
//! *Not here:* choosing periods (`plan`), merging series (`merge`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStore;
use parking_lot::Mutex;

use super::merge::{MergeInput, SeriesMerger};
use super::plan::{CompactionJob, Eligibility, MAX_BLOCK_SAMPLES, RAW, jobs, rank};
use super::{CompactError, Metrics};
use crate::block::{BlockReader, BlockWriter, SeriesInput, WriterOptions};
use crate::config::LiveConfig;
use crate::env::{Clock, crash, work};
use crate::error::{HasKind, Kind};
use crate::meta::upgrade::schema_for;
use crate::meta::{self, Command, Commit, LeaseGuard, Leases, MetaReply, Views};
use crate::model::{BlockName, NodeId, TenantId, TimeRange};
use crate::store::catalog::actions::{BlockTags, TableSchema};
use crate::store::catalog::snapshot::Block;
use crate::store::catalog::{AddFile, RemoveFile, TableSnapshot, Tables};
use crate::store::layout::{self, DataFile, TableDir};
use crate::store::{Bucket, catalog};

/// How often the compactor tries to record the time in meta, until meta holds one.
const RECORD_TIME_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of blocks opened concurrently.
const OPEN_CONCURRENCY: usize = 8;

#[derive(Debug, Clone, Copy)]
pub struct CompactOptions {
    /// The time between passes.
    pub interval: Duration,
    /// A period is compacted only after it has received no new block for this long.
    pub quiet: Duration,
    /// The out-of-order window: how late samples may arrive.
    pub out_of_order_ms: i64,
}

/// Statistics of one compaction pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct CompactionSummary {
    /// Periods compacted, summed over all tenants.
    pub periods: u64,
    /// Blocks that were merged.
    pub blocks: u64,
    /// Blocks that were removed because they were older than the retention.
    pub expired: u64,
    /// Compactions that failed; the log has the reasons.
    pub failed: u64,
    /// Tables skipped because another node holds their lease.
    pub elsewhere: u64,
}

/// Merges the blocks of finished periods.
pub struct Compactor {
    pub me: NodeId,
    /// Provides each tenant's retention.
    pub config: LiveConfig,
    /// Proposes commits to meta.
    pub meta: meta::Client,
    /// Provides the local view of meta's state.
    pub views: Views,
    /// Grants exclusive access to a table.
    pub leases: Arc<Leases>,
    pub tables: Arc<Tables>,
    pub bucket: Bucket,
    /// Columns of the tables.
    pub schema: TableSchema,
    pub clock: Arc<dyn Clock>,
    pub options: CompactOptions,
    pub metrics: Metrics,
    /// Held during a pass, so that passes do not overlap.
    pub pass_lock: tokio::sync::Mutex<()>,
    /// Unreadable blocks. Missing blocks are skipped until the next pass, and corrupt blocks until the node restarts.
    pub quarantined: Mutex<BTreeMap<BlockName, Kind>>,
    /// For each tenant whose retention differs on another node: when the mismatch was first seen or last logged.
    pub retention_mismatches: Mutex<BTreeMap<TenantId, Duration>>,
    /// Whether the last pass found retention paused, so that each pause is logged once.
    pub is_retention_paused: AtomicBool,
}

impl Compactor {
    /// Runs a pass every interval, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let mut remaining = self.options.interval;
            // Record the time in meta before the first flush: retention pauses if data predates the first record.
            while self.views.current().time.is_none() && remaining > RECORD_TIME_RETRY_INTERVAL {
                tokio::time::sleep(RECORD_TIME_RETRY_INTERVAL).await;
                remaining -= RECORD_TIME_RETRY_INTERVAL;
                if let Err(e) = self.expiry_time().await {
                    tracing::debug!(error = %e, "cannot record the time in meta yet");
                }
            }
            tokio::time::sleep(remaining).await;
            let (now, quiet) = (self.clock.now_ms(), self.options.quiet.as_millis() as i64);
            let eligibility = Eligibility {
                // A period still receives samples during the out-of-order window. Wait for that, and then for `quiet`.
                ended_by_ms: now - self.options.out_of_order_ms - quiet,
                quiet_since_ms: now - quiet,
            };
            self.compact(eligibility).await;
        }
    }

    /// Compacts every eligible period of every tenant. Failures are logged, and retried in the next pass.
    pub async fn compact(&self, eligibility: Eligibility) -> CompactionSummary {
        let _guard = self.pass_lock.lock().await;
        // Retry missing blocks: the bucket may be a directory that was temporarily unmounted.
        self.quarantined.lock().retain(|_, kind| *kind == Kind::Corrupt);
        let mut summary = CompactionSummary::default();
        let now = self.expiry_time().await.unwrap_or_else(|e| {
            tracing::warn!(error = %e, "cannot read the bucket's time, skipping retention in this pass");
            None
        });
        let tenants: Vec<TenantId> = self.views.current().tables.keys().cloned().collect();
        for tenant in tenants {
            if let Err(e) = self.compact_tenant(&tenant, eligibility, now, &mut summary).await {
                summary.failed += 1;
                self.metrics.failures.inc();
                tracing::warn!(%tenant, error = %e, "compaction failed, retrying in the next pass");
            }
        }
        self.metrics.quarantined.set(self.quarantined.lock().len() as i64);
        summary
    }

    /// Removes a tenant's blocks that have expired at `now`, and compacts every eligible period. No block expires if
    /// `now` is `None`. Skips the table if another node holds its lease.
    async fn compact_tenant(
        &self,
        tenant: &TenantId,
        eligibility: Eligibility,
        now: Option<i64>,
        summary: &mut CompactionSummary,
    ) -> Result<(), CompactError> {
        self.meta.barrier().await?;
        if self.next_job(tenant, eligibility).await?.is_none() && !self.has_expired_blocks(tenant, now).await? {
            return Ok(());
        }
        let lease = self.leases.acquire(&layout::compaction_app_id(tenant)).await.map_err(CompactError::Lease)?;
        let Some(lease) = lease else {
            summary.elsewhere += 1;
            return Ok(());
        };
        summary.expired += self.expire(tenant, now, &lease).await?;
        loop {
            match self.compact_period(tenant, eligibility, &lease).await {
                Ok(Some(blocks)) => {
                    summary.periods += 1;
                    summary.blocks += blocks as u64;
                }
                Ok(None) => return Ok(()),
                Err(CompactError::Block { block, source })
                    if matches!(source.kind(), Kind::Corrupt | Kind::NotFound) =>
                {
                    let message = "block cannot be read and is excluded from compaction: compare it with a backup";
                    tracing::error!(%tenant, %block, error = %source, "{message}");
                    let mut quarantined = self.quarantined.lock();
                    quarantined.insert(block, source.kind());
                    self.metrics.quarantined.set(quarantined.len() as i64);
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Returns a tenant's table according to the local view of meta, and the next compaction sequence number.
    pub(super) async fn table(&self, tenant: &TenantId) -> Result<Option<(Arc<TableSnapshot>, u64)>, CompactError> {
        let state = self.views.current();
        let Some(table) = state.tables.get(tenant) else { return Ok(None) };
        let sequence = state.applications.get(&layout::compaction_app_id(tenant)).map_or(1, |last| last + 1);
        let snapshot = self.tables.at(&table.dir(tenant), table.version, |version| table.pending_at(version)).await?;
        Ok(Some((snapshot, sequence)))
    }

    /// Returns a tenant's oldest job according to the local view of meta, with its table and sequence number.
    async fn next_job(
        &self,
        tenant: &TenantId,
        eligibility: Eligibility,
    ) -> Result<Option<(CompactionJob, Arc<TableSnapshot>, u64)>, CompactError> {
        let Some((snapshot, sequence)) = self.table(tenant).await? else { return Ok(None) };
        let quarantined = self.quarantined.lock().keys().cloned().collect();
        let longest_ms = self.config.limits_of(tenant).longest_block_ms();
        let job = jobs(&snapshot, eligibility, &quarantined, longest_ms).into_iter().next();
        Ok(job.map(|job| (job, snapshot, sequence)))
    }

    /// Compacts a tenant's oldest eligible period, if any. Returns the number of input blocks.
    async fn compact_period(
        &self,
        tenant: &TenantId,
        eligibility: Eligibility,
        lease: &LeaseGuard,
    ) -> Result<Option<usize>, CompactError> {
        self.meta.barrier().await?;
        let Some((job, snapshot, sequence)) = self.next_job(tenant, eligibility).await? else { return Ok(None) };
        let started = self.clock.monotonic();
        let upload_start_ms = self.clock.now_ms();
        let inputs = self.open(&job).await?;
        let (dir, naming) = (snapshot.dir().clone(), OutputNaming { start: job.start, length: job.length, sequence });
        let rewriter = BlockRewriter { dir, naming, bucket: self.bucket.clone(), modified_ms: upload_start_ms };
        let rewrite = async move { rewriter.run(inputs).await };
        let adds = work::offload(rewrite).await.map_err(|_| CompactError::Stopping)??;
        let bytes_out: u64 = adds.iter().map(|add| add.size).sum();
        crash::point("compact-uploaded");
        if !lease.is_valid() {
            return Err(CompactError::Superseded);
        }
        let app = layout::compaction_app_id(tenant);
        self.commit(tenant, app, sequence, upload_start_ms, &adds, &removes(&snapshot, &job.blocks, false)).await?;
        crash::point("compact-committed");
        let elapsed = self.clock.monotonic().saturating_sub(started);
        let samples = job.blocks.iter().map(|b| b.tags.samples).sum();
        let bytes_in = job.blocks.iter().map(|b| b.bytes()).sum();
        self.metrics.record_compaction(job.blocks.len(), samples, bytes_in, bytes_out, elapsed);
        let (start, hours, blocks) = (job.start, job.length / 3_600_000, job.blocks.len());
        tracing::info!(%tenant, start, hours, blocks, samples, bytes_in, bytes_out, "compacted");
        Ok(Some(blocks))
    }

    async fn open(&self, job: &CompactionJob) -> Result<Vec<MergeInput>, CompactError> {
        let inputs = job.blocks.clone().into_iter().map(|block| async move {
            let block_error = |source| CompactError::Block { block: block.name.clone(), source };
            let store: Arc<dyn ObjectStore> = Arc::clone(self.bucket.store());
            let reader =
                BlockReader::open(store, block.file_refs().map_err(block_error)?).await.map_err(block_error)?;
            Ok::<_, CompactError>(MergeInput { name: block.name.clone(), rank: rank(&block), reader })
        });
        stream::iter(inputs).buffered(OPEN_CONCURRENCY).try_collect().await
    }

    pub(super) async fn commit(
        &self,
        tenant: &TenantId,
        app: String,
        sequence: u64,
        uploaded_ms: i64,
        adds: &[AddFile],
        removes: &[RemoveFile],
    ) -> Result<(), CompactError> {
        let schema = schema_for(&self.views.current(), &self.schema);
        let mut commit = Commit::new(app, sequence, self.clock.now_ms(), uploaded_ms, schema);
        commit.table(tenant.clone(), adds, removes);
        let reply = self.meta.propose_entry(Command::Commit(commit).encode()).await?;
        match MetaReply::decode(&reply) {
            Ok(MetaReply::Committed(committed)) if committed.repeat => Err(CompactError::Superseded),
            Ok(MetaReply::Committed(_)) => Ok(()),
            Ok(MetaReply::Refused(refusal)) => Err(refusal.into()),
            Ok(MetaReply::Done | MetaReply::Joined { .. } | MetaReply::Leased(_)) => {
                Err(CompactError::Refused("meta's reply contains no table versions".into()))
            }
            Err(e) => Err(CompactError::Refused(e.to_string())),
        }
    }
}

/// The period and sequence number that identify the output blocks.
#[derive(Debug, Clone, Copy)]
struct OutputNaming {
    start: i64,
    length: i64,
    sequence: u64,
}

/// Merges the input blocks and uploads the output.
struct BlockRewriter {
    dir: TableDir,
    naming: OutputNaming,
    bucket: Bucket,
    modified_ms: i64,
}

impl BlockRewriter {
    /// Writes the merged series as one block, or several if large. Each is uploaded and freed before the next starts.
    async fn run(&self, inputs: Vec<MergeInput>) -> Result<Vec<AddFile>, CompactError> {
        let mut merger = SeriesMerger::new(inputs).await?;
        let (mut adds, mut open_writer, mut samples, mut part) = (Vec::new(), None, 0, 0);
        while let Some(series) = merger.next().await? {
            let writer = match &mut open_writer {
                Some(writer) => writer,
                none => none.insert(BlockWriter::new(self.options(part)).map_err(CompactError::Write)?),
            };
            let input = SeriesInput {
                labels: &series.labels,
                hash: series.hash,
                samples: &series.samples,
                exemplars: &series.exemplars,
            };
            writer.push(input).map_err(CompactError::Write)?;
            samples += series.samples.len() as u64;
            if samples >= MAX_BLOCK_SAMPLES {
                self.finish(&mut open_writer, &mut adds).await?;
                (samples, part) = (0, part + 1);
            }
        }
        self.finish(&mut open_writer, &mut adds).await?;
        Ok(adds)
    }

    fn options(&self, part: usize) -> WriterOptions {
        let OutputNaming { start, length, sequence } = self.naming;
        let name = BlockName::of_compaction(start, sequence, part);
        WriterOptions::flush(name).spanning(length).for_tenant(self.dir.tenant())
    }

    /// Uploads the block being written, if there is one.
    async fn finish(&self, open_writer: &mut Option<BlockWriter>, adds: &mut Vec<AddFile>) -> Result<(), CompactError> {
        let Some(writer) = open_writer.take() else { return Ok(()) };
        let block = writer.finish().map_err(CompactError::Write)?;
        let stored_name = block.stored_name();
        let tags = BlockTags {
            range: TimeRange::new(block.min_ts, block.max_ts),
            shard: None,
            epoch: None,
            window_start: self.naming.start,
            generation: 0,
            sequence: self.naming.sequence,
            samples: block.samples,
        };
        for file in block.files {
            let add = AddFile {
                file: DataFile::new(RAW, file.kind.as_str(), self.naming.start, stored_name.clone()),
                size: file.bytes.len() as u64,
                modified_ms: self.modified_ms,
                stats: catalog::FileStats::of(&file),
                tags: tags.clone(),
            };
            self.bucket.put(&add.file.key(&self.dir), file.bytes).await?;
            adds.push(add);
        }
        Ok(())
    }
}

/// Builds the remove actions for all files of `blocks`. `data_change` is true if their samples are deleted rather than
/// rewritten.
pub(super) fn removes(snapshot: &TableSnapshot, blocks: &[Arc<Block>], data_change: bool) -> Vec<RemoveFile> {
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
