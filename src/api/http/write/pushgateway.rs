//! The Pushgateway's API: PUT, POST and DELETE at `/metrics/job/…`.
//!
//! *Invariants:* success means that the change is committed. A refused push leaves the metrics of its group as they
//! were, unless the limit on series refuses a part of it.
//! Rates are checked before a push reaches the log, which rules share.
//!
//! *Not here:* the groups and their size limits (`alerting::replicated::pushed`), storing samples (`scrape::internal`).

mod contents;
mod key;
mod series_limit;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};

use super::body::{header_text, read_decompressed};
use super::dumps::extra_labels;
use super::failure::WriteFailure;
use super::receive::task_failure;
use super::thanos::thanos_tenant;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::team::Team;
use crate::http::team::metadata::MetadataGuard;
use crate::http::team::pushed::GroupOwner;
use crate::http::tenant::Tenant;
use metrolith_alerting::messages::{ChangePushed, PushAction};
use metrolith_alerting::replicated::pushed::{Groups, size_of_group};
use metrolith_config::{ByteSize, Limits};
use metrolith_env::work::{offload, spawn};
use metrolith_formats::exposition::Format;
use metrolith_formats::exposition::families::{Families, metadata_of, without_metadata};
use metrolith_ingest::thanos;
use metrolith_model::cold::Tree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, TenantId};

/// What a push counts at least towards the rates, because each is an entry of the log.
const MIN_PUSH_BYTES: u64 = 4096;
/// The memory that reading a body takes, as a multiple of its size.
const EXPANSION: usize = 8;

pub(super) async fn change_group(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    team: Team,
    request: Request,
) -> Result<StatusCode, WriteFailure> {
    let extra = extra_labels(&Params::of_url(request.uri())).map_err(invalid)?;
    let key = key::parse(request.uri().path(), &extra).map_err(|reason| invalid(format!("grouping key: {reason}")))?;
    let key = match thanos_tenant(&app, request.headers(), &tenant).map_err(invalid)? {
        Some(name) => thanos::with_tenant(&key, &name),
        None => key,
    };
    let change = Change { limits: app.config.limits_of(&tenant), app, tenant, team, key };
    // In a task of its own, so that its memory stays accounted for if the client disconnects.
    let task = spawn(async move {
        if request.method() == Method::DELETE {
            change.delete().await.map(|()| StatusCode::ACCEPTED)
        } else {
            change.push(request).await.map(|()| StatusCode::OK)
        }
    });
    task.await.map_err(task_failure)?
}

struct Change {
    app: App,
    tenant: TenantId,
    team: Team,
    key: Labels,
    limits: Arc<Limits>,
}

impl Change {
    async fn push(&self, request: Request) -> Result<(), WriteFailure> {
        let (request, body) = request.into_parts();
        let mut permit = self.app.ingest.gate.enter(0)?;
        self.app.ingest.rates.admit_request(&self.tenant, &self.limits)?;
        let body = read_decompressed(&request.headers, body, self.app.ingest.max_body_bytes(), &mut permit).await?;
        permit.grow(EXPANSION * body.len().min(contents::MAX_BYTES))?;
        // curl calls every body a form.
        let content_type = header_text(&request.headers, "content-type").unwrap_or_default();
        let format = Format::of_content_type(content_type).unwrap_or(Format::Text);
        let action = if request.method == Method::PUT { PushAction::Replace } else { PushAction::Merge };
        let (groups, key, limits) = (self.current_groups().await?, self.key.clone(), Arc::clone(&self.limits));
        self.check_rates(&groups)?;
        let exists = self.has_own_group(&groups).await?;
        let (owner, ingest, tenant) = (self.owner()?, Arc::clone(&self.app.ingest), self.tenant.clone());
        let read = async move {
            let is_foreign = |families: &Families| owner.as_ref().is_some_and(|owner| !owner.owns(&key, families));
            let families = contents::read(format, &body, (&key, action), &groups, &limits, is_foreign)?;
            if let Some(families) = families.as_ref().filter(|_| !limits.metric_relabel_configs.is_empty()) {
                contents::refuse_moves(families, |series| ingest.destination(&tenant, series))?;
            }
            Ok::<_, String>(families)
        };
        match offload(read).await.map_err(task_failure)? {
            Ok(None) => Err(self.refusal()),
            Ok(Some(mut families)) => {
                if let Some(guard) = MetadataGuard::of(&request.extensions) {
                    self.confine_metadata(&guard, &mut families).await.map_err(invalid)?;
                }
                let bytes = size_of_group(&self.key, families.iter());
                self.propose(action, families).await?;
                self.check_series_limit(bytes).await
            }
            Err(reason) => {
                if exists && let Err(failure) = self.propose(PushAction::Fail, Families::new()).await {
                    tracing::warn!(error = failure.message, "the time of a refused push could not be recorded");
                }
                Err(invalid(reason))
            }
        }
    }

