//! A silence: its states, its validation, and what an update does to it.
//!
//! *Invariants:* the matchers of an id never change, an expired silence never comes back, and each change raises
//! `updated_at`.
//!
//! *Not here:* finding the silences of an alert (`mute`), storage and limits (`alerting::alertmanager`).

use super::alert::{Alert, Annotations};
use super::matcher::{Matcher, all_match};
use metrolith_model::MatchOp;
use metrolith_model::labels::Quoted;

/// The memory of a silence's compiled matchers. A short pattern can compile to megabytes.
const MAX_COMPILED_BYTES: usize = 1 << 20;

/// The annotation that makes a silence an acknowledgement.
const ACKNOWLEDGEMENT: (&str, &str) = ("until", "resolved");
/// The nodes that receive an alert and its acknowledgement differ in their clocks by less.
const CLOCK_SKEW_MS: i64 = 1000;

pub type SilenceId = uuid::Uuid;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SilenceState {
    Pending,
    Active,
    Expired,
}

impl SilenceState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Expired => "expired",
        }
    }
}

/// A matcher as text, so that replicas store it without compiling it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilenceMatcher {
    pub name: String,
    pub value: String,
    pub is_regex: bool,
    pub is_equal: bool,
}

impl SilenceMatcher {
    pub fn compile(&self) -> Result<Matcher, String> {
        let op = match (self.is_regex, self.is_equal) {
            (false, true) => MatchOp::Equal,
            (false, false) => MatchOp::NotEqual,
            (true, true) => MatchOp::Regex,
            (true, false) => MatchOp::NotRegex,
        };
        Matcher::new(&self.name, op, &self.value)
    }

    fn validate(&self) -> Result<Matcher, String> {
        if self.name.is_empty() {
            return Err(r#"invalid label name """#.into());
        }
        self.compile().map_err(|reason| {
            // Here upstream quotes the pattern without its anchors.
            let reason = reason.replace(&format!("^(?:{})$", self.value), &self.value);
            format!("invalid regular expression {}: {reason}", Quoted(&self.value))
        })
    }
}

/// Times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Silence {
    pub id: SilenceId,
    pub matchers: Vec<SilenceMatcher>,
    pub starts_at: i64,
    pub ends_at: i64,
    pub updated_at: i64,
    pub created_by: String,
    pub comment: String,
    pub annotations: Annotations,
    /// The most memory that its regular expressions take, as measured by the node that accepted it.
    pub compiled_bytes: u32,
}

/// What a request does to a tenant's silences.
#[derive(Debug, Default)]
pub struct SilenceChange {
    pub changed: Option<Silence>,
    pub created: Option<Silence>,
}

impl Silence {
    /// A silence that was started or expired "now" is so at once, also on a node whose clock is a little behind.
    pub fn state(&self, now: i64) -> SilenceState {
        if self.ends_at < now || self.ends_at <= self.updated_at {
            SilenceState::Expired
        } else if now.max(self.updated_at) < self.starts_at {
            SilenceState::Pending
        } else {
            SilenceState::Active
        }
    }

    /// Whether it ends with the alerts that it matched at its start.
    pub fn is_acknowledgement(&self) -> bool {
        self.annotations
            .iter()
            .any(|(name, text)| name == ACKNOWLEDGEMENT.0 && text.eq_ignore_ascii_case(ACKNOWLEDGEMENT.1))
    }

    /// Whether the alert has fired ever since the silence began.
    pub fn is_outlasted_by(&self, alert: &Alert, now: i64) -> bool {
        !alert.is_resolved(now) && self.covers(Some(alert))
    }

    /// Whether it mutes an alert that it matches. An acknowledgement mutes none that fires after its start.
    pub fn covers(&self, alert: Option<&Alert>) -> bool {
        !self.is_acknowledgement()
            || alert.is_some_and(|alert| alert.received_at <= self.starts_at.saturating_add(CLOCK_SKEW_MS))
    }

