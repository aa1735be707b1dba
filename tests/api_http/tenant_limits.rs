//! Tenants with their limits and their use of them.

use metrolith::config::Limits;
use serde_json::{Value, json};

use crate::requests::series;
use crate::{TestNode, now_ms};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_are_listed_by_their_use_of_limits() {
    let dir = tempfile::tempdir().unwrap();
    let tight = Limits { max_global_series_per_user: 4, ingestion_rate: 1e6, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &[], &[("tight", tight), ("idle", Limits::default())]).await;
    for (tenant, count) in [("tight", 3), ("large", 20)] {
        let of = |n: u32| series(&[("__name__", "m"), ("n", &n.to_string())], &[(now_ms(), 1.0)]);
        assert_eq!(node.write_as(tenant, (0..count).map(of).collect()).await.status, 204);
    }
    node.set_rule_group("large", "{name: g, rules: [{alert: A, expr: none}, {alert: B, expr: none}]}").await;

    for (parameters, total, expected) in [
        (&[][..], 3, &["tight", "large", "idle"][..]),
        (&[("sort", "series")], 3, &["large", "tight", "idle"]),
        (&[("sort", "name"), ("offset", "1"), ("limit", "1")], 3, &["large"]),
        (&[("search", "I")], 2, &["tight", "idle"]),
    ] {
        let list = node.data_as(None, "admin/tenants", parameters).await;
        let names: Vec<&Value> = list["tenants"].as_array().unwrap().iter().map(|entry| &entry["tenant"]).collect();
        assert_eq!((json!(names), &list["total"]), (json!(expected), &json!(total)), "{parameters:?}");
        assert_eq!(list["complete"], true);
    }
    let tight = node.data_as(Some("tight"), "status/tenant", &[]).await;
    assert_eq!(tight["usage"][0], json!({"name": "max_global_series_per_user", "used": 3.0, "limit": 4.0}));
    assert!(tight["usage"][1]["used"].as_f64().unwrap() > 0.0, "{tight}");
    assert_eq!(tight["usage"][2], json!({"name": "request_rate", "used": null, "limit": null}));
    assert_eq!((&tight["utilisation"], &tight["limits"]["max_global_series_per_user"]), (&json!(0.75), &json!("4")));
    assert_eq!(tight["overridden"], json!(["ingestion_rate", "max_global_series_per_user"]));
    let large = node.data_as(Some("large"), "status/tenant", &[]).await;
    assert_eq!((&large["usage"][3]["used"], &large["usage"][4]["used"]), (&json!(1.0), &json!(2.0)));

    for (name, value) in [("sort", "size"), ("limit", "1001"), ("offset", "-1")] {
        let reply = node.api_get("admin/tenants", &[(name, value)]).await;
        assert!(reply.status == 400 && reply.body.contains(name) && reply.body.contains(value), "{reply:?}");
    }
    node.stop().await;
}
