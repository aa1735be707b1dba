//! Runs the tests in a file, each on its own input series.
//!
//! *Invariants:* every group is evaluated at the test file's `evaluation_interval`, not at its own interval. An
//! evaluation sees only the input samples up to its time. Query cases run after the last evaluation.
//!
//! *Not here:* formatting failures (`report`).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use futures::executor::block_on;

use super::cases::{AlertCase, QueryCase, Test, TestFile, parse_labels, parse_series};
use super::report::{ReportedAlert, format_alerts, format_samples};
use crate::alert::{AlertState, Alerts, advance, alert_series};
use crate::compiled::{CompiledRule, TemplateEnv};
use crate::file::GroupSpec;
use crate::result::{RuleSample, rule_samples, to_template_result};
use crate::template::{NeedsQuery, TemplateQueryResults, string_map};
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::histogram::compacted;
use metrolith_model::labels::Quoted;
use metrolith_model::time::format_duration_ms;
use metrolith_model::{Histogram, Labels, stale_nan};
use metrolith_promql::exec::column::Sample;
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::result::QueryValue;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::memory::{MemorySource, Point};
use metrolith_promql::series_values::parse_values;
use metrolith_promql::{ParseOptions, parse};

#[derive(Debug, Clone, Copy, Default)]
pub struct RunOptions {
    pub parse: ParseOptions,
}

/// A rule and its state during a test.
struct RuleUnderTest {
    compiled: CompiledRule,
    query_offset_ms: i64,
    alerts: Alerts,
    annotations: BTreeMap<Labels, BTreeMap<String, String>>,
    /// The series written by the last evaluation.
    written: BTreeSet<Labels>,
}

struct TestRun<'a> {
    options: RunOptions,
    engine: Engine,
    template_env: TemplateEnv,
    source: MemorySource,
    test: &'a Test,
}

/// Runs one test against the rule groups, and returns its failure messages.
pub fn run(file: &TestFile, test: &Test, groups: &[GroupSpec], options: RunOptions) -> Vec<String> {
    match prepare(file, test, groups, options) {
        Ok((mut run, mut rules)) => run.all(file, &mut rules),
        Err(reason) => vec![reason],
    }
}

fn prepare<'a>(
    file: &TestFile,
    test: &'a Test,
    groups: &[GroupSpec],
    options: RunOptions,
) -> Result<(TestRun<'a>, Vec<RuleUnderTest>), String> {
    let mut seen = HashSet::new();
    if let Some(duplicate) = file.order.iter().find(|name| !seen.insert(*name)) {
        return Err(format!("group name repeated in evaluation order: {duplicate}"));
    }
    // Groups missing from `group_eval_order` have the same rank as the first listed group.
    let rank = |group: &&GroupSpec| file.order.iter().position(|name| *name == group.name).unwrap_or(0);
    let mut ordered: Vec<&GroupSpec> = groups.iter().collect();
    ordered.cold_sort_by_key(rank);
    let mut rules = Vec::new();
    for group in ordered {
        let query_offset_ms = group.query_offset_ms.unwrap_or(0);
        rules.extend(CompiledRule::compile_group(group, options.parse)?.into_iter().map(|compiled| RuleUnderTest {
            compiled,
            query_offset_ms,
            alerts: Alerts::new(),
            annotations: BTreeMap::new(),
            written: BTreeSet::new(),
        }));
    }
    let engine = Engine::new(EngineOptions { subquery_step: file.interval_ms, ..EngineOptions::default() });
    let template_env = TemplateEnv {
        external_labels: string_map(test.external_labels.iter().map(|(name, value)| (name.as_str(), value.as_str()))),
        external_url: None,
        external_url_variable: test.external_url.as_str().into(),
    };
    Ok((TestRun { options, engine, template_env, source: MemorySource::new(), test }, rules))
}

