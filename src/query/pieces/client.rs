//! Has one peer evaluate a share.
//!
//! *Invariants:* the peer's work is cancelled when the query stops waiting. Received data is charged to the query before
//! it is decompressed.
//!
//! *Not here:* what a failure leads to (`dispatch`, `scheduler`), the other end (`server`).

use std::sync::atomic::Ordering;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;

use crate::jobs::active::ActiveQuery;
use crate::jobs::budget::ChargeGuard;
use crate::remote::heads_client::{RemoteReadError, next};
use crate::remote::wire::{EvaluateRpc, decompress};
use crate::storage::source::TenantSource;
use metrolith_catalog::store::fetch_stats::FetchTotals;
use metrolith_env::work::spawn;
use metrolith_formats::proto::v1::failure::Kind as FailureKind;
use metrolith_formats::proto::v1::share_end::Outcome;
use metrolith_formats::proto::v1::{EvaluateRequest, FragmentReads, ShareEnd};
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::{NodeId, ShardId};
use metrolith_promql::exec::divided::{Results, Work};
use metrolith_promql::exec::error::Error as EvalError;

/// An error that any node would find.
pub(super) struct Verdict {
    pub error: EvalError,
    pub head_series: Vec<u64>,
}

pub(super) struct PieceClient<'a> {
    pub call: &'a EvaluateRpc,
    /// Without shards.
    pub request: EvaluateRequest,
    pub work: &'a Work<'a>,
    pub source: &'a TenantSource,
    pub active: &'a ActiveQuery,
    pub verdict: Mutex<Option<Verdict>>,
}

impl PieceClient<'_> {
    /// The results stay charged. If the node is at fault, later queries avoid it.
    pub(super) async fn call(&self, node: NodeId, shards: &[ShardId]) -> Result<Results, RemoteReadError> {
        let outcome = self.receive(node, shards.iter().map(|shard| shard.0).collect()).await;
        if let Err(RemoteReadError::Retryable(e)) = &outcome {
            tracing::debug!(%node, error = %e, "node failed to evaluate its share of a query");
            self.source.querier.remote.avoid(node);
        }
        outcome
    }

    async fn receive(&self, node: NodeId, shard_ids: Vec<u32>) -> Result<Results, RemoteReadError> {
        let error = |kind, e: &dyn std::fmt::Display| Error::new(kind, format!("node {node}: {e}"));
        let corrupt = |e: &dyn std::fmt::Display| RemoteReadError::Fatal(error(Kind::Corrupt, e));
        let mut replies =
            started((self.call)(node, EvaluateRequest { shard_ids: shard_ids.clone(), ..self.request.clone() }));
        let (mut results, mut charge) =
            (self.work.no_results().map_err(|e| corrupt(&e))?, ChargeGuard::new(&self.active.budget));
        let mut last = None;
        // Another node can take over, so a silent one gets the short timeout.
        let idle_timeout = self.source.querier.remote.idle_timeout(0);
        while let Some(reply) = next(&mut replies, &self.active.budget, idle_timeout).await? {
            let reply = reply.map_err(|e| RemoteReadError::Retryable(error(e.kind(), &e)))?;
            if let Some(failure) = reply.failure {
                let is_retryable = matches!(failure.kind(), FailureKind::Unavailable | FailureKind::NotFound);
                let e = error(Kind::Unavailable, &failure.message);
                return Err(if is_retryable { RemoteReadError::Retryable(e) } else { RemoteReadError::Fatal(e) });
            }
            // Decoded results are larger than their frames.
            charge
                .charge(2 * reply.data.len().max(reply.raw_bytes as usize) as u64)
                .map_err(|e| self.end(EvalError::Bytes(e), &[]))?;
            let frame = decompress(&reply.data, reply.raw_bytes).map_err(|e| corrupt(&e))?;
            self.work.read_results(&frame, &mut results).map_err(|e| corrupt(&e))?;
            last = reply.end.map(|end| (reply.reads.unwrap_or_default(), end));
        }
        let truncated = || RemoteReadError::Retryable(error(Kind::Unavailable, &"the stream ended before the results"));
        let (reads, end) = last.ok_or_else(truncated)?;
        if end.shard_ids != shard_ids {
            return Err(corrupt(&"the results are those of other shards"));
        }
        self.record(reads, end)?;
        charge.release(charge.bytes());
        charge.charge(results.bytes() as u64).map_err(|e| self.end(EvalError::Bytes(e), &[]))?;
        charge.keep();
        Ok(results)
    }

    fn record(&self, reads: FragmentReads, end: ShareEnd) -> Result<(), RemoteReadError> {
        let (FragmentReads { requests, bytes, cache_hits, cache_misses, hours, rollups }, stats) =
            (reads, &self.active.fetched);
        stats.add(FetchTotals { requests, bytes, cache_hits, cache_misses });
        stats.hours.fetch_add(hours, Ordering::Relaxed);
        stats.rollups.fetch_add(rollups, Ordering::Relaxed);
        self.source.trace().iter().for_each(|trace| trace.add_remote(&end.selectors));
        let error = match end.outcome() {
            Outcome::Evaluated => return Ok(()),
            Outcome::QueryError => EvalError::Query(end.message),
            Outcome::Expired => EvalError::Storage(Error::new(Kind::Expired, end.message)),
            Outcome::TooLarge => EvalError::Bytes(Error::new(Kind::Limited, end.message)),
        };
        Err(self.end(error, &end.head_series))
    }

    /// Ends all calls with a verdict.
    fn end(&self, error: EvalError, head_series: &[u64]) -> RemoteReadError {
        let fatal = RemoteReadError::Fatal(Error::new(error.kind(), error.to_string()));
        *self.verdict.lock() = Some(Verdict { error, head_series: head_series.to_vec() });
        fatal
    }
}

/// Awaits the first reply in a task, so that the request is sent while the query's thread evaluates its own share.
fn started<T: Send + 'static>(replies: BoxStream<'static, T>) -> BoxStream<'static, T> {
    let (task, first) = replies.fuse().into_future().remote_handle();
    spawn(task);
    first.map(|(first, rest)| stream::iter(first).chain(rest)).flatten_stream().boxed()
}
