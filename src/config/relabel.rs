//! Relabelling rules, in the format of Prometheus' `relabel_config`.
//!
//! *Invariants:* as in Prometheus, a key without a value is empty, and does not have its default.
//!
//! *Not here:* applying them (`relabel`).

use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};

use crate::inline::with_defaults;
use metrolith_model::labels::is_legacy_label_name;
use metrolith_model::regexp::Pattern;

/// Which metric and label names are valid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameScheme {
    #[default]
    Utf8,
    Legacy,
}

impl NameScheme {
    pub fn allows_label(self, name: &str) -> bool {
        match self {
            Self::Utf8 => !name.is_empty(),
            Self::Legacy => is_legacy_label_name(name),
        }
    }

    /// Like [`Self::allows_label`], for a name that may refer to capture groups.
    fn allows_template(self, template: &str) -> bool {
        self.allows_label(
            &template.replace("${", "_").replacen('}', "_", template.matches("${").count()).replace('$', "_"),
        )
    }
}

with_defaults! {
    /// One relabelling rule, as in Prometheus' `relabel_config`.
    pub struct Relabel {
        /// Labels whose values are joined to form the source value.
        pub source_labels: Vec<String>,
        /// Separator between the joined values.
        pub separator: String = ";".into(),
        /// Pattern that must match the entire source value.
        pub regex: String = "(.*)".into(),
        /// The label that is set.
        pub target_label: String,
        /// The value written to the target label.
        pub replacement: String = "$1".into(),
        /// Modulus of the `hashmod` action.
        pub modulus: u64,
        #[serde(deserialize_with = "action")]
        pub action: RelabelAction = RelabelAction::Replace,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RelabelAction {
    /// Sets the target label to the replacement.
    Replace,
    /// Drops label sets that do not match.
    Keep,
    /// Drops label sets that match.
    Drop,
    /// Drops label sets whose target label differs from the source value.
    KeepEqual,
    /// Drops label sets whose target label equals the source value.
    DropEqual,
    /// Copies labels whose names match.
    LabelMap,
    /// Removes labels whose names match.
    LabelDrop,
    /// Removes labels whose names do not match.
    LabelKeep,
    /// Sets the target label to the source value in lower case.
    Lowercase,
    /// Sets the target label to the source value in upper case.
    Uppercase,
    /// Sets the target label to the hash of the source value, modulo `modulus`.
    HashMod,
}

impl RelabelAction {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Relabel {
    /// Whether the rule does more than keep or drop whole series.
    pub fn changes_labels(&self) -> bool {
        use RelabelAction::{Drop, DropEqual, Keep, KeepEqual};
        !matches!(self.action, Keep | Drop | KeepEqual | DropEqual)
    }

    /// Validates strictly. An error names the rule.
    pub fn validate_all(rules: &[Self], names: NameScheme) -> Result<(), String> {
        rules
            .iter()
            .zip(1..)
            .try_for_each(|(rule, n)| rule.validate_strictly(names).map_err(|e| format!("rule {n}: {e}")))
    }

    /// Also rejects, as Prometheus does, what earlier releases accepted in `alerting`: invalid names, and fields that
    /// the action ignores.
    pub fn validate_strictly(&self, names: NameScheme) -> Result<(), String> {
        use RelabelAction as Action;
        if let Some(reason) = self.validation_error() {
            return Err(reason);
        }
        let bare = Self { action: self.action, ..Self::default() };
        let Self { source_labels, target_label, regex, .. } = self.clone();
        let (is_valid, requirement) = match self.action {
            Action::Keep | Action::Drop => return Ok(()),
            Action::LabelDrop | Action::LabelKeep => (*self == Self { regex, ..bare }, "takes only regex"),
            Action::LabelMap => (names.allows_template(&self.replacement), "needs a valid label name in replacement"),
            Action::Replace => (names.allows_template(&target_label), "needs a valid label name in target_label"),
            _ if !names.allows_label(&target_label) => (false, "needs a valid label name in target_label"),
            Action::HashMod => return Ok(()),
            Action::Lowercase | Action::Uppercase => (self.replacement == bare.replacement, "takes no replacement"),
            Action::KeepEqual | Action::DropEqual => {
                (*self == Self { source_labels, target_label, ..bare }, "takes only source_labels and target_label")
            }
        };
        if is_valid { Ok(()) } else { Err(format!("the action {} {requirement}", self.action.name())) }
    }

    pub(crate) fn validation_error(&self) -> Option<String> {
        let needs_target_label = matches!(
            self.action,
            RelabelAction::Replace
                | RelabelAction::KeepEqual
                | RelabelAction::DropEqual
                | RelabelAction::Lowercase
                | RelabelAction::Uppercase
                | RelabelAction::HashMod
        );
        if needs_target_label && self.target_label.is_empty() {
            return Some(format!("relabel configuration for {:?} action requires 'target_label' value", self.action));
        }
        if self.action == RelabelAction::HashMod && self.modulus == 0 {
            return Some("relabel configuration for hashmod requires non-zero modulus".into());
        }
        Pattern::new(&self.regex).err().map(|e| format!("regex: {e}"))
    }
}

/// Parses an action case-insensitively, as Prometheus does.
fn action<'de, D: Deserializer<'de>>(de: D) -> Result<RelabelAction, D::Error> {
    RelabelAction::deserialize(String::deserialize(de)?.to_lowercase().into_deserializer())
}
