//! Former public names of `ingest`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::time::Duration;

use crate::ingest::IngestError;
use crate::ingest::forward::attempt::AttemptResult;
use crate::ingest::forward::route::DeliveryAttempts;
use crate::ingest::limits::series_budget::{ReserveGuard, SeriesBudget, SeriesReservation};
use crate::ingest::metrics::{Metrics, RetryReason};
use crate::ingest::outcome::{Reason, WriteOutcome};
use crate::ingest::shard::ingester::{IngestRequest, KnownRows};
use crate::ingest::shard::machine::ShardState;
use crate::ingest::shard::reply::SectionReply;
use crate::model::{NodeId, ShardId};
use crate::peers::PeerError;
use crate::proto::v1::AppendReply;

pub(super) mod in_ingest {
    pub mod admit {
        use crate::config::Limits;
        use crate::ingest::outcome::Rejections;
        use crate::model::Batch;
        use crate::model::labels::LabelBounds;

        pub fn admit(batch: &mut Batch, limits: &Limits, now_ms: i64, rejected: &mut Rejections) {
            crate::ingest::limits::admit::admit((batch, LabelBounds::UNKNOWN), limits, (now_ms, None), rejected);
        }
    }

    pub mod answer {
        pub use crate::ingest::forward::attempt::{AttemptResult as Answer, failure, response as reply};
        use crate::proto::v1::{self, Failure};

        pub fn refusal(kind: v1::failure::Kind, message: String) -> Failure {
            Failure { kind: kind.into(), message, ..Failure::default() }
        }
    }

    pub mod distributor {
        pub use crate::ingest::forward::distributor::{
            Distributor, DistributorContext as Ways, SendRows, peer_row_sender as over,
        };
    }

    pub mod entry {
        pub use crate::ingest::shard::entry::{
            Command, Section, SectionBuilder, SeriesRef, append_entry, close_entry, flushed_entry, seal_entry,
            validate_forwarded as check_known, with_out_of_order_limit as with_lateness,
        };
    }

    pub mod exposition {
        pub use crate::ingest::decode::exposition::{push, read};
    }

    pub mod flush_block {
        pub use crate::ingest::flush::blocks::{FlushBlock as Built, build};
    }

    pub mod gate {
        pub use crate::ingest::limits::gate::{Gate, GateOptions, WritePermit as Pass};
    }

    pub mod codec {
        pub use crate::codec::{ByteReader, ByteReader as Reader, Malformed, put_f64, put_str, put_varint, put_zigzag};
    }

    pub mod histogram_codec {
        pub use crate::model::histogram::codec::{put_histogram, read_histogram};
    }

    pub mod ingester {
        pub use crate::ingest::shard::ingester::{IngestRequest as Request, KnownRows, Shard};

        pub const AHEAD_MS: i64 = 10 * 60_000;
    }

    pub mod queue {
        pub use crate::ingest::shard::queue::AppendQueue;
    }

    pub mod receive {}

    pub mod reply {
        pub use crate::ingest::shard::reply::{RowRejection as Refused, SectionReply, append_reply, read_append_reply};
    }

    pub mod route {
        pub use crate::ingest::forward::route::{
            DeliveryAttempts as Attempts, LeaderCandidates as Known, LeaderHints as Hints, RouteStep as Step,
        };
    }

    pub mod rows {
        pub use crate::ingest::forward::rows::{
            ForwardedRows as Rows, PackedRows as Packed, pack, uncompressed_len, unpack,
        };
    }

    pub mod series_budget {
        pub use crate::ingest::limits::series_budget::{
            ReserveGuard as Reserving, SeriesBudget, SeriesBudgets, SeriesReservation as Reservation,
        };
    }

    pub mod shards {
        pub use crate::ingest::Shards;
    }
}

pub(super) mod in_decode {
    pub use crate::ingest::decode::{WireErrorKind as Fault, WriteProtocol as Protocol};
}

pub(super) mod in_flush {
    pub use crate::ingest::flush::flusher::{FlushOptions, Flusher, LastCloseTimes as Passes};
}

pub(super) mod in_metrics {
    pub use crate::ingest::metrics::RetryReason as Setback;
}

pub(super) mod in_shard {
    pub use crate::ingest::shard::machine::{ClosedWindow, Ledger, ShardMachine, ShardState, SharedShard};
}

#[doc(hidden)]
impl AttemptResult {
    pub fn here(result: Result<WriteOutcome, IngestError>) -> Self {
        Self::from_local(result)
    }

    pub fn of(shard: ShardId, node: NodeId, result: Result<AppendReply, PeerError>) -> Self {
        Self::from_remote(shard, node, result)
    }
}

#[doc(hidden)]
impl KnownRows {
    pub fn settle(self, request: IngestRequest<'_>, reply: &SectionReply, outcome: &mut WriteOutcome) -> Vec<u32> {
        self.tally_reply(request, reply, outcome)
    }
}

#[doc(hidden)]
impl Metrics {
    pub fn setback(&self, reason: RetryReason) {
        self.record_retry(reason)
    }

    pub fn flushed(&self, samples: u64, bytes: u64, duration: Duration) {
        self.record_flush(samples, bytes, duration)
    }
}

#[doc(hidden)]
impl Reason {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl DeliveryAttempts {
    pub fn refused(&mut self, node: NodeId, leader: Option<NodeId>, message: String) {
        self.record_failure(node, leader, message)
    }
}

#[doc(hidden)]
impl SeriesBudget {
    pub fn applied(&self, created: u64, hashes: impl Iterator<Item = u64>) {
        self.record_applied(created, hashes)
    }

    pub fn retired(&self, n: u64) {
        self.record_retired(n)
    }
}

#[doc(hidden)]
impl ReserveGuard<'_> {
    pub fn take(&mut self, hash: u64) -> bool {
        self.try_reserve(hash)
    }

    pub fn done(self) -> SeriesReservation {
        self.finish()
    }
}

#[doc(hidden)]
impl SeriesReservation {
    pub fn applied(self) {
        self.record_applied()
    }
}

#[doc(hidden)]
impl ShardState {
    pub fn is_over(&self) -> bool {
        self.is_drained()
    }
}
