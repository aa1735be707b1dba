//! RPCs that read this node's heads and evaluate shares of queries for other nodes.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Status};

use metrolith_formats::proto::v1::{EvaluateReply, EvaluateRequest, ReadHeadReply, ReadHeadRequest};
use metrolith_query::rule::{RuleQuery, call_with_rule};
use metrolith_query::{HeadServer, Queries};

/// Streams the requested data from a head. A failure is reported in the last message.
pub(super) fn read(
    heads: &HeadServer,
    request: Request<ReadHeadRequest>,
) -> BoxStream<'static, Result<ReadHeadReply, Status>> {
    call_with_rule(RuleQuery::of_request(&request), || heads.serve(request.into_inner())).map(Ok).boxed()
}

/// Streams partial results. A failure is reported in the last message.
pub(super) fn evaluate(
    queries: &Arc<Queries>,
    request: Request<EvaluateRequest>,
) -> BoxStream<'static, Result<EvaluateReply, Status>> {
    call_with_rule(RuleQuery::of_request(&request), || queries.evaluate(request.into_inner())).map(Ok).boxed()
}
