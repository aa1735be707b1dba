//! Relabelling of alerts, targets and scraped series.
//!
//! *Invariants:* the semantics are those of Prometheus. An empty value removes the label.
//!
//! *Not here:* the configuration syntax (`config::relabel`).

use std::borrow::Cow;

use md5::{Digest, Md5};

use metrolith_config::relabel::{NameScheme, Relabel, RelabelAction};
use metrolith_model::regexp::{Pattern, Replacer, Template};
use metrolith_model::{Labels, LabelsBuilder};

/// A compiled list of relabelling rules.
pub struct Relabeller(Vec<RelabelRule>);

impl Relabeller {
    /// Compiles the rules. Cannot fail for a validated configuration.
    pub fn new(configs: &[Relabel]) -> Result<Self, String> {
        Self::with_names(configs, NameScheme::Utf8)
    }

    /// Like [`Self::new`]. The action `replace` sets only labels that `names` allows.
    pub fn with_names(configs: &[Relabel], names: NameScheme) -> Result<Self, String> {
        configs.iter().map(|config| RelabelRule::new(config, names)).collect::<Result<_, _>>().map(Self)
    }

    /// Like [`Self::new`] for the rules of a request, whose short patterns may compile to large automata.
    pub fn within(configs: &[Relabel], max_bytes: usize) -> Result<Self, String> {
        let (mut rules, mut bytes) = (Vec::new(), 0);
        for config in configs {
            let rule = RelabelRule::new(config, NameScheme::Utf8)?;
            bytes +=
                rule.pattern.heap_bytes() + rule.rewrite.as_ref().map_or(0, |rewrite| rewrite.replacer.heap_bytes());
            if bytes > max_bytes {
                return Err(format!("the regular expressions take more than {max_bytes} bytes"));
            }
            rules.push(rule);
        }
        Ok(Self(rules))
    }

    /// Whether each label set is either dropped or left as it is.
    pub fn only_filters(&self) -> bool {
        use RelabelAction::{Drop, DropEqual, Keep, KeepEqual};
        self.0.iter().all(|rule| matches!(rule.config.action, Keep | Drop | KeepEqual | DropEqual))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the rules in order. Returns `false` if the label set is dropped.
    #[must_use]
    pub fn apply(&self, labels: &mut LabelsBuilder) -> bool {
        self.0.iter().all(|rule| rule.apply(labels))
    }

    /// The labels after the rules; `None` if they are dropped, or none is left.
    pub fn result(&self, labels: &Labels) -> Option<Labels> {
        let mut builder = labels.to_builder();
        self.apply(&mut builder).then(|| builder.build()).filter(|result| !result.is_empty())
    }

    /// Each rule with the labels after it, which are `None` from the rule on that drops them.
    pub fn trace(&self, mut labels: LabelsBuilder) -> impl Iterator<Item = (&Relabel, Option<Labels>)> {
        let mut is_kept = true;
        self.0.iter().map(move |rule| {
            is_kept = is_kept && rule.apply(&mut labels);
            (&rule.config, is_kept.then(|| labels.build()))
        })
    }
}

struct RelabelRule {
    config: Relabel,
    names: NameScheme,
    pattern: Pattern,
    /// Only for the actions that use capture groups: a `keep` list of thousands of metrics needs no automaton.
    rewrite: Option<Rewrite>,
}

struct Rewrite {
    replacer: Replacer,
    replacement: Template,
    /// `None` if `target_label` refers to no group.
    target: Option<Template>,
}

impl RelabelRule {
    fn new(config: &Relabel, names: NameScheme) -> Result<Self, String> {
        let regex_error = |e| format!("regex: {e}");
        let uses_groups = matches!(config.action, RelabelAction::Replace | RelabelAction::LabelMap);
        let replacer = uses_groups.then(|| Replacer::new(&config.regex)).transpose().map_err(regex_error)?;
        let rewrite = replacer.map(|replacer| Rewrite {
            replacement: replacer.template(&config.replacement),
            target: config.target_label.contains('$').then(|| replacer.template(&config.target_label)),
            replacer,
        });
        Ok(Self { pattern: Pattern::new(&config.regex).map_err(regex_error)?, rewrite, names, config: config.clone() })
    }

