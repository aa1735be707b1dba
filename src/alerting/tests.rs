//! Tests of the alerting state machine: steps are decided once, and state survives rule changes, snapshots and
//! upgrades.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command::{
    AdoptGroup, Base, Beat, Command, Decide, DeleteGroups, Report, SetFiles, SetGroup, Skip, StrikeOff,
};
use super::definition::{Defaults, Definition, GroupKey, Origin};
use super::elections::Hear;
use super::log::{Event, Told};
use super::machine::{Machine, Shared};
use super::owners::Owners;
use super::state::{Alert, Position, Refusal, RuleState};
use crate::ingest::pairs::Replica;
use crate::model::{Labels, NodeId, TenantId};
use crate::promql::ParseOptions;
use crate::promql::exec::column::Sample;
use crate::raft::StateMachine;
use crate::rules::alert::{AlertState, AlertTimes};
use crate::rules::file::{FileOptions, read};
use crate::testkit::golden::golden_list;

const DEFAULTS: Defaults = Defaults { interval_ms: 15_000, query_offset_ms: 0 };
const NOW: i64 = 1_700_000_000_000;

const RULES: &str = "groups:\n- name: g\n  rules:\n  - {record: a, expr: x}\n  - {record: b, expr: a * 2}\n  \
                     - {alert: A, expr: x > 1, for: 1m, labels: {severity: page}, annotations: {summary: s}}\n";

struct Bench {
    shared: Shared,
    machine: Machine,
    index: u64,
    entries: Vec<Bytes>,
}

impl Bench {
    /// A state machine with the rule file `text` and one node that pulsed at `NOW`.
    fn new(text: &str) -> Self {
        let shared = Shared::default();
        let mut bench = Self { machine: Machine::new(shared.clone()), shared, index: 0, entries: Vec::new() };
        bench.beat(1, NOW);
        bench.files("f", text);
        bench
    }

    fn run<C: Command>(&mut self, command: &C) -> Result<C::Answer, Refusal> {
        self.index += 1;
        let entry = command.encode();
        self.entries.push(entry.clone());
        C::answer(&self.machine.apply(self.index, &entry)).unwrap()
    }

    fn beat(&mut self, node: u64, wall_ms: i64) {
        self.run(&Beat { node: NodeId(node), wall_ms, now_ms: wall_ms, whole_since_ms: wall_ms - 60_000 }).unwrap();
    }

    fn files(&mut self, file: &str, text: &str) {
        let groups = read(text, FileOptions::default()).unwrap().groups;
        let group = |group: crate::rules::file::Group| {
            (key(file, &group.name), Definition::new(group, DEFAULTS, ParseOptions::default()).unwrap())
        };
        let groups = groups.into_iter().map(group).collect();
        self.run(&SetFiles { node: NodeId(1), digest: 7, groups }).unwrap();
    }

    /// Decides the next step of a group, with values derived from the slot.
    fn step(&mut self, key: &GroupKey) -> Result<(), Refusal> {
        let group = self.shared.group(key).unwrap();
        let grid = key.grid(&group.definition);
        let at = group.next(key).unwrap_or_else(|| Position { slot: grid.slot_at(NOW), step: 0 });
        let decision = Decide::new(base(key, &group), &group, at, &results(&group, at));
        self.run(&decision)
    }

    fn restored(&mut self) -> Shared {
        let (shared, mut bytes) = (Shared::default(), Vec::new());
        self.machine.snapshot().unwrap()(&mut bytes).unwrap();
        Machine::new(shared.clone()).restore(&mut &bytes[..]).unwrap();
        shared
    }
}

fn key(file: &str, name: &str) -> GroupKey {
    let (tenant, origin) = (TenantId::anonymous(), Origin::File);
    GroupKey { tenant, origin, namespace: file.into(), name: name.into() }
}

fn base(key: &GroupKey, group: &super::state::RuleGroup) -> Base {
    Base { key: key.clone(), version: group.version, position: group.position }
}

fn results(group: &super::state::RuleGroup, at: Position) -> Vec<RuleState> {
    let result = |number: usize| {
        let labels = Labels::from_pairs([("n", number.to_string())]);
        let (value, mut state) = (Sample::Float(at.slot as f64), RuleState::default());
        (state.evaluated_at, state.written_t, state.took_us) = (Some(at.slot), Some(at.slot), 5);
        match number {
            2 => {
                let begun = AlertTimes { active_at: at.slot, ..AlertTimes::default() };
                let times = group.rules[number].alerts.get(&labels).map_or(begun, |alert| alert.times);
                state.alerts = BTreeMap::from([(labels.clone(), Alert { times, result: labels, value })]);
            }
            _ => state.series = vec![(labels, value)],
        }
        state
    };
    group.definition.step(at.step).map(result).collect()
}

