//! Targets, as every source of discovery yields them.

use crate::model::{Labels, LabelsBuilder};

/// The label with a target's `host:port`.
pub(crate) const ADDRESS_LABEL: &str = "__address__";

/// The targets of one static list or DNS name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TargetGroup {
    pub(super) common_labels: Labels,
    pub(super) targets: Vec<Labels>,
}

impl TargetGroup {
    /// The labels of each target. Its own take precedence over those of the group.
    pub(crate) fn targets(&self) -> impl Iterator<Item = LabelsBuilder> {
        self.targets.iter().map(|target| {
            let mut labels = self.common_labels.to_builder();
            for (name, value) in target.iter() {
                labels.set(name, value);
            }
            labels
        })
    }
}
