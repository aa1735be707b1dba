//! Reads the types of settings that several services have.
//!
//! *Invariants:* no error quotes a URL or a secret.
//!
//! *Not here:* templated settings (`render`).

use std::sync::Arc;
use std::time::Duration;

use url::Url;

use super::secret::Secret;
use crate::alertmanager::section::Section;
use metrolith_config::http::HttpConfig;
use metrolith_model::time::parse_go_duration;

/// Reads `key` or `key_file`.
pub(super) fn secret(section: &Section, key: &str) -> Option<Secret> {
    section.secret_or_file(key).map(Secret::from)
}

pub(super) fn secret_url(section: &Section, key: &str) -> Option<Secret> {
    let secret = secret(section, key)?;
    if let Some(url) = secret.inline() {
        check_url(section, key, url);
    }
    Some(secret)
}

/// Reports `error` if the secret is missing.
pub(super) fn require(section: &Section, secret: Option<Secret>, error: &str) -> Secret {
    secret.unwrap_or_else(|| {
        section.fail("", error);
        Secret::Inline("".into())
    })
}

pub(super) fn url(section: &Section, key: &str, default: &Arc<str>) -> Arc<str> {
    let Some(url) = section.text(key) else { return Arc::clone(default) };
    check_url(section, key, &url);
    url.trim().into()
}

pub(super) fn check_url(section: &Section, key: &str, url: &str) {
    match Url::parse(url) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => {}
        Ok(_) | Err(url::ParseError::RelativeUrlWithoutBase) => {
            section.fail(key, "unsupported scheme for URL: begin it with http:// or https://");
        }
        Err(error) => section.fail(key, format!("invalid URL: {error}")),
    }
}

/// Reads a duration in Go's format.
pub(super) fn duration(section: &Section, key: &str) -> Option<Duration> {
    let duration = parse_go_duration(&section.text(key)?);
    if duration.is_none() {
        section.fail(key, "expected a duration such as 500ms, 1.5s or 1h30m");
    }
    duration
}

/// 0 means all.
pub(super) fn max_alerts(section: &Section) -> usize {
    usize::try_from(section.int("max_alerts").unwrap_or(0)).unwrap_or_else(|_| {
        section.fail("max_alerts", "max_alerts must not be negative");
        0
    })
}

/// Appends a path to the URL of an API, whether or not that ends in a slash.
pub(super) fn endpoint(api_url: &str, path: &str) -> String {
    format!("{}/{path}", api_url.trim_end_matches('/'))
}

/// Whether `authorization` is set, in any of its forms.
pub(super) fn has_bearer(http: &HttpConfig) -> bool {
    http.authorization.is_some() || !http.bearer_token.0.is_empty() || http.bearer_token_file.is_some()
}
