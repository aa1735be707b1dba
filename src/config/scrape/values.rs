//! The value types of scrape settings, in Prometheus' syntax. A key without a value counts as not set.
//!
//! *Not here:* defaults (`global`, `job`).

use serde::de::{Error as _, IntoDeserializer};
use serde::{Deserialize, Deserializer};

use crate::value::SettingValue;
use crate::yaml::parse_whole;

/// An exposition format that a scrape may ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Protocol {
    PrometheusProto,
    #[serde(rename = "PrometheusText0.0.4")]
    PrometheusText0,
    #[serde(rename = "PrometheusText1.0.0")]
    PrometheusText1,
    #[serde(rename = "OpenMetricsText0.0.1")]
    OpenMetricsText0,
    #[serde(rename = "OpenMetricsText1.0.0")]
    OpenMetricsText1,
}

impl Protocol {
    pub fn media_type(self) -> &'static str {
        match self {
            Self::PrometheusProto => {
                "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"
            }
            Self::PrometheusText0 => "text/plain;version=0.0.4",
            Self::PrometheusText1 => "text/plain;version=1.0.0",
            Self::OpenMetricsText0 => "application/openmetrics-text;version=0.0.1",
            Self::OpenMetricsText1 => "application/openmetrics-text;version=1.0.0",
        }
    }
}

pub(super) fn validate_protocols(protocols: Option<&[Protocol]>) -> Result<(), String> {
    match protocols {
        Some([]) => Err("scrape_protocols cannot be empty: leave it out for the default".into()),
        Some(list) if (1..list.len()).any(|at| list[..at].contains(&list[at])) => {
            Err("scrape_protocols names a protocol twice".into())
        }
        _ => Ok(()),
    }
}

/// How a target should write the names that are not legacy names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Escaping {
    #[serde(rename = "allow-utf-8")]
    AllowUtf8,
    Underscores,
    Dots,
    Values,
}

impl Escaping {
    pub fn name(self) -> &'static str {
        match self {
            Self::AllowUtf8 => "allow-utf-8",
            Self::Underscores => "underscores",
            Self::Dots => "dots",
            Self::Values => "values",
        }
    }
}

/// Reads a variant of an enum.
pub(super) fn choice<'de, D: Deserializer<'de>, T: Deserialize<'de>>(de: D) -> Result<Option<T>, D::Error> {
    let name = Option::<String>::deserialize(de)?.filter(|name| !name.is_empty());
    name.map(|name| T::deserialize(IntoDeserializer::<D::Error>::into_deserializer(name))).transpose()
}

/// Reads a duration or a number.
pub(crate) fn scalar<'de, D: Deserializer<'de>, T: SettingValue + Default>(de: D) -> Result<T, D::Error> {
    let mut value = T::default();
    if let Some(text) = Option::<String>::deserialize(de)? {
        // Prometheus also reads `0x10` as a number.
        value
            .set(&text)
            .or_else(|e| parse_whole(&text).and_then(|n| value.set(&n.to_string()).ok()).ok_or(e))
            .map_err(D::Error::custom)?;
    }
    Ok(value)
}

pub(crate) fn size<'de, D: Deserializer<'de>>(de: D) -> Result<usize, D::Error> {
    let Some(text) = Option::<String>::deserialize(de)? else { return Ok(0) };
    parse_size(&text).ok_or_else(|| D::Error::custom(format!("expected a size such as 100MB, got {text:?}")))
}

/// Parses `1.5GiB` or `1GB512MB`. In Prometheus, both spellings of a unit are powers of 1024.
pub fn parse_size(mut text: &str) -> Option<usize> {
    if text == "0" {
        return Some(0);
    }
    let mut bytes = 0.0;
    loop {
        let (term, rest) = text.split_once('B')?;
        let number = term.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let prefix = &term[number.len()..];
        let prefix = prefix.strip_suffix('i').filter(|letter| !letter.is_empty()).unwrap_or(prefix);
        let power = ["", "K", "M", "G", "T", "P", "E"].iter().position(|known| *known == prefix)?;
        bytes += number.parse::<f64>().ok().filter(|number| *number >= 0.0)? * (1_u64 << (10 * power)) as f64;
        if rest.is_empty() {
            return (bytes < isize::MAX as f64).then_some(bytes as usize);
        }
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_are_powers_of_1024() {
        for (text, bytes) in [("0", 0), ("7B", 7), ("1KB", 1024), ("0.5KiB", 512), ("1GB512MiB", 3 << 29)] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "100", "MB", "1mb", "1 MB", "1iB", "-1MB", "1MB1", "1,5MB", "infB", "9EB", "1µB"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
