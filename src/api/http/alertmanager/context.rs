//! What the handlers start from: the tenant's Alertmanager, and a snapshot of it.
//!
//! *Invariants:* with a majority, a snapshot has every acknowledged change. Without one, it has what this node knows.
//! The file's contents are shown only to `rule_files_tenant`, because they may name other tenants.
//! A team's snapshot has only its own alerts and silences, and it sees no configuration.
//!
//! *Not here:* the indexes of silences and inhibitions (`alerting::alertmanager::dispatch`).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use tokio::sync::OwnedSemaphorePermit;

use super::admission::{Admission, compute};
use super::encode::ListedAlert;
use super::failure::Failure;
use crate::http::app::App;
use crate::http::form::MediaType;
use crate::http::reply::{ApiError, ErrorType};
use crate::http::team::Team;
use crate::http::team::silences::is_within;
use crate::http::tenant::Tenant;
use metrolith_alerting::alertmanager::dispatch::{Dispatcher, View};
use metrolith_alerting::alertmanager::service::Compiled;
use metrolith_alerting::alertmanager::state::TenantState;
use metrolith_model::error::Error;
use metrolith_model::{Labels, TenantId};
use metrolith_rules::alertmanager::alert::Alert;
use metrolith_rules::alertmanager::route::Route;

pub(super) const OFF: &str =
    "the built-in Alertmanager is off on this node: set alertmanager.config_file or alertmanager.enabled";

#[derive(metrolith_macros::SendSync)]
pub(in crate::http) struct Context {
    pub(super) app: App,
    pub(super) tenant: TenantId,
    pub(super) team: Team,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) admission: Arc<Admission>,
}

impl FromRequestParts<App> for Context {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let Tenant(tenant) = Tenant::from_request_parts(parts, app).await?;
        let found = parts.extensions.remove().zip(parts.extensions.remove());
        let (dispatcher, admission) = found.ok_or_else(|| ApiError::new(ErrorType::NotFound, OFF))?;
        let (Team(own), reloaded) = (Team::of(&parts.extensions), app.config.reloaded());
        let team = Team(own.map(|own| Arc::new(own.of_sent_alerts(&reloaded.config.external_labels))));
        Ok(Self { app: Arc::clone(app), tenant, team, dispatcher, admission })
    }
}

impl Context {
    fn may_see(&self, config: &Compiled) -> bool {
        !self.team.is_restricted() && (config.is_own || self.tenant == self.app.config.files_tenant())
    }

    /// The tenant's configuration, unless it has none or may not see it.
    pub(super) async fn visible_config(&self) -> Result<Option<Arc<Compiled>>, Error> {
        self.dispatcher.service.read(&self.tenant).await?;
        let compiled = self.dispatcher.service.config(&self.tenant).await?;
        Ok(compiled.filter(|compiled| self.may_see(compiled)))
    }

    /// Whether no configuration serves the tenant, and no file is about to.
    pub(super) async fn lacks_config(&self) -> Result<bool, Error> {
        let service = &self.dispatcher.service;
        if self.app.config.alertmanager.file().is_some() || service.config(&self.tenant).await?.is_some() {
            return Ok(false);
        }
        // Another node may just have acknowledged one.
        Ok(!service.read(&self.tenant).await?.is_configured())
    }

