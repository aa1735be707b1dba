//! What an object may do. `tests/e2e/discovery/operator.rs` compares targets with those of Prometheus.

use serde_json::Value;

use super::jobs::{Kind, Monitor};
use metrolith_config::Config;
use metrolith_config::scrape::ScrapeConfig;
use metrolith_config::value::SettingValue;
use metrolith_model::{Labels, TenantId};
use metrolith_scrape::job::Job;
use metrolith_scrape::target::Target;

fn job(kind: Kind, namespace: &str, spec: &str) -> Result<ScrapeConfig, String> {
    let mut config = Config::default();
    (config.operator.trusted_namespaces.0, config.operator.tenant_per_namespace) = (vec!["platform".into()], true);
    config.operator.kubelet_service.set("kube-system/stack-kubelet").unwrap();
    let class =
        "[{name: mesh, tlsConfig: {caFile: /ca, insecureSkipVerify: true}, authorization: {credentialsFile: /t},
        metricRelabelings: [{targetLabel: first}], attachMetadata: {node: true}}]";
    config.operator.scrape_classes.set(class).unwrap();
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
        (Kind::ServiceMonitor, "{scrapeClass: mesh, endpoints: [{tlsConfig: {caFile: /other}}]}"),
        (Kind::PodMonitor, "{namespaceSelector: {matchNames: [other]}, podMetricsEndpoints: [{}]}"),
        (Kind::ScrapeConfig, "fileSDConfigs: [{files: [/a.json]}]"),
        (Kind::ScrapeConfig, "httpSDConfigs: [{url: 'http://a', basic_auth: {password_file: /p}}]"),
        (Kind::ScrapeConfig, "kubernetesSDConfigs: [{role: Pod, kubeconfigFile: /k}]"),
        (Kind::ScrapeConfig, "kubernetesSDConfigs: [{role: Node}]"),
        (Kind::ScrapeConfig, "dockerSDConfigs: [{host: 'unix:///docker.sock'}]"),
        (Kind::ScrapeConfig, "dockerSwarmSDConfigs: [{host: 'unix:///docker.sock', role: nodes}]"),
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
        ("scrapeClass: other", "scrapeClass: operator.scrape_classes has no class"),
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

#[test]
fn a_class_fills_in_what_a_monitor_leaves_open() {
    let with = |own| job(Kind::ServiceMonitor, "shop", &format!("{{scrapeClass: mesh, endpoints: [{own}]}}")).unwrap();
    let plain = with("{}");
    assert!(plain.tls_config.insecure_skip_verify && plain.kubernetes_sd_configs[0].attach_metadata.node);
    assert_eq!(plain.authorization.unwrap().credentials_file, Some("/t".into()));
    let own = with(
        "{tlsConfig: {serverName: a}, basicAuth: {username: {name: s, key: u}}, metricRelabelings: [{targetLabel: own}]}",
    );
    assert!(!own.tls_config.insecure_skip_verify && own.authorization.is_none());
    assert_eq!(own.tls_config.ca_file, Some("/ca".into()));
    assert_eq!(Vec::from_iter(own.metric_relabel_configs.iter().map(|rule| &*rule.target_label)), ["first", "own"]);
}

#[test]
fn a_bucket_factor_is_any_quantity() {
    let factor = |text: &str| {
        let spec = format!("{{nativeHistogramMinBucketFactor: {text}, endpoints: [{{}}]}}");
        job(Kind::ServiceMonitor, "shop", &spec).map(|job| job.native_histogram_min_bucket_factor)
    };
    assert_eq!(["1100m", "1000100u", "'1.5'", "2"].map(factor), [1.1, 1.0001, 1.5, 2.0].map(Ok));
    assert!(factor("fine").unwrap_err().contains("expected a quantity"));
}

#[test]
fn a_kubelet_is_one_target_with_the_labels_that_the_operator_gives_it() {
    let spec = "{jobLabel: k8s-app, namespaceSelector: {any: true}, selector: {matchLabels: {k8s-app: kubelet}},
        endpoints: [{port: https-metrics}]}";
    let sources =
        |namespace, spec: &str| job(Kind::ServiceMonitor, namespace, spec).unwrap().kubernetes_sd_configs.len();
    let other = spec.replace("kubelet", "dns");
    assert_eq!([sources("platform", spec), sources("shop", spec), sources("platform", &other)], [2, 1, 1]);
    let job = Job::new(&job(Kind::ServiceMonitor, "platform", spec).unwrap().into()).unwrap();
    let target = |labels: Labels| Target::new(&job, labels.to_builder()).unwrap();
    let node = [("__address__", "a:10250"), ("__meta_kubernetes_node_name", "n"), ("instance", "n")];
    let labels = target(Labels::from_pairs(node)).unwrap().labels;
    assert_eq!(
        ["job", "instance", "node", "namespace", "service", "endpoint"].map(|name| labels.get(name)),
        ["kubelet", "a:10250", "n", "kube-system", "stack-kubelet", "https-metrics"]
    );
    let is_kept = |service| {
        let endpoint = Labels::from_pairs([
            ("__address__", "a:10250"),
            ("__meta_kubernetes_endpoint_port_name", "https-metrics"),
            ("__meta_kubernetes_namespace", "kube-system"),
            ("__meta_kubernetes_service_label_k8s_app", "kubelet"),
            ("__meta_kubernetes_service_labelpresent_k8s_app", "true"),
            ("__meta_kubernetes_service_name", service),
        ]);
        target(endpoint).is_some()
    };
    assert_eq!(["stack-kubelet", "hand-made"].map(is_kept), [false, true]);
}
