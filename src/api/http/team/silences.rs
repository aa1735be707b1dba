//! Which silences are a team's.
//!
//! *Invariants:* a team's silence matches only what its selectors admit, whichever alerts fire later. Where the matchers
//! do not show that, the silence is not the team's. No pattern of a silence is compiled here.
//!
//! *Not here:* the routes (`alertmanager::silences`).

use std::collections::BTreeSet;

use metrolith_model::cold::Tree;
use metrolith_model::{MatchOp, Matcher, Selectors};
use metrolith_rules::alertmanager::silence::SilenceMatcher;

pub(in crate::http) fn is_within(silence: &[SilenceMatcher], selectors: &Selectors) -> bool {
    selectors.of_alerts().any(|selector| selector.iter().all(|matcher| implies(silence, matcher)))
        || BTreeSet::of(selectors.of_alerts().flatten().map(|matcher| &*matcher.name))
            .into_iter()
            .any(|label| is_divided_by(label, silence, selectors))
}

/// Whether the silence lists values of `label`, and is within some selector for each.
fn is_divided_by(label: &str, silence: &[SilenceMatcher], selectors: &Selectors) -> bool {
    let fitting = selectors.of_alerts().filter(|all| all.iter().all(|m| *m.name == *label || implies(silence, m)));
    let fitting = Vec::from_iter(fitting);
    let is_own = |value: &str| fitting.iter().any(|all| all.iter().all(|m| *m.name != *label || m.matches(value)));
    let mut lists = silence.iter().filter(|own| own.name == label).filter_map(values);
    lists.any(|values| values.iter().map(String::as_str).all(is_own))
}

/// The matchers that make a silence the team's; `None` if no selector fits, or several that cannot be joined.
pub(in crate::http) fn missing_matchers(
    silence: &[SilenceMatcher],
    selectors: &Selectors,
) -> Option<Vec<SilenceMatcher>> {
    let possible = selectors.of_alerts().filter(|selector| !selector.iter().any(|matcher| excludes(silence, matcher)));
    let mut choices =
        Vec::from_iter(possible.map(|selector| Vec::from_iter(selector.iter().filter(|m| !implies(silence, m)))));
    // A silence with all labels of an alert lacks only matchers for labels that the alert does not have.
    let fitting = choices.iter().position(|missing| missing.iter().all(|matcher| matcher.matches_empty()));
    if let Some(chosen) = fitting.or((choices.len() == 1).then_some(0)) {
        return Some(choices.swap_remove(chosen).into_iter().map(stored).collect());
    }
    joined(&choices).filter(|missing| is_within(&[silence, missing.as_slice()].concat(), selectors))
}

/// One list of matchers for choices that differ only in the values of one label, as those of a person in two teams.
fn joined(choices: &[Vec<&Matcher>]) -> Option<Vec<SilenceMatcher>> {
    let is_common = |matcher: &Matcher| choices.iter().all(|choice| choice.iter().any(|other| **other == *matcher));
    let differing: Vec<&Matcher> = choices.iter().flatten().copied().filter(|matcher| !is_common(matcher)).collect();
    let (name, mut patterns) = (differing.first()?.name.to_string(), BTreeSet::<String>::new());
    for matcher in differing {
        let listed = values(&stored(matcher)).filter(|_| *matcher.name == *name)?;
        patterns.extend(listed.iter().map(String::as_str).map(regex::escape));
    }
    let any = SilenceMatcher { name, value: Vec::from_iter(patterns).join("|"), is_regex: true, is_equal: true };
    Some(choices.first()?.iter().copied().filter(|matcher| is_common(matcher)).map(stored).chain([any]).collect())
}

fn implies(silence: &[SilenceMatcher], matcher: &Matcher) -> bool {
    silence.iter().filter(|own| *own.name == *matcher.name).any(|own| {
        *own == stored(matcher) || values(own).is_some_and(|values| values.iter().all(|value| matcher.matches(value)))
    })
}

