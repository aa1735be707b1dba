//! Former public names of `cli`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_load {
    pub use crate::cli::load::generate_load as drive;
    pub use crate::cli::load::stats::LoadReport as Report;

    #[doc(hidden)]
    pub mod workload {
        pub use crate::ingest::synthetic::Workload;
    }
}
