//! Queries in pieces against the undivided engine and the reference evaluator.
//!
//! *Invariants:* a small plan differs in nothing, and a large one only as [`Leeway`] allows.
//!
//! *Not here:* scripts in pieces (`conformance`, `scripts`), real heads and peers (`reads_anywhere`).
//!
//! `METROLITH_PAIRS=100000` gives a long run. Seeds count up from `METROLITH_SEED`, one for each pair.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::executor::block_on;
use metrolith::env::{Rng, SeededRng};
use metrolith::model::{Labels, StepGrid, stale_nan};
use metrolith::promql::ast::Ast;
use metrolith::promql::exec::control::CancelToken;
use metrolith::promql::exec::result::QueryValue;
use metrolith::promql::exec::{Engine, EngineOptions, Times};
use metrolith::promql::memory::{MemorySource, Point};
use metrolith::promql::value_type::ValueType;
use metrolith::promql::{ParseOptions, parse};
use metrolith::testkit::pieces::{Outcome, Pieces, evaluate_damaged};
use metrolith::testkit::reference::Reference;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::equivalence::{env_number, is_ordered, options, times};
use crate::random::answers::{DUPLICATE_ERRORS, EvalResult, Leeway, difference, error_text};
use crate::random::data::{RandomData, data};
use crate::random::joins::{JoinQuery, with_turns};
use crate::random::query::query;

const PAIRS: u32 = 200;

struct Case<'a> {
    ast: Ast,
    source: &'a MemorySource,
    times: Times,
    options: EngineOptions,
}

/// How often the rare things happened.
#[derive(Debug, Default)]
struct Census {
    runs: usize,
    with_values: usize,
    /// Of queries that succeed.
    fallbacks: usize,
    lost_errors: usize,
    other_errors: usize,
}

impl<'a> Case<'a> {
    fn new(text: &str, source: &'a MemorySource, times: Times) -> Self {
        Self { ast: parse(text, ParseOptions::all()).unwrap(), source, times, options: EngineOptions::default() }
    }

    fn undivided(&self) -> EvalResult {
        block_on(Engine::new(self.options).query(self.source, &self.ast, self.times, &CancelToken::default()))
    }

    fn divided(&self, pieces: Pieces) -> Outcome {
        pieces.query(&Engine::new(self.options), self.source, &self.ast, self.times)
    }

    /// `matched` is that of a [`JoinQuery`].
    fn differences(&self, seed: u64, matched: Option<&str>, census: &mut Census) -> Vec<String> {
        let (want, reference) =
            (self.undivided(), Reference::new(self.options).query(self.source, &self.ast, self.times));
        let mut found = Vec::from_iter(difference(&self.ast.text, is_ordered(&self.ast), &reference, &want));
        for pieces in [false, true].map(|is_large| Pieces { seed, is_large }) {
            let Outcome { result: got, is_fallback, has_unread_series, has_other_order } = self.divided(pieces);
            if has_other_order && want.is_ok() && got.is_ok() && breaks_ties(&self.ast.text) {
                continue;
            }
            let leeway = Leeway { is_large: pieces.is_large && !is_fallback, has_unread_series };
            found.extend(leeway.difference(&self.ast.text, &want, &got).map(|text| format!("{leeway:?}: {text}")));
            census.runs += 1;
            match (&want, &got) {
                (Ok(want), _) => {
                    census.fallbacks += usize::from(is_fallback);
                    census.with_values += usize::from(want.value.bytes() > 0);
                }
                (Err(want), Err(got)) => census.other_errors += usize::from(error_text(want) != error_text(got)),
                (Err(_), Ok(got)) => {
                    census.lost_errors += 1;
                    let Some(matched) = matched else { continue };
                    let case = Self { options: self.options, ..Self::new(matched, self.source, self.times) };
                    match case.undivided() {
                        Ok(want) if format!("{:?}", want.value) == format!("{:?}", got.value) => {}
                        // The duplicates lie below the join.
                        Err(_) if has_unread_series => {}
                        want => found.push(format!("an error is lost: {got:?}, but with matches only {want:?}")),
                    }
                }
            }
        }
        found
    }
}

fn breaks_ties(query: &str) -> bool {
    ["topk", "bottomk", "limitk", "sort"].iter().any(|name| query.contains(name))
}

