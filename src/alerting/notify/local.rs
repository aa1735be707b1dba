//! Hands alerts to the built-in Alertmanager, without a request.
//!
//! *Invariants:* it gets the same labels, resends and retries as any other. It is built after the notifier, whose pulses
//! it shares, and alerts wait until it is there.
//!
//! *Not here:* external Alertmanagers (`http`), the alerts that the ruler raises about itself (`builtin`).

use std::sync::Arc;

use futures::FutureExt;
use serde_json::Value;
use tokio::sync::SetOnce;

use super::http::{DeliveryError, PostAlerts};
use crate::alertmanager::service::Service;
use metrolith_model::Labels;
use metrolith_model::error::Kind;
use metrolith_rules::alertmanager::alert::{Annotations, PostedAlert};

/// Stands for a URL in logs, metrics and the API. It is the same on all nodes, because they share one state.
pub(super) const LOCAL_URL: &str = "built-in";

pub(super) type LocalService = Arc<SetOnce<Arc<Service>>>;

pub(super) fn transport(service: LocalService) -> PostAlerts {
    Arc::new(move |_, tenant, alerts| {
        let (service, alerts) = (Arc::clone(&service), alerts.iter().map(posted).collect());
        async move {
            service.wait().await.post_rule_alerts(&tenant, alerts).await.map_err(|error| match error.kind {
                // The rest of the batch is stored.
                Kind::Invalid | Kind::Limited => DeliveryError::Refused(error.message),
                _ => DeliveryError::Failed(error.message),
            })
        }
        .boxed()
    })
}

fn posted(alert: &Value) -> PostedAlert {
    let pairs = |key: &str| {
        alert[key].as_object().into_iter().flatten().filter_map(|(name, text)| Some((name, text.as_str()?)))
    };
    let time = |key: &str| alert[key].as_str()?.parse().ok().map(jiff::Timestamp::as_millisecond);
    PostedAlert {
        labels: Labels::from_pairs(pairs("labels")),
        annotations: Annotations::from_pairs(pairs("annotations")),
        generator_url: alert["generatorURL"].as_str().unwrap_or_default().into(),
        starts_at: time("startsAt"),
        ends_at: time("endsAt"),
    }
}
