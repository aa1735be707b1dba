//! Stores the series that a tenant's relabelling gives to other tenants, by setting `__meta_tenant_id`.
//!
//! *Invariants:*
//! - A moved series gets only where its sender could have written it, and under the rules and limits of that tenant.
//!   Those rules may move it on. A list of rules that has just moved a series does not run on it again.
//! - One part's failure fails the request, and holds back no other part. A retry stores nothing twice.
//! - The samples of a series whose tenant is refused are not copied.
//!
//! *Not here:* running the rules (`shaping`), who may write where (`api::http::access`), how many tenants a label may
//! create (`new_tenants`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::{StreamExt, stream};

use super::{Edit, Pass, apply, replace_labels};
use crate::limits::admit::describe;
use crate::limits::own_series::keep_own_series;
use crate::limits::tenant_label::rename_foreign_tenant_labels;
use crate::outcome::{Reason, Rejections, WriteOutcome};
use crate::write::Write;
use crate::{Ingest, IngestError};
use metrolith_catalog::meta::protocol;
use metrolith_config::Limits;
use metrolith_config::lists::META_TENANT_LABEL;
use metrolith_model::labels::{LabelBounds, LabelIter, SeriesHasher};
use metrolith_model::{Batch, Labels, Selectors, SeriesRow, TenantId};

/// Each part waits for a round of its log.
const PARTS_IN_FLIGHT: usize = 64;
/// Rules that move a series more often send it in a circle.
const MAX_MOVES: usize = 4;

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

/// Rows that are taken out of a batch, by the names of their tenants. Their labels and samples are still in the batch.
type Marked = BTreeMap<String, Vec<SeriesRow>>;

/// Sorts the moved series of one request into their tenants.
struct Mover<'a> {
    write: &'a Write<'a>,
    max_tenants: u32,
    has_counted_tenants: bool,
    /// Parts that their tenants have yet to relabel, with the number of their moves.
    arriving: VecDeque<(MovedSeries, Option<Pass>, usize)>,
    rejected: &'a mut Rejections,
}

impl Ingest {
    /// Applies the tenant's relabelling, and moves no series. Returns what the rules have dropped.
    pub fn shape(&self, tenant: &TenantId, batch: &mut Batch, bounds: &mut LabelBounds) -> WriteOutcome {
        let dropped = self.relabel(tenant, Pass::All, batch, bounds);
        self.take_marked(tenant, batch, false);
        dropped
    }

    /// Like [`Self::shape`], but rejects the series that the rules move.
    pub fn shape_imported(&self, tenant: &TenantId, batch: &mut Batch, bounds: &mut LabelBounds) -> Rejections {
        let mut rejected = self.relabel(tenant, Pass::All, batch, bounds).rejected;
        for (name, rows) in self.take_marked(tenant, batch, true) {
            reject(
                (batch, &rows),
                &name,
                || "an import moves no series: send it to that tenant".to_owned(),
                &mut rejected,
            );
        }
        rejected
    }

    /// The other tenant to which the relabelling of `tenant` moves a series.
    pub fn destination(&self, tenant: &TenantId, series: &Labels) -> Option<String> {
        let (name, _) = self.relabelled(tenant, Pass::All, series.canonical())?;
        Some(name).filter(|name| name != tenant.as_str())
    }

    /// The name of the tenant and the labels under which a pushed series is stored; `None` if it is not.
    pub(crate) fn as_stored(&self, tenant: &TenantId, sent: &str) -> Option<(String, String)> {
        let (mut from, (mut name, mut labels)) = (tenant.clone(), self.relabelled(tenant, Pass::All, sent)?);
        for _ in 0..MAX_MOVES {
            if name == from.as_str() {
                break;
            }
            let to = TenantId::new(&name).ok()?;
            if let Some(pass) = self.pass_after_move(&from, &to) {
                (name, labels) = self.relabelled(&to, pass, &labels)?;
            }
            from = to;
        }
        (name == from.as_str()).then_some((name, labels))
    }

    /// The name of the tenant and the labels that the rules of one tenant give a series; `None` if they drop it.
    fn relabelled(&self, tenant: &TenantId, pass: Pass, sent: &str) -> Option<(String, String)> {
        let (limits, mut labels) = (self.config.limits_of(tenant), sent.to_owned());
        let has_rules = !limits.metric_relabel_configs.is_empty();
        if limits.has_shaping() {
            match self.shaping.shaper(tenant, limits).ok()?.relabel(pass, sent).0 {
                Some(Edit::Drop) => return None,
                Some(Edit::Set(changes)) => apply(sent, &changes, &mut labels),
                None => {}
            }
        }
        let mut unmarked = String::new();
        Some(match unmark(&labels, &mut unmarked).filter(|_| has_rules) {
            Some(name) => (name.to_owned(), unmarked),
            None => (tenant.to_string(), labels),
        })
    }

