//! Decodes posted alerts and silences.
//!
//! *Invariants:* as in Go, field names ignore case, `null` is an absent field, and unknown fields are skipped. Invalid
//! UTF-8 in an alert is replaced, because refusing it would lose the whole request.
//!
//! *Not here:* defaults and the validity of values (`alertmanager::alert`, `alertmanager::silence`).

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use axum::http::StatusCode;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::de::{self, Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::failure::{Failure, TOO_FEW_ITEMS};
use crate::http::times::parse_rfc3339;
use metrolith_model::Labels;
use metrolith_model::labels::Quoted;
use metrolith_rules::alertmanager::alert::{Annotations, PostedAlert};
use metrolith_rules::alertmanager::silence::{PostedSilence, SilenceMatcher};

/// Go's clients send the year 1 for a time that is not set.
const GO_ZERO_TIME_MS: i64 = -62_135_596_800_000;

#[derive(Default)]
pub(super) struct PostedAlerts {
    pub(super) alerts: Vec<PostedAlert>,
    /// Why the first alert that is left out could not be represented.
    pub(super) refusal: Option<Failure>,
}

pub(super) fn alerts(body: &[u8]) -> Result<PostedAlerts, Failure> {
    serde_json::from_slice(body).map_err(|e| unreadable("alerts", e))
}

pub(super) fn silence(body: &[u8]) -> Result<PostedSilence, Failure> {
    let value = serde_json::from_slice(body).map_err(|e| unreadable("silence", e))?;
    let fields = Fields { value: &value, path: String::new() };
    let time = |name| parse_time(fields.text(name)?).map_err(|e| unreadable("silence", e));
    let (comment, created_by) = (fields.text("comment")?.to_owned(), fields.text("createdBy")?.to_owned());
    let matchers = fields.required("matchers", "a list", Value::as_array)?;
    if matchers.is_empty() {
        return Err(Failure::against_schema(TOO_FEW_ITEMS, "matchers in body should have at least 1 items".into()));
    }
    let matchers = matchers.iter().enumerate().map(|(at, value)| {
        let fields = Fields { value, path: format!("matchers.{at}.") };
        Ok(SilenceMatcher {
            is_regex: fields.required("isRegex", "a boolean", Value::as_bool)?,
            is_equal: fields.optional("isEqual", "a boolean", Value::as_bool)?.unwrap_or(true),
            name: fields.text("name")?.to_owned(),
            value: fields.text("value")?.to_owned(),
        })
    });
    let id = fields.optional("id", "a string", Value::as_str)?.filter(|id| !id.is_empty());
    let annotations = fields.optional("annotations", "an object of strings", string_pairs)?;
    Ok(PostedSilence {
        matchers: matchers.collect::<Result<_, Failure>>()?,
        starts_at: time("startsAt")?,
        ends_at: time("endsAt")?,
        // After a 404, `amtool silence import` posts the silence again without its id.
        id: id.map(str::parse).transpose().map_err(|_| Failure::new(StatusCode::NOT_FOUND, "silence not found"))?,
        annotations: Annotations::from_pairs(annotations.unwrap_or_default()),
        created_by,
        comment,
        ..PostedSilence::default()
    })
}

/// Decodes a JSON object of strings.
pub(super) fn labels(text: &[u8]) -> Result<Labels, String> {
    serde_json::from_slice::<Pairs<'_>>(text).map_err(|e| e.to_string())?.into_labels()
}

fn unreadable(body: &str, reason: impl fmt::Display) -> Failure {
    Failure::malformed(StatusCode::BAD_REQUEST, format!("parsing {body} body from \"\" failed, because {reason}"))
}

/// Parses ISO 8601. A time without a zone is in UTC.
fn parse_time(text: &str) -> Result<Option<i64>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let in_other_format = || text.parse().or_else(|_| Offset::UTC.to_timestamp(text.parse::<DateTime>()?)).ok();
    let ms = parse_rfc3339(text.as_bytes()).or_else(|| in_other_format().map(Timestamp::as_millisecond));
    let ms = ms.ok_or_else(|| format!("{} is not a time such as 2006-01-02T15:04:05Z", Quoted(text)))?;
    // The last day of 9999, a common "for ever", is beyond what can be printed.
    Ok((ms > GO_ZERO_TIME_MS).then(|| ms.min(Timestamp::MAX.as_second() * 1000)))
}

