//! Decodes typed fields from YAML nodes and collects errors.
//!
//! *Invariants:* decoding continues after an error, so one pass reports all errors in a file. Only an invalid duration
//! or excessive aliasing is reported alone.
//!
//! *Not here:* scanning the text (`scanner`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::document::{YamlKind, YamlNode, parse_float, parse_whole};
use super::spaces::find_false_space;
use metrolith_model::labels::Quoted;
use metrolith_model::time::parse_duration_ms;

/// Longer values are truncated in error messages.
const MAX_QUOTED_BYTES: usize = 10;
/// Longer values are not searched for false spaces, because each use of an alias repeats the search.
const MAX_SUSPECT_BYTES: usize = 256;

/// Maximum number of nodes decoded per document, which limits the expansion of nested aliases. A string counts as
/// one more node for every [`TEXT_BYTES_PER_NODE`] bytes.
const MAX_NODES: usize = 1_000_000;
const TEXT_BYTES_PER_NODE: usize = 100;

#[derive(Debug, Default)]
pub struct YamlDecoder {
    /// Ignores unknown fields instead of reporting them.
    ignores_unknown: bool,
    /// One line per error.
    errors: Vec<String>,
    /// A likely cause of the errors.
    false_space: Option<String>,
    /// An error that is reported instead of all others.
    fatal: Option<String>,
    /// Number of nodes decoded, counting every use of an alias.
    nodes_read: usize,
}

/// The fields of a mapping.
#[derive(Debug, Default)]
pub struct Fields<'a>(HashMap<&'a str, &'a Arc<YamlNode>>);

impl<'a> Fields<'a> {
    /// Returns a field unless it is missing or null.
    pub fn get(&self, name: &str) -> Option<&'a Arc<YamlNode>> {
        self.0.get(name).copied().filter(|node| !node.is_null())
    }

    /// Returns a field even if it is null.
    pub fn get_including_null(&self, name: &str) -> Option<&'a Arc<YamlNode>> {
        self.0.get(name).copied()
    }
}

impl YamlDecoder {
    pub fn new(ignores_unknown: bool) -> Self {
        Self { ignores_unknown, ..Self::default() }
    }

    /// Returns the collected errors, if any.
    pub fn finish(mut self) -> Result<(), String> {
        if let Some(fatal) = self.fatal {
            return Err(fatal);
        }
        self.errors.extend(self.false_space);
        match self.errors.is_empty() {
            true => Ok(()),
            false => Err(format!("yaml: unmarshal errors:\n  {}", self.errors.join("\n  "))),
        }
    }

    /// Adds `nodes + 1` to `nodes_read`. If the total exceeds `MAX_NODES`, records a fatal error and returns true.
    fn exceeds_node_limit(&mut self, nodes: usize) -> bool {
        self.nodes_read = self.nodes_read.saturating_add(nodes + 1);
        if self.nodes_read > MAX_NODES {
            self.fatal.get_or_insert_with(|| "yaml: document contains excessive aliasing".into());
        }
        self.nodes_read > MAX_NODES
    }

    /// Looks for a false space in a node that has caused an error.
    fn suspect(&mut self, node: &YamlNode) {
        if let YamlKind::Scalar(text, true) = &node.kind
            && self.false_space.is_none()
            && text.len() <= MAX_SUSPECT_BYTES
        {
            self.false_space = find_false_space(text, node.position.line);
        }
    }

    fn report_mismatch(&mut self, node: &YamlNode, expected: &str) {
        self.suspect(node);
        let value = match &node.kind {
            YamlKind::Scalar(text, _) if text.len() > MAX_QUOTED_BYTES => {
                format!(" `{}...`", &text[..text.floor_char_boundary(MAX_QUOTED_BYTES - 3)])
            }
            YamlKind::Scalar(text, _) => format!(" `{text}`"),
            _ => String::new(),
        };
        let (line, tag) = (node.position.line, node.tag());
        self.errors.push(format!("line {line}: cannot unmarshal {tag}{value} into {expected}"));
    }

