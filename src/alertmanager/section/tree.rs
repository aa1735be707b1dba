//! The YAML tree of a configuration, with its aliases and merge keys applied.
//!
//! *Invariants:* a tree from [`parse`] is small enough to walk with all aliases expanded.
//!
//! *Not here:* typed settings (`mapping`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

use crate::yaml::{self, Documents, YamlDecoder, YamlKind, YamlNode};

/// Aliases may add this much to a document.
const MAX_ALIASED_BYTES: usize = 8 << 20;
/// What a node counts besides its text.
const NODE_BYTES: usize = 16;

pub(super) type Node = Arc<YamlNode>;

pub(super) struct Entry<'a> {
    pub key: &'a str,
    pub line: usize,
    pub value: &'a Node,
}

pub(super) fn parse(text: &str) -> Result<Documents, String> {
    // An unquoted password that starts with `*` looks like an alias.
    let documents = yaml::parse(text).map_err(|error| match error.split_once("unknown anchor") {
        Some((position, _)) => {
            format!("{position}unknown anchor: define it first, or quote a value that starts with *")
        }
        None => error,
    })?;
    let limit = MAX_ALIASED_BYTES + NODE_BYTES * text.len();
    if documents.first().is_some_and(|root| expanded_bytes(root, limit).is_none()) {
        return Err("yaml: document contains excessive aliasing".into());
    }
    Ok(documents)
}

/// The size of a tree with its aliases expanded, unless it exceeds `limit`.
pub(super) fn expanded_bytes(node: &YamlNode, limit: usize) -> Option<usize> {
    let add = |sum: usize, child: &Node| Some(sum + expanded_bytes(child, limit.checked_sub(sum)?)?);
    let bytes = match &node.kind {
        YamlKind::Scalar(text, _) => NODE_BYTES + text.len(),
        YamlKind::List(items) => items.iter().try_fold(NODE_BYTES, add)?,
        YamlKind::Map(entries) => entries.iter().flat_map(|(key, value)| [key, value]).try_fold(NODE_BYTES, add)?,
    };
    (bytes <= limit).then_some(bytes)
}

/// The entries of a mapping, followed by the merged ones that they do not override. Null has none.
pub(super) fn entries(node: &YamlNode) -> Result<Vec<Entry<'_>>, String> {
    let mut entries = Vec::new();
    collect_entries(node, &mut entries)?;
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(entry.key));
    Ok(entries)
}

fn collect_entries<'a>(node: &'a YamlNode, entries: &mut Vec<Entry<'a>>) -> Result<(), String> {
    let pairs = match &node.kind {
        YamlKind::Map(pairs) => pairs,
        _ if node.is_null() => return Ok(()),
        _ => return Err(format!("line {}: expected keys and values such as {{a: b}}", node.position.line)),
    };
    let (mut lines, mut merged) = (BTreeMap::new(), Vec::new());
    for (key, value) in pairs {
        let line = key.position.line;
        let YamlKind::Scalar(key, is_plain) = &key.kind else {
            return Err(format!("line {line}: expected a key: quote a value that starts with {{ or ["));
        };
        match (*is_plain && &**key == "<<", &value.kind) {
            (true, YamlKind::List(nodes)) => merged.extend(nodes),
            (true, _) => merged.push(value),
            (false, _) => match lines.insert(key, line) {
                Some(first) => return Err(format!("line {line}: this key is already set in line {first}")),
                None => entries.push(Entry { key, line, value }),
            },
        }
    }
    merged.into_iter().try_for_each(|node| collect_entries(node, entries))
}

/// Any scalar as it is written. Null is empty.
pub(super) fn text(node: &YamlNode) -> Option<&str> {
    match &node.kind {
        YamlKind::Scalar(text, _) => Some(if node.is_null() { "" } else { text }),
        _ => None,
    }
}

/// Decodes a scalar, without the decoder's error, which quotes it.
pub(super) fn decode<T>(node: &Node, decode: fn(&mut YamlDecoder, Option<&Node>) -> T) -> Option<T> {
    let mut decoder = YamlDecoder::default();
    let value = decode(&mut decoder, Some(node));
    decoder.finish().ok().map(|()| value)
}

/// Reads a YAML text as JSON.
pub(crate) fn to_json(text: &str) -> Result<Value, String> {
    parse(text)?.first().map_or(Ok(Value::Null), |root| json(root, &typed_scalar))
}

pub(super) fn json(node: &Node, scalar: &dyn Fn(&Node) -> Value) -> Result<Value, String> {
    match &node.kind {
        YamlKind::Scalar(..) if node.is_null() => Ok(Value::Null),
        YamlKind::Scalar(..) => Ok(scalar(node)),
        YamlKind::List(items) => items.iter().map(|item| json(item, scalar)).collect(),
        YamlKind::Map(_) => entries(node)?.iter().map(|entry| Ok((entry.key, json(entry.value, scalar)?))).collect(),
    }
}

pub(super) fn typed_scalar(node: &Node) -> Value {
    let typed = match node.tag() {
        "!!bool" => decode(node, YamlDecoder::boolean).map(Value::from),
        "!!int" => decode(node, YamlDecoder::int).map(Value::from),
        "!!float" => decode(node, YamlDecoder::float).filter(|number| number.is_finite()).map(Value::from),
        _ => None,
    };
    typed.unwrap_or_else(|| text(node).into())
}
