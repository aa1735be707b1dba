//! Adds AlertmanagerConfig objects to a configuration, as the Prometheus Operator does.
//!
//! *Terms:* the *base* is the configuration that they extend. The *root* object, if there is one, is the base.
//!
//! *Invariants:*
//! - Each object is read on its own, under its own trust. It can name only its own receivers and time intervals, and
//!   an invalid one is left out.
//! - Its route matches only the alerts of its namespace, and always continues. So do its inhibition rules, on both sides.
//! - The status shows its receivers by name only, because any of their settings may come from a Secret.
//!
//! *Not here:* translating an object's fields (`api::operator`), what its receivers inherit (`receivers`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::compiled::{Config, Draft, Parts};
use super::source::Source;
use crate::alertmanager::section::{self, Trust};
use metrolith_model::cold::CollectTree;

/// The lists to which objects add, each with the field of the object that it comes from.
const LISTS: [(&str, &str); 3] =
    [("receivers", "receivers"), ("inhibit_rules", "inhibitRules"), ("mute_time_intervals", "muteTimeIntervals")];

type Settings = Map<String, Value>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The text is JSON with the keys of an `alertmanager.yml`, and with the values of the object's Secrets.
    pub source: Arc<Source>,
    pub rights: Rights,
}

/// What the administrator's settings grant an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rights {
    pub is_trusted: bool,
    /// It gets the alerts of all namespaces.
    pub is_cluster_wide: bool,
    pub is_root: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ObjectTrust {
    pub trusted: Trust,
    pub others: Trust,
}

impl ObjectTrust {
    fn of(&self, object: &Object) -> &Trust {
        if object.rights.is_trusted { &self.trusted } else { &self.others }
    }
}

impl Config {
    /// `objects` have their `NAMESPACE/NAME`, and their routes are tried in this order. Fails only if `base` is invalid.
    pub fn compile_with(
        base: &Source,
        trust: &Trust,
        objects: &[(&str, &Object)],
        object_trust: &ObjectTrust,
    ) -> Result<Self, String> {
        let mut rejected = BTreeMap::new();
        let root = objects.iter().filter(|(_, object)| object.rights.is_root).find_map(|(name, object)| {
            let draft = read_root(object, object_trust.of(object));
            draft.map_err(|reason| rejected.insert((*name).to_owned(), reason)).ok()
        });
        let mut merger = Merger::new(root.map_or_else(|| Draft::compile(base, trust), Ok)?);
        for (name, object) in objects.iter().filter(|(_, object)| !object.rights.is_root) {
            if let Err(reason) = merger.add(Object::namespace(name), object, object_trust.of(object)) {
                rejected.insert((*name).to_owned(), reason);
            }
        }
        merger.draft.finish(rejected)
    }
}

impl Object {
    pub fn namespace(name: &str) -> &str {
        name.split_once('/').map_or(name, |(namespace, _)| namespace)
    }

    fn settings(&self) -> Result<Settings, String> {
        serde_json::from_str(&self.source.text).map_err(|error| error.to_string())
    }
}

fn read_root(object: &Object, trust: &Trust) -> Result<Draft, String> {
    let mut settings = object.settings()?;
    let layout = Layout::of(&settings);
    let source = Source { text: layout.text.clone(), templates: object.source.templates.clone() };
    let mut draft = Draft::compile(&source, trust).map_err(|error| layout.locate(&error))?;
    draft.parts.receivers.iter_mut().for_each(|receiver| receiver.is_of_object = true);
    redact(&mut settings);
    draft.redacted = settings.into();
    Ok(draft)
}

struct Merger<'a> {
    draft: Draft,
    /// The names of two objects cannot collide, but the base may have a copy of an object.
    base_receivers: BTreeSet<String>,
    /// The memory of each namespace's objects.
    reserved: BTreeMap<&'a str, usize>,
    /// How many routes of objects the status has.
    shown_routes: usize,
}

impl<'a> Merger<'a> {
    fn new(draft: Draft) -> Self {
        let base_receivers = draft.parts.receivers.iter().map(|receiver| receiver.name.clone()).collect_tree();
        Self { draft, base_receivers, reserved: BTreeMap::new(), shown_routes: 0 }
    }

