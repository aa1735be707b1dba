//! A rule group for the notifier's unit tests.

use crate::replicated::definition::{Definition, GroupDefaults, GroupKey, GroupOrigin};
use crate::replicated::state::{RuleGroup, State, StepPosition};
use metrolith_model::TenantId;
use metrolith_promql::ParseOptions;
use metrolith_rules::file::{FileOptions, read};

/// A group with one alerting rule and an interval of 10 s, last evaluated at `slot`.
pub(super) fn at_slot(slot: i64) -> (GroupKey, RuleGroup) {
    let text = r#"groups: [{name: g, rules: [
        {alert: A, expr: up, annotations: {plain: '{{ $value }}', queried: '{{ query "up" }}'}}]}]"#;
    let mut file = read(text, FileOptions::default()).unwrap();
    let defaults = GroupDefaults { interval_ms: 10_000, query_offset_ms: 0 };
    let definition = Definition::new(file.groups.remove(0), defaults, ParseOptions::default()).unwrap();
    let (tenant, origin) = (TenantId::anonymous(), GroupOrigin::File);
    let (key, mut state) = (GroupKey { tenant, origin, namespace: "f".into(), name: "g".into() }, State::default());
    state.define(1, |_| false, vec![(key.clone(), definition)]);
    let mut group = RuleGroup::clone(&state.groups[&key]);
    (group.position, group.rules[0].evaluated_at) = (Some(StepPosition { slot, step: 0 }), Some(slot));
    (key, group)
}
