//! Asks one node or all of them about their queries, so that a load balancer does not decide what a client sees.
//!
//! *Invariants:* a node that is silent is named in a warning, and fails no list.
//!
//! *Not here:* the answer of a node (`api::query_lists`).

use std::time::Duration;

use axum::response::Response;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, enveloped, html_safe};
use crate::query_lists::{Answer, Question, answer};
use metrolith_model::TenantId;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct QuerySurvey {
    /// With the name of their node.
    pub answers: Vec<(String, Answer)>,
    pub warnings: Vec<String>,
}

impl QuerySurvey {
    /// Asks this node, or with the parameter `all_nodes` every node.
    pub(super) async fn take(
        app: &App,
        tenant: Option<&TenantId>,
        question: &Question,
        params: &Params,
    ) -> Result<Self, ApiError> {
        let names = match params.boolean("all_nodes", false)? {
            true => app
                .cluster
                .views
                .current()
                .nodes
                .values()
                .filter(|node| !node.is_lost())
                .map(|node| node.name.clone())
                .collect(),
            false => vec![app.process_info.node_name.clone()],
        };
        let replies = join_all(names.iter().map(|name| ask(app, name, tenant, question))).await;
        let mut survey = Self::default();
        for (name, reply) in names.into_iter().zip(replies) {
            match reply {
                Ok(answer) => survey.answers.push((name, answer)),
                Err(e) => survey.warnings.push(e.message),
            }
        }
        Ok(survey)
    }

    pub(super) fn respond(&self, data: &Value) -> Result<Response, ApiError> {
        let data = html_safe(data).map_err(|e| ApiError::new(ErrorType::Internal, format!("encode response: {e}")))?;
        Ok(enveloped(data, &self.warnings, &[], None))
    }
}

/// Asks the node called `name`.
pub(super) async fn ask(
    app: &App,
    name: &str,
    tenant: Option<&TenantId>,
    question: &Question,
) -> Result<Answer, ApiError> {
    if name == app.process_info.node_name {
        return Ok(answer(&app.queries, tenant, question));
    }
    let node = app
        .cluster
        .views
        .current()
        .nodes
        .values()
        .find(|node| node.name == name && !node.is_lost())
        .map(|node| node.id);
    let node = node.ok_or_else(|| ApiError::new(ErrorType::NotFound, format!("no node has the name {name:?}")))?;
    // The reason may hold an internal address, which is not for tenants.
    let unavailable = |reason: String| {
        tracing::debug!(node = name, reason, "cannot ask a node about its queries");
        let message = format!("the queries of node {name} are out of reach: it is silent");
        ApiError::new(ErrorType::Unavailable, message)
    };
    let request = json!([tenant.map(TenantId::as_str), question]).to_string().into();
    let limit = app.cluster.peers.timing().reply_deadline(node, REPLY_TIMEOUT);
    let reply = tokio::time::timeout(limit, app.cluster.peers.ask_about_queries(node, request, limit));
    let reply = reply.await.map_err(|e| unavailable(e.to_string()))?.map_err(|e| unavailable(e.reason()))?;
    serde_json::from_slice(&reply).map_err(|e| unavailable(e.to_string()))
}
