//! What an object may do. `tests/e2e/discovery/operator.rs` compares targets with those of Prometheus.

use serde_json::Value;

use super::jobs::{Kind, Monitor};
use crate::config::Config;
use crate::config::scrape::ScrapeConfig;
use crate::model::{Labels, TenantId};
use crate::scrape::job::Job;
use crate::scrape::target::Target;

fn job(kind: Kind, namespace: &str, spec: &str) -> Result<ScrapeConfig, String> {
    let mut config = Config::default();
    (config.operator.trusted_namespaces.0, config.operator.tenant_per_namespace) = (vec!["platform".into()], true);
    let monitor = Monitor { kind, namespace, name: "m", tenant: &TenantId::new(namespace).unwrap(), config: &config };
    let mut lookup =
        |plural: &str, name: &str, key: &str| Ok((name == "s").then(|| format!("${{HOME}} {plural} {key}")));
    monitor.jobs(&serde_saphyr::from_str::<Value>(spec).unwrap(), &mut lookup).map(|mut jobs| jobs.remove(0))
}

#[test]
fn only_a_trusted_namespace_uses_what_the_node_has() {
    for (kind, spec) in [
        (Kind::ServiceMonitor, "endpoints: [{bearerTokenFile: /token}]"),
        (Kind::ServiceMonitor, "endpoints: [{tlsConfig: {caFile: /ca}}]"),
        (Kind::PodMonitor, "{namespaceSelector: {matchNames: [other]}, podMetricsEndpoints: [{}]}"),
        (Kind::ScrapeConfig, "fileSDConfigs: [{files: [/a.json]}]"),
        (Kind::ScrapeConfig, "httpSDConfigs: [{url: 'http://a', basic_auth: {password_file: /p}}]"),
        (Kind::ScrapeConfig, "kubernetesSDConfigs: [{role: Pod, kubeconfigFile: /k}]"),
        (Kind::ScrapeConfig, "kubernetesSDConfigs: [{role: Node}]"),
        (Kind::ScrapeConfig, "dockerSDConfigs: [{host: 'unix:///docker.sock'}]"),
        (Kind::ScrapeConfig, "ec2SDConfigs: [{region: a, roleARN: b}]"),
    ] {
        assert_eq!(job(kind, "platform", spec).err(), None, "{spec}");
        assert!(job(kind, "shop", spec).unwrap_err().contains("operator.trusted_namespaces"), "{spec}");
    }
    let everywhere = job(Kind::ServiceMonitor, "shop", "{namespaceSelector: {any: true}, endpoints: [{}]}").unwrap();
    assert_eq!(everywhere.kubernetes_sd_configs[0].namespaces.names, ["shop"]);
    let is_kept = |namespace| {
        let config =
            job(Kind::ScrapeConfig, namespace, "relabelings: [{targetLabel: __unix_socket__, replacement: /s}]");
        let labels = Labels::from_pairs([("__address__", "a:1")]).to_builder();
        Target::new(&Job::new(&config.unwrap().into()).unwrap(), labels).unwrap().is_some()
    };
    assert_eq!(["platform", "shop"].map(is_kept), [true, false]);
}

#[test]
fn secrets_stay_text_and_empty_references_are_none() {
    let spec = "endpoints: [{basicAuth: {username: {name: s, key: u}, password: {name: gone, key: p, optional: true}},
        bearerTokenSecret: {key: ''}, tlsConfig: {ca: {configMap: {name: s, key: ca}}, cert: {}}, enableHttp2: false}]";
    let job = job(Kind::ServiceMonitor, "shop", spec).unwrap();
    assert_eq!((&*job.job_name, &*job.tenant, job.enable_http2), ("serviceMonitor/shop/m/0", "shop", false));
    assert_eq!([job.basic_auth.unwrap().username, job.tls_config.ca], ["${HOME} secrets u", "${HOME} configmaps ca"]);
}

#[test]
fn an_error_names_the_field() {
    for (fields, expected) in [
        ("tenant: other", "unknown field \"tenant\""),
        ("authorization: {credentials: {name: gone, key: k}}", "authorization: credentials: there is no Secret"),
        ("bearerTokenSecret: {name: s, key: k, namespace: b}", "bearerTokenSecret: expected the name and a key"),
        ("interval: 5s, scrapeTimeout: 6s", "scrape_timeout 6s is greater"),
        ("relabelings: [{action: Keep, regex: '('}]", "relabel_configs: rule 1: regex"),
    ] {
        let error = job(Kind::ServiceMonitor, "platform", &format!("endpoints: [{{}}, {{{fields}}}]")).unwrap_err();
        assert!(error.starts_with(&format!("endpoints[1]: {expected}")), "{error}");
    }
}
