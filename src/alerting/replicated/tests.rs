//! Tests of the alerting state machine: steps are decided once, and state survives rule changes, snapshots and
//! upgrades.

mod slots;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command::{
    AdoptGroup, Command, Decide, DecisionBase, DeleteGroups, EvictNode, RecordDelivery, RecordPulse, SetFiles,
    SetGroup, SkipSlots,
};
use super::definition::{Definition, GroupDefaults, GroupKey, GroupOrigin};
use super::elections::ObserveReplica;
use super::if_version::IfVersion;
use super::log::{AlertEvent, Delivery};
use super::machine::{AlertingStateHandle, Machine};
use super::owners::Owners;
use super::state::{Alert, CommandRejection, RuleState, StepPosition};
use crate::messages::RaiseLevel;
use metrolith_fixtures::golden::{golden_list, released_list};
use metrolith_ingest::limits::ha::HaReplica;
use metrolith_model::{Labels, NodeId, TenantId};
use metrolith_promql::ParseOptions;
use metrolith_promql::exec::column::Sample;
use metrolith_raft::StateMachine;
use metrolith_rules::alert::{AlertState, AlertTimes};
use metrolith_rules::file::{FileOptions, read};

mod settings;

const DEFAULTS: GroupDefaults = GroupDefaults { interval_ms: 15_000, query_offset_ms: 0 };
const NOW: i64 = 1_700_000_000_000;

const RULES: &str = "groups:\n- name: g\n  rules:\n  - {record: a, expr: x}\n  - {record: b, expr: a * 2}\n  \
                     - {alert: A, expr: x > 1, for: 1m, labels: {severity: page}, annotations: {summary: s}}\n";

struct Fixture {
    handle: AlertingStateHandle,
    machine: Machine,
    index: u64,
    entries: Vec<Bytes>,
}

impl Fixture {
    /// A state machine with the rule file `text` and one node that pulsed at `NOW`.
    fn new(text: &str) -> Self {
        let handle = AlertingStateHandle::default();
        let mut fixture = Self { machine: Machine::new(handle.clone()), handle, index: 0, entries: Vec::new() };
        fixture.pulse(1, NOW);
        fixture.set_rule_file("f", text);
        fixture
    }

    fn run<C: Command>(&mut self, command: &C) -> Result<C::CommandReply, CommandRejection> {
        self.index += 1;
        let entry = command.encode();
        self.entries.push(entry.clone());
        C::decode_reply(&self.machine.apply(self.index, &entry)).unwrap()
    }

    fn pulse(&mut self, node: u64, wall_ms: i64) {
        self.run(&RecordPulse { node: NodeId(node), wall_ms, now_ms: wall_ms, available_since_ms: wall_ms - 60_000 })
            .unwrap();
    }

    fn set_rule_file(&mut self, file: &str, text: &str) {
        let groups = read(text, FileOptions::default()).unwrap().groups;
        let group = |group: metrolith_rules::file::GroupSpec| {
            (key(file, &group.name), Definition::new(group, DEFAULTS, ParseOptions::default()).unwrap())
        };
        let groups = groups.into_iter().map(group).collect();
        self.run(&SetFiles { node: NodeId(1), digest: 7, groups }).unwrap();
    }

    /// Decides the next step of a group, with values derived from the slot.
    fn step(&mut self, key: &GroupKey) -> Result<(), CommandRejection> {
        let group = self.handle.group(key).unwrap();
        let grid = key.grid(&group.definition);
        let at = group.next(key).unwrap_or_else(|| StepPosition { slot: grid.slot_at(NOW), step: 0 });
        let decision = Decide::new(base(key, &group), &group, at, &fake_results(&group, at));
        self.run(&decision)
    }

    fn restored_from_snapshot(&mut self) -> AlertingStateHandle {
        let (handle, mut bytes) = (AlertingStateHandle::default(), Vec::new());
        self.machine.snapshot().unwrap()(&mut bytes).unwrap();
        Machine::new(handle.clone()).restore(&mut &bytes[..]).unwrap();
        handle
    }
}