    /// An alert that keeps this acknowledgement going. This compiles the matchers.
    pub fn acknowledged<'a>(&self, mut alerts: impl Iterator<Item = &'a Alert>, now: i64) -> Option<&'a Alert> {
        let matchers = self.matchers.iter().map(|matcher| matcher.compile().ok()).collect::<Option<Vec<_>>>()?;
        alerts.find(|alert| self.is_outlasted_by(alert, now) && all_match(&matchers, &alert.labels))
    }

    /// The silence ended at `now`, or `None` if it has expired already.
    pub fn expired(&self, now: i64) -> Option<Self> {
        let (starts_at, updated_at) = (self.starts_at.min(now), self.next_update(now));
        (self.state(now) != SilenceState::Expired).then(|| Self { starts_at, ends_at: now, updated_at, ..self.clone() })
    }

    /// Puts this new silence in the place of `old`. It takes over the id only if that does not rewrite what `old` has
    /// muted in the past.
    pub fn replacing(mut self, old: Option<&Self>) -> SilenceChange {
        // Clients that know no annotations leave them out of an update.
        if let Some(old) = old.filter(|old| old.is_acknowledgement() && self.annotations.canonical().is_empty()) {
            self.annotations = old.annotations.clone();
        }
        let now = self.updated_at;
        if let Some(old) = old.filter(|old| old.can_become(&self, now)) {
            let changed = Self { id: old.id, updated_at: old.next_update(now), ..self };
            return SilenceChange { changed: Some(changed), created: None };
        }
        let created = Self { starts_at: self.starts_at.max(now), ..self };
        SilenceChange { changed: old.and_then(|old| old.expired(now)), created: Some(created) }
    }

    /// Whether this stored silence already is what `new` asks for, as it is when a client repeats a request.
    pub fn fulfils(&self, new: &Self) -> bool {
        // Storing a silence moves a start in the past to that moment.
        let start = |silence: &Self| silence.starts_at.max(self.updated_at);
        self.matchers == new.matchers
            && (start(self), self.ends_at) == (start(new), new.ends_at)
            && (&self.created_by, &self.comment, &self.annotations) == (&new.created_by, &new.comment, &new.annotations)
    }

    fn can_become(&self, new: &Self, now: i64) -> bool {
        let second = |ms: i64| ms.div_euclid(1000);
        self.matchers == new.matchers
            && match self.state(now) {
                SilenceState::Pending => new.starts_at >= now,
                // An acknowledgement covers the alerts that fire at its start, so it must start with this change.
                SilenceState::Active if new.is_acknowledgement() && !self.is_acknowledgement() => false,
                SilenceState::Active => second(new.starts_at) == second(self.starts_at) && new.ends_at >= now,
                SilenceState::Expired => false,
            }
    }

    fn next_update(&self, now: i64) -> i64 {
        now.max(self.updated_at.saturating_add(1))
    }
}

/// A silence as a client gives it.
#[derive(Debug, Clone, Default)]
pub struct PostedSilence {
    /// The silence to update.
    pub id: Option<SilenceId>,
    /// The version of that silence which the client has seen.
    pub if_version: Option<i64>,
    /// Requests with the same key create at most one silence.
    pub idempotency_key: Option<String>,
    pub matchers: Vec<SilenceMatcher>,
    pub starts_at: Option<i64>,
    pub ends_at: Option<i64>,
    pub created_by: String,
    pub comment: String,
    pub annotations: Annotations,
}

impl PostedSilence {
    /// About the size that it takes when stored.
    pub fn bytes(&self) -> usize {
        let matchers: usize = self.matchers.iter().map(|m| size_of_val(m) + m.name.len() + m.value.len()).sum();
        matchers + self.created_by.len() + self.comment.len() + self.annotations.canonical().len()
    }

    /// Validates it, which compiles its patterns. The errors are upstream's.
    pub fn into_silence(self, id: SilenceId, now: i64) -> Result<Silence, String> {
        if self.starts_at.zip(self.ends_at).is_some_and(|(start, end)| start >= end) {
            return Err("Failed to create silence: start time must be before end time".into());
        }
        if self.ends_at.is_some_and(|end| end < now) {
            return Err("Failed to create silence: end time can't be in the past".into());
        }
        let (starts_at, ends_at, compiled_bytes) =
            self.validate().map_err(|reason| format!("invalid silence: {reason}"))?;
        let Self { matchers, created_by, comment, annotations, .. } = self;
        Ok(Silence {
            id,
            matchers,
            starts_at,
            ends_at,
            updated_at: now,
            created_by,
            comment,
            annotations,
            compiled_bytes,
        })
    }

