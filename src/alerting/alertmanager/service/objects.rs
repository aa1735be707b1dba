//! Checks AlertmanagerConfig objects against their tenant's configuration and limits, and proposes them.
//!
//! *Invariants:* only a valid text is proposed, so an invalid one leaves the stored one in force. The rights of a stored
//! object always follow the settings, so that its owner cannot keep old ones by keeping it invalid.
//!
//! *Not here:* watching and translating objects (`api::operator`), merging them (`alertmanager::config`).

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::handle::{MAX_PROPOSED_BYTES, Service};
use super::majority::{BACKGROUND_WAIT, unexpected};
use crate::alertmanager::messages::SetObjects;
use crate::alertmanager::state::{Objects, encode_object};
use metrolith_catalog::meta::protocol::ALERTMANAGER_OBJECTS;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_rules::alertmanager::config::{Object, ObjectTrust, Rights, Source};

/// An object as the API server has it.
#[derive(Clone, PartialEq)]
pub struct Offer {
    /// `None` keeps the stored text, if there is one.
    pub source: Option<Arc<Source>>,
    pub rights: Rights,
}

impl Offer {
    fn over(&self, stored: Option<&Object>) -> Option<Object> {
        let source = self.source.as_ref().or(stored.map(|stored| &stored.source))?;
        Some(Object { source: Arc::clone(source), rights: self.rights })
    }
}

/// All that [`Service::check_objects`] depends on, besides the offers.
#[derive(PartialEq)]
pub struct Basis {
    base: Option<u128>,
    objects: u128,
    trust: ObjectTrust,
    max_bytes: u64,
    is_supported: bool,
}

impl Service {
    pub fn basis(&self, tenant: &TenantId) -> Basis {
        let inputs = self.inputs(tenant);
        Basis {
            base: inputs.base_digest(),
            objects: inputs.objects.digest,
            trust: inputs.object_trust,
            max_bytes: self.max_namespace_bytes(tenant),
            is_supported: self.require_objects().is_ok(),
        }
    }

    /// Takes all objects of a tenant, by `NAMESPACE/NAME`, and returns why some are invalid. This is CPU-heavy.
    pub fn check_objects(&self, tenant: &TenantId, offers: &BTreeMap<String, Offer>) -> BTreeMap<String, String> {
        let reject_all = |reason: &str| offers.keys().map(|name| (name.clone(), reason.to_owned())).collect_tree();
        if let Err(error) = self.require_objects() {
            return reject_all(&error.message);
        }
        let inputs = self.inputs(tenant);
        let stored = &inputs.objects.by_name;
        let mut rejected = over_limit(offers, &inputs.objects, self.max_namespace_bytes(tenant));
        // The others are checked against the root that will be in force.
        for is_root_alone in [true, false] {
            let candidates = offers.iter().filter(|(_, offer)| offer.rights.is_root || !is_root_alone);
            let mut objects = Vec::from_iter(candidates.filter_map(|(name, offer)| {
                let source = offer.source.clone().filter(|_| !rejected.contains_key(name));
                Some((name, Offer { source, ..*offer }.over(stored.get(name))?))
            }));
            if objects.is_empty() {
                continue;
            }
            // At the limit of memory, the newcomer is refused.
            objects.sort_by_cached_key(|(name, object)| stored.get(*name) != Some(object));
            let Ok(config) = inputs.compile(objects.iter().map(|(name, object)| (*name, object))) else {
                return reject_all("the Alertmanager configuration that it extends is invalid");
            };
            for (name, reason) in config.rejected {
                rejected.entry(name).or_insert(reason);
            }
        }
        rejected
    }

    /// Makes the stored objects of all tenants equal to `offers`, as far as `is_due` selects them.
    pub async fn store_objects(
        &self,
        offers: &BTreeMap<(TenantId, String), Offer>,
        is_due: &(dyn Fn(&(TenantId, String)) -> bool + Sync),
    ) -> Result<(), Error> {
        self.client().wait_for_replica().await?;
        self.client().barrier().await?;
        let mut changes = BTreeMap::<TenantId, SetObjects>::new();
        for ((tenant, name), offer) in offers.iter().filter(|(key, _)| is_due(key)) {
            let state = self.state().tenant(tenant);
            let stored = state.objects.by_name.get(name);
            if let Some(object) = offer.over(stored).filter(|object| stored != Some(object)) {
                changes.entry(tenant.clone()).or_default().objects.push(encode_object(name, &object));
            }
        }
        for tenant in self.state().tenants() {
            for name in self.state().tenant(&tenant).objects.by_name.keys() {
                let key = (tenant.clone(), name.clone());
                if !offers.contains_key(&key) && is_due(&key) {
                    changes.entry(key.0).or_default().removed.push(key.1);
                }
            }
        }
        for (tenant, change) in changes {
            self.require_objects()?;
            self.propose_objects(&tenant, change).await?;
        }
        Ok(())
    }

