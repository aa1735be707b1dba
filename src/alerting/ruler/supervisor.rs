//! Runs the rule groups that this node owns: on every tick, it starts and stops group tasks to match the assignment.
//!
//! *Invariants:* the ruler asks for no pulses while there are no rules.
//!
//! *Not here:* evaluating a group (`group_task`), computing owners (`owners`), pulses (`liveness`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

use super::group_task::{GroupRunner, RulerContext};
use crate::replicated::definition::GroupKey;
use crate::replicated::liveness::{PulseDemand, next_tick};
use crate::replicated::owners::Assignment;
use crate::replicated::served_tenants;
use metrolith_env::work::{SpawnBoxed, reap};
use metrolith_model::{NodeId, TenantId};

/// How long an announcement of the served tenants may take before it is repeated.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// At the start, a node may own groups until the others have pulsed. That deserves no warning.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

pub struct Ruler {
    pub me: NodeId,
    pub context: Arc<RulerContext>,
    pub run_group: GroupRunner,
}

#[derive(Default)]
struct RulerState {
    /// The groups that this node should evaluate.
    assignment: Assignment,
    /// The groups that have a running task.
    owned: HashMap<GroupKey, AbortHandle>,
    tasks: JoinSet<()>,
    pulses: Option<PulseDemand>,
    /// When this node last proposed its served tenants.
    announced_at: Option<Duration>,
    /// The tenants whose alerts this node evaluates but cannot send, and when to warn about each.
    warn_at: BTreeMap<TenantId, Duration>,
}

impl Ruler {
    /// Runs until dropped, which is safe at any point.
    #[metrolith_macros::boxed]
    pub async fn run(self) {
        tokio::join!(self.follow_assignment(), self.context.writer.run(), super::stale_markers::run(&self.context));
    }

    async fn follow_assignment(&self) {
        let mut ruler_state = RulerState::default();
        loop {
            next_tick(&*self.context.clock).await;
            self.tick(&mut ruler_state);
            reap(&mut ruler_state.tasks, "rule evaluation");
        }
    }

    fn tick(&self, ruler_state: &mut RulerState) {
        let context = &self.context;
        if context.client.group().is_none() {
            return ruler_state.stop(context);
        }
        let changes = {
            let state = context.client.state.read();
            if state.groups.is_empty() && ruler_state.owned.is_empty() {
                drop(state);
                return ruler_state.stop(context);
            }
            ruler_state.assignment.update(&state, self.me)
        };
        let served = context.notifier.served_tenants();
        if context.liveness.is_ruler() {
            self.announce(served.as_ref(), ruler_state);
        }
        for tenant in ruler_state.due_warnings(served.as_ref(), context.clock.monotonic()) {
            tracing::warn!(%tenant, "alerts are evaluated but not sent: add an Alertmanager for this tenant to the setting alerting");
        }
        ruler_state.pulses.get_or_insert_with(|| context.liveness.demand());
        if changes.groups {
            context.redefined.send_replace(());
        }
        let has_missing_tasks = ruler_state.owned.len() < ruler_state.assignment.owned_groups.len();
        if changes.owners || has_missing_tasks || ruler_state.owned.values().any(AbortHandle::is_finished) {
            self.assign(ruler_state);
        }
    }

    /// Proposes the tenants that this node has Alertmanagers for, until the replicated state agrees.
    fn announce(&self, served: Option<&BTreeSet<TenantId>>, ruler_state: &mut RulerState) {
        let (client, now) = (&self.context.client, self.context.clock.monotonic());
        let is_recorded = client.state.read().served_tenants.get(&self.me).map(|tenants| &**tenants) == served;
        let is_under_way = ruler_state.announced_at.is_some_and(|at| now < at + client.deadline(ANNOUNCE_TIMEOUT));
        if is_recorded || is_under_way {
            return;
        }
        ruler_state.announced_at = Some(now);
        let (client, command) = (client.clone(), served_tenants::command(self.me, served));
        ruler_state.tasks.spawn_boxed(async move {
            let outcome = tokio::time::timeout(client.deadline(ANNOUNCE_TIMEOUT), client.propose(&command)).await;
            if !matches!(outcome, Ok(Ok(Ok(())))) {
                tracing::debug!(?outcome, "cannot announce this node's Alertmanagers, trying again");
            }
        });
    }

    /// Starts and stops group tasks to match the assignment.
    fn assign(&self, ruler_state: &mut RulerState) {
        let (context, RulerState { owned, tasks, assignment, .. }) = (&self.context, ruler_state);
        owned.retain(|key, task| {
            let keep = assignment.owned_groups.contains(key) && !task.is_finished();
            if !keep {
                task.abort();
                context.notifier.untrack(key);
            }
            keep
        });
        for key in &assignment.owned_groups {
            let spawn_task = || tasks.spawn_boxed((self.run_group)(Arc::clone(context), key.clone()));
            owned.entry(key.clone()).or_insert_with(spawn_task);
        }
        context.metrics.owned.set(owned.len() as i64);
    }
}

impl RulerState {
    fn due_warnings(&mut self, served: Option<&BTreeSet<TenantId>>, now: Duration) -> Vec<TenantId> {
        let (before, mut due) = (std::mem::take(&mut self.warn_at), Vec::new());
        let Some(served) = served else { return due };
        for tenant in self.assignment.alerting_tenants.difference(served) {
            let mut at = before.get(tenant).copied().unwrap_or(now + FIRST_WARNING_DELAY);
            if at <= now {
                due.push(tenant.clone());
                at = now + WARNING_INTERVAL;
            }
            self.warn_at.insert(tenant.clone(), at);
        }
        due
    }

    fn stop(&mut self, context: &RulerContext) {
        self.owned.drain().for_each(|(_, task)| task.abort());
        context.metrics.owned.set(0);
        // If any rule groups remain, their new owners send their alerts.
        context.notifier.untrack_all();
        self.pulses = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_that_stay_without_an_alertmanager_give_a_warning_every_hour() {
        let (mut state, tenants) = (RulerState::default(), BTreeSet::from([TenantId::anonymous()]));
        state.assignment.alerting_tenants = tenants.clone();
        for (served, expected) in [(Some(BTreeSet::new()), [0, 1, 0, 1]), (Some(tenants), [0; 4]), (None, [0; 4])] {
            let warnings = [0, 5, 6, 3605].map(|s| state.due_warnings(served.as_ref(), Duration::from_secs(s)).len());
            assert_eq!(warnings, expected);
        }
    }
}
