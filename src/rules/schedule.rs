//! Computes the evaluation times of a rule group and splits its rules into steps.
//!
//! *Terms:* a *slot* is a time at which a group is evaluated, and the group's slots form its *grid*. A *step* is a run
//! of consecutive rules in which no rule reads the result of an earlier one.
//!
//! *Invariants:* a group has the same grid as in Prometheus, so both produce the same timestamps. Steps preserve rule
//! order: a rule sees the current results of earlier rules, and the previous slot's results of later rules.
//!
//! *Not here:* clocks and missed slots, steps of rules that are not consecutive (`layers`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use xxhash_rust::xxh64::xxh64;

use crate::compiled::CompiledRule;
use metrolith_model::cold::{CollectTree, Tree};

const NS_PER_MS: i64 = 1_000_000;

/// The times at which a group is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotGrid {
    interval_ns: i64,
    offset_ns: i64,
}

impl SlotGrid {
    /// The grid of a group in a file. Its offset spreads groups over the interval: as in Prometheus, it is the hash of
    /// the label set `{file, name}`, in Prometheus's length-prefixed encoding.
    pub fn of(file: &str, group: &str, interval_ms: i64) -> Self {
        let mut bytes = Vec::with_capacity(file.len() + group.len() + 16);
        for text in ["file", file, "name", group] {
            match u8::try_from(text.len()) {
                Ok(short) if short < u8::MAX => bytes.push(short),
                _ => {
                    bytes.push(u8::MAX);
                    bytes.extend_from_slice(&(text.len() as u32).to_le_bytes()[..3]);
                }
            }
            bytes.extend_from_slice(text.as_bytes());
        }
        let interval_ns = interval_ms.max(1).saturating_mul(NS_PER_MS);
        Self { interval_ns, offset_ns: (xxh64(&bytes, 0) % interval_ns as u64) as i64 }
    }

    /// A grid at exact multiples of the interval.
    pub fn aligned(interval_ms: i64) -> Self {
        Self { interval_ns: interval_ms.max(1).saturating_mul(NS_PER_MS), offset_ns: 0 }
    }

    /// The last slot whose exact time, in nanoseconds, is at or before `ms`. The result is truncated to milliseconds.
    pub fn slot_at(&self, ms: i64) -> i64 {
        let since = i128::from(ms) * i128::from(NS_PER_MS) - i128::from(self.offset_ns);
        let slot = since.div_euclid(i128::from(self.interval_ns)) * i128::from(self.interval_ns);
        ((slot + i128::from(self.offset_ns)) / i128::from(NS_PER_MS)) as i64
    }

    /// Whether a time in milliseconds is a slot.
    pub fn is_slot(&self, ms: i64) -> bool {
        // Slots are truncated to milliseconds, so the exact slot time may be slightly after `ms`.
        self.slot_at(ms + 1) == ms
    }

    /// The slot that follows `slot_ms`.
    pub fn after(&self, slot_ms: i64) -> i64 {
        // Slots are truncated to milliseconds. The extra millisecond ensures that we land in the next interval.
        let interval_ms = (self.interval_ns / NS_PER_MS).max(1);
        self.slot_at(slot_ms + interval_ms + 1).max(slot_ms + 1)
    }
}

/// Splits a group into steps. A new step starts at each rule that reads a result of the current step.
pub fn steps(rules: &[CompiledRule]) -> Vec<Range<usize>> {
    let (mut steps, mut begin) = (Vec::new(), 0);
    for (at, rule) in rules.iter().enumerate().skip(1) {
        if depends_on(rule, &rules[begin..at]) {
            steps.push(begin..at);
            begin = at;
        }
    }
    if begin < rules.len() {
        steps.push(begin..rules.len());
    }
    steps
}

/// The rules that read a result of `sources`, directly or through other rules, each with one such source.
pub fn readers_of(sources: &BTreeSet<usize>, rules: &[CompiledRule]) -> BTreeMap<usize, usize> {
    let mut readers = BTreeMap::new();
    let mut inputs: Vec<(usize, usize)> = sources.iter().map(|source| (*source, *source)).collect();
    while let Some((input, source)) = inputs.pop() {
        for (index, rule) in rules.iter().enumerate() {
            // An alert that selects without a metric name does not mean its own `ALERTS` series.
            let is_own_alert = index == input && rule.alert.is_some();
            if !is_own_alert && !readers.contains_key(&index) && depends_on(rule, &rules[input..=input]) {
                readers.insert(index, source);
                inputs.push((index, source));
            }
        }
    }
    readers
}

/// The rules that lack input one slot after the `held` ones recorded nothing: those that come before a held rule that they
/// read, and their readers. Each keeps the source of that rule.
pub fn late_readers_of(held: &BTreeMap<usize, usize>, rules: &[CompiledRule]) -> BTreeMap<usize, usize> {
    let mut late = BTreeMap::new();
    for (rule, source) in held {
        let readers = readers_of(&BTreeSet::of([*rule]), rules);
        // Rules that read each other would hold each other for ever.
        if !readers.contains_key(rule) {
            let earlier: BTreeSet<usize> = readers.into_keys().filter(|reader| reader < rule).collect_tree();
            late.extend(readers_of(&earlier, rules).into_keys().chain(earlier).map(|reader| (reader, *source)));
        }
    }
    late
}

/// Whether a rule's query may read the output of any of `others`.
fn depends_on(rule: &CompiledRule, others: &[CompiledRule]) -> bool {
    let selectors = &rule.inputs.selectors;
    others.iter().any(|other| selectors.iter().any(|one| one.reads_results_of(&other.name, other.alert.is_some())))
}

#[cfg(test)]
mod tests {
    use serde_json::Value as Json;

