//! Compares all that users see with the model. Remote read and the settings' APIs decide among the model's options,
//! and the other views must agree with them.

mod outside;
mod queries;
mod sql;

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use metrolith::proto::prometheus::ReadResponse;
use serde_json::Value;

use crate::life::Life;
use crate::machine::{DAY, HOUR, MINUTE, SECOND, START_MS};
use crate::model::{Key, Kind, STALE, Series, State, TENANTS, Values};
use crate::wire::{self, escaped, request};
pub(crate) use outside::Incident;

pub(crate) const RULES: &str = "/prometheus/config/v1/rules";
pub(crate) const SILENCES: &str = "/alertmanager/api/v2/silences";
pub(crate) const RECEIVERS: &str = "/mimir/api/v1/alerts";
const RAW_SERIES: &str = "{__name__=~'h|m|n|w'}";
/// It looks for new versions every ten seconds.
const READ_ONLY_LAG: i64 = 12 * SECOND;
/// Limits reach the other nodes in the background.
const SETTINGS_LAG: i64 = 3 * SECOND;

/// Those who read the bucket.
#[derive(Default)]
pub(crate) struct Readers {
    /// The read-only node.
    pub(crate) node: usize,
    /// What it may show, and since when that has been collected.
    lagging: (State, i64),
    tables: BTreeMap<&'static str, sql::Table>,
}

pub(crate) fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().unwrap_or_else(|| panic!("no list: {list}")).iter()
}

fn number(text: &Value) -> i64 {
    text.as_str().unwrap().parse::<f64>().unwrap().round() as i64
}

fn millis(seconds: &Value) -> i64 {
    (seconds.as_f64().unwrap() * 1000.0).round() as i64
}

/// The first number after `word`.
fn number_after(text: &str, word: &str) -> Option<i64> {
    text.split_once(word)?.1.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok())
}

/// The result of a function has the metric `_`.
fn series_of(labels: &Value) -> Series {
    wire::series(labels["__name__"].as_str().unwrap_or("_"), labels["i"].as_str().unwrap())
}

fn unique(view: &str, found: Vec<(Key, i64)>) -> Values {
    let mut values = Values::new();
    found.into_iter().for_each(|(key, value)| assert!(values.insert(key, value).is_none(), "{view} repeats: {key:?}"));
    values
}

fn fits(view: &str, seen: &Values, expected: &State) -> Result<(), String> {
    expected.difference(seen).map_or(Ok(()), |difference| Err(format!("{view}, {difference}")))
}

fn assert_same(view: &str, seen: &Values, expected: &Values) {
    assert!(seen == expected, "{}", fits(view, seen, &State::exactly(expected)).unwrap_err());
}

impl Life {
    pub(crate) fn compare_views(&mut self) {
        let expected = self.model.state.only(|key| !self.model.erased.contains(key));
        self.model.values = self.expect_on(self.any_member(), "the cluster", &expected);
        self.model.state = State::exactly(&self.model.values);
        let table = self.model.table();
        for tenant in TENANTS {
            self.compare_queries(tenant);
            self.compare_sql(tenant, &table);
        }
        self.compare_restricted_reader();
        self.compare_read_only_node(table);
        self.compare_pager();
        self.compare_mirror();
    }

    /// Waits for the views that may lag.
    pub(crate) fn end(&mut self) {
        self.await_pager();
        self.await_mirror();
        self.await_read_only_node();
        self.compare_views();
    }

    pub(crate) fn json(&mut self, node: usize, tenant: &str, path: &str) -> Value {
        serde_json::from_slice(&self.call_on(node, &request(&format!("GET {path}"), tenant, ""))).unwrap()
    }

    /// Whether the metric `r` keeps only rollups after 35 days.
    pub(crate) fn keeps_years(&self) -> bool {
        ["retention_1h", "retention_rules"].iter().any(|key| self.settings["limits"].get(key).is_some())
    }

    /// Returns all that a node shows.
    pub(crate) fn expect_on(&mut self, node: usize, view: &str, expected: &State) -> Values {
        let expected = &self.model.with_expiry(expected);
        let data = TENANTS.map(|tenant| self.data_on(node, tenant)).concat();
        self.within(SETTINGS_LAG, |life| {
            let mut seen = unique(view, data.clone());
            seen.extend(TENANTS.into_iter().flat_map(|tenant| life.settings_on(node, tenant)));
            fits(view, &seen, expected).map(|()| seen)
        })
    }

    pub(crate) fn read(&mut self, node: usize, tenant: &'static str, request: &Request<Bytes>) -> Vec<(Key, i64)> {
        wire::samples(tenant, &wire::decode::<ReadResponse>(&self.call_on(node, request)).results[0].timeseries)
    }

