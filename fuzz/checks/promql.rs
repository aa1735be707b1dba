//! Checks the PromQL parser with arbitrary text.
#![allow(clippy::expect_used)]

use metrolith::promql::ast::{Ast, Expr};
use metrolith::promql::{ParseOptions, parse, parse_metric, parse_selector};

/// Checks that parsing never panics, and that the one-line and pretty-printed forms parse back to the same tree.
pub fn promql_parser(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = parse_selector(&text);
    if let Ok((_, end)) = parse_metric(&text) {
        assert!(text.is_char_boundary(end), "a metric ends inside of a character");
    }
    let default = parse(&text, ParseOptions::default());
    let ast = match parse(&text, ParseOptions::all()) {
        Ok(ast) => ast,
        Err(error) => {
            assert!(default.is_err(), "accepted by default, but rejected with all features enabled: {error}");
            assert!(error.span.start <= error.span.end && error.span.end as usize <= text.len(), "{error}");
            return;
        }
    };
    let sorted = with_sorted_matchers(&ast);
    let (tree, printed, pretty) = (sorted.to_json(), ast.to_string(), ast.pretty());
    for text in [&printed, &pretty] {
        let reparsed = parse(text, ParseOptions::all()).unwrap_or_else(|e| panic!("{text}: {e}"));
        assert_eq!(with_sorted_matchers(&reparsed).to_json(), tree, "{text}");
        assert_eq!(reparsed.to_string(), printed, "{text}");
    }
    assert!(ast.depth() <= ast.nodes.len() && ast.post_order(ast.root).len() <= ast.nodes.len());
}

/// Sorts matchers by their text, as printing does. The name matcher stays last.
fn with_sorted_matchers(ast: &Ast) -> Ast {
    let mut ast = ast.clone();
    for node in &mut ast.nodes {
        if let Expr::Vector(selector) = &mut node.expr {
            let label_matcher_count = selector.matchers.len() - usize::from(selector.name.is_some());
            selector.matchers[..label_matcher_count].sort_by_key(ToString::to_string);
        }
    }
    ast
}
