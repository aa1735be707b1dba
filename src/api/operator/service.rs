//! Reads the watched objects after each change, and hands on their jobs, rule groups and routes.
//!
//! *Invariants:* each kind is listed on its own, so a missing definition or permission costs only that kind. Saved
//! monitors are translated anew, under the present settings.
//!
//! *Not here:* translating (`jobs`, `rules`, `routing`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use tokio::sync::watch;

use super::jobs::{Kind, Monitor};
use super::keep::{Pass, keep};
use super::routing::{Key, Routing};
use super::rules::{self, RULE_NAMESPACE_PREFIX, Wanted};
use super::secrets::{CORE, Translated, is_current, named};
use metrolith_alerting::Definition;
use metrolith_alerting::alertmanager::service::{Offer, Service};
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_alerting::ruler::posted::check_group_count;
use metrolith_config::LiveConfig;
use metrolith_config::operator::KINDS;
use metrolith_config::scrape::ScrapeConfig;
use metrolith_env::{StateFile, long_work};
use metrolith_model::TenantId;
use metrolith_model::cold::{ColdSort, Tree};
use metrolith_net::discovery::kubernetes::documents::{Document, Documents};
use metrolith_scrape::Manager;
use metrolith_scrape::supplied::{Rejection, Supplied};

/// In the data directory (`format.md`).
const SAVED_MONITORS: &str = "monitors.json";
const STABLE: &str = "/apis/monitoring.coreos.com/v1";
const ALPHA: &str = "/apis/monitoring.coreos.com/v1alpha1";
/// The version that the operator stores and reads. The API server converts objects that were written as v1beta1.
const ALERTMANAGER_CONFIGS: (&str, &str) = (ALPHA, "alertmanagerconfigs");
const MONITORS: [(Kind, (&str, &str)); 4] = [
    (Kind::ServiceMonitor, (STABLE, "servicemonitors")),
    (Kind::PodMonitor, (STABLE, "podmonitors")),
    (Kind::Probe, (STABLE, "probes")),
    (Kind::ScrapeConfig, (ALPHA, "scrapeconfigs")),
];
/// A running job, with its compiled relabelling, its client and its source: 170 KiB before it has targets.
const JOB_BYTES: usize = 256 << 10;
/// The least time between two rounds, and the most: limits change without a signal.
const ROUND_INTERVALS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// Runs until dropped, which is safe at any point. Without an `alertmanager`, AlertmanagerConfigs are not read.
#[metrolith_macros::boxed]
pub async fn run(
    config: LiveConfig,
    scrape: Arc<Manager>,
    ruler: Arc<RulerContext>,
    alertmanager: Option<Arc<Service>>,
) {
    let kubeconfig = Some(&config.operator.kubeconfig_file).filter(|file| !file.is_empty());
    let (mut documents, mut reloads) =
        (Documents::new(kubeconfig.map(Into::into), config.memory().clone()), config.reloads());
    let file = StateFile::bytes(config.data_dir.join(SAVED_MONITORS)).private();
    if let Err(error) = restore(&mut documents, &file).await {
        tracing::warn!(file = ?file.path(), %error, "cannot read the last known monitors: their jobs wait for the API server");
    }
    let (monitors, rules, supplied, unsaved) = Default::default();
    let routing = alertmanager.clone().map(Routing::new);
    let mut reader =
        Reader { config, ruler: Arc::clone(&ruler), documents, monitors, rules, routing, supplied, unsaved };
    let (groups, wanted_groups) = watch::channel(None);
    let (offers, wanted_offers) = watch::channel(None);
    let read = async {
        loop {
            let found = long_work::run(|| reader.round(scrape.running_jobs()));
            groups.send_replace(found.groups.map(Arc::new));
            offers.send_replace(found.offers.map(Arc::new));
            publish(&scrape, found.supplied);
            if let Some(content) = reader.unsaved.clone() {
                match file.offload(move |file| file.write(&content.into_bytes())).await {
                    Ok(()) => reader.unsaved = None,
                    Err(error) => tracing::warn!(file = ?file.path(), %error, "cannot save the monitors, trying again"),
                }
            }
            tokio::time::sleep(ROUND_INTERVALS.0).await;
            tokio::select! {
                () = reader.documents.changed() => {}
                Some(()) = OptionFuture::from(reader.routing.as_ref().map(Routing::outdated)) => {}
                _ = reloads.changed() => reader.monitors.values_mut().for_each(|known| known.object = Arc::default()),
                () = tokio::time::sleep(ROUND_INTERVALS.1) => {}
            }
        }
    };
    let (client, config) = (&ruler.client, &ruler.config);
    let keep_groups = keep(client, "PrometheusRule", wanted_groups, |pass| rules::apply(client, config, pass).boxed());
    let keep_routes = async {
        let Some(service) = &alertmanager else { return };
        keep(client, "AlertmanagerConfig", wanted_offers, |pass| store(service, pass).boxed()).await;
    };
    tokio::join!(read, keep_groups, keep_routes);
}

