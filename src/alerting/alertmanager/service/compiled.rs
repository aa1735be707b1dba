//! Compiles each configuration in force once.
//!
//! *Invariants:* the result is the same `Arc` until the text or its trust changes. The tenants that the file serves share
//! one.
//!
//! *Not here:* which configuration serves a tenant (`configs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::alertmanager::state::StoredConfig;
use metrolith_env::work::offload;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::config::{Config, Source};
use metrolith_rules::alertmanager::section::Trust;

pub struct Compiled {
    pub config: Config,
    /// Whether it is the tenant's own, and not the operator's file.
    pub is_own: bool,
}

struct Slot {
    digest: u128,
    trust: Trust,
    result: OnceCell<Result<Arc<Compiled>, String>>,
}

/// By owner; the file has none.
#[derive(Default)]
pub(super) struct CompiledCache(Mutex<BTreeMap<Option<TenantId>, Arc<Slot>>>);

impl CompiledCache {
    pub(super) async fn get(
        &self,
        owner: Option<&TenantId>,
        source: Arc<StoredConfig>,
        trust: Trust,
    ) -> Result<Arc<Compiled>, String> {
        let slot = self.slot(owner.cloned(), source.digest, trust);
        let result = slot.result.get_or_init(|| async {
            let config = compile(&source, slot.trust.clone()).await.inspect_err(|error| {
                let tenant = owner.map(TenantId::as_str);
                tracing::error!(tenant, error, "this node cannot use a stored Alertmanager configuration: replace it");
            })?;
            Ok(Arc::new(Compiled { config, is_own: owner.is_some() }))
        });
        result.await.clone()
    }

    fn slot(&self, owner: Option<TenantId>, digest: u128, trust: Trust) -> Arc<Slot> {
        let mut slots = self.0.lock();
        if let Some(slot) = slots.get(&owner).filter(|slot| slot.digest == digest && slot.trust == trust) {
            return Arc::clone(slot);
        }
        let slot = Arc::new(Slot { digest, trust, result: OnceCell::new() });
        slots.insert(owner, Arc::clone(&slot));
        slot
    }

    /// Names a configuration that no longer compiles, for example because a permission was withdrawn.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.lock().iter().find_map(|(owner, slot)| {
            let error = slot.result.get()?.as_ref().err()?;
            let owner = owner.as_ref().map_or("config_file".into(), |tenant| format!("tenant {tenant}"));
            Some(format!("the stored configuration of {owner} notifies nobody: {error}"))
        })
    }

    pub(super) fn retain(&self, has_config: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|owner, _| owner.as_ref().is_none_or(&has_config));
    }
}

pub(super) async fn compile(stored: &StoredConfig, trust: Trust) -> Result<Config, String> {
    let source = Source { text: stored.text.clone(), templates: stored.templates.clone() };
    offload(async move { Config::compile(&source, &trust) }).await.map_err(|_| "reading it stopped unexpectedly")?
}
