//! Metrolith's own PromQL test scripts, for cases that Prometheus' scripts do not cover.
//!
//! *Invariants:* every eval passes, in the engine and in the reference evaluator.
//!
//! *Not here:* Prometheus' scripts (`conformance`), the language of scripts (`testkit::script`).

use metrolith::promql::exec::EngineOptions;
use metrolith::testkit::pieces::Pieces;
use metrolith::testkit::reference::Reference;
use metrolith::testkit::script::{self, EvalOutcome};

fn run(name: &str, text: &str, options: EngineOptions) {
    let reference = Reference::new(options);
    let evaluate = |source: &_, ast: &_, times| reference.query(source, ast, times).map_err(|e| e.to_string());
    check(name, script::run_script(text, options));
    for pieces in [false, true].map(|is_large| Pieces { seed: 0, is_large }) {
        check(&format!("{pieces:?}: {name}"), script::run_script_in_pieces(text, options, pieces));
    }
    check(&format!("reference: {name}"), script::run_script_with(text, &evaluate));
}

fn check(name: &str, outcomes: Result<Vec<EvalOutcome>, String>) {
    let outcomes = outcomes.unwrap_or_else(|e| panic!("{name}: {e}"));
    assert!(!outcomes.is_empty(), "{name} has no evals");
    let failed =
        outcomes.into_iter().filter_map(|o| Some(format!("{name}:{} {}\n      {}", o.line, o.query, o.error?)));
    let failed: Vec<String> = failed.collect();
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn evals_pass_with_immediate_name_removal() {
    let options = EngineOptions { delayed_name_removal: false, ..script::options() };
    run("names_at_once", include_str!("names_at_once.test"), options);
}

#[test]
fn evals_pass_with_delayed_name_removal() {
    run("names_delayed", include_str!("names_delayed.test"), script::options());
}

/// Only a large query may leave out an operand that cannot match.
#[test]
fn an_empty_operand_hides_no_error_of_the_other() {
    let text = r#"
load 1m
  a 1
  b 2

eval instant at 0m -sum by (__name__) ({__name__=~"a|b"}) and on () (a == 2)
  expect fail msg: vector cannot contain metrics with the same labelset
"#;
    let options = EngineOptions { delayed_name_removal: false, ..script::options() };
    check("undivided", script::run_script(text, options));
    check("small", script::run_script_in_pieces(text, options, Pieces { seed: 0, is_large: false }));
}

#[test]
fn the_count_of_an_increase_sees_a_gauge_bucket_decrease() {
    let script = "
load 30s
  g {{count:20 buckets:[10 10] counter_reset_hint:gauge}} {{count:35 buckets:[5 30] counter_reset_hint:gauge}}

eval instant at 30s histogram_count(increase(g[1m]))
  expect warn
  {} 55
";
    run("gauge", script, script::options());
}
