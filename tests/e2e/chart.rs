//! The Helm chart on a real API server: installation, scaling, upgrades from the released chart, refusals and drift.

use std::path::Path;
use std::process::Command;

use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::discovery::kubernetes::Cluster;
use crate::discovery::{TIMEOUT, run, send};
use crate::support::{root, tool, until};

const CHART: &str = "deploy/helm/metrolith";
const RELEASED_CHART: &str = "tests/golden/chart_1.tgz";
const EVERY_OPTION: &str = "tests/project/deploy/every_option.yaml";
const OTHER_OPTIONS: &str = "tests/project/deploy/other_options.yaml";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const CORE: &str = "/api/v1/namespaces/default";

#[tokio::test]
async fn the_chart_installs_scales_and_upgrades() {
    let Some(program) = tool("helm") else { return };
    let Some(cluster) = Cluster::start().await else { return };
    let helm = |arguments: &str| try_run(&program, &cluster, arguments).unwrap();
    define_kind(&cluster, "monitoring.coreos.com", "ServiceMonitor").await;
    define_kind(&cluster, "gateway.networking.k8s.io", "HTTPRoute").await;
    define_kind(&cluster, "cert-manager.io", "Certificate").await;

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
    let helm = |arguments: &str| try_run(&program, &cluster, arguments);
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
        assert_eq!(
            outcome.map(drop).map_err(|error| error.contains("has logins")),
            if has_logins { Ok(()) } else { Err(true) }
        );
    }
}

#[tokio::test]
async fn no_tool_scales_a_node_away_or_changes_the_volumes_and_nothing_drifts() {
    let (Some(helm), Some(kubectl)) = (tool("helm"), tool("kubectl")) else { return };
    let Some(cluster) = Cluster::start().await else { return };
    let helm = |arguments: &str| try_run(&helm, &cluster, arguments);
    let kubectl = |arguments: &str| try_run(&kubectl, &cluster, arguments);
    let file = cluster.dir.path().join("rendered.yaml");
    // As Argo CD does, but without storing anything.
    let apply = |values: &str| {
        std::fs::write(&file, helm(&format!("template metrolith {CHART} --set {values}")).unwrap()).unwrap();
        let flags = "--server-side --force-conflicts --dry-run=server --show-managed-fields -o json";
        kubectl(&format!("apply {flags} -f {}", file.display()))
    };
    let scale = |count: u32| kubectl(&format!("scale statefulset metrolith --dry-run=server --replicas={count}"));
    let upgrade = |values: &str| helm(&format!("upgrade metrolith {CHART} --dry-run=server --set {values}"));
    let refuses = |outcome: Result<String, String>, reason: &str| outcome.is_err_and(|error| error.contains(reason));

    let options = "operator.enabled=true,queriers.replicas=1,queriers.maxReplicas=2,backup.to=s3://b,\
                   config.enable_admin_api=true,web.secret=web,ingress.enabled=true,ingress.hosts={a}";
    let applied: Value = serde_json::from_str(&apply(options).unwrap()).unwrap();
    let rendered: Vec<Value> = serde_saphyr::from_multiple(&std::fs::read_to_string(&file).unwrap()).unwrap();
    assert_eq!(applied["items"].as_array().unwrap().len(), rendered.len());
    for (mut object, live) in rendered.into_iter().zip(applied["items"].as_array().unwrap()) {
        object.as_object_mut().unwrap().remove("metadata");
        let owned = &live["metadata"]["managedFields"][0]["fieldsV1"];
        assert_no_drift(&format!("{} {}", live["kind"], live["metadata"]["name"]), &object, live, owned);
    }

    helm(&format!("install metrolith {CHART}")).unwrap();
    for number in 0..3 {
        set_pod(&cluster, number, true).await;
    }
    let (steps, larger) = ("metrolith cluster drain", "--cascade=orphan");
    until("the policy on replicas", TIMEOUT, || async { refuses(scale(2), steps).then_some(()) }).await;
    until("the policy on volumes", TIMEOUT, || async { refuses(apply("storage.size=1T"), larger).then_some(()) }).await;
    assert!(refuses(apply("replicas=1"), steps));
    assert!(refuses(upgrade("replicas=1,rollout.guard=false"), "cluster remove metrolith-1 metrolith-2"));
    for (values, reason) in [
        ("storage.size=53687091201", larger),
        ("storage.size=0.001Ei", larger),
        ("storage.size=50G", "cannot shrink"),
        ("storage.className=fast", "cannot change its class"),
    ] {
        assert!(refuses(upgrade(values), reason), "{values}: {:?}", upgrade(values).err());
    }

    for count in [0, 3, 5] {
        scale(count).unwrap();
    }
    for same in ["52428800Ki", "0.048828125Ti", "53687091.2k", "53687091200000m", "5.36870912e10", "53687091200"] {
        upgrade(&format!("storage.size={same}")).unwrap();
    }
    apply("storage.size=51200Mi").unwrap();
    // A node that was removed is not ready.
    set_pod(&cluster, 2, false).await;
    until("the removal to count", TIMEOUT, || async { scale(2).ok() }).await;
    upgrade("replicas=2,rollout.guard=false").unwrap();
    assert!(refuses(scale(1), steps));

    kubectl("delete statefulset metrolith").unwrap();
    assert!(refuses(apply("replicas=1"), steps), "a new StatefulSet would adopt the pods, and delete one");
    helm("uninstall metrolith").unwrap();
}

