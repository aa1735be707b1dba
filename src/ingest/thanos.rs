//! Labels series with the Thanos tenant of their sender, as Thanos Receive does.
//!
//! *Invariants:* no label of a series changes.
//!
//! *Not here:* reading the header (`api::http::write::thanos`).

use crate::shaping::{replace_labels, set_labels};
use metrolith_model::labels::{LabelBounds, LabelIter, SeriesHasher};
use metrolith_model::{Batch, Labels, TenantId};

const LABEL: &str = "tenant_id";

/// Adds `tenant_id`. While a label of that name has another value, the name gets the prefix `thanos_`.
pub fn with_tenant(labels: &Labels, thanos_tenant: &str) -> Labels {
    let mut name = LABEL.to_owned();
    while labels.has(&name) && labels.get(&name) != thanos_tenant {
        name.insert_str(0, "thanos_");
    }
    labels.with(&name, thanos_tenant)
}

/// Applies [`with_tenant`] to every series.
pub fn add_tenant(
    tenant: &TenantId,
    (batch, bounds): (&mut Batch, &mut LabelBounds),
    thanos_tenant: &str,
) -> Result<(), String> {
    if memchr::memmem::find(batch.labels.as_bytes(), LABEL.as_bytes()).is_none() {
        return set_labels(tenant, (batch, bounds), &Labels::from_pairs([(LABEL, thanos_tenant)]));
    }
    let (Batch { labels, series, .. }, hasher) = (batch, SeriesHasher::new(tenant.as_str()));
    for row in series {
        let own = Labels::from_sorted(LabelIter::over(&labels[row.labels.start as usize..row.labels.end as usize]));
        replace_labels(row, labels, with_tenant(&own, thanos_tenant).canonical(), &hasher);
    }
    *bounds = LabelBounds::UNKNOWN;
    Ok(())
}