    /// Computes an answer away from the async workers. A caller that streams it keeps the permit until it is sent.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        answer: impl FnOnce(&Snapshot) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<(T, OwnedSemaphorePermit), ApiError> {
        let (snapshot, permit, computing) = self.snapshot().await.map_err(|e| ApiError::of(&e))?;
        // The permits move along, because the work goes on if the client disconnects.
        let result = compute(move || {
            let _computing = computing;
            Ok((answer(&snapshot.narrowed())?, permit))
        });
        result.await.map_err(|e| ApiError::of(&e))?
    }

    async fn snapshot(&self) -> Result<(Snapshot, OwnedSemaphorePermit, OwnedSemaphorePermit), Error> {
        let (service, permit) = (&self.dispatcher.service, self.admission.read(&self.tenant).await?);
        service.read(&self.tenant).await?;
        let view = self.dispatcher.view(&self.tenant).await?.map(Arc::new);
        let computing = self.admission.computation().await?;
        let (state, now_ms) = match &view {
            Some(view) => (Arc::clone(&view.state), view.now_ms),
            None => (service.view(&self.tenant), service.now_ms()),
        };
        let is_shared = view.as_ref().is_some_and(|view| !self.may_see(&view.compiled));
        let (team, has_majority) = (self.team.clone(), service.has_majority());
        Ok((Snapshot { state, view, team, now_ms, is_shared, has_majority }, permit, computing))
    }

    /// Reads a body that must be declared as JSON.
    pub(super) async fn json_body(
        &self,
        headers: &HeaderMap,
        body: Body,
        limit: usize,
    ) -> Result<(Vec<u8>, Option<OwnedSemaphorePermit>), Failure> {
        let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media = MediaType::parse(content_type.unwrap_or("application/octet-stream")).name;
        if media != "application/json" {
            let message = format!("unsupported media type {media:?}, only [application/json] are allowed");
            return Err(Failure::malformed(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
        self.admission.body(body, limit).await
    }
}

pub(super) struct Snapshot {
    pub(super) state: Arc<TenantState>,
    /// `None` if no configuration serves the tenant. It knows the alerts and silences of all teams.
    pub(super) view: Option<Arc<View>>,
    pub(super) team: Team,
    pub(super) now_ms: i64,
    /// The configuration also serves other tenants or teams, so the caller may not see it.
    pub(super) is_shared: bool,
    pub(super) has_majority: bool,
}

impl Snapshot {
    fn narrowed(self) -> Self {
        let Some(selectors) = &self.team.0 else { return self };
        let mut own = TenantState::default();
        for alert in self.state.alerts.values().filter(|alert| self.team.owns(&alert.labels)) {
            own.alerts.insert(alert.fingerprint, Arc::clone(alert));
        }
        for silence in self.state.silences.values().filter(|silence| is_within(&silence.matchers, selectors)) {
            own.silences.insert(silence.id, Arc::clone(silence));
        }
        Self { state: Arc::new(own), ..self }
    }

    /// In order of fingerprint.
    pub(super) fn firing(&self) -> impl Iterator<Item = &Arc<Alert>> {
        self.state.alerts.values().filter(|alert| !alert.is_resolved(self.now_ms))
    }

    pub(super) fn routes(&self, labels: &Labels) -> Vec<&Route> {
        self.view.as_ref().map(|view| view.compiled.config.routes.matching(labels)).unwrap_or_default()
    }

    /// The time intervals that mute each route now, by its index.
    pub(super) fn muting_intervals(&self) -> Vec<Vec<String>> {
        let Some(config) = self.view.as_ref().map(|view| &view.compiled.config) else { return Vec::new() };
        config.routes.all().iter().map(|route| config.time_intervals.muting(route, self.now_ms)).collect()
    }

    /// Finds the silences and the inhibitor of an alert that matches `routes`.
    pub(super) fn listed(&self, alert: &Arc<Alert>, routes: &[&Route]) -> ListedAlert {
        let is_resolved = alert.is_resolved(self.now_ms);
        let view = self.view.as_ref().filter(|_| !is_resolved);
        let silences = view.map(|view| view.silenced_by(&alert.labels)).unwrap_or_default();
        ListedAlert {
            alert: Arc::clone(alert),
            receivers: routes.iter().map(|route| Arc::clone(&route.receiver)).collect(),
            silenced_by: silences.iter().map(|silence| silence.id).collect(),
            inhibited_by: view.and_then(|view| view.inhibited_by(&alert.labels)),
            muted_by: None,
            is_resolved,
        }
    }
}
