//! The replicated state and the effects of commands on it.
//!
//! *Terms:*
//! - pending: a table version that is committed but not yet confirmed to be in the bucket.
//! - application: a writer of commits, such as a shard, with its own sequence numbers.
//! - repeat: a retried commit, whose sequence number is not above its application's last.
//! - table rules: the Delta protocol and properties that keep other tools from writing a table. Commits carry them once
//!   no node of protocol level 0 is left.
//!
//! *Flow:* `Commit` adds a pending version to each of its tables; the copier writes it; `Copied` drops its content.
//!
//! *Invariants:*
//! - The same commands in the same order give the same states and replies.
//! - A table's versions are consecutive and immutable, with at most one per (application, sequence).
//! - `copied ≤ version`, and `pending` holds exactly the versions in between.
//!
//! *Not here:* the encoding of commands (`command`) and snapshots (`snapshot`), copying (`copier`), nodes and
//! placements (`nodes`).

mod leases;
mod nodes;
mod widths;

pub use leases::Lease;
pub use nodes::SHARDS_MAX;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_128;

use super::cluster::{Node, Placement};
use super::command::{Command, Commit, Init, TableCommit};
use super::recorded_time::RecordedTime;
use super::reply::{Committed, MetaReply, Refusal};
use super::shard_map::ShardMap;
use super::split::Splits;
use crate::store::catalog::actions::table_lines;
use crate::store::layout::{DirEncoding, TableDir, parse_flush_app_id};
use metrolith_config::{ApiLimits, LimitValues};
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, NodeId, TenantId};
use metrolith_raft::{GroupId, ReplicaId};

/// The sequence number stored in `State::applications` for a shard of a retired epoch, once its transactions are
/// dropped from the tables. Any later commit of that shard then looks like a repeat, matches no transaction, and is
/// refused.
const RETIRED_SEQUENCE: u64 = u64::MAX;

/// Maximum time from a file's upload to its commit. The sweep deletes only orphans that are older than this.
pub const UPLOAD_GRACE_MS: i64 = 12 * 3600 * 1000;
/// Maximum size of one table's pending versions. Flushes upload before they commit, so this is reached only if the
/// bucket accepts data files but no catalog versions, or another Delta tool wrote into the catalog.
pub const PENDING_MAX_BYTES: u64 = 64 << 20;
/// Maximum size of the pending versions of all tables, which must fit in a snapshot.
pub(crate) const ALL_PENDING_MAX_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClusterId(pub uuid::Uuid);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The complete replicated state, which is also published to readers.
#[derive(Debug, Clone, Default, PartialEq, metrolith_macros::SendSync)]
pub struct State {
    /// Index of the last log entry applied.
    pub applied: u64,
    /// `None` until the cluster is bootstrapped.
    pub cluster: Option<ClusterId>,
    /// The URL of the cluster's bucket; empty if no node has announced one.
    pub bucket: String,
    /// Desired number of replicas per shard.
    pub replication: u32,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The id for the next node that joins.
    pub next_node: u64,
    /// The shards of the newest epoch.
    pub shard_map: ShardMap,
    /// The live (not yet retired) epochs, newest last. Older ones still hold unflushed samples.
    pub epochs: Vec<ShardMap>,
    /// The spread tenants of each live epoch. In an epoch without an entry, all tenants are spread.
    pub spread: BTreeMap<Epoch, Arc<BTreeSet<TenantId>>>,
    /// Of each live epoch that has any, the tenants that use several shards, but not all.
    pub widths: BTreeMap<Epoch, Arc<BTreeMap<TenantId, u32>>>,
    /// The splits of the live epochs, by tenant.
    pub splits: Arc<BTreeMap<Epoch, BTreeMap<TenantId, Splits>>>,
    /// The first epoch that assigns series by their shard keys.
    pub first_epoch_by_key: Option<Epoch>,
    /// The placements of meta, alerting and every shard of a live epoch. Empty in a cluster that was created before
    /// placements existed, until its node registers its replicas.
    pub groups: BTreeMap<GroupId, Placement>,
    /// The initial members of each new group, kept until its leader reports that the group has bootstrapped.
    pub initial_members: BTreeMap<GroupId, BTreeMap<ReplicaId, NodeId>>,
    /// Shards of old epochs that no longer hold samples.
    pub emptied: BTreeSet<GroupId>,
    /// The log index of each placement's last change.
    pub changed_at: BTreeMap<GroupId, u64>,
    /// The current leases, by name.
    pub leases: BTreeMap<String, Lease>,
    /// The log index of each lease holder's last renewal.
    pub renewals: BTreeMap<NodeId, u64>,
    /// Every known tenant's table.
    pub tables: BTreeMap<TenantId, Arc<Table>>,
    /// Last sequence committed per application, over all tables.
    pub applications: BTreeMap<String, u64>,
    /// The reference time for retention, once recorded.
    pub time: Option<RecordedTime>,
    /// The limits that the admin API has set.
    pub limits: Arc<ApiLimits>,
    /// The restrictions of the web configuration, in the encoding of `api::http::access`. Empty if there are none.
    pub restrictions: Bytes,
}

