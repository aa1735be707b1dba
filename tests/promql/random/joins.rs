//! Random queries that are hard to divide, and series that take turns.
//!
//! *Invariants:* every query parses, and is an instant vector.
//!
//! *Not here:* the breadth of the language (`query`).

use std::collections::BTreeSet;
use std::sync::Arc;

use metrolith::env::{Rng, SeededRng};
use metrolith::model::{Labels, is_stale, stale_nan};
use metrolith::promql::memory::{MemorySource, Point};

const SELECTORS: &[&str] = &[
    "m",
    "m",
    "m",
    "c_total",
    "c_total",
    "h",
    "m{a='x'}",
    "{__name__=~'m|c_total'}",
    "{b='1'}",
    "target_info",
    "b_bucket",
];
const LABELS: &[&str] = &["a", "a", "b", "a, b", "a, b, job", "a, b, job", "", "__name__, a", "c"];
/// In a template, `#` stands for the operand.
const LEAVES: &[&str] = &["#", "#", "#", "rate(#[1m])", "last_over_time(#[31s])", "# offset 1m", "# @ 90"];
const FUNCTIONS: &[&str] = &[
    "(# > 5)",
    "(# * 0.1)",
    "(# < bool time())",
    "(-#)",
    "abs(#)",
    "timestamp(#)",
    "histogram_count(#)",
    "histogram_quantile(0.5, #)",
    "histogram_fraction(0, 2, #)",
    "info(#)",
    "absent(#)",
    "clamp_max(#, scalar(count(m)))",
    "sort_desc(#)",
    "sum_over_time((#)[1m:15s])",
    "rate((#)[90s:30s])",
    "last_over_time((#)[1m:20s] @ 120)",
    "absent_over_time((#)[31s:15s])",
];
const RELABELINGS: &[&str] = &[
    "label_replace(#, 'a', '$1', 'b', '(.*)')",
    "label_replace(#, 'b', '$1', 'b', '(.*)later')",
    "label_replace(#, 'c', '$1', '__name__', '(.).*')",
    "label_replace(#, '__name__', 'n_$1', 'a', '(.+)')",
    "label_join(#, 'c', '-', 'a', 'b')",
    "label_join(#, 'b', '')",
];
const AGGREGATIONS: &[&str] = &[
    "sum(#)",
    "avg(#)",
    "min(#)",
    "max(#)",
    "count(#)",
    "group(#)",
    "stddev(#)",
    "stdvar(#)",
    "topk(1, #)",
    "bottomk(2, #)",
    "limitk(2, #)",
    "limit_ratio(0.5, #)",
    "quantile(0.3, #)",
    "count_values('c', #)",
];
const OPERATORS: &[&str] = &["+", "-", "*", "/", ">=", "!=", "> bool"];

pub(crate) struct JoinQuery {
    pub text: String,
    /// The same query, but the "one" side of each join has only the samples that have a match.
    pub matched: String,
}

impl JoinQuery {
    pub(crate) fn new(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        vector(&rng, 1 + rng.below(3))
    }

    fn plain(text: String) -> Self {
        Self { matched: text.clone(), text }
    }

    fn within(self, template: &str) -> Self {
        Self { text: template.replace('#', &self.text), matched: template.replace('#', &self.matched) }
    }

    fn joined(&self, op: &str, other: &Self) -> Self {
        Self {
            text: format!("({} {op} {})", self.text, other.text),
            matched: format!("({} {op} {})", self.matched, other.matched),
        }
    }
}

fn vector(rng: &SeededRng, depth: u64) -> JoinQuery {
    let pick = |all: &[&'static str]| all[rng.below(all.len() as u64) as usize];
    let (selector, labels) = (pick(SELECTORS), pick(LABELS));
    let leaf = || JoinQuery::plain(selector.to_owned()).within(pick(LEAVES));
    if depth == 0 {
        return leaf();
    }
    let (inner, other) = (vector(rng, depth - 1), vector(rng, rng.below(depth)));
    let (op, matching) = (pick(OPERATORS), format!("{} ({labels})", pick(&["on", "on", "ignoring"])));
    let matched = |one: JoinQuery, many: &JoinQuery, matching: &str| JoinQuery {
        matched: one.joined(&format!("and {matching}"), many).matched,
        ..one
    };
    match rng.below(14) {
        0 | 1 => inner.within(pick(FUNCTIONS)),
        2 | 3 => inner.within(pick(RELABELINGS)),
        4..=6 => inner.within(&format!("({} {} ({labels}))", pick(AGGREGATIONS), pick(&["by", "by", "without"]))),
        7 => inner.joined(&format!("{} {matching}", pick(&["and", "and", "unless", "unless", "or"])), &other),
        12 => inner.joined(&format!("or {}", pick(&["", "ignoring (a)", "on (a, b)"])), &other),
        13 => {
            inner.joined(&format!("{op} {matching} {}", pick(&["fill (1)", "fill_left (2)", "fill_right (0)"])), &other)
        }
        8 => {
            // A metric against its own past.
            let now = leaf();
            now.joined(pick(&[op, op, "and", "unless"]), &matched(leaf(), &now, ""))
        }
        _ => {
            // Without this, most sides would have duplicates.
            let grouping = if matching.starts_with("on") { "by" } else { "without" };
            let unique = format!("({} {grouping} ({labels}))", pick(&["sum(#)", "topk(1, #)"]));
            let one = matched(other.within(if rng.below(3) == 0 { "#" } else { &unique }), &inner, &matching);
            let included = pick(&["", "version", if labels.contains('b') { "" } else { "b" }]);
            match rng.below(4) {
                0 => inner.joined(&format!("{op} {matching}"), &one),
                1 => one.joined(&format!("{op} {matching} group_right ({included})"), &inner),
                _ => inner.joined(&format!("{op} {matching} group_left ({included})"), &one),
            }
        }
    }
}

/// Some series end halfway, and go on with another `b`. Mostly, all lose their type: few metrics have several.
pub(crate) fn with_turns(source: &MemorySource, rng: &SeededRng) -> MemorySource {
    let (mut out, mut seen, has_types) = (MemorySource::new(), BTreeSet::new(), rng.below(5) == 0);
    for (labels, samples) in source.iter() {
        let mut labels = Labels::from_pairs(labels.iter().filter(|(name, _)| has_types || *name != "__type__"));
        if !seen.insert(labels.clone()) {
            continue;
        }
        let turn = (rng.below(4) == 0).then_some(samples.len() / 2);
        for (at, &t) in samples.timestamps.iter().enumerate() {
            if turn == Some(at) {
                out.append(&labels, t, 0, &Point::Float(stale_nan())).unwrap();
                labels = labels.to_builder().set("b", &format!("{}later", labels.get("b"))).build();
            }
            let point = match samples.histogram(at) {
                Some(h) if is_stale(h.sum) => Point::Float(h.sum),
                Some(h) => Point::Histogram(Arc::clone(h)),
                None => Point::Float(samples.values[at]),
            };
            out.append(&labels, t, samples.start(at), &point).unwrap();
        }
    }
    out
}
