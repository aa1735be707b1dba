//! API v2: silences.
//!
//! *Invariants:* a change that is answered with 200 is on a majority. To a team, the silences of others do not exist.
//! The matchers of an id never change, so neither does its owner.
//!
//! *Not here:* validation, and when an update keeps the id (`alertmanager::silence`).

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::sync::Arc;

use super::admission::{SMALL_BODY_BYTES, compute};
use super::context::{Context, Snapshot};
use super::encode::{ListedSilence, push, stream};
use super::failure::{Failure, WRONG_TYPE};
use super::{decode, filter};
use crate::http::access::Caller;
use crate::http::audit;
use crate::http::params::Params;
use crate::http::reply::ApiError;
use crate::http::request::user_name;
use crate::http::team::silences::{is_within, missing_matchers};
use crate::http::version::IF_VERSION;
use metrolith_model::Selectors;
use metrolith_model::error::Kind;
use metrolith_model::labels::Quoted;
use metrolith_rules::alertmanager::silence::{PostedSilence, Silence, SilenceId, SilenceState};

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
pub(super) async fn set(context: Context, request: Parts, body: Body) -> Result<Json<Value>, Failure> {
    let (body, _) = context.json_body(&request.headers, body, SMALL_BODY_BYTES).await?;
    let params = Params::of_url(&request.uri);
    let mut silence = PostedSilence {
        if_version: params.time(IF_VERSION)?,
        idempotency_key: params.get("idempotency_key").map(str::to_owned),
        ..decode::silence(&body)?
    };
    let author = request.extensions.get::<Arc<Caller>>();
    if let Some((caller, user)) = author.zip(user_name(&context.app, &request)) {
        // Any caller can send `ui.user_header`, so the login stands beside that name.
        let is_login = caller.is_person || user == caller.name;
        silence.created_by = if is_login { caller.name.clone() } else { format!("{user} ({})", caller.name) };
    }
    if let Some(selectors) = &context.team.0 {
        confine(&context, &mut silence, selectors).await?;
    }
    let id = context.dispatcher.service.set_silence(&context.tenant, silence).await??;
    audit::note("silence", id);
    Ok(Json(json!({"silenceID": id.to_string()})))
}

/// Makes sure that a team's silence neither replaces another's, nor matches another's alerts.
async fn confine(context: &Context, silence: &mut PostedSilence, selectors: &Selectors) -> Result<(), Failure> {
    if let Some(id) = silence.id
        && find(context, id).await?.is_none()
    {
        return Err(Failure::new(StatusCode::NOT_FOUND, "silence not found"));
    }
    if is_within(&silence.matchers, selectors) {
        return Ok(());
    }
    // A silence that matches everything is a mistake, which the added matchers would hide.
    let (posted, now_ms) = (silence.clone(), context.dispatcher.service.now_ms());
    compute(move || posted.into_silence(SilenceId::nil(), now_ms)).await?.map_err(Failure::invalid)?;
    let missing = missing_matchers(&silence.matchers, selectors).ok_or_else(|| {
        let mut message = format!("you may silence only your own alerts: use the matchers of one of {selectors}");
        if selectors.of_alerts().count() < selectors.all().len() {
            message.push_str("; a selector gives no silences if it names metrics or requires one of external_labels");
        }
        // amtool would not print the body of a 403.
        Failure::new(StatusCode::BAD_REQUEST, message)
    })?;
    silence.matchers.extend(missing);
    Ok(())
}

async fn find(context: &Context, id: SilenceId) -> Result<Option<Arc<Silence>>, Failure> {
    let found = context.dispatcher.service.read(&context.tenant).await?.silences.get(&id).cloned();
    Ok(found.filter(|silence| context.team.0.as_ref().is_none_or(|own| is_within(&silence.matchers, own))))
}

/// `GET silence/{id}`.
pub(super) async fn one(context: Context, Path(id): Path<String>) -> Result<Response, Failure> {
    let (id, service) = (parse_id(&id)?, &context.dispatcher.service);
    Ok(match find(&context, id).await? {
        Some(silence) => Json(json!(ListedSilence::new(&silence, service.now_ms()))).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

/// `DELETE silence/{id}`.
pub(super) async fn expire(context: Context, Path(id): Path<String>, uri: Uri) -> Result<StatusCode, Failure> {
    let id = parse_id(&id)?;
    if context.team.is_restricted() && find(&context, id).await?.is_none() {
        return Ok(StatusCode::NOT_FOUND);
    }
    let seen = Params::of_url(&uri).time(IF_VERSION)?;
    match context.dispatcher.service.expire_silence(&context.tenant, id, seen).await {
        Ok(Ok(_)) => Ok(StatusCode::OK),
        Ok(Err(conflict)) => Err(conflict.into()),
        Err(e) if e.kind == Kind::NotFound => Ok(StatusCode::NOT_FOUND),
        Err(e) => Err(e.into()),
    }
}

fn parse_id(text: &str) -> Result<SilenceId, Failure> {
    let message = || format!("silenceID in path must be of type uuid: {}", Quoted(text));
    text.parse().map_err(|_| Failure::against_schema(WRONG_TYPE, message()))
}
