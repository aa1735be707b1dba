//! Formats an AST over multiple lines, as Prometheus does.
//!
//! *Invariants:* a node that fits on one line stays on one line. Lengths are precomputed, so the work is linear in the
//! output. Indentation grows with depth, so output beyond [`OUTPUT_LIMIT`] falls back to the one-line form.
//!
//! *Not here:* the one-line form (`printer`).

use super::ast::{Ast, Expr, ExprId};
use super::printer::{PrintItem, aggregate_text, binary_text, print_items, subquery_suffix};

/// Longest line that is not broken, in bytes.
pub const LINE_WIDTH: usize = 100;

/// Maximum size of a formatted query, in bytes.
const OUTPUT_LIMIT: usize = 16 << 20;

enum PrettyTask {
    Pretty(ExprId, usize),
    OneLine(PrintItem),
    Indent(usize),
    /// Suppresses the next indentation, for the operand of a unary sign.
    SkipNextIndent,
}

impl Ast {
    /// The query over several lines, each level indented by two spaces.
    pub fn pretty(&self) -> String {
        self.pretty_within(LINE_WIDTH)
    }

    /// Like [`Ast::pretty`], but breaks expressions longer than `width` bytes.
    fn pretty_within(&self, width: usize) -> String {
        let lengths = self.one_line_lengths();
        let mut out = String::new();
        let mut tasks = vec![PrettyTask::Pretty(self.root, 0)];
        let mut skip_indent = false;
        while let Some(task) = tasks.pop() {
            let first_new_task = tasks.len();
            match task {
                PrettyTask::Pretty(id, level) => {
                    self.push_tasks(id, level, lengths[id.0 as usize] <= width, &mut tasks);
                    tasks[first_new_task..].reverse();
                }
                PrettyTask::OneLine(PrintItem::Node(id)) => {
                    tasks.extend(print_items(self, id).into_iter().rev().map(PrettyTask::OneLine));
                }
                PrettyTask::OneLine(PrintItem::Text(text)) => {
                    skip_indent = false;
                    out.push_str(&text);
                }
                PrettyTask::OneLine(PrintItem::Fixed(text)) => {
                    skip_indent = false;
                    out.push_str(text);
                }
                PrettyTask::Indent(_) if skip_indent => {}
                PrettyTask::Indent(level) => push_indent(&mut out, level),
                PrettyTask::SkipNextIndent => skip_indent = true,
            }
            if out.len() > OUTPUT_LIMIT {
                return self.to_string();
            }
        }
        out
    }

    /// Appends the tasks that print a node, in output order.
    fn push_tasks(&self, id: ExprId, level: usize, fits: bool, tasks: &mut Vec<PrettyTask>) {
        let fixed = |text| PrettyTask::OneLine(PrintItem::Fixed(text));
        let text = |text| PrettyTask::OneLine(PrintItem::Text(text));
        match self.expr(id) {
            Expr::Unary { negative, expr } => {
                let sign = fixed(if *negative { "-" } else { "+" });
                tasks.extend([
                    PrettyTask::Indent(level),
                    sign,
                    PrettyTask::SkipNextIndent,
                    PrettyTask::Pretty(*expr, level),
                ]);
            }
            // A subquery that fits on one line is never indented.
            Expr::Subquery(_) if fits => tasks.push(PrettyTask::OneLine(PrintItem::Node(id))),
            Expr::Subquery(subquery) => {
                tasks.extend([PrettyTask::Pretty(subquery.expr, level), text(subquery_suffix(self, subquery))]);
            }
            Expr::Binary(binary) if !fits => {
                tasks.extend([PrettyTask::Pretty(binary.lhs, level + 1), fixed("\n"), PrettyTask::Indent(level)]);
                tasks.extend([text(binary_text(binary)), fixed("\n"), PrettyTask::Pretty(binary.rhs, level + 1)]);
            }
            Expr::Aggregate(aggregate) if !fits => {
                tasks.extend([PrettyTask::Indent(level), text(aggregate_text(aggregate))]);
                self.push_arguments(aggregate.param.iter().chain([&aggregate.expr]), level, tasks);
            }
            Expr::Call(call) if !fits && !call.args.is_empty() => {
                tasks.extend([PrettyTask::Indent(level), fixed(call.function.name)]);
                self.push_arguments(call.args.iter(), level, tasks);
            }
            Expr::Paren(inner) if !fits => {
                tasks.push(PrettyTask::Indent(level));
                self.push_arguments([inner].into_iter(), level, tasks);
            }
            _ => tasks.extend([PrettyTask::Indent(level), PrettyTask::OneLine(PrintItem::Node(id))]),
        }
    }

    /// Appends a parenthesised list, starting each expression on a new line.
    fn push_arguments<'a>(&self, args: impl Iterator<Item = &'a ExprId>, level: usize, tasks: &mut Vec<PrettyTask>) {
        for (at, arg) in args.enumerate() {
            tasks.push(PrettyTask::OneLine(PrintItem::Fixed(if at == 0 { "(\n" } else { ",\n" })));
            tasks.push(PrettyTask::Pretty(*arg, level + 1));
        }
        tasks.extend([
            PrettyTask::OneLine(PrintItem::Fixed("\n")),
            PrettyTask::Indent(level),
            PrettyTask::OneLine(PrintItem::Fixed(")")),
        ]);
    }

    fn one_line_lengths(&self) -> Vec<usize> {
        let mut lengths = vec![0; self.nodes.len()];
        for at in 0..self.nodes.len() {
            lengths[at] = print_items(self, ExprId(at as u32))
                .iter()
                .map(|item| match item {
                    PrintItem::Text(text) => text.len(),
                    PrintItem::Fixed(text) => text.len(),
                    PrintItem::Node(child) => lengths[child.0 as usize],
                })
                .sum();
        }
        lengths
    }
}

fn push_indent(out: &mut String, level: usize) {
    const SPACES: &str = "                                                                ";
    let mut remaining = 2 * level;
    while remaining > 0 {
        let part = remaining.min(SPACES.len());
        out.push_str(&SPACES[..part]);
        remaining -= part;
    }
}

#[cfg(test)]
mod tests {
    use crate::promql::{ParseOptions, parse};
    use metrolith_fixtures::shared;

    #[test]
    fn breaks_lines_as_prometheus_does() {
        let Some(dir) = shared() else { return };
        let text = std::fs::read_to_string(dir.join("promql/testdata/prettier_test.json")).unwrap();
        let cases: Vec<serde_json::Value> = serde_json::from_str(&text).unwrap();
        assert_eq!(cases.len(), 62);
        for case in cases {
            let input = case["input"].as_str().unwrap();
            let ast = parse(input, ParseOptions::all()).unwrap();
            // The upstream tests use a width of ten.
            assert_eq!(ast.pretty_within(10), case["out"].as_str().unwrap(), "{input}");
        }
    }

    #[test]
    fn indentation_of_a_deep_query_cannot_grow_without_bound() {
        let ast = parse(&format!("{}foo{}", "(".repeat(20_000), ")".repeat(20_000)), ParseOptions::all()).unwrap();
        assert_eq!(ast.pretty(), ast.to_string());
    }
}