fn key(file: &str, name: &str) -> GroupKey {
    let (tenant, origin) = (TenantId::anonymous(), GroupOrigin::File);
    GroupKey { tenant, origin, namespace: file.into(), name: name.into() }
}

fn base(key: &GroupKey, group: &super::state::RuleGroup) -> DecisionBase {
    DecisionBase { key: key.clone(), version: group.version, position: group.position }
}

fn fake_results(group: &super::state::RuleGroup, at: StepPosition) -> Vec<RuleState> {
    let result = |rule_index: usize| {
        let labels = Labels::from_pairs([("n", rule_index.to_string())]);
        let (value, mut state) = (Sample::Float(at.slot as f64), RuleState::default());
        (state.evaluated_at, state.written_t, state.duration_us) = (Some(at.slot), Some(at.slot), 5);
        match rule_index {
            2 => {
                let new_times = AlertTimes { active_at: at.slot, ..AlertTimes::default() };
                let times = group.rules[rule_index].alerts.get(&labels).map_or(new_times, |alert| alert.times);
                state.alerts = BTreeMap::from([(labels.clone(), Alert::new(times, labels, value))]);
            }
            _ => state.series = vec![(labels, value)],
        }
        state
    };
    group.definition.step(at.step).into_iter().map(result).collect()
}

#[test]
fn steps_are_decided_once_and_in_order() {
    let (mut fixture, key) = (Fixture::new(RULES), key("f", "g"));
    let before = fixture.handle.group(&key).unwrap();
    fixture.step(&key).unwrap();
    let first = fixture.handle.group(&key).unwrap();
    let at = first.position.unwrap();
    let duplicate = Decide::new(base(&key, &before), &before, at, &fake_results(&before, at));
    assert_eq!(fixture.run(&duplicate), Err(CommandRejection::Stale), "another owner was faster");
    assert_eq!(first.next(&key), Some(StepPosition { slot: at.slot, step: 1 }));
    let next_slot = StepPosition { slot: at.slot + 15_000, step: 0 };
    let out_of_order = Decide::new(base(&key, &first), &first, next_slot, &fake_results(&first, next_slot));
    assert!(matches!(fixture.run(&out_of_order), Err(CommandRejection::Invalid(_))), "a step is skipped");
    fixture.step(&key).unwrap();
    fixture.pulse(1, at.slot);
    assert_eq!(fixture.step(&key), Err(CommandRejection::Ahead), "the next slot is in the future");
    fixture.pulse(1, next_slot.slot);
    fixture.step(&key).unwrap();
    let after = fixture.handle.group(&key).unwrap();
    assert_eq!(after.position, Some(next_slot));
    assert_eq!(after.rules[0].series[0].1, Sample::Float(next_slot.slot as f64));
    assert_eq!(*fixture.restored_from_snapshot().read(), *fixture.handle.read());
}

#[test]
fn slots_are_skipped_only_by_an_explicit_command() {
    let (mut fixture, key) = (Fixture::new(RULES), key("f", "g"));
    (0..2).for_each(|_| fixture.step(&key).unwrap());
    let group = fixture.handle.group(&key).unwrap();
    let from = group.position.unwrap().slot;
    assert!(fixture.run(&SkipSlots { base: base(&key, &group), to: from + 7_000 }).is_err(), "not on the grid");
    fixture.run(&SkipSlots { base: base(&key, &group), to: from + 150_000 }).unwrap();
    let group = fixture.handle.group(&key).unwrap();
    assert_eq!((group.missed, group.next(&key).unwrap().slot), (10, from + 165_000));
    assert_eq!(*fixture.restored_from_snapshot().read(), *fixture.handle.read());
}

