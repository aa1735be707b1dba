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

/// Reads a duration in Go's format, which unlike Prometheus' has fractions and no days.
pub(super) fn duration(section: &Section, key: &str) -> Option<Duration> {
    let duration = parse_duration(&section.text(key)?);
    if duration.is_none() {
        section.fail(key, "expected a duration such as 500ms, 1.5s or 1h30m");
    }
    duration
}

fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 7] =
        [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let (mut rest, mut seconds) = (if text == "0" { "" } else { text }, 0.0);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, scale) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        seconds += number.parse::<f64>().ok()? * scale;
        rest = &after[unit.len()..];
    }
    Duration::try_from_secs_f64(seconds).ok()
}
