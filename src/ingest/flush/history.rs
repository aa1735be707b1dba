//! Writes history that does not go through the heads directly to the tenant's table, as blocks.
//!
//! *Invariants:*
//! - Samples are acknowledged once their blocks are in the bucket and meta has committed them.
//! - Before that acknowledgement, every shard records the new table version. A reader that cannot reach meta therefore
//!   waits for that version instead of missing the samples.
//! - If a history block and a flush have different values for a timestamp, the flush wins: it came first.
//!
//! *Not here:* deciding which samples are history (`backfill`), whose turn it is (`history_queue`), merging their
//! blocks (`compact`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::sync::{mpsc, oneshot};

use super::blocks::{FlushBlock, files_of};
use super::flusher::Flusher;
use super::history_queue::{CAPACITY, HistoryQueue};
use crate::IngestError;
use crate::precedence::{raise_newest_imported, sequence_after};
use crate::retries::ExpectedRetries;
use crate::shard::entry::flushed_entry;
use crate::shard::propose::propose_on_leader;
use crate::stored::first_values;
use metrolith_catalog::meta::editor::{MAX_ATTEMPTS, overtaken};
use metrolith_catalog::meta::upgrade::schema_for;
use metrolith_catalog::meta::{Command, Commit, MetaReply, Refusal, shard_group};
use metrolith_catalog::store::AddFile;
use metrolith_catalog::store::catalog::actions::BlockTags;
use metrolith_catalog::store::layout::{delete_app_id, history_app_id};
use metrolith_config::LiveConfig;
use metrolith_env::work;
use metrolith_env::work::spawn;
use metrolith_model::time::{DAY_MS, WINDOW_MS, window_start};
use metrolith_model::{
    Batch, BlockName, Columns, Epoch, Exemplar, ExemplarRow, HistogramRow, Labels, NodeId, SampleRow, TenantId,
    TimeRange,
};
use metrolith_raft::{GroupId, RaftError};
use metrolith_storage::block::{self, BlockWriter, Scratch, SeriesInput, WriterOptions};

/// Time spans that a block may cover. The longest that the tenant's retention allows is used.
const PERIODS_MS: [i64; 4] = [28 * DAY_MS, 7 * DAY_MS, DAY_MS, DAY_MS / 3];
/// Requests of all tenants that may arrive during one commit. Further ones wait.
const MAX_ARRIVALS: usize = 16 * CAPACITY;
/// How long a shard may take to record a version, including retries.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);
const NOTIFY_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one attempt. After it, the next node is tried, because the leader may have changed.
const NOTIFY_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Samples waiting to be written to a block.
struct PendingHistory {
    tenant: TenantId,
    /// Weak, so that the samples are freed when the request that owns them stops waiting.
    samples: Weak<Batch>,
    /// How much time a block may span.
    period_ms: i64,
    result_tx: oneshot::Sender<Result<Option<u64>, IngestError>>,
}

/// Queues history for the task that writes it.
pub struct HistoryWriter {
    config: LiveConfig,
    queue: mpsc::Sender<PendingHistory>,
    notifier: ShardNotifier,
    pub retries: ExpectedRetries,
    /// When the node last warned of unchecked samples.
    pub(crate) warned_at: parking_lot::Mutex<Option<Duration>>,
}

impl HistoryWriter {
    /// Starts the writer task, which uses the bucket and meta client of `flusher` and ends when this value is dropped.
    pub fn start(flusher: Arc<Flusher>, node: NodeId, config: LiveConfig) -> Self {
        let (queue, receiver) = mpsc::channel(MAX_ARRIVALS);
        let notifier = ShardNotifier { flusher: Arc::clone(&flusher), node };
        spawn(HistoryTask { flusher, node, notifier: notifier.clone() }.run(receiver));
        Self { config, queue, notifier, retries: ExpectedRetries::default(), warned_at: Default::default() }
    }

    /// Makes the readers of all shards use at least this version of a tenant's table.
    #[metrolith_macros::boxed]
    pub async fn announce(&self, tenant: &TenantId, version: u64) -> Result<(), IngestError> {
        self.notifier.notify_shards(&[(tenant.as_str().to_owned(), version)]).await
    }

    /// Stores samples of one tenant. Returns when they are durable, or fails after `write.timeout`.
    pub async fn write(&self, tenant: &TenantId, samples: Batch) -> Result<(), IngestError> {
        self.write_shared(tenant, &Arc::new(samples)).await.map(drop)
    }

