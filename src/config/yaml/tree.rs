//! Walks a tree with its aliases and merge keys applied. Null is an empty text, list or mapping.
//!
//! *Invariants:* a document from [`parse_bounded`] is small enough to walk with all aliases expanded.
//!
//! *Not here:* typed values (`deserialize`, `decode`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

use super::cursor::Dialect;
use super::document::{YamlKind, YamlNode};
use super::error::Mismatch;
use super::parser::{Documents, parse_as};
use super::spaces::with_false_space;

/// What a node counts besides its text.
const NODE_BYTES: usize = 16;

pub type Node = Arc<YamlNode>;

#[derive(Clone, Copy)]
pub struct Entry<'a> {
    pub key: &'a str,
    pub line: usize,
    pub value: &'a Node,
}

/// Parses a text that may hold secrets. Aliases may add `max_aliased_bytes` to its first document.
pub fn parse_bounded(text: &str, dialect: Dialect, max_aliased_bytes: usize) -> Result<Documents, String> {
    // An unquoted password that starts with `*` looks like an alias.
    let documents = parse_as(text, dialect).map_err(|error| match error.split_once("unknown anchor") {
        Some((position, _)) => {
            format!("{position}unknown anchor: define it first, or quote a value that starts with *")
        }
        None if error.ends_with("any token") => format!("{error}: quote a value that starts with @, %, `, | or >"),
        None if error.ends_with("end of stream") => format!("{error}: close the quote"),
        None if error.contains("expected ','") => format!("{error}: look for an open quote or bracket before it"),
        None => error,
    });
    let documents = documents.map_err(|error| with_false_space(text, error))?;
    let limit = max_aliased_bytes + NODE_BYTES * text.len();
    if documents.first().is_some_and(|root| root.expanded_bytes(limit).is_none()) {
        return Err("yaml: document contains excessive aliasing".into());
    }
    Ok(documents)
}

impl YamlNode {
    /// The size of the tree with its aliases expanded, unless it exceeds `limit`.
    pub fn expanded_bytes(&self, limit: usize) -> Option<usize> {
        let add = |sum: usize, child: &Node| Some(sum + child.expanded_bytes(limit.checked_sub(sum)?)?);
        let bytes = match &self.kind {
            YamlKind::Scalar(text, _) => NODE_BYTES + text.len(),
            YamlKind::List(items) => items.iter().try_fold(NODE_BYTES, add)?,
            YamlKind::Map(entries) => entries.iter().flat_map(|(key, value)| [key, value]).try_fold(NODE_BYTES, add)?,
        };
        (bytes <= limit).then_some(bytes)
    }

    /// Any scalar as it is written.
    pub fn text(&self) -> Result<&str, Mismatch> {
        match &self.kind {
            YamlKind::Scalar(text, _) => Ok(if self.is_null() { "" } else { text }),
            _ => Err(self.expected("a string: quote one that starts with { or [, or has a colon")),
        }
    }

    pub fn items(&self) -> Result<&[Node], Mismatch> {
        match &self.kind {
            YamlKind::List(items) => Ok(items),
            _ if self.is_null() => Ok(&[]),
            _ => Err(self.expected("a list such as [a, b]")),
        }
    }

    /// The entries of a mapping, followed by the merged ones that they do not override.
    pub fn merged_entries(&self) -> Result<Vec<Entry<'_>>, Mismatch> {
        let (mut entries, mut seen) = (Vec::new(), BTreeSet::new());
        self.collect_entries(&mut entries)?;
        entries.retain(|entry| seen.insert(entry.key));
        Ok(entries)
    }

    fn collect_entries<'a>(&'a self, entries: &mut Vec<Entry<'a>>) -> Result<(), Mismatch> {
        let pairs = match &self.kind {
            YamlKind::Map(pairs) => pairs,
            _ if self.is_null() => return Ok(()),
            _ => return Err(self.expected("keys and values such as {a: b}")),
        };
        let (mut lines, mut merged) = (BTreeMap::new(), Vec::new());
        for (key, value) in pairs {
            let line = key.position.line;
            let YamlKind::Scalar(key, is_plain) = &key.kind else {
                return Err(key.expected("a key: quote a value that starts with { or ["));
            };
            if *is_plain && &**key == "<<" {
                merged.extend(value.items().unwrap_or(std::slice::from_ref(value)));
            } else if let Some(first) = lines.insert(key, line) {
                return Err(Mismatch::new(line, format_args!("this key is already set in line {first}")).at(line, key));
            } else {
                entries.push(Entry { key, line, value });
            }
        }
        merged.into_iter().try_for_each(|node| node.collect_entries(entries))
    }

    /// The tree as JSON, in which `scalar` gives each value but null.
    pub fn json(&self, scalar: &dyn Fn(&Self, &str) -> Value) -> Result<Value, Mismatch> {
        match &self.kind {
            YamlKind::Scalar(text, _) => Ok(if self.is_null() { Value::Null } else { scalar(self, text) }),
            YamlKind::List(items) => items.iter().map(|item| item.json(scalar)).collect(),
            YamlKind::Map(_) => self.merged_entries()?.iter().map(|e| Ok((e.key, e.value.json(scalar)?))).collect(),
        }
    }

    pub(super) fn expected(&self, what: &str) -> Mismatch {
        Mismatch::new(self.position.line, format_args!("expected {what}"))
    }
}