#[test]
fn moved_and_edited_rules_keep_their_state() {
    let (mut fixture, old) = (Fixture::new(RULES), key("f", "g"));
    (0..2).for_each(|_| fixture.step(&old).unwrap());
    let before = fixture.handle.group(&old).unwrap();
    fixture.set_rule_file("f", RULES);
    assert_eq!(fixture.handle.group(&old).unwrap().version, before.version, "nothing has changed");
    fixture.set_rule_file("other", &RULES.replace("name: g", "name: h").replace("summary: s", "summary: t"));
    assert!(fixture.handle.group(&old).is_none());
    let moved = fixture.handle.group(&key("other", "h")).unwrap();
    assert_eq!(moved.rules, before.rules, "state survives a new file, group name and annotation");
    fixture.set_rule_file("other", "groups:\n- name: h\n  rules:\n  - {record: b, expr: a * 2}\n");
    let group = fixture.handle.group(&key("other", "h")).unwrap();
    assert_eq!(group.rules[0], before.rules[1]);
    let names: Vec<&str> = group.removed_series.iter().map(Labels::metric).collect();
    assert_eq!(names, ["", "ALERTS", "ALERTS_FOR_STATE"], "the next decision marks these series stale");
}

#[test]
fn a_renamed_group_inherits_its_alerts() {
    let (mut fixture, file_key) = (Fixture::new(RULES), key("f", "g"));
    (0..2).for_each(|_| fixture.step(&file_key).unwrap());
    let group = fixture.handle.group(&file_key).unwrap();
    let api_key = |name: &str| GroupKey { origin: GroupOrigin::Api, ..key("team", name) };
    let set_group = |name: &str| SetGroup { key: api_key(name), definition: (*group.definition).clone() };
    fixture.run(&set_group("old")).unwrap();
    assert!(fixture.handle.group(&api_key("old")).unwrap().rules[2].alerts.is_empty(), "SetGroup inherits nothing");
    fixture.run(&AdoptGroup(set_group("new"))).unwrap();
    let entry = fixture.entries.last().cloned().unwrap();
    let adopted = fixture.handle.group(&api_key("new")).unwrap();
    assert_eq!(adopted.rules[2].alerts, group.rules[2].alerts);
    assert!(!adopted.rules[2].alerts.is_empty() && adopted.rules[0] == RuleState::default(), "only alerts move");
    fixture.step(&api_key("new")).unwrap();
    fixture.step(&api_key("new")).unwrap();
    let evaluated = fixture.handle.group(&api_key("new")).unwrap();
    let mut other = set_group("new");
    other.definition.interval_ms += 1;
    fixture.run(&AdoptGroup(other)).unwrap();
    assert_eq!(fixture.handle.group(&api_key("new")).unwrap().rules, evaluated.rules, "existing rules keep state");
    assert_eq!(golden_list("alerting_adopted_1.bin", &[&entry]), [entry]);
}

#[test]
fn a_change_of_another_version_is_stale_and_its_entry_keeps_its_bytes() {
    let mut fixture = Fixture::new(RULES);
    let definition = (*fixture.handle.group(&key("f", "g")).unwrap().definition).clone();
    let key = &GroupKey { origin: GroupOrigin::Api, ..key("team", "g") };
    let set = SetGroup { key: key.clone(), definition };
    let delete = DeleteGroups { tenant: key.tenant.clone(), namespace: Some("team".into()), name: Some("g".into()) };
    let create = IfVersion { key, version: 0, command: &set };
    assert_eq!([fixture.run(&create), fixture.run(&create)], [Ok(()), Err(CommandRejection::Stale)]);
    let version = fixture.handle.group(key).unwrap().version;
    let [stale, current] = [version + 1, version].map(|version| IfVersion { key, version, command: &delete });
    assert_eq!([fixture.run(&stale), fixture.run(&current)], [Err(CommandRejection::Stale), Ok(1)]);
    golden_list("alerting_if_version_1.bin", &[create.encode(), current.encode()]);
}

fn released_state(name: &str) -> super::state::State {
    super::snapshot::decode(&released_list(name)[0]).unwrap()
}

