//! Repeated and conflicting samples that the heads cannot detect.

use futures::future::{FutureExt, join_all};
use metrolith::proto::prometheus::TimeSeries;

use super::requests::{metric, series};
use super::{TestNode, now_ms};

const DAY: i64 = 86_400_000;
const SETTINGS: [(&str, &str); 2] = [("write.timeout", "2m"), ("limits.out_of_order_time_window", "1y")];

/// Returns series with differing label names, and with values that a regular expression must escape.
fn rows(count: usize, t: i64, value: f64) -> Vec<TimeSeries> {
    let row = |n| series(&[("__name__", "m"), (["a", "b"][n % 2], &format!("({n}|\\.\n-é"))], &[(t, value)]);
    (0..count).map(row).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_any_size_are_compared_with_flushed_samples() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for (count, t) in [(20, now_ms()), (10_001, now_ms() - 9 * DAY)] {
        assert_eq!(node.write(rows(count, t, 1.0)).await.status, 204);
        node.flush().await;
        let reply = node.write([vec![metric("older", &[(t - 1, 1.0)])], rows(count, t, 2.0)].concat()).await;
        assert_eq!(reply.written(), (400, ["1", "0", "0"]), "{count} series: {}", reply.body);
        assert!(reply.body.contains(&format!("({count} new_value_for_timestamp)")), "{}", reply.body);
        assert_eq!(node.write(rows(20, t, 1.0)).await.written(), (204, ["20", "0", "0"]));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_value_in_one_request_is_rejected_at_any_age() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &SETTINGS, &[]).await;
    for t in [now_ms(), now_ms() - 9 * DAY] {
        let first = metric("m", &[(t, 1.0), (t - 1, 10.0), (t, 2.0)]);
        let reply = node.write(vec![first, metric("m", &[(t, 3.0), (t, 1.0)])]).await;
        assert_eq!(reply.written(), (400, ["3", "0", "0"]), "{}", reply.body);
        assert!(reply.body.contains("(2 new_value_for_timestamp)"), "{}", reply.body);
        assert!(node.instant("sum_over_time(m[1m])", t).await.contains("\"11\""));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_compared_up_to_the_last_flushed_sample_of_each_series() {
    for later_flushes in [0, 2] {
        let (dir, t) = (tempfile::tempdir().unwrap(), now_ms() - 60_000);
        let node = TestNode::start(dir.path()).await;
        assert_eq!(node.write([rows(20, t, 1.0), rows(5, t + 9, 1.0)].concat()).await.status, 204);
        node.flush().await;
        // The heads remember their last two flushes.
        for n in 0..later_flushes {
            assert_eq!(node.write(rows(20, t + 100 + n, 1.0)).await.status, 204);
            node.flush().await;
        }
        for (t, written) in [(t, (400, "0")), (t + 1, (204, "20")), (t + 1, (204, "20")), (t + 9, (400, "15"))] {
            assert_eq!(node.write(rows(20, t, 2.0)).await.written(), (written.0, [written.1, "0", "0"]));
        }
        assert!(node.instant("sum(sum_over_time(m[1m]))", t + 9).await.contains("\"95\""));
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_is_reported_at_any_moment_of_a_flush() {
    let (dir, start) = (tempfile::tempdir().unwrap(), now_ms() - 600_000);
    let node = TestNode::start(dir.path()).await;
    for t in start..start + 4 {
        assert_eq!(node.write(rows(20, t, 1.0)).await.status, 204);
        let flush = node.flush().shared();
        let contradict = async |_| {
            while flush.peek().is_none() {
                assert_eq!(node.write(rows(20, t, 2.0)).await.written(), (400, ["0", "0", "0"]));
            }
        };
        tokio::join!(flush.clone(), join_all((0..4).map(contradict)));
    }
    node.stop().await;
}
