//! Compiles each configuration in force once.
//!
//! *Invariants:* the result is the same `Arc` until a text or its trust changes. The tenants that have only the file
//! share one.
//!
//! *Not here:* which configuration serves a tenant (`configs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::alertmanager::state::{Objects, StoredConfig};
use metrolith_env::work::offload;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::config::{Config, Object, ObjectTrust, Source};
use metrolith_rules::alertmanager::section::Trust;

/// The base of objects that have no other, as with the Prometheus Operator.
const EMPTY_BASE: &str = "{route: {receiver: 'null'}, receivers: [{name: 'null'}]}";

pub struct Compiled {
    pub config: Config,
    /// Whether it is the tenant's own, and not the operator's file.
    pub is_own: bool,
}

/// What a tenant's configuration is compiled from.
#[derive(Clone)]
pub(super) struct Inputs {
    /// The tenant's own configuration, or else the file.
    pub base: Option<Arc<StoredConfig>>,
    pub is_own: bool,
    pub trust: Trust,
    pub objects: Arc<Objects>,
    pub object_trust: ObjectTrust,
}

impl Inputs {
    pub(super) fn base_digest(&self) -> Option<u128> {
        self.base.as_ref().map(|base| base.digest)
    }

    /// Compiles the base with `objects` in place of the stored ones. This is CPU-heavy.
    pub(super) fn compile<'a>(
        &self,
        objects: impl Iterator<Item = (&'a String, &'a Object)>,
    ) -> Result<Config, String> {
        let base = self.base.as_deref().map_or_else(|| Source { text: EMPTY_BASE.into(), ..Source::default() }, source);
        // The root object stands for the file, so the tenant's own configuration wins over it.
        let objects = objects.filter(|(_, object)| !(self.is_own && object.rights.is_root));
        let objects = Vec::from_iter(objects.map(|(name, object)| (name.as_str(), object)));
        Config::compile_with(&base, &self.trust, &objects, &self.object_trust)
    }

    fn give_the_same(&self, other: &Self) -> bool {
        self.base_digest() == other.base_digest()
            && self.trust == other.trust
            && self.objects.digest == other.objects.digest
            && (self.objects.by_name.is_empty() || self.object_trust == other.object_trust)
    }
}

struct Slot {
    inputs: Inputs,
    result: OnceCell<Result<Arc<Compiled>, String>>,
}

/// By owner; the file alone has none.
#[derive(Default)]
pub(super) struct CompiledCache(Mutex<BTreeMap<Option<TenantId>, Arc<Slot>>>);

impl CompiledCache {
    pub(super) async fn get(&self, tenant: &TenantId, inputs: Inputs) -> Result<Arc<Compiled>, String> {
        let owner = (inputs.is_own || !inputs.objects.by_name.is_empty()).then_some(tenant);
        let slot = self.slot(owner.cloned(), inputs);
        let result = slot.result.get_or_init(|| async {
            let (inputs, tenant) = (slot.inputs.clone(), owner.map(TenantId::as_str));
            let config =
                off_workers(move || inputs.compile(inputs.objects.by_name.iter())).await.inspect_err(|error| {
                    tracing::error!(
                        tenant,
                        error,
                        "this node cannot use a stored Alertmanager configuration: replace it"
                    );
                })?;
            for (object, reason) in &config.rejected {
                tracing::warn!(tenant, object, reason, "a stored AlertmanagerConfig is no longer valid");
            }
            Ok(Arc::new(Compiled { config, is_own: slot.inputs.is_own }))
        });
        result.await.clone()
    }

    fn slot(&self, owner: Option<TenantId>, inputs: Inputs) -> Arc<Slot> {
        let mut slots = self.0.lock();
        if let Some(slot) = slots.get(&owner).filter(|slot| slot.inputs.give_the_same(&inputs)) {
            return Arc::clone(slot);
        }
        let slot = Arc::new(Slot { inputs, result: OnceCell::new() });
        slots.insert(owner, Arc::clone(&slot));
        slot
    }

    /// Names a configuration that no longer compiles, for example because a permission was withdrawn.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.lock().iter().find_map(|(owner, slot)| {
            let error = slot.result.get()?.as_ref().err()?;
            let owner = owner.as_ref().filter(|_| slot.inputs.is_own);
            let owner = owner.map_or("config_file".into(), |tenant| format!("tenant {tenant}"));
            Some(format!("the stored configuration of {owner} notifies nobody: {error}"))
        })
    }

    pub(super) fn retain(&self, has_config: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|owner, _| owner.as_ref().is_none_or(&has_config));
    }
}

pub(super) async fn compile(stored: &StoredConfig, trust: Trust) -> Result<Config, String> {
    let source = source(stored);
    off_workers(move || Config::compile(&source, &trust)).await
}

fn source(stored: &StoredConfig) -> Source {
    Source { text: stored.text.clone(), templates: stored.templates.clone() }
}

async fn off_workers(work: impl FnOnce() -> Result<Config, String> + Send + 'static) -> Result<Config, String> {
    offload(async move { work() }).await.map_err(|_| "reading it stopped unexpectedly")?
}