    /// Changes nothing if it fails.
    fn add(&mut self, namespace: &'a str, object: &Object, trust: &Trust) -> Result<(), String> {
        let mut settings = object.settings()?;
        confine(&mut settings, (!object.rights.is_cluster_wide).then_some(namespace));
        let layout = Layout::of(&settings);
        let Draft { parts: base, globals, branches, .. } = &mut self.draft;
        let reserved = self.reserved.entry(namespace).or_default();
        let read = section::read(&layout.text, trust, |top| {
            top.reserve(*reserved);
            let parts = Parts::read(top, globals, base.routes.first());
            (parts, top.reserved_bytes())
        });
        let (mut parts, bytes) = read.map_err(|error| layout.locate(&error))?;
        let names = parts.receivers.iter().map(|receiver| receiver.name.as_str());
        let taken_receivers = names.filter(|name| self.base_receivers.contains(*name));
        let taken_intervals = parts.time_intervals.names().filter(|name| base.time_intervals.has(name));
        if let Some(name) = taken_receivers.chain(taken_intervals).next() {
            return Err(format!("the Alertmanager's configuration already has the name {name:?}: remove it there"));
        }
        *reserved = bytes;
        parts.receivers.iter_mut().for_each(|receiver| receiver.is_of_object = true);
        base.receivers.extend(parts.receivers);
        base.time_intervals.append(parts.time_intervals);
        base.inhibit_rules.extend(parts.inhibit_rules);
        branches.push(parts.routes);
        self.show(settings);
        Ok(())
    }

    fn show(&mut self, mut settings: Settings) {
        redact(&mut settings);
        let shown = &mut self.draft.redacted;
        if let Some(route) = settings.remove("route")
            && let Some(routes) = shown.get_mut("route").and_then(|root| list_in(root, "routes"))
        {
            routes.insert(self.shown_routes, route);
            self.shown_routes += 1;
        }
        for (key, _) in LISTS {
            if let Some(Value::Array(items)) = settings.remove(key)
                && let Some(list) = list_in(shown, key)
            {
                list.extend(items);
            }
        }
    }
}

/// Settings of another shape stay as they are, for the reader to refuse.
fn confine(settings: &mut Settings, namespace: Option<&str>) {
    let restrict = |parent: &mut Value, key: &str| {
        if let Some(namespace) = namespace
            && let Some(matchers) = list_in(parent, key)
        {
            matchers.push(format!("namespace={namespace:?}").into());
        }
    };
    if let Some(route) = settings.get_mut("route").filter(|route| route.is_object()) {
        route["continue"] = true.into();
        restrict(route, "matchers");
    }
    for rule in settings.get_mut("inhibit_rules").and_then(Value::as_array_mut).into_iter().flatten() {
        restrict(rule, "source_matchers");
        restrict(rule, "target_matchers");
    }
}

fn redact(settings: &mut Settings) {
    settings.remove("global");
    for receiver in settings.get_mut("receivers").and_then(Value::as_array_mut).into_iter().flatten() {
        *receiver = json!({"name": receiver["name"]});
    }
}

/// Creates the list if it is missing.
fn list_in<'v>(parent: &'v mut Value, key: &str) -> Option<&'v mut Vec<Value>> {
    let list = parent.as_object_mut()?.entry(key).or_insert(Value::Null);
    if list.is_null() {
        *list = json!([]);
    }
    list.as_array_mut()
}

/// Settings as YAML with a line for each item, so that the line of an error tells the field of the object.
#[derive(Default)]
struct Layout {
    text: String,
    /// By line.
    fields: Vec<String>,
}

impl Layout {
    fn of(settings: &Settings) -> Self {
        let mut layout = Self::default();
        for (key, value) in settings {
            let field = LISTS.iter().find(|(list, _)| list == key).map_or(key.as_str(), |(_, field)| field);
            let Some(items) = value.as_array() else {
                layout.push(&format!("{}: {value}", json!(key)), field.to_owned());
                continue;
            };
            layout.push(&format!("{}:", json!(key)), field.to_owned());
            for (n, item) in items.iter().enumerate() {
                layout.push(&format!("- {item}"), format!("{field}[{n}]"));
            }
        }
        layout
    }

    fn push(&mut self, line: &str, field: String) {
        // JSON leaves these as they are, but YAML takes them for line breaks or refuses them.
        let is_special = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{fffe}' | '\u{ffff}');
        for c in line.chars() {
            match is_special(c) {
                true => self.text.push_str(&format!("\\u{:04x}", u32::from(c))),
                false => self.text.push(c),
            }
        }
        self.text.push('\n');
        self.fields.push(field);
    }

    fn locate(&self, errors: &str) -> String {
        let locate = |error: &str| {
            let (line, reason) = error.strip_prefix("line ")?.split_once(": ")?;
            let field = self.fields.get(line.parse::<usize>().ok()?.checked_sub(1)?)?;
            Some(format!("{field}: {reason}"))
        };
        Vec::from_iter(errors.split("; ").map(|error| locate(error).unwrap_or_else(|| error.to_owned()))).join("; ")
    }
}
