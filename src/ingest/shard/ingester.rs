//! Appends to one shard: resolves label sets against the head, proposes a section and interprets the reply.
//!
//! *Terms:* a flush *retires* a series that has no samples left: it removes the series and its id from the head. A
//! *row* of a batch is an index into `batch.series`.
//!
//! *Invariants:* nothing is acknowledged before its entry is applied, and an entry is applied only after a majority has
//! synced it. The rows of one histogram or summary are sent together, by id or with their labels.
//!
//! *Not here:* which rows belong to which shard (`ingest::forward::distributor`), what `apply` decides
//! (`ingest::shard::machine`).

mod new_series;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};

use super::entry::{CARRY_EXEMPLARS_ENTRY, RowKind, SectionBuilder, SeriesRef, with_out_of_order_limit};
use super::machine::SharedShard;
use super::pace::Pace;
use super::queue::AppendQueue;
use super::reply::SectionReply;
use super::row_kind::set_time;
use super::tally::{SentRows, describe_too_old};
use crate::IngestError;
use crate::limits::admit::describe;
use crate::limits::series_budget::SeriesBudget;
use crate::limits::series_quota::SeriesQuotas;
use crate::outcome::{Reason, WriteOutcome};
use metrolith_catalog::meta::shard_of_group;
use metrolith_env::LongLock;
use metrolith_model::time::format_duration_ms;
use metrolith_model::{Batch, Epoch, ShardId, ShardKey, TenantId};
use metrolith_raft::Group;
use metrolith_storage::head::SeriesKey;
use new_series::reserve_new_series;

/// Maximum attempts for rows whose series is retired between resolving and applying.
const MAX_ATTEMPTS: usize = 3;

/// A shard replica on this node.
#[derive(metrolith_macros::SendSync)]
pub struct Shard {
    pub id: ShardId,
    /// The version of the shard map that the shard belongs to.
    pub epoch: Epoch,
    pub state: SharedShard,
    pub group: Group,
    queue: AppendQueue,
}

/// A write request with the limits that its shards apply.
#[derive(Clone, Copy)]
pub struct IngestRequest<'a> {
    pub tenant: &'a TenantId,
    pub batch: &'a Batch,
    /// How far behind the tenant's newest sample a sample may be, milliseconds.
    pub out_of_order_ms: i64,
    /// The tenant's series count on this node.
    pub budget: &'a Arc<SeriesBudget>,
    /// The tenant's series limit; 0 means unlimited.
    pub series_limit: u64,
    /// Grants cluster-wide quota for new series. If `None`, the limit applies to this node only.
    pub quotas: Option<&'a SeriesQuotas>,
    /// Whether there is memory for new series.
    pub accepts_new_series: bool,
    /// A stricter `out_of_order_ms` for samples whose own series already has a newer sample, milliseconds.
    pub series_out_of_order_ms: Option<i64>,
}

impl IngestRequest<'_> {
    /// A `series_limit` that also lifts the limit which a leader on another node knows.
    pub(crate) const UNLIMITED: u64 = u64::MAX;

    pub(crate) fn is_unlimited(&self) -> bool {
        self.series_limit == Self::UNLIMITED
    }

    fn key_of(&self, row: u32) -> ShardKey {
        let row = &self.batch.series[row as usize];
        ShardKey::of(row.hash, self.batch.labels_of(row))
    }

    pub(crate) fn limit_reached_by(&self, labels: &str) -> String {
        let (limit, series) = (self.series_limit, describe(labels));
        format!("limit of {limit} active series (limits.max_global_series_per_user) reached by {series}")
    }
}

/// Rows of a batch, with their keys if those have been computed.
#[derive(Clone, Copy)]
pub(crate) struct KeyedRows<'a> {
    pub(crate) kind: RowKind,
    pub(crate) rows: &'a [u32],
    /// Empty, or one per row.
    pub(crate) keys: &'a [SeriesKey],
}

