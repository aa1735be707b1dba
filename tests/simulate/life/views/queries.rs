//! PromQL and the look-ups. The long queries read rollups, and repeat so that they meet the results cache.

use std::collections::BTreeSet;

use super::{RAW_SERIES, assert_same, items, millis, number, series_of, unique};
use crate::life::Life;
use crate::machine::{DAY, HOUR, MINUTE};
use crate::model::{Key, Kind, STALE, Values};
use crate::wire::{escaped, seconds};

/// An instant query has no span.
#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) end: i64,
    pub(super) span: i64,
    pub(super) step: i64,
}

impl Times {
    /// The first step at or after a time.
    fn step_of(self, ms: i64) -> i64 {
        self.end - (self.end - ms) / self.step * self.step
    }
}

impl Life {
    pub(super) fn query(&mut self, node: usize, tenant: &'static str, query: &str, times: Times) -> Vec<(Key, i64)> {
        let (query, [start, end, step]) =
            (escaped(query), [times.end - times.span, times.end, times.step].map(seconds));
        let path = match times.span {
            0 => format!("/api/v1/query?query={query}&time={end}"),
            _ => format!("/api/v1/query_range?query={query}&start={start}&end={end}&step={step}"),
        };
        let mut found = Vec::new();
        for result in items(&self.json(node, tenant, &path)["data"]["result"]) {
            let (series, lists) = (series_of(&result["metric"]), ["values", "histograms"].map(|list| result.get(list)));
            for point in lists.into_iter().flatten().flat_map(items).chain(result.get("value")) {
                found.push((
                    Key::sample(tenant, series, millis(&point[0])),
                    number(point[1].get("sum").unwrap_or(&point[1])),
                ));
            }
        }
        found
    }

    pub(super) fn compare_queries(&mut self, tenant: &'static str) {
        let (node, end) = (self.any_member(), self.now() / DAY * DAY + DAY);
        let stored =
            Vec::from_iter(self.model.keys(tenant, Kind::Sample).into_iter().map(|key| (key, self.model.values[&key])));
        let live = || stored.iter().copied().filter(|(_, value)| *value != STALE);
        let mut expect = |query: &str, times, expected| {
            assert_same(query, &unique(query, self.query(node, tenant, query, times)), &expected)
        };
        let (instant, month) = (Times { end, span: 0, step: 30 * DAY }, Times { end, span: 30 * DAY, step: 6 * HOUR });
        expect(&format!("{RAW_SERIES}[30d]"), instant, live().collect());
        for (query, metric, times) in [
            ("sum by (i) (sum_over_time(m[6h]))", 'm', month),
            ("count_over_time(h[6h])", 'h', month),
            ("sum_over_time(n[30d])", 'n', instant),
        ] {
            let mut sums = Values::new();
            for (key, value) in live().filter(|(key, _)| key.series.0 == metric) {
                *sums.entry(Key::sample(tenant, ('_', key.series.1), times.step_of(key.at))).or_default() +=
                    if metric == 'h' { 1 } else { value };
            }
            expect(query, times, sums);
        }
        for times in [Times { end, span: 3 * DAY, step: 5 * MINUTE }, Times { step: HOUR, ..month }] {
            let in_reach =
                stored.iter().filter(|(key, _)| key.series.0 == 'm' && times.step_of(key.at) - key.at < 5 * MINUTE);
            let mut latest = Values::new();
            latest.extend(in_reach.map(|(key, value)| (Key { at: times.step_of(key.at), ..*key }, *value)));
            latest.retain(|key, value| *value != STALE && key.at >= end - times.span);
            expect("m", times, latest);
        }
        self.compare_look_ups(node, tenant);
    }

    /// A series that has only exemplars may be listed or not. So may one that was deleted in parts, until the rewrite.
    fn compare_look_ups(&mut self, node: usize, tenant: &'static str) {
        let [certain, mut doubtful] = [Kind::Sample, Kind::Exemplar]
            .map(|kind| BTreeSet::from_iter(self.model.keys(tenant, kind).iter().map(|key| key.series)));
        if self.model.untidy.contains(tenant) {
            doubtful.extend(self.model.cut.iter().filter(|(owner, _)| *owner == tenant).map(|(_, series)| *series));
        }
        let filter = format!("match[]={}&start=0", escaped(RAW_SERIES));
        let series = BTreeSet::from_iter(
            items(&self.json(node, tenant, &format!("/api/v1/series?{filter}"))["data"]).map(series_of),
        );
        assert!(
            certain.is_subset(&series) && (&series - &certain).is_subset(&doubtful),
            "wrong series: {tenant} has {series:?}, expected {certain:?}"
        );
        let names = self.json(node, tenant, &format!("/api/v1/label/__name__/values?{filter}"));
        let expected = Vec::from_iter(BTreeSet::from_iter(series.iter().map(|series| series.0.to_string())));
        assert!(items(&names["data"]).eq(&expected), "wrong metric names: {tenant} has {names}, expected {expected:?}");
    }
}