#[test]
fn elected_replicas_are_in_snapshots() {
    let mut fixture = Fixture::new(RULES);
    let observe = |name: &str, seen_ms| {
        let replica = HaReplica { tenant: TenantId::new("t").unwrap(), cluster: "c".into(), name: name.into() };
        ObserveReplica { replica, seen_ms, arrived_ms: None, max_clusters: 100 }
    };
    let entries = [observe("a", 1_000_000), observe("b", 1_040_000)];
    assert_eq!(entries.each_ref().map(|entry| fixture.run(entry)), [Ok(1), Ok(1)]);
    assert_eq!(*fixture.restored_from_snapshot().read(), *fixture.handle.read());
    let entries = entries.map(|entry| entry.encode());
    assert_eq!(golden_list("alerting_elections_1.bin", &entries), entries);
    assert_eq!(released_state("alerting_snapshot_3.bin"), *fixture.handle.read());
}

#[test]
fn a_large_decision_is_applied_atomically_after_its_last_part() {
    let (mut fixture, key) = (Fixture::new(RULES), key("f", "g"));
    fixture.step(&key).unwrap();
    let group = fixture.handle.group(&key).unwrap();
    let at = group.next(&key).unwrap();
    let decision = Decide::new(base(&key, &group), &group, at, &fake_results(&group, at));
    let attempt = |token| {
        let (parts, commit) = decision.split(token, 16);
        (parts.collect::<Vec<_>>(), commit)
    };
    let ((old_parts, old_commit), (new_parts, commit)) = (attempt(7), attempt(8));
    assert!(new_parts.len() > 2);
    old_parts.iter().for_each(|part| fixture.run(part).unwrap());
    fixture.run(&new_parts[0]).unwrap();
    assert_eq!(fixture.run(&old_parts[1]), Err(CommandRejection::Stale), "another attempt has begun");
    assert_eq!(fixture.run(&new_parts[2]), Err(CommandRejection::Stale), "a part is missing");
    assert_eq!(*fixture.restored_from_snapshot().read(), *fixture.handle.read());
    let mut snapshot = Vec::new();
    fixture.machine.snapshot().unwrap()(&mut snapshot).unwrap();
    assert_eq!(fixture.run(&old_commit), Err(CommandRejection::Stale), "the old attempt is superseded");
    new_parts[..2].iter().for_each(|part| fixture.run(part).unwrap());
    new_parts[1..].iter().for_each(|part| fixture.run(part).unwrap());
    let entries = [new_parts[0].encode(), commit.encode()];
    assert_eq!(golden_list("alerting_parts_1.bin", &entries), entries);
    assert_eq!(released_state("alerting_snapshot_2.bin"), super::snapshot::decode(&snapshot).unwrap());
    fixture.run(&commit).unwrap();
    let decided = fixture.handle.group(&key).unwrap();
    assert_eq!(*decided, group.with_decision(at, fake_results(&group, at)));
    assert!(fixture.handle.read().parts.is_empty());
    assert_eq!(fixture.run(&commit), Err(CommandRejection::Stale));
}

fn delivery(error: Option<&str>) -> Delivery {
    Delivery {
        at: NOW,
        alertmanager: "http://a:9093".into(),
        alerts: 3,
        fingerprints: [].into(),
        error: error.map(str::to_owned),
    }
}

#[test]
fn a_group_logs_alert_changes_and_deliveries() {
    let (mut fixture, key) = (Fixture::new(RULES), key("f", "g"));
    (0..2).for_each(|_| fixture.step(&key).unwrap());
    fixture.run(&RecordDelivery { key: key.clone(), delivery: delivery(None) }).unwrap();
    let slot = fixture.handle.group(&key).unwrap().position.unwrap().slot;
    let labels = Labels::from_pairs([("n", "2")]);
    let pending = AlertEvent::Changed { at: slot, labels: labels.clone(), state: AlertState::Pending };
    let events = |fixture: &Fixture| fixture.handle.group(&key).unwrap().log.iter().cloned().collect::<Vec<_>>();
    assert_eq!(events(&fixture), [pending.clone(), AlertEvent::Delivery(delivery(None))]);
    assert_eq!(*fixture.restored_from_snapshot().read(), *fixture.handle.read());
    fixture.pulse(1, NOW + 15_000);
    fixture.step(&key).unwrap();
    let group = fixture.handle.group(&key).unwrap();
    let at = group.next(&key).unwrap();
    let mut rules = fake_results(&group, at);
    rules[1].alerts.clear();
    fixture.run(&Decide::new(base(&key, &group), &group, at, &rules)).unwrap();
    let inactive = AlertEvent::Changed { at: at.slot, labels, state: AlertState::Inactive };
    assert_eq!(events(&fixture), [pending, AlertEvent::Delivery(delivery(None)), inactive]);
    (0..300).for_each(|_| fixture.run(&RecordDelivery { key: key.clone(), delivery: delivery(None) }).unwrap());
    assert_eq!(events(&fixture), vec![AlertEvent::Delivery(delivery(None)); 256], "the oldest events are dropped");
}

