//! Renders the templated settings of a service into the fields of its message.
//!
//! *Invariants:* a template stops at the limit of its field, so a large group costs no more than a small one. A field
//! whose template fails gets its built-in default.
//!
//! *Not here:* templates whose output has a syntax (`structured`).

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Deref;

use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::cut::cut;
use crate::alertmanager::section::Section;
use crate::alertmanager::template::{Data, Renderer, Templates};

/// For the fields whose service documents no limit.
pub(super) const DEFAULT_MAX_CHARS: usize = 8000;
/// For each list of fields, links or the like.
pub(super) const MAX_ITEMS: usize = 100;
/// A UTF-16 unit takes at most this much in UTF-8.
pub(super) const MAX_BYTES_PER_CHAR: usize = 3;

#[derive(Clone, Copy)]
pub struct Notification<'a> {
    pub templates: &'a Templates,
    /// Without resolved alerts, unless the integration has `send_resolved`.
    pub data: &'a Data,
    pub group_key: &'a str,
    /// Of the last message that the integration delivered for this group.
    pub memo: &'a str,
}

type Render = fn(&Renderer, &str, Option<usize>) -> Result<String, String>;

/// A notification whose templates share one budget of work.
pub(super) struct Rendering<'a> {
    notification: Notification<'a>,
    pub renderer: Renderer,
    /// Has the built-in templates and a budget of its own, because a configuration can spoil both.
    fallback: Renderer,
    /// The first template that has failed, with the name of its setting.
    pub error: OnceCell<String>,
}

impl<'a> Deref for Rendering<'a> {
    type Target = Notification<'a>;

    fn deref(&self) -> &Self::Target {
        &self.notification
    }
}

impl<'a> Rendering<'a> {
    pub(super) fn new(notification: &Notification<'a>) -> Self {
        let [renderer, fallback] =
            [notification.templates, &Templates::default()].map(|templates| templates.renderer(notification.data));
        Self { notification: *notification, renderer, fallback, error: OnceCell::new() }
    }

    /// The id of the group's incident or issue.
    pub(super) fn incident_key(&self) -> String {
        Sha256::digest(self.group_key).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub(super) fn text(&self, key: &str, sources: [&str; 2], max_chars: usize) -> String {
        cut(self.or_default(key, sources, Renderer::text, max_chars * MAX_BYTES_PER_CHAR), max_chars)
    }

    /// Renders the setting `key`, or its default if that fails.
    pub(super) fn or_default(
        &self,
        key: &str,
        [source, default]: [&str; 2],
        render: Render,
        max_bytes: usize,
    ) -> String {
        render(&self.renderer, source, Some(max_bytes)).unwrap_or_else(|error| {
            self.note_error(key, &error);
            // The rest of the message is worth sending even without this field.
            render(&self.fallback, default, Some(max_bytes)).unwrap_or_default()
        })
    }

    pub(super) fn note_error(&self, key: &str, error: &str) {
        self.error.get_or_init(|| format!("{key}: {error}"));
    }
}

/// Reads a list of mappings.
pub(super) fn read_list<T>(section: &Section, key: &str, read: impl Fn(&Section) -> T) -> Vec<T> {
    let items = section.sections(key);
    if items.len() > MAX_ITEMS {
        section.fail(key, format!("at most {MAX_ITEMS} {key} are allowed"));
    }
    items.iter().map(read).collect()
}

/// Reads a mapping of templates.
pub(super) fn read_map(section: &Section, key: &str) -> BTreeMap<String, String> {
    let templates = section.map(key, |map, name| map.template(name, ""));
    if templates.len() > MAX_ITEMS {
        section.fail(key, format!("at most {MAX_ITEMS} {key} are allowed"));
    }
    templates
}

/// Describes a setting that becomes one string of a message.
pub(super) struct Field {
    key: &'static str,
    name: &'static str,
    default: &'static str,
    max_chars: usize,
    is_sent_empty: bool,
}

pub(super) const fn field(key: &'static str) -> Field {
    Field { key, name: key, default: "", max_chars: DEFAULT_MAX_CHARS, is_sent_empty: false }
}

impl Field {
    pub(super) const fn sent_as(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    /// Names the default template.
    pub(super) const fn or(self, default: &'static str) -> Self {
        Self { default, ..self }
    }

    pub(super) const fn max(self, max_chars: usize) -> Self {
        Self { max_chars, ..self }
    }

    pub(super) const fn even_empty(self) -> Self {
        Self { is_sent_empty: true, ..self }
    }

    fn default_source(&self) -> String {
        if self.default.is_empty() { String::new() } else { format!("{{{{ template \"{}\" . }}}}", self.default) }
    }
}

/// The templates for the strings of one JSON object.
pub(super) struct Fields(Vec<(&'static Field, String)>);

impl Fields {
    pub(super) fn read(section: &Section, fields: &'static [Field]) -> Self {
        Self(fields.iter().map(|field| (field, section.template(field.key, &field.default_source()))).collect())
    }

    pub(super) fn source(&self, key: &str) -> &str {
        self.0.iter().find(|(field, _)| field.key == key).map_or("", |(_, source)| source)
    }

    pub(super) fn has(&self, key: &str) -> bool {
        !self.source(key).is_empty()
    }

    pub(super) fn render(&self, rendering: &Rendering) -> Object {
        let mut object = Object::default();
        for (field, source) in &self.0 {
            let text = rendering.text(field.key, [source, &field.default_source()], field.max_chars);
            if field.is_sent_empty || !text.is_empty() {
                object.set(field.name, text);
            }
        }
        object
    }
}

/// A JSON object that is being built.
#[derive(Clone, Default)]
pub(super) struct Object(pub Map<String, Value>);

impl Object {
    /// Empty if the field is missing.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    pub(super) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.set(name, value);
        self
    }

    /// Leaves an empty list out.
    pub(super) fn set_list(&mut self, name: &str, items: Vec<impl Into<Value>>) {
        if !items.is_empty() {
            self.set(name, items);
        }
    }

    pub(super) fn into_json(self) -> String {
        Value::from(self).to_string()
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        Self::Object(object.0)
    }
}