#[test]
fn pieces_give_the_undivided_result() {
    let (pairs, first) = (env_number("METROLITH_PAIRS").unwrap_or(PAIRS), env_number("METROLITH_SEED").unwrap_or(0));
    let (inputs, any_query) = ((data(), data(), times(), options()), query());
    let (mut census, mut failed) = (Census::default(), Vec::new());
    for seed in (u64::from(first)..).take(pairs as usize) {
        let test_rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        let (mut runner, rng) = (TestRunner::new_with_rng(Config::default(), test_rng), SeededRng::new(seed));
        let (some, more, times, options) = inputs.new_tree(&mut runner).unwrap().current();
        let source = with_turns(&RandomData([some.0, more.0].concat()).source(), &rng);
        let (text, matched) = match JoinQuery::new(rng.next_u64()) {
            _ if seed % 4 == 0 => (any_query.new_tree(&mut runner).unwrap().current(), None),
            JoinQuery { text, matched } => (text, Some(matched)),
        };
        let Ok(ast) = parse(&text, ParseOptions::all()) else {
            failed.extend(matched.map(|_| format!("seed {seed}: {text} does not parse")));
            continue;
        };
        let times =
            if ast.value_type(ast.root) == ValueType::Matrix { Times::Instant(times.grid().end) } else { times };
        let options = EngineOptions { count_samples: rng.below(2) == 0, ..options };
        let case = Case { ast, source: &source, times, options };
        let found =
            catch_unwind(AssertUnwindSafe(|| case.differences(rng.next_u64(), matched.as_deref(), &mut census)));
        let found = found.unwrap_or_else(|_| vec!["panicked".into()]);
        if !found.is_empty() {
            let series = String::from_iter(source.iter().map(|(labels, _)| format!("{labels} ")));
            failed.push(format!("seed {seed}: {text}\n  {times:?} {options:?}\n  {series}\n  {}", found.join("\n  ")));
        }
    }
    println!("{census:?}");
    assert!(failed.is_empty(), "{} differences:\n\n{}", failed.len(), failed.join("\n\n"));
    let are_rare = [census.fallbacks, census.lost_errors, census.other_errors].iter().all(|n| n * 20 < census.runs);
    assert!(pairs < PAIRS || (are_rare && census.with_values * 4 > census.runs), "{census:?}");
}

/// Pairs of series that differ in their name or in `n`. The first of each ends before `end`; the second begins at 2 s.
fn pairs_of_series(end: i64) -> MemorySource {
    let mut source = MemorySource::new();
    for (name, n, steps) in [("x", "1", 0..end), ("x", "2", 2..5), ("y", "1", 2..5), ("one", "", 0..5)] {
        let labels = Labels::from_pairs([("__name__", name), ("g", "1"), ("n", n)]);
        for step in steps.start..=steps.end {
            let value = if step == steps.end { stale_nan() } else { step as f64 };
            source.append(&labels, step * 1000, 0, &Point::Float(value)).unwrap();
        }
    }
    source
}