/// Runs Helm or kubectl, and returns what it prints.
fn try_run(program: &Path, cluster: &Cluster, arguments: &str) -> Result<String, String> {
    let (mut command, home) = (Command::new(program), cluster.dir.path());
    command.env_clear().env("HOME", home).env("KUBECONFIG", home.join("kubeconfig")).current_dir(root());
    let output = command.args(arguments.split(' ')).output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(format!("{arguments}: {}", String::from_utf8_lossy(&output.stderr))),
    }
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

/// Stands in for another project's definition, and accepts any fields.
async fn define_kind(cluster: &Cluster, group: &str, kind: &str) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let plural = format!("{}s", kind.to_lowercase());
    // Groups below k8s.io need this annotation.
    let annotations = json!({"api-approved.kubernetes.io": "unapproved, a stand-in"});
    let definition = json!({
        "metadata": {"name": format!("{plural}.{group}"), "annotations": annotations},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    send(cluster.request(Method::POST, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions").json(&definition))
        .await;
    let path = format!("/apis/{group}/v1/{plural}");
    until(kind, TIMEOUT, || get(cluster, &path)).await;
}

/// Creates or updates a pod of the release `metrolith`, as the controller and a kubelet would.
async fn set_pod(cluster: &Cluster, number: u32, is_ready: bool) {
    let name = format!("metrolith-{number}");
    if get(cluster, &format!("{CORE}/pods/{name}")).await.is_none() {
        let labels = json!({"app.kubernetes.io/name": "metrolith", "statefulset.kubernetes.io/pod-name": name});
        let spec = json!({"containers": [{"name": "metrolith", "image": "metrolith"}]});
        let pod = json!({"metadata": {"name": name, "labels": labels}, "spec": spec});
        send(cluster.request(Method::POST, &format!("{CORE}/pods")).json(&pod)).await;
    }
    let ready = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }});
    cluster.patch(&format!("{CORE}/pods/{name}/status"), json!({"status": {"conditions": [ready]}})).await;
}

/// Asserts that the API server keeps `rendered` as it is. It may add a field only where that field has its own owner,
/// which `owned` tells in the form of `managedFields`.
fn assert_no_drift(path: &str, rendered: &Value, live: &Value, owned: &Value) {
    let parts = owned.as_object().filter(|parts| !parts.is_empty());
    match (rendered, live, parts) {
        (Value::Object(fields), _, Some(_)) => {
            for (name, field) in fields {
                assert_no_drift(&format!("{path}.{name}"), field, &live[name], &owned[format!("f:{name}")]);
            }
        }
        (Value::Array(items), Value::Array(live_items), Some(parts)) if items.len() == live_items.len() => {
            for (item, live) in items.iter().zip(live_items) {
                let is_its_key = |key: &str| {
                    let key: Map<String, Value> = serde_json::from_str(key).unwrap();
                    key.iter().all(|(name, value)| live[name] == *value)
                };
                let owned = parts.iter().find(|(key, _)| key.strip_prefix("k:").is_some_and(is_its_key));
                assert_no_drift(path, item, live, owned.map_or(&Value::Null, |(_, owned)| owned));
            }
        }
        _ => assert_eq!(rendered, live, "{path}"),
    }
}
