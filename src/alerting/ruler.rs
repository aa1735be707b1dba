//! Runs the rule groups that this node owns: on every tick, it starts and stops group tasks to match the assignment.
//!
//! *Invariants:* the ruler asks for no pulses while there are no rules and no alerts left to send.
//!
//! *Not here:* evaluating a group (`group_task`), computing owners (`owners`), pulses (`liveness`).

use std::collections::HashMap;
use std::sync::Arc;

use tokio::task::{AbortHandle, JoinSet};

use super::definition::GroupKey;
use super::group_task::{GroupRunner, RulerContext};
use super::liveness::{PulseDemand, next_tick};
use super::owners::Assignment;
use crate::env::work::SpawnBoxed;
use crate::model::NodeId;

pub(crate) struct Ruler {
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
}

impl Ruler {
    /// Runs until dropped, which is safe at any point.
    pub(crate) async fn run(self) {
        tokio::join!(self.follow_assignment(), self.context.writer.run(), super::stale_markers::run(&self.context));
    }

    async fn follow_assignment(&self) {
        let mut ruler_state = RulerState::default();
        loop {
            next_tick(&*self.context.clock).await;
            self.tick(&mut ruler_state);
            while let Some(result) = ruler_state.tasks.try_join_next() {
                if let Err(e) = result
                    && e.is_panic()
                {
                    tracing::error!(error = %e, "rule evaluation panicked, restarting it");
                }
            }
        }
    }

    fn tick(&self, ruler_state: &mut RulerState) {
        let context = &self.context;
        if context.client.group().is_none() {
            return ruler_state.stop(context);
        }
        let changes = {
            let state = context.client.state.read();
            // Keep running until the alerts of the last removed rules are resolved.
            if state.groups.is_empty() && ruler_state.owned.is_empty() && context.notifier.is_drained() {
                drop(state);
                return ruler_state.stop(context);
            }
            ruler_state.assignment.update(&state, self.me)
        };
        ruler_state.pulses.get_or_insert_with(|| context.liveness.demand());
        if changes.groups {
            context.redefined.send_replace(());
        }
        let has_missing_tasks = ruler_state.owned.len() < ruler_state.assignment.owned_groups.len();
        if changes.owners || has_missing_tasks || ruler_state.owned.values().any(AbortHandle::is_finished) {
            self.assign(ruler_state);
        }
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
    fn stop(&mut self, context: &RulerContext) {
        self.owned.drain().for_each(|(_, task)| task.abort());
        context.metrics.owned.set(0);
        // If any rule groups remain, their new owners send their alerts.
        context.notifier.untrack_all();
        self.pulses = None;
    }
}
