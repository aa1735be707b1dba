//! The command that replaces a group's steps of consecutive rules with steps that follow their dependencies.
//!
//! *Invariants:* steps change only between slots. The group gets a new version, so a decision that was computed for the
//! old steps is rejected. All else stays as it is.
//!
//! *Not here:* computing the steps (`rules::layers`).

use std::sync::Arc;

use super::codec::read_message;
use super::command::{Command, DecisionBase, message_command, reply};
use super::state::{CommandRejection, RuleGroup, State, StepPosition};
use crate::messages::ArrangeSteps;
use metrolith_model::codec::{ByteReader, Malformed};

impl ArrangeSteps {
    pub(crate) fn new(base: &DecisionBase, layers: &[u32]) -> Self {
        let mut command = Self { base: Vec::new(), layers: layers.to_vec() };
        base.put(&mut command.base);
        command
    }
}

message_command!(35 ArrangeSteps -> ());

pub(super) fn apply(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let ArrangeSteps { base, layers } = read_message(r)?;
    let base = DecisionBase::read(&mut ByteReader::new(&base))?;
    let group = state.group_for_decision(&base.key, base.version, base.position);
    let group = group.and_then(|group| arranged(group, layers));
    Ok(reply(group.map(|group| {
        state.parts.remove(&base.key);
        state.groups.insert(base.key, Arc::new(RuleGroup { version: index, ..group }));
    })))
}

fn arranged(before: &RuleGroup, layers: Vec<u32>) -> Result<RuleGroup, CommandRejection> {
    let is_between_slots = before.position.is_none_or(|last| last.step == before.definition.last_step());
    let Some(definition) = before.definition.with_layers(layers).filter(|_| is_between_slots) else {
        return Err(CommandRejection::Invalid("the steps do not fit the group, or a slot has begun".into()));
    };
    let position = before.position.map(|last| StepPosition { step: definition.last_step(), ..last });
    Ok(RuleGroup { definition: Arc::new(definition), position, ..before.clone() })
}

/// The section of a snapshot.
pub(super) fn collect(state: &State) -> Vec<ArrangeSteps> {
    let groups = state.groups.iter().filter(|(_, group)| !group.definition.layers.is_empty());
    Vec::from_iter(groups.map(|(key, group)| {
        let base = DecisionBase { key: key.clone(), version: group.version, position: group.position };
        ArrangeSteps::new(&base, &group.definition.layers)
    }))
}

pub(super) fn restore(state: &mut State, section: &[ArrangeSteps]) -> Result<(), Malformed> {
    for ArrangeSteps { base, layers } in section {
        let mut r = ByteReader::new(base);
        let key = DecisionBase::read(&mut r)?.key;
        let group = state.groups.get_mut(&key).ok_or_else(|| r.malformed("group"))?;
        let definition = group.definition.with_layers(layers.clone()).ok_or_else(|| r.malformed("steps"))?;
        Arc::make_mut(group).definition = Arc::new(definition);
    }
    Ok(())
}