    fn data_on(&mut self, node: usize, tenant: &'static str) -> Vec<(Key, i64)> {
        let mut found = self.read(node, tenant, &wire::read(tenant, self.now() + HOUR));
        let path =
            format!("/api/v1/query_exemplars?query={}&start=0&end={}", escaped(RAW_SERIES), self.now() / 1000 + 60);
        for list in items(&self.json(node, tenant, &path)["data"]) {
            let key = |at| Key { tenant, kind: Kind::Exemplar, series: series_of(&list["seriesLabels"]), at };
            found.extend(
                items(&list["exemplars"])
                    .map(|exemplar| (key(millis(&exemplar["timestamp"])), number(&exemplar["value"]))),
            );
        }
        if self.keeps_years() {
            let times = queries::Times { end: START_MS / HOUR * HOUR - 36 * DAY, span: 16 * DAY, step: HOUR };
            for (Key { series: (_, i), at, .. }, sum) in self.query(node, tenant, "sum_over_time(r[1h])", times) {
                found.push((Key { tenant, kind: Kind::Hour, series: ('r', i), at: at - 30 * MINUTE }, sum));
            }
        }
        found
    }

    fn settings_on(&mut self, node: usize, tenant: &'static str) -> Values {
        let (mut found, key) = (Values::new(), |kind, at| Key::numbered(tenant, kind, at));
        for about in self.json(node, tenant, "/api/v1/metadata")["data"].as_object().unwrap().values() {
            let value = number(&about[0]["help"]);
            found.insert(key(Kind::Metadata, value), value);
        }
        for silence in items(&self.json(node, tenant, SILENCES)) {
            let value = number(&silence["comment"]);
            let state = found.entry(key(Kind::Silence, value)).or_insert(STALE);
            if silence["status"]["state"] != "expired" {
                *state = value;
            }
        }
        let mut text = |path: &str| {
            String::from_utf8_lossy(self.ask(node, &request(&format!("GET {path}"), tenant, "")).body()).into_owned()
        };
        let (rules, limits) = (text(RULES), text(&format!("/api/v1/admin/tenants/{tenant}/limits")));
        let rule = |namespace| number_after(rules.split_once(namespace)?.1, ">");
        let numbers = [
            (key(Kind::Rule, 0), rule("x0")),
            (key(Kind::Rule, 1), rule("x1")),
            (key(Kind::Receiver, 0), number_after(&text(RECEIVERS), "team")),
            (key(Kind::Limit, 0), number_after(&limits, "max_fetched_series_per_query").filter(|limit| *limit > 0)),
        ];
        found.extend(numbers.into_iter().filter_map(|(key, value)| Some((key, value?))));
        found
    }

    /// It may read the series with `i="0"` of tenant `a`.
    fn compare_restricted_reader(&mut self) {
        let [own, foreign] = TENANTS
            .map(|tenant| wire::with_header(wire::read(tenant, self.now() + HOUR), AUTHORIZATION, "Bearer restricted"));
        let (view, node, mut expected) = ("the restricted reader", self.any_member(), self.model.values.clone());
        expected.retain(|key, _| key.tenant == "a" && key.kind == Kind::Sample && key.series.1 == 0);
        assert_same(view, &unique(view, self.read(node, "a", &own)), &expected);
        assert!(self.ask(node, &foreign).status() == 403, "{view} is let into another tenant");
    }

    fn read_only_samples(&mut self) -> Result<Values, String> {
        let mut found = Vec::new();
        for tenant in TENANTS {
            let response = self.ask(self.readers.node, &wire::read(tenant, self.now() + HOUR));
            if !response.status().is_success() {
                return Err(format!("the read-only node fails: {:?}", response.body()));
            }
            found.extend(wire::samples(tenant, &wire::decode::<ReadResponse>(response.body()).results[0].timeseries));
        }
        Ok(unique("the read-only node", found))
    }

    /// It is waited for only if it shows none of the recent states, or has lagged for long.
    fn compare_read_only_node(&mut self, table: State) {
        let seen = match self.read_only_samples() {
            Ok(seen) => seen,
            // In a recent state, only rollups were left, and remote read refuses those.
            Err(fault) if fault.contains("have expired") => return self.await_read_only_node(),
            Err(fault) => panic!("{fault}"),
        };
        if table.difference(&seen).is_none() {
            self.readers.lagging = (table, self.now());
            return;
        }
        let (recent, since_ms) = &mut self.readers.lagging;
        recent.widen(&table);
        if recent.difference(&seen).is_some() || self.world.now() - *since_ms > 3 * READ_ONLY_LAG {
            self.await_read_only_node();
        }
    }

    pub(crate) fn await_read_only_node(&mut self) {
        self.calm_down();
        let table = self.model.table();
        self.within(3 * READ_ONLY_LAG, |life| {
            let outcome = life.read_only_samples().and_then(|seen| fits("the read-only node", &seen, &table));
            outcome.inspect_err(|_| life.sleep(2 * SECOND))
        });
        self.readers.lagging = (table, self.now());
    }
}
