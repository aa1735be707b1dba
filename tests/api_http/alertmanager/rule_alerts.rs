//! The alerts of rules with their external labels and their links.

use super::*;
use crate::alerts::column;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_see_the_external_labels_and_each_alert_has_its_own_link() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "{route: {receiver: a}, receivers: [{name: a}]}", &[]).await;
    let rules = "[{alert: Here, expr: 'vector(1)'}, {alert: There, expr: 'vector(1)', labels: {site: us}}]";
    node.set_rule_group("anonymous", &format!("{{name: g, interval: 1s, rules: {rules}}}")).await;
    wait_for(&node, "alerts?search=here", |list| list["total"] == 2).await;

    let site = |op, value| json!({"name": "site", "op": op, "value": value});
    for (selector, names, for_series) in [
        ("{site='eu'}", json!(["Here"]), json!([site("=~", "eu|")])),
        ("{site='us'}", json!(["There"]), json!([site("=", "us")])),
        ("{site=~'e.|us'}", json!(["Here", "There"]), json!([site("=~", "(?:e.|us)|")])),
        ("{site!='eu'}", json!(["There"]), json!([site("!=", "eu"), site("!=", "")])),
        ("{site!=''}", json!(["Here", "There"]), json!([])),
    ] {
        let page = node.data_of("alerting/alerts", &[("match[]", selector)]).await;
        assert_eq!((column(&page["groups"], "/rule/name"), &page["seriesMatchers"][0]), (names, &for_series));
    }
    let without_site = node.data_of("alerting/instances", &[("grouped_as", "site=")]).await;
    assert_eq!(column(&without_site["alerts"], "/labels/alertname"), json!(["Here"]));
    node.assert_rejects("alerting/instances", &[("grouped_as", "site")], "expected name=value").await;

    let sent = wait_for(&node, "alerts?search=There", |_| true).await["alerts"][0].take();
    let fired = sent["startsAt"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond();
    let link = format!("/graph?g0.expr=vector%281%29&g0.tab=1&l.alertname=There&l.site=us&fired={fired}");
    assert!(sent["generatorURL"].as_str().unwrap().ends_with(&link), "{sent}");
    node.stop().await;
}
