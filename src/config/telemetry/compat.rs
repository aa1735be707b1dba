//! Former public names of `telemetry`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_telemetry {
    pub use crate::telemetry::RootRegistry as Root;
}
