//! Retention: how long a tenant keeps each series, as raw samples and as rollups.
//!
//! *Terms:* a *keep* is a retention period in milliseconds; [`FOREVER`] if the series never expires. The settings that
//! end in `_1h` apply to rollups, which hold hourly summaries.
//!
//! *Invariants:* the first rule that matches a series decides, and `retention` applies to all other series. Rollups
//! are never kept shorter than raw samples.
//!
//! *Not here:* removing data (`compact`), rejecting expired samples (`ingest::limits::admit`).

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use crate::Limits;
use crate::value::SettingValue;
use metrolith_model::cold::ColdSort;
use metrolith_model::matcher::all_match;
use metrolith_model::promql::parse_selector;
use metrolith_model::time::{DAY_MS, WINDOW_MS, format_duration_ms};
use metrolith_model::{Labels, Matcher};

const FOREVER: i64 = i64::MAX;

/// A block spans at most an eighth of the shortest keep of its series. A block expires as a whole, so this bounds how
/// long its oldest samples outlive their retention.
const KEEP_PER_BLOCK: i64 = 8;

pub(crate) const MIN_SIZE_BYTES: u64 = 1 << 20;
const SYNTAX: &str = "expected a list such as [{match: '{env=\"dev\"}', keep: 30d}], with the selector in quotes";

/// The retention of the series that match a selector.
#[derive(Debug, Clone, PartialEq)]
struct RetentionRule {
    selector: String,
    matchers: Vec<Matcher>,
    keep: Duration,
    /// Zero if it is not set; see [`Limits::keep_1h`].
    keep_1h: Duration,
}

/// The value of `retention_rules`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RetentionRules(Vec<RetentionRule>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleText {
    r#match: String,
    keep: Value,
    keep_1h: Option<Value>,
}

impl RetentionRule {
    fn parse(text: Value) -> Result<Self, String> {
        let text = RuleText::deserialize(text).map_err(|e| format!("{e}; {SYNTAX}"))?;
        let matchers = parse_selector(&text.r#match).map_err(|e| format!("match: {e}"))?;
        if matchers.is_empty() {
            return Err("match: the selector is empty; use limits.retention for all series".to_owned());
        }
        let duration = |name: &str, value: &Value| {
            let (mut duration, text) =
                (Duration::ZERO, value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            duration.set(&text).map(|()| duration).map_err(|e| format!("{name}: {e}"))
        };
        let keep = duration("keep", &text.keep)?;
        let keep_1h = text.keep_1h.map_or(Ok(Duration::ZERO), |value| duration("keep_1h", &value))?;
        check_keep(keep).map_err(|e| format!("keep {e}"))?;
        check_rollup_keep(keep, keep_1h).map_err(|e| format!("keep_1h {e}"))?;
        Ok(Self { selector: text.r#match, matchers, keep, keep_1h })
    }
}

/// Rejects a retention shorter than a head window, because samples stay in memory for that long anyway.
fn check_keep(keep: Duration) -> Result<(), &'static str> {
    if keep_ms(keep) < WINDOW_MS { Err("must be 0s, which keeps samples for ever, or at least 2h") } else { Ok(()) }
}

fn check_rollup_keep(raw: Duration, rollups: Duration) -> Result<(), &'static str> {
    let is_valid = rollups.is_zero() || keep_ms(rollups) >= keep_ms(raw);
    if is_valid {
        Ok(())
    } else {
        Err("must not be shorter than the retention of raw samples, where 0s means for ever")
    }
}

fn keep_ms(keep: Duration) -> i64 {
    i64::try_from(keep.as_millis()).ok().filter(|ms| *ms > 0).unwrap_or(FOREVER)
}

/// The keep of raw samples or of rollups, given both retention settings. Zero for `rollups` means the same as `raw`.
fn keep_of((raw, rollups): (Duration, Duration), is_rollup: bool) -> i64 {
    keep_ms(if is_rollup && !rollups.is_zero() { rollups } else { raw })
}

impl SettingValue for RetentionRules {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let rules: Vec<Value> = match text.trim() {
            "" => Vec::new(),
            text => crate::syntax::parse(text).map_err(|_| format!("{SYNTAX}, got {text:?}"))?,
        };
        let parse =
            |(at, rule): (usize, Value)| RetentionRule::parse(rule).map_err(|e| format!("rule {}: {e}", at + 1));
        self.0 = rules.into_iter().enumerate().map(parse).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn show(&self) -> String {
        let rule =
            |r: &RetentionRule| json!({ "match": r.selector, "keep": r.keep.show(), "keep_1h": r.keep_1h.show() });
        if self.0.is_empty() { String::new() } else { Value::from_iter(self.0.iter().map(rule)).to_string() }
    }

    fn kind(&self) -> &'static str {
        "list"
    }
}

impl Limits {
    /// Returns the name of an invalid setting and the reason.
    pub(crate) fn check_retention(&self) -> Result<(), (&'static str, &'static str)> {
        if (1..MIN_SIZE_BYTES).contains(&self.retention_size.0) {
            return Err(("retention_size", "must be 0, which is unlimited, or at least 1MiB: is the unit missing?"));
        }
        check_keep(self.retention).map_err(|e| ("retention", e))?;
        check_rollup_keep(self.retention, self.retention_1h).map_err(|e| ("retention_1h", e))?;
        match self.rollups || !self.rollups_outlive_raw() {
            true => Ok(()),
            false => Err(("rollups", "must be true if retention_1h or keep_1h is set")),
        }
    }

