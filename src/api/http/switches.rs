//! The APIs that a setting turns off, as all are in Prometheus' place until a flag turns them on.
//!
//! *Invariants:* only changes are refused, with the status that Prometheus has for them.
//!
//! *Not here:* the admin API (`admin`), the defaults (`cli::serve`).

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;

use super::app::App;
use super::reply::{ApiError, ErrorType, plain_error};
use metrolith_config::Config;

#[derive(Clone, Copy)]
pub(super) enum Switch {
    Push,
    Otlp,
    Rules,
    Reload,
}

impl Switch {
    /// Refuses the changes among `routes` if the API is off.
    pub(super) fn guard(self, config: &Config, routes: Router<App>) -> Router<App> {
        let (is_on, message) = match self {
            Self::Push => (
                config.enable_push_api,
                "pushing samples needs to be enabled with --web.enable-remote-write-receiver (setting enable_push_api)",
            ),
            Self::Otlp => (
                config.enable_otlp_api,
                "OTLP needs to be enabled with --web.enable-otlp-receiver (setting enable_otlp_api)",
            ),
            Self::Rules => (
                config.enable_rule_api,
                "changing rules needs to be enabled with --enable-rule-api (setting enable_rule_api)",
            ),
            Self::Reload => (
                config.enable_reload_api,
                "Lifecycle API is not enabled: send SIGHUP, or add --web.enable-lifecycle (setting enable_reload_api)",
            ),
        };
        let refuse = move |request: Request, next: Next| async move {
            match self {
                _ if request.method().is_safe() => next.run(request).await,
                Self::Push | Self::Otlp => plain_error(StatusCode::NOT_FOUND, message),
                Self::Reload => plain_error(StatusCode::FORBIDDEN, message),
                Self::Rules => ApiError::new(ErrorType::Forbidden, message).into_response(),
            }
        };
        if is_on { routes } else { routes.route_layer(from_fn(refuse)) }
    }
}
