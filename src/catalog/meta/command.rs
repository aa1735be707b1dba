//! The commands that can be proposed to meta, and their encoding.
//!
//! ```text
//! entry    version (1) | kind | fields
//! kinds    1 init of the first release (read only), 2 register tenant, 3 commit, 4 copied, 5 init, 6 join,
//!          7 set node status, 8 remove node, 9 place, 10 reshard, 11 emptied, 12 lease, 13 release, 14 renew leases,
//!          15 bootstrapped, 16 commit with rules for other Delta tools (level 1), 17 create alerting group (level 3),
//!          18 record time (level 6), 19 move bucket (level 6), 20 conditional commit (level 7),
//!          21 reshard with spread tenants (level 7), 22 piece of a commit (level 7),
//!          23 forget retired flushes (level 8), 24 set limits (level 9);
//!          those from 25 on are in `amendment`
//! ```
//!
//! A new kind needs a [protocol level](super::protocol) and may be proposed only once all nodes have that level,
//! because older nodes stop at an unknown kind.
//!
//! *Invariants:* a command carries all its inputs. Time, ids and rendered log lines come from the proposer, so that
//! replicas of different releases produce the same bytes.
//!
//! *Not here:* the effects of commands (`state`), replies (`reply`).

use std::collections::BTreeSet;

use bytes::Bytes;

use super::cluster::{DEFAULT_REPLICATION, Node, NodeStatus, Placement};
use super::codec::{FieldReader, FieldWriter, MetaDecodeError};
use super::state::ClusterId;
use crate::store::catalog::actions::{self, AddFile, RemoveFile, TableChange, TableRules, TableSchema};
use crate::store::catalog::entry_checksum::seal;
use metrolith_config::LimitValues;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, NodeId, TenantId};
use metrolith_raft::{GroupId, ReplicaId};

/// Format version of entries and replies.
pub(super) const VERSION: u64 = 1;

/// A change of the replicated state.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Bootstraps the cluster; idempotent.
    Init(Init),
    /// Registers a tenant before its first flush.
    RegisterTenant(TenantId),
    /// Commits the next version of one or more tables.
    Commit(Commit),
    /// One piece of a commit that is too large for one entry: it commits some of the tables. A final `Commit` with the
    /// remaining tables completes the commit.
    CommitPiece(Commit),
    /// Like `Commit`, but refused with a conflict unless the state is still as the proposer saw it.
    CommitIf {
        commit: Commit,
        /// The version that every table in the commit must be at; `None` if it must have no version yet.
        version: Option<u64>,
        /// The epoch that must be the newest.
        epoch: Epoch,
    },
    /// Records that these tables were copied to the bucket up to these versions.
    Copied(Vec<(TenantId, u64)>),
    /// Adds a node, or updates the details of an existing one.
    Join(JoinDetails),
    /// Sets whether a node accepts new replicas.
    SetNodeStatus(NodeId, NodeStatus),
    RemoveNode {
        node: NodeId,
        /// Removes the node even if voters are still placed on it.
        force: bool,
    },
    /// Changes the placements of groups.
    Place {
        /// The new placement of each group.
        changes: Vec<(GroupId, Placement)>,
        /// The [`applied`](super::State::applied) index of the state from which the changes were computed.
        based_on: u64,
    },
    /// Starts a new epoch.
    Reshard {
        /// Must be one above the newest epoch.
        epoch: Epoch,
        /// The placement of each shard, in shard order.
        shards: Vec<Placement>,
        /// The spread tenants; `None` spreads all.
        spread: Option<BTreeSet<TenantId>>,
    },
    /// Records that a shard of an old epoch is sealed and empty, or that an operator gave up its data. Meta drops the
    /// epoch once all its shards are emptied. For the alerting group, drops the placement so that it is created again.
    Emptied(GroupId),
    /// Grants a lease unless another node holds it.
    Lease {
        /// The leased resource, such as `compact/<tenant>`.
        name: String,
        /// The node that requests the lease.
        node: NodeId,
        /// To take the lease from an unresponsive holder: the holder's last renewal that the proposer saw. The holder
        /// loses the lease unless it has renewed since.
        expired_renewal: Option<u64>,
    },
    /// Releases a lease, provided that `fence` matches.
    Release {
        name: String,
        /// The fencing token with which the lease was granted.
        fence: u64,
    },
    /// Renews all leases of a node.
    RenewLeases(NodeId),
    /// Records that these groups have bootstrapped, so meta drops their initial members and may move their replicas.
    Bootstrapped(Vec<GroupId>),
    /// Creates the alerting group. Proposed only once every node supports it.
    CreateAlerting(Placement),
    /// Records the current time, in milliseconds.
    RecordTime(i64),
    /// Sets the bucket's new URL.
    MoveBucket(String),
    /// Drops from all tables the last flush sequences of shards whose epoch has been removed. Meta then refuses further
    /// commits from those shards.
    ForgetRetiredFlushes,
    /// Replaces a tenant's limits from the admin API; an empty map removes them.
    SetLimits(TenantId, LimitValues),
}

