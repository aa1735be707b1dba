//! Reads the watched objects after each change, and hands on their jobs and rule groups.
//!
//! *Invariants:* an object is translated again only if it, a Secret of it, or the configuration has changed. While a
//! Secret is being fetched, its object keeps its jobs.
//!
//! *Not here:* translating (`jobs`, `rules`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio::sync::watch;

use super::jobs::{Kind, Monitor};
use super::rules::{self, RULE_NAMESPACE_PREFIX, Wanted};
use crate::alerting::Definition;
use crate::alerting::ruler::group_task::RulerContext;
use crate::alerting::ruler::posted::check_group_count;
use crate::config::scrape::ScrapeConfig;
use crate::config::{Config, LiveConfig};
use crate::discovery::kubernetes::documents::{Document, Documents, Store};
use crate::env::long_work;
use crate::model::TenantId;
use crate::scrape::Manager;
use crate::scrape::supplied::{Rejection, Supplied};

const CORE: &str = "/api/v1";
const STABLE: &str = "/apis/monitoring.coreos.com/v1";
const MONITORS: [(Kind, (&str, &str)); 4] = [
    (Kind::ServiceMonitor, (STABLE, "servicemonitors")),
    (Kind::PodMonitor, (STABLE, "podmonitors")),
    (Kind::Probe, (STABLE, "probes")),
    (Kind::ScrapeConfig, ("/apis/monitoring.coreos.com/v1alpha1", "scrapeconfigs")),
];
/// The least time between two rounds, and the most: limits change without a signal.
const ROUND_INTERVALS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// Runs until dropped, which is safe at any point.
pub(crate) async fn run(config: LiveConfig, scrape: Arc<Manager>, ruler: Arc<RulerContext>) {
    let kubeconfig = Some(&config.operator.kubeconfig_file).filter(|file| !file.is_empty());
    let (documents, mut reloads) = (Documents::new(kubeconfig.map(Into::into)), config.reloads());
    let (monitors, rules, supplied) = Default::default();
    let mut reader = Reader { config, ruler: Arc::clone(&ruler), documents, monitors, rules, supplied };
    let (wanted, receiver) = watch::channel(None);
    let read = async {
        loop {
            let (supplied, groups) = long_work::run(|| reader.round());
            wanted.send_replace(groups.map(Arc::new));
            publish(&scrape, supplied);
            tokio::time::sleep(ROUND_INTERVALS.0).await;
            tokio::select! {
                () = reader.documents.changed() => {}
                _ = reloads.changed() => reader.monitors.values_mut().for_each(|known| known.object = Arc::default()),
                () = tokio::time::sleep(ROUND_INTERVALS.1) => {}
            }
        }
    };
    tokio::join!(read, rules::keep(&ruler.client, receiver));
}

fn publish(scrape: &Manager, supplied: Supplied) {
    for Rejection { subject, reason, .. } in supplied.rejections.difference(&scrape.supplied.borrow().rejections) {
        tracing::warn!(subject, reason, "Kubernetes objects are not in effect");
    }
    if *scrape.supplied.borrow() != supplied {
        scrape.supplied.send_replace(supplied);
    }
}

struct Reader {
    config: LiveConfig,
    ruler: Arc<RulerContext>,
    documents: Documents,
    /// By kind, namespace and name.
    monitors: BTreeMap<String, Translated>,
    /// The valid ones.
    rules: BTreeMap<String, (Arc<Document>, Arc<[Definition]>)>,
    /// What the current round has found.
    supplied: Supplied,
}

struct Translated {
    object: Arc<Document>,
    /// The Secrets and ConfigMaps that it has read: the plural, the name, and their state.
    reads: Vec<(String, String, Arc<Store<Document>>)>,
    jobs: Result<Vec<Arc<ScrapeConfig>>, String>,
}

impl Reader {
    fn round(&mut self) -> (Supplied, Option<Wanted>) {
        let (loaded, mut before) = (self.config.reloaded(), std::mem::take(&mut self.monitors));
        for (kind, collection) in MONITORS {
            for object in self.list(collection).0 {
                let subject = format!("{kind:?} {}/{}", object.metadata.namespace, object.metadata.name);
                let Some(tenant) = self.tenant_of(&object, &loaded.config.scrape_tenant) else { continue };
                let translated = self.translate((kind, &tenant, &loaded.config), object, before.remove(&subject));
                match &translated.jobs {
                    Ok(jobs) => self.supplied.jobs.extend_from_slice(jobs),
                    Err(reason) => self.reject(&subject, reason.clone(), Some(tenant)),
                }
                self.monitors.insert(subject, translated);
            }
        }
        let wanted = self.rule_groups();
        self.documents.drop_unused();
        (std::mem::take(&mut self.supplied), wanted)
    }

    fn reject(&mut self, subject: &str, reason: String, tenant: Option<TenantId>) {
        self.supplied.rejections.insert(Rejection { subject: subject.to_owned(), reason, tenant });
    }

