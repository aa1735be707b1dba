//! Chooses the metrics that a page of an export reads from the heads.
//!
//! Pages are in block order, which begins with the metric name. Heads keep their series in no order, so a page must read
//! and sort every series that it might begin with. The index narrows those to the next few metrics.
//!
//! *Invariants:* a page ends before any series of a metric that it has not read. The counts decide only its size.
//!
//! *Not here:* reading the series (`page`).

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::jobs::budget::QueryBudget;
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::services::unflushed::times_in;
use crate::storage::heads::LocalShards;
use metrolith_model::error::Error;
use metrolith_model::{Labels, METRIC_NAME, Matcher};
use metrolith_storage::head::{HeadReader, Reduction};

/// The names of the selected series in the heads, and about how many of each may have samples in the range.
type MetricCounts = BTreeMap<String, u64>;

impl Querier {
    pub(super) async fn head_metrics(
        &self,
        local: &LocalShards,
        query: HeadQuery<'_>,
        budget: &QueryBudget,
    ) -> Result<MetricCounts, Error> {
        let mut counts = MetricCounts::new();
        let count = |head: &mut HeadReader<'_>, matchers: &[Matcher]| {
            let is_in_range = times_in(head, query.tenant).iter().any(|times| times.overlaps(&query.range));
            let pairs = head.label_pairs(Some(METRIC_NAME), matchers, |bytes| budget.charge(bytes as u64))?;
            for (_, metric, series) in pairs.iter() {
                *counts.entry(metric.to_owned()).or_default() += if is_in_range { series } else { 0 };
            }
            Ok::<_, Error>(())
        };
        let query = HeadQuery { reduction: Some(Reduction::PairCounts(Some(METRIC_NAME))), ..query };
        self.read_heads(local, query, budget, count).await?.into_iter().try_for_each(|head| head.found)?;
        Ok(counts)
    }
}

pub(super) struct PageMetrics<'a> {
    /// `None` if the page needs all.
    pub matcher: Option<Matcher>,
    /// The last metric of the page, if the heads have more.
    last: Option<&'a str>,
}

impl<'a> PageMetrics<'a> {
    /// The first metrics that have more than `page_series` series `after` some labels.
    pub(super) fn of(counts: &'a MetricCounts, after: Option<&Labels>, page_series: u64) -> Self {
        // It is unknown how many series of this one are left. A series without a name comes first.
        let first = after.map_or("", Labels::metric);
        let mut later = counts.range::<str, _>((Bound::Excluded(first), Bound::Unbounded));
        let (mut names, mut series) = (Vec::new(), 0);
        while series <= page_series
            && let Some((name, count)) = later.next()
        {
            names.push(name.as_str());
            series += count;
        }
        let last = later.next().and(names.last().copied());
        let needs_all = after.is_none() && last.is_none();
        Self { matcher: (!needs_all).then(|| Matcher::one_of(METRIC_NAME, [first].into_iter().chain(names))), last }
    }

    /// Where the page ends at the latest, if its series from the heads would fill it at `filled`.
    pub(super) fn last_series(&self, filled: Option<Labels>) -> Option<Labels> {
        let Some(last) = self.last else { return filled };
        let first_of_last = || Labels::from_pairs([(METRIC_NAME, last)]);
        Some(filled.filter(|labels| labels.metric() <= last).unwrap_or_else(first_of_last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(metric: &str) -> Labels {
        Labels::from_pairs([(METRIC_NAME, metric), ("pod", "p")])
    }

    #[test]
    fn a_page_reads_the_metrics_that_fill_it_and_ends_within_them() {
        let counts = MetricCounts::from([("a", 2), ("b", 0), ("c", 2), ("d", 9), ("e", 1)].map(|(m, n)| (m.into(), n)));
        let read = |after: Option<&str>, page_series| {
            let page = PageMetrics::of(&counts, after.map(series).as_ref(), page_series);
            let is_read = |name: &&str| page.matcher.as_ref().is_none_or(|matcher| matcher.matches(name));
            (["", "a", "b", "c", "d", "e"].into_iter().filter(is_read).collect::<Vec<_>>().join(","), page.last)
        };
        assert_eq!(read(None, 3), (",a,b,c".into(), Some("c")));
        assert_eq!(read(Some("c"), 3), ("c,d".into(), Some("d")));
        assert_eq!(read(Some("d"), 3), ("d,e".into(), None));
        assert_eq!(read(Some("bb"), 1), ("c".into(), Some("c")), "after a metric that only blocks have");
        assert_eq!(read(None, 14), (",a,b,c,d,e".into(), None));

        let page = PageMetrics::of(&counts, None, 3);
        let first_of_c = Some(Labels::from_pairs([(METRIC_NAME, "c")]));
        assert_eq!(page.last_series(Some(series("c"))), Some(series("c")));
        assert_eq!(page.last_series(None), first_of_c, "few series have samples in the range");
        assert_eq!(page.last_series(Some(series("d"))), first_of_c, "exemplars are read of all metrics");
    }
}