/// Meta's record of a table.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    /// The Delta id; empty before the first version.
    pub id: String,
    /// The newest committed version.
    pub version: Option<u64>,
    /// The newest version known to be in the bucket.
    pub copied: Option<u64>,
    pub schema_version: u32,
    /// Last commit per application.
    pub transactions: BTreeMap<String, TableTransaction>,
    /// Contents of the versions after `copied`, in order.
    pub pending: VecDeque<Bytes>,
}

/// An application's commit to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableTransaction {
    /// The sequence number within the application.
    pub sequence: u64,
    /// The table version that contains the commit.
    pub version: u64,
}

impl Table {
    /// The table's directory, which is fixed by its first version.
    pub fn dir(&self, tenant: &TenantId) -> TableDir {
        TableDir::new(tenant, DirEncoding::of_table(&self.id))
    }

    /// The content of `version` if it may not be in the bucket yet.
    pub fn pending_at(&self, version: u64) -> Option<Bytes> {
        let first = self.copied.map_or(0, |v| v + 1);
        self.pending.get(usize::try_from(version.checked_sub(first)?).ok()?).cloned()
    }

    /// Bytes that may not be in the bucket yet.
    pub fn pending_bytes(&self) -> u64 {
        self.pending.iter().map(|content| content.len() as u64).sum()
    }

    /// The versions that may not be in the bucket yet, oldest first.
    pub fn pending(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        (self.copied.map_or(0, |v| v + 1)..).zip(&self.pending)
    }
}

impl State {
    /// Versions and bytes that may not be in the bucket yet.
    pub fn backlog(&self) -> (u64, u64) {
        let contents = self.tables.values().flat_map(|table| &table.pending);
        contents.fold((0, 0), |(n, bytes), content| (n + 1, bytes + content.len() as u64))
    }

    /// Whether this cluster derives this Delta id for the tenant's table.
    pub fn has_created(&self, tenant: &TenantId, id: &str) -> bool {
        id == table_id(self.cluster, tenant, DirEncoding::of_table(id))
    }

