//! Random histories have the same samples by PromQL, by SQL, after an export and import, and after a rename and its undo.

use std::path::{Path, PathBuf};
use std::time::Duration;

use metrolith::env::{Rng, SeededRng};
use metrolith::proto::prometheus::histogram::{Count, ZeroCount};
use metrolith::proto::prometheus::{BucketSpan, Histogram, Label, Sample, TimeSeries, WriteRequest};
use prost::Message;
use serde_json::{Value, json};

use super::{DAY, HOUR, MINUTE, metrolith, text};
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::{now_ms, python, until, writer};

const SELECTOR: &str = r#"{__name__=~"float|histogram"}"#;
/// They need quoting in PromQL, JSON and SQL.
const IDS: [&str; 4] = ["a", "it's", "\"@x@\"", "b\nc"];
const DELETED: [&str; 5] =
    ["float", "{i=\"it's\"}", "{i=~\"b.c|a\"}", "histogram{i!=\"a\"}", "float{i!~\".*x.*\",none=\"\"}"];

struct History<'a> {
    rng: SeededRng,
    node: &'a Api,
    tenant: String,
    today: i64,
}

impl History<'_> {
    fn below(&self, n: usize) -> usize {
        self.rng.below(n as u64) as usize
    }

    /// Few enough that writes repeat them. The first are of a day whose raw samples expire.
    fn times(&self, may_expire: bool) -> Vec<i64> {
        let days = [40, 12, 3, 1][usize::from(!may_expire)..].iter().filter(|_| self.below(3) > 0);
        let starts = Vec::from_iter(days.map(|days| self.today - days * DAY + self.below(3) as i64 * HOUR));
        starts.into_iter().flat_map(|start| (0..12).map(move |n| start + 10 * n * MINUTE + 7)).collect()
    }

    async fn write(&self) {
        let series = |metric: &str| {
            let pairs = [("__name__", metric), ("i", IDS[self.below(IDS.len())])];
            let labels = pairs.map(|(name, value)| Label { name: name.into(), value: value.into() }).to_vec();
            TimeSeries { labels, ..TimeSeries::default() }
        };
        let value = || if self.below(20) == 0 { metrolith::model::stale_nan() } else { self.below(1000) as f64 / 8.0 };
        let histogram = |timestamp| Histogram {
            count: Some(Count::CountInt(1)),
            zero_count: Some(ZeroCount::ZeroCountInt(0)),
            positive_spans: vec![BucketSpan { offset: 0, length: 1 }],
            positive_deltas: vec![1],
            sum: self.below(1000) as f64,
            timestamp,
            ..Histogram::default()
        };
        let samples = self.times(false).into_iter().map(|timestamp| Sample { timestamp, value: value() }).collect();
        // A histogram may also take the place of a float.
        let of_histograms = series(["histogram", "histogram", "float"][self.below(3)]);
        let histograms = self.times(false).into_iter().map(histogram).collect();
        let timeseries = vec![TimeSeries { samples, ..series("float") }, TimeSeries { histograms, ..of_histograms }];
        let body = snap::raw::Encoder::new()
            .compress_vec(&WriteRequest { timeseries, ..WriteRequest::default() }.encode_to_vec());
        // A second value for a timestamp may be refused.
        let (status, reply) = writer::send_as(self.node, &self.tenant, body.unwrap()).await.unwrap();
        assert!(matches!(status, 204 | 400), "{reply}");
    }

    fn import(&self, file: &Path, may_expire: bool) {
        let timestamps = self.times(may_expire);
        let values = Vec::from_iter(timestamps.iter().map(|_| self.below(1000)));
        let metric = json!({"__name__": "float", "i": IDS[self.below(IDS.len())]});
        std::fs::write(file, json!({"metric": metric, "timestamps": timestamps, "values": values}).to_string())
            .unwrap();
        if !values.is_empty() {
            self.run(&self.tenant, &["import", "--accept-loss", text(file)]);
        }
    }

    async fn delete(&self) {
        let start = self.today - [41, 12, 3][self.below(3)] * DAY + self.below(200) as i64 * MINUTE;
        let end = start + [50 * MINUTE, DAY, 10 * DAY][self.below(3)];
        let mut form = url::form_urlencoded::Serializer::new(String::new());
        form.extend_pairs([("start", start), ("end", end)].map(|(name, ms)| (name, (ms / 1000).to_string())));
        let path = format!(
            "/api/v1/admin/tsdb/delete_series?{}",
            form.append_pair("match[]", DELETED[self.below(DELETED.len())]).finish()
        );
        assert_eq!(self.node.post(&path, &[("X-Scope-OrgID", &self.tenant)], Vec::new()).await.unwrap().0, 204);
    }

    fn run(&self, tenant: &str, args: &[&str]) -> String {
        metrolith(&[args, &["--url", &self.node.url, "--tenant", tenant]].concat())
    }

    /// The raw samples of the last weeks and the counts of the expired day, as `sql/samples.py` prints them, and a
    /// percentile of that day. The metrics have `prefix`.
    async fn by_promql(&self, tenant: &str, prefix: &str) -> (Value, Vec<Value>) {
        let (api, mut samples) = (self.node.as_tenant(tenant), Vec::new());
        let by_id = |found: Value| {
            let mut all = found.as_array().unwrap().clone();
            all.sort_by_key(|series| series["metric"]["i"].as_str().unwrap().to_owned());
            all
        };
        let number = |text: &Value| text.as_str().unwrap().parse::<f64>().unwrap();
        for metric in ["float", "histogram"] {
            for series in by_id(api.instant(&format!("{prefix}{metric}[15d]"), self.today).await.unwrap()) {
                let points =
                    ["values", "histograms"].into_iter().flat_map(|kind| series[kind].as_array().into_iter().flatten());
                let point = |it: &Value| {
                    ((it[0].as_f64().unwrap() * 1e3).round() as i64, number(it[1].get("sum").unwrap_or(&it[1])))
                };
                let mut points = Vec::from_iter(points.map(point));
                points.sort_by_key(|(t, _)| *t);
                samples.extend(points.into_iter().map(|(t, value)| json!([metric, series["metric"]["i"], t, value])));
            }
        }
        let expired = async |call: &str| {
            by_id(api.instant(&format!("{call}{prefix}float[2d])"), self.today - 39 * DAY).await.unwrap())
        };
        let hour = |it: Value| json!(["float", it["metric"]["i"], number(&it["value"][1]) as u64]);
        let hours = Vec::from_iter(expired("count_over_time(").await.into_iter().map(hour));
        (json!({"samples": samples, "hours": hours}), expired("quantile_over_time(0.7, ").await)
    }

    async fn assert_sql_agrees(&self, python: &PathBuf, views: &Path, print: Option<&Path>) {
        let (expected, _) = self.by_promql(&self.tenant, "").await;
        // The log in the bucket follows the cluster's catalog in the background.
        until("SQL to agree with PromQL", Duration::from_secs(20), async || {
            if let Some(bucket) = print {
                std::fs::write(views, metrolith(&["table", "sql", "--bucket", text(bucket), "--tenant", &self.tenant]))
                    .unwrap();
            }
            let mut found = python::run(python, "sql/samples.py", &[text(views)], &[]);
            found["samples"].as_array_mut().unwrap().retain(|row| row[2].as_i64() > Some(self.today - 15 * DAY));
            eprintln!("{}: SQL has {found}\nPromQL has {expected}", self.tenant);
            (found == expected).then_some(())
        })
        .await;
    }
}