#[test]
fn a_step_is_decided_once_and_in_its_order() {
    let (mut bench, key) = (Bench::new(RULES), key("f", "g"));
    let before = bench.shared.group(&key).unwrap();
    bench.step(&key).unwrap();
    let first = bench.shared.group(&key).unwrap();
    let at = first.position.unwrap();
    let again = Decide::new(base(&key, &before), &before, at, &results(&before, at));
    assert_eq!(bench.run(&again), Err(Refusal::Stale), "another owner was faster");
    assert_eq!(first.next(&key), Some(Position { slot: at.slot, step: 1 }));
    let wrong = Position { slot: at.slot + 15_000, step: 0 };
    let skipped = Decide::new(base(&key, &first), &first, wrong, &results(&first, wrong));
    assert!(matches!(bench.run(&skipped), Err(Refusal::Invalid(_))), "a step is skipped");
    bench.step(&key).unwrap();
    bench.beat(1, at.slot);
    assert_eq!(bench.step(&key), Err(Refusal::Ahead), "the next slot has not come");
    bench.beat(1, wrong.slot);
    bench.step(&key).unwrap();
    let now = bench.shared.group(&key).unwrap();
    assert_eq!(now.position, Some(wrong));
    assert_eq!(now.rules[0].series[0].1, Sample::Float(wrong.slot as f64));
    assert_eq!(*bench.restored().read(), *bench.shared.read());
}

#[test]
fn slots_are_left_out_only_in_words() {
    let (mut bench, key) = (Bench::new(RULES), key("f", "g"));
    (0..2).for_each(|_| bench.step(&key).unwrap());
    let group = bench.shared.group(&key).unwrap();
    let from = group.position.unwrap().slot;
    assert!(bench.run(&Skip { base: base(&key, &group), to: from + 7_000 }).is_err(), "not on the grid");
    bench.run(&Skip { base: base(&key, &group), to: from + 150_000 }).unwrap();
    let group = bench.shared.group(&key).unwrap();
    assert_eq!((group.missed, group.next(&key).unwrap().slot), (10, from + 165_000));
    assert_eq!(*bench.restored().read(), *bench.shared.read());
}

#[test]
fn rules_take_their_state_with_them() {
    let (mut bench, old) = (Bench::new(RULES), key("f", "g"));
    (0..2).for_each(|_| bench.step(&old).unwrap());
    let before = bench.shared.group(&old).unwrap();
    bench.files("f", RULES);
    assert_eq!(bench.shared.group(&old).unwrap().version, before.version, "nothing has changed");
    bench.files("other", &RULES.replace("name: g", "name: h").replace("summary: s", "summary: t"));
    assert!(bench.shared.group(&old).is_none());
    let moved = bench.shared.group(&key("other", "h")).unwrap();
    assert_eq!(moved.rules, before.rules, "state survives a new file, group name and annotation");
    bench.files("other", "groups:\n- name: h\n  rules:\n  - {record: b, expr: a * 2}\n");
    let group = bench.shared.group(&key("other", "h")).unwrap();
    assert_eq!(group.rules[0], before.rules[1]);
    let names: Vec<&str> = group.leaving.iter().map(Labels::metric).collect();
    assert_eq!(names, ["", "ALERTS", "ALERTS_FOR_STATE"], "the next decision ends these");
}

#[test]
fn a_group_with_a_new_name_takes_the_alerts_over() {
    let (mut bench, file) = (Bench::new(RULES), key("f", "g"));
    (0..2).for_each(|_| bench.step(&file).unwrap());
    let group = bench.shared.group(&file).unwrap();
    let own = |name: &str| GroupKey { origin: Origin::Api, ..key("team", name) };
    let set = |name: &str| SetGroup { key: own(name), definition: (*group.definition).clone() };
    bench.run(&set("old")).unwrap();
    assert!(bench.shared.group(&own("old")).unwrap().rules[2].alerts.is_empty(), "SetGroup inherits nothing");
    bench.run(&AdoptGroup(set("new"))).unwrap();
    let entry = bench.entries.last().cloned().unwrap();
    let adopted = bench.shared.group(&own("new")).unwrap();
    assert_eq!(adopted.rules[2].alerts, group.rules[2].alerts);
    assert!(!adopted.rules[2].alerts.is_empty() && adopted.rules[0] == RuleState::default(), "only alerts move");
    bench.step(&own("new")).unwrap();
    bench.step(&own("new")).unwrap();
    let evaluated = bench.shared.group(&own("new")).unwrap();
    let mut other = set("new");
    other.definition.interval_ms += 1;
    bench.run(&AdoptGroup(other)).unwrap();
    assert_eq!(bench.shared.group(&own("new")).unwrap().rules, evaluated.rules, "existing rules keep state");
    assert_eq!(golden_list("alerting_adopted_1.bin", &[&entry]), [entry]);
}

