//! Former public names of `api`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use crate::api::http::Readiness;

pub(super) mod in_grpc {
    pub use crate::api::grpc::{PeerService as Service, PreJoinService as Waiting};
}

pub(super) mod in_http {
    pub use crate::api::http::{AppState as Shared, ProcessInfo as About, StartupRouter as Front};
}

#[doc(hidden)]
impl Readiness {
    pub fn set_alone(&self, isolated: bool) {
        self.set_isolated(isolated)
    }
}
