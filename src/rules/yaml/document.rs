//! A YAML document as a tree of nodes with their positions.
//!
//! *Invariants:* aliases are resolved here, but merge keys (`<<`) are left to the decoder. The tree is at
//! most [`MAX_DEPTH`] deep, so it can be decoded and dropped recursively.
//!
//! *Not here:* decoding typed fields (`decode`).

use std::collections::HashMap;
use std::sync::Arc;

use granit_parser::{Event, Parser, ScalarStyle, Span};

/// Maximum depth of the tree. An alias is as deep as its target, so a chain of aliases can exceed this limit even if
/// the text is not deeply nested.
const MAX_DEPTH: usize = 256;

/// A line and column, both starting at 1. Both are zero if the position is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct YamlPosition {
    pub line: usize,
    /// Counted in characters.
    pub column: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct YamlNode {
    /// The start of the node.
    pub position: YamlPosition,
    pub kind: YamlKind,
    /// Number of levels, including this node.
    depth: usize,
}

#[derive(Debug, Clone)]
pub(crate) enum YamlKind {
    /// The text, and whether it is unquoted. Only an unquoted scalar can be a number or null.
    Scalar(Box<str>, bool),
    List(Vec<Arc<YamlNode>>),
    /// Keys and values in document order.
    Map(Vec<(Arc<YamlNode>, Arc<YamlNode>)>),
}

impl YamlNode {
    fn new(position: YamlPosition, kind: YamlKind) -> Result<Arc<Self>, String> {
        let below = match &kind {
            YamlKind::Scalar(..) => None,
            YamlKind::List(items) => items.iter().map(|item| item.depth).max(),
            YamlKind::Map(entries) => entries.iter().map(|(key, value)| key.depth.max(value.depth)).max(),
        };
        let depth = below.unwrap_or(0) + 1;
        if depth > MAX_DEPTH {
            return Err(format!("yaml: line {}: exceeded max depth of {MAX_DEPTH}", position.line));
        }
        Ok(Arc::new(Self { position, kind, depth }))
    }

    pub(crate) fn empty_map() -> Self {
        Self { position: YamlPosition::default(), kind: YamlKind::Map(Vec::new()), depth: 1 }
    }

    /// The YAML tag of the node's type.
    pub(crate) fn tag(&self) -> &'static str {
        match &self.kind {
            YamlKind::List(_) => "!!seq",
            YamlKind::Map(_) => "!!map",
            YamlKind::Scalar(_, false) => "!!str",
            YamlKind::Scalar(text, true) => match &**text {
                text if is_null(text) => "!!null",
                "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => "!!bool",
                text if text.replace('_', "").parse::<i64>().is_ok() => "!!int",
                text if is_float(text) => "!!float",
                _ => "!!str",
            },
        }
    }

    pub(crate) fn is_null(&self) -> bool {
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

/// A list or mapping that is still being parsed: its position, anchor id and items. A mapping also holds the key that
/// awaits its value.
enum OpenCollection {
    List(YamlPosition, usize, Vec<Arc<YamlNode>>),
    Map(YamlPosition, usize, Vec<(Arc<YamlNode>, Arc<YamlNode>)>, Option<Arc<YamlNode>>),
}

/// Parses the first document. Returns its root, or `None` if it is empty, and whether more documents follow.
pub(crate) fn parse(text: &str) -> Result<(Option<Arc<YamlNode>>, bool), String> {
    let (mut open, mut anchors): (Vec<OpenCollection>, HashMap<usize, Arc<YamlNode>>) = (Vec::new(), HashMap::new());
    let (mut root, mut documents, lines) = (None, 0, text.lines().collect::<Vec<_>>());
    for next in Parser::new_from_str(text) {
        let (event, span) = next.map_err(|e| format!("yaml: line {}: {}", e.marker().line(), e.info()))?;
        let position = match &event {
            Event::Scalar(_, style @ (ScalarStyle::Literal | ScalarStyle::Folded), ..) => {
                block_indicator_position(&lines, span.start.line(), *style).unwrap_or_else(|| position_of(&span))
            }
            _ => position_of(&span),
        };
        let (node, anchor) = match event {
            Event::DocumentStart(..) => {
                documents += 1;
                if documents > 1 {
                    break;
                }
                continue;
            }
            Event::SequenceStart(_, anchor, _) => {
                open.push(OpenCollection::List(position, anchor, Vec::new()));
                continue;
            }
            Event::MappingStart(_, anchor, _) => {
                open.push(OpenCollection::Map(position, anchor, Vec::new(), None));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => match open.pop() {
                Some(OpenCollection::List(position, anchor, items)) => {
                    (YamlNode::new(position, YamlKind::List(items))?, anchor)
                }
                Some(OpenCollection::Map(position, anchor, entries, _)) => {
                    (YamlNode::new(position, YamlKind::Map(entries))?, anchor)
                }
                None => continue,
            },
            Event::Scalar(text, style, anchor, _) => {
                let kind = YamlKind::Scalar(text.into(), style == ScalarStyle::Plain);
                (YamlNode::new(position, kind)?, anchor)
            }
            Event::Alias(anchor) => match anchors.get(&anchor) {
                Some(node) => (Arc::clone(node), 0),
                None => return Err(format!("yaml: line {}: unknown anchor", position.line)),
            },
            _ => continue,
        };
        if anchor > 0 {
            anchors.insert(anchor, Arc::clone(&node));
        }
        match open.last_mut() {
            Some(OpenCollection::List(_, _, items)) => items.push(node),
            Some(OpenCollection::Map(_, _, entries, key)) => match key.take() {
                Some(key) => entries.push((key, node)),
                None => *key = Some(node),
            },
            None => root = Some(node),
        }
    }
    // Input with only comments yields either a null document or no document.
    Ok((root.filter(|node: &Arc<YamlNode>| !node.is_null()), documents > 1))
}

fn position_of(span: &Span) -> YamlPosition {
    YamlPosition { line: span.start.line(), column: span.start.col() + 1 }
}

/// Finds the `|` or `>` indicator of a block scalar whose text starts on `line`. Prometheus reports that position.
fn block_indicator_position(lines: &[&str], line: usize, style: ScalarStyle) -> Option<YamlPosition> {
    let preceding_lines = &lines[..line.saturating_sub(1).min(lines.len())];
    let (at, header) = preceding_lines.iter().enumerate().rfind(|(_, line)| !line.trim().is_empty())?;
    let header = header.split(" #").next()?;
    let indicator = header.rfind(if style == ScalarStyle::Literal { '|' } else { '>' })?;
    Some(YamlPosition { line: at + 1, column: header[..indicator].chars().count() + 1 })
}