/// `METROLITH_SEEDS` sets the number of histories.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_is_the_same_by_every_way() {
    let (Some(python), dir) = (python::find(), tempfile::tempdir().unwrap()) else { return };
    let setup = Setup::new(dir.path()).flag("shards", "2").flag("limits-out-of-order-time-window", "1y");
    let node = setup.flag("limits-retention", "20d").flag("limits-retention-1h", "5y").start().await;
    let [bucket, views, file, rules] =
        ["data/bucket", "views.sql", "import.jsonl", "rules.yml"].map(|it| dir.path().join(it));
    std::fs::write(&rules, "[{source_labels: [__name__], target_label: __name__, replacement: new_$1}]").unwrap();
    let (mut with_repeats, mut with_hours) = (0, 0);
    // Retention applies only once the compactor has recorded the time.
    node.api.compact().await;
    // In history 11, an import loses against unflushed samples that the rename then deletes.
    for seed in (11..).take(std::env::var("METROLITH_SEEDS").map_or(3, |seeds| seeds.parse().unwrap())) {
        let (tenant, copy) = (format!("t{seed}"), format!("copy{seed}"));
        let history = History { rng: SeededRng::new(seed), node: &node.api, tenant, today: now_ms() / DAY * DAY };
        let tenant = &history.tenant;
        (0..4).for_each(|_| history.import(&file, true));
        for step in 0..20 {
            match history.below(10) {
                _ if step < 2 => drop(node.api.compact().await),
                0..4 => history.write().await,
                4 => node.api.flush().await,
                5 if step < 10 => drop(node.api.compact().await),
                5 | 6 => history.delete().await,
                7 => history.import(&file, false),
                _ => {
                    history.write().await;
                    node.api.flush().await;
                }
            }
        }
        let (expected, exported) = (history.by_promql(tenant, "").await, dir.path().join(&copy));
        assert_ne!(expected.0["samples"], json!([]));
        history.run(tenant, &["export", "--start", "0", "-o", text(&exported), "float", SELECTOR]);
        history.run(&copy, &["import", text(&exported)]);
        assert_eq!(history.by_promql(&copy, "").await, expected, "{tenant} after an export and import");

        let report = history.run(tenant, &["rename", "--relabel", text(&rules), SELECTOR, "--yes"]);
        assert_eq!(history.by_promql(tenant, "new_").await, expected, "{tenant} after a rename");
        assert_eq!(history.by_promql(tenant, "").await.0, json!({"samples": [], "hours": []}));
        let undo = Vec::from_iter(report.lines().last().unwrap().split_whitespace().skip(1));
        metrolith(&undo);
        assert_eq!(history.by_promql(tenant, "").await, expected, "{tenant} after the undo");

        history.run(tenant, &["rename", "--to-tenant", &format!("away{seed}"), r#"{__name__=~"new_.+"}"#, "--yes"]);
        history.write().await;
        history.import(&file, false);
        node.api.flush().await;
        history.assert_sql_agrees(&python, &views, Some(&bucket)).await;
        history.delete().await;
        history.assert_sql_agrees(&python, &views, None).await;
        with_repeats += usize::from(std::fs::read_to_string(&views).unwrap().contains("winner"));
        with_hours += expected.1.len();
    }
    assert!(with_repeats > 0 && with_hours > 0, "{with_repeats} histories with rivals, {with_hours} expired series");
    node.stop().await;
}
