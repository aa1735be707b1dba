//! Adds, edits and removes rule groups in the replicated state, and passes the state of old rules on to new ones.
//!
//! *Invariants:* at most one rule inherits the state of a replaced rule. If none does, its series get stale markers.
//!
//! *Not here:* the commands (`command`), writing the markers (`stale_markers`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::definition::{Definition, GroupKey, labels_of};
use super::state::{Alert, RemovedRule, RuleGroup, RuleState, State, StepPosition};
use metrolith_catalog::meta::protocol::ALERTING_SECTIONS;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, TenantId};
use metrolith_rules::file::{Rule, RuleKind};

impl State {
    /// Replaces the groups matching `is_replaced` with `new`. Unchanged groups are left untouched. A rule keeps its
    /// state if it moves, its group is renamed, or it is edited without changing its name and labels.
    pub(crate) fn define(
        &mut self,
        version: u64,
        is_replaced: impl Fn(&GroupKey) -> bool,
        new: Vec<(GroupKey, Definition)>,
    ) {
        let mut new: BTreeMap<GroupKey, Definition> = new.into_iter().collect_tree();
        let (mut old_rules, mut before) = (Vec::new(), HashMap::new());
        for key in self.groups.keys().filter(|key| is_replaced(key)).cloned().collect::<Vec<_>>() {
            let Some(old) = self.groups.get(&key).cloned() else { continue };
            if new.get(&key).is_some_and(|new| new.is_same(&old.definition)) {
                new.remove(&key);
                continue;
            }
            self.groups.remove(&key);
            before.insert(key.clone(), Arc::clone(&old));
            old_rules.extend((0..old.rules.len()).map(|rule| ReplacedRule {
                key: key.clone(),
                group: Arc::clone(&old),
                rule,
            }));
        }
        let mut inheritable = ReplacedRules::new(old_rules);
        let mut rules: BTreeMap<&GroupKey, Vec<Option<RuleState>>> = BTreeMap::new();
        // Unchanged rules are matched first, so that an edited rule of the same name cannot take their state.
        for is_exact in [true, false] {
            for (key, definition) in &new {
                let found = rules.entry(key).or_insert_with(|| vec![None; definition.group.rules.len()]);
                for (rule, state) in definition.group.rules.iter().zip(found).filter(|(_, state)| state.is_none()) {
                    *state = inheritable.take(&RuleIdentity::of(&key.tenant, definition, rule, is_exact), key);
                }
            }
        }
        let rules: BTreeMap<GroupKey, Vec<RuleState>> = (rules.into_iter())
            .map(|(key, states)| (key.clone(), states.into_iter().map(Option::unwrap_or_default).collect()))
            .collect_tree();
        for ((key, definition), (_, rules)) in new.into_iter().zip(rules) {
            let (replaced, before) = (&before, before.get(&key));
            let slot = before.and_then(|before| before.position).map(|position| position.slot);
            let position = slot.map(|slot| StepPosition { slot, step: definition.last_step() });
            let log = before.map(|before| before.log.clone()).unwrap_or_default();
            let removed_series = inheritable.uninherited_series(&key);
            let definition = Arc::new(definition);
            let mut group =
                RuleGroup { definition, version, position, gap: None, missed: 0, rules, removed_series, log };
            if self.level >= ALERTING_SECTIONS {
                self.carry_over(&key, &mut group, replaced);
            }
            self.groups.insert(key, Arc::new(group));
        }
        if self.level >= ALERTING_SECTIONS {
            for rule in inheritable.remaining.iter().flatten().filter_map(ReplacedRule::removal) {
                self.removed.rules.insert(self.removed.next_id, Arc::new(rule));
                self.removed.next_id += 1;
            }
        }
        self.parts.retain(|key, _| self.groups.get(key).is_some_and(|group| group.version != version));
    }

    /// Lets an edited or renamed group go on where its predecessor stopped, so that it still knows of an outage.
    fn carry_over(&self, key: &GroupKey, group: &mut RuleGroup, replaced: &HashMap<GroupKey, Arc<RuleGroup>>) {
        if let Some(before) = replaced.get(key) {
            group.gap = before.gap;
            group.removed_series.extend_from_slice(&before.removed_series);
            return;
        }
        let slot = group.rules.iter().filter_map(|rule| rule.evaluated_at).max();
        group.position = slot.map(|slot| StepPosition { slot, step: group.definition.last_step() });
        // An outage hits all groups, but the length of its gap depends on the interval.
        let interval_ms = group.definition.interval_ms;
        let others = self.groups.iter().chain(replaced).filter(|(other, _)| other.tenant == key.tenant);
        let alike = others.filter(|(_, other)| other.definition.interval_ms == interval_ms);
        group.gap = alike.filter_map(|(_, other)| other.gap).max_by_key(|gap| (gap.to, gap.from));
    }

    /// For each rule of a definition, returns the alerts of an identical rule in the tenant's other groups.
    pub(super) fn alerts_in_other_groups(
        &self,
        key: &GroupKey,
        definition: &Definition,
    ) -> Vec<BTreeMap<Labels, Alert>> {
        let identity = |definition: &Definition, rule: &Rule| RuleIdentity::of(&key.tenant, definition, rule, true);
        let others = self.groups.iter().filter(|(other, _)| other.tenant == key.tenant && *other != key);
        let mut states_by_identity: HashMap<RuleIdentity, &RuleState> = HashMap::new();
        for (_, group) in others {
            let rules = group.definition.group.rules.iter().zip(&group.rules);
            for (rule, state) in rules.filter(|(_, state)| !state.alerts.is_empty()) {
                states_by_identity.entry(identity(&group.definition, rule)).or_insert(state);
            }
        }
        let alerts =
            |rule: &Rule| states_by_identity.get(&identity(definition, rule)).map(|state| state.alerts.clone());
        definition.group.rules.iter().map(|rule| alerts(rule).unwrap_or_default()).collect()
    }

