//! Alerts and silences in the JSON of API v2.
//!
//! *Invariants:* a list is never `null`. A long one is encoded as fast as its client reads, and never held as text.
//!
//! *Not here:* what is listed (`alerts`, `silences`, `lists`).

use std::sync::Arc;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use jiff::Timestamp;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;

use crate::http::body::{JsonList, response_of};
use metrolith_model::labels::LabelIter;
use metrolith_rules::alertmanager::alert::Alert;
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::silence::{Silence, SilenceId, SilenceMatcher, SilenceState};

/// An alert with its receivers and what mutes it.
#[derive(Clone)]
pub(super) struct ListedAlert {
    pub(super) alert: Arc<Alert>,
    pub(super) receivers: SmallVec<Arc<str>, 1>,
    pub(super) silenced_by: Box<[SilenceId]>,
    pub(super) inhibited_by: Option<u64>,
    /// Time intervals. Never an empty list.
    pub(super) muted_by: Option<Arc<Vec<String>>>,
    pub(super) is_resolved: bool,
}

impl ListedAlert {
    pub(super) fn is_suppressed(&self) -> bool {
        !self.silenced_by.is_empty() || self.inhibited_by.is_some() || self.muted_by.is_some()
    }

    pub(super) fn state(&self) -> &'static str {
        match (self.is_resolved, self.is_suppressed()) {
            (true, _) => "resolved",
            (false, true) => "suppressed",
            (false, false) => "active",
        }
    }

    /// Marks the alert as muted if all its routes are. `intervals` has an entry for each route of the tree.
    pub(super) fn with_intervals(mut self, routes: &[&Route], intervals: &[Vec<String>]) -> Self {
        if !routes.is_empty() && routes.iter().all(|route| !intervals[route.index].is_empty()) {
            let mut names: Vec<_> = routes.iter().flat_map(|route| intervals[route.index].iter().cloned()).collect();
            names.sort();
            names.dedup();
            self.muted_by = Some(Arc::new(names));
        }
        self
    }
}

impl Serialize for ListedAlert {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let (alert, mut map) = (&self.alert, out.serialize_map(None)?);
        map.serialize_entry("labels", &Object(alert.labels.iter()))?;
        map.serialize_entry("annotations", &Object(alert.annotations.iter()))?;
        map.serialize_entry("startsAt", &Time(alert.starts_at))?;
        map.serialize_entry("endsAt", &Time(alert.ends_at))?;
        map.serialize_entry("updatedAt", &Time(alert.updated_at))?;
        if !alert.generator_url.is_empty() {
            map.serialize_entry("generatorURL", &alert.generator_url)?;
        }
        map.serialize_entry("fingerprint", &Hex(alert.fingerprint))?;
        map.serialize_entry("receivers", &List(self.receivers.iter().map(|name| Field("name", name))))?;
        map.serialize_entry("status", &AlertStatus(self))?;
        map.end()
    }
}

struct AlertStatus<'a>(&'a ListedAlert);

impl Serialize for AlertStatus<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut map = out.serialize_map(None)?;
        map.serialize_entry("state", self.0.state())?;
        map.serialize_entry("silencedBy", &List(self.0.silenced_by.iter().map(SilenceId::to_string)))?;
        map.serialize_entry("inhibitedBy", self.0.inhibited_by.map(Hex).as_slice())?;
        map.serialize_entry("mutedBy", self.0.muted_by.as_deref().unwrap_or(&Vec::new()))?;
        map.end()
    }
}

pub(super) struct ListedSilence {
    pub(super) silence: Arc<Silence>,
    pub(super) state: SilenceState,
}

impl ListedSilence {
    pub(super) fn new(silence: &Arc<Silence>, now_ms: i64) -> Self {
        Self { silence: Arc::clone(silence), state: silence.state(now_ms) }
    }
}

impl Serialize for ListedSilence {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let (silence, mut map) = (&self.silence, out.serialize_map(None)?);
        map.serialize_entry("id", &silence.id.to_string())?;
        map.serialize_entry("status", &Field("state", self.state.as_str()))?;
        map.serialize_entry("matchers", &List(silence.matchers.iter().map(ListedMatcher)))?;
        map.serialize_entry("startsAt", &Time(silence.starts_at))?;
        map.serialize_entry("endsAt", &Time(silence.ends_at))?;
        map.serialize_entry("updatedAt", &Time(silence.updated_at))?;
        map.serialize_entry("createdBy", &silence.created_by)?;
        map.serialize_entry("comment", &silence.comment)?;
        if !silence.annotations.canonical().is_empty() {
            map.serialize_entry("annotations", &Object(silence.annotations.iter()))?;
        }
        map.end()
    }
}

pub(super) struct ListedMatcher<'a>(pub(super) &'a SilenceMatcher);

impl Serialize for ListedMatcher<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut map = out.serialize_map(None)?;
        map.serialize_entry("name", &self.0.name)?;
        map.serialize_entry("value", &self.0.value)?;
        map.serialize_entry("isRegex", &self.0.is_regex)?;
        map.serialize_entry("isEqual", &self.0.is_equal)?;
        map.end()
    }
}

pub(super) struct Object<'a>(pub(super) LabelIter<'a>);

impl Serialize for Object<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self.0.clone())
    }
}

/// An object with one field.
pub(super) struct Field<'a>(pub(super) &'a str, pub(super) &'a str);

impl Serialize for Field<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map([(self.0, self.1)])
    }
}

struct List<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for List<I> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self.0.clone())
    }
}

/// Unix milliseconds.
pub(super) struct Time(pub(super) i64);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&format_args!("{:.3}", Timestamp::from_millisecond(self.0).unwrap_or(Timestamp::MAX)))
    }
}

/// A fingerprint.
pub(super) struct Hex(pub(super) u64);

impl Serialize for Hex {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&format_args!("{:016x}", self.0))
    }
}

pub(super) fn push(out: &mut Vec<u8>, value: impl Serialize) {
    let result = serde_json::to_writer(out, &value);
    assert!(result.is_ok(), "BUG: the types of this module have only strings as keys");
}

/// Streams a list, and keeps `permit` until it is sent.
pub(super) fn stream<T: 'static>(
    items: impl Iterator<Item = T> + Send + 'static,
    write: fn(&mut Vec<u8>, T),
    permit: OwnedSemaphorePermit,
) -> Response {
    let items = items.inspect(move |_| {
        let _held = &permit;
    });
    ([(header::CONTENT_TYPE, "application/json")], response_of(JsonList::new(items, write), None)).into_response()
}
