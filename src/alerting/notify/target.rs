//! Which Alertmanagers receive a tenant's alerts, and with which labels.
//!
//! *Invariants:* a tenant that some entry of `alertmanagers` names uses only those entries, and the built-in
//! Alertmanager. An Alertmanager has the same id on all nodes, and keeps it when its HTTP settings change. Alerts of two
//! tenants reach an outside Alertmanager with different labels, unless relabelling removes the difference.
//!
//! *Not here:* sending (`queue`), requests (`http`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::http::{DeliveryError, PostAlerts, TransportFactory};
use super::local::LOCAL_URL;
use metrolith_config::alerting::Alertmanagers;
use metrolith_config::{Config, Role};
use metrolith_env::work::run_blocking;
use metrolith_ingest::relabel::Relabeller;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, LabelsBuilder, TENANT_LABEL, TenantId};
use metrolith_net::discovery::{ADDRESS_LABEL, Discovery, Source, SourceState, TargetGroup};

/// The tenant of a rule whose alert has one of its `source_tenants` in [`TENANT_LABEL`].
const RULE_TENANT_LABEL: &str = "__rule_tenant_id__";
const SCHEME_LABEL: &str = "__scheme__";
const PATH_LABEL: &str = "__alerts_path__";
/// The queues are checked this often even if no Alertmanager comes or goes.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// More targets, such as all pods of a cluster, are relabelled away from the async workers.
const MAX_INLINE_TARGETS: usize = 100;

#[derive(Clone, Default)]
struct Urls {
    active: BTreeSet<String>,
    /// Dropped by relabelling.
    dropped: BTreeSet<String>,
    /// Whether every source has answered or failed.
    is_discovered: bool,
}

/// A URL as it may be shown: a target can be `user:password@host`.
pub(super) fn without_login(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = rest.split('/').next().unwrap_or(rest);
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}

/// One entry of `alertmanagers`.
pub(super) struct AlertmanagerSet {
    config: Alertmanagers,
    pub post: PostAlerts,
    target_relabeller: Relabeller,
    external_labels: Labels,
    /// The rules for all entries, then its own.
    alert_relabeller: Relabeller,
    /// The labels to which these rules copy the tenant.
    tenant_copies: Vec<String>,
    /// That one keeps tenants apart by itself.
    is_built_in: bool,
    sources: Vec<Source>,
    urls: Mutex<Urls>,
}

impl AlertmanagerSet {
    /// The labels with which an alert is sent, or `None` if relabelling drops it. `names_tenants` says whether all
    /// nodes name an alert's tenant to outside Alertmanagers, which know an alert by its labels alone.
    pub(super) fn sent_labels(&self, tenant: &TenantId, alert: &Labels, names_tenants: bool) -> Option<Labels> {
        let (mut labels, is_named) = (self.external_labels.to_builder(), names_tenants && !self.is_built_in);
        labels.set(TENANT_LABEL, tenant.as_str());
        for (name, value) in alert.iter() {
            labels.set(name, value);
        }
        if is_named {
            let is_foreign = labels.get(TENANT_LABEL) != tenant.as_str();
            labels.remove(RULE_TENANT_LABEL);
            if is_foreign {
                labels.set(RULE_TENANT_LABEL, tenant.as_str());
            }
        }
        let is_kept = self.alert_relabeller.apply(&mut labels);
        let is_copied = self.tenant_copies.iter().any(|name| labels.get(name) == tenant.as_str());
        let is_needed = is_named && !is_copied && *tenant != TenantId::anonymous();
        if !is_needed && !alert.has(TENANT_LABEL) {
            labels.remove(TENANT_LABEL);
        }
        Some(labels.build()).filter(|labels| is_kept && !labels.is_empty())
    }

    pub(super) fn names(&self, tenant: &TenantId) -> bool {
        self.config.tenants.iter().any(|named| named == tenant.as_str())
    }

    fn urls(&self) -> Urls {
        self.urls.lock().clone()
    }

