//! Reads the header in which the senders of Thanos Receive name their tenant.
//!
//! *Invariants:* it chooses no tenant here. Only `tenant_header` makes it do that.
//!
//! *Not here:* the label (`ingest::thanos`), `tenant_header` (`api::http::tenant`).

use std::sync::Once;

use axum::http::HeaderMap;

use crate::http::app::App;
use metrolith_model::TenantId;

const HEADER: &str = "thanos-tenant";
/// Every series of the request grows by this much at most.
const MAX_BYTES: usize = 256;

static FIRST_USE: Once = Once::new();

/// The sender's tenant in Thanos, unless the request's own tenant already has that name.
pub(super) fn thanos_tenant(app: &App, headers: &HeaderMap, tenant: &TenantId) -> Result<Option<String>, String> {
    let mut names = Vec::new();
    for value in headers.get_all(HEADER) {
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| "THANOS-TENANT: not valid UTF-8")?;
        names.extend(text.split(',').map(str::trim).filter(|name| !name.is_empty() && *name != tenant.as_str()));
    }
    if names.is_empty() || !app.ingest.tells_senders_apart() {
        return Ok(None);
    }
    // A proxy may add its header to the client's.
    names.dedup();
    let name = names.join(",");
    if name.len() > MAX_BYTES {
        return Err(format!("THANOS-TENANT: longer than {MAX_BYTES} bytes"));
    }
    FIRST_USE.call_once(|| {
        tracing::info!("THANOS-TENANT becomes the label tenant_id; tenant_header would make it the tenant")
    });
    Ok(Some(name))
}
