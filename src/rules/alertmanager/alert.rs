//! An alert as the Alertmanager holds it: its identity, its defaults, and how an update merges with it.
//!
//! *Invariants:* fingerprints equal upstream's. Replicas call [`Alert::merge`], so changing it needs a protocol level.
//!
//! *Not here:* the alerts of rules (`rules::alert`), storage and limits (`alerting::alertmanager::state`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use metrolith_model::Labels;
use metrolith_model::cold::CollectTree;
use metrolith_model::labels::{LabelIter, push_canonical};

/// An end that is at most this far ahead may be "now" on the sender's clock. Upstream ignores such a resolution.
const SENDER_SKEW_MS: i64 = 10_000;

/// Identifies an alert within its tenant.
pub type Fingerprint = u64;

pub fn fingerprint(labels: &Labels) -> Fingerprint {
    fnv1a(labels.iter())
}

fn fnv1a(pairs: LabelIter<'_>) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let add_text = |hash, text: &str| add(text.bytes().fold(hash, add), 0xff);
    pairs.fold(0xcbf2_9ce4_8422_2325, |hash, (name, value)| add_text(add_text(hash, name), value))
}

/// Texts by name, in the canonical form of [`Labels`]. Unlike a label, an annotation may be empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Annotations(Arc<str>);

impl Annotations {
    /// The last duplicate of a name wins.
    pub fn from_pairs<N: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (N, V)>) -> Self {
        let pairs: Vec<(N, V)> = pairs.into_iter().collect();
        Self::from_map(&pairs.iter().map(|(name, text)| (name.as_ref(), text.as_ref())).collect_tree())
    }

    fn from_map(texts: &BTreeMap<&str, &str>) -> Self {
        let mut canonical = String::with_capacity(texts.iter().map(|(name, text)| name.len() + text.len() + 7).sum());
        texts.iter().for_each(|(name, text)| push_canonical(&mut canonical, name, text));
        Self(canonical.into())
    }

    /// Returns `None` if the lengths do not add up or the names do not ascend.
    pub fn from_canonical(canonical: Arc<str>) -> Option<Self> {
        let mut pairs = LabelIter::over(&canonical);
        let is_sorted = pairs.by_ref().is_sorted_by(|a, b| a.0 < b.0);
        (is_sorted && pairs.rest().is_empty()).then_some(Self(canonical))
    }

    pub fn canonical(&self) -> &str {
        &self.0
    }

    /// Names and texts, in order of name.
    pub fn iter(&self) -> LabelIter<'_> {
        LabelIter::over(&self.0)
    }
}

impl fmt::Debug for Annotations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// Times are in milliseconds. Clones share their texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alert {
    pub fingerprint: Fingerprint,
    pub labels: Labels,
    pub annotations: Annotations,
    pub generator_url: Arc<str>,
    pub starts_at: i64,
    pub ends_at: i64,
    /// The end that its sender gave, if an outage has extended `ends_at`.
    pub lapses_at: Option<i64>,
    /// When a node last received it.
    pub updated_at: i64,
    /// The sender gave no end, so `ends_at` comes from `resolve_timeout`.
    pub is_timeout: bool,
    /// When a node first received it since it last began to fire.
    pub received_at: i64,
    /// The log index of the last post that changed it; 0 if that is not committed.
    pub version: u64,
}

impl Alert {
    pub fn is_resolved(&self, now: i64) -> bool {
        self.ends_at <= now
    }

    /// Whether it arrived as resolved. Any other alert ends only because no resend arrived in time.
    pub fn is_resolved_by_sender(&self) -> bool {
        self.is_resolved(self.updated_at)
    }

    /// Until when a sender has vouched for it.
    pub fn confirmed_end(&self) -> i64 {
        self.lapses_at.unwrap_or(self.ends_at)
    }

    /// Its end, or the arrival of its resolution if that was later.
    pub fn known_end(&self) -> i64 {
        self.ends_at.max(self.updated_at)
    }

    /// Whether it is named like the alerts in which Metrolith reports its own problems.
    pub fn is_built_in(&self) -> bool {
        self.labels.get("alertname").starts_with("Metrolith")
    }

    /// The size of its texts.
    pub fn bytes(&self) -> usize {
        self.labels.canonical().len() + self.annotations.canonical().len() + self.generator_url.len()
    }

    pub fn has_texts_of(&self, other: &Self) -> bool {
        self.labels == other.labels
            && self.annotations == other.annotations
            && self.generator_url == other.generator_url
    }

    pub fn with_texts_of(self, other: &Self) -> Self {
        let Self { labels, annotations, generator_url, .. } = other.clone();
        Self { labels, annotations, generator_url, ..self }
    }

