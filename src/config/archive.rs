//! The settings of the archive.
//!
//! *Not here:* writing and replaying it (`recovery`).

use std::time::Duration;

use crate::section::section;

section! {
    /// What the bucket holds besides tables.
    pub struct Archive {
        /// Whether shard leaders copy their unflushed samples to the bucket. They never do if the bucket lies in
        /// `data_dir`.
        samples: bool = true;
        /// How often they do so. This is the RPO: losing every disk loses the writes of about this long.
        interval: Duration = Duration::from_secs(60), within Duration::from_secs(1), Duration::from_secs(3600);
        /// A file with at least 32 random characters, the same on all nodes. Tenants' Alertmanager configurations go
        /// to the bucket only encrypted under it.
        key_file: String = String::new();
    }
}
