//! Writes the log of the single-node cluster that a recovery makes of a survivor.
//!
//! *Flow:* create meta as a take-over does. Then add the groups that begin with a snapshot: the alerting group, and a
//! shard for each former one that has samples to send.
//!
//! *Invariants:* those shards keep the order of their epochs, and precede the epoch that takes writes. So a series
//! reaches its receiver in order.
//!
//! *Not here:* reading the former log, and putting this one in its place (`survivor`).

use std::collections::BTreeMap;

use anyhow::{Context, bail};

use super::identity::NodeIdentity;
use super::startup;
use metrolith_catalog::meta::{self, Command, MetaReply, Placement, State, Views, shard_group};
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_config::Config;
use metrolith_env::{Rng, SystemRng};
use metrolith_model::Epoch;
use metrolith_raft::{Group, GroupId, Host, ReplicaId, SnapshotWriter};
use metrolith_scrape::sending::Handover;

pub(super) struct Successor<'a> {
    pub bucket: &'a Bucket,
    /// The survivor, and meta as it knew it.
    pub identity: &'a NodeIdentity,
    pub node: &'a meta::Node,
    pub former: &'a State,
}

impl Successor<'_> {
    /// `alerting` has the index at which its log goes on, because its state holds indexes as versions.
    pub(super) async fn create(
        &self,
        host: &Host,
        alerting: (u64, SnapshotWriter),
        unsent: BTreeMap<GroupId, Handover>,
    ) -> anyhow::Result<NodeIdentity> {
        let mut epochs = BTreeMap::<Option<Epoch>, Vec<(GroupId, Handover)>>::new();
        for (group, queues) in unsent.into_iter().filter(|(_, queues)| !queues.is_empty()) {
            epochs.entry(group.shard().map(|(epoch, _)| epoch)).or_default().push((group, queues));
        }
        let mut sizes = Vec::from_iter(epochs.values().map(|shards| shards.len() as u32));
        sizes.push(self.former.shard_map.shards);
        let (me, views) = self.create_meta(host, &sizes).await?;
        let (state, mut snapshots) = (views.current(), vec![(GroupId::ALERTING, alerting)]);
        for (map, shards) in state.epochs.iter().zip(epochs.into_values()) {
            for (shard, (old, queues)) in map.ids().zip(shards) {
                let new = shard_group(map.epoch, shard);
                queues
                    .copy_spills(self.bucket, (self.identity.cluster.as_str(), old), (me.cluster.as_str(), new))
                    .await?;
                snapshots.push((new, (1, queues.into_snapshot()?)));
            }
        }
        let log = host.as_new_log();
        for (group, (index, snapshot)) in snapshots {
            let replica = state.groups.get(&group).and_then(|placement| placement.replica_on(me.node()));
            log.add_alone(group, replica.context("BUG: a new group has no replica")?, index, snapshot).await?;
        }
        Ok(me)
    }

    /// `sizes` has the number of shards of each epoch.
    async fn create_meta(&self, host: &Host, sizes: &[u32]) -> anyhow::Result<(NodeIdentity, Views)> {
        let config = Config {
            node_name: self.node.name.clone(),
            zone: self.node.zone.clone(),
            bucket: self.identity.bucket.clone(),
            replication: self.former.replication,
            shards: sizes[0],
            // The shards that have samples to send may hold any tenant.
            small_tenant_series: 0,
            ..Config::default()
        };
        let (meta, views) = startup::start_meta(host, None).await?;
        let tables = Tables::without_fail_fast(self.bucket.clone(), store::Metrics::default());
        startup::bootstrap_cluster(&config, &self.node.grpc, &meta, &views, &tables).await?;
        let me = startup::first_identity(&config, &meta, &views)?;
        let alone = || Placement::single(ReplicaId(SystemRng.next_u64().max(1)), me.node());
        for size in &sizes[1..] {
            let (epoch, shards) = (Epoch(views.current().shard_map.epoch.0 + 1), (0..*size).map(|_| alone()).collect());
            propose(&meta, Command::Reshard { epoch, shards, spread: None }).await?;
        }
        propose(&meta, Command::CreateAlerting(alone())).await?;
        // Their rules come with the alerting group, and would notify before the archive is replayed.
        for tenant in self.former.drill_tenants() {
            let proposal = meta.propose(meta::drill::tenant_entry(&tenant));
            proposal.await.with_context(|| format!("record that tenant {tenant} is a drill"))?;
        }
        Ok((me, views))
    }
}

async fn propose(meta: &Group, command: Command) -> anyhow::Result<()> {
    let applied = meta.propose(command.encode()).await.context("create the groups of the new cluster")?;
    match MetaReply::decode(&applied.reply)? {
        MetaReply::Refused(refusal) => bail!("create the groups of the new cluster: {refusal}"),
        _ => Ok(()),
    }
}
