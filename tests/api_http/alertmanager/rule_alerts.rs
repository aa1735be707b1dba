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
    let own = node.data_of("alerting/instances", &[("search", "There")]).await;
    let fingerprint = own["alerts"][0]["fingerprint"].as_str().unwrap();
    let link = format!("/graph?g0.expr=vector%281%29&g0.tab=1&alert={fingerprint}&fired={fired}");
    assert!(sent["generatorURL"].as_str().unwrap().ends_with(&link), "{sent}");
    let fired = sent["startsAt"].as_str().unwrap();
    let past = async |id| node.data_of("alerting/past_alert", &[("fingerprint", id), ("fired", fired)]).await;
    // The series of a rule are written after its alerts are sent.
    for _ in 0..600 {
        if past(fingerprint).await["labels"].is_object() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(past(fingerprint).await["labels"], json!({"alertname": "There", "site": "us"}));
    assert_eq!(past("1").await["labels"], json!(null));
    node.assert_rejects("alerting/past_alert", &[("fingerprint", fingerprint)], "is missing").await;
    node.stop().await;
}