/// The namespace of the object that a warning of the page Targets is about, if it is about one.
pub(crate) fn namespace_of_warning(warning: &str) -> Option<&str> {
    let (kind, name) = warning.split_once(": ")?.0.split_once(' ')?;
    KINDS.contains(&kind).then_some(name.split_once('/')?.0)
}

async fn store(service: &Service, pass: Pass<Key, Offer>) -> Result<(), String> {
    service.store_objects(&pass.wanted, &|key| pass.is_due(key)).await.map_err(|error| error.to_string())
}

async fn restore(documents: &mut Documents, file: &StateFile<Vec<u8>>) -> io::Result<()> {
    let Some(content) = file.offload(StateFile::read).await? else { return Ok(()) };
    Ok(long_work::run(|| documents.restore(&content))?)
}

fn publish(scrape: &Manager, supplied: Supplied) {
    if *scrape.supplied.borrow() != supplied {
        for Rejection { subject, reason, .. } in supplied.narrowed.difference(&scrape.supplied.borrow().narrowed) {
            tracing::warn!(object = subject, reason, "a monitor is narrowed");
        }
        scrape.supplied.send_replace(supplied);
    }
}

struct Reader {
    config: LiveConfig,
    ruler: Arc<RulerContext>,
    documents: Documents,
    /// By kind, namespace and name.
    monitors: BTreeMap<String, Jobs>,
    /// The valid ones.
    rules: BTreeMap<String, (Arc<Document>, Arc<[Definition]>)>,
    routing: Option<Routing>,
    /// What the current round has found.
    supplied: Supplied,
    /// The next content of [`SAVED_MONITORS`].
    unsaved: Option<String>,
}

type Jobs = Translated<Vec<Arc<ScrapeConfig>>>;

impl Jobs {
    fn job_count(&self) -> usize {
        self.result.as_ref().map_or(0, Vec::len)
    }

    /// Says so if the object asks for all namespaces, and gets fewer.
    fn narrowing(&self) -> Option<String> {
        let spec = &self.object.spec;
        let wants_all = [spec, &spec["targets"]["ingress"]].iter().any(|part| part["namespaceSelector"]["any"] == true);
        let names = &self.result.as_ref().ok()?.first()?.kubernetes_sd_configs.first()?.namespaces.names;
        let settings = "operator.namespaces or operator.tenant_per_namespace";
        (wants_all && !names.is_empty())
            .then(|| format!("`any: true` finds targets only in {}, because of {settings}", names.join(", ")))
    }
}

/// What a round hands on. The replicated kinds are `None` while this node's list may be incomplete or outdated.
struct Found {
    supplied: Supplied,
    groups: Option<Wanted>,
    offers: Option<BTreeMap<Key, Offer>>,
}

/// The selected objects of a kind.
struct Listing {
    objects: Vec<Arc<Document>>,
    /// They were all at some time.
    is_complete: bool,
    is_current: bool,
}

