//! Serves the exchange stream, which multiplexes a peer's frequent requests.
//!
//! *Invariants:* responses are sent as they become ready, in any order, batched into one write when ready together. At
//! most [`MAX_IN_FLIGHT`] requests per peer are in progress, each for no longer than its sender's timeout.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use tonic::{Status, Streaming};

use super::Roles;
use crate::model::TenantId;
use crate::peers::{CoalescingStream, decompress_request};
use crate::proto::v1::{
    Answer, AppendRequest, FlushReply, FlushRequest, Question, RatesReply, RatesRequest, RetentionReply,
    RetentionRequest, StandingsRequest, answer, question,
};
use crate::raft::{GroupId, Host};

/// Maximum concurrent requests per peer. At the limit, the stream is not read.
const MAX_IN_FLIGHT: usize = 4096;

/// Streams the responses until `requests` ends.
pub(super) fn serve(
    host: Host,
    roles: Arc<OnceLock<Roles>>,
    requests: Streaming<Question>,
) -> BoxStream<'static, Result<Answer, Status>> {
    let answer = move |request: Question| {
        let (host, roles) = (host.clone(), Arc::clone(&roles));
        async move {
            let timeout = Duration::from_millis(request.patience_ms.into());
            let wall_ms = if is_probe(request.what.as_ref()) { host.machine_ms() } else { 0 };
            let result = tokio::time::timeout(timeout, answer(&host, roles, request.what)).await;
            let payload = result.unwrap_or_else(|_| answer::What::Refusal("request timed out".into()));
            Ok(Answer { number: request.number, what: Some(payload), wall_ms })
        }
    };
    CoalescingStream::new(requests.map_ok(answer).try_buffer_unordered(MAX_IN_FLIGHT).boxed()).boxed()
}

/// Whether the request is a probe: a replica status request for no groups.
fn is_probe(payload: Option<&question::What>) -> bool {
    matches!(payload, Some(question::What::Standings(StandingsRequest { groups })) if groups.is_empty())
}

async fn answer(host: &Host, roles: Arc<OnceLock<Roles>>, payload: Option<question::What>) -> answer::What {
    let payload = match payload.map(decompress_request).transpose() {
        Ok(payload) => payload,
        Err(reason) => return answer::What::Refusal(format!("cannot decompress the request: {reason}")),
    };
    match payload {
        Some(question::What::Raft(message)) => match host.deliver(message).await {
            Ok(reply) => answer::What::Raft(reply),
            Err(e) => answer::What::Refusal(e.to_string()),
        },
        // Boxed to keep the future of every other request small.
        Some(question::What::Append(request)) => append(roles, request).boxed().await,
        // An empty group list is a probe of whether this node can take over leadership.
        Some(question::What::Standings(StandingsRequest { groups }))
            if groups.is_empty() && !host.accepts_leadership() =>
        {
            answer::What::Refusal("this node is starting or stopping".into())
        }
        Some(question::What::Standings(StandingsRequest { groups })) => {
            answer::What::Standings(host.replica_statuses(groups.into_iter().map(GroupId)))
        }
        Some(question::What::Room(request)) => match roles.get() {
            Some(roles) => answer::What::Room(roles.ingest.quotas.handle(request).boxed().await),
            None => answer::What::Refusal("this node is still starting".into()),
        },
        Some(question::What::Retention(RetentionRequest { tenant })) => match (roles.get(), TenantId::new(&tenant)) {
            (Some(roles), Ok(tenant)) => {
                let ms = roles.ingest.config.limits_of(&tenant).retention_ms().unwrap_or(0);
                answer::What::Retention(RetentionReply { ms })
            }
            (None, _) => answer::What::Refusal("this node is still starting".into()),
            (_, Err(reason)) => answer::What::Refusal(reason),
        },
        Some(question::What::Flush(FlushRequest {})) => flush(roles).boxed().await,
        Some(question::What::Rates(RatesRequest {})) => match roles.get() {
            Some(roles) => answer::What::Rates(RatesReply { rates: roles.ingest.rates.demands() }),
            None => answer::What::Refusal("this node is still starting".into()),
        },
        None => answer::What::Refusal("unknown request type: is the node running an older release?".into()),
    }
}

/// Flushes in a separate task, so that a caller's disconnect cannot interrupt the flush between steps.
async fn flush(roles: Arc<OnceLock<Roles>>) -> answer::What {
    let task = tokio::spawn(async move {
        let roles = roles.get().ok_or_else(|| "this node is still starting".to_owned())?;
        roles.ingest.flush_now().await.map_err(|e| e.to_string())
    });
    match task.await.unwrap_or_else(|e| Err(format!("flush failed: {e}"))) {
        Ok(groups) => answer::What::Flush(FlushReply { groups: groups.into_iter().map(|group| group.0).collect() }),
        Err(reason) => answer::What::Refusal(reason),
    }
}

async fn append(roles: Arc<OnceLock<Roles>>, request: AppendRequest) -> answer::What {
    match roles.get() {
        Some(roles) => answer::What::Append(roles.ingest.append_rows(request).await),
        None => answer::What::Refusal("this node is still starting".into()),
    }
}