    /// The alert after a later `update`. If their times overlap, it keeps the earlier start, and a sender cannot
    /// shorten the time that another has promised, except by resolving it.
    pub fn merge(&self, mut update: Self) -> Self {
        let is_inside = |t| self.starts_at < t && t < self.ends_at;
        if is_inside(update.starts_at) || is_inside(update.ends_at) {
            update.starts_at = update.starts_at.min(self.starts_at);
            let is_resolution =
                !update.is_timeout && update.is_resolved(update.updated_at.saturating_add(SENDER_SKEW_MS));
            let keeps_later_end = if is_resolution { self.is_resolved(update.updated_at) } else { !self.is_timeout };
            if keeps_later_end {
                update.lapses_at = self.lapses_at.map(|at| at.max(update.ends_at)).filter(|at| *at < self.ends_at);
                update.ends_at = update.ends_at.max(self.ends_at);
            }
        }
        if !self.is_resolved(update.received_at) || update.is_resolved_by_sender() {
            update.received_at = self.received_at;
        }
        update
    }
}

/// An alert as its sender gives it.
#[derive(Debug, Clone, Default)]
pub struct PostedAlert {
    pub labels: Labels,
    pub annotations: Annotations,
    pub generator_url: Arc<str>,
    pub starts_at: Option<i64>,
    pub ends_at: Option<i64>,
}

impl PostedAlert {
    /// Fills in missing times and validates. The errors are upstream's.
    pub fn into_alert(self, now: i64, resolve_timeout_ms: i64) -> Result<Alert, String> {
        let Self { labels, annotations, generator_url, starts_at, ends_at } = self;
        let (starts_at, is_timeout) = (starts_at.or(ends_at).unwrap_or(now), ends_at.is_none());
        let ends_at = ends_at.unwrap_or(now.saturating_add(resolve_timeout_ms));
        // An empty name sorts first.
        let has_empty_name = |mut pairs: LabelIter<'_>| pairs.next().is_some_and(|(name, _)| name.is_empty());
        if ends_at < starts_at {
            return Err("start time must be before end time".into());
        }
        if labels.is_empty() {
            return Err("at least one label pair required".into());
        }
        if has_empty_name(labels.iter()) {
            return Err(r#"invalid label set: invalid name """#.into());
        }
        if has_empty_name(annotations.iter()) {
            return Err(r#"invalid annotations: invalid name """#.into());
        }
        let fingerprint = fingerprint(&labels);
        Ok(Alert {
            fingerprint,
            labels,
            annotations,
            generator_url,
            starts_at,
            ends_at,
            lapses_at: None,
            updated_at: now,
            is_timeout,
            received_at: now,
            version: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes seconds.
    fn post(now: i64, starts_at: Option<i64>, ends_at: Option<i64>) -> Result<Alert, String> {
        let [starts_at, ends_at] = [starts_at, ends_at].map(|t| t.map(|t| t * 1000));
        PostedAlert { labels: Labels::from_pairs([("a", "b")]), starts_at, ends_at, ..PostedAlert::default() }
            .into_alert(now * 1000, 300_000)
    }

    #[test]
    fn fingerprints_equal_upstreams() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let cases = std::fs::read(shared.join("rules/testdata/hashes.json")).unwrap();
        for case in serde_json::from_slice::<serde_json::Value>(&cases).unwrap()["fingerprint"].as_array().unwrap() {
            let pairs = case["labels"].as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap()));
            assert_eq!(format!("{:016x}", fnv1a(Annotations::from_pairs(pairs).iter())), case["fingerprint"]);
        }
    }

    #[test]
    fn overlapping_alerts_merge_and_others_replace() {
        for (what, old_end, (now, start, end), expected) in [
            ("a resend without times", None, (200, None, None), (100, 500)),
            ("a promised end stays", Some(900), (200, None, None), (100, 900)),
            ("a timeout does not", None, (200, Some(150), Some(250)), (100, 250)),
            ("a resolution ends it", Some(900), (200, None, Some(190)), (100, 190)),
            ("the later resolution wins", Some(180), (200, Some(100), Some(170)), (100, 180)),
            ("it fires anew", Some(180), (200, None, None), (200, 500)),
        ] {
            let merged = post(100, Some(100), old_end).unwrap().merge(post(now, start, end).unwrap());
            assert_eq!((merged.starts_at / 1000, merged.ends_at / 1000), expected, "{what}");
        }
        let from_a_fast_clock = Alert { updated_at: 199_900, ..post(200, Some(100), Some(200)).unwrap() };
        assert_eq!(post(100, Some(100), Some(900)).unwrap().merge(from_a_fast_clock).ends_at, 200_000);
    }

    #[test]
    fn invalid_alerts_are_refused() {
        assert_eq!(post(0, Some(2), Some(1)).unwrap_err(), "start time must be before end time");
        let error =
            |pair| PostedAlert { labels: Labels::from_pairs([pair]), ..PostedAlert::default() }.into_alert(0, 1);
        assert_eq!(error(("a", "")).unwrap_err(), "at least one label pair required");
        assert_eq!(error(("", "b")).unwrap_err(), r#"invalid label set: invalid name """#);
    }

    #[test]
    fn annotations_keep_empty_texts() {
        let annotations = Annotations::from_pairs([("b", "1"), ("a", ""), ("b", "2")]);
        assert_eq!(annotations.iter().collect::<Vec<_>>(), [("a", ""), ("b", "2")]);
        assert_eq!(Annotations::from_canonical(annotations.canonical().into()), Some(annotations));
        assert_eq!(Annotations::from_canonical("\x01a".into()), None);
    }
}
