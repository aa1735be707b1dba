//! Tests of the register and the kinds, and the generator of the rules on findings in `deploy/compose/alerts.yml`.
//!
//! *Invariants:* the file changes only with `METROLITH_ALERTS=write`.
//!
//! *Not here:* built-in alerts (`alerting::notify`).

use std::time::Duration;

use super::kinds::{self, Kind, Page};
use super::{Problem, Register, Source};
use metrolith_model::TenantId;

/// For each kind, the `for` and the summary of its rule. A summary with `NODE` makes an alert for each affected node,
/// and one with `INSTANCE` for each reporting node.
const RULES: &[[&str; 3]] = &[
    ["leader_missing", "1m", "a node knows no leader of a group, although a majority answers"],
    ["node_unreachable", "2m", "NODE does not answer the other nodes"],
    ["replicas_missing", "15m", "shards have too few replicas; another failure may stop them"],
    ["replication_low", "5m", "the cluster keeps fewer copies than its settings ask"],
    ["zone_holds_majority", "5m", "losing one zone would stop the cluster"],
    ["network_degraded", "5m", "requests between nodes are slow or lost"],
    ["role_missing", "5m", "no running node has the role compact, or none has the role rule"],
    ["work_unshared", "15m", "only NODE has a scrape job or an Alertmanager"],
    ["work_stopped", "1m", "NODE is down, and no other node has some of its scrape jobs or Alertmanagers"],
    ["releases_differ", "2h", "the nodes run different releases"],
    ["settings_differ", "15m", "settings that must agree differ between nodes"],
    ["configuration_rejected", "5m", "NODE cannot load a configuration or rule file"],
    ["nodes_unauthenticated", "15m", "clients must log in, but any machine can pass for a node"],
    ["clock_wrong", "5m", "the clock of NODE is wrong"],
    ["certificate_expiring", "5m", "a certificate of NODE expires soon"],
    ["certificate_expired", "", "a certificate of NODE has expired"],
    ["disk_full", "1m", "INSTANCE has no disk space for its write-ahead log"],
    ["disk_hung", "1m", "the disk of NODE does not answer"],
    ["disk_low", "5m", "the disk of NODE is nearly full"],
    ["disk_slow", "5m", "the disk of INSTANCE is slow, which delays write acknowledgements"],
    ["snapshots_failing", "", "INSTANCE cannot write snapshots, so its write-ahead log keeps growing"],
    ["writes_refused", "10m", "INSTANCE is overloaded and rejects writes with 503"],
    ["queries_queued", "10m", "queries wait for a free slot on NODE"],
    ["bucket_unavailable", "5m", "INSTANCE cannot use the bucket; samples wait in memory and in the log"],
    ["bucket_degraded", "15m", "the bucket is slow, or fails many requests"],
    ["bucket_at_risk", "5m", "history can be lost with one node, or to a lifecycle rule"],
    ["bucket_versioned", "1h", "the bucket keeps all deleted files"],
    ["flush_backlog", "15m", "INSTANCE cannot write blocks; the backlog is held in memory and in the log"],
    ["catalog_backlog", "15m", "the tables in the bucket lag behind the cluster"],
    ["compaction_backlog", "30m", "compaction fails or does not keep up"],
    ["block_unreadable", "", "a block in the bucket cannot be read; see the logs of INSTANCE for its name"],
    ["table_unreadable", "1m", "a tenant's table cannot be read"],
    ["history_removed", "5m", "a new retention has removed history"],
    ["import_incomplete", "6h", "a part of Prometheus' history is not imported"],
    ["lost_in_recovery", "", "a recovery has lost the state of alerts, or samples to send"],
    ["archive_incomplete", "5m", "a restore from the bucket would lack something"],
    ["restore_incomplete", "1m", "samples or receivers in the archive are not restored"],
    ["tenant_silent", "15m", "a restored tenant notifies and sends nothing"],
    ["backups_stopped", "15m", "the next backup is overdue"],
    ["rules_failing", "5m", "rules fail to evaluate"],
    ["rules_behind", "5m", "rule groups are behind, so their alerts are late"],
    ["rules_misplaced", "5m", "the rule files see none of their metrics, which another tenant has"],
    ["results_incomplete", "15m", "recorded series lack samples that a sender has delivered late"],
    ["notifications_failing", "5m", "alerts do not reach an Alertmanager or a receiver"],
    ["templates_failing", "5m", "a template fails, so a receiver gets default texts"],
    ["scraping_impaired", "5m", "a scrape job has a problem, or scrapes are dropped"],
    ["objects_rejected", "5m", "a monitor or a PrometheusRule is not in effect"],
    ["sending_impaired", "5m", "a destination of remote_write is behind, or loses samples"],
    ["samples_refused", "5m", "pushed samples are refused, and their sender drops them"],
    ["series_refused", "5m", "new series of a metric or a label set are refused"],
    ["series_merged", "5m", "relabelling makes different series equal"],
    ["targets_down", "10m", "over a tenth of the targets of a scrape job are down"],
];

fn path(file: &str) -> String {
    format!("{}/{file}", metrolith_fixtures::root().display())
}

fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap()
}

