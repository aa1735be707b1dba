//! Former public names of `compact`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_compact {
    pub use crate::compact::compactor::CompactionSummary as Compacted;
}

pub(super) mod in_compactor {
    pub use crate::compact::compactor::CompactionSummary as Compacted;
}

pub(super) mod in_merge {
    pub use crate::compact::merge::{MergeInput as Input, MergedSeries as Merged, SeriesMerger as Merge};
}

pub(super) mod in_plan {
    pub use crate::compact::plan::{CompactionJob as Job, EIGHT_HOURS_MS as THIRD_MS, Eligibility as Ripe};

    pub fn rank(block: &crate::store::catalog::Block) -> (u64, u64) {
        block.rank()
    }
}