    /// A rule's retention of rollups: its own, or else `retention_1h` if that is set and longer than `keep`. Zero means
    /// as long as `keep`.
    fn keep_1h(&self, rule: &RetentionRule) -> Duration {
        let inherits = rule.keep_1h.is_zero() && self.rollups && keep_ms(self.retention_1h) > keep_ms(rule.keep);
        if inherits { self.retention_1h } else { rule.keep_1h }
    }

    /// The retention of raw samples and of rollups: one pair for each rule, and a last one for all other series.
    fn periods(&self) -> impl Iterator<Item = (Duration, Duration)> {
        self.retention_rules
            .0
            .iter()
            .map(|rule| (rule.keep, self.keep_1h(rule)))
            .chain([(self.retention, self.retention_1h)])
    }

    /// The selector of each item of [`Self::periods`].
    fn selectors(&self) -> impl Iterator<Item = Option<&str>> {
        self.retention_rules.0.iter().map(|rule| Some(rule.selector.as_str())).chain([None])
    }

    /// Each rule's selector with the time for which anything of its series is kept, and last `None` for all others.
    pub fn keeps_by_selector(&self) -> impl Iterator<Item = (Option<&str>, i64)> {
        self.selectors().zip(self.periods().map(|periods| keep_of(periods, true)))
    }

    /// The retention in effect for each rule and for all other series, as the API shows it.
    pub fn describe_retention(&self) -> Value {
        let rows = self.selectors().zip(self.periods()).map(|(selector, (raw, rollups))| {
            let rollups = self.writes_rollups().then(|| if rollups.is_zero() { raw } else { rollups });
            json!({"match": selector, "samples": raw.show(), "rollups": rollups.map(|keep| keep.show())})
        });
        rows.collect()
    }

    /// The matchers of all retention rules.
    pub fn retention_matchers(&self) -> impl Iterator<Item = &Matcher> {
        self.retention_rules.0.iter().flat_map(|rule| &rule.matchers)
    }

    /// The distinct keeps of the tenant's series, ascending.
    pub fn keeps(&self, is_rollup: bool) -> Vec<i64> {
        let mut keeps: Vec<i64> = self.periods().map(|periods| keep_of(periods, is_rollup)).collect();
        keeps.cold_sort();
        keeps.dedup();
        keeps
    }

    /// The age in milliseconds at which all series have expired; `None` if some never do.
    pub fn longest_keep_ms(&self, is_rollup: bool) -> Option<i64> {
        self.periods().map(|periods| keep_of(periods, is_rollup)).max().filter(|keep| *keep != FOREVER)
    }

    /// The age in milliseconds at which the raw samples and rollups of all series have expired; `None` if some never
    /// do.
    pub fn retention_ms(&self) -> Option<i64> {
        self.longest_keep_ms(true)
    }