    /// The rules of `to` that run on the series which it gets from `from`. Often both have those of `limits`.
    fn pass_after_move(&self, from: &TenantId, to: &TenantId) -> Option<Pass> {
        // Nodes of 0.3.0 would store the same series under other labels.
        if self.distributor.context.views.current().protocol_level() < protocol::RULES_AFTER_MOVES {
            return None;
        }
        let (from, to) = (self.config.limits_of(from), self.config.limits_of(to));
        if to.metric_relabel_configs != from.metric_relabel_configs {
            return to.has_shaping().then_some(Pass::All);
        }
        (!to.drop_labels.is_empty() && to.drop_labels != from.drop_labels).then_some(Pass::DropLabels)
    }

    /// Removes the label that marks a moved series. If `moves`, takes these out of `batch`.
    fn take_marked(&self, tenant: &TenantId, batch: &mut Batch, moves: bool) -> Marked {
        // Without rules, the label is the sender's own.
        if self.config.limits_of(tenant).metric_relabel_configs.is_empty()
            || memchr::memmem::find(batch.labels.as_bytes(), META_TENANT_LABEL.as_bytes()).is_none()
        {
            return Marked::new();
        }
        let (mut moved, mut unmarked) = (Marked::new(), String::new());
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
        moved
    }
}

/// Returns the tenant that a series is marked with, and writes its other labels to `out`.
fn unmark<'a>(labels: &'a str, out: &mut String) -> Option<&'a str> {
    let (_, tenant) = LabelIter::over(labels).find(|(name, _)| *name == META_TENANT_LABEL)?;
    apply(labels, &[(META_TENANT_LABEL.to_owned(), String::new())], out);
    Some(tenant)
}

fn reject(
    (batch, rows): (&Batch, &[SeriesRow]),
    tenant: &str,
    reason: impl FnOnce() -> String,
    rejected: &mut Rejections,
) {
    let samples: usize = rows.iter().map(|row| row.samples.len() + row.histograms.len()).sum();
    rejected.add(Reason::LabelInvalid, samples.max(1) as u64, || {
        let (series, tenant) = (describe(batch.labels_of(&rows[0])), &tenant[..tenant.floor_char_boundary(200)]);
        format!("relabelling moves {series} to the tenant {tenant:?}, but {}", reason())
    });
}

impl Mover<'_> {
    /// Takes the marked series out of a batch, and relabels them in their new tenants. Adds what those drop to `dropped`.
    fn sort(mut self, (batch, bounds): (&mut Batch, &mut LabelBounds), dropped: &mut WriteOutcome) -> Vec<MovedSeries> {
        let (ingest, mut parts) = (self.write.ingest, Vec::new());
        self.move_out(self.write.tenant, batch, 1);
        while let Some((mut part, pass, moves)) = self.arriving.pop_front() {
            if let Some(pass) = pass {
                dropped.merge(&ingest.relabel(&part.tenant, pass, &mut part.batch, bounds));
                self.move_out(&part.tenant, &mut part.batch, moves + 1);
            }
            if !part.batch.series.is_empty() {
                parts.push(part);
            }
        }
        parts
    }

    fn move_out(&mut self, from: &TenantId, batch: &mut Batch, moves: usize) {
        let (ingest, max) = (self.write.ingest, self.max_tenants);
        for (name, rows) in ingest.take_marked(from, batch, true) {
            let rights = match moves > MAX_MOVES {
                true => Err(format!("it has been moved {MAX_MOVES} times: correct the rules of the tenant {from}")),
                false => self.write.rights_in(&name),
            };
            let (tenant, selectors) = match rights {
                Ok(rights) => rights,
                Err(reason) => {
                    reject((batch, &rows), &name, || reason, self.rejected);
                    continue;
                }
            };
            if let Err(count) = ingest.admit_tenant(&tenant, max, &mut self.has_counted_tenants) {
                let reason = || {
                    format!(
                        "the cluster has {count} tenants, and limits.max_tenants_from_labels is {max}: correct the rule, \
                         or raise the limit"
                    )
                };
                reject((batch, &rows), &name, reason, self.rejected);
                continue;
            }
            let (pass, batch) = (ingest.pass_after_move(from, &tenant), batch.with_series(rows.iter()));
            let part = MovedSeries { tenant, batch, outcome: WriteOutcome::default(), is_cause: false, selectors };
            self.arriving.push_back((part, pass, moves));
        }
    }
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
        let mut dropped = ingest.relabel(tenant, Pass::All, batch, &mut bounds);
        let mover = Mover {
            write: self,
            max_tenants: limits.max_tenants_from_labels,
            has_counted_tenants: false,
            arriving: VecDeque::new(),
            rejected: &mut outcome.rejected,
        };
        let mut parts = mover.sort((batch, &mut bounds), &mut dropped);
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

    /// The tenant with this name and the sender's selectors there, if the sender may write to it.
    pub(crate) fn rights_in(&self, name: &str) -> Result<(TenantId, Option<Arc<Selectors>>), String> {
        let tenant = TenantId::new(name)?;
        let selectors = self.rights.as_ref().map_or(Ok(None), |rights| rights(&tenant))?;
        Ok((tenant, selectors))
    }
}
