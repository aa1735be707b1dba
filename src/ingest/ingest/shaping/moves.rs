//! Stores the series that a tenant's relabelling gives to other tenants, by setting `__meta_tenant_id`.
//!
//! *Invariants:*
//! - A moved series gets only where its sender could have written it, and under the limits of that tenant. The rules of
//!   that tenant do not run.
//! - One part's failure fails the request, and holds back no other part. A retry stores nothing twice.
//! - A label creates tenants only up to `limits.max_tenants_from_labels`. Each node counts those that it has heard of,
//!   so nodes that admit new ones at the same moment may exceed it together.
//!
//! *Not here:* running the rules (`shaping`), who may write where (`api::http::access`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;

use super::{Edit, apply, replace_labels};
use crate::config::Limits;
use crate::config::lists::TENANT_LABEL;
use crate::env::LongLock;
use crate::ingest::limits::admit::describe;
use crate::ingest::limits::own_series::keep_own_series;
use crate::ingest::limits::tenant_label::rename_foreign_tenant_labels;
use crate::ingest::outcome::{Reason, Rejections, WriteOutcome};
use crate::ingest::write::Write;
use crate::ingest::{Ingest, IngestError};
use crate::meta::protocol;
use crate::model::labels::{LabelBounds, LabelIter, SeriesHasher};
use crate::model::{Batch, Labels, Selectors, SeriesRow, TenantId};

/// Each part waits for a round of its log.
const PARTS_IN_FLIGHT: usize = 64;
/// A tenant that has stored anything has a table long before this.
const NEW_TENANT_MEMORY: Duration = Duration::from_secs(24 * 3600);

/// The series that a sender may write in a tenant, where `None` means all, or why it may not write there.
pub type Rights = Box<dyn Fn(&TenantId) -> Result<Option<Arc<Selectors>>, String> + Send + Sync>;

/// The part of a request that has gone to another tenant.
pub struct MovedSeries {
    pub tenant: TenantId,
    pub batch: Batch,
    pub outcome: WriteOutcome,
    /// Whether the request has failed with the error of this part.
    pub is_cause: bool,
    selectors: Option<Arc<Selectors>>,
}

/// The tenants without a table to which this node has moved series, and when it first did.
#[derive(Default)]
pub(super) struct NewTenants(Mutex<BTreeMap<TenantId, Duration>>);

impl NewTenants {
    pub(super) fn sweep(&self, now: Duration) {
        self.0.lock().retain(|_, since| now.saturating_sub(*since) < NEW_TENANT_MEMORY);
    }
}

impl Ingest {
    /// Applies the tenant's relabelling, and moves no series. Returns what the rules have dropped.
    #[doc(hidden)]
    pub fn shape(&self, tenant: &TenantId, batch: &mut Batch, bounds: &mut LabelBounds) -> WriteOutcome {
        let dropped = self.relabel(tenant, batch, bounds);
        self.take_marked(tenant, batch, false);
        dropped
    }

    /// Like [`Self::shape`], but rejects the series that the rules move.
    #[doc(hidden)]
    pub fn shape_imported(&self, tenant: &TenantId, batch: &mut Batch, bounds: &mut LabelBounds) -> Rejections {
        let mut rejected = self.relabel(tenant, batch, bounds).rejected;
        for (name, part) in self.take_marked(tenant, batch, self.moves_series()) {
            reject(&part, &name, "an import moves no series: send it to that tenant", &mut rejected);
        }
        rejected
    }

    /// The other tenant to which the relabelling of `tenant` moves a series.
    #[doc(hidden)]
    pub fn destination(&self, tenant: &TenantId, series: &Labels) -> Option<String> {
        self.as_stored(tenant, series.canonical()).map(|(name, _)| name).filter(|name| name != tenant.as_str())
    }

