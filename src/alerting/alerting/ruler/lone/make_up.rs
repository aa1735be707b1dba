//! Records the results that an outage has skipped, once their samples are stored.
//!
//! *Invariants:* only a node that has lived through the outage does so, because only its scrapes cover that time. A
//! group whose input stays incomplete keeps its hole. No alerting rule is evaluated, so nobody is paged.
//!
//! *Not here:* evaluating (`backfill`).

use std::sync::Arc;

use tokio::time::sleep;

use super::handover::available_since_ms;
use crate::alerting::replicated::definition::GroupKey;
use crate::alerting::replicated::state::RuleGroup;
use crate::alerting::ruler::backfill::{count_recording_rules, fill_gaps};
use crate::alerting::ruler::for_state::HANDOVER_MS;
use crate::alerting::ruler::group_task::RulerContext;
use crate::alerting::ruler::trace::{Trace, groups_read};
use crate::ingest::lag::MAX_LAG_MS;
use crate::model::TimeRange;
use crate::model::time::HOUR_MS;
use crate::problems::TICK;
use crate::rules::file::RuleKind;

/// The end of a longer outage is made up.
const MAX_SPAN_MS: i64 = HOUR_MS;

/// The node was stranded from `since_ms` on.
pub(super) async fn run(context: Arc<RulerContext>, since_ms: i64) {
    let (context, unstored) = (&*context, context.writer.ingest.stuck.unstored());
    if context.client.state.read().groups.is_empty() || available_since_ms(context).await < since_ms {
        return;
    }
    let returned_ms = context.clock.now_ms();
    let is_late = || context.clock.now_ms() - returned_ms > HANDOVER_MS;
    let is_behind =
        |(key, group): (&GroupKey, &Arc<RuleGroup>)| group.next(key).is_some_and(|at| at.slot <= returned_ms);
    while context.client.state.read().groups.iter().any(is_behind) && !is_late() {
        sleep(TICK).await;
    }
    let has_gap = |(_, group): &(GroupKey, Arc<RuleGroup>)| {
        group.gap.is_some_and(|gap| gap.from <= returned_ms && gap.to >= since_ms)
            && count_recording_rules(&group.definition) > 0
    };
    let mut waiting = Vec::from_iter(context.client.state.read().groups.clone().into_iter().filter(has_gap));
    let until_ms = waiting.iter().filter_map(|(_, group)| group.gap).map(|gap| gap.to).fold(returned_ms, i64::max);
    while unstored.has_until(until_ms) && context.clock.now_ms() - returned_ms < MAX_SPAN_MS {
        sleep(TICK).await;
    }
    let from_ms = first_complete_ms(context, &waiting).max(until_ms - MAX_SPAN_MS);
    while !waiting.is_empty() && !unstored.has_until(until_ms) {
        let is_last_pass = is_late();
        let complete = waiting.extract_if(.., |(key, group)| has_pushed_samples(context, key, group)).collect();
        // A group that catches up may also miss the first slots after its gap.
        fill_gaps(context, complete, TimeRange::new(from_ms, returned_ms)).await;
        if is_last_pass {
            break;
        }
        sleep(TICK).await;
    }
    for (key, _) in waiting {
        let hint = "run `metrolith rules backfill` once they have arrived";
        let (tenant, group) = (key.tenant.as_str(), key.label());
        tracing::warn!(tenant, group, hint, "the results of an outage are not recorded, because samples are missing");
    }
}

/// From when on this node's scrapes cover the gaps of `groups`.
fn first_complete_ms(context: &RulerContext, groups: &[(GroupKey, Arc<RuleGroup>)]) -> i64 {
    let (ingest, started_ms) = (&context.writer.ingest, context.liveness.started_ms());
    let after_loss_ms = ingest.stuck.unstored().lost_until_ms().map(|ms| ms + ingest.config.lookback_ms());
    let has_started_alone = groups.iter().filter_map(|(_, group)| group.gap).all(|gap| gap.from < started_ms);
    after_loss_ms.max(has_started_alone.then_some(started_ms + MAX_LAG_MS)).unwrap_or(i64::MIN)
}

/// Whether the senders that feed a group have delivered their backlog.
fn has_pushed_samples(context: &RulerContext, key: &GroupKey, group: &RuleGroup) -> bool {
    let from_ms = group.gap.map_or(i64::MAX, |gap| gap.from);
    let mut silences = context.senders.silences(&group.definition.tenants_read(key), &key.tenant);
    silences.retain(|silence| silence.begins_after(from_ms));
    silences.is_empty() || {
        let read = groups_read(&context.client.state.read(), key, &group.definition);
        let trace = Trace::of_group(&group.definition, &read, |kind| matches!(kind, RuleKind::Record(_)));
        !silences.iter().any(|silence| silence.feeds(&trace))
    }
}