/// An object in a silence. `path` precedes the names of its fields in errors.
struct Fields<'a> {
    value: &'a Value,
    path: String,
}

impl<'a> Fields<'a> {
    fn optional<T>(&self, name: &str, kind: &str, read: fn(&'a Value) -> Option<T>) -> Result<Option<T>, Failure> {
        let mut fields = self.value.as_object().into_iter().flatten();
        let field = fields.rfind(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null());
        let wrong_type = || unreadable("silence", format!("{}{name} is not {kind}", self.path));
        field.map(|(_, value)| read(value).ok_or_else(wrong_type)).transpose()
    }

    fn required<T>(&self, name: &str, kind: &str, read: fn(&'a Value) -> Option<T>) -> Result<T, Failure> {
        self.optional(name, kind, read)?.ok_or_else(|| Failure::missing(&format!("{}{name}", self.path)))
    }

    fn text(&self, name: &str) -> Result<&'a str, Failure> {
        self.required(name, "a string", Value::as_str)
    }
}

fn string_pairs(value: &Value) -> Option<Vec<(&str, &str)>> {
    value.as_object()?.iter().map(|(name, value)| Some((name.as_str(), value.as_str()?))).collect()
}

impl<'de> Deserialize<'de> for PostedAlerts {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_seq(Self::default())
    }
}

impl<'de> Visitor<'de> for PostedAlerts {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of alerts")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        // The alerts of a rule follow each other, and share their URL.
        let mut url = Arc::<str>::default();
        while let Some(alert) = list.next_element::<AlertFields<'de>>()? {
            let labels = alert.labels.ok_or_else(|| Failure::missing(&format!("{}.labels", self.alerts.len())));
            if *url != *alert.generator_url.0 {
                url = alert.generator_url.0.into();
            }
            match labels.and_then(|labels| labels.into_labels().map_err(Failure::invalid)) {
                Ok(labels) => self.alerts.push(PostedAlert {
                    labels,
                    annotations: Annotations::from_pairs(alert.annotations.0),
                    generator_url: Arc::clone(&url),
                    starts_at: alert.starts_at,
                    ends_at: alert.ends_at,
                }),
                Err(refusal) => self.refusal = self.refusal.or(Some(refusal)),
            }
        }
        Ok(self)
    }
}

#[derive(Default)]
struct AlertFields<'a> {
    labels: Option<Pairs<'a>>,
    annotations: Pairs<'a>,
    generator_url: Text<'a>,
    starts_at: Option<i64>,
    ends_at: Option<i64>,
}

impl<'de> Deserialize<'de> for AlertFields<'de> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for AlertFields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an alert")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        let text = |fields: &mut A| fields.next_value::<Option<Text<'de>>>().map(Option::unwrap_or_default);
        while let Some(Text(name)) = fields.next_key()? {
            if name.eq_ignore_ascii_case("labels") {
                self.labels = fields.next_value()?;
            } else if name.eq_ignore_ascii_case("annotations") {
                self.annotations = fields.next_value::<Option<_>>()?.unwrap_or_default();
            } else if name.eq_ignore_ascii_case("startsAt") {
                self.starts_at = parse_time(&text(&mut fields)?.0).map_err(de::Error::custom)?;
            } else if name.eq_ignore_ascii_case("endsAt") {
                self.ends_at = parse_time(&text(&mut fields)?.0).map_err(de::Error::custom)?;
            } else if name.eq_ignore_ascii_case("generatorURL") {
                self.generator_url = text(&mut fields)?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self)
    }
}