    /// Like [`Self::write`]. Returns the new table version, unless it also adds samples of other requests.
    pub(crate) async fn write_shared(
        &self,
        tenant: &TenantId,
        samples: &Arc<Batch>,
    ) -> Result<Option<u64>, IngestError> {
        let (result_tx, result) = oneshot::channel();
        let period_ms = self.period_ms(tenant);
        let pending = PendingHistory { tenant: tenant.clone(), samples: Arc::downgrade(samples), period_ms, result_tx };
        let stored = async {
            self.queue.send(pending).await.map_err(|_| IngestError::Stopping)?;
            result.await.map_err(|_| IngestError::Stopping)?
        };
        let timeout = self.config.write.timeout;
        let timed_out = |_| Err(IngestError::History(format!("history was not stored within {timeout:?}")));
        // First meta commits the table's version, and then the shards record it.
        let meta = &self.notifier.flusher.meta;
        tokio::time::timeout(meta.deadline(meta.deadline(timeout)), stored).await.unwrap_or_else(timed_out)
    }

    /// How much time a block of the tenant may span.
    pub(crate) fn period_ms(&self, tenant: &TenantId) -> i64 {
        period_ms(&self.config, tenant)
    }
}

pub(super) fn period_ms(config: &LiveConfig, tenant: &TenantId) -> i64 {
    let longest_ms = config.limits_of(tenant).longest_block_ms();
    PERIODS_MS.into_iter().find(|period| *period <= longest_ms).unwrap_or(WINDOW_MS)
}

impl PendingHistory {
    fn enter(self, queue: &mut HistoryQueue<Self>) {
        let Some(samples) = self.samples.upgrade() else { return };
        if let Some(refused) = queue.push(self.tenant.clone(), self, samples.weight()) {
            let message = format!("history queue is full ({CAPACITY} requests)");
            let _ = refused.result_tx.send(Err(IngestError::History(message)));
        }
    }
}

struct HistoryTask {
    flusher: Arc<Flusher>,
    node: NodeId,
    notifier: ShardNotifier,
}

