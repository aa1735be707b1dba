//! Sets aside a [`TENANT_LABEL`] that came with a series or a rule, where it could be mistaken for the true tenant.
//!
//! *Invariants:* no label value is lost.
//!
//! *Not here:* when the label is renamed (`ingest::limits::tenant_label`, `query::storage::federated`, `alerting::notify`).

use crate::{Labels, LabelsBuilder, TENANT_LABEL, TenantId};

/// Mimir's prefix.
const PREFIX: &str = "original_";
/// [`TENANT_LABEL`] once it is set aside.
pub const ORIGINAL_TENANT_LABEL: &str = "original___tenant_id__";

impl Labels {
    /// These labels as a reader of several tenants sees them.
    pub fn with_tenant(&self, tenant: &TenantId) -> Self {
        let mut labels = self.with_tenant_label_renamed();
        labels.set(TENANT_LABEL, tenant.as_str());
        labels.build()
    }

    /// Renames `__tenant_id__` to `original___tenant_id__`. A label that already has the new name gets the prefix too.
    pub fn with_tenant_label_renamed(&self) -> LabelsBuilder {
        let (mut renamed, mut name) = (self.to_builder(), TENANT_LABEL.to_owned());
        renamed.remove(TENANT_LABEL);
        while self.has(&name) {
            let value = self.get(&name);
            name.insert_str(0, PREFIX);
            renamed.set(&name, value);
        }
        renamed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renaming_overwrites_no_label() {
        let labels = Labels::from_pairs([(TENANT_LABEL, "a"), ("original___tenant_id__", "b")]);
        let expected = Labels::from_pairs([("original___tenant_id__", "a"), ("original_original___tenant_id__", "b")]);
        assert_eq!(labels.with_tenant_label_renamed().build(), expected);
        assert_eq!(expected.with_tenant_label_renamed().build(), expected);
    }
}
