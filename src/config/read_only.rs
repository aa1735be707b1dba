//! What `read_only` implies for the other settings, so that such a node can use the file of the bucket's owner.
//!
//! *Not here:* following the bucket (`node::read_only`).

use crate::{ByteSize, Config, Error, RoleSet};

impl Config {
    pub(crate) fn apply_read_only(&mut self) -> Result<(), Error> {
        if !self.read_only {
            return Ok(());
        }
        if self.bucket.is_empty() {
            return Err(Error::InvalidSetting { key: "bucket".into(), message: "is required with read_only".into() });
        }
        (self.shards, self.role_set) = (1, RoleSet::ALL);
        (self.join, self.rule_files, self.alerting, self.alertmanager) = Default::default();
        (self.builtin_alerts, self.self_monitoring.enabled, self.compaction.enabled) = (false, false, false);

        // Cached results outlive a flush, which adds samples here.
        self.query.results_cache_bytes = ByteSize(0);
        Ok(())
    }
}