impl HistoryTask {
    async fn run(self, mut arrivals: mpsc::Receiver<PendingHistory>) {
        let mut queue = HistoryQueue::new();
        loop {
            std::iter::from_fn(|| arrivals.try_recv().ok()).for_each(|request| request.enter(&mut queue));
            let now = self.flusher.clock.monotonic();
            if let Some((tenant, requests)) = queue.pop(now) {
                self.answer(tenant, requests).await;
                continue;
            }
            let pause = queue.next_due().map(|due| due.saturating_sub(now));
            tokio::select! {
                biased;
                request = arrivals.recv() => match request {
                    Some(request) => request.enter(&mut queue),
                    None => return,
                },
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Stores the samples of a tenant's requests in one commit.
    async fn answer(&self, tenant: TenantId, requests: Vec<PendingHistory>) {
        // Skip requests that have timed out: their senders retry.
        let (batches, waiting): (Vec<_>, Vec<_>) =
            requests.into_iter().filter_map(|request| Some((request.samples.upgrade()?, request))).unzip();
        let Some(period_ms) = waiting.iter().map(|request| request.period_ms).min() else { return };
        let result = self.store(tenant, batches, period_ms).await;
        let result = result.map(|version| version.filter(|_| waiting.len() == 1));
        for request in waiting {
            let _ = request.result_tx.send(result.clone());
        }
    }

    /// Returns the new table version, if there was anything to store.
    async fn store(
        &self,
        tenant: TenantId,
        batches: Vec<Arc<Batch>>,
        period_ms: i64,
    ) -> Result<Option<u64>, IngestError> {
        let flusher = &self.flusher;
        flusher.meta.barrier().await?;
        let state = flusher.views.current();
        let app_id = history_app_id(self.node);
        let sequence = state.applications.get(&app_id).map_or(1, |last| last + 1);
        let (epoch, written_ms) = (state.shard_map.epoch, flusher.clock.now_ms());
        let last_delete = state.tables.get(&tenant).and_then(|table| table.transactions.get(&delete_app_id(&tenant)));
        let deletes_applied = last_delete.map_or(0, |transaction| transaction.sequence);
        let node = self.node;
        let spec = HistoryBlockSpec { node, epoch, sequence, written_ms, period_ms, deletes_applied };
        let history_blocks = work::offload(build(tenant, batches, spec)).await.map_err(|_| IngestError::Stopping)??;
        let schema = schema_for(&flusher.views.current(), &flusher.schema);
        let bucket_error = |e: IngestError| IngestError::History(format!("upload history to the bucket: {e}"));
        flusher.upload(&history_blocks, &schema).await.map_err(bucket_error)?;
        let Some(tenant) = history_blocks.first().map(|block| block.tenant.clone()) else { return Ok(None) };
        let commit = Commit::new(app_id, sequence, flusher.clock.now_ms(), written_ms, schema);
        let adds: Vec<AddFile> =
            history_blocks.iter().flat_map(|block| &block.files).map(|(add, _)| add.clone()).collect();
        let versions = new_versions(self.commit(&commit, &tenant, adds).await?)?;
        let versions: Vec<(String, u64)> = versions.into_iter().map(|(t, v)| (t.as_str().to_owned(), v)).collect();
        let samples: u64 = history_blocks.iter().map(|block| block.samples).sum();
        tracing::info!(%tenant, samples, blocks = history_blocks.len(), "history stored");
        self.notifier.notify_shards(&versions).await?;
        Ok(versions.first().map(|(_, version)| *version))
    }

    /// Adds files to the tenant's table, ranked after all that it has. `empty` is the commit without its files.
    async fn commit(
        &self,
        empty: &Commit,
        tenant: &TenantId,
        mut adds: Vec<AddFile>,
    ) -> Result<MetaReply, IngestError> {
        let (meta, newest) = (&self.flusher.meta, adds.iter().map(|add| add.tags.range.end).max());
        raise_newest_imported(&self.flusher, tenant, newest).await?;
        for _ in 0..MAX_ATTEMPTS {
            let (state, mut commit) = (self.flusher.views.current(), empty.clone());
            let (version, epoch) = (state.tables.get(tenant).and_then(|table| table.version), state.shard_map.epoch);
            let sequence = sequence_after(version);
            for add in &mut adds {
                (add.tags.epoch, add.tags.sequence) = (Some(epoch), sequence);
            }
            commit.table(tenant.clone(), &adds, &[]);
            let reply = meta.propose(Command::CommitIf { commit, version, epoch }).await.map_err(IngestError::Meta)?;
            if !matches!(reply, MetaReply::Refused(Refusal::Conflict(_))) {
                return Ok(reply);
            }
            meta.barrier().await?;
        }
        Err(IngestError::Meta(overtaken(tenant)))
    }
}

/// Notifies all shards of a table version that was created by history or an import, not by a flush.
#[derive(Clone)]
struct ShardNotifier {
    flusher: Arc<Flusher>,
    node: NodeId,
}

impl ShardNotifier {
    /// Records the new table version in every shard, as the minimum version that its readers must use. This reuses
    /// the `Flushed` entry, which also drops the windows up to a flush's sequence number; with 0 it drops none.
    async fn notify_shards(&self, versions: &[(String, u64)]) -> Result<(), IngestError> {
        let (state, entry) = (self.flusher.views.current(), flushed_entry(0, versions));
        let groups = state.epochs.iter().flat_map(|map| map.ids().map(|shard| shard_group(map.epoch, shard)));
        // Skip the shards of old epochs that no longer hold samples.
        let live = groups.filter(|group| !state.emptied.contains(group));
        try_join_all(live.map(|group| self.notify_shard(group, entry.clone()))).await.map(drop)
    }

    async fn notify_shard(&self, group: GroupId, entry: Bytes) -> Result<(), IngestError> {
        let node = (self.node, &self.flusher.shards, &self.flusher.meta);
        let retry_loop = async {
            while propose_on_leader(node, group, &entry, NOTIFY_ATTEMPT_TIMEOUT).await.is_none() {
                tokio::time::sleep(NOTIFY_RETRY_INTERVAL).await;
            }
        };
        let unavailable = || RaftError::Unavailable { group, reason: "timed out recording new history".into() };
        tokio::time::timeout(self.flusher.meta.deadline(NOTIFY_TIMEOUT), retry_loop)
            .await
            .map_err(|_| unavailable().into())
    }
}

/// Returns the table versions that a commit created.
///
/// A reply with `repeat` set is an error. An earlier commit that timed out may have taken the sequence number since it
/// was read; meta then reports that commit's versions, which do not list these blocks. The sender retries; duplicates
/// are harmless.
fn new_versions(reply: MetaReply) -> Result<Vec<(TenantId, u64)>, IngestError> {
    match reply {
        MetaReply::Committed(committed) if !committed.repeat => Ok(committed.versions),
        MetaReply::Committed(_) => Err(IngestError::History("another commit of history came first, retry".into())),
        MetaReply::Refused(refusal) => Err(IngestError::History(refusal.to_string())),
        _ => Err(IngestError::History("meta returned no table versions".into())),
    }
}

/// The inputs for the names and tags of one commit's blocks.
#[derive(Debug, Clone, Copy)]
struct HistoryBlockSpec {
    node: NodeId,
    epoch: Epoch,
    sequence: u64,
    /// Time of writing.
    written_ms: i64,
    /// How much time a block spans.
    period_ms: i64,
    /// The table version of the tenant's newest delete. The samples are stored after that delete, so it does not hide
    /// them.
    deletes_applied: u64,
}

/// Samples of one series in one period, in arrival order.
#[derive(Default)]
struct HistorySeries<'a> {
    hash: u64,
    floats: Vec<&'a SampleRow>,
    histograms: Vec<&'a HistogramRow>,
    exemplars: Vec<Exemplar>,
}

/// Samples by period and label set.
type Periods<'a> = BTreeMap<i64, HashMap<&'a str, HistorySeries<'a>>>;

/// The blocks of a tenant's samples, one for each period.
async fn build(
    tenant: TenantId,
    batches: Vec<Arc<Batch>>,
    spec: HistoryBlockSpec,
) -> Result<Vec<FlushBlock>, IngestError> {
    let mut periods = Periods::new();
    for batch in &batches {
        // An exemplar does not create a series. The samples may be in another row or period.
        let with_samples = batch.series.iter().filter(|row| !(row.samples.is_empty() && row.histograms.is_empty()));
        let with_samples: HashSet<u64> = with_samples.map(|row| row.hash).collect();
        for row in batch.series.iter().filter(|row| with_samples.contains(&row.hash)) {
            let labels = batch.labels_of(row);
            for float in batch.samples_of(row) {
                series_at(&mut periods, float.t.div_euclid(spec.period_ms), labels, row.hash).floats.push(float);
            }
            for histogram in batch.histograms_of(row) {
                series_at(&mut periods, histogram.t.div_euclid(spec.period_ms), labels, row.hash)
                    .histograms
                    .push(histogram);
            }
            for ExemplarRow { t, v, labels: exemplar_labels } in batch.exemplars_of(row) {
                let exemplar = Exemplar { labels: exemplar_labels.clone(), value: *v, t: *t };
                series_at(&mut periods, t.div_euclid(spec.period_ms), labels, row.hash).exemplars.push(exemplar);
            }
        }
    }
    periods.into_values().map(|series| write(&tenant, series, spec)).collect()
}

fn series_at<'a, 'b>(
    periods: &'b mut Periods<'a>,
    period: i64,
    labels: &'a str,
    hash: u64,
) -> &'b mut HistorySeries<'a> {
    let series = periods.entry(period).or_default().entry(labels).or_default();
    series.hash = hash;
    series
}

impl HistorySeries<'_> {
    fn columns(&self) -> Columns {
        first_values(self.floats.iter().copied(), self.histograms.iter().copied())
    }
}

/// Builds the block of one period.
fn write(
    tenant: &TenantId,
    period: HashMap<&str, HistorySeries<'_>>,
    spec: HistoryBlockSpec,
) -> Result<FlushBlock, IngestError> {
    let series = period.into_iter().filter_map(|(labels, mut samples)| {
        samples.exemplars.sort_by_key(|exemplar| exemplar.t);
        // The decoder guarantees canonical labels.
        Some((Labels::from_canonical(labels)?, samples.hash, samples.columns(), samples.exemplars))
    });
    let series: Vec<(Labels, u64, Columns, Vec<Exemplar>)> = series.collect();
    let mut sorted_series: Vec<_> = series.iter().map(|entry| (block::order::Key::new(&entry.0), entry)).collect();
    sorted_series.sort_by(|a, b| a.0.cmp(&b.0));
    let times = || {
        series
            .iter()
            .flat_map(|(_, _, samples, exemplars)| samples.timestamps.iter().chain(exemplars.iter().map(|e| &e.t)))
    };
    let (first, last) = (times().min().copied().unwrap_or(0), times().max().copied().unwrap_or(0));
    let start = window_start(first);
    let name = BlockName::of_history(spec.node, spec.sequence, start);
    let options = WriterOptions::flush(name).spanning(last - start + 1).for_tenant(tenant);
    let mut writer = BlockWriter::spooled(options, Scratch::default())?;
    for (_, (labels, hash, samples, exemplars)) in &sorted_series {
        writer.push(SeriesInput { labels, hash: *hash, samples, exemplars })?;
    }
    let block = writer.close()?;
    let tags = BlockTags {
        splits: 0,
        range: TimeRange::new(block.min_ts, block.max_ts),
        shard: None,
        epoch: Some(spec.epoch),
        window_start: start,
        generation: 0,
        sequence: spec.written_ms.max(0).unsigned_abs(),
        samples: block.samples,
        deletes_applied: spec.deletes_applied,
        is_rolled_up: block.samples == 0,
        expiry_mark: None,
    };
    let samples = block.samples;
    Ok(FlushBlock { tenant: tenant.clone(), files: files_of(block, &tags, spec.written_ms)?, samples })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::Committed;
    use metrolith_model::error::{HasKind, Kind};

    #[test]
    fn a_commit_that_meta_takes_for_a_repeat_is_not_acknowledged() {
        let versions = vec![(TenantId::anonymous(), 7)];
        let reply = |repeat| MetaReply::Committed(Committed { versions: versions.clone(), repeat });
        assert_eq!(new_versions(reply(false)).unwrap(), versions);
        assert_eq!(new_versions(reply(true)).unwrap_err().kind(), Kind::Unavailable);
    }
}