/// The parameters for bootstrapping a cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Init {
    pub cluster: ClusterId,
    /// The cluster's first node.
    pub node: Node,
    /// The URL of the bucket.
    pub bucket: String,
    /// Desired number of replicas per shard.
    pub replication: u32,
    /// Number of shards.
    pub shards: u32,
    /// One replica per shard, in shard order, all on the first node. Empty in entries of the first release, whose node
    /// registers its replicas on its next start.
    pub shard_replicas: Vec<ReplicaId>,
    /// First epoch; above every epoch the restored tables have seen.
    pub epoch: Epoch,
    /// Tables found in the bucket; see [`super::rebuild`].
    pub tables: Vec<RestoredTable>,
}

/// The details of a node that joins the cluster or announces itself again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JoinDetails {
    /// 0 if the node has no id yet.
    pub node: NodeId,
    /// `None` if the node belongs to no cluster yet.
    pub cluster: Option<ClusterId>,
    pub name: String,
    pub zone: String,
    /// Address for other nodes, as `host:port`.
    pub grpc: String,
    /// Address for clients, as `host:port`.
    pub http: String,
    pub version: String,
    /// A fresh id chosen by the proposer, used if the node has no meta replica yet.
    pub meta_replica: Option<ReplicaId>,
    /// The node's configured bucket; empty if none.
    pub bucket: String,
}

/// A table found in the bucket when the cluster was bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredTable {
    pub tenant: TenantId,
    /// The Delta table id.
    pub table_id: String,
    /// The newest table version.
    pub version: u64,
    pub schema_version: u32,
    /// The last committed sequence of each application, see [`Commit::app`].
    pub transactions: Vec<(String, u64)>,
}

/// One flush, compaction, history write or schema upgrade, for any number of tenants.
#[derive(Debug, Clone, PartialEq)]
pub struct Commit {
    /// The writer's Delta application id. A shard uses `shard-<epoch>-<n>`, see [`crate::store::layout::flush_app_id`].
    pub app: String,
    /// Sequence number within `app`. Numbers ascend and may have gaps; a number that is not above the last one marks a
    /// retry.
    pub sequence: u64,
    /// The proposer's clock, in milliseconds.
    pub timestamp_ms: i64,
    /// When the upload of the oldest file began, by the same clock.
    pub uploaded_ms: i64,
    /// The columns the files were written with, and the table's rules: its Delta protocol and properties. A commit with
    /// rules is proposed only once every node can apply it, see [`super::upgrade`].
    pub schema: TableSchema,
    /// At most one element per tenant.
    pub tables: Vec<TableCommit>,
}

/// A commit's changes to one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableCommit {
    pub tenant: TenantId,
    /// The rendered lines of the Delta log entry, see [`actions::commit_lines`].
    pub lines: Bytes,
}

impl Commit {
    /// A commit without tables yet.
    pub fn new(app: String, sequence: u64, timestamp_ms: i64, uploaded_ms: i64, schema: TableSchema) -> Self {
        Self { app, sequence, timestamp_ms, uploaded_ms, schema, tables: Vec::new() }
    }

