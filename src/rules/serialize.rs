//! Serialises rule groups in rule file format, for YAML or JSON requests and responses.
//!
//! *Not here:* reading them (`file`).

use std::collections::BTreeMap;

use serde::Serialize;

use crate::file::{GroupSpec, Rule, RuleKind};
use metrolith_model::time::format_duration_ms;

/// A serialisable rule group. Unset fields are omitted.
#[derive(Debug, Serialize)]
pub struct SerializedGroup<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    interval: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    query_offset: Option<String>,
    #[serde(flatten)]
    offset_fields: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_zero")]
    limit: i64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    align_evaluation_time_on_interval: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    source_tenants: &'a [String],
    rules: Vec<SerializedRule<'a>>,
}

#[derive(Debug, Serialize)]
struct SerializedRule<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    alert: Option<&'a str>,
    expr: &'a str,
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    hold: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_firing_for: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<&'a BTreeMap<String, String>>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(n: &i64) -> bool {
    *n == 0
}

impl<'a> From<&'a GroupSpec> for SerializedGroup<'a> {
    fn from(group: &'a GroupSpec) -> Self {
        Self {
            name: &group.name,
            interval: group.interval_ms.map(format_duration_ms),
            query_offset: group.query_offset_ms.filter(|_| group.offset_fields.is_empty()).map(format_duration_ms),
            offset_fields: &group.offset_fields,
            limit: group.limit,
            labels: &group.labels,
            align_evaluation_time_on_interval: group.is_aligned,
            source_tenants: &group.source_tenants,
            rules: group.rules.iter().map(SerializedRule::from).collect(),
        }
    }
}

impl<'a> From<&'a Rule> for SerializedRule<'a> {
    fn from(rule: &'a Rule) -> Self {
        let duration = |ms: i64| (ms > 0).then(|| format_duration_ms(ms));
        let (record, alert) = match &rule.kind {
            RuleKind::Record(name) => (Some(name.as_str()), None),
            RuleKind::Alert(alert) => (None, Some(alert)),
        };
        Self {
            record,
            alert: alert.map(|alert| alert.name.as_str()),
            expr: &rule.expr,
            hold: alert.and_then(|alert| duration(alert.hold_ms)),
            keep_firing_for: alert.and_then(|alert| duration(alert.keep_firing_ms)),
            labels: &rule.labels,
            annotations: alert.map(|alert| &alert.annotations).filter(|all| !all.is_empty()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::{FileOptions, read, read_posted};
    use metrolith_config::yaml::to_yaml;
    use metrolith_fixtures::shared;

    #[test]
    fn public_mixin_groups_round_trip_through_yaml_and_json() {
        let Some(dir) = shared() else { return };
        let (options, mut count) = (FileOptions { allows_extensions: true, ..FileOptions::default() }, 0);
        for entry in std::fs::read_dir(dir.join("rules/testdata/mixins")).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            for group in read(&text, options).unwrap().groups {
                for text in [
                    to_yaml(&SerializedGroup::from(&group)).unwrap(),
                    serde_json::to_string(&SerializedGroup::from(&group)).unwrap(),
                ] {
                    assert_eq!(read_posted(&text, options).unwrap().groups[0], group, "{text}");
                }
                count += 1;
            }
        }
        assert!(count > 50);
    }
}