    use super::*;
    use crate::file::{FileOptions, read};
    use metrolith_fixtures::shared;
    use metrolith_promql::ParseOptions;

    #[test]
    fn slot_grid_matches_prometheus() {
        let Some(dir) = shared() else { return };
        let text = std::fs::read_to_string(dir.join("rules/testdata/hashes.json")).unwrap();
        let all: Json = serde_json::from_str(&text).unwrap();
        for case in all["group_offset"].as_array().unwrap() {
            let number = |name: &str| case[name].as_i64().unwrap();
            let (file, group) = (case["file"].as_str().unwrap(), case["group"].as_str().unwrap());
            let interval = number("interval_s") * 1000;
            let grid = SlotGrid::of(file, group, interval);
            assert_eq!(
                (grid.offset_ns, grid.slot_at(number("now_s") * 1000)),
                (number("offset_ns"), number("slot_ms"))
            );
            let slots: Vec<i64> =
                (0..4).scan(number("slot_ms"), |slot, _| Some(std::mem::replace(slot, grid.after(*slot)))).collect();
            assert!(slots.iter().all(|slot| grid.is_slot(*slot) && !grid.is_slot(slot - 1) && !grid.is_slot(slot + 2)));
            assert!(slots.windows(2).all(|pair| pair[1] - pair[0] == interval), "{slots:?}");
        }
        assert_eq!(SlotGrid::aligned(60_000).slot_at(119_999), 60_000);
        assert_eq!(SlotGrid::aligned(60_000).slot_at(-1), -60_000);
    }

    /// The number of rules in each step, per group.
    fn steps_of(text: &str) -> Vec<Vec<usize>> {
        let groups = read(text, FileOptions::default()).unwrap().groups;
        let group_steps = |group| steps(&CompiledRule::compile_group(group, ParseOptions::default()).unwrap());
        groups.iter().map(|group| group_steps(group).into_iter().map(|step| step.len()).collect()).collect()
    }

    #[test]
    fn a_rule_that_reads_a_result_begins_a_step() {
        let group = |queries: &[(&str, &str)]| {
            let rules = queries.iter().map(|(name, expr)| format!("  - record: {name}\n    expr: '{expr}'\n"));
            steps_of(&format!("groups:\n- name: g\n  rules:\n{}", rules.collect::<String>())).remove(0)
        };
        assert_eq!(group(&[("a", "x"), ("b", "y"), ("c", "sum(a)")]), [2, 1]);
        assert_eq!(group(&[("a", "b"), ("b", "x")]), [2], "a reads b from the previous slot");
        assert_eq!(group(&[("a", "x"), ("b", "{job=\"j\"}"), ("c", "y")]), [1, 2]);
        assert_eq!(group(&[("a:b", "x"), ("c", "{__name__=~\"a:.*\"}"), ("d", "c[5m]")]), [1, 1, 1]);
        let alerts = "groups:\n- name: g\n  rules:\n  - {alert: A, expr: x}\n  - {record: r, expr: 'ALERTS{alertname=\"B\"}'}\n  \
                      - {record: s, expr: 'ALERTS{alertname=~\"A|C\"}'}\n";
        assert_eq!(steps_of(alerts), [[2, 1]]);
    }

    #[test]
    fn readers_are_found_through_other_rules_and_in_both_directions() {
        let text = "groups: [{name: g, rules: [{record: early, expr: b}, {record: a, expr: x}, {record: b, expr: a}, \
                    {alert: B, expr: b > 1}, {alert: X, expr: x > 1}]}]";
        let groups = read(text, FileOptions::default()).unwrap().groups;
        let rules = CompiledRule::compile_group(&groups[0], ParseOptions::default()).unwrap();
        assert_eq!(readers_of(&BTreeSet::from([1]), &rules), BTreeMap::from([(0, 1), (2, 1), (3, 1)]));
        assert!(readers_of(&BTreeSet::from([0, 3, 4]), &rules).is_empty());
    }

    #[test]
    fn a_rule_before_its_held_input_is_held_for_one_more_slot() {
        let text = "groups: [{name: g, rules: [{record: early, expr: b}, {alert: E, expr: early}, {record: a, expr: x}, \
                    {record: b, expr: a}, {alert: B, expr: b}, {record: c, expr: a or d}, {record: d, expr: c}]}]";
        let groups = read(text, FileOptions::default()).unwrap().groups;
        let rules = CompiledRule::compile_group(&groups[0], ParseOptions::default()).unwrap();
        let late = late_readers_of(&readers_of(&BTreeSet::from([2]), &rules), &rules);
        assert_eq!(late, BTreeMap::from([(0, 2), (1, 2)]));
        assert!(late_readers_of(&late, &rules).is_empty());
    }

    #[test]
    fn most_public_mixin_groups_have_one_step() {
        let Some(dir) = shared() else { return };
        let mut multi_step_groups = Vec::new();
        for entry in std::fs::read_dir(dir.join("rules/testdata/mixins")).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            let names = read(&text, FileOptions::default()).unwrap().groups.into_iter().map(|group| group.name);
            multi_step_groups.extend(names.zip(steps_of(&text)).filter(|(_, steps)| steps.len() > 1));
        }
        multi_step_groups.sort();
        let steps: Vec<(&str, usize)> =
            multi_step_groups.iter().map(|(name, steps)| (name.as_str(), steps.len())).collect();
        let want = [
            ("cortex_scaling_rules", 3),
            ("general.rules", 2),
            ("kube-apiserver-availability.rules", 5),
            ("kube-prometheus-node-recording.rules", 2),
            ("node-exporter.rules", 2),
            ("node.rules", 3),
        ];
        assert_eq!(steps, want, "{multi_step_groups:?}");
    }
}