#[test]
fn evicted_nodes_and_nodes_with_wrong_clocks_own_no_groups() {
    let mut fixture = Fixture::new(RULES);
    (2..=4).for_each(|node| fixture.pulse(node, NOW + if node == 4 { 60_000 } else { 0 }));
    let owners = |fixture: &Fixture| -> Vec<u64> {
        let owners = Owners::of(&fixture.handle.read());
        let group = fixture.handle.group(&key("f", "g")).unwrap();
        let mut all: Vec<u64> = (0..99)
            .filter_map(|n| owners.owner_of(&key("f", &n.to_string()), &group.definition))
            .map(|n| n.0)
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    };
    assert_eq!(owners(&fixture), [1, 2, 3]);
    let last = fixture.handle.read().nodes[&NodeId(2)].entry;
    fixture.pulse(2, NOW);
    fixture.run(&EvictNode { node: NodeId(2), last_pulse: last }).unwrap();
    assert_eq!(owners(&fixture), [1, 2, 3], "node 2 has sent a newer pulse");
    fixture.run(&EvictNode { node: NodeId(2), last_pulse: fixture.index - 1 }).unwrap();
    assert_eq!(owners(&fixture), [1, 3]);
}

#[test]
fn only_groups_with_alerts_leave_a_node_that_cannot_send_them() {
    let mut fixture = Fixture::new(&format!("{RULES}- {{name: records, rules: [{{record: c, expr: x}}]}}\n"));
    fixture.run(&RaiseLevel { level: metrolith_catalog::meta::protocol::ALERTING_SECTIONS }).unwrap();
    (2..=3).for_each(|node| fixture.pulse(node, NOW));
    // Returns the owners of 99 groups with alerts, and of 99 without.
    let mut serve = |node: u64, tenants: Option<&[&str]>| {
        let tenants = tenants.map(|names| names.iter().map(|name| TenantId::new(name).unwrap()).collect());
        fixture.run(&super::served_tenants::command(NodeId(node), tenants.as_ref())).unwrap();
        let state = fixture.handle.read();
        let snapshot: Vec<u8> = super::snapshot::encode(&state).flatten().collect();
        assert_eq!(super::snapshot::decode(&snapshot).unwrap().served_tenants, state.served_tenants);
        ["g", "records"].map(|name| {
            let definition = &state.groups[&key("f", name)].definition;
            let owner = |n: u32| Owners::of(&state).owner_of(&key("f", &n.to_string()), definition).unwrap().0;
            (0..99).map(owner).collect::<Vec<u64>>()
        })
    };
    let before = serve(1, None);
    let [alerting, recording] = serve(1, Some(&[]));
    assert!(alerting.iter().zip(&before[0]).all(|(now, before)| *now != 1 && (now == before || *before == 1)));
    assert_eq!(recording, before[1]);
    assert_eq!(serve(2, Some(&["anonymous"]))[0], alerting);
    assert_eq!(serve(2, Some(&["other"]))[0], [3; 99]);
    assert_eq!(serve(3, Some(&[])), before, "if no node can send, all evaluate");
    assert_eq!(serve(1, None)[0], [1; 99]);
}

