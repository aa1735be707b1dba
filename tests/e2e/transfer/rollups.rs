//! History of which only rollups are left is exported, and comes back by import.

use serde_json::Value;

use super::heads::write;
use super::{ALL, DAY, HOUR, MINUTE, import, metrolith, origin, start, text};
use crate::support::http::Api;
use crate::support::node::Setup;

/// Answers that rollups give exactly, for the four days from `start`.
async fn answers(api: &Api, start: i64) -> Vec<Value> {
    let mut found = Vec::new();
    for metric in ["float", "integer_histogram", "float_histogram"] {
        for query in ["_", "rate(_[5m])", "increase(_[1h])", "count_over_time(_[6h])"] {
            let query = if query == "_" { metric.to_owned() } else { query.replace("(_", &format!("({metric}")) };
            found.push(api.range(&query, start, start + 4 * DAY, HOUR).await.unwrap());
        }
    }
    found.push(api.instant("sum_over_time(float[5d]) + max_over_time(float[5d])", start + 4 * DAY).await.unwrap());
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollups_move_to_another_cluster_and_fill_a_deleted_day() {
    let (dir, recent) = (tempfile::tempdir().unwrap(), origin());
    // The days lie on both sides of the border between two merged rollups.
    let old = (recent / (28 * DAY) - 3) * 28 * DAY - 2 * HOUR;
    let setup = Setup::new(dir.path()).flag("shards", "2").flag("limits-retention-1h", "5y");
    let source = setup.clone().flag("limits-retention", "5y").start().await;
    source.api.compact().await;
    for start in [old, old + DAY + 6 * HOUR, old + 2 * DAY + 6 * HOUR, recent] {
        write(&source.api, (0..120).map(|n| start + 2 * n * MINUTE), true).await;
    }
    source.api.flush().await;
    let expected = answers(&source.api, old).await;
    assert!(expected.iter().all(|answer| !answer[0].is_null()));
    source.stop().await;
    let source = setup.flag("limits-retention", "20d").start().await;
    for _ in 0..3 {
        source.api.compact().await;
    }
    source.api.flush().await;

    let [blocks, file, bucket] = ["blocks", "all.parquet", "data/bucket"].map(|name| dir.path().join(name));
    metrolith(&[
        "export",
        "--url",
        &source.api.url,
        "--start",
        "0",
        "--format",
        "tsdb",
        "-o",
        text(&blocks),
        "float",
        ALL,
    ]);
    metrolith(&["export", "--bucket", text(&bucket), "--start", "0", "-o", text(&file), ALL]);
    let (copy, rollups) = (start(&dir.path().join("copy")).await, file.with_added_extension("rollups.jsonl.gz"));
    assert_ne!(answers(&copy.api, old).await, expected);
    let report = import(&copy, &[text(&blocks)]);
    assert!(report.contains("total: 360 samples and 48 hourly rollups") && !report.contains("already"), "{report}");
    assert!(import(&copy, &["--again", text(&rollups)]).contains("had 48 hourly rollups already"));

    let day = (old + DAY + 2 * HOUR) / 1000;
    let delete = format!(
        "/api/v1/admin/tsdb/delete_series?match[]=float&match[]=float_histogram&start={day}&end={}",
        day + 80_000
    );
    assert_eq!(source.api.post(&delete, &[], Vec::new()).await.unwrap().0, 204);
    assert_ne!(answers(&source.api, old).await, expected);
    assert!(import(&source, &[text(&rollups)]).contains("and 10 hourly rollups"));
    for node in [source, copy] {
        assert_eq!(answers(&node.api, old).await, expected);
        node.api.compact().await;
        assert_eq!(answers(&node.api, old).await, expected);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_skips_to_the_next_day_with_selected_samples() {
    let (dir, old, now) = (tempfile::tempdir().unwrap(), origin() - 900 * DAY, crate::support::now_ms());
    let node = start(dir.path()).await;
    write(&node.api, [old].into_iter(), false).await;
    node.api.flush().await;
    write(&node.api, [now].into_iter(), true).await;
    for (metric, start, expected) in
        [("float", 0, Some(old)), ("float_histogram", 0, Some(now)), ("float", now + DAY, None)]
    {
        let body =
            node.api.get(&format!("/api/v1/export/next?match[]={metric}&start={}", start / 1000)).await.unwrap().1;
        let from = serde_json::from_str::<Value>(&body).unwrap()["data"]["from_ms"].as_i64();
        assert_eq!(from, expected.map(|t| t / DAY * DAY), "{body}");
    }
    let csv = metrolith(&[
        "export",
        "--url",
        &node.api.url,
        "--start",
        "0",
        "--end",
        "99999999999",
        "--format",
        "csv",
        "float",
    ]);
    assert_eq!(csv.matches("float").count(), 2);
    node.stop().await;
}
