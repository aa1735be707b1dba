//! Which restored copies are silent, which page, and which are refused until a flag says so.

use std::fs;

use super::{Site, TestNode, eventually};

/// The tenants that are drills, as JSON.
async fn drills(node: &TestNode) -> String {
    let plan = node.post_form("admin/cluster/promote", &[]).await.body;
    serde_json::from_str::<serde_json::Value>(&plan).unwrap()["data"]["drillTenants"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_bucket_gets_a_copy_only_with_its_purpose() {
    let site = Site::new();
    let node = site.start("prod", "").await;
    node.store_sample("a", 0).await;
    site.back_up(&node, "").await.unwrap();
    node.stop().await;
    let copy = site.0.path().join("copy");
    let is_refused = async || {
        let refusal = site.run("restore --from ./backups --to ./copy --yes").await.unwrap_err();
        refusal.contains("\n- --drill: ") && refusal.contains("\n- --replace-production: ")
    };
    assert!(is_refused().await && !copy.exists());
    fs::create_dir(&copy).unwrap();
    assert!(is_refused().await && !copy.join("_metrolith/cluster").exists() && !copy.join("tables").exists());
    assert!(site.run("restore --from ./backups --to ./copy --drill --replace-production").await.is_err());
    for (flag, is_drill) in [("--drill", true), ("", true), ("--replace-production", false)] {
        let id = site.restore_with("copy", flag).await.unwrap();
        let marks = [copy.join("_metrolith/drill").exists(), site.owner("copy") != id];
        assert_eq!(marks, [is_drill; 2], "{flag}");
    }
    assert!(is_refused().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_silences_no_tenant_in_use_and_a_tenant_stays_a_drill_in_the_next_cluster() {
    let site = Site::new();
    let restore = async |node: &TestNode, flags: &str| {
        site.run(&format!("restore --from ./backups --tenant a --yes --url {} {flags}", node.url)).await
    };
    let node = site.start("prod", "").await;
    node.store_sample("a", 9000).await;
    node.set_rule_group("a", "{name: g, rules: [{alert: Never, expr: never}]}").await;
    site.back_up(&node, "").await.unwrap();
    node.store_sample("unflushed", 0).await;
    for name in ["unflushed", "anonymous"] {
        assert!(restore(&node, &format!("--as {name}")).await.unwrap_err().contains("it is in use"));
    }
    assert!(restore(&node, "--drill").await.unwrap_err().contains("it is in use"));
    for flags in ["", "--as unflushed --without-settings", "--as renamed --replace-production"] {
        assert!(!restore(&node, flags).await.unwrap().contains("DRILL"), "{flags}");
    }
    for flags in ["--as copy", "--as copy", "--as promoted"] {
        assert!(restore(&node, flags).await.unwrap().contains("DRILL"), "{flags}");
    }
    assert_eq!(node.post_form("admin/cluster/promote", &[("tenant", ""), ("yes", "true")]).await.status, 400);
    let misspelt = site.run(&format!("cluster promote --tenant promotd --yes --url {}", node.url)).await;
    assert!(misspelt.unwrap_err().contains("promotd has never been a drill"));
    site.run(&format!("cluster promote --tenant promoted --yes --url {}", node.url)).await.unwrap();
    assert!(!restore(&node, "--as promoted").await.unwrap().contains("DRILL"));
    assert_eq!(drills(&node).await, r#"["copy"]"#);
    site.back_up(&node, "").await.unwrap();
    node.stop().await;

    let successor = site.start("next", &site.restore("next", "").await.unwrap()).await;
    eventually("the drill", async || drills(&successor).await == r#"["copy"]"#).await;
    successor.stop().await;

    let stranger = site.start("staging", "").await;
    assert!(restore(&stranger, "").await.unwrap_err().contains("of another cluster"));
    assert_eq!(stranger.count_stored("a").await, Ok(0));
    restore(&stranger, "--drill").await.unwrap();
    assert_eq!(drills(&stranger).await, r#"["a"]"#);
    stranger.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_survivor_knows_its_drills_before_it_has_replayed_anything() {
    let site = Site::new();
    let bucket = site.0.path().join("prod");
    let settings = [("bucket", bucket.to_str().unwrap())];
    let node = TestNode::start_with(site.0.path(), &settings, &[]).await;
    node.store_sample("a", 9000).await;
    site.back_up(&node, "").await.unwrap();
    site.run(&format!("restore --from ./backups --tenant a --as copy --yes --url {}", node.url)).await.unwrap();
    // A single node needs no recovery.
    let cluster = node.data_as(None, "cluster", &[]).await;
    let joining = [settings[0], ("join", cluster["nodes"][0]["grpc"].as_str().unwrap()), ("node_name", "second")];
    TestNode::start_with(&site.0.path().join("second"), &joining, &[]).await.stop().await;
    node.stop().await;
    site.run("cluster recover --data-dir ./data --yes").await.unwrap();
    site.lose("prod/_metrolith/archive");
    let node = TestNode::start_with(site.0.path(), &settings, &[]).await;
    assert_eq!(drills(&node).await, r#"["copy"]"#);
    node.stop().await;
}
