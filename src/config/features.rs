//! Optional PromQL features, named as in Prometheus' `--enable-feature`.
//!
//! *Invariants:* an unknown name is rejected with a suggestion; names of always-on features are accepted.
//!
//! *Not here:* what the features do (`promql`).

use crate::value::{LIST_SEPARATOR, SettingValue};

/// An optional PromQL feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Functions and aggregations marked as experimental.
    ExperimentalFunctions,
    /// Duration expressions: always on.
    DurationExpressions,
    /// `anchored` and `smoothed`.
    ExtendedRangeSelectors,
    /// `fill`, `fill_left`, `fill_right`.
    FillModifiers,
    /// Metric names are removed at the end of a query instead of by each operation.
    DelayedNameRemoval,
    /// Samples are counted per step when a request has `stats=all`.
    PerStepStats,
    /// Start timestamps are used to detect counter resets.
    UseStartTimestamps,
    /// `__type__` distinguishes counters from gauges.
    TypeAndUnitLabels,
}

/// Every feature with its name.
pub const FEATURES: [(Feature, &str); 8] = [
    (Feature::ExperimentalFunctions, "promql-experimental-functions"),
    (Feature::DurationExpressions, "promql-duration-expr"),
    (Feature::ExtendedRangeSelectors, "promql-extended-range-selectors"),
    (Feature::FillModifiers, "promql-binop-fill-modifiers"),
    (Feature::DelayedNameRemoval, "promql-delayed-name-removal"),
    (Feature::PerStepStats, "promql-per-step-stats"),
    (Feature::UseStartTimestamps, "use-start-timestamps"),
    (Feature::TypeAndUnitLabels, "type-and-unit-labels"),
];

/// The set of enabled features.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Features(u8);

impl Features {
    pub fn has(self, feature: Feature) -> bool {
        self.0 & (1 << feature as u8) != 0
    }

    /// Returns this set with `feature` added.
    pub fn with(self, feature: Feature) -> Self {
        Self(self.0 | 1 << feature as u8)
    }
}

impl SettingValue for Features {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let mut features = Self::default();
        for name in text.split([',', LIST_SEPARATOR]).map(str::trim).filter(|name| !name.is_empty()) {
            let known = FEATURES.iter().find(|(_, n)| *n == name);
            features = features.with(known.ok_or_else(|| unknown_feature_message(name))?.0);
        }
        *self = features;
        Ok(())
    }

    fn show(&self) -> String {
        let enabled = FEATURES.iter().filter(|(feature, _)| self.has(*feature));
        enabled.map(|(_, name)| *name).collect::<Vec<_>>().join(",")
    }

    fn kind(&self) -> &'static str {
        "list of features"
    }
}

fn unknown_feature_message(name: &str) -> String {
    let similarity = |known: &str| strsim::normalized_damerau_levenshtein(name, known);
    let best = FEATURES.iter().map(|(_, known)| (similarity(known), known)).max_by(|a, b| a.0.total_cmp(&b.0));
    match best {
        Some((score, known)) if score >= 0.55 => format!("unknown feature {name:?}, did you mean {known:?}?"),
        _ => format!("unknown feature {name:?}, expected one of {}", FEATURES.map(|(_, known)| known).join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_names_round_trip() {
        for (feature, name) in FEATURES {
            let mut features = Features::default();
            features.set(name).unwrap();
            assert_eq!((features, features.show().as_str()), (Features::default().with(feature), name));
        }
        let mut features = Features::default();
        features.set("type-and-unit-labels, promql-per-step-stats").unwrap();
        assert_eq!(features.show(), "promql-per-step-stats,type-and-unit-labels");
        features.set("").unwrap();
        assert_eq!(features, Features::default());
    }

    #[test]
    fn an_unknown_feature_is_rejected_with_a_suggestion() {
        let mut features = Features::default();
        let message = features.set("promql-delayed-name-removals").unwrap_err();
        assert!(message.ends_with("did you mean \"promql-delayed-name-removal\"?"), "{message}");
        let message = features.set("agent").unwrap_err();
        assert!(message.contains("expected one of promql-experimental-functions, "), "{message}");
        assert_eq!(features, Features::default());
    }
}
