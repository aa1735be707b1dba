//! API v2: silences.
//!
//! *Invariants:* a change that is answered with 200 is on a majority.
//!
//! *Not here:* validation, and when an update keeps the id (`alertmanager::silence`).

use axum::Extension;
use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::sync::Arc;

use super::admission::SMALL_BODY_BYTES;
use super::context::{Context, Snapshot};
use super::encode::{ListedSilence, push, stream};
use super::failure::{Failure, WRONG_TYPE};
use super::{decode, filter};
use crate::alertmanager::silence::{SilenceId, SilenceState};
use crate::api::http::access::Caller;
use crate::api::http::audit;
use crate::api::http::params::Params;
use crate::api::http::reply::ApiError;
use crate::error::Kind;
use crate::model::labels::Quoted;

/// `GET silences`.
pub(super) async fn list(context: Context, params: Params) -> Result<Response, Failure> {
    let read = context.read(move |snapshot| {
        let states = [SilenceState::Active, SilenceState::Pending, SilenceState::Expired];
        let states = states.map(|state| filter::flag(&params, state.as_str()).then_some(state));
        let mut silences = select(snapshot, &params)?;
        silences.retain(|listed| states.contains(&Some(listed.state)));
        Ok(silences)
    });
    let (silences, permit) = read.await?;
    Ok(stream(silences.into_iter(), push, permit))
}

/// The silences that have every matcher of `filter`. Within each state, the nearest change comes first.
pub(super) fn select(snapshot: &Snapshot, params: &Params) -> Result<Vec<ListedSilence>, ApiError> {
    let wanted: Vec<_> = filter::matchers(params, "filter")?.iter().map(filter::stored).collect();
    let found = snapshot.state.silences.values().filter(|silence| wanted.iter().all(|m| silence.matchers.contains(m)));
    let mut silences: Vec<_> = found.map(|silence| ListedSilence::new(silence, snapshot.now_ms)).collect();
    silences.sort_by_key(|ListedSilence { silence, state }| match state {
        SilenceState::Active => (0, silence.ends_at),
        SilenceState::Pending => (1, silence.starts_at),
        SilenceState::Expired => (2, -silence.ends_at),
    });
    Ok(silences)
}

/// `POST silences`.
pub(super) async fn set(
    context: Context,
    caller: Option<Extension<Arc<Caller>>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Failure> {
    let (body, _) = context.json_body(&headers, body, SMALL_BODY_BYTES).await?;
    let mut silence = decode::silence(&body)?;
    if let Some(person) = caller.filter(|caller| caller.is_person) {
        silence.created_by.clone_from(&person.name);
    }
    let id = context.dispatcher.service.set_silence(&context.tenant, silence).await?;
    audit::note("silence", id);
    Ok(Json(json!({"silenceID": id.to_string()})))
}

/// `GET silence/{id}`.
pub(super) async fn one(context: Context, Path(id): Path<String>) -> Result<Response, Failure> {
    let (id, service) = (parse_id(&id)?, &context.dispatcher.service);
    Ok(match service.read(&context.tenant).await?.silences.get(&id) {
        Some(silence) => Json(json!(ListedSilence::new(silence, service.now_ms()))).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

/// `DELETE silence/{id}`.
pub(super) async fn expire(context: Context, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    match context.dispatcher.service.expire_silence(&context.tenant, parse_id(&id)?).await {
        Ok(()) => Ok(StatusCode::OK),
        Err(e) if e.kind == Kind::NotFound => Ok(StatusCode::NOT_FOUND),
        Err(e) => Err(e.into()),
    }
}

fn parse_id(text: &str) -> Result<SilenceId, Failure> {
    let message = || format!("silenceID in path must be of type uuid: {}", Quoted(text));
    text.parse().map_err(|_| Failure::against_schema(WRONG_TYPE, message()))
}
