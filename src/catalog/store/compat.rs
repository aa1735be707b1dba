//! Former public names of `store`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use object_store::path::Path;

use crate::store::faulty::{Fault, FaultyStore, StoreOp};
use crate::store::{Bucket, TableSnapshot};

pub(super) mod in_store {
    pub mod counted {
        pub use crate::store::FetchStats;
        pub use crate::store::fetch_stats::{FetchTotals, with_fetch_stats as counting};
    }
}

pub(super) mod in_cache {
    pub use crate::store::cache::CACHE_PART_BYTES as PIECE_BYTES;
}

pub(super) mod in_catalog {
    pub use crate::store::catalog::VersionWrite as Written;
}

pub(super) mod in_catalog_checkpoint {
    pub use crate::store::catalog::checkpoint::VERSION_INTERVAL as EVERY;
}

pub(super) mod in_catalog_log {
    pub use crate::store::catalog::VersionWrite as Written;
}

pub(super) mod in_catalog_snapshot {
    pub use crate::store::catalog::BlockFile;
    pub use crate::store::catalog::snapshot::TOMBSTONE_RETENTION_MS as TOMBSTONE_MS;
}

pub(super) mod in_faulty {
    pub use crate::store::faulty::{FaultyStore as Faulty, StoreOp as Op};
}

pub(super) mod in_gc {
    pub use crate::store::gc::{DecidedCommits as DecidedFlushes, SweepCandidates as Candidates, SweepStats as Swept};

    pub const GRACE: std::time::Duration = std::time::Duration::from_hours(24);
}

pub(super) mod in_layout {
    pub use crate::store::layout::{
        BlockOrigin as Origin, compaction_app_id as compaction_of, flush_app_id as app_of,
        parse_flush_app_id as parse_app,
    };
}

pub(super) mod in_staged {
    pub use crate::store::staged::RemovalStats as Removed;
}

#[doc(hidden)]
impl TableSnapshot {
    pub fn history(&self) -> Option<u64> {
        self.history_version()
    }
}

#[doc(hidden)]
impl FaultyStore {
    pub fn far_away(
        inner: Arc<dyn ObjectStore>,
        plan: impl FnMut(StoreOp, &Path) -> Fault + Send + 'static,
        latency: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Bucket {
        Self::with_latency(inner, plan, latency)
    }

    pub fn in_time(
        inner: Arc<dyn ObjectStore>,
        plan: impl FnMut(StoreOp, &Path) -> Fault + Send + 'static,
        latency: impl Fn() -> Duration + Send + Sync + 'static,
        modified_at: impl Fn(&Path) -> Option<i64> + Send + Sync + 'static,
    ) -> Bucket {
        Self::with_modified_times(inner, plan, latency, modified_at)
    }
}