    /// The name of the tenant and the labels under which a pushed series is stored; `None` if it is dropped.
    pub(crate) fn as_stored(&self, tenant: &TenantId, sent: &str) -> Option<(String, String)> {
        let (limits, mut labels) = (self.config.limits_of(tenant), sent.to_owned());
        let has_rules = !limits.metric_relabel_configs.is_empty();
        if limits.has_shaping() {
            match self.shaping.shaper(tenant, limits).ok()?.relabel(sent).0 {
                Some(Edit::Drop) => return None,
                Some(Edit::Set(changes)) => apply(sent, &changes, &mut labels),
                None => {}
            }
        }
        let mut unmarked = String::new();
        Some(match unmark(&labels, &mut unmarked).filter(|_| has_rules) {
            Some(name) if self.moves_series() => (name.to_owned(), unmarked),
            Some(_) => (tenant.to_string(), unmarked),
            None => (tenant.to_string(), labels),
        })
    }

    /// Nodes of earlier releases would store the same series in the sender's tenant.
    fn moves_series(&self) -> bool {
        self.distributor.context.views.current().protocol_level() >= protocol::MOVED_SERIES
    }

    /// Removes the label that marks a moved series. If `moves`, takes these out of `batch`, by the names of their
    /// tenants.
    fn take_marked(&self, tenant: &TenantId, batch: &mut Batch, moves: bool) -> BTreeMap<String, Batch> {
        // Without rules, the label is the sender's own.
        if self.config.limits_of(tenant).metric_relabel_configs.is_empty()
            || memchr::memmem::find(batch.labels.as_bytes(), TENANT_LABEL.as_bytes()).is_none()
        {
            return BTreeMap::new();
        }
        let (mut moved, mut unmarked) = (BTreeMap::<String, Vec<SeriesRow>>::new(), String::new());
        let Batch { labels, series, .. } = batch;
        series.retain_mut(|row| {
            let marked = &labels[row.labels.start as usize..row.labels.end as usize];
            let Some(name) = unmark(marked, &mut unmarked).map(str::to_owned) else { return true };
            replace_labels(row, labels, &unmarked, &SeriesHasher::new(if moves { &name } else { tenant.as_str() }));
            if moves {
                moved.entry(name).or_default().push(row.clone());
            }
            !moves
        });
        moved.into_iter().map(|(name, rows)| (name, batch.with_series(rows.iter()))).collect()
    }

    /// Fails if `tenant` is new, and the cluster has `max` tenants. `known` caches them for one request.
    fn admit_tenant(&self, tenant: &TenantId, max: u32, known: &mut Option<BTreeSet<TenantId>>) -> Result<(), String> {
        let (state, new_tenants) = (self.distributor.context.views.current(), &self.shaping.new_tenants.0);
        if state.tables.contains_key(tenant) || new_tenants.lock().contains_key(tenant) {
            return Ok(());
        }
        let known = known.get_or_insert_with(|| {
            let mut all = BTreeSet::from_iter(state.tables.keys().cloned());
            for shard in self.distributor.context.shards.all().iter() {
                all.extend(shard.state.lock_read().head.tenants().map(|(_, tenant)| tenant.clone()));
            }
            all
        });
        let mut new_tenants = new_tenants.lock();
        let count = known.len() + new_tenants.keys().filter(|new| !known.contains(new)).count();
        if count >= max as usize && !known.contains(tenant) {
            return Err(format!(
                "the cluster has {count} tenants, and limits.max_tenants_from_labels is {max}: correct the rule, or \
                 raise the limit"
            ));
        }
        new_tenants.insert(tenant.clone(), self.clock.monotonic());
        Ok(())
    }
}

/// Returns the tenant that a series is marked with, and writes its other labels to `out`.
fn unmark<'a>(labels: &'a str, out: &mut String) -> Option<&'a str> {
    let (_, tenant) = LabelIter::over(labels).find(|(name, _)| *name == TENANT_LABEL)?;
    apply(labels, &[(TENANT_LABEL.to_owned(), String::new())], out);
    Some(tenant)
}