#[test]
fn elected_replicas_are_in_snapshots() {
    let mut bench = Bench::new(RULES);
    let hear = |name: &str, heard_ms| {
        let replica = Replica { tenant: TenantId::new("t").unwrap(), cluster: "c".into(), name: name.into() };
        Hear { replica, heard_ms, most: 100 }
    };
    let entries = [hear("a", 1_000_000), hear("b", 1_040_000)];
    assert_eq!(entries.each_ref().map(|entry| bench.run(entry)), [Ok(1), Ok(1)]);
    assert_eq!(*bench.restored().read(), *bench.shared.read());
    let mut snapshot = Vec::new();
    bench.machine.snapshot().unwrap()(&mut snapshot).unwrap();
    let entries = entries.map(|entry| entry.encode());
    assert_eq!(golden_list("alerting_elections_1.bin", &entries), entries);
    assert_eq!(golden_list("alerting_snapshot_3.bin", &[&snapshot]), [snapshot]);
}

#[test]
fn a_large_decision_is_taken_as_a_whole_once_all_of_its_parts_have_come() {
    let (mut bench, key) = (Bench::new(RULES), key("f", "g"));
    bench.step(&key).unwrap();
    let group = bench.shared.group(&key).unwrap();
    let at = group.next(&key).unwrap();
    let decision = Decide::new(base(&key, &group), &group, at, &results(&group, at));
    let attempt = |token| {
        let (parts, end) = decision.in_parts(token, 16);
        (parts.collect::<Vec<_>>(), end)
    };
    let ((old, old_end), (new, end)) = (attempt(7), attempt(8));
    assert!(new.len() > 2);
    old.iter().for_each(|part| bench.run(part).unwrap());
    bench.run(&new[0]).unwrap();
    assert_eq!(bench.run(&old[1]), Err(Refusal::Stale), "another attempt has begun");
    assert_eq!(bench.run(&new[2]), Err(Refusal::Stale), "a part is missing");
    assert_eq!(*bench.restored().read(), *bench.shared.read());
    let mut snapshot = Vec::new();
    bench.machine.snapshot().unwrap()(&mut snapshot).unwrap();
    assert_eq!(bench.run(&old_end), Err(Refusal::Stale), "the old attempt is superseded");
    new[..2].iter().for_each(|part| bench.run(part).unwrap());
    new[1..].iter().for_each(|part| bench.run(part).unwrap());
    let entries = [new[0].encode(), end.encode()];
    assert_eq!(golden_list("alerting_parts_1.bin", &entries), entries);
    assert_eq!(golden_list("alerting_snapshot_2.bin", &[&snapshot]), [snapshot]);
    bench.run(&end).unwrap();
    let decided = bench.shared.group(&key).unwrap();
    assert_eq!(*decided, group.decided(at, results(&group, at)));
    assert!(bench.shared.read().parts.is_empty());
    assert_eq!(bench.run(&end), Err(Refusal::Stale));
}

fn told(error: Option<&str>) -> Told {
    Told { at: NOW, alertmanager: "http://a:9093".into(), alerts: 3, error: error.map(str::to_owned) }
}

#[test]
fn a_group_remembers_what_happened_to_its_alerts() {
    let (mut bench, key) = (Bench::new(RULES), key("f", "g"));
    (0..2).for_each(|_| bench.step(&key).unwrap());
    bench.run(&Report { key: key.clone(), told: told(None) }).unwrap();
    let slot = bench.shared.group(&key).unwrap().position.unwrap().slot;
    let labels = Labels::from_pairs([("n", "2")]);
    let pending = Event::Changed { at: slot, labels: labels.clone(), state: AlertState::Pending };
    let happened = |bench: &Bench| bench.shared.group(&key).unwrap().log.iter().cloned().collect::<Vec<_>>();
    assert_eq!(happened(&bench), [pending.clone(), Event::Told(told(None))]);
    assert_eq!(*bench.restored().read(), *bench.shared.read());
    bench.beat(1, NOW + 15_000);
    bench.step(&key).unwrap();
    let group = bench.shared.group(&key).unwrap();
    let at = group.next(&key).unwrap();
    let mut rules = results(&group, at);
    rules[1].alerts.clear();
    bench.run(&Decide::new(base(&key, &group), &group, at, &rules)).unwrap();
    let gone = Event::Changed { at: at.slot, labels, state: AlertState::Inactive };
    assert_eq!(happened(&bench), [pending, Event::Told(told(None)), gone]);
    (0..300).for_each(|_| bench.run(&Report { key: key.clone(), told: told(None) }).unwrap());
    assert_eq!(happened(&bench), vec![Event::Told(told(None)); 256], "the oldest events are dropped");
}

