//! Relabelling of alerts and Alertmanager addresses.
//!
//! *Invariants:* the semantics are those of Prometheus. An empty value removes the label.
//!
//! *Not here:* the configuration syntax (`config::alerting`).

use std::collections::BTreeMap;

use md5::{Digest, Md5};

use crate::config::alerting::{Relabel, RelabelAction};
use crate::model::regexp::{Pattern, Replacer, Template};

/// A mutable label set.
pub(crate) type LabelMap = BTreeMap<String, String>;

/// A compiled relabelling rule.
pub(crate) struct RelabelRule {
    config: Relabel,
    pattern: Pattern,
    replacer: Replacer,
    replacement: Template,
    target: Template,
}

impl RelabelRule {
    /// Compiles the rules. Cannot fail for a validated configuration.
    pub(crate) fn compile_all(configs: &[Relabel]) -> Result<Vec<Self>, String> {
        configs.iter().map(Self::new).collect()
    }

    fn new(config: &Relabel) -> Result<Self, String> {
        let regex_error = |e| format!("regex: {e}");
        let replacer = Replacer::new(&config.regex).map_err(regex_error)?;
        Ok(Self {
            pattern: Pattern::new(&config.regex).map_err(regex_error)?,
            replacement: replacer.template(&config.replacement),
            target: replacer.template(&config.target_label),
            replacer,
            config: config.clone(),
        })
    }

    /// Applies the rule. Returns `false` if the label set is dropped.
    fn apply(&self, labels: &mut LabelMap) -> bool {
        let label_value = |name: &String| labels.get(name).map_or("", String::as_str);
        let value = self.config.source_labels.iter().map(label_value).collect::<Vec<_>>().join(&self.config.separator);
        let target = &self.config.target_label;
        match self.config.action {
            RelabelAction::Keep => return self.pattern.matches(&value),
            RelabelAction::Drop => return !self.pattern.matches(&value),
            RelabelAction::KeepEqual => return label_value(target) == value,
            RelabelAction::DropEqual => return label_value(target) != value,
            RelabelAction::Replace => {
                let name = self.replacer.replace(&value, &self.target);
                if let Some((name, text)) = name.zip(self.replacer.replace(&value, &self.replacement)) {
                    set(labels, name, text);
                }
            }
            RelabelAction::Lowercase => set(labels, target.clone(), value.to_lowercase()),
            RelabelAction::Uppercase => set(labels, target.clone(), value.to_uppercase()),
            RelabelAction::HashMod => set(labels, target.clone(), hash_mod(&value, self.config.modulus).to_string()),
            RelabelAction::LabelMap => {
                let renamed = |(name, value): (&String, &String)| {
                    Some((self.replacer.replace(name, &self.replacement)?, value.clone()))
                };
                let new: Vec<(String, String)> = labels.iter().filter_map(renamed).collect();
                new.into_iter().for_each(|(name, value)| set(labels, name, value));
            }
            RelabelAction::LabelDrop => labels.retain(|name, _| !self.pattern.matches(name)),
            RelabelAction::LabelKeep => labels.retain(|name, _| self.pattern.matches(name)),
        }
        true
    }
}

/// The last eight bytes of the MD5 hash, modulo `modulus`.
fn hash_mod(value: &str, modulus: u64) -> u64 {
    let hash = Md5::digest(value).into_iter().skip(8).fold(0, |sum, byte| sum << 8 | u64::from(byte));
    hash.checked_rem(modulus).unwrap_or(0)
}

fn set(labels: &mut LabelMap, name: String, value: String) {
    if value.is_empty() {
        labels.remove(&name);
    } else if !name.is_empty() {
        labels.insert(name, value);
    }
}

/// Applies the rules in order. Returns `None` if the label set is dropped.
pub(crate) fn relabel(rules: &[RelabelRule], mut labels: LabelMap) -> Option<LabelMap> {
    rules.iter().all(|rule| rule.apply(&mut labels)).then_some(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relabelled(config: Relabel) -> Option<Vec<(String, String)>> {
        let labels = [("a", "x"), ("b", "Y"), ("severity_old", "page")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        relabel(&RelabelRule::compile_all(&[config]).unwrap(), labels).map(|labels| labels.into_iter().collect())
    }

    #[test]
    fn relabelling_matches_prometheus() {
        let config = |names: &[&str], regex: &str, action| Relabel {
            source_labels: names.iter().map(|name| (*name).to_owned()).collect(),
            regex: regex.into(),
            action,
            target_label: "t".into(),
            ..Relabel::default()
        };
        let get = |labels: Option<Vec<(String, String)>>, name: &str| {
            labels?.into_iter().find(|(n, _)| n == name).map(|(_, v)| v)
        };
        let joined = relabelled(config(&["a", "b"], "(.*);(.*)", RelabelAction::Replace));
        assert_eq!(get(joined, "t").as_deref(), Some("x"));
        assert!(
            relabelled(config(&["a"], "y", RelabelAction::Keep)).is_none()
                && relabelled(config(&["a"], "x", RelabelAction::Drop)).is_none()
        );
        assert!(relabelled(config(&["a"], "x|y", RelabelAction::Keep)).is_some());
        assert_eq!(get(relabelled(config(&["b"], ".*", RelabelAction::Lowercase)), "t").as_deref(), Some("y"));
        assert_eq!(
            get(relabelled(config(&[], "(.*)_old", RelabelAction::LabelMap)), "severity").as_deref(),
            Some("page")
        );
        assert_eq!(relabelled(config(&[], "a|b", RelabelAction::LabelDrop)).unwrap().len(), 1);
        assert_eq!(relabelled(config(&[], "a|b", RelabelAction::LabelKeep)).unwrap().len(), 2);
        let hash_mod_config = Relabel { modulus: 1000, ..config(&["a", "b"], "(.*)", RelabelAction::HashMod) };
        assert_eq!(get(relabelled(hash_mod_config), "t").as_deref(), Some("725"));
        let empty_replacement = Relabel { target_label: "a".into(), replacement: String::new(), ..Relabel::default() };
        assert_eq!(relabelled(empty_replacement).unwrap().len(), 2, "an empty value removes the label");
    }
}