fn excludes(silence: &[SilenceMatcher], matcher: &Matcher) -> bool {
    silence.iter().filter(|own| *own.name == *matcher.name).any(|own| {
        let Some(listed) = values(&SilenceMatcher { is_equal: true, ..own.clone() }) else { return false };
        if own.is_equal {
            return !listed.iter().any(|value| matcher.matches(value));
        }
        values(&stored(matcher)).is_some_and(|admitted| admitted.iter().all(|value| listed.contains(value)))
    })
}

/// All values that a matcher accepts, if it plainly lists them.
fn values(matcher: &SilenceMatcher) -> Option<Vec<String>> {
    let literal = |pattern: &str| {
        let value = pattern.replace('\\', "");
        let is_plain = pattern.chars().all(|c| c.is_alphanumeric() || "-_".contains(c));
        (is_plain || regex::escape(&value) == pattern).then_some(value)
    };
    match (matcher.is_equal, matcher.is_regex) {
        (false, _) => None,
        (true, false) => Some(vec![matcher.value.clone()]),
        (true, true) => matcher.value.split('|').map(literal).collect(),
    }
}

fn stored(matcher: &Matcher) -> SilenceMatcher {
    // In PromQL a dot also matches a line break. In a silence it does not, so a negation would match more.
    let needs_flag = matcher.op == MatchOp::NotRegex && matcher.value.contains('.');
    SilenceMatcher {
        name: matcher.name.to_string(),
        value: if needs_flag { format!("(?s){}", matcher.value) } else { matcher.value.to_string() },
        is_regex: matches!(matcher.op, MatchOp::Regex | MatchOp::NotRegex),
        is_equal: !matcher.op.is_negative(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use metrolith_model::Labels;

    const VALUES: [&str; 6] = ["", "a", "b", "a|b", "a.*", "a\nb"];

    fn matchers() -> impl Strategy<Value = Vec<Matcher>> {
        let ops = vec![MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
        let parts = (select(vec!["x", "y"]), select(ops), select(vec!["", "a", "b", "a|b", "a.*", r"a\|b", r"\w"]));
        vec(parts.prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap()), 1..3)
    }

    #[test]
    fn a_selector_of_metrics_allows_no_silence() {
        let matcher = Matcher::new("__name__", MatchOp::NotEqual, "secret").unwrap();
        let (silence, selectors) = ([stored(&matcher)], Selectors::new([vec![matcher]]).unwrap());
        assert!(!is_within(&silence, &selectors) && missing_matchers(&silence, &selectors).is_none());
    }

    #[test]
    fn a_silence_may_span_selectors_but_not_negate_them() {
        let selectors = Selectors::new(["a", "b"].map(|team| vec![Matcher::equal("team", team)])).unwrap();
        let silence = |op: MatchOp, value: &str| vec![stored(&Matcher::new("team", op, value).unwrap())];
        assert!(is_within(&silence(MatchOp::Regex, "a|b"), &selectors));
        assert_eq!(missing_matchers(&[], &selectors), Some(silence(MatchOp::Regex, "a|b")));
        assert!(!is_within(&silence(MatchOp::Regex, "a|c"), &selectors));
        assert_eq!(missing_matchers(&silence(MatchOp::NotRegex, "a|b"), &selectors), None);
        assert_eq!(missing_matchers(&silence(MatchOp::NotEqual, "a"), &selectors), Some(silence(MatchOp::Equal, "b")));
    }

    proptest! {
        #[test]
        fn a_silence_of_a_team_matches_no_alert_of_another(selectors in vec(matchers(), 0..3), asked in matchers()) {
            let selectors = Selectors::new(selectors).unwrap();
            let mut silence = Vec::from_iter(asked.iter().map(stored));
            if !is_within(&silence, &selectors) {
                let Some(missing) = missing_matchers(&silence, &selectors) else { return Ok(()) };
                silence.extend(missing);
            }
            prop_assert!(is_within(&silence, &selectors));
            let compiled = Vec::from_iter(silence.iter().map(|matcher| matcher.compile().unwrap()));
            for alert in VALUES.into_iter().flat_map(|x| VALUES.map(|y| Labels::from_pairs([("x", x), ("y", y)]))) {
                let is_muted = compiled.iter().all(|matcher| matcher.matches(alert.get(&matcher.name)));
                prop_assert!(!is_muted || selectors.admit(alert.canonical()));
            }
        }
    }
}