impl TestRun<'_> {
    fn all(&mut self, file: &TestFile, rules: &mut [RuleUnderTest]) -> Vec<String> {
        let test = self.test;
        let times = test.alerts.iter().map(|case| case.at_ms).chain(test.queries.iter().map(|case| case.at_ms));
        let (end, mut loaded_points, mut failures) = (times.max().unwrap_or(0), 0, Vec::new());
        let count = usize::try_from(end / test.interval_ms.max(1)).unwrap_or(0).saturating_add(1);
        // As in promtool, the last entry of a series replaces the earlier ones.
        let series: BTreeMap<_, _> = match test.series.iter().map(|series| parse_series(series, count)).collect() {
            Ok(series) => series,
            Err(reason) => return vec![reason],
        };
        for elapsed_ms in (0..=end).step_by(usize::try_from(file.interval_ms).unwrap_or(usize::MAX)) {
            while loaded_points as i64 * test.interval_ms <= elapsed_ms {
                let t = test.start_ms + loaded_points as i64 * test.interval_ms;
                for (labels, points) in &series {
                    let Some(Some(value)) = points.get(loaded_points) else { continue };
                    if let Err(reason) = self.source.append(labels, t, 0, &value.point) {
                        return vec![reason];
                    }
                }
                loaded_points += 1;
            }
            let now = test.start_ms + elapsed_ms;
            let to_error = |rule: &mut RuleUnderTest| {
                let reason = self.evaluate(rule, now).err()?;
                Some(format!("    rule: {}, time: {}, err: {reason}", rule.compiled.name, format_duration_ms(now)))
            };
            let errors: Vec<String> = rules.iter_mut().filter_map(to_error).collect();
            if !errors.is_empty() {
                failures.extend(errors);
                return failures;
            }
            let due_cases =
                test.alerts.iter().filter(|case| (elapsed_ms..elapsed_ms + file.interval_ms).contains(&case.at_ms));
            failures.extend(due_cases.filter_map(|case| self.check_alerts(case, rules)));
        }
        failures.extend(test.queries.iter().filter_map(|case| self.check_query(case, file.is_fuzzy)));
        failures
    }

    fn query(&self, expr: &str, t: i64) -> Result<QueryValue, String> {
        let ast = parse(expr, self.options.parse).map_err(|e| e.to_string())?;
        let cancel = CancelToken::default();
        let result = block_on(self.engine.query(&self.source, &ast, Times::Instant(t), &cancel));
        result.map(|result| result.value).map_err(|e| e.to_string())
    }

    fn evaluate(&mut self, rule: &mut RuleUnderTest, now: i64) -> Result<(), String> {
        let (t, cancel) = (now - rule.query_offset_ms, CancelToken::default());
        let execution = self.engine.query(&self.source, &rule.compiled.inputs.query, Times::Instant(t), &cancel);
        let results = rule_samples(block_on(execution).map_err(|e| e.to_string())?.value)?;
        let series = match &rule.compiled.alert {
            None => rule.compiled.record(results)?,
            Some(alert) => {
                let mut template_results = TemplateQueryResults::new();
                // Templates cannot run queries themselves: run each query that they ask for, then expand them again.
                let present = loop {
                    match alert.present(&rule.compiled.name, &results, now, &self.template_env, &template_results) {
                        Ok(present) => break present?,
                        Err(NeedsQuery(query)) => {
                            let template_result = self.query(&query, now).and_then(to_template_result);
                            template_results.insert(query, template_result);
                        }
                    }
                };
                let labels: BTreeSet<Labels> = present.iter().map(|alert| alert.labels.clone()).collect_tree();
                rule.annotations.extend(present.into_iter().map(|alert| (alert.labels, alert.annotations)));
                advance(&mut rule.alerts, &labels, now, alert.timing)?;
                alert_series(&rule.compiled.name, &rule.compiled.labels, &rule.alerts)
            }
        };
        self.write(rule, series, t)
    }

    fn write(&mut self, rule: &mut RuleUnderTest, series: Vec<RuleSample>, t: i64) -> Result<(), String> {
        let mut written = BTreeSet::new();
        for RuleSample { labels, value } in series {
            let point = match value {
                Sample::Float(v) => Point::Float(v),
                Sample::Histogram(h) => Point::Histogram(h),
            };
            self.source.append(&labels, t, 0, &point)?;
            written.insert(labels);
        }
        for ended_series in rule.written.difference(&written) {
            // Another rule may already have written this series at `t`.
            let _ = self.source.append(ended_series, t, 0, &Point::Float(stale_nan()));
        }
        rule.written = written;
        Ok(())
    }

    fn check_alerts(&self, case: &AlertCase, rules: &[RuleUnderTest]) -> Option<String> {
        let firing = |rule: &RuleUnderTest| -> Vec<ReportedAlert> {
            let alerts = rule.alerts.iter().filter(|(_, alert)| alert.state() == AlertState::Firing);
            let annotations = |labels: &Labels| rule.annotations.get(labels).cloned().unwrap_or_default();
            alerts.map(|(labels, _)| ReportedAlert(labels.clone(), Labels::from_pairs(annotations(labels)))).collect()
        };
        let matching_rules =
            rules.iter().filter(|rule| *rule.compiled.name == *case.name && rule.compiled.alert.is_some());
        let mut got: Vec<ReportedAlert> = matching_rules.flat_map(firing).collect();
        let mut want: Vec<ReportedAlert> = case
            .expected
            .iter()
            .map(|(labels, annotations)| {
                let mut labels = Labels::from_pairs(labels).to_builder();
                labels.set(crate::alert::ALERT_NAME, &case.name);
                ReportedAlert(labels.build(), Labels::from_pairs(annotations))
            })
            .collect();
        got.cold_sort();
        want.cold_sort();
        if got == want {
            return None;
        }
        let (name, at) = (&case.name, format_duration_ms(case.at_ms));
        let (want, got) = (format_alerts(&want), format_alerts(&got));
        Some(
            self.with_test_name(format!(
                "    alertname: {name}, time: {at}, \n        exp:{want}, \n        got:{got}"
            )),
        )
    }

    /// Prefixes a failure message with the test's name, if it has one.
    fn with_test_name(&self, message: String) -> String {
        match self.test.name.as_str() {
            "" => message,
            name => format!("    name: {name},\n{message}"),
        }
    }

    fn check_query(&self, case: &QueryCase, is_fuzzy: bool) -> Option<String> {
        let prefix = format!("    expr: {}, time: {}", Quoted(&case.expr), format_duration_ms(case.at_ms));
        let got = self.query(&case.expr, self.test.start_ms + case.at_ms).and_then(rule_samples);
        let (mut got, want) = match got.and_then(|got| Ok((got, expected(case)?))) {
            Ok(both) => both,
            Err(reason) => return Some(format!("{prefix}, err: {reason}")),
        };
        got.cold_sort_by(|a, b| a.labels.cmp(&b.labels));
        let same = |(a, b): (&RuleSample, &RuleSample)| a.labels == b.labels && is_same(&a.value, &b.value, is_fuzzy);
        if got.len() == want.len() && want.iter().zip(&got).all(same) {
            return None;
        }
        let (want, got) = (format_samples(&want), format_samples(&got));
        Some(self.with_test_name(format!("{prefix},\n        exp: {want}\n        got: {got}")))
    }
}