    pub fn apply(&mut self, command: Command) -> MetaReply {
        let reply = match command {
            Command::Init(init) => self.init(init),
            _ if self.cluster.is_none() => Err(Refusal::NotInitialised),
            Command::RegisterTenant(tenant) => {
                self.tables.entry(tenant).or_default();
                Ok(MetaReply::Done)
            }
            Command::Commit(commit) => self.commit(commit).map(MetaReply::Committed),
            Command::CommitPiece(commit) => self.commit_piece(&commit).map(MetaReply::Committed),
            Command::CommitIf { commit, version, epoch } => self
                .check_unchanged(&commit, version, epoch)
                .and_then(|()| self.commit(commit))
                .map(MetaReply::Committed),
            Command::Copied(tables) => self.copied(&tables),
            Command::Join(join) => self.join(join),
            Command::SetNodeStatus(node, status) => self.set_status(node, status),
            Command::RemoveNode { node, force } => self.remove_node(node, force),
            Command::Place { changes, based_on } => self.place(changes, based_on),
            Command::Reshard { epoch, shards, spread } => self.reshard(epoch, shards, spread),
            Command::Emptied(group) => self.mark_emptied(group),
            Command::Lease { name, node, expired_renewal } => self.lease(name, node, expired_renewal),
            Command::Release { name, fence } => Ok(self.release(&name, fence)),
            Command::RenewLeases(node) => Ok(self.renew(node)),
            Command::CreateAlerting(placement) => self.create_alerting(placement),
            Command::MoveBucket(url) => {
                self.bucket = url;
                Ok(MetaReply::Done)
            }
            Command::RecordTime(now_ms) => {
                let has_data = self.tables.values().any(|table| table.version.is_some());
                self.time = Some(RecordedTime::after(self.time, now_ms, has_data));
                Ok(MetaReply::Done)
            }
            Command::ForgetRetiredFlushes => Ok(self.forget_retired_flushes()),
            Command::SetLimits(tenant, values) => Ok(self.set_limits(tenant, values)),
            Command::Bootstrapped(groups) => {
                self.initial_members.retain(|group, _| !groups.contains(group));
                Ok(MetaReply::Done)
            }
        };
        reply.unwrap_or_else(MetaReply::Refused)
    }

    fn init(&mut self, init: Init) -> Result<MetaReply, Refusal> {
        match self.cluster {
            Some(id) if id == init.cluster => return Ok(MetaReply::Done),
            Some(id) => return Err(Refusal::OtherCluster(id.to_string())),
            None => {}
        }
        self.register_first_node(&init)?;
        self.cluster = Some(init.cluster);
        for restored in init.tables {
            for (app, sequence) in &restored.transactions {
                let last = self.applications.entry(app.clone()).or_default();
                *last = (*last).max(*sequence);
            }
            let version = restored.version;
            let to_transaction = |(app, sequence)| (app, TableTransaction { sequence, version });
            let table = Table {
                id: restored.table_id,
                version: Some(version),
                copied: Some(version),
                schema_version: restored.schema_version,
                transactions: restored.transactions.into_iter().map(to_transaction).collect_tree(),
                pending: VecDeque::new(),
            };
            self.tables.insert(restored.tenant, Arc::new(table));
        }
        Ok(MetaReply::Done)
    }

    fn commit(&mut self, commit: Commit) -> Result<Committed, Refusal> {
        let committed = self.commit_piece(&commit)?;
        if !committed.repeat {
            self.applications.insert(commit.app, commit.sequence);
        }
        Ok(committed)
    }

    /// Commits tables without advancing the application's sequence number, so that further pieces can follow. If an
    /// earlier piece has committed a table under this number, the table keeps that version, even if this piece comes
    /// from another proposer and lists other files.
    fn commit_piece(&mut self, commit: &Commit) -> Result<Committed, Refusal> {
        if commit.tables.iter().map(|t| &t.tenant).collect_tree::<BTreeSet<_>>().len() < commit.tables.len() {
            return Err(Refusal::Invalid(format!("commit {} of {} names a tenant twice", commit.sequence, commit.app)));
        }
        if let Some(&last) = self.applications.get(&commit.app)
            && commit.sequence <= last
        {
            return self.repeat(commit, last);
        }
        let age = commit.timestamp_ms.saturating_sub(commit.uploaded_ms);
        if age > UPLOAD_GRACE_MS {
            return Err(Refusal::UploadTooOld(age as u64));
        }
        self.check_backlog(commit)?;
        self.check_directories(commit)?;
        let commit_table = |change: &TableCommit| {
            let last = self.tables.get(&change.tenant).and_then(|table| table.transactions.get(&commit.app));
            let version = last.filter(|last| last.sequence == commit.sequence).map(|last| last.version);
            (change.tenant.clone(), version.unwrap_or_else(|| self.append_version(commit, change)))
        };
        let versions = commit.tables.iter().map(commit_table).collect();
        Ok(Committed { versions, repeat: false })
    }

    fn check_unchanged(&self, commit: &Commit, version: Option<u64>, epoch: Epoch) -> Result<(), Refusal> {
        let is_unchanged = |change: &TableCommit| self.tables.get(&change.tenant).and_then(|t| t.version) == version;
        match epoch == self.shard_map.epoch && commit.tables.iter().all(is_unchanged) {
            true => Ok(()),
            false => Err(Refusal::Conflict("the table or the shards were changed concurrently".into())),
        }
    }