    /// Uses few entries, because each one routes the tenant's alerts again. The removals go with the last.
    async fn propose_objects(&self, tenant: &TenantId, mut change: SetObjects) -> Result<(), Error> {
        while !change.objects.is_empty() || !change.removed.is_empty() {
            let (mut command, mut bytes) = (SetObjects { tenant: tenant.as_str().into(), ..SetObjects::default() }, 0);
            while let Some(object) = change.objects.pop_if(|_| bytes < MAX_PROPOSED_BYTES) {
                bytes += object.encoded_len();
                command.objects.push(object);
            }
            if change.objects.is_empty() {
                command.removed = std::mem::take(&mut change.removed);
            }
            self.majority.propose(&command, BACKGROUND_WAIT).await?.map_err(unexpected)?;
            let changed = Vec::from_iter(command.objects.iter().map(|object| &object.name));
            tracing::info!(%tenant, ?changed, removed = ?command.removed, "AlertmanagerConfigs applied");
        }
        Ok(())
    }

    fn require_objects(&self) -> Result<(), Error> {
        self.client().meta.views.current().require_level(ALERTMANAGER_OBJECTS)
    }

    fn max_namespace_bytes(&self, tenant: &TenantId) -> u64 {
        self.settings.limits_of(tenant).alertmanager_max_config_size_bytes.0
    }
}

/// The offers that would grow the objects of their namespace beyond `max_bytes`, which may be 0 for no limit. A refused
/// object keeps its stored size.
fn over_limit(offers: &BTreeMap<String, Offer>, stored: &Objects, max_bytes: u64) -> BTreeMap<String, String> {
    let size = |source: &Source| source.text.len() + source.templates.iter().map(|(_, text)| text.len()).sum::<usize>();
    let mut used = BTreeMap::<&str, usize>::new();
    let mut growths = Vec::new();
    for (name, offer) in offers {
        let old = stored.by_name.get(name).map_or(0, |object| size(&object.source));
        let new = offer.source.as_deref().map_or(old, size);
        *used.entry(Object::namespace(name)).or_default() += old.min(new);
        growths.extend((new > old).then(|| (name, new - old)));
    }
    let mut rejected = BTreeMap::new();
    for (name, growth) in growths {
        let used = used.entry(Object::namespace(name)).or_default();
        if max_bytes == 0 || (*used + growth) as u64 <= max_bytes {
            *used += growth;
            continue;
        }
        let limit = "limits.alertmanager_max_config_size_bytes";
        rejected.insert(name.clone(), format!("the objects of its namespace would exceed {max_bytes} bytes ({limit})"));
    }
    rejected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_at_its_limit_refuses_only_its_own_growth() {
        let source = |bytes| Arc::new(Source { text: "x".repeat(bytes), templates: Vec::new() });
        let object =
            |(name, bytes): (&str, _)| (name.into(), Object { source: source(bytes), rights: Rights::default() });
        let stored = Objects { by_name: [("a/old", 60), ("a/invalid", 30)].map(object).into(), digest: 1 };
        let refused = |old, max_bytes| {
            let sizes = [("a/new", Some(20)), ("a/old", Some(old)), ("a/invalid", None), ("b/new", Some(50))];
            let offer = |bytes: Option<usize>| Offer { source: bytes.map(source), rights: Rights::default() };
            let offers = sizes.map(|(name, bytes)| (name.to_owned(), offer(bytes))).into();
            Vec::from_iter(over_limit(&offers, &stored, max_bytes).into_keys())
        };
        assert_eq!(refused(60, 100), ["a/new"]);
        assert_eq!(refused(60, 50), ["a/new"], "a lowered limit keeps what is stored");
        assert_eq!([refused(50, 100).len(), refused(60, 0).len()], [0, 0]);
    }
}
