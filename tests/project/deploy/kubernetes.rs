//! The Kubernetes manifests: selectors, ports, probes, and that the pods form one cluster.

use std::collections::BTreeMap;
use std::process::Command;

use metrolith::config::quantity::Quantity;
use metrolith::config::{ByteSize, Config};
use serde_json::{Value, json};

use super::*;

/// The maximum shutdown time after SIGTERM, in seconds (docs/operations.md).
const SHUTDOWN_SECONDS: u64 = 30;

/// The kinds in use, with their API versions and required fields.
const KINDS: [(&str, &str, &[&str]); 8] = [
    ("ServiceAccount", "v1", &[]),
    ("Secret", "v1", &["/type"]),
    ("Service", "v1", &["/spec/selector", "/spec/ports"]),
    (
        "StatefulSet",
        "apps/v1",
        &["/spec/serviceName", "/spec/selector/matchLabels", "/spec/template/metadata/labels", "/spec/template/spec"],
    ),
    ("PodDisruptionBudget", "policy/v1", &["/spec/selector/matchLabels"]),
    ("NetworkPolicy", "networking.k8s.io/v1", &["/spec/podSelector", "/spec/policyTypes"]),
    ("ValidatingAdmissionPolicy", "admissionregistration.k8s.io/v1", &["/spec/validations"]),
    ("ValidatingAdmissionPolicyBinding", "admissionregistration.k8s.io/v1", &["/spec/policyName", "/spec/paramRef"]),
];

/// Returns all manifests by kind and name, checking their required fields.
fn manifests() -> BTreeMap<(String, String), Value> {
    let kustomization = yaml("kubernetes/kustomization.yaml").remove(0);
    let mut found = BTreeMap::new();
    for file in strings(&kustomization, "/resources") {
        for manifest in yaml(&format!("kubernetes/{file}")) {
            let (kind, name) = (string(&manifest, "/kind").to_owned(), string(&manifest, "/metadata/name").to_owned());
            let known = KINDS.iter().find(|(known, ..)| *known == kind).unwrap_or_else(|| panic!("{file}: {kind}"));
            assert_eq!(string(&manifest, "/apiVersion"), known.1, "{file}");
            for required_field in known.2 {
                at(&manifest, required_field);
            }
            assert!(found.insert((kind, name), manifest).is_none(), "{file} repeats an object");
        }
    }
    found
}

#[test]
fn manifests_match_the_kubernetes_schemas() {
    let Some(validate) = support::tool("kubernetes-validate") else { return };
    let kustomization = yaml("kubernetes/kustomization.yaml").remove(0);
    for file in strings(&kustomization, "/resources") {
        let output = Command::new(&validate).arg("--strict").arg(path(&format!("kubernetes/{file}"))).output().unwrap();
        let printed = [output.stdout, output.stderr].map(|printed| String::from_utf8(printed).unwrap()).concat();
        assert!(output.status.success() && printed.contains("passed"), "{file}: {printed}");
    }
}

fn get(kind: &str, name: &str) -> Value {
    manifests().remove(&(kind.to_owned(), name.to_owned())).unwrap_or_else(|| panic!("no {kind} {name}"))
}

fn stateful_set() -> Value {
    get("StatefulSet", "metrolith")
}

fn container(stateful_set: &Value) -> &Value {
    let containers = list(stateful_set, "/spec/template/spec/containers");
    assert_eq!(containers.len(), 1);
    &containers[0]
}

/// Returns the configuration of the pod with this ordinal and zone.
fn pod(stateful_set: &Value, number: u64, zone: &str) -> Config {
    let name = format!("{}-{number}", string(stateful_set, "/metadata/name"));
    let mut env = BTreeMap::new();
    for variable in list(container(stateful_set), "/env").iter().filter(|variable| variable["value"].is_null()) {
        let value = match string(variable, "/valueFrom/fieldRef/fieldPath") {
            "metadata.name" => name.as_str(),
            "metadata.labels['topology.kubernetes.io/zone']" => zone,
            other => panic!("{other}"),
        };
        env.insert(string(variable, "/name").to_owned(), value);
    }
    let mut arguments = strings(container(stateful_set), "/args");
    for argument in &mut arguments {
        for (variable, value) in &env {
            *argument = argument.replace(&format!("$({variable})"), value);
        }
        assert!(!argument.contains("$("), "{argument}: no such variable");
    }
    load_config(&arguments, Some("kubernetes/metrolith.yaml"))
}

