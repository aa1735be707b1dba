//! Turns the AlertmanagerConfigs of a round into offers to the Alertmanager, which checks them.
//!
//! *Invariants:* an object that is invalid, or whose Secrets this node may not have up to date, keeps its stored text.
//! A tenant's objects are checked again only if they or their basis have changed.
//!
//! *Not here:* listing them (`service`), their fields (`routes`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::routes;
use super::secrets::{Translated, is_current};
use metrolith_alerting::alertmanager::service::{Basis, Offer, Service};
use metrolith_config::operator::Operator;
use metrolith_model::TenantId;
use metrolith_net::discovery::kubernetes::documents::{Document, Documents};
use metrolith_rules::alertmanager::config::{Rights, Source};

/// Nothing signals that a limit has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The tenant, and the object's `NAMESPACE/NAME`.
pub(super) type Key = (TenantId, String);

pub(super) struct Routing {
    service: Arc<Service>,
    /// The result is `None` until the object's Secrets have been fetched.
    objects: BTreeMap<Key, Translated<Option<Arc<Source>>>>,
    checks: BTreeMap<TenantId, Check>,
}

struct Check {
    basis: Basis,
    offers: BTreeMap<String, Offer>,
    rejected: BTreeMap<String, String>,
}

#[derive(Default)]
pub(super) struct Round {
    pub offers: BTreeMap<Key, Offer>,
    pub rejected: BTreeMap<Key, String>,
}

impl Routing {
    pub(super) fn new(service: Arc<Service>) -> Self {
        Self { service, objects: BTreeMap::new(), checks: BTreeMap::new() }
    }

    pub(super) fn round(
        &mut self,
        documents: &mut Documents,
        settings: &Operator,
        objects: BTreeMap<Key, Arc<Document>>,
    ) -> Round {
        let (mut before, mut round) = (std::mem::take(&mut self.objects), Round::default());
        let mut by_tenant = BTreeMap::<TenantId, BTreeMap<String, Offer>>::new();
        for (key, object) in objects {
            let (namespace, name) = (&object.metadata.namespace, &object.metadata.name);
            let root = settings.alertmanager_configuration.0.as_ref();
            let root = root.filter(|root| root.namespace == *namespace && root.name == *name);
            let rights = Rights {
                is_trusted: settings.trusts(namespace),
                is_cluster_wide: settings.cluster_wide_routing.0.iter().any(|wide| wide == "*" || wide == namespace),
                is_root: root.is_some(),
            };
            let translated = Translated::new(documents, object, before.remove(&key), |spec, lookup| {
                routes::source(&key.1, spec, root, lookup).map(|source| Some(Arc::new(source)))
            });
            let source = match &translated.result {
                Ok(source) => source.clone().filter(|_| translated.reads.iter().all(|read| is_current(&read.store))),
                Err(reason) => {
                    round.rejected.insert(key.clone(), reason.clone());
                    None
                }
            };
            by_tenant.entry(key.0.clone()).or_default().insert(key.1.clone(), Offer { source, rights });
            self.objects.insert(key, translated);
        }
        let mut checks = std::mem::take(&mut self.checks);
        for (tenant, offers) in by_tenant {
            let check = self.check(&tenant, offers, checks.remove(&tenant));
            for (name, offer) in &check.offers {
                let (key, mut offer) = ((tenant.clone(), name.clone()), offer.clone());
                if let Some(reason) = check.rejected.get(name) {
                    round.rejected.entry(key.clone()).or_insert_with(|| reason.clone());
                    offer.source = None;
                }
                round.offers.insert(key, offer);
            }
            self.checks.insert(tenant, check);
        }
        round
    }

    fn check(&self, tenant: &TenantId, offers: BTreeMap<String, Offer>, known: Option<Check>) -> Check {
        // Read first, so that a change during the check leads to another.
        let basis = self.service.basis(tenant);
        known.filter(|known| known.basis == basis && known.offers == offers).unwrap_or_else(|| {
            let rejected = self.service.check_objects(tenant, &offers);
            Check { basis, offers, rejected }
        })
    }

    /// Waits until the last round's verdicts may no longer hold. Cancel-safe.
    pub(super) async fn outdated(&self) {
        while self.checks.iter().all(|(tenant, check)| check.basis == self.service.basis(tenant)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
