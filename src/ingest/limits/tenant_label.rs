//! Keeps a sender or a scraped target from labelling its series as another tenant's.
//!
//! *Invariants:* no sample is dropped. A request without the label costs one search and no allocation.
//!
//! *Not here:* rule results and imports, which keep the label, because groups with `source_tenants` record it. Alerts
//! therefore never trust it (`alerting::notify`).

use metrolith_model::labels::{LabelBounds, LabelIter, series_hash};
use metrolith_model::{Batch, Labels, TENANT_LABEL, TenantId};

fn may_have_tenant_label(batch: &Batch) -> bool {
    // In canonical form, the length precedes the name. That byte is rare, so the search seldom stops to compare.
    let mut name = [TENANT_LABEL.len() as u8; 1 + TENANT_LABEL.len()];
    name[1..].copy_from_slice(TENANT_LABEL.as_bytes());
    memchr::memmem::find(batch.labels.as_bytes(), &name).is_some()
}

/// Renames each [`TENANT_LABEL`] of a batch that names another tenant.
pub(crate) fn rename_foreign_tenant_labels(batch: &mut Batch, bounds: &mut LabelBounds, tenant: &TenantId) {
    if !may_have_tenant_label(batch) {
        return;
    }
    let Batch { labels, series, .. } = batch;
    // Renaming lengthens labels, and an earlier attempt may already have done it.
    *bounds = LabelBounds::UNKNOWN;
    for row in series {
        let pairs = LabelIter::over(&labels[row.labels.start as usize..row.labels.end as usize]);
        if pairs.clone().any(|(name, value)| name == TENANT_LABEL && value != tenant.as_str()) {
            let (renamed, start) = (Labels::from_sorted(pairs).with_tenant_label_renamed().build(), labels.len());
            labels.push_str(renamed.canonical());
            row.labels = start as u32..labels.len() as u32;
            row.hash = series_hash(tenant.as_str(), renamed.canonical());
        }
    }
}
