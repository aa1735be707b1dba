//! Tenant isolation in self-monitoring: only a tenant set as `self_monitoring.tenant` sees metrics about other tenants.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::requests::{metric, series};
use crate::{Reply, TestNode, now_ms};

/// Starts a node that monitors itself every second, with stored samples of two tenants and rejected ones of a third.
async fn monitored_node(dir: &Path, settings: &[(&str, &str)]) -> TestNode {
    let monitoring = [("self_monitoring.enabled", "true"), ("self_monitoring.interval", "1s")];
    let node = TestNode::start_with(dir, &[&monitoring[..], settings].concat(), &[]).await;
    for tenant in ["customer", "victim"] {
        assert_eq!(node.write_as(tenant, vec![metric("m", &[(now_ms(), 1.0)])]).await.status, 204);
    }
    let rejection = node.write_as("made-up", vec![metric("m", &[(i64::MAX / 2, 1.0)])]).await;
    assert_eq!(rejection.status, 400, "{rejection:?}");
    node
}

async fn self_metrics(node: &TestNode, tenant: &str) -> Reply {
    let pattern = [("metric_name_pattern", "metrolith_(written|rejected)_samples.*")];
    node.api_get_as(Some(tenant), "status/self_metrics", &pattern).await
}

/// Waits until the node's metrics stored for `viewer` mention the tenant `expected`.
async fn wait_for_tenant_metrics(node: &TestNode, viewer: &str, expected: &str) {
    let query = "count by (tenant) (metrolith_written_samples_total)";
    let mut found = String::new();
    for _ in 0..300 {
        found = node.instant_as(Some(viewer), query, now_ms()).await;
        if found.contains(expected) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_sees_no_metrics_about_other_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let node = monitored_node(dir.path(), &[]).await;
    // Self-monitoring writes to `anonymous`, so that tenant appears in the counter from the second collection on.
    wait_for_tenant_metrics(&node, "anonymous", "anonymous").await;
    let stored = node.instant_as(None, "{tenant=~\"customer|victim|made-up\"}", now_ms()).await;
    assert!(!stored.contains("customer") && !stored.contains("victim"), "{stored}");
    let rejections = node.instant_as(None, "metrolith_rejected_samples_total", now_ms()).await;
    assert!(!rejections.contains("too_far_in_future"), "{rejections}");
    for viewer in ["customer", "anonymous"] {
        let reply = self_metrics(&node, viewer).await;
        assert!(reply.status == 200 && reply.body.contains(viewer) && !reply.body.contains("victim"), "{reply:?}");
    }
    let page = node.get("/metrics").await.body;
    assert!(page.contains("metrolith_written_samples_total{tenant=\"victim\"} 1\n"), "{page}");
    let line_without_tenant = "metrolith_rejected_samples_total{reason=\"too_far_in_future\",tenant=\"\"} 1\n";
    assert!(page.contains(line_without_tenant) && !page.contains("made-up"), "{page}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_operators_tenant_sees_metrics_about_all_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let node = monitored_node(dir.path(), &[("self_monitoring.tenant", "ops")]).await;
    wait_for_tenant_metrics(&node, "ops", "victim").await;
    let reply = self_metrics(&node, "ops").await;
    assert!(reply.body.contains("customer") && reply.body.contains("victim"), "{reply:?}");
    assert!(!self_metrics(&node, "customer").await.body.contains("victim"));
    let anonymous_view = node.instant_as(None, "metrolith_written_samples_total", now_ms()).await;
    assert!(!anonymous_view.contains("metrolith"), "{anonymous_view}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_write_renames_a_label_that_names_another_tenant() {
    let dir = tempfile::tempdir().unwrap();
    let (node, now) = (TestNode::start(dir.path()).await, now_ms());
    let labelled = |tenant| series(&[("__name__", "m"), ("__tenant_id__", tenant)], &[(now, 1.0)]);
    assert_eq!(node.write_as("a", vec![labelled("b"), labelled("a")]).await.status, 204);
    let expected = json!([{"__name__": "m", "__tenant_id__": "a"}, {"__name__": "m", "original___tenant_id__": "b"}]);
    assert_eq!(node.data_as(Some("a"), "series", &[("match[]", "m")]).await, expected);
    node.stop().await;
}
