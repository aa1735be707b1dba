//! The routing tree, which decides the receivers and the groups of an alert.
//!
//! *Invariants:* every label set matches at least one route. Route keys and group keys equal upstream's.
//!
//! *Not here:* reading the tree (`config`), the timing of groups (`alerting::alertmanager`).

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::matcher::{Matcher, all_match};
use metrolith_model::Labels;
use metrolith_model::labels::Quoted;

#[derive(Debug)]
pub struct Routes {
    routes: Vec<Route>,
}

/// A node of the tree, with the options that it inherits.
#[derive(Debug, Clone, Default)]
pub struct Route {
    /// The position in [`Routes::all`].
    pub index: usize,
    pub children: Vec<usize>,
    /// The matchers of all levels. Siblings with equal matchers have equal keys.
    pub key: String,
    /// Unique in the tree, and unchanged when routes with another key or receiver come, go or move.
    pub identity: u64,
    /// Sorted.
    pub matchers: Vec<Matcher>,
    /// Whether later siblings are tried after this route has matched.
    pub continues: bool,
    pub receiver: Arc<str>,
    /// Sorted. Without effect if `group_by_all`.
    pub group_by: Arc<[String]>,
    pub group_by_all: bool,
    pub group_wait_ms: i64,
    pub group_interval_ms: i64,
    pub repeat_interval_ms: i64,
    pub mute_time_intervals: Vec<String>,
    pub active_time_intervals: Vec<String>,
    /// The values are templates.
    pub labels: Arc<BTreeMap<String, String>>,
}

impl Routes {
    /// Joins trees that have the same root, each in preorder, and gives each route its identity.
    pub(super) fn new(trees: Vec<Vec<Route>>) -> Self {
        let mut trees = trees.into_iter();
        let mut routes = trees.next().unwrap_or_default();
        for tree in trees {
            let offset = routes.len() - 1;
            for mut route in tree {
                route.children.iter_mut().for_each(|child| *child += offset);
                match route.index {
                    0 => routes[0].children.extend(route.children),
                    index => routes.push(Route { index: index + offset, ..route }),
                }
            }
        }
        let mut ordinals = BTreeMap::new();
        for route in &mut routes {
            // Stored groups depend on this hash: a change would notify them all again.
            let hash = xxh3_64_with_seed(route.key.as_bytes(), xxh3_64(route.receiver.as_bytes()));
            let ordinal = ordinals.entry(hash).or_insert(0);
            route.identity = hash.wrapping_add(*ordinal);
            *ordinal += 1;
        }
        Self { routes }
    }

    /// All routes in preorder. The root is first.
    pub fn all(&self) -> &[Route] {
        &self.routes
    }

    /// The routes at which an alert ends, in order.
    pub fn matching(&self, labels: &Labels) -> Vec<&Route> {
        let mut found = Vec::new();
        self.descend(&self.routes[0], labels, &mut found);
        found
    }

    fn descend<'a>(&'a self, route: &'a Route, labels: &Labels, found: &mut Vec<&'a Route>) {
        let before = found.len();
        let children = route.children.iter().map(|&index| &self.routes[index]);
        for child in children.filter(|child| all_match(&child.matchers, labels)) {
            self.descend(child, labels, found);
            if !child.continues {
                break;
            }
        }
        if found.len() == before {
            found.push(route);
        }
    }
}

impl Route {
    /// The labels of an alert that identify its group.
    pub fn group_labels(&self, labels: &Labels) -> Labels {
        if self.group_by_all {
            return labels.clone();
        }
        let is_grouped = |name: &str| self.group_by.binary_search_by(|other| other.as_str().cmp(name)).is_ok();
        Labels::from_sorted(labels.iter().filter(|(name, _)| is_grouped(name)))
    }

    pub fn group_key(&self, group_labels: &Labels) -> String {
        let pairs: Vec<String> = group_labels.iter().map(|(name, value)| format!("{name}={}", Quoted(value))).collect();
        format!("{}:{{{}}}", self.key, pairs.join(", "))
    }
}