impl<'a> From<&'a [u32]> for KeyedRows<'a> {
    fn from(rows: &'a [u32]) -> Self {
        Self { kind: RowKind::Samples, rows, keys: &[] }
    }
}

impl Shard {
    /// `group` must already be running.
    pub fn new(id: ShardId, state: SharedShard, group: Group) -> Self {
        Self::paced(id, state, group, Arc::default())
    }

    /// Like [`Shard::new`], for one of the shards that share `pace`.
    pub fn paced(id: ShardId, state: SharedShard, group: Group, pace: Arc<Pace>) -> Self {
        let queue = AppendQueue::paced(group.clone(), pace);
        let epoch = shard_of_group(group.id()).map_or_else(Epoch::default, |(epoch, _)| epoch);
        Self { id, epoch, state, group, queue }
    }

    /// The entry that must precede a close or a delete, unless the shard has applied it.
    pub(crate) fn upgrade_entry(&self) -> Option<Bytes> {
        let is_due = !self.state.lock_read().head.carries_exemplars();
        is_due.then(|| Bytes::from_static(CARRY_EXEMPLARS_ENTRY))
    }

    /// Appends the given series and metadata rows of the request, and waits until they are durable.
    pub async fn append(
        &self,
        request: IngestRequest<'_>,
        rows: &[u32],
        metadata: &[u32],
    ) -> Result<WriteOutcome, IngestError> {
        self.append_keyed(request, rows.into(), metadata).await
    }

    /// Like [`Shard::append`], for rows that may have their keys.
    pub(crate) async fn append_keyed(
        &self,
        request: IngestRequest<'_>,
        rows: KeyedRows<'_>,
        metadata: &[u32],
    ) -> Result<WriteOutcome, IngestError> {
        let kind = rows.kind;
        if kind.has_deltas() {
            // The rows are retried all through a handover, and should not fill the log.
            self.check_open(kind)?;
        } else if let Some((batch, mut outcome)) = self.reject_out_of_order(request, rows.rows) {
            let request = IngestRequest { series_out_of_order_ms: None, ..request };
            let rows: Vec<u32> = (0..batch.series.len() as u32).collect();
            let rows = KeyedRows { kind, rows: &rows, keys: &[] };
            outcome.merge(&Box::pin(self.append_keyed(IngestRequest { batch: &batch, ..request }, rows, &[])).await?);
            // The filtered batch has no metadata.
            if !metadata.is_empty() {
                outcome.merge(&Box::pin(self.append(request, &[], metadata)).await?);
            }
            return Ok(outcome);
        }
        let out_of_order_ms = self.adjusted_out_of_order_ms(request.tenant, request.out_of_order_ms);
        let request = IngestRequest { out_of_order_ms, ..request };
        let mut outcome = WriteOutcome::default();
        let mut pending = self.attempt(request, kind, self.resolve(request, rows), metadata, &mut outcome).await?;
        for _ in 1..MAX_ATTEMPTS {
            if pending.is_empty() {
                break;
            }
            // Boxed to keep the future of every append small.
            pending = Box::pin(self.attempt(request, kind, (Vec::new(), pending), &[], &mut outcome)).await?;
        }
        match pending.len() {
            0 => Ok(outcome),
            series => Err(IngestError::SeriesRetired { shard: self.id, series }),
        }
    }

    fn check_open(&self, kind: RowKind) -> Result<(), IngestError> {
        let is_sealed = self.state.lock_read().ledger.sealed;
        if is_sealed { Err(self.sealed_error(kind)) } else { Ok(()) }
    }

    /// The answer of a sealed shard. Delta rows must not reach the next epoch before their totals, so they are retried.
    fn sealed_error(&self, kind: RowKind) -> IngestError {
        match kind.has_deltas() && self.state.lock_read().is_handing_over() {
            true => self.group.unavailable("it is handing the totals of deltas over to the next epoch").into(),
            false => IngestError::Sealed,
        }
    }