impl Reader {
    fn round(&mut self, running: usize) -> Found {
        let (loaded, mut before) = (self.config.reloaded(), std::mem::take(&mut self.monitors));
        let (mut jobs, mut is_complete, mut room) = (Vec::new(), true, Ok(()));
        // The jobs of an earlier round may not have started yet.
        let admitted: usize = before.values().map(|known| known.job_count().max(1)).sum();
        let mut new = admitted.saturating_sub(running);
        for (kind, collection) in MONITORS {
            let listing = self.list(collection);
            is_complete &= listing.is_complete;
            for object in listing.objects {
                let subject = format!("{kind:?} {}", name_of(&object));
                let Some(tenant) = self.tenant_of(&object, &loaded.config.scrape_tenant) else { continue };
                let known = before.remove(&subject);
                let is_new = known.is_none();
                if is_new {
                    room = room.and_then(|()| self.config.memory().admit_beside(running, new + 1, JOB_BYTES));
                    if let Err(shortage) = room {
                        self.reject(&format!("further {}", collection.1), shortage.into(), Some(tenant));
                        continue;
                    }
                }
                let (namespace, name) = (&object.metadata.namespace, &object.metadata.name);
                let monitor = Monitor { kind, namespace, name, tenant: &tenant, config: &loaded.config };
                let translated = Jobs::new(&mut self.documents, Arc::clone(&object), known, |spec, lookup| {
                    Ok(monitor.jobs(spec, lookup)?.into_iter().map(Arc::new).collect())
                });
                // One that waits for a Secret has no job yet.
                new += if is_new { translated.job_count().max(1) } else { 0 };
                is_complete &= translated.reads.iter().all(|read| read.store.is_listed);
                if let Some(reason) = translated.narrowing() {
                    self.supplied.narrowed.insert(Rejection {
                        subject: subject.clone(),
                        reason,
                        tenant: Some(tenant.clone()),
                    });
                }
                match &translated.result {
                    Ok(own) => jobs.extend_from_slice(own),
                    Err(reason) => self.reject(&subject, reason.clone(), Some(tenant)),
                }
                self.monitors.insert(subject, translated);
            }
        }
        // Before rules and routes are read: they are replicated, and a saved copy could bring old ones back.
        if self.config.update_jobs(|all| all.with_objects(jobs, is_complete && room.is_ok())) {
            self.unsaved = Some(self.saved_monitors());
        }
        let groups = self.rule_groups();
        let offers = self.offers();
        self.documents.drop_unused();
        Found { supplied: std::mem::take(&mut self.supplied), groups, offers }
    }

    fn saved_monitors(&self) -> String {
        let keys = BTreeSet::of(self.monitors.values().flat_map(|monitor| {
            monitor.reads.iter().map(|read| [&*monitor.object.metadata.namespace, &read.name, &read.key])
        }));
        self.documents.save(|object, key| keys.contains(&[&*object.metadata.namespace, &object.metadata.name, key]))
    }

    fn reject(&mut self, subject: &str, reason: String, tenant: Option<TenantId>) {
        self.supplied.rejections.insert(Rejection { subject: subject.to_owned(), reason, tenant });
    }

    fn list(&mut self, collection: (&str, &str)) -> Listing {
        let (settings, all) = (self.config.operator.clone(), [String::new()]);
        let Some([selector, namespace_selector]) = settings.selectors_of(collection.1) else {
            return Listing { objects: Vec::new(), is_complete: true, is_current: true };
        };
        let mut names =
            Vec::from_iter(if settings.namespaces.0.is_empty() { &all[..] } else { &settings.namespaces.0 });
        names.cold_sort();
        names.dedup();
        let mut stores = Vec::from_iter(names.iter().map(|name| self.documents.get(collection, name, [&selector, ""])));
        let mut objects = Vec::from_iter(stores.iter().flat_map(|store| store.objects.values().cloned()));
        if !namespace_selector.is_empty() {
            let selected = self.documents.get((CORE, "namespaces"), "", [&namespace_selector, ""]);
            objects.retain(|object| selected.objects.contains_key(&*format!("/{}", object.metadata.namespace)));
            stores.push(selected);
        }
        // Few clusters define all kinds.
        if let Some(error) = stores.iter().filter(|store| !store.is_undefined).find_map(|store| store.error.as_ref()) {
            self.reject(&format!("changes of {}", collection.1), error.clone(), None);
        }
        let is_complete = stores.iter().all(|store| store.is_listed || store.is_undefined);
        let is_current = stores.iter().all(|store| is_current(store));
        Listing { objects, is_complete, is_current }
    }

