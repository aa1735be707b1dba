//! Former public names of `meta`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::error::Error;
use crate::meta::{Client, Copier, LeaseGuard, Leases, Refusal, State, Views};
use crate::model::{NodeId, TenantId};
use crate::raft::{GroupId, Members};

pub(super) mod in_meta {
    pub use crate::meta::{
        JoinDetails as Join, LeaseGuard as Held, MetaBarrier as Recent, MetaMachine as Machine, MetaReply as Answer,
    };

    pub mod answer {
        pub use crate::meta::{Committed, MetaReply as Answer, Refusal};
    }

    pub mod recent {
        pub use crate::meta::MetaBarrier as Recent;
    }
}

pub(super) mod in_codec {
    pub use crate::meta::codec::{FieldReader as Reader, FieldWriter as Writer, MetaDecodeError as Malformed};
}

pub(super) mod in_command {
    pub use crate::meta::JoinDetails as Join;
}

pub(super) mod in_copier {
    pub use crate::meta::copier::RETRY_BACKOFF as WAITS;
}

pub(super) mod in_leases {
    pub use crate::meta::LeaseGuard as Held;
}

pub(super) mod in_machine {
    pub use crate::meta::MetaMachine as Machine;
}

pub(super) mod in_membership {
    pub use crate::meta::membership::MembershipStep as Step;
}

pub(super) mod in_placement {
    pub use crate::meta::placement::MAX_MOVES as MOVES;
}

pub(super) mod in_rebuild {
    pub use crate::meta::rebuild::RestoredBucket as Restored;
}

pub(super) mod in_state {
    pub use crate::meta::state::TableTransaction as Decided;
}

pub(super) mod in_sweep {
    use std::time::Duration;

    use crate::meta::Views;
    use crate::meta::sweep::Sweep;
    use crate::store::gc::{LogRetention, SweepStats};
    use crate::store::{Bucket, Metrics, Tables};

    pub async fn sweep(
        bucket: &Bucket,
        tables: &Tables,
        views: &Views,
        metrics: &Metrics,
        now_ms: i64,
        grace: Duration,
    ) -> SweepStats {
        Sweep { bucket, tables, views, metrics, now_ms, grace }.run(|_| LogRetention::All).await
    }
}

#[doc(hidden)]
impl Client {
    pub async fn members_by(&self, group: GroupId, nodes: BTreeSet<NodeId>) -> Option<Members> {
        self.fetch_members(group, nodes).await
    }

    pub async fn answering(&self) -> BTreeSet<NodeId> {
        self.reachable_nodes().await
    }

    pub async fn is_final(&self, refusal: &Refusal, node: NodeId) -> bool {
        self.is_permanent_refusal(refusal, node).await
    }
}

#[doc(hidden)]
impl Copier {
    pub async fn round(&self, state: &State) -> bool {
        self.copy_pending(state).await
    }
}

#[doc(hidden)]
impl Leases {
    pub async fn take(self: &Arc<Self>, name: &str) -> Result<Option<LeaseGuard>, Error> {
        self.acquire(name).await
    }
}

#[doc(hidden)]
impl LeaseGuard {
    pub fn is_mine(&self) -> bool {
        self.is_valid()
    }
}

#[doc(hidden)]
impl Views {
    pub async fn table_at(&mut self, tenant: &TenantId, version: u64) -> Option<Arc<State>> {
        self.wait_for_table(tenant, version).await
    }
}

#[doc(hidden)]
impl State {
    pub fn has(&self, node: NodeId) -> bool {
        self.has_node(node)
    }
}