/// The expected samples of a query, sorted by labels.
fn expected(case: &QueryCase) -> Result<Vec<RuleSample>, String> {
    let sample = |(labels, value, histogram): &(String, f64, String)| {
        let to_error = |reason: String| format!("labels {}: {reason}", Quoted(labels));
        let value = match histogram.as_str() {
            "" => Sample::Float(*value),
            text => match parse_values(text).map_err(to_error)?.as_slice() {
                [Some(only)] => match &only.point {
                    Point::Histogram(h) => Sample::Histogram(Arc::clone(h)),
                    Point::Float(v) => return Err(to_error(format!("expected histogram, got {v}"))),
                },
                values => return Err(to_error(format!("expected 1 value, got {}", values.len()))),
            },
        };
        Ok(RuleSample { labels: parse_labels(labels).map_err(to_error)?, value })
    };
    let mut all = case.expected.iter().map(sample).collect::<Result<Vec<RuleSample>, String>>()?;
    all.cold_sort_by(|a, b| a.labels.cmp(&b.labels));
    Ok(all)
}

/// Compares two samples. With `is_fuzzy` (the file's `fuzzy_compare`), floats may differ in the last bit.
fn is_same(a: &Sample, b: &Sample, is_fuzzy: bool) -> bool {
    match (a, b) {
        (Sample::Float(a), Sample::Float(b)) => {
            // Adjacent floats have adjacent bit patterns.
            let is_near = is_fuzzy && a.signum() == b.signum() && a.to_bits().abs_diff(b.to_bits()) <= 1;
            a == b || is_near && !a.is_nan()
        }
        (Sample::Histogram(a), Sample::Histogram(b)) => {
            let normalise = |h: &Histogram| Histogram { integer: false, ..compacted(h.clone()) };
            normalise(a) == normalise(b)
        }
        _ => false,
    }
}
