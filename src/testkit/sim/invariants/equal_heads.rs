//! Replicas that have applied the same entries have identical heads.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::Xxh3;

use super::super::world::{CLIENTS, NODES, World};
use super::head_samples_of;
use metrolith_ingest::shard::ingester::Shard;
use metrolith_raft::GroupId;

/// For each group and log index, the first node seen at it and the digest of its head.
#[derive(Default)]
pub(in super::super) struct EqualHeads(BTreeMap<(GroupId, u64), (u64, u64)>);

impl EqualHeads {
    /// Compares the current heads of all replicas.
    pub(in super::super) fn observe(&mut self, world: &World) {
        for group in world.groups() {
            for node in 1..=NODES {
                let Some(shard) = world.shard(node, group) else { continue };
                let (index, digest) = (shard.group.applied_index(), digest(&shard));
                let (first, expected) = *self.0.entry((group, index)).or_insert((node, digest));
                if expected != digest {
                    let details = format!("group {group} at {index}: the heads of nodes {node} and {first} differ");
                    world.record_violation("equal_heads", details);
                }
            }
        }
    }
}

fn digest(shard: &Shard) -> u64 {
    let mut hash = Xxh3::new();
    for client in 0..CLIENTS {
        hash.update(&client.to_le_bytes());
        for (t, v) in head_samples_of(shard, client) {
            hash.update(&t.to_le_bytes());
            hash.update(&v.to_bits().to_le_bytes());
        }
    }
    // The ledger is the shard's record of its closed and flushed windows and its applied deletes.
    let ledger = &shard.state.read().ledger;
    hash.update(format!("{ledger:?}").as_bytes());
    hash.digest()
}
