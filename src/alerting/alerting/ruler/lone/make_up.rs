//! Records the results that an outage has skipped, once their samples are stored.
//!
//! *Invariants:* only a node that has lived through the outage does so, because only its scrapes cover that time. A
//! group whose input stays incomplete keeps its hole. No alerting rule is evaluated, so nobody is paged.
//!
//! *Not here:* evaluating (`backfill`).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::alerting::replicated::definition::GroupKey;
use crate::alerting::replicated::state::RuleGroup;
use crate::alerting::ruler::backfill::{count_recording_rules, fill_gaps};
use crate::alerting::ruler::for_state::HANDOVER_MS;
use crate::alerting::ruler::group_task::RulerContext;
use crate::alerting::ruler::silence::Silence;
use crate::alerting::ruler::trace::{Trace, groups_read};
use crate::ingest::lag::MAX_LAG_MS;
use crate::model::time::HOUR_MS;
use crate::model::{METRIC_NAME, TimeRange};
use crate::problems::TICK;
use crate::rules::alert::ALERTS;
use crate::rules::file::RuleKind;
use crate::rules::inputs::{RuleInputs, Selector};

/// The end of a longer outage is made up.
const MAX_SPAN_MS: i64 = HOUR_MS;

type Groups = Vec<(GroupKey, Arc<RuleGroup>)>;

/// Fills the gaps that need no pushed samples, while the groups wait for this node. Other rules may read those results.
pub(super) async fn run_before_rules(context: &RulerContext, since_ms: i64) {
    let waiting_ms = context.clock.now_ms() - MAX_LAG_MS;
    let work = async {
        let groups = with_gaps(context, since_ms, waiting_ms).await;
        let until_ms = groups.iter().filter_map(|(_, group)| group.gap).map(|gap| gap.to).max();
        fill(context, &groups, TimeRange::new(since_ms, until_ms.unwrap_or(since_ms))).await;
    };
    if tokio::time::timeout(Duration::from_millis(MAX_LAG_MS as u64), work).await.is_err() {
        tracing::debug!("rules go on before the results of the outage are recorded");
    }
}

/// Fills the remaining gaps. The node was stranded from `since_ms` on.
pub(super) async fn run(context: Arc<RulerContext>, since_ms: i64) {
    // A group that catches up may also miss the first slots after its gap.
    let times = TimeRange::new(since_ms, context.clock.now_ms());
    let mut waiting = with_gaps(&context, since_ms, times.end).await;
    let count = waiting.len();
    loop {
        let has_scrapes = !context.writer.ingest.stuck.unstored().has_until(times.end);
        let is_late = context.clock.now_ms() - times.end > if has_scrapes { HANDOVER_MS } else { MAX_SPAN_MS };
        let is_ready =
            |(key, group): &mut (GroupKey, Arc<RuleGroup>)| has_scrapes && has_pushed_samples(&context, key, group);
        let complete = Vec::from_iter(waiting.extract_if(.., is_ready));
        fill(&context, &complete, times).await;
        if waiting.is_empty() || is_late {
            break;
        }
        sleep(TICK).await;
    }
    if count > waiting.len() {
        tracing::info!(groups = count - waiting.len(), "made up the recording rules of an outage");
    }
    for (key, _) in waiting {
        let hint = "run `metrolith rules backfill` once they have arrived";
        let (tenant, group) = (key.tenant.as_str(), key.label());
        tracing::warn!(tenant, group, hint, "the results of an outage are not recorded, because samples are missing");
    }
}

/// The groups whose recording rules have skipped slots after `since_ms`, once all have passed `passed_ms`.
async fn with_gaps(context: &RulerContext, since_ms: i64, passed_ms: i64) -> Groups {
    let is_behind = |(key, group): (&GroupKey, &Arc<RuleGroup>)| group.next(key).is_some_and(|at| at.slot <= passed_ms);
    while context.client.state.read().groups.iter().any(is_behind) && context.clock.now_ms() - passed_ms < HANDOVER_MS {
        sleep(TICK).await;
    }
    let has_gap = |(_, group): &(GroupKey, Arc<RuleGroup>)| {
        group.gap.is_some_and(|gap| gap.to >= since_ms) && count_recording_rules(&group.definition) > 0
    };
    context.client.state.read().groups.clone().into_iter().filter(has_gap).collect()
}

/// Backfills those rules of the groups whose samples are stored.
async fn fill(context: &RulerContext, groups: &Groups, stranded: TimeRange) {
    if context.writer.ingest.stuck.unstored().has_until(stranded.end) {
        return;
    }
    let is_complete = |key: &GroupKey, group: &RuleGroup, inputs: &RuleInputs| {
        let trace = Trace::of(inputs, &groups_read(&context.client.state.read(), key, &group.definition));
        // These series keep their gap.
        let reads_alerts = |it: &Selector| it.required(METRIC_NAME).is_some_and(|name| name.starts_with(ALERTS));
        !trace.selectors.values().any(reads_alerts)
            && !missing_senders(context, key, group).iter().any(|it| it.feeds(&trace))
    };
    let gap_ms = groups.iter().filter_map(|(_, group)| group.gap).map(|gap| gap.from).fold(stranded.start, i64::min);
    for period in scraped_periods(context, gap_ms, stranded) {
        fill_gaps(context, groups.clone(), period, is_complete).await;
    }
}

/// The periods of an outage that this node has scraped. `gap_ms` is the earliest start of a gap.
fn scraped_periods(context: &RulerContext, gap_ms: i64, stranded: TimeRange) -> Vec<TimeRange> {
    let (ingest, unstored) = (&context.writer.ingest, context.writer.ingest.stuck.unstored());
    // The gap begins at a slot, up to an interval before the first scrape that had to wait.
    let before_restart = unstored.inherited().map(|times| TimeRange::new(times.start - MAX_LAG_MS, times.end));
    let start_ms = if gap_ms < context.liveness.started_ms() { stranded.start } else { gap_ms };
    let after_loss_ms = unstored.lost_until_ms().map_or(i64::MIN, |ms| ms + ingest.config.lookback_ms());
    let first_ms = after_loss_ms.max(stranded.end - MAX_SPAN_MS);
    let periods = before_restart.into_iter().chain([TimeRange::new(start_ms, stranded.end)]);
    periods
        .map(|times| TimeRange::new(times.start.max(first_ms), times.end))
        .filter(|times| !times.is_empty())
        .collect()
}

/// The senders of a group's tenants that have not delivered their backlog.
fn missing_senders(context: &RulerContext, key: &GroupKey, group: &RuleGroup) -> Vec<Silence> {
    let mut silences = context.senders.silences(&group.definition.tenants_read(key), &key.tenant);
    silences.retain(|silence| group.gap.is_some_and(|gap| silence.begins_after(gap.from)));
    silences
}

fn has_pushed_samples(context: &RulerContext, key: &GroupKey, group: &RuleGroup) -> bool {
    let silences = missing_senders(context, key, group);
    silences.is_empty() || {
        let read = groups_read(&context.client.state.read(), key, &group.definition);
        let trace = Trace::of_group(&group.definition, &read, |kind| matches!(kind, RuleKind::Record(_)));
        !silences.iter().any(|silence| silence.feeds(&trace))
    }
}