    /// Rejects a commit that would exceed a backlog limit. An empty backlog accepts a commit of any size.
    fn check_backlog(&self, commit: &Commit) -> Result<(), Refusal> {
        let is_full =
            |backlog_bytes: u64, added_bytes: u64, limit: u64| backlog_bytes > 0 && backlog_bytes + added_bytes > limit;
        let (backlog_bytes, added_bytes) = (self.backlog().1, commit.tables.iter().map(|t| t.lines.len() as u64).sum());
        // A commit without table rules may also be applied by nodes of protocol level 0. They apply the per-table limit
        // to all tables together, and all replicas must agree.
        let limit = if commit.schema.rules.is_some() { ALL_PENDING_MAX_BYTES } else { PENDING_MAX_BYTES };
        if is_full(backlog_bytes, added_bytes, limit) {
            return Err(Refusal::Backlog(backlog_bytes));
        }
        for change in commit.tables.iter().filter(|_| commit.schema.rules.is_some()) {
            let backlog_bytes = self.tables.get(&change.tenant).map_or(0, |table| table.pending_bytes());
            if is_full(backlog_bytes, change.lines.len() as u64, PENDING_MAX_BYTES) {
                return Err(Refusal::TableBacklog { tenant: change.tenant.to_string(), bytes: backlog_bytes });
            }
        }
        Ok(())
    }

    /// Releases differ in how a table's directory name encodes `*` in the tenant's name: as `%2A` or as `@`. The
    /// proposer of a commit without table rules always uploads to the `%2A` form, so this rejects such a commit if one
    /// of its tables uses the other.
    fn check_directories(&self, commit: &Commit) -> Result<(), Refusal> {
        let has_new_directory = |tenant: &TenantId| {
            let table = self.tables.get(tenant).filter(|table| table.version.is_some());
            table.is_some_and(|table| table.dir(tenant) != TableDir::new(tenant, DirEncoding::Percent))
        };
        let mut tenants = commit.tables.iter().map(|change| &change.tenant);
        match tenants.find(|tenant| commit.schema.rules.is_none() && has_new_directory(tenant)) {
            Some(tenant) => {
                let reason = format!("the table of tenant {tenant} is in another directory: upload its files again");
                Err(Refusal::Conflict(reason))
            }
            None => Ok(()),
        }
    }

    /// Replies to a retried commit with versions that contain it. `last` is the application's newest sequence number.
    fn repeat(&self, commit: &Commit, last: u64) -> Result<Committed, Refusal> {
        let version = |table: &TableCommit| {
            let transaction = self.tables.get(&table.tenant).and_then(|t| t.transactions.get(&commit.app));
            // A table records only an application's last commit. If that is a later one, its version also contains the
            // retried commit.
            let matching = transaction.filter(|txn| {
                txn.sequence == commit.sequence || (txn.sequence > commit.sequence && commit.sequence < last)
            });
            match matching {
                Some(transaction) => Ok((table.tenant.clone(), transaction.version)),
                None => Err(Refusal::NotARepeat(table.tenant.to_string())),
            }
        };
        Ok(Committed { versions: commit.tables.iter().map(version).collect::<Result<_, _>>()?, repeat: true })
    }

    /// Creates the next version of one table.
    fn append_version(&mut self, commit: &Commit, change: &TableCommit) -> u64 {
        let cluster = self.cluster;
        let table = Arc::make_mut(self.tables.entry(change.tenant.clone()).or_default());
        let is_new = table.version.is_none();
        let mut content = BytesMut::new();
        if is_new {
            // Nodes of protocol level 0 can encode `*` in a directory name only as `%2A`, not as `@`.
            let encoding = if commit.schema.rules.is_some() { DirEncoding::At } else { DirEncoding::Percent };
            table.id = table_id(cluster, &change.tenant, encoding);
        }
        if is_new || commit.schema.version > table.schema_version {
            content.extend_from_slice(&table_lines(&table.id, &commit.schema, commit.timestamp_ms, is_new));
            table.schema_version = commit.schema.version;
        }
        content.extend_from_slice(&change.lines);
        let version = table.version.map_or(0, |v| v + 1);
        table.version = Some(version);
        table.transactions.insert(commit.app.clone(), TableTransaction { sequence: commit.sequence, version });
        table.pending.push_back(content.freeze());
        version
    }

