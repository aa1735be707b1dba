//! The statistics that `include_stats` adds to a search of metric names.
//!
//! *Invariants:* only the returned metrics are examined, unless the order depends on the statistics. A rule counts for
//! a metric if one of its selectors has matchers of the name, and they all match, or if a template may query it.
//! Rules of other tenants that read this one are counted, but not named.
//!
//! *Not here:* counting series (`query::stats::metric_series`), the times of queries (`query::stats::metric_use`), the search
//! (`api::http::query::search`).

use std::collections::BTreeMap;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;

use super::advice::{self, UnreadLabels};
use crate::http::app::App;
use crate::http::reply::ApiError;
use crate::http::rules::rule_view::{KeyedGroup, groups_reading};
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::error::Error;
use metrolith_model::time::format_timestamp;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_promql::{ParseOptions, parse};
use metrolith_query::jobs::budget::QueryBudget;
use metrolith_query::lookups::search::Hit;
use metrolith_query::reader::Reader;
use metrolith_query::stats::metric_use::{MetricUse, Use, keys_of};
use metrolith_query::stats::reads::reads;
use metrolith_query::{ActiveQuery, Querier};
use metrolith_rules::inputs::implicit_of;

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
    used: Use,
    unread_labels: Option<UnreadLabels>,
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
    readers: BTreeMap<&'a str, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unread_labels: Option<&'a UnreadLabels>,
}

impl MetricStats {
    fn last_queried_ms(&self) -> Option<i64> {
        Some(self.used.last_ms).filter(|ms| *ms > 0)
    }

    pub(super) fn record(&self) -> StatsRecord<'_> {
        let [newest_sample, last_queried] = [self.newest_ms, self.last_queried_ms()].map(|ms| ms.map(format_timestamp));
        StatsRecord {
            series: self.series,
            newest_sample,
            last_queried,
            rules: self.rules,
            rule_names: &self.rule_names,
            readers: self.used.readers.iter().map(|(name, ms)| (&**name, format_timestamp(*ms))).collect_tree(),
            unread_labels: self.unread_labels.as_ref(),
        }
    }

    fn value(&self, key: StatsKey) -> Option<i64> {
        match key {
            StatsKey::Series => Some(self.series as i64),
            StatsKey::NewestSample => self.newest_ms,
            StatsKey::LastQueried => self.last_queried_ms(),
            StatsKey::Rules => Some(self.rules as i64),
        }
    }
}

/// Computes the statistics of one search.
pub(super) struct StatsRequest {
    groups: Vec<KeyedGroup>,
    parse: ParseOptions,
    pub metric_use: Arc<MetricUse>,
    /// If unread labels are wanted: the matchers that grant access.
    label_guards: Option<Vec<Matcher>>,
    /// The node that answers.
    pub node: String,
    /// The statistic to sort by, and whether in descending order.
    order: Option<(StatsKey, bool)>,
}

impl StatsRequest {
    pub(super) async fn new(
        app: &App,
        reader: &Reader,
        tenant: &TenantId,
        order: Option<(StatsKey, bool)>,
        label_guards: Option<Vec<Matcher>>,
    ) -> Result<Self, ApiError> {
        // Rules and readers belong to the whole tenant.
        let groups = if reader.filter.is_some() { Vec::new() } else { groups_reading(app, tenant).await? };
        let metric_use = Arc::clone(&app.queries.metric_use);
        Ok(Self {
            groups,
            parse: app.rules.context.parse,
            metric_use,
            label_guards,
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
        let mut stats: Vec<MetricStats> = counted
            .into_iter()
            .map(|counted| MetricStats {
                series: counted.series,
                newest_ms: counted.newest_ms,

                ..MetricStats::default()
            })
            .collect();

        if budget.reader.filter.is_none() {
            let mut uses = self.metric_use.of(tenant, &names);
            self.count_rules(tenant, &names, (&mut stats, &mut uses), budget)?;
            let uses = advice::resolve((querier, active), &uses, &names, selection.1).await?;
            stats.iter_mut().zip(uses).for_each(|(stats, used)| stats.used = used);
        }
        let mut all: Vec<(Hit, MetricStats)> = hits.into_iter().zip(stats).collect();
        if let Some((key, is_descending)) = self.order {
            // The sort is stable, so equal metrics stay sorted by name.
            all.cold_sort_by(|(_, a), (_, b)| {
                let order = a.value(key).cmp(&b.value(key));
                if is_descending { order.reverse() } else { order }
            });
        }
        for (hit, stats) in all.iter_mut().take(page.end).skip(page.start) {
            if let Some(guards) = &self.label_guards
                && (stats.rules > 0 || stats.last_queried_ms().is_some())
            {
                stats.unread_labels = advice::unread_labels((querier, active), &hit.name, &stats.used, guards).await?;
            }
        }
        Ok(all.into_iter().take(page.end).skip(page.start).map(|(hit, stats)| (hit.clone(), (hit.name, stats))).unzip())
    }

    fn count_rules(
        &self,
        tenant: &TenantId,
        names: &[&str],
        (stats, uses): (&mut [MetricStats], &mut BTreeMap<String, Use>),
        budget: &QueryBudget,
    ) -> Result<(), Error> {
        let positions: HashMap<&str, usize> = names.iter().copied().zip(0..).collect();
        let rules = self
            .groups
            .iter()
            .flat_map(|(key, group)| group.definition.group.rules.iter().map(move |rule| (key, group, rule)));
        for (key, group, rule) in rules {
            // Only a node that lacks a PromQL feature of the others fails here, and it cannot evaluate the rule either.
            let Ok(ast) = parse(&rule.expr, self.parse) else { continue };
            let mut read = BTreeSet::new();
            for name in implicit_of(&group.definition.group, rule, &ast) {
                if let Some(at) = positions.get(name.as_str()).copied() {
                    read.insert(at);
                    uses.entry(name).or_default().merge(&Use::of_template());
                }
            }
            for selector in reads(&ast) {
                let matchers = Vec::from_iter(selector.name_matchers());
                // A rule that names no metric cannot be counted here, so it stands among the readers.
                let used = if matchers.is_empty() {
                    Use::of(&selector, Some("a rule"), budget.now_ms())
                } else {
                    Use::of(&selector, None, 0)
                };
                for key in keys_of(&selector) {
                    uses.entry(key).or_default().merge(&used);
                }
                if matchers.is_empty() {
                    continue;
                }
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
