//! Relabelling of alerts and targets.
//!
//! *Invariants:* the semantics are those of Prometheus. An empty value removes the label.
//!
//! *Not here:* the configuration syntax (`config::relabel`).

use md5::{Digest, Md5};

use crate::config::relabel::{Relabel, RelabelAction};
use crate::model::LabelsBuilder;
use crate::model::regexp::{Pattern, Replacer, Template};

/// A compiled list of relabelling rules.
pub(crate) struct Relabeller(Vec<RelabelRule>);

impl Relabeller {
    /// Compiles the rules. Cannot fail for a validated configuration.
    pub(crate) fn new(configs: &[Relabel]) -> Result<Self, String> {
        configs.iter().map(RelabelRule::new).collect::<Result<_, _>>().map(Self)
    }

    /// Applies the rules in order. Returns `false` if the label set is dropped.
    #[must_use]
    pub(crate) fn apply(&self, labels: &mut LabelsBuilder) -> bool {
        self.0.iter().all(|rule| rule.apply(labels))
    }
}

struct RelabelRule {
    config: Relabel,
    pattern: Pattern,
    replacer: Replacer,
    replacement: Template,
    target: Template,
}

impl RelabelRule {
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
    fn apply(&self, labels: &mut LabelsBuilder) -> bool {
        let label_value = |name: &String| labels.get(name);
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
                    set(labels, &name, &text);
                }
            }
            RelabelAction::Lowercase => set(labels, target, &value.to_lowercase()),
            RelabelAction::Uppercase => set(labels, target, &value.to_uppercase()),
            RelabelAction::HashMod => set(labels, target, &hash_mod(&value, self.config.modulus).to_string()),
            RelabelAction::LabelMap => {
                // `build` sorts by name, so that the result is defined if two labels map to one name.
                for (name, value) in labels.build().iter() {
                    if let Some(name) = self.replacer.replace(name, &self.replacement) {
                        set(labels, &name, value);
                    }
                }
            }
            RelabelAction::LabelDrop | RelabelAction::LabelKeep => {
                let keeps_matches = self.config.action == RelabelAction::LabelKeep;
                labels.retain(|name| self.pattern.matches(name) == keeps_matches);
            }
        }
        true
    }
}

/// The last eight bytes of the MD5 hash, modulo `modulus`.
fn hash_mod(value: &str, modulus: u64) -> u64 {
    let hash = Md5::digest(value).into_iter().skip(8).fold(0, |sum, byte| sum << 8 | u64::from(byte));
    hash.checked_rem(modulus).unwrap_or(0)
}

/// Ignores a name that expanded to nothing.
fn set(labels: &mut LabelsBuilder, name: &str, value: &str) {
    if !name.is_empty() {
        labels.set(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Labels;

    fn relabelled(config: Relabel) -> Option<Vec<(String, String)>> {
        let labels = [("a", "x"), ("b", "Y"), ("severity_old", "page")];
        let mut labels = Labels::from_pairs(labels).to_builder();
        let is_kept = Relabeller::new(&[config]).unwrap().apply(&mut labels);
        is_kept.then(|| labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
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
