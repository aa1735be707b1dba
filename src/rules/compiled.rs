//! Rules prepared for evaluation: parsed once and merged with the labels of their group.
//!
//! *Invariants:* nothing here reads a clock or storage. Equal query results, evaluation time and `TemplateEnv` give
//! equal series and alerts on every node.
//!
//! *Not here:* running the query (`promql`), alert state (`alert`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::alert::{ALERT_NAME, AlertTiming};
use crate::file::{GroupSpec, Rule, RuleKind};
use crate::inputs::RuleInputs;
use crate::result::{RuleSample, template_value};
use crate::template::{Data, NeedsQuery, Strings, Template, TemplateQueryResults, string_map};
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, METRIC_NAME};
use metrolith_promql::ast::{Ast, Expr, ExprId};
use metrolith_promql::{ParseOptions, parse};

#[derive(Debug, Clone)]
pub struct CompiledRule {
    /// The metric name or alert name.
    pub name: Box<str>,
    pub inputs: RuleInputs,
    /// A hash of each selector of the query, its range included. Used to find rules that read the same samples.
    pub selector_hashes: Box<[u64]>,
    /// The rule's and the group's labels, with templates unexpanded.
    pub labels: BTreeMap<String, String>,
    /// `None` for a recording rule.
    pub alert: Option<CompiledAlert>,
    /// Maximum number of series or alerts; 0 means no limit.
    pub limit: i64,
}

/// The templates and durations of an alerting rule.
#[derive(Debug, Clone)]
pub struct CompiledAlert {
    pub timing: AlertTiming,
    labels: Vec<(Box<str>, Template)>,
    annotations: Vec<(Box<str>, Template)>,
}

/// The values available to templates besides the query result.
#[derive(Debug, Clone)]
pub struct TemplateEnv {
    pub external_labels: Strings,
    /// The URL for the `externalURL` and `pathPrefix` functions, which fail if it is `None`.
    pub external_url: Option<Arc<str>>,
    /// The value of `$externalURL`.
    pub external_url_variable: Arc<str>,
}

/// An alert that the rule's query currently returns, with its templates expanded.
#[derive(Debug, Clone, PartialEq)]
pub struct PresentAlert {
    /// The labels that identify the alert.
    pub labels: Labels,
    pub annotations: BTreeMap<String, String>,
}

impl CompiledRule {
    /// Compiles the rules of a group; an error names the rule.
    pub fn compile_group(group: &GroupSpec, options: ParseOptions) -> Result<Vec<Self>, String> {
        let compile = |rule: &Rule| Self::compile(group, rule, options).map_err(|e| format!("{}: {e}", rule.name()));
        group.rules.iter().map(compile).collect()
    }

    /// Compiles one rule of a group.
    pub fn compile(group: &GroupSpec, rule: &Rule, options: ParseOptions) -> Result<Self, String> {
        let query = Arc::new(parse(&rule.expr, options).map_err(|e| e.to_string())?);
        let mut labels = group.labels.clone();
        labels.extend(rule.labels.clone());
        let templates = |texts: &BTreeMap<String, String>| -> Result<Vec<(Box<str>, Template)>, String> {
            let parse =
                |(name, text): (&String, &String)| Ok((name.as_str().into(), Template::parse(rule.name(), text)?));
            texts.iter().map(parse).collect()
        };
        let alert = match &rule.kind {
            RuleKind::Record(_) => None,
            RuleKind::Alert(alert) => {
                let (hold_ms, keep_firing_ms) = (alert.hold_ms, alert.keep_firing_ms);
                let timing = AlertTiming { hold_ms, keep_firing_ms, limit: group.limit };
                let (mut labels, annotations) = (templates(&rule.labels)?, templates(&alert.annotations)?);
                // Prometheus loads a file without checking the templates in the labels of its groups.
                let inherited = group.labels.iter().filter(|(name, _)| !rule.labels.contains_key(*name));
                labels.extend(
                    inherited.map(|(name, text)| (name.as_str().into(), Template::unchecked(&alert.name, text))),
                );
                Some(CompiledAlert { timing, labels, annotations })
            }
        };
        let selector_hashes = selector_hashes(&query);
        let inputs = RuleInputs::new(group, rule, query);
        Ok(Self { name: rule.name().into(), inputs, selector_hashes, labels, alert, limit: group.limit })
    }

    /// Converts the query results of a recording rule into its series.
    pub fn record(&self, results: Vec<RuleSample>) -> Result<Vec<RuleSample>, String> {
        let apply_labels = |result: RuleSample| {
            let mut labels = result.labels.to_builder();
            labels.set(METRIC_NAME, &self.name);
            for (name, value) in &self.labels {
                labels.set(name, value);
            }
            RuleSample { labels: labels.build(), value: result.value }
        };
        let series: Vec<RuleSample> = results.into_iter().map(apply_labels).collect();
        if !are_unique(series.iter().map(|sample| &sample.labels)) {
            return Err("vector contains metrics with the same labelset after applying rule labels".into());
        }
        let count = series.len() as i64;
        match self.limit > 0 && count > self.limit {
            true => Err(format!("exceeded limit of {} with {count} series", self.limit)),
            false => Ok(series),
        }
    }
}

fn selector_hashes(query: &Ast) -> Box<[u64]> {
    let selector = |id: &ExprId| match query.expr(*id) {
        Expr::Vector(selector) => Some(format!("{selector:?}")),
        Expr::Matrix(matrix) => Some(format!("{:?} {}", query.selector(*id), matrix.range_ms)),
        _ => None,
    };
    query.post_order(query.root).iter().filter_map(selector).map(|text| xxh3_64(text.as_bytes())).collect()
}

impl CompiledAlert {
    /// Builds the alerts of rule `name` from its results at `now_ms`. The outer error names a template query that the
    /// caller must run before calling again. The inner error means that two alerts have the same labels.
    pub fn present(
        &self,
        name: &str,
        results: &[RuleSample],
        now_ms: i64,
        template_env: &TemplateEnv,
        template_results: &TemplateQueryResults,
    ) -> Result<Result<Vec<PresentAlert>, String>, NeedsQuery> {
        let mut alerts = Vec::with_capacity(results.len());
        for result in results {
            let data = Arc::new(Data {
                labels: string_map(result.labels.iter()),
                external_labels: Arc::clone(&template_env.external_labels),
                external_url: Arc::clone(&template_env.external_url_variable),
                value: template_value(&result.value),
            });
            let expand = |template: &Template| {
                template.expand(&data, now_ms, template_env.external_url.as_deref(), template_results)
            };
            let mut labels = result.labels.to_builder();
            labels.remove(METRIC_NAME);
            for (name, template) in &self.labels {
                labels.set(name, &expand(template)?);
            }
            labels.set(ALERT_NAME, name);
            let expanded = self.annotations.iter().map(|(name, template)| Ok((name.to_string(), expand(template)?)));
            alerts.push(PresentAlert {
                labels: labels.build(),
                annotations: expanded.collect_tree::<Result<_, NeedsQuery>>()?,
            });
        }
        match are_unique(alerts.iter().map(|alert| &alert.labels)) {
            true => Ok(Ok(alerts)),
            false => Ok(Err("vector contains metrics with the same labelset after applying alert labels".into())),
        }
    }
}

fn are_unique<'a>(all: impl Iterator<Item = &'a Labels>) -> bool {
    let mut seen = HashSet::new();
    all.into_iter().all(|labels| seen.insert(labels))
}
