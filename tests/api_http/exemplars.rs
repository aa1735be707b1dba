//! Exemplars stay through flushes, compactions and rewrites, wherever the samples of their series are.

use metrolith::model::time::{DAY_MS, WINDOW_MS, window_start};
use metrolith::proto::prometheus::{Exemplar, Label, TimeSeries};

use super::requests::metric;
use super::{TestNode, now_ms, seconds};

#[tokio::test(flavor = "multi_thread")]
async fn exemplars_stay_without_samples_in_their_block() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("shards", "1"), ("flush.check_interval", "1h"), ("write.timeout", "2m")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let (boundary, old) = (window_start(now_ms()) - WINDOW_MS, (now_ms() / (28 * DAY_MS) - 1) * 28 * DAY_MS);
    // The times of each series' sample and exemplar.
    let all = [
        ("history", old, old - 1),
        ("in_earlier_window", boundary, boundary - 1),
        ("in_empty_window", boundary, boundary - 3 * DAY_MS),
        ("in_later_window", boundary - 1, boundary),
        ("to_delete", boundary, boundary - 3 * DAY_MS),
    ];
    for (name, t, timestamp) in all {
        let labels = vec![Label { name: "trace_id".into(), value: name.into() }];
        let exemplars = vec![Exemplar { labels, value: 1.0, timestamp }];
        assert_eq!(node.write(vec![TimeSeries { exemplars, ..metric(name, &[(t, 1.0)]) }]).await.status, 204);
    }
    let traces = async || {
        let data = node.data_as(None, "query_exemplars", &[("query", "{__name__=~'.+'}")]).await;
        let exemplars = data.as_array().unwrap().iter().flat_map(|series| series["exemplars"].as_array().unwrap());
        exemplars.map(|exemplar| exemplar["labels"]["trace_id"].clone()).collect::<Vec<_>>()
    };
    let names = all.map(|(name, ..)| name);
    node.flush().await;
    assert_eq!(traces().await, names, "flushed");
    node.compact().await;
    assert_eq!(traces().await, names, "compacted");
    assert_eq!(node.post_form("admin/tsdb/delete_series", &[("match[]", "to_delete")]).await.status, 204);
    node.compact().await;
    assert_eq!(traces().await, names[..4], "rewritten");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_of_all_samples_leaves_the_exemplars_outside_its_range() {
    let (dir, t) = (tempfile::tempdir().unwrap(), window_start(now_ms()) - 10_000);
    let node = TestNode::start_with(dir.path(), &[("shards", "1"), ("flush.check_interval", "1h")], &[]).await;
    let labels = vec![Label { name: "trace_id".into(), value: "abc".into() }];
    let exemplars =
        [t - WINDOW_MS, t - 1000, t].map(|timestamp| Exemplar { labels: labels.clone(), value: 1.0, timestamp });
    let reply = node.write(vec![TimeSeries { exemplars: exemplars.into(), ..metric("up", &[(t, 1.0)]) }]).await;
    assert_eq!(reply.written(), (204, ["1", "0", "3"]));
    let delete = format!("admin/tsdb/delete_series?match[]=up&start={}", seconds(t));
    assert_eq!(node.post_form(&delete, &[]).await.status, 204);
    for stage in ["deleted", "flushed"] {
        let data = node.data_as(None, "query_exemplars", &[("query", "up")]).await;
        assert_eq!(data[0]["exemplars"].as_array().map(Vec::len), Some(2), "{stage}: {data}");
        assert_eq!(node.instant("up", t).await, "[]");
        node.flush().await;
    }
    assert_eq!(node.data_as(None, "status/tsdb", &[]).await["headStats"]["numSeries"], 0);
    node.stop().await;
}
