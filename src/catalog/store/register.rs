//! The *register* of tables: an empty object in `_metrolith/tables/` for each. It lets a reader without a cluster notice
//! that a table's entire directory is gone.
//!
//! *Invariants:* a table is registered only after its first version is in the bucket, and stays registered. A table
//! that is not registered is as valid as any other.
//!
//! *Not here:* when tables are registered (`meta::copier`, `meta::sweep`).

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::TryStreamExt;

use super::bucket::Bucket;
use super::error::Error;
use super::layout::{self, TableDir};
use metrolith_model::cold::CollectTree;

impl Bucket {
    pub async fn register_table(&self, dir: &TableDir) -> Result<(), Error> {
        self.put(&layout::register_entry(dir), Bytes::new()).await
    }

    pub async fn registered_tables(&self) -> Result<BTreeSet<TableDir>, Error> {
        let objects: Vec<_> = self.list(&layout::register(), None).try_collect().await?;
        Ok(objects.iter().filter_map(|object| layout::parse_register_entry(&object.location)).collect_tree())
    }
}
