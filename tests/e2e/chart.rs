//! The Helm chart on a real API server: installation, scaling, and upgrades from the released chart.

use std::path::Path;
use std::process::Command;

use reqwest::Method;
use serde_json::{Value, json};

use crate::discovery::kubernetes::Cluster;
use crate::discovery::{TIMEOUT, run, send};
use crate::support::{root, tool, until};

const CHART: &str = "deploy/helm/metrolith";
const RELEASED_CHART: &str = "tests/golden/chart_1.tgz";
const EVERY_OPTION: &str = "tests/project/deploy/every_option.yaml";
const OTHER_OPTIONS: &str = "tests/project/deploy/other_options.yaml";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const CORE: &str = "/api/v1/namespaces/default";
const MONITORS: &str = "/apis/monitoring.coreos.com/v1/servicemonitors";

#[tokio::test]
async fn the_chart_installs_scales_and_upgrades() {
    let Some(program) = tool("helm") else { return };
    let Some(cluster) = Cluster::start().await else { return };
    let helm = |arguments: &str| try_helm(&program, &cluster, arguments).unwrap();
    define_service_monitors(&cluster).await;

    helm(&format!("install new {CHART}"));
    assert!(!has_admin_api(&cluster, "new").await);
    helm(&format!("upgrade new {CHART} -f {EVERY_OPTION}"));
    assert!(has_admin_api(&cluster, "new").await);
    let templates = pod_templates(&cluster, "new").await;
    assert_pods_are_admitted(&cluster, &templates).await;
    helm(&format!("upgrade new {CHART} -f {EVERY_OPTION} --set replicas=7,queriers.replicas=4"));
    assert_eq!(pod_templates(&cluster, "new").await, templates, "another template would restart the pods");
    helm(&format!("upgrade new {CHART} --reset-values"));
    assert!(!has_admin_api(&cluster, "new").await);

    helm(&format!("install other {CHART} -f {OTHER_OPTIONS} --set queriers.replicas=1"));
    assert_pods_are_admitted(&cluster, &pod_templates(&cluster, "other").await).await;
    // The server checks a claim only when it is created, not as a template.
    let mut nodes = get(&cluster, &format!("{APPS}/statefulsets/other-metrolith")).await.unwrap();
    let claim = nodes["spec"]["volumeClaimTemplates"][0].take();
    assert_eq!(claim["spec"]["storageClassName"], "fast");
    send(cluster.request(Method::POST, &format!("{CORE}/persistentvolumeclaims")).json(&claim)).await;
    helm(&format!("upgrade other {CHART} -f {OTHER_OPTIONS} --set scraping.rbac=false"));

    helm(&format!("install reused {RELEASED_CHART} --set queriers.replicas=1,scraping.enabled=true"));
    helm(&format!("upgrade reused {CHART} --reuse-values"));
    assert!(has_admin_api(&cluster, "reused").await);

    helm(&format!("install old {RELEASED_CHART}"));
    for (values, is_on) in [("replicas=3", true), ("replicas=5", true), ("config.enable_admin_api=false", false)] {
        helm(&format!("upgrade old {CHART} --set {values}"));
        assert_eq!(has_admin_api(&cluster, "old").await, is_on, "{values}");
    }
}

#[tokio::test]
async fn kubernetes_fills_in_the_cluster_secret_and_upgrades_keep_it() {
    let (Some(program), Some(manager)) = (tool("helm"), tool("kube-controller-manager")) else { return };
    let Some(cluster) = Cluster::start().await else { return };
    let flags = "--kubeconfig=kubeconfig --controllers=serviceaccount-token --service-account-private-key-file=key
                 --leader-elect=false --secure-port=0";
    let _manager = run(&manager, cluster.dir.path(), flags);
    let helm = |arguments: &str| try_helm(&program, &cluster, arguments);
    let secret = || async {
        let secret = get(&cluster, &format!("{CORE}/secrets/metrolith-cluster-secret")).await?;
        secret["data"]["token"].as_str().map(str::to_owned)
    };
    helm(&format!("install metrolith {RELEASED_CHART}")).unwrap();
    helm(&format!("upgrade metrolith {CHART} --reuse-values")).unwrap();
    let first = until("the secret", TIMEOUT, secret).await;
    helm(&format!("upgrade metrolith {CHART} --reset-values --set replicas=5")).unwrap();
    assert_eq!(secret().await, Some(first));

    for (name, file, has_logins) in
        [("tls", "tls_server_config: {cert_file: a, key_file: b}", false), ("users", "basic_auth_users: {a: b}", true)]
    {
        let web = json!({"metadata": {"name": name}, "stringData": {"web.yml": file}});
        send(cluster.request(Method::POST, &format!("{CORE}/secrets")).json(&web)).await;
        let outcome = helm(&format!("upgrade metrolith {CHART} --set service.type=NodePort,web.secret={name}"));
        assert_eq!(outcome.map_err(|error| error.contains("has logins")), if has_logins { Ok(()) } else { Err(true) });
    }
}

fn try_helm(program: &Path, cluster: &Cluster, arguments: &str) -> Result<(), String> {
    let (mut command, home) = (Command::new(program), cluster.dir.path());
    command.env_clear().env("HOME", home).env("KUBECONFIG", home.join("kubeconfig")).current_dir(root());
    let output = command.args(arguments.split(' ')).output().unwrap();
    let failure = || format!("helm {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    output.status.success().then_some(()).ok_or_else(failure)
}

async fn get(cluster: &Cluster, path: &str) -> Option<Value> {
    cluster.request(Method::GET, path).send().await.unwrap().error_for_status().ok()?.json().await.unwrap()
}

async fn has_admin_api(cluster: &Cluster, release: &str) -> bool {
    let map = get(cluster, &format!("{CORE}/configmaps/{release}-metrolith")).await.unwrap();
    map["data"]["metrolith.yaml"].as_str().unwrap().contains("enable_admin_api: true")
}

async fn pod_templates(cluster: &Cluster, release: &str) -> [Value; 2] {
    let nodes = get(cluster, &format!("{APPS}/statefulsets/{release}-metrolith")).await;
    let queriers = get(cluster, &format!("{APPS}/deployments/{release}-metrolith-querier")).await;
    [nodes, queriers].map(|workload| workload.unwrap()["spec"]["template"].take())
}

/// Creates pods as the controllers would, because the server checks a pod more strictly than a template.
async fn assert_pods_are_admitted(cluster: &Cluster, templates: &[Value; 2]) {
    cluster.patch(CORE, json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})).await;
    let mut pods = templates.clone();
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    pods[0]["spec"]["volumes"].as_array_mut().unwrap().push(claim);
    for mut pod in pods {
        pod["metadata"]["generateName"] = json!("pod-");
        send(cluster.request(Method::POST, &format!("{CORE}/pods")).json(&pod)).await;
    }
}

/// Stands in for the Prometheus Operator's definition, and accepts any fields.
async fn define_service_monitors(cluster: &Cluster) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com", "scope": "Namespaced",
            "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    send(cluster.request(Method::POST, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions").json(&definition))
        .await;
    until("the kind ServiceMonitor", TIMEOUT, || get(cluster, MONITORS)).await;
}