/// An object of strings, in the order of the text.
#[derive(Default)]
struct Pairs<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl Pairs<'_> {
    fn into_labels(mut self) -> Result<Labels, String> {
        if !self.0.is_sorted_by(|a, b| a.0 < b.0) {
            // The last value of a name wins.
            self.0.reverse();
            self.0.sort_by(|a, b| a.0.cmp(&b.0));
            self.0.dedup_by(|a, b| a.0 == b.0);
        }
        self.0.retain(|(_, value)| !value.is_empty());
        if self.0.first().is_some_and(|(name, _)| name.is_empty()) {
            return Err("invalid label set: invalid name \"\"".to_owned());
        }
        Ok(Labels::from_sorted(self.0.iter().map(|(name, value)| (&**name, &**value))))
    }
}

impl<'de> Deserialize<'de> for Pairs<'de> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_map(Self(Vec::with_capacity(16)))
    }
}

impl<'de> Visitor<'de> for Pairs<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = fields.next_entry::<Text<'de>, Option<Text<'de>>>()? {
            self.0.push((name.0, value.unwrap_or_default().0));
        }
        Ok(self)
    }
}

/// A string, which is borrowed from the body unless it has escapes.
#[derive(Default)]
struct Text<'a>(Cow<'a, str>);

impl<'de> Deserialize<'de> for Text<'de> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_bytes(Self::default())
    }
}

impl<'de> Visitor<'de> for Text<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_borrowed_bytes<E>(self, bytes: &'de [u8]) -> Result<Self, E> {
        Ok(Self(to_text(bytes)))
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
        Ok(Self(to_text(bytes).into_owned().into()))
    }
}

/// The strict check comes first, because it is much faster on ASCII.
fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

/// The check of the fuzz target: label sets are canonical, and times can be printed.
#[cfg(any(test, feature = "testkit"))]
pub fn decode_arbitrary(body: &[u8]) {
    let mut times = silence(body).map_or_else(|_| Vec::new(), |silence| vec![silence.starts_at, silence.ends_at]);
    for alert in alerts(body).unwrap_or_default().alerts {
        assert!(Labels::from_canonical(alert.labels.canonical()).is_some());
        times.extend([alert.starts_at, alert.ends_at]);
    }
    assert!(times.into_iter().flatten().all(|ms| Timestamp::from_millisecond(ms).is_ok()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_are_read_as_leniently_as_go_reads_them() {
        let body = b"[{\"Labels\": {\"b\": \"1\", \"a\": \"\xff\\n\", \"b\": \"2\", \"c\": null}, \"status\": [{}],
            \"annotations\": null, \"generatorUrl\": \"u\", \"endsAt\": null}, {}, {\"labels\": {\"a\": \"\\ud83d\"}}]";
        let PostedAlerts { alerts, refusal } = alerts(body).unwrap();
        assert_eq!(alerts[0].labels, Labels::from_pairs([("a", "\u{fffd}\n"), ("b", "2")]));
        assert_eq!(alerts.iter().map(|alert| &*alert.generator_url).collect::<Vec<_>>(), ["u", ""]);
        assert_eq!(refusal.unwrap().message, "1.labels in body is required");
    }

    #[test]
    fn times_are_iso_8601() {
        for time in ["T00:00:00.0001Z", "T01:00:00+01:00", "T01:00:00.000+0100", "T00:00Z", " 00:00:00", ""] {
            assert_eq!(parse_time(&format!("1970-01-02{time}")), Ok(Some(86_400_000)), "{time}");
        }
        assert_eq!(parse_time("0001-01-01T00:00:00.000Z"), Ok(None));
        assert!(Timestamp::from_millisecond(parse_time("9999-12-31T23:59:59Z").unwrap().unwrap()).is_ok());
        assert!(parse_time("1700000000").is_err());
    }
}
