//! Finds the labels of an alert that no rule has any more, for the link in its notification.
//!
//! *Invariants:* it reads `ALERTS` as any query of the caller does, so a team finds only its own alerts.
//!
//! *Not here:* the link (`alerting::notify::notification`), current alerts (`alert_list`).

use axum::extract::State;
use axum::response::Response;
use futures::FutureExt;
use serde_json::json;

use super::rule_view::parse_id;
use super::state::label_map;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, success};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenant;
use metrolith_alerting::replicated::log::fingerprint;
use metrolith_model::time::HOUR_MS;
use metrolith_model::{Labels, METRIC_NAME, Matcher, TimeRange};
use metrolith_query::{QueryJob, QueryKind};
use metrolith_rules::alert::{ALERT_STATE, ALERTS, AlertState};

/// A group's `query_offset` dates its series back, and an alert that is restored has fired before its first sample.
const MARGIN_MS: i64 = HOUR_MS;

/// `GET /api/v1/alerting/past_alert`.
pub(super) async fn labels(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let missing = |name| ApiError::parameter(name, "is missing");
    let wanted = parse_id(&params, "fingerprint")?.ok_or_else(|| missing("fingerprint"))?;
    let fired_at = params.time("fired")?.ok_or_else(|| missing("fired"))?;
    let firing = [vec![Matcher::equal(METRIC_NAME, ALERTS), Matcher::equal(ALERT_STATE, AlertState::Firing.as_str())]];
    let job = QueryJob { tenant, kind: QueryKind::Series, text: ALERTS.into(), times: None, reach: Default::default() };
    let found = app.queries.look_up(&reader, job, move |querier, active| {
        let range = TimeRange::new(fired_at.saturating_sub(MARGIN_MS), fired_at.saturating_add(MARGIN_MS));
        async move { querier.series(&active.job.tenant, &firing, range, &active.budget).await }.boxed()
    });
    let series = found.await.map_err(|e| ApiError::of(&e))?.value;
    let of_alert = |series: &Labels| series.to_builder().remove(METRIC_NAME).remove(ALERT_STATE).build();
    let labels = series.iter().map(of_alert).find(|labels| fingerprint(labels) == wanted);
    Ok(success(&json!({"labels": labels.as_ref().map(label_map)})))
}