    fn tenant_of(&mut self, object: &Document, configured: &str) -> Option<TenantId> {
        match if self.config.operator.tenant_per_namespace { &object.metadata.namespace } else { configured } {
            "" => Some(TenantId::anonymous()),
            name => TenantId::new(name).map_err(|reason| self.reject(&format!("namespace {name}"), reason, None)).ok(),
        }
    }

    fn rule_groups(&mut self) -> Option<Wanted> {
        let (Listing { mut objects, is_current, .. }, config) =
            (self.list((STABLE, "prometheusrules")), self.config.clone());
        if let Err(reason) = rules::check_tenant(&self.ruler.client, &config) {
            self.reject("changes of prometheusrules", reason, None);
            return None;
        }
        let configured = config.reloaded().config.rules_tenant();
        let (mut before, mut wanted, mut counts) = (std::mem::take(&mut self.rules), Wanted::new(), BTreeMap::new());
        // At a tenant's limit, the newcomer is refused.
        objects.sort_by_cached_key(|object| !before.contains_key(&name_of(object)));
        for object in objects {
            let (name, Some(tenant)) = (name_of(&object), self.tenant_of(&object, configured.as_str())) else {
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

    fn offers(&mut self) -> Option<BTreeMap<Key, Offer>> {
        self.routing.as_ref()?;
        if !self.config.operator.alertmanager_configs {
            return Some(BTreeMap::new());
        }
        let mut listing = self.list(ALERTMANAGER_CONFIGS);
        self.add_root(&mut listing);
        let configured = self.config.reloaded().config.rules_tenant();
        let objects = BTreeMap::of(listing.objects.into_iter().filter_map(|object| {
            let tenant = self.tenant_of(&object, configured.as_str())?;
            Some(((tenant, name_of(&object)), object))
        }));
        let round = self.routing.as_mut()?.round(&mut self.documents, &self.config.operator, objects);
        for ((tenant, name), reason) in round.rejected {
            self.reject(&format!("AlertmanagerConfig {name}"), reason, Some(tenant));
        }
        // Routes stay with the rules whose alerts they get.
        let may_move = rules::check_tenant(&self.ruler.client, &self.config).is_ok();
        (listing.is_current && may_move).then_some(round.offers)
    }

    /// No selector applies to the object of `operator.alertmanager_configuration`.
    fn add_root(&mut self, listing: &mut Listing) {
        let config = self.config.clone();
        let Some(root) = &config.operator.alertmanager_configuration.0 else { return };
        let store = named(&mut self.documents, ALERTMANAGER_CONFIGS, &root.namespace, &root.name);
        listing.is_current &= is_current(&store);
        if let Some(error) = &store.error {
            self.reject("changes of operator.alertmanager_configuration", error.clone(), None);
        }
        if !store.is_listed {
            return;
        }
        // If it is missing, it counts as invalid: the cluster then keeps the last root, and goes on notifying.
        let object = store.objects.values().next().cloned().unwrap_or_else(|| {
            let mut missing = Document { spec: "there is no such object".into(), ..Document::default() };
            missing.metadata.namespace.clone_from(&root.namespace);
            missing.metadata.name.clone_from(&root.name);
            Arc::new(missing)
        });
        listing.objects.retain(|other| name_of(other) != name_of(&object));
        listing.objects.push(object);
    }
}

fn name_of(object: &Document) -> String {
    format!("{}/{}", object.metadata.namespace, object.metadata.name)
}
