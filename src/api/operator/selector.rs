//! Kubernetes' label selectors, as objects write them.
//!
//! *Not here:* the relabelling rules that apply one to targets (`relabelling`).

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Selector {
    pub match_labels: BTreeMap<String, String>,
    pub match_expressions: Vec<Expression>,
}

#[derive(Deserialize)]
pub(super) struct Expression {
    pub key: String,
    pub operator: Relation,
    #[serde(default)]
    pub values: Vec<String>,
}

#[derive(Deserialize)]
pub(super) enum Relation {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Selector {
    pub(super) fn matches(&self, labels: &[(&str, &str)]) -> bool {
        let has = |key: &str, value: &str| labels.contains(&(key, value));
        let holds = |Expression { key, operator, values }: &Expression| match operator {
            Relation::In => values.iter().any(|value| has(key, value)),
            Relation::NotIn => !values.iter().any(|value| has(key, value)),
            Relation::Exists => labels.iter().any(|(name, _)| name == key),
            Relation::DoesNotExist => labels.iter().all(|(name, _)| name != key),
        };
        self.match_labels.iter().all(|(key, value)| has(key, value)) && self.match_expressions.iter().all(holds)
    }

    /// As `kubectl -l` takes it.
    pub(super) fn text(&self) -> String {
        let expressions = self.match_expressions.iter().map(|Expression { key, operator, values }| match operator {
            Relation::In => format!("{key} in ({})", values.join(",")),
            Relation::NotIn => format!("{key} notin ({})", values.join(",")),
            Relation::Exists => key.clone(),
            Relation::DoesNotExist => format!("!{key}"),
        });
        let labels = self.match_labels.iter().map(|(key, value)| format!("{key}={value}"));
        Vec::from_iter(labels.chain(expressions)).join(",")
    }
}