    /// Whether any table has a transaction that [`Command::ForgetRetiredFlushes`] would drop.
    pub fn has_retired_flushes(&self) -> bool {
        self.applications.iter().any(|(app, last)| *last != RETIRED_SEQUENCE && self.is_retired(app))
    }

    fn is_retired(&self, app: &str) -> bool {
        let is_live = |epoch| epoch >= self.shard_map.epoch || self.epochs.iter().any(|map| map.epoch == epoch);
        parse_flush_app_id(app).is_some_and(|(epoch, _)| !is_live(epoch))
    }

    /// Drops the transactions of retired epochs. Otherwise every epoch would leave one per shard in every table.
    fn forget_retired_flushes(&mut self) -> MetaReply {
        let retired: BTreeSet<String> =
            self.applications.keys().filter(|app| self.is_retired(app)).cloned().collect_tree();
        for table in self.tables.values_mut().filter(|table| table.transactions.keys().any(|app| retired.contains(app)))
        {
            Arc::make_mut(table).transactions.retain(|app, _| !retired.contains(app));
        }
        self.applications.extend(retired.into_iter().map(|app| (app, RETIRED_SEQUENCE)));
        MetaReply::Done
    }

    pub(super) fn set_limits(&mut self, tenant: TenantId, values: LimitValues) -> MetaReply {
        let limits = Arc::make_mut(&mut self.limits);
        match values.is_empty() {
            true => limits.remove(&tenant),
            false => limits.insert(tenant, Arc::new(values)),
        };
        MetaReply::Done
    }

    fn copied(&mut self, copies: &[(TenantId, u64)]) -> Result<MetaReply, Refusal> {
        for (tenant, version) in copies {
            if self.tables.get(tenant).is_none_or(|table| table.version < Some(*version)) {
                return Err(Refusal::Invalid(format!("table of tenant {tenant} has no version {version}")));
            }
        }
        for (tenant, version) in copies {
            let Some(table) = self.tables.get_mut(tenant) else { continue };
            if table.copied >= Some(*version) {
                continue; // already recorded
            }
            let table = Arc::make_mut(table);
            while table.copied < Some(*version) {
                table.pending.pop_front();
                table.copied = Some(table.copied.map_or(0, |v| v + 1));
            }
        }
        Ok(MetaReply::Done)
    }

    /// Panics if the state is inconsistent; for tests and simulations.
    pub fn check_invariants(&self) {
        for (tenant, table) in &self.tables {
            let versions = table.version.map_or(0, |v| v + 1) - table.copied.map_or(0, |v| v + 1);
            assert_eq!(versions, table.pending.len() as u64, "BUG: pending contents of {tenant}");
            for (app, transaction) in &table.transactions {
                assert!(
                    Some(transaction.version) <= table.version,
                    "BUG: transaction of {app} after the table's version"
                );
                // Only a flush is committed in pieces, and its sequence numbers have no gaps.
                let last_completed = self.applications.get(app).copied();
                let is_piece = parse_flush_app_id(app).is_some()
                    && transaction.sequence.checked_sub(1) == Some(last_completed.unwrap_or(0));
                assert!(is_piece || Some(transaction.sequence) <= last_completed, "BUG: sequence of {app} is missing");
            }
        }
        self.check_cluster();
        self.check_leases();
    }
}

/// Derives a table's Delta id, a UUID that is the same on every replica.
fn table_id(cluster: Option<ClusterId>, tenant: &TenantId, encoding: DirEncoding) -> String {
    let mut seed = cluster.map(|id| id.0.as_bytes().to_vec()).unwrap_or_default();
    seed.extend_from_slice(tenant.as_str().as_bytes());
    encoding.table_id(xxh3_128(&seed).to_be_bytes())
}

#[cfg(test)]
mod tests;