    /// Adds the changes to one tenant's table.
    pub fn table(&mut self, tenant: TenantId, adds: &[AddFile], removes: &[RemoveFile]) -> &mut Self {
        let lines = actions::commit_lines(&self.app, self.sequence, self.timestamp_ms, adds, removes);
        self.tables.push(TableCommit { tenant, lines: seal(lines, self.schema.version) });
        self
    }

    /// Like [`Commit::table`], for any change.
    pub fn with_change(mut self, tenant: TenantId, change: &TableChange) -> Self {
        let lines = change.lines(&self.app, self.sequence, self.timestamp_ms);
        self.tables.push(TableCommit { tenant, lines: seal(lines, self.schema.version) });
        self
    }

    /// Splits the commit into commands of about `max_bytes`, which must be proposed in order.
    pub fn into_pieces(mut self, max_bytes: usize) -> Vec<Command> {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        for table in std::mem::take(&mut self.tables) {
            if bytes > 0 && bytes + table.lines.len() > max_bytes {
                let tables = std::mem::take(&mut self.tables);
                pieces.push(Command::CommitPiece(Self { tables, ..self.clone() }));
                bytes = 0;
            }
            bytes += table.lines.len();
            self.tables.push(table);
        }
        pieces.push(Command::Commit(self));
        pieces
    }
}