    /// The selected objects of a kind, and whether that list is complete and current.
    fn list(&mut self, collection: (&str, &str)) -> (Vec<Arc<Document>>, bool) {
        let (settings, all) = (self.config.operator.clone(), [String::new()]);
        let mut names =
            Vec::from_iter(if settings.namespaces.0.is_empty() { &all[..] } else { &settings.namespaces.0 });
        names.sort();
        names.dedup();
        let mut stores =
            Vec::from_iter(names.iter().map(|name| self.documents.get(collection, name, [&settings.selector, ""])));
        let mut objects = Vec::from_iter(stores.iter().flat_map(|store| store.objects.values().cloned()));
        if !settings.namespace_selector.is_empty() {
            let selected = self.documents.get((CORE, "namespaces"), "", [&settings.namespace_selector, ""]);
            objects.retain(|object| selected.objects.contains_key(&*format!("/{}", object.metadata.namespace)));
            stores.push(selected);
        }
        // Few clusters define all five kinds.
        if let Some(error) =
            stores.iter().filter_map(|store| store.error.as_ref()).find(|error| !error.contains("answered 404"))
        {
            self.reject(&format!("changes of {}", collection.1), error.clone(), None);
        }
        (objects, stores.iter().all(|store| store.is_listed && store.error.is_none()))
    }

    fn tenant_of(&mut self, object: &Document, configured: &str) -> Option<TenantId> {
        match if self.config.operator.tenant_per_namespace { &object.metadata.namespace } else { configured } {
            "" => Some(TenantId::anonymous()),
            name => TenantId::new(name).map_err(|reason| self.reject(&format!("namespace {name}"), reason, None)).ok(),
        }
    }

    fn translate(
        &mut self,
        (kind, tenant, config): (Kind, &TenantId, &Config),
        object: Arc<Document>,
        mut known: Option<Translated>,
    ) -> Translated {
        let (namespace, name) = (&object.metadata.namespace, &object.metadata.name);
        let mut fetch = |plural: &str, name: &str| {
            self.documents.get((CORE, plural), namespace, ["", &format!("metadata.name={name}")])
        };
        let is_current = |known: &mut Translated| {
            Arc::ptr_eq(&known.object, &object)
                && known.reads.iter().all(|(plural, name, store)| Arc::ptr_eq(store, &fetch(plural, name)))
        };
        if let Some(known) = known.take_if(is_current) {
            return known;
        }
        let mut reads = Vec::new();
        let mut lookup = |plural: &str, name: &str, key: &str| {
            let store = fetch(plural, name);
            reads.push((plural.to_owned(), name.to_owned(), Arc::clone(&store)));
            value_in(&store, key, plural == "secrets")
        };
        let jobs = Monitor { kind, namespace, name, tenant, config }.jobs(&object.spec, &mut lookup);
        let jobs = match reads.iter().any(|(.., store)| !store.is_listed && store.error.is_none()) {
            true => known.map_or(Ok(Vec::new()), |known| known.jobs),
            false => jobs.map(|jobs| jobs.into_iter().map(Arc::new).collect()),
        };
        Translated { object, reads, jobs }
    }

    fn rule_groups(&mut self) -> Option<Wanted> {
        let ((mut objects, is_current), config) = (self.list((STABLE, "prometheusrules")), self.config.clone());
        let (mut before, mut wanted, mut counts) = (std::mem::take(&mut self.rules), Wanted::new(), BTreeMap::new());
        let name_of = |object: &Document| format!("{}/{}", object.metadata.namespace, object.metadata.name);
        // At a tenant's limit, the newcomer is refused.
        objects.sort_by_cached_key(|object| !before.contains_key(&name_of(object)));
        for object in objects {
            let (name, Some(tenant)) = (name_of(&object), self.tenant_of(&object, &config.rule_files_tenant)) else {
                continue;
            };
            let known = before.remove(&name).filter(|(known, _)| Arc::ptr_eq(known, &object));
            let groups = known.map_or_else(
                || rules::definitions(&self.ruler, &config, &tenant, &object.spec),
                |(_, groups)| Ok(groups),
            );
            let count: &mut usize = counts.entry(tenant.clone()).or_default();
            let groups =
                groups.and_then(|groups| check_group_count(&config, &tenant, *count + groups.len()).map(|()| groups));
            wanted.insert((tenant.clone(), format!("{RULE_NAMESPACE_PREFIX}{name}")), groups.clone().ok());
            match groups {
                Ok(groups) => {
                    *count += groups.len();
                    self.rules.insert(name, (object, groups));
                }
                Err(reason) => self.reject(&format!("PrometheusRule {name}"), reason, Some(tenant)),
            }
        }
        is_current.then_some(wanted)
    }
}

fn value_in(store: &Store<Document>, key: &str, is_base64: bool) -> Result<Option<String>, String> {
    if !store.is_listed {
        return Err(store.error.clone().unwrap_or_default());
    }
    let decode = |text: &String| match is_base64 {
        true => BASE64_STANDARD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok()),
        false => Some(text.clone()),
    };
    let text = store.objects.values().find_map(|object| object.data.get(key));
    text.map(|text| decode(text).ok_or_else(|| format!("the key {key:?} holds no text"))).transpose()
}