#[test]
fn silent_nodes_and_wrong_clocks_own_nothing() {
    let mut bench = Bench::new(RULES);
    (2..=4).for_each(|node| bench.beat(node, NOW + if node == 4 { 60_000 } else { 0 }));
    let owners = |bench: &Bench| -> Vec<u64> {
        let owners = Owners::of(&bench.shared.read());
        let mut all: Vec<u64> =
            (0..99).filter_map(|n| owners.of_group(&key("f", &n.to_string()))).map(|n| n.0).collect();
        all.sort_unstable();
        all.dedup();
        all
    };
    assert_eq!(owners(&bench), [1, 2, 3]);
    let last = bench.shared.read().nodes[&NodeId(2)].entry;
    bench.beat(2, NOW);
    bench.run(&StrikeOff { node: NodeId(2), last }).unwrap();
    assert_eq!(owners(&bench), [1, 2, 3], "it has pulsed since");
    bench.run(&StrikeOff { node: NodeId(2), last: bench.index - 1 }).unwrap();
    assert_eq!(owners(&bench), [1, 3]);
}

#[test]
fn nodes_that_have_just_started_do_not_speak_for_the_others() {
    let mut bench = Bench::new(RULES);
    let beat = |bench: &mut Bench, node: u64, now_ms: i64, whole_since_ms: i64| {
        // Liveness does not depend on the wall clock.
        bench.run(&Beat { node: NodeId(node), wall_ms: now_ms - 300_000, now_ms, whole_since_ms }).unwrap();
    };
    beat(&mut bench, 1, NOW, NOW - 3_600_000);
    beat(&mut bench, 2, NOW + 6_000, NOW + 5_000);
    let known = |bench: &Bench, now: i64| {
        let state = bench.shared.read();
        (state.whole_since_ms(now), state.has_heard_all(now))
    };
    assert_eq!(known(&bench, NOW + 6_000), (Some(NOW + 5_000), false), "node 1 has no fresh pulse");
    beat(&mut bench, 1, NOW + 7_000, NOW - 3_600_000);
    assert_eq!(known(&bench, NOW + 7_000), (Some(NOW - 3_600_000), true));
    assert_eq!(known(&bench, NOW + 60_000), (None, false));
    // The time a node reports once its shards become available.
    let from = |bench: &Bench, now: i64| bench.shared.read().whole_from_ms(now);
    assert_eq!(from(&bench, NOW + 8_000), NOW - 3_600_000, "inherited from a live node");
    assert_eq!(from(&bench, NOW + 60_000), NOW + 60_000);
    (1..=2).for_each(|node| beat(&mut bench, node, NOW + 61_000, NOW + 61_000));
    assert_eq!(from(&bench, NOW + 62_000), NOW + 62_000, "no node has confirmed availability");
}

#[test]
fn entries_and_snapshots_of_released_nodes_are_read() {
    let (mut bench, files) = (Bench::new(RULES), key("f", "g"));
    (0..2).for_each(|_| bench.step(&files).unwrap());
    let group = bench.shared.group(&files).unwrap();
    let own = GroupKey { origin: Origin::Api, namespace: "n".into(), ..files.clone() };
    bench.run(&SetGroup { key: own.clone(), definition: (*group.definition).clone() }).unwrap();
    bench.run(&Skip { base: base(&files, &group), to: group.position.unwrap().slot + 30_000 }).unwrap();
    let deleted = DeleteGroups { tenant: own.tenant, namespace: Some("n".into()), name: None };
    assert_eq!(bench.run(&deleted), Ok(1));
    bench.run(&StrikeOff { node: NodeId(1), last: 1 }).unwrap();
    bench.run(&Report { key: files.clone(), told: told(Some("no route to host")) }).unwrap();
    let mut snapshot = Vec::new();
    bench.machine.snapshot().unwrap()(&mut snapshot).unwrap();
    let kept = golden_list("alerting_entries_1.bin", &bench.entries);
    let shared = Shared::default();
    let mut machine = Machine::new(shared.clone());
    (1..).zip(&kept).for_each(|(index, entry)| drop(machine.apply(index, entry)));
    assert_eq!(*shared.read(), *bench.shared.read());
    let kept = golden_list("alerting_snapshot_1.bin", &[snapshot]);
    machine.restore(&mut &kept[0][..]).unwrap();
    assert_eq!(*shared.read(), *bench.shared.read());
    // A step that does not exist has no rules.
    let steps = [0, 1, 2, 9].map(|step| group.definition.step(step));
    assert_eq!(steps, [0..1, 1..3, 3..3, 3..3]);
    // A truncated entry must be rejected without a panic.
    for entry in &bench.entries {
        (2..entry.len()).for_each(|end| drop(machine.apply(99, &entry.slice(..end))));
    }
}
