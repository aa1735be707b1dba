//! However tenants are placed and commits are split, a series is in one shard of an epoch, and a table has one version
//! for each transaction id and sequence number.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use object_store::ObjectStoreExt;

use super::super::world::{NODES, World};
use metrolith_catalog::store::layout::{LogFile, parse_log_name};
use metrolith_model::{Matcher, TimeRange};

const NAME: &str = "tenants_stay_whole";

/// Checks the series of all heads.
pub(super) fn observe(world: &World) {
    let mut shard_of_series = BTreeMap::new();
    let replicas = world.groups().into_iter().flat_map(|group| (1..=NODES).filter_map(move |n| world.shard(n, group)));
    for shard in replicas {
        let head = &shard.state.read().head;
        for (_, tenant) in head.tenants() {
            for series in head.select(tenant, &[] as &[Matcher], TimeRange::all()) {
                let key = (shard.epoch, tenant.clone(), series.labels.clone());
                let first = *shard_of_series.entry(key).or_insert(shard.id);
                if first != shard.id {
                    world.record_violation(NAME, format!("{} is in shards {first} and {}", series.labels, shard.id));
                }
            }
        }
    }
}

/// Checks the logs of all tables in the bucket.
pub(super) async fn check(world: &World) {
    let commits = match commits(world).await {
        Ok(commits) => commits,
        Err(e) => return world.record_violation(NAME, format!("{e:#}")),
    };
    for (transaction, mut tables) in commits {
        tables.sort();
        if let Some(pair) = tables.windows(2).find(|pair| pair[0] == pair[1]) {
            world.record_violation(NAME, format!("{} has two versions for {transaction}", pair[0]));
        } else if tables.len() > 1 {
            world.count("commit in pieces");
        }
    }
}

/// For each transaction id and sequence number, the log directory of every version that it wrote.
async fn commits(world: &World) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut commits = BTreeMap::<String, Vec<String>>::new();
    for object in world.bucket.store.list(None).try_collect::<Vec<_>>().await? {
        let Some((log, name)) = object.location.as_ref().rsplit_once('/') else { continue };
        if !matches!(parse_log_name(name), Some(LogFile::Entry(_))) {
            continue;
        }
        let bytes = match world.bucket.store.get(&object.location).await {
            // The sweep has trimmed the log since the listing.
            Err(object_store::Error::NotFound { .. }) => continue,
            found => found?.bytes().await?,
        };
        for line in serde_json::Deserializer::from_slice(&bytes).into_iter::<serde_json::Value>() {
            if let Some(transaction) = line?.pointer("/commitInfo/operationParameters") {
                commits.entry(transaction.to_string()).or_default().push(log.to_owned());
            }
        }
    }
    Ok(commits)
}