    /// Whether any samples expire.
    pub fn has_retention(&self) -> bool {
        self.retention_size.0 > 0 || self.periods().any(|(raw, _)| !raw.is_zero())
    }

    /// Whether the rollups of any series are kept longer than its raw samples.
    pub fn rollups_outlive_raw(&self) -> bool {
        self.periods().any(|periods| keep_of(periods, true) > keep_of(periods, false))
    }

    /// Whether the compactor writes rollups. It does not if all data expires within days, which raw blocks serve well.
    pub fn writes_rollups(&self) -> bool {
        self.rollups
            && (self.rollups_outlive_raw() || self.retention_ms().is_none_or(|ms| ms / KEEP_PER_BLOCK >= DAY_MS))
    }

    /// Whether a series' raw samples or rollups have expired at this age.
    pub fn is_expired(&self, labels: &Labels, is_rollup: bool, age_ms: i64) -> bool {
        let rule = self.retention_rules.0.iter().find(|rule| all_match(&rule.matchers, labels.canonical()));
        let periods = rule.map_or((self.retention, self.retention_1h), |rule| (rule.keep, self.keep_1h(rule)));
        age_ms > keep_of(periods, is_rollup)
    }

    /// The item of [`Self::keeps_by_selector`] that applies to a label set in canonical form.
    pub fn keep_of_series(&self, canonical: &str) -> (Option<&str>, i64) {
        let rules = &self.retention_rules.0;
        let at = rules.iter().position(|rule| all_match(&rule.matchers, canonical)).unwrap_or(rules.len());
        self.keeps_by_selector().nth(at).unwrap_or((None, FOREVER))
    }

    /// A hash that identifies which retention rules have expired at this age. The compactor tags blocks with it, so
    /// that it applies these rules only once. `None` if no series or all series have expired.
    pub fn expiry_mark(&self, is_rollup: bool, age_ms: i64) -> Option<u64> {
        if self.retention_rules.0.is_empty() {
            return None;
        }
        let keeps = self.keeps(is_rollup);
        let expired = keeps.iter().take_while(|keep| age_ms > **keep).count();
        let mark = || xxh3_64(format!("{expired} {} {}", self.retention.show(), self.periods_fingerprint()).as_bytes());
        (1..keeps.len()).contains(&expired).then(mark)
    }

    /// A hash of all retention settings, so that nodes can compare them. 0 without rules, a size, and rollups that
    /// outlive raw samples, because [`Limits::retention_ms`] then describes the retention fully.
    pub fn retention_fingerprint(&self) -> u64 {
        self.periods_fingerprint().wrapping_add(self.retention_size.0.wrapping_mul(2))
    }

    fn periods_fingerprint(&self) -> u64 {
        if self.retention_rules.0.is_empty() && !self.rollups_outlive_raw() {
            return 0;
        }
        // Earlier releases take a missing `keep_1h` for `keep`. Hashing the effective value makes them disagree with
        // this node, so they expire nothing that it would keep.
        let effective = |rule: &RetentionRule| RetentionRule { keep_1h: self.keep_1h(rule), ..rule.clone() };
        let rules = RetentionRules(self.retention_rules.0.iter().map(effective).collect());
        xxh3_64(format!("{} {} {}", self.retention.show(), self.retention_1h.show(), rules.show()).as_bytes())
    }

    /// The maximum time span of a new raw block.
    pub fn longest_block_ms(&self) -> i64 {
        self.block_ms(self.periods().map(|(raw, _)| keep_ms(raw)).min().unwrap_or(FOREVER))
    }

    /// With a size, days expire one by one.
    fn block_ms(&self, keep: i64) -> i64 {
        (keep / KEEP_PER_BLOCK).min(if self.retention_size.0 > 0 { DAY_MS } else { FOREVER })
    }

    /// Pairs of a minimum age and the maximum time span of blocks of that age. Blocks may grow once their short-lived
    /// series have expired.
    pub fn block_lengths(&self, is_rollup: bool) -> Vec<(i64, i64)> {
        let keeps = self.keeps(is_rollup);
        std::iter::once(0).chain(keeps.iter().copied()).zip(keeps.iter().map(|keep| self.block_ms(*keep))).collect()
    }