fn rule(Kind { name, severity, alert, .. }: &Kind) -> String {
    let [_, hold, summary] = RULES.iter().find(|rule| rule[0] == *name).expect(name);
    let series = match (summary.contains("INSTANCE"), summary.contains("NODE")) {
        (true, _) => "without (kind) (metrolith_health_own_finding",
        (_, true) => "by (cluster, namespace, job, node_name) (metrolith_health_finding",
        _ => "by (cluster, namespace, job) (metrolith_health_finding",
    };
    let hold = if hold.is_empty() { String::new() } else { format!("\n        for: {hold}") };
    let summary = summary.replace("INSTANCE", "{{ $labels.instance }}").replace("NODE", "{{ $labels.node_name }}");
    let anchor = alert.to_lowercase();
    format!(
        r#"      - alert: {alert}
        expr: max {series}{{kind="{name}"}}) == 1{hold}
        labels: {{severity: {severity}}}
        annotations:
          summary: "{summary}"
          runbook_url: "{{{{ $externalURL }}}}/runbook#{anchor}"
"#
    )
}

#[test]
fn alerts_yml_has_the_generated_rules() {
    const FILE: &str = "deploy/compose/alerts.yml";
    let (text, begin) = (read(FILE), "# Generated from src/env/problems.\n");
    let (from, to) = (text.find(begin).unwrap() + begin.len(), text.find("      # End of the generated").unwrap());
    let rules = String::from_iter(kinds::ALL.iter().filter(|kind| **kind != kinds::MAJORITY_LOST).map(rule));
    let expected = [&text[..from], &rules, &text[to..]].concat();
    if std::env::var("METROLITH_ALERTS").as_deref() == Ok("write") {
        std::fs::write(path(FILE), &expected).unwrap();
    }
    assert!(read(FILE) == expected, "{FILE} is outdated: run this test with METROLITH_ALERTS=write");
    assert!(read("deploy/compose/majority.yml").contains(r#"{kind="majority_lost"}"#));
}

#[test]
fn every_kind_is_documented_and_every_critical_one_pages() {
    let (runbook, manual) = (read("docs/runbook.md"), read("docs/monitoring.md"));
    for Kind { name, severity, alert, page, .. } in kinds::ALL.iter().chain(kinds::VARIANTS) {
        assert!(runbook.contains(&format!("### {alert}\n\n`{name}`")), "{alert}");
        let has_variant = kinds::VARIANTS.iter().any(|variant| variant.name == *name);
        match page {
            Page::Never => assert!(*severity != kinds::CRITICAL || has_variant, "{name} pages nobody"),
            Page::Finding(_) => assert!(manual.contains(&format!("`{alert}`")), "{alert}"),
            Page::Each { alert: own, .. } => {
                let entry = runbook.split("\n### ").find(|entry| entry.starts_with(&format!("{alert}\n"))).unwrap();
                assert!(manual.contains(&format!("`{own}`")) && entry.contains(own), "{own}");
            }
        }
    }
}

#[test]
fn a_dead_node_is_replaced_before_it_is_removed() {
    let (before, _) = kinds::NODE_UNREACHABLE.action.split_once("cluster remove").unwrap();
    assert!(before.contains("start a node with a new name"), "see docs/clusters.md");
}

/// Each character is a round of 5 s. In `rounds`, a check sees the problem at `x`, and copies the finding at `c`.
/// `e` is an event of 20 s, and `s` the success that ends it. The result has `x` where there is a finding.
fn findings_in(rounds: &str) -> String {
    let (register, kind) = (Register::default(), &kinds::NODE_UNREACHABLE);
    let round = |mark| {
        let (problem, copy) = (Problem::new(kind, "").on("a"), Problem::of_finding(&kind.finding("a", String::new())));
        match mark {
            'x' => register.replace(Source::Verdict, vec![problem]),
            'c' => register.replace(Source::Verdict, Vec::from_iter(copy)),
            'e' => register.report(problem, Duration::from_secs(20)),
            's' => register.end(kind, |_| true),
            _ => register.replace(Source::Verdict, Vec::new()),
        }
        let findings = register.findings(|_| true);
        (0..5).for_each(|_| drop(register.tick(true)));
        if findings.is_empty() { '.' } else { 'x' }
    };
    rounds.chars().map(round).collect()
}

#[test]
fn a_finding_neither_follows_a_blip_nor_flaps() {
    assert_eq!(findings_in("xx..xx..x"), ".........");
    assert_eq!(findings_in("xxxx.x..x"), "..xxxxx..");
    assert_eq!(findings_in("cxxx.."), "xxxxx.", "a change of the leader");
}

#[test]
fn an_event_lapses_unless_it_is_repeated() {
    assert_eq!(["e.......", "e.e.....", "es......"].map(findings_in), ["..xxx...", "..xxxxx.", "........"]);
}

#[test]
fn a_flood_of_one_tenant_is_bounded_and_hides_no_other() {
    let (register, [a, b]) = (Register::default(), ["a", "b"].map(|name| TenantId::new(name).unwrap()));
    for (tenant, metric) in (0..1000).map(|n| (&b, format!("m{n}"))).chain([(&a, "up".to_owned())]) {
        register.report_write(&kinds::SERIES_REFUSED, tenant, &metric, &metric);
    }
    let summary = register.findings(|_| true).remove(0).summary;
    assert!(summary.starts_with("Tenant a: up. Tenant b: m0.") && summary.ends_with("And 96 more."), "{summary}");
}