    async fn discover(self: &Arc<Self>, refreshed: &Notify) {
        let mut sources = self.sources.clone();
        loop {
            let (set, states) = (Arc::clone(self), sources.iter().map(Source::state).collect::<Vec<_>>());
            let targets: usize =
                states.iter().flat_map(|state| state.groups.values()).map(|group| group.targets.len()).sum();
            let urls = move || set.urls_of(&states);
            let urls = if targets <= MAX_INLINE_TARGETS { Ok(urls()) } else { run_blocking(urls).await };
            match urls {
                Ok(urls) => *self.urls.lock() = urls,
                Err(error) => tracing::error!(%error, "could not relabel the Alertmanagers"),
            }
            refreshed.notify_one();
            loop {
                tokio::select! {
                    biased;
                    _ = Source::any_changed(&mut sources) => break,
                    () = tokio::time::sleep(RECHECK_INTERVAL) => refreshed.notify_one(),
                    () = self.look_up_names() => {}
                }
            }
        }
    }

    /// A node may have to send its first alert while name servers are silent. Never returns.
    async fn look_up_names(&self) {
        let requests = self.urls().active.into_iter().map(|url| (self.post)(url, TenantId::anonymous(), Vec::new()));
        let failures = join_all(requests).await.into_iter().filter_map(Result::err);
        for DeliveryError::Failed(error) | DeliveryError::Refused(error) in failures {
            tracing::debug!(error, "cannot look up the name of an Alertmanager");
        }
        std::future::pending().await
    }

    fn urls_of(&self, sources: &[Arc<SourceState>]) -> Urls {
        let path = match self.config.path_prefix.trim_matches('/') {
            "" => "/api/v2/alerts".to_owned(),
            prefix => format!("/{prefix}/api/v2/alerts"),
        };
        let url = |target: &LabelsBuilder| {
            format!("{}://{}{}", target.get(SCHEME_LABEL), target.get(ADDRESS_LABEL), target.get(PATH_LABEL))
        };
        let is_discovered = sources.iter().all(|source| source.is_complete || source.error.is_some());
        let mut urls = Urls { is_discovered, ..Urls::default() };
        for mut target in sources.iter().flat_map(|source| source.groups.values()).flat_map(TargetGroup::targets) {
            target.set(SCHEME_LABEL, &self.config.scheme).set(PATH_LABEL, &path);
            let original = url(&target);
            match self.target_relabeller.apply(&mut target) {
                true => urls.active.insert(url(&target)),
                false => urls.dropped.insert(original),
            };
        }
        urls
    }
}

/// The `alerting` section and the external labels, ready for use.
pub(super) struct Targets {
    sets: Vec<Arc<AlertmanagerSet>>,
    /// The built-in Alertmanager, which serves all tenants.
    pub local: Option<Arc<AlertmanagerSet>>,
}

impl Targets {
    /// An error names the invalid entry.
    pub(super) fn new(
        config: &Config,
        connect: TransportFactory<'_>,
        discovery: &Discovery,
        local: Option<PostAlerts>,
    ) -> Result<Self, String> {
        let set = |entry: &Alertmanagers, post: PostAlerts, is_built_in| -> Result<Arc<AlertmanagerSet>, String> {
            let alert_rules = [&config.alerting.alert_relabel_configs[..], &entry.alert_relabel_configs[..]].concat();
            let copying = alert_rules
                .iter()
                .filter(|rule| rule.source_labels == [TENANT_LABEL] && rule.target_label != TENANT_LABEL);
            Ok(Arc::new(AlertmanagerSet {
                config: entry.clone(),
                post,
                target_relabeller: Relabeller::new(&entry.relabel_configs)?,
                external_labels: Labels::from_pairs(&config.external_labels),
                alert_relabeller: Relabeller::new(&alert_rules)?,
                tenant_copies: copying.map(|rule| rule.target_label.clone()).collect(),
                is_built_in,
                sources: entry.sources().iter().map(|source| discovery.subscribe(source)).collect(),
                urls: Mutex::default(),
            }))
        };
        let entries = config.alerting.alertmanagers.iter().enumerate();
        let sets = entries.map(|(at, entry)| {
            connect(entry)
                .and_then(|post| set(entry, post, false))
                .map_err(|reason| format!("alertmanagers[{at}]: {reason}"))
        });
        // A querier shares its settings with the other nodes, but often not their certificates and passwords.
        let is_needed = config.role_set.has(Role::Rule) || config.role_set.has(Role::Ingest);
        let sets = sets.filter(|set| match set {
            Err(reason) if !is_needed => {
                tracing::info!(reason, "skipping an Alertmanager, because this node evaluates no rules");
                false
            }
            _ => true,
        });
        let sets = sets.collect::<Result<_, String>>()?;
        let local = local.map(|post| set(&Alertmanagers::default(), post, true)).transpose()?;
        if let Some(local) = &local {
            local.urls.lock().active.insert(LOCAL_URL.to_owned());
        }
        Ok(Self { sets, local })
    }