    /// Applies the rule. Returns `false` if the label set is dropped.
    fn apply(&self, labels: &mut LabelsBuilder) -> bool {
        let value: Cow<'_, str> = match self.config.source_labels.as_slice() {
            [name] => labels.get(name).into(),
            names => names.iter().map(|name| labels.get(name)).collect::<Vec<_>>().join(&self.config.separator).into(),
        };
        let target = self.config.target_label.as_str();
        let change: Option<(Cow<'_, str>, String)> = match self.config.action {
            RelabelAction::Keep => return self.pattern.matches(&value),
            RelabelAction::Drop => return !self.pattern.matches(&value),
            RelabelAction::KeepEqual => return value == labels.get(target),
            RelabelAction::DropEqual => return value != labels.get(target),
            RelabelAction::Replace => self.target_name(&value).zip(self.replacement(&value)),
            RelabelAction::Lowercase => Some((target.into(), value.chars().map(lowercase).collect())),
            RelabelAction::Uppercase => Some((target.into(), value.chars().map(uppercase).collect())),
            RelabelAction::HashMod => Some((target.into(), hash_mod(&value, self.config.modulus).to_string())),
            RelabelAction::LabelMap => {
                self.map_names(labels);
                None
            }
            RelabelAction::LabelDrop | RelabelAction::LabelKeep => {
                let keeps_matches = self.config.action == RelabelAction::LabelKeep;
                labels.retain(|name| self.pattern.matches(name) == keeps_matches);
                None
            }
        };
        if let Some((name, text)) = change.filter(|(name, _)| self.names.allows_label(name)) {
            labels.set(&name, &text);
        }
        true
    }

    fn target_name(&self, value: &str) -> Option<Cow<'_, str>> {
        let rewrite = self.rewrite.as_ref()?;
        match &rewrite.target {
            Some(template) => rewrite.replacer.replace(value, template).map(Cow::Owned),
            None => Some(Cow::Borrowed(self.config.target_label.as_str())),
        }
    }

    fn replacement(&self, value: &str) -> Option<String> {
        // Most values do not match, which the pattern finds out without allocating.
        let rewrite = self.rewrite.as_ref().filter(|_| self.pattern.matches(value))?;
        rewrite.replacer.replace(value, &rewrite.replacement)
    }

    fn map_names(&self, labels: &mut LabelsBuilder) {
        // `build` sorts by name, so that the result is defined if two labels map to one name.
        for (name, value) in labels.build().iter() {
            if let Some(name) = self.replacement(name).filter(|name| !name.is_empty()) {
                labels.set(&name, value);
            }
        }
    }
}

/// The last eight bytes of the MD5 hash, modulo `modulus`.
fn hash_mod(value: &str, modulus: u64) -> u64 {
    let hash = Md5::digest(value).into_iter().skip(8).fold(0, |sum, byte| sum << 8 | u64::from(byte));
    hash.checked_rem(modulus).unwrap_or(0)
}

/// Unicode's simple case mapping, which Go uses: one character for one, whatever its neighbours are.
fn lowercase(c: char) -> char {
    c.to_lowercase().next().unwrap_or(c)
}

/// See [`lowercase`]. `ß` stays, and Greek letters keep their iota subscript.
fn uppercase(c: char) -> char {
    let mut full = c.to_uppercase();
    let simple = match u32::from(c) {
        code @ (0x1f80..=0x1f87 | 0x1f90..=0x1f97 | 0x1fa0..=0x1fa7) => char::from_u32(code + 8),
        code @ (0x1fb3 | 0x1fc3 | 0x1ff3) => char::from_u32(code + 9),
        _ => full.next().filter(|_| full.len() == 0),
    };
    simple.unwrap_or(c)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn labels_of(object: &Value) -> Option<Labels> {
        Some(Labels::from_pairs(object.as_object()?.iter().map(|(name, value)| (name, value.as_str().unwrap()))))
    }

    fn compile(case: &Value) -> Result<Relabeller, String> {
        let names = if case["name_validation"] == "legacy" { NameScheme::Legacy } else { NameScheme::Utf8 };
        let rules: Vec<Relabel> =
            metrolith_config::syntax::parse(&case["rules"].to_string()).map_err(|e| e.to_string())?;
        rules.iter().try_for_each(|rule| rule.validate_strictly(names))?;
        Ok(Relabeller::with_names(&rules, names).unwrap())
    }

    #[test]
    fn recorded_cases_have_the_results_of_prometheus() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let cases = std::fs::read_to_string(shared.join("ingest/testdata/relabel.json")).unwrap();
        for case in serde_json::from_str::<Vec<Value>>(&cases).unwrap() {
            let compiled = compile(&case);
            assert_eq!(compiled.is_err(), case["error"].is_string(), "{case}: {:?}", compiled.err());
            let Ok(relabeller) = compiled else { continue };
            let (mut labels, expected) = (labels_of(&case["input"]).unwrap().to_builder(), labels_of(&case["output"]));
            assert_eq!(relabeller.trace(labels.clone()).last().unwrap().1, expected, "{case}");
            assert_eq!(relabeller.apply(&mut labels).then(|| labels.build()), expected, "{case}");
        }
    }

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

    #[test]
    fn the_patterns_of_a_request_share_one_limit() {
        let rules = vec![Relabel { regex: "[a-c]{500}".into(), target_label: "a".into(), ..Relabel::default() }; 200];
        assert!(Relabeller::within(&rules[..1], 1 << 20).is_ok());
        assert!(Relabeller::within(&rules, 1 << 20).is_err());
    }
}