    /// Returns the start, the end and the size of the compiled regular expressions.
    fn validate(&self) -> Result<(i64, i64, u32), String> {
        if self.matchers.is_empty() {
            return Err("matcher set 0 is empty".into());
        }
        let (mut all_match_empty, mut compiled_bytes) = (true, 0);
        for (at, matcher) in self.matchers.iter().enumerate() {
            let compiled = matcher.validate().map_err(|e| format!("invalid label matcher {at} in set 0: {e}"))?;
            all_match_empty &= matcher.is_equal && compiled.matches("");
            compiled_bytes += if matcher.is_regex { compiled.heap_bytes() } else { 0 };
            if compiled_bytes > MAX_COMPILED_BYTES {
                return Err("its regular expressions take more than 1 MiB when compiled: simplify them".into());
            }
        }
        match (self.starts_at, self.ends_at) {
            _ if all_match_empty => Err("matcher set 0: at least one matcher must not match the empty string".into()),
            (None, _) => Err("invalid zero start timestamp".into()),
            (_, None) => Err("invalid zero end timestamp".into()),
            (Some(start), Some(end)) if end < start => Err("end time must not be before start time".into()),
            (Some(start), Some(end)) => Ok((start, end, compiled_bytes as u32)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const NOW: i64 = 1_700_000_000_000;

    fn cases(kind: &str) -> Vec<Value> {
        let Some(shared) = metrolith_fixtures::shared() else { return Vec::new() };
        let file = std::fs::read(shared.join("rules/testdata/silences.json")).unwrap();
        serde_json::from_slice::<Value>(&file).unwrap()[kind].as_array().unwrap().clone()
    }

    fn time(seconds: &Value) -> Option<i64> {
        seconds.as_f64().map(|seconds| NOW + (seconds * 1e3) as i64)
    }

    fn matcher(parts: &Value) -> SilenceMatcher {
        let [name, op, value] = [0, 1, 2].map(|at| parts[at].as_str().unwrap().to_owned());
        SilenceMatcher { name, value, is_regex: op.ends_with('~'), is_equal: op.starts_with('=') }
    }

    fn silence(case: &Value, updated_at: i64) -> Silence {
        Silence {
            id: SilenceId::from_u128(updated_at as u128),
            matchers: vec![matcher(&json!(["a", "=", case["matchers_changed"].to_string()]))],
            starts_at: time(&case["startsAt"]).unwrap(),
            ends_at: time(&case["endsAt"]).unwrap(),
            updated_at,
            created_by: String::new(),
            comment: String::new(),
            annotations: Annotations::default(),
            compiled_bytes: 0,
        }
    }

    #[test]
    fn validation_agrees_with_upstream() {
        for case in cases("validate") {
            let matchers = case["matchers"].as_array().unwrap().iter().map(matcher).collect();
            let (starts_at, ends_at) = (time(&case["startsAt"]), time(&case["endsAt"]));
            let posted = PostedSilence { matchers, starts_at, ends_at, ..PostedSilence::default() };
            // Names are always UTF-8 here, as they are upstream without the feature `classic-mode`.
            let expected = case["error"].as_str().filter(|_| case["names"] != "classic");
            assert_eq!(posted.validate().err().as_deref(), expected, "{case}");
        }
    }

    #[test]
    fn updates_and_states_agree_with_upstream() {
        for case in cases("update") {
            let old = silence(&case["old"], 0);
            let change = silence(&case["new"], NOW).replacing(Some(&old));
            assert_eq!(change.created.is_none(), case["in_place"], "{case}");
            if let Some(created) = change.created {
                assert!(created.starts_at >= NOW && created.id != old.id, "{case}");
                assert_eq!(change.changed.unwrap_or(old).state(NOW), SilenceState::Expired, "{case}");
            }
        }
        for case in cases("state") {
            assert_eq!(silence(&case, 0).state(NOW).as_str(), case["state"], "{case}");
        }
    }

    #[test]
    fn a_change_holds_on_a_clock_that_is_behind() {
        let active = silence(&json!({"startsAt": 0, "endsAt": 60}), NOW);
        assert_eq!(active.state(NOW - 5), SilenceState::Active);
        let expired = active.expired(NOW + 10).unwrap();
        assert_eq!((expired.state(NOW + 5), expired.expired(NOW + 5)), (SilenceState::Expired, None));
    }

    #[test]
    fn an_update_without_annotations_leaves_an_acknowledgement_one() {
        let matchers = vec![SilenceMatcher { name: "a".into(), value: "b".into(), is_regex: false, is_equal: true }];
        let posted = PostedSilence { matchers, starts_at: Some(0), ends_at: Some(9), ..PostedSilence::default() };
        let plain = posted.into_silence(SilenceId::nil(), 0).unwrap();
        let old = Silence { annotations: Annotations::from_pairs([ACKNOWLEDGEMENT]), ..plain.clone() };
        assert!(plain.replacing(Some(&old)).changed.unwrap().is_acknowledgement());
    }
}