impl Command {
    pub fn encode(&self) -> Bytes {
        let mut w = FieldWriter::default();
        w.number(VERSION);
        match self {
            Self::Init(init) => encode_init(w.number(5), init),
            Self::RegisterTenant(tenant) => {
                w.number(2).text(tenant.as_str());
            }
            Self::Commit(commit) => encode_commit(&mut w, commit),
            Self::CommitPiece(commit) => encode_commit(w.number(22), commit),
            Self::CommitIf { commit, version, epoch } => {
                encode_commit(w.number(20).optional(*version).number(epoch.0), commit);
            }
            Self::Copied(tables) => {
                w.number(4).number(tables.len() as u64);
                for (tenant, version) in tables {
                    w.text(tenant.as_str()).number(*version);
                }
            }
            Self::Join(join) => encode_join(&mut w, join),
            Self::SetNodeStatus(node, status) => {
                w.number(7).number(node.0).status(*status);
            }
            Self::RemoveNode { node, force } => {
                w.number(8).number(node.0).number(u64::from(*force));
            }
            Self::Place { changes, based_on } => {
                w.number(9).number(*based_on).number(changes.len() as u64);
                for (group, placement) in changes {
                    w.number(group.0).placement(placement);
                }
            }
            Self::Reshard { epoch, shards, spread } => encode_reshard(&mut w, *epoch, shards, spread.as_ref()),
            Self::Emptied(group) => {
                w.number(11).number(group.0);
            }
            Self::Lease { name, node, expired_renewal } => {
                w.number(12).text(name).number(node.0).optional(*expired_renewal);
            }
            Self::Release { name, fence } => {
                w.number(13).text(name).number(*fence);
            }
            Self::RenewLeases(node) => {
                w.number(14).number(node.0);
            }
            Self::Bootstrapped(groups) => {
                w.number(15).number(groups.len() as u64);
                for group in groups {
                    w.number(group.0);
                }
            }
            Self::CreateAlerting(placement) => {
                w.number(17).placement(placement);
            }
            Self::RecordTime(now_ms) => {
                w.number(18).signed(*now_ms);
            }
            Self::MoveBucket(url) => {
                w.number(19).text(url);
            }
            Self::ForgetRetiredFlushes => {
                w.number(23);
            }
            Self::SetLimits(tenant, values) => {
                w.number(24).text(tenant.as_str()).limits(values);
            }
        }
        w.0.into()
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, MetaDecodeError> {
        let mut r = open(bytes)?;
        let command = match r.number()? {
            1 => Self::Init(decode_init(&mut r, true)?),
            2 => Self::RegisterTenant(r.tenant()?),
            3 => Self::Commit(decode_commit(&mut r, false)?),
            4 => {
                let mut tables = Vec::new();
                for _ in 0..r.count()? {
                    tables.push((r.tenant()?, r.number()?));
                }
                Self::Copied(tables)
            }
            5 => Self::Init(decode_init(&mut r, false)?),
            6 => Self::Join(decode_join(&mut r)?),
            7 => Self::SetNodeStatus(NodeId(r.number()?), r.status()?),
            8 => Self::RemoveNode { node: NodeId(r.number()?), force: r.number()? != 0 },
            9 => {
                let based_on = r.number()?;
                let change = |r: &mut FieldReader| Ok((GroupId(r.number()?), r.placement()?));
                Self::Place { changes: (0..r.count()?).map(|_| change(&mut r)).collect::<Result<_, _>>()?, based_on }
            }
            kind @ (10 | 21) => {
                let (epoch, shards) = decode_epoch(&mut r)?;
                Self::Reshard { epoch, shards, spread: (kind == 21).then(|| r.tenants()).transpose()? }
            }
            11 => Self::Emptied(GroupId(r.number()?)),
            12 => Self::Lease { name: r.text()?, node: NodeId(r.number()?), expired_renewal: r.optional()? },
            13 => Self::Release { name: r.text()?, fence: r.number()? },
            14 => Self::RenewLeases(NodeId(r.number()?)),
            15 => Self::Bootstrapped((0..r.count()?).map(|_| r.number().map(GroupId)).collect::<Result<_, _>>()?),
            16 => Self::Commit(decode_commit(&mut r, true)?),
            17 => Self::CreateAlerting(r.placement()?),
            18 => Self::RecordTime(r.signed()?),
            19 => Self::MoveBucket(r.text()?),
            20 => {
                let (version, epoch) = (r.optional()?, Epoch(r.number()?));
                Self::CommitIf { commit: decode_nested_commit(&mut r)?, version, epoch }
            }
            22 => Self::CommitPiece(decode_nested_commit(&mut r)?),
            23 => Self::ForgetRetiredFlushes,
            24 => Self::SetLimits(r.tenant()?, r.limits()?),
            kind => return Err(MetaDecodeError::Unknown(kind)),
        };
        r.end()?;
        Ok(command)
    }
}

/// Checks the format version and returns a reader for the rest.
pub(super) fn open(bytes: &Bytes) -> Result<FieldReader, MetaDecodeError> {
    let mut r = FieldReader(bytes.clone());
    match r.number()? {
        VERSION => Ok(r),
        version => Err(MetaDecodeError::Unknown(version)),
    }
}

pub(super) fn encode_init(w: &mut FieldWriter, init: &Init) {
    w.bytes(init.cluster.0.as_bytes()).node(&init.node).text(&init.bucket);
    w.number(u64::from(init.replication)).number(init.shard_replicas.len() as u64);
    for replica in &init.shard_replicas {
        w.replica(Some(*replica));
    }
    w.number(u64::from(init.shards)).number(init.epoch.0).number(init.tables.len() as u64);
    for table in &init.tables {
        w.text(table.tenant.as_str()).text(&table.table_id).number(table.version);
        w.number(u64::from(table.schema_version)).number(table.transactions.len() as u64);
        for (app, sequence) in &table.transactions {
            w.text(app).number(*sequence);
        }
    }
}

pub(super) fn decode_init(r: &mut FieldReader, first_release: bool) -> Result<Init, MetaDecodeError> {
    let cluster = ClusterId(r.uuid()?);
    let node = if first_release { r.node_v1()? } else { r.node()? };
    let (bucket, replication, shard_replicas) = if first_release {
        (String::new(), DEFAULT_REPLICATION, Vec::new())
    } else {
        (r.text()?, r.number32()?, (0..r.count()?).map(|_| r.replica()).collect::<Result<_, _>>()?)
    };
    let (shards, epoch) = (r.number32()?, Epoch(r.number()?));
    let mut tables = Vec::new();
    for _ in 0..r.count()? {
        let (tenant, table_id, version, schema_version) = (r.tenant()?, r.text()?, r.number()?, r.number32()?);
        let mut transactions = Vec::new();
        for _ in 0..r.count()? {
            transactions.push((r.text()?, r.number()?));
        }
        tables.push(RestoredTable { tenant, table_id, version, schema_version, transactions });
    }
    Ok(Init { cluster, node, bucket, replication, shards, shard_replicas, epoch, tables })
}

fn encode_reshard(w: &mut FieldWriter, epoch: Epoch, shards: &[Placement], spread: Option<&BTreeSet<TenantId>>) {
    encode_epoch(w.number(if spread.is_some() { 21 } else { 10 }), epoch, shards);
    if let Some(spread) = spread {
        w.tenants(spread);
    }
}

pub(super) fn encode_epoch<'w>(w: &'w mut FieldWriter, epoch: Epoch, shards: &[Placement]) -> &'w mut FieldWriter {
    shards.iter().fold(w.number(epoch.0).number(shards.len() as u64), FieldWriter::placement)
}