#[test]
fn uncommenting_the_tls_lines_enables_tls() {
    let config = text("kubernetes/metrolith.yaml").replace("# grpc_tls: ", "grpc_tls: ");
    let (stateful_set, file) = (
        text("kubernetes/statefulset.yaml").replace("# - {name: tls, ", "- {name: tls, "),
        tempfile::NamedTempFile::new().unwrap(),
    );
    std::fs::write(&file, config).unwrap();
    let tls = Config::load(Some(file.path()), &|_| None, &[]).unwrap().config.grpc_tls;
    let stateful_set: Value = serde_saphyr::from_str(&stateful_set).unwrap();
    let find_tls = |list: &[Value]| list.iter().find(|item| item["name"] == "tls").cloned().unwrap();
    let mount = find_tls(list(container(&stateful_set), "/volumeMounts"));
    assert!(at(&find_tls(list(&stateful_set, "/spec/template/spec/volumes")), "/secret/secretName").is_string());
    for (path, key) in [(tls.cert_file, "tls.crt"), (tls.key_file, "tls.key"), (tls.ca_file, "ca.crt")] {
        assert_eq!(path, format!("{}/{key}", string(&mount, "/mountPath")));
    }
}

#[test]
fn every_selector_selects_the_pods() {
    let labels = at(&stateful_set(), "/spec/template/metadata/labels").clone();
    for ((kind, name), manifest) in manifests() {
        let selector = match kind.as_str() {
            "Service" => "/spec/selector",
            "NetworkPolicy" => "/spec/podSelector/matchLabels",
            "ValidatingAdmissionPolicy" | "ServiceAccount" | "Secret" => continue,
            "ValidatingAdmissionPolicyBinding" if name == "metrolith-replicas" => "/spec/paramRef/selector/matchLabels",
            "ValidatingAdmissionPolicyBinding" => "/spec/matchResources/objectSelector/matchLabels",
            _ => "/spec/selector/matchLabels",
        };
        assert_eq!(at(&manifest, selector), &labels, "{kind} {name}");
    }
    let stateful_set = stateful_set();
    let spec = at(&stateful_set, "/spec/template/spec");
    let anti_affinity = "/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/0";
    assert_eq!(at(spec, &format!("{anti_affinity}/labelSelector/matchLabels")), &labels);
    assert_eq!(string(spec, &format!("{anti_affinity}/topologyKey")), "kubernetes.io/hostname");
    let spread = at(spec, "/topologySpreadConstraints/0");
    assert_eq!(at(spread, "/labelSelector/matchLabels"), &labels);
    assert_eq!((string(spread, "/topologyKey"), at(spread, "/maxSkew")), ("topology.kubernetes.io/zone", &json!(1)));
}

#[test]
fn the_pods_form_one_cluster_and_an_added_pod_joins_it() {
    let stateful_set = stateful_set();
    let replicas = at(&stateful_set, "/spec/replicas").as_u64().unwrap();
    let nodes: Vec<Config> = (0..replicas).map(|n| pod(&stateful_set, n, "a")).collect();
    assert_one_cluster(&nodes);
    let service = string(&stateful_set, "/spec/serviceName");
    for node in &nodes {
        let (host, port) = node.grpc_advertise.split_once(':').unwrap();
        assert_eq!((host, port), (format!("{}.{service}", node.node_name).as_str(), "9095"));
    }
    let added = pod(&stateful_set, replicas, "b");
    assert!(added.join == nodes[0].join && !added.join.contains(&added.grpc_advertise), "it must only join");
    assert_eq!((added.zone.as_str(), pod(&stateful_set, 0, "").zone.as_str()), ("b", ""), "the zone may be empty");
}

#[test]
fn pods_find_each_other_before_they_are_ready_and_all_start_at_once() {
    let stateful_set = stateful_set();
    let peers = get("Service", string(&stateful_set, "/spec/serviceName"));
    assert_eq!(at(&peers, "/spec/clusterIP"), "None");
    assert_eq!(at(&peers, "/spec/publishNotReadyAddresses"), true);
    assert_eq!(at(&stateful_set, "/spec/podManagementPolicy"), "Parallel");
    let budget = get("PodDisruptionBudget", "metrolith");
    assert_eq!(at(&budget, "/spec/maxUnavailable"), 1);
}

