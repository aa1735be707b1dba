//! Carries table versions that meta has committed, but not copied to their tables, over to the next cluster.
//!
//! *Invariants:* a version is written only after its predecessor, and never replaces another.

use std::collections::BTreeSet;

use object_store::path::Path;

use crate::messages::{Version, Versions};
use crate::objects::{Object, Source};
use metrolith_catalog::meta::{State, editor::to_error};
use metrolith_catalog::store::catalog::{tables::newest_version, write_version};
use metrolith_catalog::store::layout::TableDir;
use metrolith_catalog::store::{Bucket, Metrics};
use metrolith_model::Epoch;
use metrolith_model::cold::ColdSort;
use metrolith_model::error::Error;
use metrolith_raft::GroupId;

pub async fn archive(source: &Source, group: GroupId, state: &State) -> Result<(), Error> {
    let mut versions = Vec::new();
    for (tenant, table) in &state.tables {
        let dir = || table.dir(tenant).to_string();
        versions.extend(table.pending().map(|(version, content)| Version {
            table: dir(),
            version,
            content: content.clone(),
        }));
    }
    match versions.is_empty() {
        true => source.remove(group, &[Object::Versions]).await,
        false => source.write(group, Object::Versions, Versions { versions }).await,
    }
}

/// Completes the tables of a bucket that has no owner. Returns the first epoch that no archived shard has.
#[metrolith_macros::boxed]
pub async fn prepare_take_over(bucket: &Bucket) -> Result<Epoch, Error> {
    let (mut newest_epoch, mut versions) = (0, Vec::new());
    // A cluster's source sorts before those of its data directories, whose last entries may never have been committed.
    let mut sources = Source::all(bucket).await?;
    sources.cold_sort_by(|a, b| a.name.cmp(&b.name));
    for source in sources {
        for (group, objects) in source.list().await?.groups {
            newest_epoch = group.shard().map_or(newest_epoch, |(epoch, _)| newest_epoch.max(epoch.0));
            if objects.contains(&Object::Versions) {
                versions.extend(source.read::<Versions>(group, Object::Versions).await?.versions);
            }
        }
    }
    versions.cold_sort_by_key(|pending| pending.version);
    let mut seen = BTreeSet::new();
    for Version { table, version, content } in versions {
        let Some(dir) = Path::parse(table).ok().and_then(|path| TableDir::parse(&path)) else { continue };
        if seen.insert((dir.clone(), version))
            && newest_version(bucket, &dir).await.map_err(to_error)? == version.checked_sub(1)
        {
            write_version(bucket, &Metrics::default(), &dir, version, &content).await.map_err(to_error)?;
        }
    }
    Ok(Epoch(newest_epoch + 1))
}