fn reject(part: &Batch, tenant: &str, reason: &str, rejected: &mut Rejections) {
    rejected.add(Reason::LabelInvalid, part.times().count().max(1) as u64, || {
        let (series, tenant) = (describe(part.labels_of(&part.series[0])), &tenant[..tenant.floor_char_boundary(200)]);
        format!("relabelling moves {series} to the tenant {tenant:?}, but {reason}")
    });
}

impl Write<'_> {
    /// Relabels a batch, and stores each series in its tenant.
    pub(crate) async fn store_shaped(
        &self,
        (batch, mut bounds): (&mut Batch, LabelBounds),
        limits: &Limits,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let (ingest, tenant) = (self.ingest, self.tenant);
        let dropped = ingest.relabel(tenant, batch, &mut bounds);
        let marked = ingest.take_marked(tenant, batch, ingest.moves_series());
        let mut parts = self.admit_parts(marked, limits, &mut outcome.rejected);
        let bytes = parts.iter().map(|part| part.batch.bytes()).sum();
        let _copies = (bytes > 0).then(|| ingest.gate.enter_as(self.origin.priority(), bytes)).transpose()?;
        let own = self.store_part((tenant, self.selectors.as_deref()), (batch, bounds), outcome);
        let stores = Vec::from_iter(parts.iter_mut().map(|part| self.store_moved(part, bounds)));
        let others = stream::iter(stores).buffered(PARTS_IN_FLIGHT).collect::<Vec<_>>();
        let (own, others) = futures::join!(own, others);
        parts.iter().for_each(|part| outcome.merge(&part.outcome));
        if let Some(at) = others.iter().position(Result::is_err).filter(|_| own.is_ok()) {
            parts[at].is_cause = true;
        }
        *self.moved.lock() = parts;
        others.into_iter().fold(own, Result::and).map(|()| outcome.merge(&dropped))
    }

    async fn store_moved(&self, part: &mut MovedSeries, mut bounds: LabelBounds) -> Result<(), IngestError> {
        let MovedSeries { tenant, batch, outcome, selectors, .. } = part;
        rename_foreign_tenant_labels(batch, &mut bounds, tenant);
        let result = self.store_part((tenant, selectors.as_deref()), (batch, bounds), outcome).await;
        if selectors.is_some() {
            outcome.rejected.conceal_others();
        }
        outcome.rejected.name_tenant(tenant);
        result
    }

    async fn store_part(
        &self,
        (tenant, selectors): (&TenantId, Option<&Selectors>),
        (batch, bounds): (&mut Batch, LabelBounds),
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        self.ingest.admit_rate(tenant, batch, &self.ingest.config.limits_of(tenant))?;
        keep_own_series(batch, selectors, &mut outcome.rejected);
        self.ingest.store_bounded((self.origin, tenant), (batch, bounds), outcome).await
    }

    fn admit_parts(
        &self,
        marked: BTreeMap<String, Batch>,
        limits: &Limits,
        rejected: &mut Rejections,
    ) -> Vec<MovedSeries> {
        let (mut parts, mut known) = (Vec::new(), None);
        for (name, batch) in marked {
            let admitted = self.rights_in(&name).and_then(|(tenant, selectors)| {
                self.ingest.admit_tenant(&tenant, limits.max_tenants_from_labels, &mut known)?;
                Ok((tenant, selectors))
            });
            match admitted {
                Ok((tenant, selectors)) => {
                    parts.push(MovedSeries {
                        tenant,
                        batch,
                        outcome: WriteOutcome::default(),
                        is_cause: false,
                        selectors,
                    });
                }
                Err(reason) => reject(&batch, &name, &reason, rejected),
            }
        }
        parts
    }

    /// The tenant with this name and the sender's selectors there, if the sender may write to it.
    pub(crate) fn rights_in(&self, name: &str) -> Result<(TenantId, Option<Arc<Selectors>>), String> {
        let tenant = TenantId::new(name)?;
        let selectors = self.rights.as_ref().map_or(Ok(None), |rights| rights(&tenant))?;
        self.ingest.check_local(&tenant).map_err(|e| e.message)?;
        Ok((tenant, selectors))
    }
}