#[test]
fn ports_have_the_same_names_everywhere() {
    let stateful_set = stateful_set();
    let ports: BTreeMap<String, u64> = list(container(&stateful_set), "/ports")
        .iter()
        .map(|port| (string(port, "/name").to_owned(), at(port, "/containerPort").as_u64().unwrap()))
        .collect();
    assert_eq!(ports, BTreeMap::from([("http".to_owned(), PORTS[0]), ("grpc".to_owned(), PORTS[1])]));
    for (service, name) in [("metrolith", "http"), ("metrolith-peers", "grpc")] {
        let service = get("Service", service);
        let port = &list(&service, "/spec/ports")[0];
        assert_eq!((string(port, "/targetPort"), at(port, "/port").as_u64()), (name, Some(ports[name])));
    }
    let policy = get("NetworkPolicy", "metrolith");
    let mut open = BTreeMap::new();
    for rule in list(&policy, "/spec/ingress") {
        open.insert(string(rule, "/ports/0/port").to_owned(), rule.get("from").is_some());
    }
    assert_eq!(
        open,
        BTreeMap::from([("http".to_owned(), false), ("grpc".to_owned(), true)]),
        "each port, and whether its sources are restricted"
    );
    assert_eq!(string(&stateful_set, "/spec/template/metadata/annotations/prometheus.io~1port"), PORTS[0].to_string());
}

#[test]
fn probes_use_existing_routes_and_the_grace_period_covers_shutdown() {
    let stateful_set = stateful_set();
    let container = container(&stateful_set);
    let expected = [("startupProbe", "/-/healthy"), ("livenessProbe", "/-/healthy"), ("readinessProbe", "/-/ready")];
    for (probe, page) in expected {
        let get = at(container, &format!("/{probe}/httpGet"));
        assert_eq!((string(get, "/path"), string(get, "/port")), (page, "http"), "{probe}");
        assert_is_route(page);
    }
    let number = |pointer: &str| at(container, pointer).as_u64().unwrap();
    let timeout = number("/startupProbe/periodSeconds") * number("/startupProbe/failureThreshold");
    assert!(timeout >= 600, "the startup probe must allow for waiting to join: {timeout} s");
    let grace = at(&stateful_set, "/spec/template/spec/terminationGracePeriodSeconds").as_u64().unwrap();
    assert!(grace >= number("/lifecycle/preStop/sleep/seconds") + SHUTDOWN_SECONDS + 10, "{grace} s");
}

#[test]
fn pods_are_unprivileged_and_keep_data_on_their_volume() {
    let stateful_set = stateful_set();
    let (spec, container) = (at(&stateful_set, "/spec/template/spec"), container(&stateful_set));
    let pod = at(spec, "/securityContext");
    assert_eq!(at(pod, "/runAsNonRoot"), true);
    for id in ["/runAsUser", "/runAsGroup", "/fsGroup"] {
        assert_eq!(at(pod, id).as_u64(), Some(USER), "{id} is the user of the image");
    }
    assert_eq!(at(pod, "/seccompProfile/type"), "RuntimeDefault");
    assert_eq!(at(spec, "/automountServiceAccountToken"), false);
    let security = at(container, "/securityContext");
    assert_eq!(
        (at(security, "/allowPrivilegeEscalation"), at(security, "/readOnlyRootFilesystem")),
        (&json!(false), &json!(true))
    );
    assert_eq!(at(security, "/capabilities/drop"), &json!(["ALL"]));

    let mounts: BTreeMap<&str, &str> =
        list(container, "/volumeMounts").iter().map(|m| (string(m, "/name"), string(m, "/mountPath"))).collect();
    let claim = &list(&stateful_set, "/spec/volumeClaimTemplates")[0];
    assert_eq!(mounts[string(claim, "/metadata/name")], DATA);
    let volume = at(spec, "/volumes/0");
    let file = strings(container, "/args").iter().find_map(|a| a.strip_prefix("--config=").map(str::to_owned)).unwrap();
    let kustomization = yaml("kubernetes/kustomization.yaml").remove(0);
    let generated = at(&kustomization, "/configMapGenerator/0");
    assert_eq!(string(volume, "/configMap/name"), string(generated, "/name"));
    assert_eq!(file, format!("{}/{}", mounts[string(volume, "/name")], string(generated, "/files/0")));
    let image = at(&kustomization, "/images/0");
    let (name, tag) = string(container, "/image").split_once(':').unwrap();
    assert_eq!((string(image, "/name"), string(image, "/newTag"), tag), (name, tag, env!("CARGO_PKG_VERSION")));
}

#[test]
fn memory_and_disk_cover_the_configured_limits() {
    let stateful_set = stateful_set();
    let size = |pointer: &str, object: &Value| Quantity::parse(string(object, pointer)).unwrap().to_u64().unwrap();
    let node = pod(&stateful_set, 0, "a");
    let memory = size("/resources/limits/memory", container(&stateful_set));
    assert!(memory >= max_memory_usage(&node) + ByteSize::mib(512).0, "{memory} bytes of memory");
    let disk = size("/spec/resources/requests/storage", &list(&stateful_set, "/spec/volumeClaimTemplates")[0]);
    assert!(disk >= 2 * max_disk_usage(&node), "{disk} bytes of disk");
}
