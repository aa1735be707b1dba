//! Chooses the format by a `Content-Type`.
//!
//! *Invariants:* only the media type counts; version, charset and escaping do not.
//!
//! *Not here:* the `Accept` header and the fallback of a scrape (`scrape`).

use super::syntax::excerpt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Format {
    Text,
    OpenMetrics,
    /// Length-delimited `io.prometheus.client.MetricFamily` messages.
    Protobuf,
}

const MEDIA_TYPES: [(&str, Format); 3] = [
    ("text/plain", Format::Text),
    ("application/openmetrics-text", Format::OpenMetrics),
    ("application/vnd.google.protobuf", Format::Protobuf),
];

impl Format {
    /// `header` is empty if it is missing.
    pub fn of_content_type(header: &str) -> Result<Self, String> {
        let media_type = header.split(';').next().unwrap_or_default().trim();
        match MEDIA_TYPES.iter().find(|(name, _)| name.eq_ignore_ascii_case(media_type)) {
            Some((_, format)) => Ok(*format),
            None if header.is_empty() => Err("the Content-Type is missing".into()),
            None => Err(format!("the Content-Type {} is no format of metrics", excerpt(header.as_bytes()))),
        }
    }
}
