//! Former public names of `env`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_rng {
    pub use crate::env::rng::{is_seeded as is_fixed, random_u64 as drawn, seed_thread as fix};
}

pub(super) mod in_work {
    pub use crate::env::work::offload as apart;
}