    /// The last slot of the groups that `alerts` come from, if they have the interval of the group `key`.
    fn last_slot_of_donors(&self, key: &GroupKey, alerts: &[BTreeMap<Labels, Alert>]) -> Option<i64> {
        let interval_ms = self.groups.get(key)?.definition.interval_ms;
        let donors = self.groups.iter().filter(|(other, group)| {
            other.tenant == key.tenant
                && group.definition.interval_ms == interval_ms
                && group.rules.iter().any(|rule| !rule.alerts.is_empty() && alerts.contains(&rule.alerts))
        });
        donors.filter_map(|(_, group)| group.position).map(|position| position.slot).max()
    }

    /// Seeds the alerts of those rules in a group that have never been evaluated.
    pub(super) fn adopt(&mut self, key: &GroupKey, alerts: Vec<BTreeMap<Labels, Alert>>) {
        let slot = self.last_slot_of_donors(key, &alerts).filter(|_| self.level >= ALERTING_SECTIONS);
        let Some(group) = self.groups.get_mut(key).map(Arc::make_mut) else { return };
        // Without a position, a group that is renamed during an outage would not notice the outage.
        let step = group.definition.last_step();
        group.position = group.position.or(slot.map(|slot| StepPosition { slot, step }));
        for (rule, alerts) in group.rules.iter_mut().zip(alerts) {
            if rule.evaluated_at.is_none() {
                rule.alerts = alerts;
            }
        }
    }
}

struct ReplacedRule {
    key: GroupKey,
    group: Arc<RuleGroup>,
    rule: usize,
}

impl ReplacedRule {
    /// The stale markers that the rule needs if no other inherits its state.
    fn removal(&self) -> Option<RemovedRule> {
        let (definition, state) = (&self.group.definition, &self.group.rules[self.rule]);
        let last_slot = self.group.position.map(|position| position.slot).max(state.evaluated_at)?;
        let slot = self.key.grid(definition).after(last_slot);
        let t = (slot - definition.query_offset_ms).max(state.written_t? + 1);
        let series: Vec<Labels> = self.group.samples_of(self.rule).into_iter().map(|(labels, _)| labels).collect();
        (!series.is_empty()).then(|| RemovedRule { tenant: self.key.tenant.clone(), slot, t, series })
    }
}

/// The key that matches a new rule to a replaced one.
#[derive(PartialEq, Eq, Hash)]
struct RuleIdentity(Vec<u8>);

impl RuleIdentity {
    /// Covers the whole rule if `is_exact`, otherwise only its kind, name and labels.
    fn of(tenant: &TenantId, definition: &Definition, rule: &Rule, is_exact: bool) -> Self {
        let labels = labels_of(&definition.group, rule);
        let is_alert = matches!(rule.kind, RuleKind::Alert(_));
        let text = match is_exact {
            true => format!("{tenant}\n{labels:?}\n{rule:?}"),
            false => format!("{tenant}\n{labels:?}\n{is_alert}\n{}", rule.name()),
        };
        Self(text.into_bytes())
    }
}

/// The states of replaced rules, which new rules can inherit.
struct ReplacedRules {
    remaining: Vec<Option<ReplacedRule>>,
    by_identity: HashMap<RuleIdentity, Vec<usize>>,
}

impl ReplacedRules {
    fn new(remaining: Vec<ReplacedRule>) -> Self {
        let mut by_identity: HashMap<RuleIdentity, Vec<usize>> = HashMap::new();
        for (at, replaced) in remaining.iter().enumerate() {
            let rule = &replaced.group.definition.group.rules[replaced.rule];
            for is_exact in [true, false] {
                let identity = RuleIdentity::of(&replaced.key.tenant, &replaced.group.definition, rule, is_exact);
                by_identity.entry(identity).or_default().push(at);
            }
        }
        Self { remaining: remaining.into_iter().map(Some).collect(), by_identity }
    }

    /// Takes the state of a matching rule, preferring one from the same group.
    fn take(&mut self, identity: &RuleIdentity, key: &GroupKey) -> Option<RuleState> {
        let candidates: Vec<usize> =
            self.by_identity.get(identity)?.iter().copied().filter(|at| self.remaining[*at].is_some()).collect();
        let is_same_group = |at: &&usize| self.remaining[**at].as_ref().is_some_and(|remaining| remaining.key == *key);
        let at = *candidates.iter().find(is_same_group).or(candidates.first())?;
        self.remaining[at].take().map(|remaining| remaining.group.rules[remaining.rule].clone())
    }

    /// The series of a group's replaced rules whose state was not inherited.
    fn uninherited_series(&self, key: &GroupKey) -> Vec<Labels> {
        let remaining = self.remaining.iter().flatten().filter(|remaining| remaining.key == *key);
        remaining.flat_map(|remaining| remaining.group.samples_of(remaining.rule)).map(|(labels, _)| labels).collect()
    }
}