    async fn propose_section(&self, kind: RowKind, mut section: Vec<u8>) -> Result<SectionReply, IngestError> {
        set_time(&mut section, || self.group.now_ms());
        match self.queue.append(section).await {
            Err(IngestError::Sealed) => Err(self.sealed_error(kind)),
            result => result,
        }
    }

    /// Encodes the rows of series that exist in this replica as a log section, and also returns the other rows.
    /// Returns `None` if the section would be empty.
    pub(crate) fn known_rows(&self, request: IngestRequest<'_>, rows: KeyedRows<'_>) -> Option<(KnownRows, Vec<u32>)> {
        let (mut resolved, mut unknown) = self.resolve(request, rows);
        if !unknown.is_empty() {
            // The two sets may go into different entries.
            let keys: HashSet<ShardKey> = unknown.iter().map(|row| request.key_of(*row)).collect();
            unknown.extend(resolved.extract_if(.., |(row, _)| keys.contains(&request.key_of(*row))).map(|it| it.0));
        }
        let mut section = SectionBuilder::of_kind(rows.kind, resolved.len());
        let sent = SentRows::put(request.batch, resolved, &mut section);
        if section.is_empty() {
            return None;
        }
        let section = section.finish(request.tenant.as_str(), request.out_of_order_ms).into();
        Some((KnownRows { section, sent }, unknown))
    }

    /// Appends a section that another node built with [`Shard::known_rows`].
    pub async fn append_section(&self, section: Vec<u8>) -> Result<SectionReply, IngestError> {
        let adjusted_out_of_order_ms = |tenant: &str, limit| {
            TenantId::new(tenant).map_or(limit, |tenant| self.adjusted_out_of_order_ms(&tenant, limit))
        };
        let section = with_out_of_order_limit(section, adjusted_out_of_order_ms).map_err(IngestError::Reply)?;
        self.propose_section(RowKind::of_section(&section), section).await
    }

    /// Rejects out-of-order samples beyond `series_out_of_order_ms`. Returns the remaining rows and the rejections, or
    /// `None` if nothing is rejected.
    fn reject_out_of_order(&self, request: IngestRequest<'_>, rows: &[u32]) -> Option<(Batch, WriteOutcome)> {
        let (limit, batch) = (request.series_out_of_order_ms?, request.batch);
        let state = self.state.lock_read();
        let tenant = state.head.tenant(request.tenant)?;
        let newest = state.head.tenant_stats(request.tenant)?.newest_t.min(self.group.now_ms());
        let oldest_allowed = newest.saturating_sub(limit);
        let keys = rows.iter().map(|row| &batch.series[*row as usize]).map(|row| (row.hash, batch.labels_of(row)));
        let mut rejected_times: HashMap<u64, HashSet<i64>> = HashMap::new();
        for (index, id) in rows.iter().zip(state.head.lookup_all(tenant, keys)) {
            let (row, Some(id)) = (&batch.series[*index as usize], id) else { continue };
            let floats = batch.samples_of(row).iter().map(|sample| sample.t);
            let times = floats.chain(batch.histograms_of(row).iter().map(|sample| sample.t));
            let out_of_order_times = state.head.out_of_order(id, times.filter(|t| *t < oldest_allowed));
            if !out_of_order_times.is_empty() {
                // A sender that catches up repeats a series in several rows.
                rejected_times.entry(row.hash).or_default().extend(out_of_order_times);
            }
        }
        if rejected_times.is_empty() {
            return None;
        }
        let shard_hashes: HashSet<u64> = rows.iter().map(|row| batch.series[*row as usize].hash).collect();
        let is_kept = |hash: u64, t: i64| {
            rejected_times.get(&hash).is_none_or(|out_of_order_times| !out_of_order_times.contains(&t))
        };
        let mut outcome = WriteOutcome::default();
        let remaining = batch.part_of(
            |row, float| shard_hashes.contains(&row.hash) && is_kept(row.hash, float.t),
            |row, histogram| shard_hashes.contains(&row.hash) && is_kept(row.hash, histogram.t),
            |row, _| shard_hashes.contains(&row.hash),
        );
        for row in rows.iter().map(|row| &batch.series[*row as usize]) {
            let floats = batch.samples_of(row).iter().map(|sample| sample.t);
            let times = floats.chain(batch.histograms_of(row).iter().map(|sample| sample.t));
            let count = times.filter(|t| !is_kept(row.hash, *t)).count() as u64;
            if count == 0 {
                continue;
            }
            outcome.rejected.add(Reason::SampleOutOfOrder, count, || {
                let window = format_duration_ms(limit);
                let series = describe(batch.labels_of(row));
                format!("{series} has newer samples, and limits.out_of_order_time_window is {window}")
            });
        }
        Some((remaining, outcome))
    }

