//! RPCs that read this node's heads and evaluate query fragments for other nodes.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::Status;

use crate::proto::v1::{EvaluateReply, EvaluateRequest, ReadHeadReply, ReadHeadRequest};
use crate::query::{HeadServer, Queries};

/// Streams the requested data from a head. A failure is reported in the last message.
pub(super) fn read(heads: &HeadServer, request: ReadHeadRequest) -> BoxStream<'static, Result<ReadHeadReply, Status>> {
    heads.serve(request).map(Ok).boxed()
}

/// Streams partial results. A failure is reported in the last message.
pub(super) fn evaluate(
    queries: &Arc<Queries>,
    request: EvaluateRequest,
) -> BoxStream<'static, Result<EvaluateReply, Status>> {
    queries.evaluate(request).map(Ok).boxed()
}
