//! A YAML document as a tree of nodes with their positions.
//!
//! *Invariants:* the tree is at most [`MAX_DEPTH`] deep, so it can be decoded and dropped recursively.
//!
//! *Not here:* building the tree (`parser`), decoding typed fields (`decode`).

use std::sync::Arc;

/// Maximum depth of the tree. An alias is as deep as its target, so a chain of aliases can exceed this limit even if
/// the text is not deeply nested.
pub(super) const MAX_DEPTH: usize = 256;

/// A line and column, both starting at 1. Both are zero if the position is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct YamlPosition {
    pub line: usize,
    /// Counted in characters.
    pub column: usize,
}

impl YamlPosition {
    pub(super) fn error(self, reason: &str) -> String {
        format!("yaml: line {}: {reason}", self.line)
    }

    pub(super) fn too_deep(self) -> String {
        self.error(&format!("exceeded max depth of {MAX_DEPTH}"))
    }
}

#[derive(Debug, Clone)]
pub struct YamlNode {
    /// The start of the node.
    pub position: YamlPosition,
    pub kind: YamlKind,
    /// Number of levels, including this node.
    depth: usize,
}

#[derive(Debug, Clone)]
pub enum YamlKind {
    /// The text, and whether it is unquoted. Only an unquoted scalar can be a number or null.
    Scalar(Box<str>, bool),
    List(Vec<Arc<YamlNode>>),
    /// Keys and values in document order.
    Map(Vec<(Arc<YamlNode>, Arc<YamlNode>)>),
}

impl YamlNode {
    pub(super) fn new(position: YamlPosition, kind: YamlKind) -> Result<Arc<Self>, String> {
        let below = match &kind {
            YamlKind::Scalar(..) => None,
            YamlKind::List(items) => items.iter().map(|item| item.depth).max(),
            YamlKind::Map(entries) => entries.iter().map(|(key, value)| key.depth.max(value.depth)).max(),
        };
        let depth = below.unwrap_or(0) + 1;
        if depth > MAX_DEPTH {
            return Err(position.too_deep());
        }
        Ok(Arc::new(Self { position, kind, depth }))
    }

    pub fn empty_map() -> Self {
        Self { position: YamlPosition::default(), kind: YamlKind::Map(Vec::new()), depth: 1 }
    }

    /// The YAML tag of the node's type.
    pub fn tag(&self) -> &'static str {
        match &self.kind {
            YamlKind::List(_) => "!!seq",
            YamlKind::Map(_) => "!!map",
            YamlKind::Scalar(_, false) => "!!str",
            YamlKind::Scalar(text, true) => match &**text {
                text if is_null(text) => "!!null",
                "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => "!!bool",
                text if parse_int::<i64>(text).is_some() => "!!int",
                text if is_float(text) => "!!float",
                _ => "!!str",
            },
        }
    }

    /// The entries of a mapping that have a scalar key, without merged ones. Other nodes have none.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Arc<Self>)> {
        let entries = if let YamlKind::Map(entries) = &self.kind { &entries[..] } else { &[] };
        entries.iter().filter_map(|(key, value)| match &key.kind {
            YamlKind::Scalar(name, _) => Some((&**name, value)),
            _ => None,
        })
    }

    pub fn is_null(&self) -> bool {
        matches!(&self.kind, YamlKind::Scalar(text, true) if is_null(text))
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

fn is_float(text: &str) -> bool {
    let special = matches!(text.trim_start_matches(['+', '-']), ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN");
    special || (text.contains(|c: char| c.is_ascii_digit()) && text.parse::<f64>().is_ok())
}

/// Parses an integer as Go does, where a leading zero means octal.
pub(super) fn parse_int<T: TryFrom<i128>>(text: &str) -> Option<T> {
    if text.starts_with('_') {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let (sign, number) = text.split_at(usize::from(text.starts_with(['+', '-'])));
    let (digits, radix) = match number.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ => (number, if number.starts_with('0') { 8 } else { 10 }),
    };
    i128::from_str_radix(&format!("{sign}{digits}"), radix).ok()?.try_into().ok()
}

/// Generators write a million as 1e+06. Prometheus drops a fraction.
pub(crate) fn parse_whole(text: &str) -> Option<i64> {
    parse_int(text).or_else(|| parse_float(text).filter(|n| *n <= i64::MAX as f64).map(|n| n as i64))
}

pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

pub(super) fn parse_float(text: &str) -> Option<f64> {
    match text.trim_start_matches(['+', '-']).to_ascii_lowercase().as_str() {
        ".inf" if text.starts_with('-') => Some(f64::NEG_INFINITY),
        ".inf" => Some(f64::INFINITY),
        ".nan" => Some(f64::NAN),
        _ => text.replace('_', "").parse().ok(),
    }
}