    async fn confine_metadata(&self, guard: &MetadataGuard, families: &mut Families) -> Result<(), String> {
        let mut rows = metadata_of(families)?;
        guard.keep_allowed(&self.app, &self.tenant, &mut rows).await;
        let allowed = BTreeSet::of(rows.iter().map(|row| &*row.metric));
        for (_, family) in families.iter_mut().filter(|(name, _)| !allowed.contains(name.as_str())) {
            *family = without_metadata(family)?;
        }
        Ok(())
    }

    /// Needs no rate limit, because each delete that is proposed follows a push.
    async fn delete(&self) -> Result<(), WriteFailure> {
        let groups = self.current_groups().await?;
        let exists = self.has_own_group(&groups).await?;
        if exists { self.propose(PushAction::Delete, Families::new()).await } else { Ok(()) }
    }

    /// Whether the group exists. Fails if its key or its series are another team's.
    async fn has_own_group(&self, groups: &Groups) -> Result<bool, WriteFailure> {
        let (key, group) = (self.key.clone(), groups.by_key.get(&self.key).cloned());
        let exists = group.is_some();
        let Some(owner) = self.owner()? else { return Ok(exists) };
        let group = group.unwrap_or_default();
        let is_own = offload(async move { owner.owns(&key, &group.families) }).await.map_err(task_failure)?;
        if is_own { Ok(exists) } else { Err(self.refusal()) }
    }

    fn owner(&self) -> Result<Option<GroupOwner>, WriteFailure> {
        self.team.0.clone().map(|own| GroupOwner::new(own, &self.tenant, &self.limits)).transpose().map_err(invalid)
    }

    fn refusal(&self) -> WriteFailure {
        let selectors = self.team.0.as_ref().map(ToString::to_string).unwrap_or_default();
        let message = format!(
            "the key and all series of a group must match one of the sender's selectors {selectors}: \
             put those labels in the URL"
        );
        WriteFailure::with_status(StatusCode::FORBIDDEN, message)
    }

    /// The tenant's groups, with every change that any node has acknowledged.
    async fn current_groups(&self) -> Result<Arc<Groups>, WriteFailure> {
        let client = &self.app.rules.context.client;
        let catch_up = async {
            client.wait_for_replica().await?;
            client.barrier().await
        };
        self.in_time(catch_up).await?;
        Ok(client.state.read().pushed.tenants.get(&self.tenant).cloned().unwrap_or_default())
    }

    fn check_rates(&self, groups: &Groups) -> Result<(), WriteFailure> {
        let now_ms = self.app.cluster.clock.now_ms();
        let total_debt = self.app.rules.context.client.state.read().pushed.debt;
        let tenant_kind = if self.limits.rate_limits_answer_429 { Kind::Limited } else { Kind::Unavailable };
        for (debt, kind, setting) in [
            (groups.debt, tenant_kind, "limits.max_pushed_bytes_per_second"),
            (total_debt, Kind::Unavailable, "pushgateway.max_total_bytes_per_second"),
        ] {
            if let Some(seconds) = debt.delay(now_ms).map(|delay| delay.as_secs() + 1) {
                let message = format!("pushes exceed {setting}: retry in {seconds} s");
                return Err(WriteFailure { retry_after_s: Some(seconds), ..WriteFailure::new(kind, message) });
            }
        }
        Ok(())
    }

    async fn propose(&self, action: PushAction, families: Families) -> Result<(), WriteFailure> {
        let settings = &self.app.config.pushgateway;
        let bytes = size_of_group(&self.key, families.iter()).max(MIN_PUSH_BYTES);
        let cost_us = |rate: ByteSize| u32::try_from(bytes * 1_000_000 / rate.0.max(1)).unwrap_or(u32::MAX);
        let command = ChangePushed {
            tenant: self.tenant.as_str().into(),
            action: action.into(),
            now_ms: self.app.cluster.clock.now_ms(),
            key: self.key.canonical().into(),
            families,
            before_ms: 0,
            max_tenant_bytes: self.limits.max_pushed_bytes.0,
            max_total_bytes: settings.max_total_bytes.0,
            tenant_cost_us: cost_us(self.limits.max_pushed_bytes_per_second),
            total_cost_us: cost_us(settings.max_total_bytes_per_second),
        };
        let reply = self.in_time(self.app.rules.context.client.propose(&command)).await?;
        reply.map_err(|rejection| invalid(rejection.to_string()))
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, WriteFailure> {
        let timeout = self.app.ingest.write_timeout();
        let message = "no majority of the nodes responded in time: the change may take effect later; retry it";
        let result =
            tokio::time::timeout(timeout, work).await.map_err(|_| WriteFailure::new(Kind::Unavailable, message))?;
        result.map_err(|error| WriteFailure::new(error.kind, error.message))
    }
}

fn invalid(reason: String) -> WriteFailure {
    WriteFailure::new(Kind::Invalid, reason)
}
