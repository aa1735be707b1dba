//! Former public names of `node`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

pub(super) mod in_node {
    pub use crate::node::{PermanentFailure as Refused, RunningNode as Node};
}
