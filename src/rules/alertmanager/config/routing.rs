//! Reads the routing tree and the inhibition rules.
//!
//! *Invariants:* a route inherits all its options except matchers, `continue` and time intervals.
//!
//! *Not here:* applying them to alerts (`route`, `inhibit`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::receiver::Receiver;
use crate::alertmanager::inhibit_rule::InhibitRule;
use crate::alertmanager::intervals::TimeIntervals;
use crate::alertmanager::matcher::{Matcher, anchored, format_list, parse_list};
use crate::alertmanager::route::Route;
use crate::alertmanager::section::Section;
use metrolith_model::MatchOp;
use metrolith_model::cold::{ColdSort, CollectTree};

/// In `group_by`, it stands for all labels.
const WILDCARD: &str = "...";
/// Every stored group repeats the key of its route.
const MAX_TENANT_KEY_KIB: usize = 16;

struct TreeReader<'a> {
    receivers: BTreeSet<&'a str>,
    intervals: &'a TimeIntervals,
    /// In preorder.
    routes: Vec<Route>,
}

/// Reads `route` as the only child of `root`, and returns that tree in preorder.
pub(super) fn read_branch(
    top: &Section<'_>,
    root: &Route,
    receivers: &[Receiver],
    intervals: &TimeIntervals,
) -> Vec<Route> {
    let mut tree = TreeReader::new(receivers, intervals);
    tree.routes.push(Route { children: Vec::new(), ..root.clone() });
    if let Some(section) = top.section("route") {
        let child = tree.read(&section, root);
        // It would inherit the root's receiver, which is not its own.
        if section.text("receiver").is_none_or(|name| name.is_empty()) {
            section.fail("receiver", "the first route must name a receiver");
        }
        tree.routes[0].children.push(child.index);
        tree.add(&section, child);
    }
    tree.routes
}

/// Returns the tree in preorder.
pub(super) fn read_routes(top: &Section<'_>, receivers: &[Receiver], intervals: &TimeIntervals) -> Vec<Route> {
    let mut tree = TreeReader::new(receivers, intervals);
    let defaults =
        Route { group_wait_ms: 30_000, group_interval_ms: 300_000, repeat_interval_ms: 14_400_000, ..Route::default() };
    let section = top.section_or_empty("route");
    tree.add(&section, tree.read(&section, &defaults));
    let root = &tree.routes[0];
    let faults = [
        (!top.has("route"), "route", "no routes provided"),
        (root.receiver.is_empty(), "receiver", "root route must specify a default receiver"),
        (!root.matchers.is_empty(), "matchers", "root route must not have any matchers"),
        (root.continues, "continue", "cannot have continue in root route"),
        (
            !root.mute_time_intervals.is_empty(),
            "mute_time_intervals",
            "root route must not have any mute time intervals",
        ),
        (
            !root.active_time_intervals.is_empty(),
            "active_time_intervals",
            "root route must not have any active time intervals",
        ),
    ];
    if let Some((_, key, message)) = faults.into_iter().find(|(is_fault, ..)| *is_fault) {
        section.fail(key, message);
    }
    tree.routes
}

impl<'a> TreeReader<'a> {
    fn new(receivers: &'a [Receiver], intervals: &'a TimeIntervals) -> Self {
        let receivers = receivers.iter().map(|receiver| receiver.name.as_str()).collect_tree();
        Self { receivers, intervals, routes: Vec::new() }
    }

    /// Adds a route, and reads all routes below it.
    fn add(&mut self, section: &Section<'_>, route: Route) {
        if route.key.len() > MAX_TENANT_KEY_KIB << 10 && !section.trust().is_operator() {
            section
                .fail("matchers", format!("the matchers of a route and its parents exceed {MAX_TENANT_KEY_KIB} KiB"));
        }
        // Each child may copy the key and the labels.
        let labels = route.labels.iter().map(|(name, value)| size_of::<[String; 2]>() + name.len() + value.len());
        section.reserve(section.count("routes").saturating_mul(route.key.len() + labels.sum::<usize>()));
        let (index, mut is_reachable) = (route.index, true);
        self.routes.push(route);
        for section in section.sections("routes") {
            let child = self.read(&section, &self.routes[index]);
            if !is_reachable {
                section.warn("", "no alert reaches this route: an earlier one has neither matchers nor continue: true");
            }
            is_reachable &= child.continues || !child.matchers.is_empty();
            self.routes[index].children.push(child.index);
            self.add(&section, child);
        }
    }

