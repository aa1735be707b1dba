//! Prometheus' own PromQL test scripts against the engine.
//!
//! *Invariants:* every eval of every file passes.
//!
//! *Not here:* the scripts (shared test data) and their language (`testkit::script`).

use std::collections::BTreeMap;
use std::path::Path;

use metrolith::promql::exec::EngineOptions;
use metrolith::testkit::pieces::Pieces;
use metrolith::testkit::script::{self, EvalOutcome};
use metrolith::testkit::shared;

use crate::equivalence::env_number;

/// Every file of the corpus.
const FILES: [&str; 21] = [
    "aggregators",
    "at_modifier",
    "collision",
    "duration_expression",
    "extended_vectors",
    "fill-modifier",
    "functions",
    "histograms",
    "info",
    "limit",
    "literals",
    "name_label_dropping",
    "native_histograms",
    "operators",
    "range_queries",
    "selectors",
    "staleness",
    "start_timestamps",
    "subquery",
    "trig_functions",
    "type_and_unit",
];

/// The number of evals in the corpus.
const EVALS: usize = 2214;

fn read(dir: &Path, name: &str) -> String {
    let path = dir.join(format!("promql/testdata/{name}.test"));
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn run(dir: &Path, name: &str, options: EngineOptions) -> Vec<EvalOutcome> {
    script::run_script(&read(dir, name), options).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// Evals that fail, by `file:line`.
fn failures(name: &str, outcomes: Vec<EvalOutcome>) -> BTreeMap<String, String> {
    let failed =
        outcomes.into_iter().filter_map(|o| Some((format!("{name}:{}", o.line), o.error.map(|e| (o.query, e))?)));
    failed.map(|(at, (query, error))| (at, format!("{query}\n      {error}"))).collect()
}

#[test]
fn every_eval_passes() {
    let Some(dir) = shared() else { return };
    let (mut evals, mut failed) = (0, BTreeMap::new());
    for name in FILES {
        let outcomes = run(&dir, name, script::options());
        evals += outcomes.len();
        failed.extend(failures(name, outcomes));
    }
    let report: Vec<String> = failed.iter().map(|(at, details)| format!("{at} {details}")).collect();
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), report.join("\n"));
    assert_eq!(evals, EVALS);
}

#[test]
fn every_eval_passes_in_pieces() {
    let Some(dir) = shared() else { return };
    let (seed, mut evals, mut report) = (u64::from(env_number("METROLITH_SEED").unwrap_or(0)), 0, Vec::new());
    for pieces in [false, true].map(|is_large| Pieces { seed, is_large }) {
        for name in FILES {
            let outcomes = script::run_script_in_pieces(&read(&dir, name), script::options(), pieces).unwrap();
            evals += outcomes.len();
            report.extend(failures(name, outcomes).iter().map(|(at, details)| format!("{pieces:?} {at} {details}")));
        }
    }
    assert!(report.is_empty(), "{} evals fail:\n{}", report.len(), report.join("\n"));
    assert_eq!(evals, 2 * EVALS);
}

/// The scripts assume that `__name__` is removed at the end of a query. They also pass if each operation removes it
/// immediately, except for the two files and the annotations excluded below.
#[test]
fn evals_pass_with_immediate_name_removal() {
    let Some(dir) = shared() else { return };
    let options = EngineOptions { delayed_name_removal: false, ..script::options() };
    let mut failed = BTreeMap::new();
    for name in FILES.into_iter().filter(|name| !matches!(*name, "name_label_dropping" | "type_and_unit")) {
        failed.extend(failures(name, run(&dir, name, options)));
    }
    // Ignore the evals that fail only because these annotations omit the metric name under immediate removal.
    let all_failures = failed.len();
    let histogram_annotations =
        ["has NaN observations", "mix of classic and native histograms", "is missing or has a malformed value"];
    failed.retain(|_, details| !histogram_annotations.iter().any(|text| details.contains(text)));
    assert_eq!(all_failures - failed.len(), 25);
    let report: Vec<String> = failed.iter().map(|(at, details)| format!("{at} {details}")).collect();
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), report.join("\n"));
}
