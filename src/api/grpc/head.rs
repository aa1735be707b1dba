//! RPCs that read this node's heads and evaluate shares of queries for other nodes.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Status};

use metrolith_formats::proto::v1::{EvaluateReply, EvaluateRequest, ReadHeadReply, ReadHeadRequest};
use metrolith_query::jobs::origin::{Origin, call_with_origin};
use metrolith_query::rule::{RuleQuery, call_with_rule};
use metrolith_query::{HeadServer, Queries};

/// Streams the requested data from a head. A failure is reported in the last message.
pub(super) fn read(
    heads: &HeadServer,
    request: Request<ReadHeadRequest>,
) -> BoxStream<'static, Result<ReadHeadReply, Status>> {
    for_sender(request, |request| heads.serve(request)).map(Ok).boxed()
}

/// Streams partial results. A failure is reported in the last message.
pub(super) fn evaluate(
    queries: &Arc<Queries>,
    request: Request<EvaluateRequest>,
) -> BoxStream<'static, Result<EvaluateReply, Status>> {
    for_sender(request, |request| queries.evaluate(request)).map(Ok).boxed()
}

/// Serves a request as a part of the query that has sent it.
fn for_sender<R, T>(request: Request<R>, serve: impl FnOnce(R) -> T) -> T {
    let rule = RuleQuery::of_request(&request);
    let origin = Origin::of_request(&request);
    call_with_rule(rule, || call_with_origin(origin, || serve(request.into_inner())))
}