    fn read(&self, section: &Section<'_>, parent: &Route) -> Route {
        let mut matchers = read_matchers(section, "");
        matchers.cold_sort();
        let receiver = section.text("receiver").filter(|name| !name.is_empty());
        if let Some(name) = receiver.as_deref().filter(|name| !self.receivers.contains(name)) {
            section.fail("receiver", format_args!("undefined receiver {name:?} used in route"));
        }
        let interval_name = |name: &str| match self.intervals.has(name) {
            true => Ok(name.to_owned()),
            false => Err(format!("undefined time interval {name:?} used in route")),
        };
        let (group_by, group_by_all) = read_group_by(section, parent);
        let mut route = Route {
            index: self.routes.len(),
            key: format!("{}{}{}", parent.key, if self.routes.is_empty() { "" } else { "/" }, format_list(&matchers)),
            matchers,
            continues: section.boolean("continue").unwrap_or(false),
            receiver: receiver.map_or_else(|| Arc::clone(&parent.receiver), Arc::from),
            group_by,
            group_by_all,
            group_wait_ms: section.duration_ms("group_wait").unwrap_or(parent.group_wait_ms),
            group_interval_ms: read_period(section, "group_interval").unwrap_or(parent.group_interval_ms),
            repeat_interval_ms: read_period(section, "repeat_interval").unwrap_or(parent.repeat_interval_ms),
            mute_time_intervals: section.parsed("mute_time_intervals", interval_name),
            active_time_intervals: section.parsed("active_time_intervals", interval_name),
            labels: Arc::clone(&parent.labels),
            ..Route::default()
        };
        for (name, template) in section.map("labels", |labels, name| labels.template(name, "")) {
            match label_name(&name, "route labels") {
                Ok(name) => drop(Arc::make_mut(&mut route.labels).insert(name, template)),
                Err(error) => section.fail("labels", error),
            }
        }
        let sets_period = section.has("repeat_interval") || section.has("group_interval");
        if sets_period && route.repeat_interval_ms < route.group_interval_ms {
            section.warn("repeat_interval", "repeat_interval is less than group_interval, which repeats wait for");
        }
        route
    }
}

fn read_period(section: &Section<'_>, key: &str) -> Option<i64> {
    let period_ms = section.duration_ms(key)?;
    if period_ms == 0 {
        section.fail(key, format_args!("{key} cannot be zero"));
    }
    Some(period_ms)
}

/// Returns `group_by` and `group_by_all`.
fn read_group_by(section: &Section<'_>, parent: &Route) -> (Arc<[String]>, bool) {
    if !section.has("group_by") {
        return (Arc::clone(&parent.group_by), parent.group_by_all);
    }
    let mut names = section.parsed("group_by", |name| label_name(name, "group_by list"));
    if names.iter().any(|name| name == WILDCARD) {
        if names.iter().any(|name| name != WILDCARD) {
            section.fail("group_by", "cannot have wildcard group_by (`...`) and other labels at the same time");
        }
        return (Arc::clone(&parent.group_by), true);
    }
    names.cold_sort();
    if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        section.fail("group_by", format_args!("duplicated label {:?} in group_by", pair[0]));
    }
    (names.into(), false)
}

pub(super) fn read_inhibit_rule(section: &Section<'_>) -> InhibitRule {
    InhibitRule {
        name: section.text("name").unwrap_or_default(),
        source: read_matchers(section, "source_"),
        target: read_matchers(section, "target_"),
        equal: section.parsed("equal", |name| label_name(name, "equal list")),
    }
}

/// Reads `matchers` and the older `match` and `match_re`, each with `prefix`.
fn read_matchers(section: &Section<'_>, prefix: &str) -> Vec<Matcher> {
    let mut matchers = Vec::new();
    let mut add = |compile: &dyn Fn() -> Result<Vec<Matcher>, String>| {
        // Nothing more is compiled once the memory is used up.
        if section.reserve(0) {
            let more = compile()?;
            section.reserve(more.iter().map(|matcher| size_of::<Matcher>() + matcher.heap_bytes()).sum());
            matchers.extend(more);
        }
        Ok(())
    };
    section.parsed(&format!("{prefix}matchers"), |text| add(&|| parse_list(text)));
    for (key, op) in [(format!("{prefix}match"), MatchOp::Equal), (format!("{prefix}match_re"), MatchOp::Regex)] {
        let values = section.section_or_empty(&key);
        for name in values.keys() {
            let value = match (op, values.text(name)) {
                (MatchOp::Equal, value) => Ok(value.unwrap_or_default()),
                (_, Some(pattern)) => Ok(anchored(&pattern)),
                (_, None) => Err(format!("invalid regexp value for {name:?}")),
            };
            if let Err(error) = add(&|| Ok(vec![Matcher::new(&label_name(name, &key)?, op, &value.clone()?)?])) {
                values.fail(name, error);
            }
        }
    }
    matchers
}

/// Names may be any UTF-8, but a leading dash is a list item that lacks its space.
fn label_name(name: &str, place: &str) -> Result<String, String> {
    if name.is_empty() || name.starts_with('-') {
        return Err(format!("invalid label name {name:?} in {place}"));
    }
    Ok(name.to_owned())
}