    /// Formats a retention as in the configuration file.
    pub fn format_retention(ms: Option<i64>) -> String {
        format_duration_ms(ms.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(retention_days: u64, rules: &str) -> Result<Limits, String> {
        let mut limits = Limits { retention: Duration::from_secs(retention_days * 86_400), ..Limits::default() };
        limits.retention_rules.set(rules).map(|()| limits)
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let rules = r#"[{match: 'audit', keep: 0s}, {match: '{env="dev"}', keep: 16d, keep_1h: 80d}]"#;
        let limits = limits(40, rules).unwrap();
        for (metric, env, is_rollup, days, is_expired) in [
            ("audit", "dev", false, 1000, false),
            ("up", "dev", false, 17, true),
            ("up", "dev", true, 79, false),
            ("up", "dev", true, 81, true),
            ("up", "prod", false, 39, false),
            ("up", "prod", true, 41, true),
        ] {
            let labels = Labels::from_pairs([("__name__", metric), ("env", env)]);
            assert_eq!(limits.is_expired(&labels, is_rollup, days * DAY_MS), is_expired, "{labels} after {days} days");
        }
        assert_eq!((limits.retention_ms(), limits.longest_block_ms()), (None, 2 * DAY_MS));
        assert_eq!(limits.block_lengths(false)[..2], [(0, 2 * DAY_MS), (16 * DAY_MS, 5 * DAY_MS)]);
        let marks = [15, 17, 39, 41].map(|days| limits.expiry_mark(false, days * DAY_MS));
        assert!(marks[0].is_none() && marks[1].is_some() && marks[1] == marks[2] && marks[2] != marks[3], "{marks:?}");
        assert_eq!(self::limits(40, &limits.retention_rules.show()), Ok(limits));
    }

    #[test]
    fn an_invalid_rule_is_named() {
        for (rules, message) in [
            ("[{match: up, keep: 30d}, {match: up}]", "rule 2: missing field `keep`"),
            ("[{match: up, keep: 30d, kept: 1d}]", "rule 1: unknown field `kept`"),
            ("[{match: up, keep: 30}]", "rule 1: keep: expected a duration"),
            ("[{match: up, keep: 1h}]", "rule 1: keep must be 0s"),
            ("[{match: up, keep: 0s, keep_1h: 1y}]", "rule 1: keep_1h must not be shorter"),
            ("[{match: 'rate(up)', keep: 1d}]", "rule 1: match: "),
            ("[{match: '{}', keep: 1d}]", "rule 1: match: "),
            ("[{match: {env: dev}, keep: 1d}]", "with the selector in quotes"),
            ("30d", "expected a list"),
        ] {
            let error = limits(0, rules).unwrap_err();
            assert!(error.contains(message), "{rules}: {error}");
        }
    }

    #[test]
    fn a_rule_without_keep_1h_keeps_rollups_for_the_tenants_retention_1h() {
        let with_rule = |rule: &str| Limits {
            retention_1h: Duration::from_secs(100 * 86_400),
            ..limits(30, &format!("[{{match: up, {rule}}}]")).unwrap()
        };
        let up = Labels::from_pairs([("__name__", "up")]);
        for (rule, days) in [("keep: 7d", 100), ("keep: 60d", 100), ("keep: 200d", 200), ("keep: 7d, keep_1h: 7d", 7)] {
            let is_expired = [days, days + 1].map(|days| with_rule(rule).is_expired(&up, true, days * DAY_MS));
            assert_eq!(is_expired, [false, true], "{rule}");
        }
        assert_eq!(with_rule("keep: 0s").retention_ms(), None);
        assert!(limits(30, "[{match: up, keep: 7d}]").unwrap().is_expired(&up, true, 8 * DAY_MS));
        let [implied, explicit] = ["keep: 7d", "keep: 7d, keep_1h: 100d"].map(with_rule);
        assert_eq!(implied.retention_fingerprint(), explicit.retention_fingerprint());
        assert_eq!(Limits { rollups: false, retention: implied.retention_1h, ..implied }.check_retention(), Ok(()));
    }
}