#[test]
fn duplicates_in_different_pieces_fail_unless_they_take_turns() {
    let [same_labels, on_one_side, multiple_matches] = DUPLICATE_ERRORS;
    let (times, mut failed) = (Times::Range(StepGrid { start: 0, end: 4000, step: 1000 }), Vec::new());
    for (text, error, may_take_turns) in [
        ("abs({n='1'})", same_labels, true),
        ("sum({n='1'} * 2 > 100)", same_labels, true),
        ("count(sum_over_time({n='1'}[1s]))", same_labels, false),
        ("sum(label_replace(x, 'n', '', 'g', '.*'))", same_labels, true),
        ("label_join(x, 'n', '', 'g')", same_labels, true),
        ("sum(one * on (g) group_left (n) x)", on_one_side, true),
        ("x * on (g) group_right () one", on_one_side, true),
        ("sum(x * on (g) one)", multiple_matches, true),
        ("x > ignoring (n) one", multiple_matches, true),
        ("sum(x * on (g) group_left (n) one)", multiple_matches, true),
    ] {
        for (source, is_harmless) in [(pairs_of_series(3), false), (pairs_of_series(2), may_take_turns)] {
            let case = Case::new(text, &source, times);
            let want = case.undivided();
            if want.as_ref().map_or_else(|e| is_harmless || !e.to_string().contains(error), |_| !is_harmless) {
                failed.push(format!("{text}, undivided: {want:?}"));
            }
            for pieces in (0..9).map(|seed| Pieces { seed, is_large: seed % 3 > 0 }) {
                let got = case.divided(pieces);
                let found = Leeway::default().difference(text, &want, &got.result);
                let found = found.or(got.is_fallback.then(|| "fell back".to_owned()));
                failed.extend(found.map(|found| format!("{text} {pieces:?}: {found}")));
            }
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn ties_are_broken_alike_on_both_sides_of_ten_thousand_series() {
    let mut source = MemorySource::new();
    for count in [10_000, 10_001] {
        for n in source.len()..count {
            let labels = Labels::from_pairs([("n", format!("{n:05}"))]);
            source.append(&labels, 0, 0, &Point::Float((n % 3) as f64)).unwrap();
        }
        for (seed, (text, first_by_labels)) in (0..).zip([
            ("topk(3, {n!=''})", Some(["00002", "00005", "00008"])),
            ("bottomk(3, {n!=''})", Some(["00000", "00003", "00006"])),
            ("limitk(3, {n!=''})", Some(["00000", "00001", "00002"])),
            ("limit_ratio(0.002, {n!=''})", None),
        ]) {
            let case = Case::new(text, &source, Times::Instant(0));
            let got = case.divided(Pieces { seed, is_large: true });
            assert_eq!(Leeway::default().difference(text, &case.undivided(), &got.result), None, "{text} of {count}");
            let QueryValue::Vector(samples) = got.result.unwrap().value else { panic!("{text} is no vector") };
            assert!(!got.is_fallback && !samples.is_empty(), "{text} of {count}");
            if let Some(expected) = first_by_labels.filter(|_| count > 10_000) {
                assert_eq!(Vec::from_iter(samples.iter().map(|s| s.labels.get("n"))), expected, "{text}");
            }
        }
    }
}

#[test]
fn operators_that_are_cut_give_the_undivided_result() {
    let (mut source, mut cut_in_order) = (MemorySource::new(), 0);
    for (pod, bound) in (0..40).flat_map(|pod| [1, 2, 4, i64::MAX].map(|bound| (pod, bound))) {
        let le = if bound == i64::MAX { "+Inf".to_owned() } else { bound.to_string() };
        for (name, every) in [("a", 2), ("b", 3), ("c", 5)].into_iter().filter(|(_, every)| pod % every == 0) {
            let labels = Labels::from_pairs([("__name__", name), ("le", &le), ("pod", &pod.to_string())]);
            let count = (every * (100 + pod * bound.min(5).pow(2) + bound.min(5))) as f64;
            source.append(&labels, pod % 3 * 1000, 0, &Point::Float(count)).unwrap();
        }
    }
    let times = Times::Range(StepGrid { start: 0, end: 3000, step: 1000 });
    for text in [
        "sum by (le) (a or b or c)",
        "count((a or on (pod) b) * 2)",
        "max(a or b or vector(7))",
        "sum(a - fill (0) b)",
        "a > on (pod, le) fill_right (500) c",
        "sum((a or b) * on (pod) group_left () c{le='1'})",
        "sum(c * (a or b))",
        "avg(histogram_quantile(0.9, a))",
        "histogram_fraction(0, time(), a or on (pod) b)",
        "histogram_quantile(0.5, {le!=''})",
        "topk(3, histogram_quantile(0.9, a))",
    ] {
        let case = Case::new(text, &source, times);
        let want = case.undivided();
        for seed in 0..12 {
            let got = case.divided(Pieces { seed, is_large: true });
            let leeway = Leeway { is_large: true, has_unread_series: got.has_unread_series };
            assert_eq!(leeway.difference(text, &want, &got.result), None, "{text}, seed {seed}");
            assert!(!got.is_fallback, "{text}, seed {seed}");
            cut_in_order += usize::from(got.has_other_order);
        }
    }
    assert!(cut_in_order > 0, "no seed has cut the input of topk");
}

#[test]
fn damaged_tasks_and_results_cause_no_panic() {
    assert!((0..8).all(|query| evaluate_damaged(&[query, 0])), "the control");
    let rng = SeededRng::new(env_number("METROLITH_SEED").unwrap_or(0).into());
    let (mut rejected, mut panicked) = ([0; 2], Vec::new());
    for _ in 0..2 * env_number("METROLITH_PAIRS").unwrap_or(0).max(PAIRS) {
        let [query, seed, low, high, bits, ..] = rng.next_u64().to_le_bytes();
        // Small changes are the likeliest to get past a decoder.
        let input = [query, seed, low, high, bits >> rng.below(8)];
        match catch_unwind(|| evaluate_damaged(&input)) {
            Ok(is_accepted) => rejected[usize::from(seed % 2)] += usize::from(!is_accepted),
            Err(_) => panicked.push(input),
        }
    }
    assert!(panicked.is_empty(), "{panicked:?}");
    assert!(rejected.iter().all(|count| *count > 20), "{rejected:?}");
}