    /// The out-of-order limit to put in the entry, milliseconds. The limit is measured from the tenant's newest sample.
    /// If that sample is in the future, the limit grows by its distance from now, so that current samples are accepted.
    fn adjusted_out_of_order_ms(&self, tenant: &TenantId, limit_ms: i64) -> i64 {
        let newest = self.state.lock_read().head.tenant_stats(tenant).map_or(i64::MIN, |stats| stats.newest_t);
        let ahead = newest.saturating_sub(self.group.now_ms());
        limit_ms.saturating_add(ahead.max(0))
    }

    /// Proposes once; `unknown` rows are sent with their labels. Returns the rows to propose again.
    async fn attempt(
        &self,
        request: IngestRequest<'_>,
        kind: RowKind,
        (mut resolved, unknown): (Vec<(u32, SeriesRef)>, Vec<u32>),
        metadata: &[u32],
        outcome: &mut WriteOutcome,
    ) -> Result<Vec<u32>, IngestError> {
        let mut section = SectionBuilder::of_kind(kind, resolved.len());
        let mut unknown = self.filter_new_series(request, unknown, outcome);
        let has_split = self.remove_passed_on(request, &mut unknown);
        let reservation = match unknown.is_empty() {
            true => None,
            false => {
                // A sealed shard has forgotten the series that have moved on, so it must not refuse them as new.
                self.check_open(kind)?;
                let reserve = reserve_new_series(self, request, &unknown, &mut section, &mut resolved, outcome);
                let reservation = Box::pin(reserve).await;
                self.check_open(kind)?;
                Some(reservation)
            }
        };
        let sent = SentRows::put(request.batch, resolved, &mut section);
        self.put_new_metadata(request, metadata, &mut section);
        let mut again = Vec::new();
        if !section.is_empty() {
            let bytes = section.finish(request.tenant.as_str(), request.out_of_order_ms);
            let reply = self.propose_section(kind, bytes).await?;
            if let Some(reservation) = reservation {
                reservation.record_applied();
            }
            again = sent.tally((request.batch, request.out_of_order_ms), &reply, outcome);
        }
        if has_split { Err(IngestError::Split) } else { Ok(again) }
    }

    /// Removes the series that a split sends to other shards, and returns whether there were any.
    fn remove_passed_on(&self, request: IngestRequest<'_>, unknown: &mut Vec<u32>) -> bool {
        let count = unknown.len();
        if count > 0 {
            let ledger = &self.state.lock_read().ledger;
            // A sealed shard sends all rows on to the next epoch, whether or not meta has its split.
            unknown.retain(|row| ledger.sealed || ledger.takes(request.tenant, || request.key_of(*row)));
        }
        unknown.len() < count
    }

    /// OTLP and remote write 2.0 repeat their metadata in every request, where it can outweigh the samples.
    fn put_new_metadata(&self, request: IngestRequest<'_>, metadata: &[u32], section: &mut SectionBuilder) {
        section.metadata_sent_ms = (!metadata.is_empty()).then(|| self.group.now_ms());
        // In chunks, so that `apply` does not wait long for the lock.
        for chunk in metadata.chunks(256) {
            let state = self.state.lock_read();
            // A sealed shard must refuse the rows, so that they go to the next epoch.
            let tenant = state.head.tenant(request.tenant).filter(|_| !state.ledger.sealed);
            for row in chunk.iter().map(|index| &request.batch.metadata[*index as usize]) {
                if !tenant.is_some_and(|tenant| state.head.has_metadata(tenant, row, section.metadata_sent_ms)) {
                    section.metadata(row);
                }
            }
        }
    }