pub(super) fn decode_epoch(r: &mut FieldReader) -> Result<(Epoch, Vec<Placement>), MetaDecodeError> {
    Ok((Epoch(r.number()?), (0..r.count()?).map(|_| r.placement()).collect::<Result<_, _>>()?))
}

fn encode_join(w: &mut FieldWriter, join: &JoinDetails) {
    w.number(6).number(join.node.0).bytes(join.cluster.as_ref().map_or(&[][..], |id| id.0.as_bytes()));
    w.text(&join.name).text(&join.zone).text(&join.grpc).text(&join.http).text(&join.version);
    w.replica(join.meta_replica).text(&join.bucket);
}

fn decode_join(r: &mut FieldReader) -> Result<JoinDetails, MetaDecodeError> {
    Ok(JoinDetails {
        node: NodeId(r.number()?),
        cluster: r.optional_uuid()?.map(ClusterId),
        name: r.text()?,
        zone: r.text()?,
        grpc: r.text()?,
        http: r.text()?,
        version: r.text()?,
        meta_replica: r.optional_replica()?,
        bucket: r.text()?,
    })
}

fn encode_commit(w: &mut FieldWriter, commit: &Commit) {
    let kind = if commit.schema.rules.is_some() { 16 } else { 3 };
    w.number(kind).text(&commit.app).number(commit.sequence).signed(commit.timestamp_ms).signed(commit.uploaded_ms);
    w.number(u64::from(commit.schema.version)).text(&commit.schema.json);
    if let Some(rules) = &commit.schema.rules {
        w.text(&rules.protocol).number(rules.properties.len() as u64);
        for (name, value) in &rules.properties {
            w.text(name).text(value);
        }
    }
    w.number(commit.tables.len() as u64);
    for table in &commit.tables {
        w.text(table.tenant.as_str()).bytes(&table.lines);
    }
}

/// Reads a commit that follows other fields, and so begins with its own kind.
fn decode_nested_commit(r: &mut FieldReader) -> Result<Commit, MetaDecodeError> {
    let has_rules = r.number()? == 16;
    decode_commit(r, has_rules)
}

fn decode_commit(r: &mut FieldReader, has_rules: bool) -> Result<Commit, MetaDecodeError> {
    let (app, sequence, timestamp_ms, uploaded_ms) = (r.text()?, r.number()?, r.signed()?, r.signed()?);
    let (version, json) = (r.number32()?, r.text()?.into());
    let rules = if has_rules { Some(decode_rules(r)?) } else { None };
    let schema = TableSchema { version, json, rules };
    let mut tables = Vec::new();
    for _ in 0..r.count()? {
        tables.push(TableCommit { tenant: r.tenant()?, lines: r.bytes()? });
    }
    Ok(Commit { app, sequence, timestamp_ms, uploaded_ms, schema, tables })
}

fn decode_rules(r: &mut FieldReader) -> Result<TableRules, MetaDecodeError> {
    let protocol = r.text()?.into();
    let properties = (0..r.count()?).map(|_| Ok((r.text()?, r.text()?))).collect_tree::<Result<_, _>>()?;
    Ok(TableRules { protocol, properties })
}

#[cfg(test)]
mod tests;
