//! Assigns each data file to one node's cache per zone, so that the nodes of a zone do not all cache the same files.
//!
//! *Terms:* a file's *owner* is chosen by rendezvous hashing among the live queriers of the reader's zone. A node never
//! reads a cache in another zone, because clouds charge more for traffic between zones than for reading the bucket.
//!
//! *Invariants:* no read depends on the owner. If the owner fails or is slow, the reader uses the bucket, and avoids
//! that node for a while.
//!
//! *Not here:* the cache itself (`store::cache`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use tonic::{Code, Status};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::avoided::AvoidedNodes;
use metrolith_catalog::meta::{self};
use metrolith_catalog::store::cache::{MAX_FETCH_BYTES, RemoteCaches};
use metrolith_catalog::store::fetch_stats::{self, with_fetch_stats};
use metrolith_catalog::store::{CachedStore, FetchStats};
use metrolith_config::Role;
use metrolith_formats::proto::v1::{ReadFileReply, ReadFileRequest};
use metrolith_model::NodeId;

/// A node is live if it has answered a probe this recently.
const MAX_PROBE_AGE: Duration = Duration::from_secs(2);
/// Includes the owner's own request to the bucket.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// After a read from a node has failed, this node does not choose it as an owner for this long.
const AVOID_DURATION: Duration = Duration::from_secs(30);

pub struct CacheClient {
    me: NodeId,
    meta: meta::Client,
    /// Separate from the list of head reads: a node with a slow bucket still reads its heads quickly.
    avoided: AvoidedNodes,
}

impl CacheClient {
    pub fn new(me: NodeId, meta: meta::Client) -> Self {
        Self { me, meta, avoided: AvoidedNodes::new(AVOID_DURATION) }
    }

    fn owner(&self, file: &Path) -> Option<NodeId> {
        let (state, probes, now) = (self.meta.views.current(), self.meta.peers.probes(), self.meta.clock.monotonic());
        let zone = &state.nodes.get(&self.me)?.zone;
        let avoided = self.avoided.at(now);
        let is_usable =
            |node: &NodeId| *node == self.me || (probes.is_alive(*node, now, MAX_PROBE_AGE) && !avoided.contains(node));
        let in_zone = state.nodes.values().filter(|node| node.zone == *zone && node.plays(Role::Query));
        // Stateless nodes come first, because they read most of the history.
        let rank = |node: &&meta::Node| (node.is_stateless(), xxh3_64_with_seed(file.as_ref().as_bytes(), node.id.0));
        in_zone.filter(|node| is_usable(&node.id)).max_by_key(rank).map(|node| node.id)
    }

    async fn request(&self, owner: NodeId, request: ReadFileRequest) -> Result<ReadFileReply, Status> {
        let mut client = self.meta.peers.client(owner).map_err(|e| Status::unavailable(e.to_string()))?;
        let limit = self.meta.peers.timing().reply_deadline(owner, READ_TIMEOUT);
        let response = tokio::time::timeout(limit, client.read_file(request)).await;
        Ok(response.map_err(|e| Status::deadline_exceeded(e.to_string()))??.into_inner())
    }
}

#[async_trait::async_trait]
impl RemoteCaches for CacheClient {
    async fn read(&self, file: &Path, range: Range<u64>) -> Option<Bytes> {
        let owner = self.owner(file).filter(|owner| *owner != self.me)?;
        let request = ReadFileRequest { key: file.to_string(), offset: range.start, length: range.end - range.start };
        match self.request(owner, request).await {
            Ok(reply) => {
                if let Some(stats) = fetch_stats::current() {
                    stats.requests.fetch_add(reply.bucket_requests, Ordering::Relaxed);
                    stats.bytes.fetch_add(reply.bucket_bytes, Ordering::Relaxed);
                }
                Some(reply.data)
            }
            // The bucket gives the proper error for a missing file, which is not the owner's fault.
            Err(status) if status.code() == Code::NotFound => None,
            Err(status) => {
                let error = status.message();
                tracing::debug!(node = %owner, %file, error, "cannot read from another node's cache, using the bucket");
                self.avoided.record_failure(owner, self.meta.clock.monotonic());
                None
            }
        }
    }
}

/// Serves another node's read.
pub async fn serve(cache: &CachedStore, request: ReadFileRequest) -> Result<ReadFileReply, Status> {
    let file = Path::parse(&request.key).map_err(|e| Status::invalid_argument(e.to_string()))?;
    // No object is that large, and the cache rounds ranges up.
    if request.length > MAX_FETCH_BYTES || request.offset > i64::MAX as u64 {
        return Err(Status::invalid_argument(format!("cannot read {} bytes at {}", request.length, request.offset)));
    }
    let stats = Arc::new(FetchStats::default());
    let read = cache.read_as_owner(&file, request.offset..request.offset + request.length);
    let data = with_fetch_stats(Arc::clone(&stats), read).await.map_err(|e| match e {
        object_store::Error::NotFound { .. } => Status::not_found(e.to_string()),
        e => Status::unavailable(e.to_string()),
    })?;
    let totals = stats.totals();
    Ok(ReadFileReply { data, bucket_requests: totals.requests, bucket_bytes: totals.bytes })
}