#[test]
fn a_restarted_node_does_not_reset_shard_availability() {
    let mut fixture = Fixture::new(RULES);
    let pulse = |fixture: &mut Fixture, node: u64, now_ms: i64, available_since_ms: i64| {
        // Liveness does not depend on the wall clock.
        fixture
            .run(&RecordPulse { node: NodeId(node), wall_ms: now_ms - 300_000, now_ms, available_since_ms })
            .unwrap();
    };
    pulse(&mut fixture, 1, NOW, NOW - 3_600_000);
    pulse(&mut fixture, 2, NOW + 6_000, NOW + 5_000);
    let availability = |fixture: &Fixture, now: i64| {
        let state = fixture.handle.read();
        (state.available_since_ms(now), state.all_pulses_fresh(now))
    };
    assert_eq!(availability(&fixture, NOW + 6_000), (Some(NOW + 5_000), false), "node 1 has no fresh pulse");
    pulse(&mut fixture, 1, NOW + 7_000, NOW - 3_600_000);
    assert_eq!(availability(&fixture, NOW + 7_000), (Some(NOW - 3_600_000), true));
    assert_eq!(availability(&fixture, NOW + 60_000), (None, false));
    // The time a node reports once its shards become available.
    let inherited = |fixture: &Fixture, now: i64| fixture.handle.read().inherited_availability_ms(now, 0);
    assert_eq!(inherited(&fixture, NOW + 8_000), NOW - 3_600_000, "inherited from a live node");
    assert_eq!(inherited(&fixture, NOW + 60_000), NOW + 60_000);
    (1..=2).for_each(|node| pulse(&mut fixture, node, NOW + 61_000, NOW + 61_000));
    assert_eq!(inherited(&fixture, NOW + 62_000), NOW + 62_000, "no node has confirmed availability");
}

#[test]
fn the_recorded_level_never_falls_and_survives_a_snapshot() {
    let mut fixture = Fixture::new(RULES);
    [12, 11].into_iter().for_each(|level| fixture.run(&RaiseLevel { level }).unwrap());
    let mut snapshot = Vec::new();
    fixture.machine.snapshot().unwrap()(&mut snapshot).unwrap();
    let restored = super::snapshot::decode(&snapshot).unwrap();
    assert_eq!((snapshot[0], restored.level), (4, 12));
    assert_eq!(restored, *fixture.handle.read());
}

#[test]
fn entries_and_snapshots_of_earlier_releases_are_readable() {
    let (mut fixture, file_key) = (Fixture::new(RULES), key("f", "g"));
    (0..2).for_each(|_| fixture.step(&file_key).unwrap());
    let group = fixture.handle.group(&file_key).unwrap();
    let api_key = GroupKey { origin: GroupOrigin::Api, namespace: "n".into(), ..file_key.clone() };
    fixture.run(&SetGroup { key: api_key.clone(), definition: (*group.definition).clone() }).unwrap();
    fixture.run(&SkipSlots { base: base(&file_key, &group), to: group.position.unwrap().slot + 30_000 }).unwrap();
    let delete = DeleteGroups { tenant: api_key.tenant, namespace: Some("n".into()), name: None };
    assert_eq!(fixture.run(&delete), Ok(1));
    fixture.run(&EvictNode { node: NodeId(1), last_pulse: 1 }).unwrap();
    fixture.run(&RecordDelivery { key: file_key.clone(), delivery: delivery(Some("no route to host")) }).unwrap();
    let golden = golden_list("alerting_entries_1.bin", &fixture.entries);
    let handle = AlertingStateHandle::default();
    let mut machine = Machine::new(handle.clone());
    (1..).zip(&golden).for_each(|(index, entry)| drop(machine.apply(index, entry)));
    assert_eq!(*handle.read(), *fixture.handle.read());
    let golden = released_list("alerting_snapshot_1.bin");
    machine.restore(&mut &golden[0][..]).unwrap();
    assert_eq!(*handle.read(), *fixture.handle.read());
    // A step that does not exist has no rules.
    let steps = [0, 1, 2, 9].map(|step| group.definition.step(step));
    assert_eq!(steps, [vec![0], vec![1, 2], vec![], vec![]]);
    // A truncated entry must be rejected without a panic.
    for entry in &fixture.entries {
        (2..entry.len()).for_each(|end| drop(machine.apply(99, &entry.slice(..end))));
    }
}
