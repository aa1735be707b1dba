//! Tenant isolation in self-monitoring: only the operators' tenant sees other tenants.

use std::path::Path;
use std::time::Duration;

use crate::requests::metric;
use crate::{Reply, Served, now_ms};

/// Starts a node that monitors itself every second, with stored samples of two tenants and rejected ones of a third.
async fn watched(dir: &Path, owner: &[(&str, &str)]) -> Served {
    let often = [("self_monitoring.enabled", "true"), ("self_monitoring.interval", "1s")];
    let node = Served::start_with(dir, &[&often[..], owner].concat(), &[]).await;
    for tenant in ["customer", "victim"] {
        assert_eq!(node.write_as(tenant, vec![metric("m", &[(now_ms(), 1.0)])]).await.status, 204);
    }
    let refused = node.write_as("made-up", vec![metric("m", &[(i64::MAX / 2, 1.0)])]).await;
    assert_eq!(refused.status, 400, "{refused:?}");
    node
}

async fn self_metrics(node: &Served, tenant: &str) -> Reply {
    let pattern = [("metric_name_pattern", "metrolith_(written|rejected)_samples.*")];
    node.ask_as(Some(tenant), "status/self_metrics", &pattern).await
}

/// Waits until the node's metrics stored for `viewer` mention the tenant `expected`.
async fn stored_names(node: &Served, asking: &str, expected: &str) {
    let query = "count by (tenant) (metrolith_written_samples_total)";
    let mut found = String::new();
    for _ in 0..300 {
        found = node.instant_as(Some(asking), query, now_ms()).await;
        if found.contains(expected) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_is_told_nothing_about_others() {
    let dir = tempfile::tempdir().unwrap();
    let node = watched(dir.path(), &[]).await;
    // The tenant's first samples are the node's own metrics; the next collection counts them.
    stored_names(&node, "anonymous", "anonymous").await;
    let stored = node.instant_as(None, "{tenant=~\"customer|victim|made-up\"}", now_ms()).await;
    assert!(!stored.contains("customer") && !stored.contains("victim"), "{stored}");
    let refused = node.instant_as(None, "metrolith_rejected_samples_total", now_ms()).await;
    assert!(!refused.contains("too_far_in_future"), "{refused}");
    for asking in ["customer", "anonymous"] {
        let told = self_metrics(&node, asking).await;
        assert!(told.status == 200 && told.body.contains(asking) && !told.body.contains("victim"), "{told:?}");
    }
    let page = node.get("/metrics").await.body;
    assert!(page.contains("metrolith_written_samples_total{tenant=\"victim\"} 1\n"), "{page}");
    let unnamed = "metrolith_rejected_samples_total{reason=\"too_far_in_future\",tenant=\"\"} 1\n";
    assert!(page.contains(unnamed) && !page.contains("made-up"), "{page}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tenant_of_the_operators_is_told_everything() {
    let dir = tempfile::tempdir().unwrap();
    let node = watched(dir.path(), &[("self_monitoring.tenant", "ops")]).await;
    stored_names(&node, "ops", "victim").await;
    let told = self_metrics(&node, "ops").await;
    assert!(told.body.contains("customer") && told.body.contains("victim"), "{told:?}");
    assert!(!self_metrics(&node, "customer").await.body.contains("victim"));
    let elsewhere = node.instant_as(None, "metrolith_written_samples_total", now_ms()).await;
    assert!(!elsewhere.contains("metrolith"), "{elsewhere}");
    node.stop().await;
}
