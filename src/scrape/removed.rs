//! Ends the series of targets that have left a pool.
//!
//! *Invariants:* every node with the job remembers a removed target, so it ends even if its owner dies. A node
//! marks only series that have stayed silent for two intervals while it was in contact: another target may continue
//! them, and its samples may have been buffered. If a node with an outdated list scrapes the target, the wait
//! begins again. A stranded node marks what it can read in its own head.
//!
//! *Not here:* series that end while their target stays (`scraper`, `writer`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::context::Context;
use crate::list_task::LIST_LAG;
use crate::members::PoolKey;
use crate::scraper::stale_markers;
use crate::stored::selector_of;
use crate::target::Target;
use crate::ticks::Ticks;
use crate::writer::{TargetState, mark_stale};
use metrolith_env::work::SpawnBoxed;
use metrolith_ingest::stranded::StrandedHead;
use metrolith_model::error::Error;
use metrolith_model::{Batch, TenantId, TimeRange};
use metrolith_query::rule::{RuleQuery, mark_as_lone, with_rule};

/// The other nodes look this much later, because an owner that has just started has never seen the target.
const OWNER_LEAD_MS: i64 = 3000;

struct Removed {
    target: Arc<Target>,
    at_ms: i64,
    /// The removal, or the last scrape after it.
    silent_since_ms: AtomicI64,
    /// How long the series must stay silent.
    wait: Duration,
    /// Present if this node was the last to scrape the target.
    state: Option<Arc<Mutex<TargetState>>>,
    is_marked: AtomicBool,
    /// The head of a stranded node has the markers.
    is_marked_alone: AtomicBool,
}

/// The removed targets of a pool by their hashes, each with the last attempt to mark its series.
#[derive(Default)]
pub(crate) struct RemovedTargets(BTreeMap<u64, (Arc<Removed>, Option<AbortHandle>)>);

impl RemovedTargets {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `next_interval` is that of a target that may continue the series.
    pub(crate) fn insert(
        &mut self,
        target: Arc<Target>,
        at_ms: i64,
        next_interval: Duration,
        state: Option<Arc<Mutex<TargetState>>>,
    ) {
        let (hash, wait) = (target.hash, 2 * target.interval.max(next_interval) + LIST_LAG);
        let (is_marked, is_marked_alone) = Default::default();
        let removed = Removed { target, at_ms, silent_since_ms: at_ms.into(), wait, state, is_marked, is_marked_alone };
        self.0.insert(hash, (Arc::new(removed), None));
    }

    pub(crate) fn forget_returned(&mut self, active: &BTreeMap<u64, Arc<Target>>) {
        self.0.retain(|hash, _| !active.contains_key(hash));
    }

    /// Begins to mark the series of the targets that are due.
    pub(crate) fn mark_due(&mut self, context: &Arc<Context>, key: &PoolKey, tasks: &mut JoinSet<()>) {
        let now_ms = context.clock.now_ms();
        let overdue_ms = |removed: &Removed, since_ms: i64| now_ms - since_ms - removed.wait.as_millis() as i64;
        self.0.retain(|_, (removed, _)| {
            !removed.is_marked.load(Ordering::Relaxed)
                && overdue_ms(removed, removed.at_ms) < context.config.lookback_ms()
        });
        if let Some(head) = context.stranded_head() {
            let due = self.0.values().map(|(removed, _)| removed).filter(|it| overdue_ms(it, it.at_ms) >= 0);
            for removed in due.filter(|removed| !removed.is_marked_alone.swap(true, Ordering::Relaxed)) {
                let (context, head) = (Arc::clone(context), Arc::clone(&head));
                tasks.spawn_boxed(Arc::clone(removed).mark_alone(context, key.tenant.clone(), head));
            }
        }
        let Some(since) = context.contact_since() else { return };
        let (in_contact, homes) = (context.clock.monotonic().saturating_sub(since), context.members().homes(key));
        for (removed, attempt) in self.0.values_mut() {
            // If no node has the job any more, all that remember the target look at it.
            let is_mine =
                context.members().owner_of(&removed.target, &homes, context.me).is_none_or(|owner| owner == context.me);
            let lead_ms = if is_mine { 0 } else { OWNER_LEAD_MS };
            let is_due = overdue_ms(removed, removed.silent_since_ms.load(Ordering::Relaxed)) >= lead_ms;
            if is_due && in_contact >= removed.wait && attempt.as_ref().is_none_or(AbortHandle::is_finished) {
                let (context, tenant, removed) = (Arc::clone(context), key.tenant.clone(), Arc::clone(removed));
                *attempt = Some(tasks.spawn_boxed(async move {
                    match removed.mark(&context, &tenant).await {
                        Ok(is_marked) => removed.is_marked.store(is_marked, Ordering::Relaxed),
                        Err(error) => tracing::debug!(%error, "cannot end the series of a removed target, retrying"),
                    }
                }));
            }
        }
    }
}

impl Removed {
    /// Ends the series that a stranded node can read.
    async fn mark_alone(self: Arc<Self>, context: Arc<Context>, tenant: TenantId, head: Arc<StrandedHead>) {
        let silence = TimeRange::new(self.at_ms + LIST_LAG.as_millis() as i64 + 1, context.clock.latest_ms());
        let read = with_rule(Some(RuleQuery::new(self.target.timeout)), async {
            mark_as_lone();
            context
                .stored
                .silent_series(&tenant, &self.target, selector_of(&self.target, &Batch::default())?, silence)
                .await
        });
        match read.await {
            Ok(silent) => {
                let t = Ticks::of(&self.target).after(silent.iter().map(|(_, t)| *t).fold(self.at_ms, i64::max));
                let series = Vec::from_iter(silent.into_iter().map(|(labels, _)| labels));
                head.end_series(&tenant, stale_markers(&tenant, &series, t), t);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot end the series of a removed target, retrying");
                self.is_marked_alone.store(false, Ordering::Relaxed);
            }
        }
    }

    /// Returns `false` if the target has been scraped again.
    async fn mark(&self, context: &Context, tenant: &TenantId) -> Result<bool, Error> {
        let (ticks, since_ms) = (Ticks::of(&self.target), self.silent_since_ms.load(Ordering::Relaxed));
        let lag_ms = if self.state.is_some() { 0 } else { LIST_LAG.as_millis() as i64 };
        let silence = TimeRange::new(since_ms + lag_ms + 1, context.clock.latest_ms());
        let known = self.state.as_ref().map(|state| state.lock().unfindable_series.clone()).unwrap_or_default();
        let mut silent = context
            .stored
            .silent_series(tenant, &self.target, selector_of(&self.target, &Batch::default())?, silence)
            .await?;
        silent.extend(context.stored.silent_among(tenant, &known, silence).await?);
        // Read last, so that it shows a scrape that has made some series look alive.
        let last_up = context.stored.ticks(tenant, &self.target.labels, silence).await?.pop_last();
        if let Some((tick, _)) = last_up.filter(|(tick, is_marker)| !is_marker && ticks.contains(*tick)) {
            self.silent_since_ms.store(tick, Ordering::Relaxed);
            return Ok(false);
        }
        silent.sort_unstable();
        silent.dedup();
        let last_ms = silent.iter().map(|(_, t)| *t).fold(self.at_ms, i64::max);
        mark_stale(context, tenant, silent, ticks.after(last_ms)).await.map(|()| true)
    }
}
