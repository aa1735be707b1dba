//! Upgrades tables to the newest schema: their columns, and the rules for other Delta tools.
//!
//! *Invariants:* a table is upgraded only once every node supports the new schema. An older node could not apply the
//! commit, and would omit the rules from its checkpoints. The commit carries the schema, so all replicas write the
//! same table version whatever their release.
//!
//! *Not here:* writing committed versions to the bucket (`copier`).

use super::client::Client;
use super::command::{Command, Commit};
use super::protocol;
use super::reply::{MetaReply, Refusal};
use super::state::State;
use crate::store::catalog::TableSchema;
use crate::store::layout::{DirEncoding, TableDir, needs_encoding};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind, Kind};

/// Application id of schema commits.
const APP: &str = "schema";

/// Maximum number of tables upgraded by one commit.
const TABLES_PER_COMMIT: usize = 100;

const SCHEMA_BEFORE_LEVEL_15: u32 = 4;

/// The schema to commit with: the columns of `newest`, under the newest version that all nodes know.
pub fn schema_for(state: &State, newest: &TableSchema) -> TableSchema {
    if state.protocol_level() >= protocol::TABLE_SCHEMA_5 {
        return newest.clone();
    }
    TableSchema { version: newest.version.min(SCHEMA_BEFORE_LEVEL_15), ..newest.clone() }
}

/// Builds a commit that upgrades the next outdated tables to `schema`, if there are any. Skips tables with versions
/// that are not yet in the bucket, because another tool's commit may be blocking them.
pub(crate) fn next_commit(state: &State, schema: &TableSchema, now_ms: i64) -> Option<Commit> {
    let is_behind = |version: u32| version < schema.version;
    let mut behind = state
        .tables
        .iter()
        .filter(|(_, table)| table.version.is_some() && table.pending.is_empty() && is_behind(table.schema_version));
    let first = behind.next()?;
    let mut commit = empty_commit(state, schema, now_ms);
    for (tenant, _) in std::iter::once(first).chain(behind).take(TABLES_PER_COMMIT) {
        commit.table(tenant.clone(), &[], &[]);
    }
    Some(commit)
}

fn empty_commit(state: &State, schema: &TableSchema, now_ms: i64) -> Commit {
    let sequence = state.applications.get(APP).map_or(1, |last| last + 1);
    Commit::new(APP.to_owned(), sequence, now_ms, now_ms, schema.clone())
}

/// Returns the directory for files of `tenant` that will be committed with `schema`.
///
/// The `*` in a tenant name is percent-encoded in the directory of some tables but not of others (`DirEncoding`). The
/// table of such a tenant is therefore created before the first upload, so that all nodes agree on the directory.
#[metrolith_macros::boxed]
pub async fn directory_for(meta: &Client, schema: &TableSchema, tenant: &TenantId) -> Result<TableDir, Error> {
    while needs_encoding(tenant) && schema.rules.is_some() {
        let state = meta.views.current();
        if let Some(table) = state.tables.get(tenant).filter(|table| table.version.is_some()) {
            return Ok(table.dir(tenant));
        }
        let mut commit = empty_commit(&state, schema, meta.clock.now_ms());
        commit.table(tenant.clone(), &[], &[]);
        // If another node was faster, this is rejected or treated as a retry, and the loop rereads the state.
        match meta.propose(Command::Commit(commit)).await? {
            MetaReply::Refused(Refusal::NotARepeat(_)) => {}
            MetaReply::Refused(refusal) => {
                return Err(Error::new(Kind::Unavailable, format!("create the table: {refusal}")));
            }
            reply => tracing::debug!(%tenant, ?reply, "proposed table creation"),
        }
        meta.barrier().await.map_err(|e| Error::new(e.kind(), e.to_string()))?;
    }
    Ok(TableDir::new(tenant, DirEncoding::Percent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::cluster::Node;
    use crate::meta::command::{Init, RestoredTable};
    use crate::meta::state::ClusterId;
    use crate::store::catalog::TableRules;
    use metrolith_model::{Epoch, NodeId};

    fn schema(version: u32) -> TableSchema {
        TableSchema { version, json: "{}".into(), rules: (version > 1).then(TableRules::read_only) }
    }

    /// A cluster with `tables` restored tables that have the first release's schema.
    fn cluster(tables: usize) -> State {
        let restored = |n| RestoredTable {
            tenant: TenantId::new(&format!("t{n:04}")).unwrap(),
            table_id: "id".into(),
            version: 3,
            schema_version: 1,
            transactions: Vec::new(),
        };
        let mut state = State::default();
        let reply = state.apply(Command::Init(Init {
            cluster: ClusterId(uuid::Uuid::from_u128(7)),
            node: Node { id: NodeId(1), name: "one".into(), ..Node::default() },
            bucket: "memory://".into(),
            replication: 3,
            shards: 1,
            shard_replicas: Vec::new(),
            epoch: Epoch(1),
            tables: (0..tables).map(restored).collect(),
        }));
        assert_eq!(reply, MetaReply::Done);
        state
    }

    #[test]
    fn tables_are_upgraded_only_once_every_node_supports_the_schema() {
        let mut state = cluster(0);
        state.nodes.get_mut(&NodeId(1)).unwrap().version = protocol::announced_version();
        assert_eq!(schema_for(&state, &schema(5)), schema(5));
        state.nodes.insert(NodeId(2), Node { id: NodeId(2), version: "0.3.0+level.14".into(), ..Node::default() });
        assert_eq!(schema_for(&state, &schema(5)), schema(4));
    }

    #[test]
    fn every_table_is_upgraded_exactly_once() {
        let mut state = cluster(TABLES_PER_COMMIT + 7);
        assert_eq!(next_commit(&state, &schema(1), 5), None);
        let mut upgraded = Vec::new();
        while let Some(commit) = next_commit(&state, &schema(2), 5) {
            let MetaReply::Committed(committed) = state.apply(Command::Commit(commit)) else { panic!("refused") };
            assert!(!committed.repeat);
            upgraded.push(committed.versions.len());
        }
        assert_eq!(upgraded, [TABLES_PER_COMMIT, 7]);
        for table in state.tables.values() {
            let lines = String::from_utf8(table.pending_at(4).unwrap().to_vec()).unwrap();
            assert!(lines.starts_with(&*TableRules::read_only().protocol), "{lines}");
            assert_eq!((table.schema_version, table.version), (2, Some(4)));
        }
        state.check_invariants();
    }

    #[test]
    fn table_with_pending_versions_is_skipped() {
        let mut state = cluster(2);
        let mut commit = Commit::new("s".into(), 1, 5, 5, schema(1));
        commit.table(TenantId::new("t0000").unwrap(), &[], &[]);
        state.apply(Command::Commit(commit));
        let tenants = next_commit(&state, &schema(2), 5).map(|commit| commit.tables.len());
        assert_eq!(tenants, Some(1));
    }
}
