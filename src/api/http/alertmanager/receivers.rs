//! API v2: the list of receivers, and Metrolith's own route that sends one of them a test.
//!
//! *Invariants:* a test bypasses the routing tree, so only a tenant that may see a configuration may test it.
//!
//! *Not here:* sending, and the rate limit of tests (`alerting::alertmanager::dispatch`).

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::context::Context;
use super::failure::Failure;
use super::filter;
use crate::http::params::Params;
use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::Annotations;

const MAX_TEST_BYTES: usize = 16 << 10;

/// `GET receivers`.
pub(super) async fn list(context: Context, params: Params) -> Result<Json<Value>, Failure> {
    let read = context.read(move |snapshot| {
        let view = snapshot.view.as_ref().filter(|_| !snapshot.is_shared);
        let receivers = filter::receivers(&params, view.map_or(&[][..], |view| &view.compiled.config.receivers))?;
        Ok(receivers.iter().map(|receiver| json!({"name": receiver.name, "labels": receiver.labels})).collect())
    });
    Ok(Json(read.await?.0))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Test {
    receiver: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// `POST receivers/test`.
pub(super) async fn test(context: Context, headers: HeaderMap, body: Body) -> Result<Json<Value>, Failure> {
    let (body, _) = context.json_body(&headers, body, MAX_TEST_BYTES).await?;
    let mut test: Test = serde_json::from_slice(&body).map_err(|e| Failure::invalid(format!("read the test: {e}")))?;
    if test.labels.contains_key("") {
        return Err(Failure::invalid("read the test: a label has no name"));
    }
    if context.visible_config().await?.is_none() {
        let message = format!("tenant {} has no receivers of its own: post an alert instead", context.tenant);
        return Err(Failure::new(StatusCode::FORBIDDEN, message));
    }
    test.labels.entry("alertname".into()).or_insert_with(|| "TestAlert".into());
    test.annotations.entry("summary".into()).or_insert_with(|| "A test notification from Metrolith".into());
    let (labels, annotations) = (Labels::from_pairs(&test.labels), Annotations::from_pairs(&test.annotations));
    let outcomes = context.dispatcher.send_test(&context.tenant, &test.receiver, labels, annotations).await?;
    let outcomes = outcomes.iter().map(|o| json!({"name": o.name, "index": o.index, "ok": o.ok, "answer": o.answer}));
    Ok(Json(json!({"integrations": Value::from_iter(outcomes)})))
}