    /// Runs until dropped. Each entry refreshes by itself, so a slow lookup delays no other.
    pub(super) async fn discover(&self, refreshed: &Notify) {
        join_all(self.sets.iter().map(|set| set.discover(refreshed))).await;
        std::future::pending().await
    }

    fn sets_of(&self, tenant: &TenantId) -> Vec<&Arc<AlertmanagerSet>> {
        let own: Vec<_> = self.sets.iter().filter(|set| set.names(tenant)).collect();
        if own.is_empty() { self.shared_sets() } else { own }
    }

    fn shared_sets(&self) -> Vec<&Arc<AlertmanagerSet>> {
        self.sets.iter().filter(|set| set.config.tenants.is_empty()).collect()
    }

    pub(super) fn serves(&self, tenant: &TenantId) -> bool {
        self.local.is_some() || self.serves_externally(tenant)
    }

    pub(super) fn serves_externally(&self, tenant: &TenantId) -> bool {
        self.sets_of(tenant).iter().any(|set| set.config.has_targets())
    }

    /// `None` means all tenants.
    pub(super) fn served_tenants(&self) -> Option<BTreeSet<TenantId>> {
        let sets = || self.sets.iter().filter(|set| set.config.has_targets());
        let named = sets().flat_map(|set| &set.config.tenants).filter_map(|name| TenantId::new(name).ok());
        (self.local.is_none() && sets().all(|set| !set.config.tenants.is_empty())).then(|| named.collect_tree())
    }

    /// Whether the first discovery has ended for all entries of a tenant.
    pub(super) fn is_discovered(&self, tenant: &TenantId) -> bool {
        self.sets_of(tenant).iter().all(|set| set.urls.lock().is_discovered)
    }

    pub(super) fn count(&self) -> usize {
        self.sets.iter().chain(&self.local).map(|set| set.urls.lock().active.len()).sum()
    }

    /// A tenant's active URLs, and those that relabelling dropped.
    pub(super) fn urls(&self, tenant: Option<&TenantId>) -> [Vec<String>; 2] {
        let (mut active, mut dropped) = (BTreeSet::new(), BTreeSet::new());
        let sets = tenant.map_or_else(|| self.shared_sets(), |tenant| self.sets_of(tenant));
        for urls in sets.into_iter().chain(&self.local).map(|set| set.urls()) {
            active.extend(urls.active);
            dropped.extend(urls.dropped);
        }
        [active, dropped].map(|urls: BTreeSet<String>| urls.iter().map(|url| without_login(url)).collect())
    }

    /// A tenant's Alertmanagers by id, each with its URL and its entry.
    pub(super) fn alertmanagers(&self, tenant: &TenantId) -> BTreeMap<u64, (String, Arc<AlertmanagerSet>)> {
        let (sets, mut found) = (self.sets_of(tenant), BTreeMap::new());
        let all: Vec<_> = sets
            .into_iter()
            .chain(&self.local)
            .flat_map(|set| set.urls.lock().active.clone().into_iter().map(move |url| (url, set)))
            .collect();
        for (url, set) in &all {
            // Entries with one URL differ in the alerts that they take. With ids by position, removing one entry would
            // have the next resolve its alerts.
            let is_shared = all.iter().filter(|(other, _)| other == url).count() > 1;
            let rules = set.config.alert_relabel_configs.iter().filter(|_| is_shared);
            let name = rules.fold(url.clone(), |name, rule| {
                format!("{name}\n{}\n{}\n{:?}", rule.source_labels.join(","), rule.regex, rule.action)
            });
            let mut id = xxh3_64(name.as_bytes());
            while found.contains_key(&id) {
                id = id.wrapping_add(1);
            }
            found.insert(id, (url.clone(), Arc::clone(*set)));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shown_url_has_no_login() {
        assert_eq!(["http://u:p@ss@am:1/a@b", "http://am:1/a@b"].map(without_login), ["http://am:1/a@b"; 2]);
    }
}