    /// Decodes a mapping with the `known` fields. `type_name` is the Go type name for error messages.
    pub fn fields<'a>(&mut self, node: &'a YamlNode, type_name: &str, known: &[&str]) -> Fields<'a> {
        let YamlKind::Map(entries) = &node.kind else {
            if !node.is_null() {
                self.report_mismatch(node, type_name);
            }
            return Fields::default();
        };
        if self.exceeds_node_limit(entries.len()) || !self.keys_are_unique(entries) {
            return Fields::default();
        }
        let (mut fields, mut merged) = (Fields::default(), Vec::new());
        for (key, value) in entries {
            let YamlKind::Scalar(name, _) = &key.kind else {
                self.report_mismatch(key, "string");
                continue;
            };
            match &**name {
                "<<" => merged.push(value),
                name if known.contains(&name) => drop(fields.0.insert(name, value)),
                _ if self.ignores_unknown || key.is_null() => {}
                name => {
                    self.suspect(key);
                    self.errors.push(format!("line {}: field {name} not found in type {type_name}", key.position.line))
                }
            }
        }
        for node in merged.into_iter().flat_map(|node| match &node.kind {
            YamlKind::List(nodes) => nodes.iter().collect(),
            _ => vec![node],
        }) {
            // The mapping's own keys override merged keys.
            for (name, value) in self.fields(node, type_name, known).0 {
                fields.0.entry(name).or_insert(value);
            }
        }
        fields
    }

    /// Like [`Self::fields`], for a mapping whose other fields are another system's concern.
    pub fn some_fields<'a>(&mut self, node: &'a YamlNode, type_name: &str, known: &[&str]) -> Fields<'a> {
        let ignores_unknown = std::mem::replace(&mut self.ignores_unknown, true);
        let fields = self.fields(node, type_name, known);
        self.ignores_unknown = ignores_unknown;
        fields
    }

    fn keys_are_unique(&mut self, entries: &[(Arc<YamlNode>, Arc<YamlNode>)]) -> bool {
        let (mut seen, before) = (HashMap::new(), self.errors.len());
        for (key, _) in entries {
            let YamlKind::Scalar(name, _) = &key.kind else { continue };
            // Long keys count towards the node limit, because errors repeat them for every use of an alias.
            if name.len() >= TEXT_BYTES_PER_NODE && self.exceeds_node_limit(name.len() / TEXT_BYTES_PER_NODE) {
                return false;
            }
            if let Some(first) = seen.insert(&**name, key.position.line) {
                self.suspect(key);
                let (line, name) = (key.position.line, Quoted(name));
                self.errors.push(format!("line {line}: mapping key {name} already defined at line {first}"));
            }
        }
        self.errors.len() == before
    }

    /// The items of a list.
    pub fn list<'a>(&mut self, node: Option<&'a Arc<YamlNode>>, type_name: &str) -> &'a [Arc<YamlNode>] {
        match node.map(|node| (node, &node.kind)) {
            None => &[],
            Some((_, YamlKind::List(items))) if self.exceeds_node_limit(items.len()) => &[],
            Some((_, YamlKind::List(items))) => items,
            Some((node, _)) => {
                self.report_mismatch(node, type_name);
                &[]
            }
        }
    }

    /// The items of a list that are not null. An item is null if all but its dash is commented out.
    pub fn items<'a>(&mut self, node: Option<&'a Arc<YamlNode>>, type_name: &str) -> Vec<&'a Arc<YamlNode>> {
        self.list(node, type_name).iter().filter(|item| !item.is_null()).collect()
    }

    /// Decodes any scalar, including a number, as a string.
    pub fn text(&mut self, node: Option<&Arc<YamlNode>>) -> String {
        match node.map(|node| (node, &node.kind)) {
            None => String::new(),
            Some((node, YamlKind::Scalar(..))) if node.is_null() => String::new(),
            Some((_, YamlKind::Scalar(text, _))) if self.exceeds_node_limit(text.len() / TEXT_BYTES_PER_NODE) => {
                String::new()
            }
            Some((_, YamlKind::Scalar(text, _))) => text.to_string(),
            Some((node, _)) => {
                self.report_mismatch(node, "string");
                String::new()
            }
        }
    }

    /// Decodes a map of strings.
    pub fn string_map(&mut self, node: Option<&Arc<YamlNode>>) -> BTreeMap<String, String> {
        let Some(node) = node else { return BTreeMap::new() };
        let YamlKind::Map(entries) = &node.kind else {
            self.report_mismatch(node, "map[string]string");
            return BTreeMap::new();
        };
        if self.exceeds_node_limit(entries.len()) || !self.keys_are_unique(entries) {
            return BTreeMap::new();
        }
        let mut string_map = BTreeMap::new();
        for (key, value) in entries.iter().filter(|(key, _)| !key.is_null()) {
            if matches!(&key.kind, YamlKind::Scalar(name, true) if &**name == "<<") {
                let merged = match &value.kind {
                    YamlKind::List(nodes) => nodes.iter().collect(),
                    _ => vec![value],
                };
                for (name, value) in merged.into_iter().flat_map(|node| self.string_map(Some(node))) {
                    string_map.entry(name).or_insert(value);
                }
                continue;
            }
            let (name, value) = (self.text(Some(key)), self.text(Some(value)));
            string_map.insert(name, value);
        }
        string_map
    }

    pub fn int(&mut self, node: Option<&Arc<YamlNode>>) -> i64 {
        let Some(node) = node else { return 0 };
        let number = match &node.kind {
            YamlKind::Scalar(text, true) => parse_whole(text),
            _ => None,
        };
        number.unwrap_or_else(|| {
            self.report_mismatch(node, "int");
            0
        })
    }

    pub fn float(&mut self, node: Option<&Arc<YamlNode>>) -> f64 {
        let Some(node) = node else { return 0.0 };
        let number = match &node.kind {
            YamlKind::Scalar(text, true) => parse_float(text),
            _ => None,
        };
        number.unwrap_or_else(|| {
            self.report_mismatch(node, "float64");
            0.0
        })
    }

    pub fn boolean(&mut self, node: Option<&Arc<YamlNode>>) -> bool {
        let Some(node) = node else { return false };
        match &node.kind {
            YamlKind::Scalar(text, true) if node.tag() == "!!bool" => text.eq_ignore_ascii_case("true"),
            YamlKind::Scalar(text, _) if matches!(&*text.to_ascii_lowercase(), "y" | "yes" | "on") => true,
            YamlKind::Scalar(text, _) if matches!(&*text.to_ascii_lowercase(), "n" | "no" | "off") => false,
            _ => {
                self.report_mismatch(node, "bool");
                false
            }
        }
    }

    /// Decodes a duration in milliseconds. An invalid duration is fatal, as in Prometheus, but we add its position.
    pub fn duration(&mut self, node: Option<&Arc<YamlNode>>) -> Option<i64> {
        let (text, position) = (self.text(Some(node?)), node?.position);
        match parse_duration_ms(&text) {
            Ok(ms) => Some(ms),
            Err(error) => {
                self.fatal.get_or_insert_with(|| format!("{}:{}: {error}", position.line, position.column));
                None
            }
        }
    }
}
