//! The command that takes a rule group back to the present after the clock was set back.
//!
//! *Invariants:* every alert keeps its state, and a pending one its progress. The group gets a new version, so whoever
//! follows it starts afresh.
//!
//! *Not here:* noticing the step (`ruler::group_task`).

use std::sync::Arc;

use super::codec::read_message;
use super::command::{Command, DecisionBase, message_command, reply};
use super::state::{CommandRejection, RuleGroup, SlotGap, State, StepPosition};
use crate::messages::RewindSlots;
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_rules::alert::{AlertState, AlertTimes};

/// After a step of up to this length, rules leave the results alone that they have already written for those times.
const MAX_SILENT_MS: i64 = 5 * 60_000;

impl RewindSlots {
    pub(crate) fn new(base: &DecisionBase, to: i64) -> Self {
        let mut command = Self { base: Vec::new(), to };
        base.put(&mut command.base);
        command
    }
}

message_command!(33 RewindSlots -> ());

pub(super) fn apply(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let RewindSlots { base, to } = read_message(r)?;
    let base = DecisionBase::read(&mut ByteReader::new(&base))?;
    let group = state.group_for_decision(&base.key, base.version, base.position).and_then(|group| rewound(group, to));
    Ok(reply(group.map(|group| {
        state.parts.remove(&base.key);
        state.groups.insert(base.key, Arc::new(RuleGroup { version: index, ..group }));
    })))
}

fn rewound(before: &RuleGroup, to: i64) -> Result<RuleGroup, CommandRejection> {
    let Some(from) = before.position.map(|last| last.slot).filter(|from| (0..*from).contains(&to)) else {
        return Err(CommandRejection::Invalid(format!("cannot rewind to {to}: not an earlier time")));
    };
    let mut group = before.clone();
    // If the step undoes a jump ahead, only the samples since that jump are misplaced.
    let jumped_at = before.gap.filter(|gap| (gap.from..gap.to).contains(&to)).map(|gap| gap.from);
    for (index, rule) in group.rules.iter_mut().enumerate() {
        rule.alerts = before.alerts_before(index).into_owned();
        rule.alerts.values_mut().for_each(|alert| rewind_alert(&mut alert.times, from, to));
        rule.evaluated_at = rule.evaluated_at.and(Some(to));
        if jumped_at.is_some() || from - to > MAX_SILENT_MS {
            rule.written_t = rule.written_t.min(Some(to - before.definition.query_offset_ms - 1));
        }
    }
    group.position = Some(StepPosition { slot: to, step: before.definition.last_step() });
    group.gap = Some(SlotGap { from: jumped_at.unwrap_or(to - (from - to)), to });
    Ok(group)
}

fn rewind_alert(times: &mut AlertTimes, from: i64, to: i64) {
    let is_pending = times.state() == AlertState::Pending;
    times.active_at = if is_pending { times.active_at.saturating_sub(from - to) } else { times.active_at.min(to) };
    // A pending alert has the times of its previous period.
    let latest = if is_pending { times.active_at.saturating_sub(1) } else { to };
    for time in [&mut times.fired_at, &mut times.keep_firing_since, &mut times.resolved_at] {
        *time = (*time).min(Some(latest));
    }
}
