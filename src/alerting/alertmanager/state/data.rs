//! The shape of the replicated state.
//!
//! *Invariants:* a clone copies no alert, silence or group. A tenant that holds nothing is absent.
//!
//! *Not here:* the effects of commands (`commands`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::cow_map::CowMap;
use crate::alertmanager::messages::Group;
use metrolith_model::cold::Tree;
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::alertmanager::alert::{Alert, Fingerprint};
use metrolith_rules::alertmanager::config::Object;
use metrolith_rules::alertmanager::silence::{Silence, SilenceId};

pub(crate) type GroupId = u64;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct State {
    /// The operator's file, which serves the tenants without a configuration of their own.
    pub(super) file: Option<Arc<StoredConfig>>,
    /// The digest of the file that each node last proposed.
    pub(super) file_digests: BTreeMap<NodeId, u128>,
    /// The nodes that may own groups.
    pub(super) dispatchers: BTreeSet<NodeId>,
    /// The time of the newest pulse, or 0.
    pub(super) pulse_ms: i64,
    /// The end that alerts were given after the last outage.
    pub(super) grace_until_ms: i64,
    pub(super) tenants: BTreeMap<TenantId, Arc<TenantState>>,
}

impl State {
    /// Calls `change` with the state of a tenant, which need not exist.
    pub(super) fn change<T>(&mut self, tenant: &TenantId, change: impl FnOnce(&mut TenantState) -> T) -> T {
        let state = Arc::make_mut(self.tenants.entry(tenant.clone()).or_default());
        let result = change(state);
        if !state.is_configured() && state.alerts.is_empty() && state.silences.is_empty() && state.groups.is_empty() {
            self.tenants.remove(tenant);
        }
        result
    }

    /// Forgets all nodes but `old`, which gets the id `new`.
    pub(crate) fn keep_only_node(&mut self, old: NodeId, new: NodeId) {
        self.file_digests = BTreeMap::of(self.file_digests.remove(&old).map(|digest| (new, digest)));
        self.dispatchers = BTreeSet::of(self.dispatchers.contains(&old).then_some(new));
    }

    /// Removes the tenants' configurations and silences. Their objects stay, because only the API server has newer ones.
    pub(crate) fn forget_settings(&mut self) {
        for tenant in Vec::from_iter(self.tenants.keys().cloned()) {
            self.change(&tenant, |state| (state.config, state.silences, state.silences_bytes) = Default::default());
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct TenantState {
    /// The tenant's own configuration.
    pub config: Option<Arc<StoredConfig>>,
    pub objects: Arc<Objects>,
    pub alerts: CowMap<Fingerprint, Arc<Alert>>,
    /// The memory of the alerts, counted as if they shared no text.
    pub alerts_bytes: u64,
    /// The highest version that an alert has had.
    pub alerts_version: u64,
    pub silences: CowMap<SilenceId, Arc<Silence>>,
    /// The sum of their `compiled_bytes`.
    pub silences_bytes: u64,
    /// The log index of the last change of a silence.
    pub silences_version: u64,
    pub groups: CowMap<GroupId, Arc<Group>>,
}

impl TenantState {
    /// Whether the tenant has more than the operator's file.
    pub fn is_configured(&self) -> bool {
        self.config.is_some() || !self.objects.by_name.is_empty()
    }

    pub(super) fn insert_silence(&mut self, silence: Arc<Silence>) {
        self.remove_silence(silence.id);
        self.silences_bytes += u64::from(silence.compiled_bytes);
        self.silences.insert(silence.id, silence);
    }

    pub(super) fn remove_silence(&mut self, id: SilenceId) {
        self.silences_bytes -= self.silences.remove(&id).map_or(0, |old| u64::from(old.compiled_bytes));
    }
}

/// A tenant's AlertmanagerConfigs.
#[derive(Debug, Default, PartialEq)]
pub struct Objects {
    /// By `NAMESPACE/NAME`, which is the order of their routes.
    pub by_name: BTreeMap<String, Object>,
    /// 0 if there are none.
    pub digest: u128,
}

impl Objects {
    pub(super) fn new(by_name: BTreeMap<String, Object>) -> Self {
        let mut hasher = Xxh3::new();
        for (name, Object { source, rights }) in &by_name {
            hash_texts(&mut hasher, name, &[]);
            hash_texts(&mut hasher, &source.text, &source.templates);
            hasher.update(&[rights.is_trusted, rights.is_cluster_wide, rights.is_root].map(u8::from));
        }
        let digest = if by_name.is_empty() { 0 } else { hasher.digest128() };
        Self { by_name, digest }
    }
}

/// A configuration as text.
#[derive(PartialEq, Eq)]
pub struct StoredConfig {
    pub text: String,
    /// The name and text of each template file.
    pub templates: Vec<(String, String)>,
    pub digest: u128,
}

impl StoredConfig {
    pub(crate) fn new(text: String, templates: Vec<(String, String)>) -> Self {
        let mut hasher = Xxh3::new();
        hash_texts(&mut hasher, &text, &templates);
        Self { text, templates, digest: hasher.digest128() }
    }
}

fn hash_texts(hasher: &mut Xxh3, text: &str, templates: &[(String, String)]) {
    for part in templates.iter().flat_map(|(name, text)| [name.as_str(), text]).chain([text]) {
        hasher.update(part.as_bytes());
        hasher.update(&[0xff]);
    }
}

/// Omits the texts, which hold secrets.
impl fmt::Debug for StoredConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredConfig").field("digest", &self.digest).finish_non_exhaustive()
    }
}
