//! Former public names of `query`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::sync::Arc;
use std::time::Duration;

use super::jobs::active::JobOutcome;
use super::jobs::budget::QueryBudget;
use super::stats::slow::SlowLog;
use crate::error::Error;
use crate::model::{CancelCheck, TenantId};
use crate::promql::exec::result::QueryResult;
use crate::query::metrics::{BypassReason, CacheOutcome, Distribution};
use crate::query::results_cache::{CacheRequest, Evaluate, ResultsCache};
use crate::query::settled::Settled;
use crate::query::{ActiveQuery, Metrics, Querier, Queries, QueryError, QueryKind, RemoteHeads};
use crate::store::catalog::Block;

pub(super) mod in_query {
    pub use crate::query::{
        ActiveQuery as Active, JobOutput as Done, NewestSample as Newest, Querier as Leaf, QueryJob as Job,
        QueryOutput as Answered, RemoteHeads as Remote,
    };

    pub mod distribute {
        pub use crate::query::remote::wire::EvaluateRpc as AskEvaluate;
    }

    pub mod evaluate {
        pub use crate::query::pieces::server::evaluate_rpc as evaluate_through;
    }

    pub mod leaf {
        pub use crate::query::Querier as Leaf;
        pub use crate::query::storage::source::TenantSource;
    }

    pub mod serve {
        pub use crate::query::HeadServer;
        pub use crate::query::remote::heads_server::read_head_rpc as ask_through;
    }
}

pub(super) mod in_active {
    pub use crate::query::jobs::active::QueryCost as Spent;
    pub use crate::query::{ActiveQuery as Active, QueryJob as Job};
}

pub(super) mod in_blocks {
    pub use crate::query::storage::blocks::BlockReaders as Blocks;
}

pub(super) mod in_budget {
    pub use crate::query::jobs::budget::BatchedCharge as Steps;
}

pub(super) mod in_frontend {
    pub use crate::query::QueryOutput as Answered;
}

pub(super) mod in_gather {
    pub use crate::query::storage::gather::SeriesCollector as Gathered;
}

pub(super) mod in_job {
    pub use crate::query::JobOutput as Done;
    pub use crate::query::jobs::active::JobOutcome as Ended;
}

pub(super) mod in_merge {
    pub use crate::query::storage::merge::{CommitOrder as Rank, SampleRun as Piece};

    pub const IN_HEAD: u64 = crate::store::catalog::Block::HEAD_SEQUENCE;
}

pub(super) mod in_metrics {
    pub use crate::query::metrics::{BypassReason as Bypass, CacheOutcome as Outcome};
}

pub(super) mod in_newest {
    pub use crate::query::NewestSample as Newest;
}

pub(super) mod in_remote {
    pub use crate::query::RemoteHeads as Remote;
    pub use crate::query::remote::heads_client::ReadHeadRpc as AskNode;
}

pub(super) mod in_results_cache {
    pub use crate::query::results_cache::{CacheRequest as Asked, ResultsKey as Key};
}

pub(super) mod in_results_cache_cover {
    pub use crate::query::results_cache::cover::{StepRun as Run, UsableSteps as Usable};
}

pub(super) mod in_results_cache_extent {
    pub use crate::query::results_cache::extent::{
        ExtentAnnotations as Said, SeriesSlice as Part, StepAlignment as Raster, StepRange as Steps,
    };
}

pub(super) mod in_settled {
    pub use crate::query::settled::HistoryVersion as History;
}

pub(super) mod in_statistics {
    pub use crate::query::stats::statistics::{LabelValueCounts as Values, NamedCount as Ranked};
}

#[doc(hidden)]
impl QueryBudget {
    pub fn stopped(&self) -> CancelCheck {
        self.cancel_check()
    }

    pub fn settle(&self, bytes: u64) {
        self.set_held(bytes)
    }

    pub fn left(&self) -> u64 {
        self.remaining()
    }
}

#[doc(hidden)]
impl Queries {
    pub async fn end(&self) {
        self.shut_down().await
    }
}

#[doc(hidden)]
impl Metrics {
    pub fn finished(&self, active: &ActiveQuery, elapsed: Duration, succeeded: bool) {
        self.record_finished(active, elapsed, succeeded)
    }

    pub fn refused(&self, kind: QueryKind) {
        self.record_rejected(kind)
    }

    pub fn cached(&self, outcome: CacheOutcome) {
        self.record_cache_outcome(outcome)
    }

    pub fn bypassed(&self, reason: BypassReason) {
        self.record_cache_bypass(reason)
    }

    pub fn distributed(&self, outcome: Distribution) {
        self.record_distribution(outcome)
    }

    pub fn cache_holds(&self, bytes: usize, evicted: u64) {
        self.record_cache_size(bytes, evicted)
    }
}

#[doc(hidden)]
impl RemoteHeads {
    pub fn with_pauses(self, backoff_ms: &'static [u64]) -> Self {
        self.with_backoff(backoff_ms)
    }
}

#[doc(hidden)]
impl ResultsCache {
    pub fn answer(
        &self,
        request: &CacheRequest,
        settled: Settled,
        active: &ActiveQuery,
        evaluate: &mut Evaluate<'_>,
    ) -> Result<QueryResult, QueryError> {
        self.get_or_evaluate(request, settled, active, evaluate)
    }
}

#[doc(hidden)]
impl SlowLog {
    pub fn note(&self, active: &ActiveQuery, elapsed: Duration, job_outcome: JobOutcome<'_>) {
        self.record(active, elapsed, job_outcome)
    }
}

#[doc(hidden)]
impl Querier {
    pub async fn blocks_of(&self, tenant: &TenantId, budget: &QueryBudget) -> Result<Vec<Arc<Block>>, Error> {
        Ok(self.table_blocks(tenant, budget).await?.raw)
    }
}
