//! The statistics that `include_stats` adds to a search of metric names.
//!
//! *Invariants:* only the returned metrics are examined, unless the order depends on the statistics. A rule counts for
//! a metric if one of its selectors has matchers of the name, and they all match. Rules of other tenants that read
//! this one are counted, but not named.
//!
//! *Not here:* counting series (`query::stats::metric_series`), the times of queries (`query::stats::last_queried`), the search
//! (`api::http::query::search`).

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;

use crate::api::http::app::App;
use crate::api::http::reply::ApiError;
use crate::api::http::rules::rule_view::{KeyedGroup, groups_reading};
use crate::error::Error;
use crate::model::time::format_timestamp;
use crate::model::{Matcher, TenantId, TimeRange};
use crate::promql::{ParseOptions, parse};
use crate::query::jobs::budget::QueryBudget;
use crate::query::search::Hit;
use crate::query::stats::last_queried::{LastQueried, name_matchers};
use crate::query::{ActiveQuery, Querier};

const MAX_RULE_NAMES: usize = 10;

/// The statistic that results are sorted by.
#[derive(Debug, Clone, Copy)]
pub(super) enum StatsKey {
    Series,
    NewestSample,
    LastQueried,
    Rules,
}

impl StatsKey {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "series" => Some(Self::Series),
            "newest_sample" => Some(Self::NewestSample),
            "last_queried" => Some(Self::LastQueried),
            "rules" => Some(Self::Rules),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct MetricStats {
    series: u64,
    newest_ms: Option<i64>,
    last_queried_ms: Option<i64>,
    rules: u64,
    rule_names: Vec<Arc<str>>,
}

/// [`MetricStats`] as they are sent.
#[derive(Serialize)]
pub(super) struct StatsRecord<'a> {
    series: u64,
    newest_sample: Option<String>,
    last_queried: Option<String>,
    rules: u64,
    rule_names: &'a [Arc<str>],
}

impl MetricStats {
    pub(super) fn record(&self) -> StatsRecord<'_> {
        let [newest_sample, last_queried] = [self.newest_ms, self.last_queried_ms].map(|ms| ms.map(format_timestamp));
        StatsRecord {
            series: self.series,
            newest_sample,
            last_queried,
            rules: self.rules,
            rule_names: &self.rule_names,
        }
    }

    fn value(&self, key: StatsKey) -> Option<i64> {
        match key {
            StatsKey::Series => Some(self.series as i64),
            StatsKey::NewestSample => self.newest_ms,
            StatsKey::LastQueried => self.last_queried_ms,
            StatsKey::Rules => Some(self.rules as i64),
        }
    }
}

/// Computes the statistics of one search.
pub(super) struct StatsRequest {
    groups: Vec<KeyedGroup>,
    parse: ParseOptions,
    pub last_queried: Arc<LastQueried>,
    /// The node whose queries those are.
    pub node: String,
    /// The statistic to sort by, and whether in descending order.
    order: Option<(StatsKey, bool)>,
}

impl StatsRequest {
    pub(super) async fn new(app: &App, tenant: &TenantId, order: Option<(StatsKey, bool)>) -> Result<Self, ApiError> {
        let (groups, last_queried) = (groups_reading(app, tenant).await?, Arc::clone(&app.queries.last_queried));
        Ok(Self {
            groups,
            parse: app.rules.context.parse,
            last_queried,
            node: app.process_info.node_name.clone(),
            order,
        })
    }

    /// Returns a `page` of all `hits`, with their statistics by name.
    pub(super) async fn page_of(
        &self,
        (querier, active): (&Querier, &ActiveQuery),
        mut hits: Vec<Hit>,
        selection: (&[Vec<Matcher>], TimeRange),
        mut page: Range<usize>,
    ) -> Result<(Vec<Hit>, HashMap<String, MetricStats>), Error> {
        let (tenant, budget) = (&active.job.tenant, &*active.budget);
        if self.order.is_none() {
            hits = hits.into_iter().take(page.end).skip(page.start).collect();
            page.start = 0;
        }
        // Each entry is also copied for sorting, and may be in the index of names.
        budget.charge((hits.len() * 3 * size_of::<(Hit, MetricStats)>()) as u64)?;
        let names: Vec<&str> = hits.iter().map(|hit| hit.name.as_str()).collect();
        let counted = querier.metric_series(tenant, &names, selection, budget).await?;
        let mut stats: Vec<MetricStats> = (names.iter().zip(counted))
            .map(|(name, counted)| MetricStats {
                series: counted.series,
                newest_ms: counted.newest_ms,
                last_queried_ms: self.last_queried.get(tenant, name),
                ..MetricStats::default()
            })
            .collect();
        self.count_rules(tenant, &names, &mut stats, budget)?;
        let mut all: Vec<(Hit, MetricStats)> = hits.into_iter().zip(stats).collect();
        if let Some((key, is_descending)) = self.order {
            // The sort is stable, so equal metrics stay sorted by name.
            all.sort_by(|(_, a), (_, b)| {
                let order = a.value(key).cmp(&b.value(key));
                if is_descending { order.reverse() } else { order }
            });
        }
        Ok(all.into_iter().take(page.end).skip(page.start).map(|(hit, stats)| (hit.clone(), (hit.name, stats))).unzip())
    }

    fn count_rules(
        &self,
        tenant: &TenantId,
        names: &[&str],
        stats: &mut [MetricStats],
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let positions: HashMap<&str, usize> = names.iter().copied().zip(0..).collect();
        let rules = self
            .groups
            .iter()
            .flat_map(|(key, group)| group.definition.group.rules.iter().map(move |rule| (key, rule)));
        for (key, rule) in rules {
            // Only a node that lacks a PromQL feature of the others fails here, and it cannot evaluate the rule either.
            let Ok(ast) = parse(&rule.expr, self.parse) else { continue };
            let mut read = BTreeSet::new();
            for matchers in name_matchers(&ast).filter(|matchers| !matchers.is_empty()) {
                budget.check()?;
                let candidates: Vec<usize> = match matchers.iter().find_map(|matcher| matcher.literals()) {
                    Some(literals) => literals.iter().filter_map(|name| positions.get(name).copied()).collect(),
                    None => (0..names.len()).collect(),
                };
                read.extend(candidates.into_iter().filter(|at| matchers.iter().all(|m| m.matches(names[*at]))));
            }
            let name: Arc<str> = rule.name().into();
            for at in read {
                stats[at].rules += 1;
                if tenant.includes(&key.tenant) && stats[at].rule_names.len() < MAX_RULE_NAMES {
                    budget.charge(2 * size_of_val(&name) as u64)?;
                    stats[at].rule_names.push(Arc::clone(&name));
                }
            }
        }
        Ok(())
    }
}
