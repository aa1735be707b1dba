//! Former public names of `peers`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::time::Duration;

use bytes::Bytes;

use crate::model::NodeId;
use crate::peers::tls::{Tls, TlsError};
use crate::peers::{PeerError, Peers};

pub(super) mod in_peers {
    pub use crate::peers::{
        IdentityInterceptor as Stamp, PeerChannel as Way, SimulatedHandler as Carry, check_listening as listens,
        decompress_request as unpack,
    };
}

pub(super) mod in_tls {
    pub use crate::peers::tls::PeerConnection as Secured;
}

#[doc(hidden)]
impl Tls {
    pub async fn look_again(&self) -> Result<(), TlsError> {
        self.reload().await
    }
}

#[doc(hidden)]
impl Peers {
    pub async fn standings(&self, node: NodeId, groups: Vec<u64>, timeout: Duration) -> Result<Bytes, PeerError> {
        self.replica_statuses(node, groups, timeout).await
    }

    pub async fn answers(&self, node: NodeId, timeout: Duration) -> bool {
        self.is_reachable(node, timeout).await
    }

    pub async fn contact_lost(&self) {
        self.wait_for_disconnect().await
    }

    pub fn has_contact(&self, node: NodeId) -> bool {
        self.is_connected_to(node)
    }
}
