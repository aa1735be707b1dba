//! Settings whose value is a list. A flag gives it in YAML's flow style.
//!
//! *Invariants:* a list is set whole or not at all.
//!
//! *Not here:* their effect (`ingest::shaping`, `ingest::limits::group_quota`, `blocked`).

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::relabel::{NameScheme, Relabel, RelabelAction};
use crate::value::SettingValue;
use crate::{Limits, syntax};
use metrolith_model::METRIC_NAME;
use metrolith_model::TenantId;

/// Whether a setting is a [`List`], or a mapping that is written in the same way.
pub fn is_list(key: &str) -> bool {
    [
        "metric_relabel_configs",
        "drop_labels",
        "limits_per_label_set",
        "blocked_queries",
        "operator.alertmanager_configuration",
        "operator.kinds",
        "operator.scrape_classes",
    ]
    .contains(&key.trim_start_matches("limits."))
}

pub trait Item: DeserializeOwned {
    /// Validates the item, and computes what follows from its fields.
    fn prepare(&mut self) -> Result<(), String>;
}

#[derive(Debug, Clone)]
pub struct List<T> {
    items: Arc<[T]>,
    written: Arc<[Value]>,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self { items: Arc::default(), written: Arc::default() }
    }
}

impl<T> PartialEq for List<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.written, &other.written) || self.written == other.written
    }
}

impl<T> Deref for List<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

impl<T: Clone> List<T> {
    pub(crate) fn followed_by(&self, other: &Self) -> Self {
        Self {
            items: [&*self.items, &*other.items].concat().into(),
            written: [&*self.written, &*other.written].concat().into(),
        }
    }
}

impl<T: Item> SettingValue for List<T> {
    fn set(&mut self, text: &str) -> Result<(), String> {
        // The text is one line, wherever the list stood in the file.
        let mut items: Vec<T> = syntax::parse(text).map_err(|e| e.trim_start_matches("line 1: ").to_owned())?;
        items.iter_mut().zip(1..).try_for_each(|(item, n)| item.prepare().map_err(|e| format!("entry {n}: {e}")))?;
        *self = Self { items: items.into(), written: syntax::parse::<Vec<Value>>(text)?.into() };
        Ok(())
    }

    fn show(&self) -> String {
        if self.is_empty() { String::new() } else { Value::from(&*self.written).to_string() }
    }

    fn kind(&self) -> &'static str {
        "list"
    }
}

impl Item for Relabel {
    fn prepare(&mut self) -> Result<(), String> {
        if matches!(self.action, RelabelAction::Keep | RelabelAction::Drop) && self.source_labels.is_empty() {
            return Err("without source_labels, the rule drops all series or none".into());
        }
        self.validate_strictly(NameScheme::Utf8)
    }
}

/// A label to drop.
impl Item for String {
    fn prepare(&mut self) -> Result<(), String> {
        if self.contains(',') {
            return Err("give each label an entry of its own, as in [a, b]".into());
        }
        if self == METRIC_NAME { Err("a series needs its metric name".into()) } else { Ok(()) }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelSetLimit {
    #[serde(default)]
    pub label_set: BTreeMap<String, String>,
    pub limits: SeriesLimit,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeriesLimit {
    pub max_series: u64,
}

impl Item for LabelSetLimit {
    fn prepare(&mut self) -> Result<(), String> {
        let has_empty = self.label_set.iter().any(|(name, value)| name.is_empty() || value.is_empty());
        if has_empty { Err("label_set has an empty name or value".into()) } else { Ok(()) }
    }
}

/// Holds the tenant while a series is relabelled. A rule that changes it moves the series.
pub const META_TENANT_LABEL: &str = "__meta_tenant_id";

impl Limits {
    pub fn has_shaping(&self) -> bool {
        !(self.metric_relabel_configs.is_empty() && self.drop_labels.is_empty())
    }

    pub fn has_group_limits(&self) -> bool {
        self.max_global_series_per_metric > 0 || !self.limits_per_label_set.is_empty()
    }

    /// `metric_relabel_configs` and `drop_labels` as one list. As in Mimir, the former see the tenant in a label.
    pub fn shaping_rules(&self, tenant: &TenantId) -> Vec<Relabel> {
        self.rules_ending_with(tenant, removal_of(META_TENANT_LABEL))
    }

    /// Like [`Self::shaping_rules`], but a series that they move keeps its new tenant in [`META_TENANT_LABEL`].
    pub fn moving_rules(&self, tenant: &TenantId) -> Vec<Relabel> {
        let remove_own = Relabel {
            source_labels: vec![META_TENANT_LABEL.into()],
            regex: regex::escape(tenant.as_str()),
            target_label: META_TENANT_LABEL.into(),
            replacement: String::new(),
            ..Relabel::default()
        };
        self.rules_ending_with(tenant, remove_own)
    }

    fn rules_ending_with(&self, tenant: &TenantId, last: Relabel) -> Vec<Relabel> {
        let mut rules = Vec::from_iter(self.metric_relabel_configs.iter().cloned());
        if !rules.is_empty() {
            // A tenant's name has no `$`.
            let set = Relabel {
                target_label: META_TENANT_LABEL.into(),
                replacement: tenant.to_string(),
                ..Relabel::default()
            };
            rules.insert(0, set);
            rules.push(last);
        }
        rules.extend(self.dropping_rules());
        rules
    }

    /// `drop_labels` as rules.
    pub fn dropping_rules(&self) -> Vec<Relabel> {
        self.drop_labels.iter().map(|name| removal_of(name)).collect()
    }
}

fn removal_of(name: &str) -> Relabel {
    Relabel { action: RelabelAction::LabelDrop, regex: regex::escape(name), ..Relabel::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_cannot_do_what_they_seem_to_are_errors() {
        let mut limits = Limits::default();
        assert!(limits.metric_relabel_configs.set("[{action: keep, regex: a}]").unwrap_err().contains("source_labels"));
        assert!(limits.drop_labels.set("['a, b']").unwrap_err().contains("of its own"));
        assert!(limits.blocked_queries.set("[{pattern: '.*a'}]").unwrap_err().contains("regex: true"));
    }
}