    /// Rejects new series whose samples are all too old, because empty series would only use up quota. A row with only
    /// exemplars is dropped for the same reason, unless another row has samples of its series: Prometheus sends
    /// exemplars in separate rows.
    fn filter_new_series(
        &self,
        request: IngestRequest<'_>,
        mut unknown: Vec<u32>,
        outcome: &mut WriteOutcome,
    ) -> Vec<u32> {
        if unknown.is_empty() {
            return unknown;
        }
        let newest = self.state.lock_read().head.tenant_stats(request.tenant).map_or(i64::MIN, |stats| stats.newest_t);
        let (oldest_allowed, mut with_samples) = (newest.saturating_sub(request.out_of_order_ms), HashSet::new());
        unknown.retain(|index| {
            let row = &request.batch.series[*index as usize];
            let floats = request.batch.samples_of(row).iter().map(|sample| sample.t);
            let mut times = floats.chain(request.batch.histograms_of(row).iter().map(|sample| sample.t));
            let samples = (row.samples.len() + row.histograms.len()) as u64;
            let first = times.clone().next().unwrap_or_default();
            let is_late = samples > 0 && times.all(|t| t < oldest_allowed);
            if is_late {
                outcome.rejected.add(Reason::SampleTooOld, samples, || {
                    describe_too_old((request.batch, request.out_of_order_ms), row, first)
                });
            }
            if samples > 0 && !is_late {
                with_samples.insert(row.hash);
            }
            samples == 0 || !is_late
        });
        unknown.retain(|index| with_samples.contains(&request.batch.series[*index as usize].hash));
        unknown
    }

    /// Hashes of recently retired series, which still count towards the limit and need no new quota.
    pub(crate) fn recently_retired(&self, request: IngestRequest<'_>, unknown: &[u32]) -> HashSet<u64> {
        let state = self.state.lock_read();
        let hashes = unknown.iter().map(|index| request.batch.series[*index as usize].hash);
        hashes.filter(|hash| state.head.is_recently_retired(request.tenant, *hash)).collect()
    }

    /// Looks up series ids in the head. Returns the resolved rows and the unknown rows.
    pub(crate) fn resolve(
        &self,
        request: IngestRequest<'_>,
        KeyedRows { rows, keys, .. }: KeyedRows<'_>,
    ) -> (Vec<(u32, SeriesRef)>, Vec<u32>) {
        let key_of = |index: &u32| {
            let row = &request.batch.series[*index as usize];
            SeriesKey::new(row.hash, request.batch.labels_of(row))
        };
        let keys: Cow<'_, [SeriesKey]> =
            if keys.len() == rows.len() { keys.into() } else { rows.iter().map(key_of).collect() };
        let (mut resolved, mut unknown) = (Vec::with_capacity(rows.len()), Vec::new());
        let state = self.state.lock_read();
        let Some(tenant) = state.head.tenant(request.tenant) else { return (resolved, rows.to_vec()) };
        for (index, known) in rows.iter().zip(state.head.lookup_keys(tenant, &keys)) {
            match known {
                Some(id) => resolved.push((*index, SeriesRef::Known(id.0))),
                None => unknown.push(*index),
            }
        }
        (resolved, unknown)
    }
}

/// Rows of existing series, encoded for forwarding to the leader.
pub struct KnownRows {
    /// The rows in log format.
    pub section: Bytes,
    sent: SentRows,
}

impl KnownRows {
    /// Adds the leader's reply to `outcome`. Returns the rows of retired series, which must be resent with labels.
    pub fn tally_reply(self, request: IngestRequest<'_>, reply: &SectionReply, outcome: &mut WriteOutcome) -> Vec<u32> {
        self.sent.tally((request.batch, request.out_of_order_ms), reply, outcome)
    }
}
