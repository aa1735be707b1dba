//! The Helm chart: its default output equals `deploy/kubernetes`, and its settings are valid.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Output};

use metrolith::config::operator;
use serde_json::{Value, json};

use super::*;

fn helm(arguments: &[&str]) -> Option<Output> {
    let helm = support::tool("helm")?;
    Some(Command::new(helm).args(arguments).output().unwrap())
}

/// The objects of a release, by kind and name.
fn objects(values: &[&str]) -> Option<BTreeMap<(String, String), Value>> {
    let chart = path("helm/metrolith");
    let rendered = helm(&[&["template", "metrolith", chart.to_str().unwrap()], values].concat())?;
    assert!(rendered.status.success(), "{}", String::from_utf8_lossy(&rendered.stderr));
    let text = String::from_utf8(rendered.stdout).unwrap();
    let documents = text.split("\n---\n").filter(|part| part.contains("kind:"));
    let objects = documents.map(|part| serde_saphyr::from_str(part.trim_start_matches("---\n")).unwrap());
    Some(objects.map(|object: Value| (key(&object), object)).collect())
}

fn key(object: &Value) -> (String, String) {
    (string(object, "/kind").to_owned(), string(object, "/metadata/name").to_owned())
}

/// Returns the configuration of a release's pods.
fn config(objects: &BTreeMap<(String, String), Value>) -> Config {
    let map = &objects[&("ConfigMap".to_owned(), "metrolith".to_owned())];
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, string(map, "/data/metrolith.yaml")).unwrap();
    Config::load(Some(file.path()), &|_| None, &[]).unwrap().config
}

#[test]
fn the_chart_renders_the_plain_manifests() {
    let Some(rendered) = objects(&["-n", "ops", "--set", "image.repository=metrolith"]) else { return };
    let kustomization = yaml("kubernetes/kustomization.yaml").remove(0);
    let files = strings(&kustomization, "/resources");
    let manifests: Vec<Value> = files.iter().flat_map(|file| yaml(&format!("kubernetes/{file}"))).collect();
    assert_eq!(rendered.len(), manifests.len() + 3, "plus the ConfigMap, and the policy on it with its binding");
    for manifest in manifests {
        let (kind, name) = key(&manifest);
        if kind.starts_with("ValidatingAdmissionPolicy") {
            // These belong to no namespace, so the chart names its own in them.
            let mut spec = rendered[&(kind, format!("ops.{name}"))]["spec"].clone();
            if let Some(namespaces) = spec.pointer_mut("/matchResources/namespaceSelector") {
                assert_eq!(namespaces["matchLabels"]["kubernetes.io/metadata.name"], "ops");
                *namespaces = json!({});
                assert_eq!(spec["policyName"], format!("ops.{name}"));
                spec["policyName"] = name.into();
            }
            assert_eq!(spec, manifest["spec"]);
            continue;
        }
        let mut object = rendered[&(kind, name)].clone();
        let annotations = object.pointer_mut("/spec/template/metadata/annotations");
        if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
            assert!(annotations.remove("checksum/config").is_some());
        }
        assert_eq!(object, manifest);
    }
    let file = Config::load(Some(&path("kubernetes/metrolith.yaml")), &|_| None, &[]).unwrap().config;
    assert_eq!(config(&rendered).to_yaml(), file.to_yaml());
}

#[test]
fn settings_secrets_and_sizes_come_from_the_values() {
    let values =
        ["replicas=5", "tlsSecret=certs", "config.limits.retention=400d", "config.overrides.team.retention=30d"];
    let values: Vec<&str> = values.iter().flat_map(|value| ["--set", value]).collect();
    let Some(rendered) = objects(&values) else { return };
    let config = config(&rendered);
    assert_eq!(config.join.split(',').count(), 5);
    assert_eq!(config.grpc_tls.cert_file, "/etc/metrolith-tls/tls.crt");
    assert_eq!((config.limits.retention.as_secs(), config.overrides.len()), (400 * 86_400, 1));
    let stateful_set = &rendered[&("StatefulSet".to_owned(), "metrolith".to_owned())];
    assert_eq!(string(stateful_set, "/spec/template/spec/volumes/1/secret/secretName"), "certs");
}

#[test]
fn only_settings_that_cannot_be_reloaded_restart_the_pods() {
    let pods = |values: &str| {
        let release = objects(&["--set", values])?;
        Some(release[&("StatefulSet".to_owned(), "metrolith".to_owned())]["spec"]["template"].clone())
    };
    let Some(usual) = pods("rules.a=x") else { return };
    for (values, restarts) in [
        ("replicas=1,queriers.replicas=2", false),
        ("rules.a=y,rules.b=z", false),
        ("config.limits.retention=1d,config.log.level=debug,config.query.slow_log_threshold=1s", false),
        ("config.remote_read[0].url=http://far/api/v1/read", false),
        ("storage.size=1.5T,extraObjects[0].kind=A,extraObjects[0].metadata.name=a", false),
        ("config.shards=8", true),
        ("config.log.format=text", true),
        ("config.query.lookback_delta=1m", true),
        ("config.of_a_later_release=1", true),
    ] {
        assert_eq!(pods(values).unwrap() != usual, restarts, "{values}");
    }
}

#[test]
fn the_chart_lists_exactly_the_settings_that_a_reload_applies() {
    let listed = strings(&yaml("helm/metrolith/reloadable.yaml")[0], "/settings");
    let source = include_str!("../../../src/config/live.rs");
    let (_, rest) = source.split_once("// Only these settings are reloadable.").unwrap();
    let (assignments, _) = rest.split_once("let ").unwrap();
    let words = assignments.split(|c: char| !c.is_alphanumeric() && !"._".contains(c));
    let mut applied: BTreeSet<&str> = words.filter_map(|word| word.strip_prefix("effective.")).collect();
    assert!(applied.remove("scraping"), "this field holds several sections of the file");
    let parser = include_str!("../../../src/config/file.rs").lines();
    let sections = parser.filter_map(|line| line.split_once(" => self.scraping."));
    applied.extend(sections.map(|(key, _)| key.trim().trim_matches('"')));
    assert_eq!(listed, Vec::from_iter(applied));
}

#[test]
fn a_route_leads_to_the_service_and_has_the_defaults_of_its_kind() {
    let route = "httpRoute.enabled=true,httpRoute.parentRefs[0].name=public,web.secret=web";
    let Some(release) = objects(&["--set", route, "--set", "config.external_url=https://a.test/store/"]) else {
        return;
    };
    let expected = json!({
        "parentRefs": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}],
        "rules": [{
            "matches": [{"path": {"type": "PathPrefix", "value": "/store"}}],
            "backendRefs": [{"group": "", "kind": "Service", "name": "metrolith", "port": PORTS[0], "weight": 1}],
        }],
    });
    assert_eq!(release[&("HTTPRoute".to_owned(), "metrolith".to_owned())]["spec"], expected);
}

#[test]
fn the_pods_mount_a_certificate_from_a_ca_of_their_own_or_from_the_named_issuer() {
    let Some(release) = objects(&["--set", "certificate.enabled=true"]) else { return };
    let spec = |kind: &str, name: &str| &release[&(kind.to_owned(), name.to_owned())]["spec"];
    let certificate = spec("Certificate", "metrolith");
    let volumes = list(spec("StatefulSet", "metrolith"), "/template/spec/volumes");
    assert_eq!(volumes.last().unwrap()["secret"]["secretName"], certificate["secretName"]);
    assert!(volumes.iter().any(|volume| volume["name"] == "cluster"), "a rollout to TLS needs the secret");
    assert!(strings(certificate, "/dnsNames").contains(&config(&release).grpc_tls.server_name));
    let authority = spec("Certificate", "metrolith-ca");
    assert_eq!(spec("Issuer", string(certificate, "/issuerRef/name"))["ca"]["secretName"], authority["secretName"]);
    assert!(spec("Issuer", string(authority, "/issuerRef/name"))["selfSigned"].is_object());

    let named = objects(&["--set", "certificate.enabled=true,certificate.issuerRef.name=own"]).unwrap();
    let issued = named.values().filter(|object| object["apiVersion"] == "cert-manager.io/v1");
    let issuers: Vec<&Value> = issued.map(|object| &object["spec"]["issuerRef"]).collect();
    assert_eq!(issuers, [&json!({"group": "cert-manager.io", "kind": "Issuer", "name": "own"})]);
}

#[test]
fn only_an_extra_object_that_is_a_text_is_a_template() {
    let values = path("../tests/project/deploy/every_option.yaml");
    let Some(release) = objects(&["-f", values.to_str().unwrap()]) else { return };
    let map = |name: &str| &release[&("ConfigMap".to_owned(), name.to_owned())];
    assert_eq!(map("plain")["data"]["summary"], "{{ $labels.job }} is down");
    assert!(map("metrolith-templated").is_object());
}

#[test]
fn a_single_node_joins_nobody_and_its_queriers_join_it() {
    let Some(release) = objects(&["--set", "replicas=1,queriers.replicas=1"]) else { return };
    assert_eq!(config(&release).join, "");
    let map = &release[&("ConfigMap".to_owned(), "metrolith".to_owned())];
    assert!(string(map, "/data/querier.yaml").contains("join: metrolith-0.metrolith-peers:9095\n"));
}

#[test]
fn the_values_for_the_api_server_turn_on_every_option() {
    let tried =
        ["every_option", "other_options"].map(|name| yaml(&format!("../tests/project/deploy/{name}.yaml")).remove(0));
    let mut options = vec![(String::new(), yaml("helm/metrolith/values.yaml").remove(0))];
    while let Some((pointer, default)) = options.pop() {
        // The chart passes these on as a whole.
        let is_opaque = pointer == "/config" || pointer.ends_with("/resources");
        if let Some(parts) = default.as_object().filter(|parts| !parts.is_empty() && !is_opaque) {
            options.extend(parts.iter().map(|(name, value)| (format!("{pointer}/{name}"), value.clone())));
            continue;
        }
        let is_set = tried.iter().any(|values| values.pointer(&pointer).is_some_and(|value| *value != default));
        assert!(is_set || default == true, "no file sets {pointer}");
    }
}

#[test]
fn backups_need_the_admin_api_and_their_pods_get_no_requests() {
    let (chart, on) = (path("helm/metrolith"), "backup.to=s3://b/m");
    let Some(bare) = helm(&["template", chart.to_str().unwrap(), "--set", on]) else { return };
    assert!(!bare.status.success() && String::from_utf8_lossy(&bare.stderr).contains("needs config.enable_admin_api"));
    for (keep, flags) in [("backup.keep=3", " --keep=3 --yes"), ("backup.keep=0", "")] {
        let release = objects(&["--set", &format!("{on},{keep},config.enable_admin_api=true")]).unwrap();
        let job = &release[&("CronJob".to_owned(), "metrolith-backup".to_owned())];
        let pod = at(job, "/spec/jobTemplate/spec/template");
        let expected = format!("backup --to=s3://b/m --url=http://metrolith:9009{flags}");
        assert_eq!(strings(pod, "/spec/containers/0/args").join(" "), expected);
        assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/name"], "metrolith-backup");
    }
}

#[test]
fn https_needs_a_web_configuration() {
    let chart = path("helm/metrolith");
    let Some(bare) = helm(&["template", chart.to_str().unwrap(), "--set", "web.https=true"]) else { return };
    assert!(!bare.status.success() && String::from_utf8_lossy(&bare.stderr).contains("web.https needs web.secret"));
    objects(&["--set", "web.https=true,config.web_config_file=/etc/own/web.yml"]).unwrap();
}

#[test]
fn nothing_leaves_the_cluster_unless_somebody_authenticates() {
    let chart = path("helm/metrolith");
    let route = "httpRoute.enabled=true,httpRoute.parentRefs[0].name=a";
    for door in [route, "ingress.enabled=true,ingress.hosts={a}", "service.type=NodePort", "service.type=LoadBalancer"]
    {
        let Some(open) = helm(&["template", chart.to_str().unwrap(), "--set", door]) else { return };
        assert!(String::from_utf8_lossy(&open.stderr).contains("web.gatewayAuthenticates=true"), "{door}");
        for guard in ["web.secret=web", "config.web_config_file=/own.yml", "web.gatewayAuthenticates=true"] {
            objects(&["--set", door, "--set", guard]).unwrap();
        }
    }
    objects(&["--set", "service.type=ClusterIP"]).unwrap();
}

#[test]
fn all_pods_get_the_cluster_secret_and_every_rendering_is_the_same() {
    for (values, expected, is_created) in [
        ("replicas=1", Some("metrolith-cluster-secret"), true),
        ("clusterSecret=own", Some("own"), false),
        ("tlsSecret=certs", None, false),
    ] {
        let render = || objects(&["--set", values, "--set", "queriers.replicas=1"]);
        let Some(release) = render() else { return };
        assert_eq!(render().unwrap(), release);
        assert_eq!(release.keys().any(|(kind, _)| kind == "Secret"), is_created, "{values}");
        for (kind, name) in [("StatefulSet", "metrolith"), ("Deployment", "metrolith-querier")] {
            let pod = at(&release[&(kind.to_owned(), name.to_owned())], "/spec/template/spec");
            let named = |pointer, name| list(pod, pointer).iter().find(|item| item["name"] == name);
            assert_eq!(named("/volumes", "cluster").map(|volume| string(volume, "/secret/secretName")), expected);
            let file = named("/containers/0/env", "METROLITH_CLUSTER_SECRET_FILE").map(|env| string(env, "/value"));
            let mount = named("/containers/0/volumeMounts", "cluster").map(|mount| string(mount, "/mountPath"));
            assert_eq!(file, mount.map(|dir| format!("{dir}/token")).as_deref());
        }
    }
}

#[test]
fn a_copy_of_the_released_values_keeps_the_admin_api() {
    let released = support::root().join("tests/golden/chart_1.tgz");
    let Some(values) = helm(&["show", "values", released.to_str().unwrap()]) else { return };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, values.stdout).unwrap();
    assert!(config(&objects(&["-f", file.path().to_str().unwrap()]).unwrap()).enable_admin_api);
}

#[test]
fn the_options_for_pods_reach_nodes_and_queriers() {
    let file = "../tests/project/deploy/every_option.yaml";
    let Some(release) = objects(&["-f", path(file).to_str().unwrap()]) else { return };
    let values = yaml(file).remove(0);
    assert!(config(&release).enable_admin_api);
    for (kind, name, own) in
        [("StatefulSet", "metrolith", &values), ("Deployment", "metrolith-querier", &values["queriers"])]
    {
        let pod = at(&release[&(kind.to_owned(), name.to_owned())], "/spec/template");
        assert_eq!(string(pod, "/spec/serviceAccountName"), "metrolith");
        assert_eq!(pod["metadata"]["labels"]["azure.workload.identity/use"], "true");
        assert_eq!(pod["metadata"]["annotations"]["prometheus.io/scrape"], "false");
        assert_eq!(at(pod, "/spec/affinity/nodeAffinity"), at(own, "/affinity/nodeAffinity"));
        assert_eq!(pod["spec"]["affinity"]["podAntiAffinity"].is_object(), kind == "StatefulSet");
        assert_eq!(
            at(pod, "/spec/topologySpreadConstraints/0/labelSelector/matchLabels")["app.kubernetes.io/name"],
            name
        );
        for (option, pointer) in [
            ("/extraEnv", "/spec/containers/0/env"),
            ("/extraEnvFrom", "/spec/containers/0/envFrom"),
            ("/extraVolumeMounts", "/spec/containers/0/volumeMounts"),
            ("/extraVolumes", "/spec/volumes"),
        ] {
            assert!(list(pod, pointer).ends_with(list(&values, option)), "{option} of {name}");
        }
    }
}

#[test]
fn queriers_scale_apart_from_the_nodes_that_vote() {
    let Some(release) = objects(&["--set", "queriers.replicas=2,queriers.maxReplicas=9"]) else { return };
    let spec = |kind: &str, name: &str| &release[&(kind.to_owned(), name.to_owned())]["spec"];
    let queriers = spec("Deployment", "metrolith-querier");
    assert!(queriers["replicas"].is_null(), "an upgrade must not undo the autoscaler's work");
    assert_eq!(spec("HorizontalPodAutoscaler", "metrolith-querier")["maxReplicas"], 9);
    assert_eq!(string(queriers, "/template/spec/containers/0/args/3"), "--roles=query");
    let budgeted = &spec("PodDisruptionBudget", "metrolith")["selector"]["matchLabels"];
    assert_ne!(&queriers["template"]["metadata"]["labels"], budgeted);
    for pods in ["/podSelector", "/ingress/1/from/0/podSelector"] {
        let pointer = format!("{pods}/matchExpressions/0/values/1");
        assert_eq!(string(spec("NetworkPolicy", "metrolith"), &pointer), "metrolith-querier");
    }
}

#[test]
fn scraping_adds_a_job_and_the_rights_to_discover() {
    let values = "scraping.enabled=true,queriers.replicas=1,config.scrape_configs[0].job_name=own";
    let Some(release) = objects(&["-n", "ops", "--set", values]) else { return };
    let jobs = format!("{:?}", config(&release).scraping);
    assert!(jobs.contains("\"own\"") && jobs.contains("\"kubernetes-pods\""), "{jobs}");
    assert!(jobs.contains("ops;metrolith(-querier)?"), "the shipped alerts select this job: {jobs}");
    let object = |kind: &str, name: &str| &release[&(kind.to_owned(), name.to_owned())];
    let account = string(object("StatefulSet", "metrolith"), "/spec/template/spec/serviceAccountName");
    assert!(object("ServiceAccount", account).is_object());
    assert_eq!(string(object("ClusterRoleBinding", "ops:metrolith"), "/subjects/0/name"), account);
    for (kind, name, has_token) in [("StatefulSet", "metrolith", true), ("Deployment", "metrolith-querier", false)] {
        assert_eq!(object(kind, name)["spec"]["template"]["spec"]["automountServiceAccountToken"], has_token);
    }
    let narrow =
        objects(&["--set", "scraping.enabled=true,scraping.namespaces={shop},serviceAccountName=own"]).unwrap();
    let kinds = narrow.keys().map(|(kind, _)| kind.as_str());
    let rights: Vec<_> = kinds.filter(|kind| kind.contains("Role") || kind.contains("Account")).collect();
    assert_eq!(rights, ["Role", "RoleBinding", "ServiceAccount"], "the account is that of the cluster secret");
}

#[test]
fn the_alertmanager_reads_a_secret_and_is_reachable_on_pods_that_are_not_ready() {
    let values = "alertmanager.secret=pager,config.alertmanager.retention=1h,queriers.replicas=1";
    let Some(release) = objects(&["--set", values]) else { return };
    let spec = |kind: &str, name: &str| &release[&(kind.to_owned(), name.to_owned())]["spec"];
    let settings = config(&release).alertmanager;
    assert_eq!(settings.retention.as_secs(), 3600);
    let pods = spec("StatefulSet", "metrolith");
    let volume = list(pods, "/template/spec/volumes").last().unwrap();
    let mount = list(pods, "/template/spec/containers/0/volumeMounts").last().unwrap();
    assert_eq!((string(volume, "/secret/secretName"), &volume["name"]), ("pager", &mount["name"]));
    assert_eq!(settings.config_file, format!("{}/alertmanager.yaml", string(mount, "/mountPath")));
    assert!(!spec("Deployment", "metrolith-querier").to_string().contains("pager"), "queriers read no file");
    let headless = spec("Service", "metrolith-peers");
    assert_eq!(headless["publishNotReadyAddresses"], true);
    assert_eq!([string(headless, "/ports/1/name"), string(headless, "/ports/1/targetPort")], ["alerts", "http"]);
}

#[test]
fn the_chart_passes_lint_and_rejects_unknown_values() {
    let chart = path("helm/metrolith");
    let chart = chart.to_str().unwrap();
    let Some(lint) = helm(&["lint", "--strict", chart]) else { return };
    assert!(lint.status.success(), "{}", String::from_utf8_lossy(&lint.stdout));
    let mistyped = helm(&["template", "metrolith", chart, "--set", "replica=3"]).unwrap();
    assert!(!mistyped.status.success() && String::from_utf8_lossy(&mistyped.stderr).contains("replica"));
    let chart_metadata = yaml("helm/metrolith/Chart.yaml").remove(0);
    assert_eq!(string(&chart_metadata, "/appVersion"), env!("CARGO_PKG_VERSION"));
}

#[test]
fn rules_and_the_web_configuration_come_from_the_values() {
    let rules = format!("rules.own={}", path("compose/alerts.yml").display());
    let Some(release) = objects(&["--set-file", &rules, "--set", "web.secret=web,web.https=true,bucketSecret="]) else {
        return;
    };
    let of_kind = |kind: &str| &release[&(kind.to_owned(), "metrolith".to_owned())];
    assert_eq!(string(of_kind("ConfigMap"), "/data/own.rules.yml"), text("compose/alerts.yml"));
    assert_eq!(config(&release).rule_files.0, ["/etc/metrolith/*.rules.yml"]);
    assert_eq!(config(&release).web_config_file, "/etc/metrolith-web/web.yml");
    let container = &of_kind("StatefulSet")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(string(container, "/readinessProbe/httpGet/scheme"), "HTTPS");
    assert!(container.get("envFrom").is_none());
    let chart = path("helm/metrolith");
    let shadowed = helm(&["template", chart.to_str().unwrap(), "--set", "config.bucket=s3://mine"]).unwrap();
    assert!(String::from_utf8_lossy(&shadowed.stderr).contains("config.bucket is set by the chart"));
}

#[test]
fn the_chart_fits_openshift_ipv6_and_a_parent_chart() {
    let ids = "podSecurityContext.runAsUser=null,podSecurityContext.runAsGroup=null,podSecurityContext.fsGroup=null";
    let Some(release) = objects(&["--set", ids, "--set", "enabled=true,config.http=[::]:9009,config.grpc=[::]:9095"])
    else {
        return;
    };
    let security =
        at(&release[&("StatefulSet".to_owned(), "metrolith".to_owned())], "/spec/template/spec/securityContext");
    assert!(security["runAsNonRoot"] == true && !security.to_string().contains("65532"), "{security}");
    assert!(config(&release).http.is_ipv6() && config(&release).grpc.is_ipv6());
    let advertised = load_config(&["serve".into(), "--grpc-advertise=fd00::1:9095".into()], None).grpc_advertise;
    assert_eq!(advertised, "[fd00::1]:9095");
    let moved = helm(&["template", path("helm/metrolith").to_str().unwrap(), "--set", "config.http=[::]:80"]).unwrap();
    assert!(String::from_utf8_lossy(&moved.stderr).contains("config.http must end in :9009"));
}

#[test]
fn one_value_follows_the_operators_objects() {
    let Some(release) = objects(&["--set", "operator.enabled=true"]) else { return };
    assert_eq!(config(&release).evaluation_interval.as_secs(), 30);
    let rules = list(&release[&("ClusterRole".to_owned(), "default:metrolith".to_owned())], "/rules");
    let rule = rules.iter().find(|rule| rule["apiGroups"][0] == "monitoring.coreos.com").unwrap();
    assert_eq!(strings(rule, "/resources"), operator::KINDS.map(|kind| kind.to_lowercase() + "s"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn the_commands_of_the_timer_and_the_cron_job_take_backups() {
    let (data, backups) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = support::node::Setup::new(data.path()).flag("shards", "1").start().await;
    let (location, url) = (backups.path().to_str().unwrap(), node.api.url.clone());
    let expect_backup = |command: &mut Command| {
        let output = command.current_dir("/").output().unwrap();
        assert!(
            output.status.success() && String::from_utf8_lossy(&output.stdout).contains("removed 0 older"),
            "{output:?}"
        );
    };
    let (program, unit) = (env!("CARGO_BIN_EXE_metrolith"), text("systemd/metrolith-backup.service"));
    let arguments = unit.lines().find_map(|line| line.strip_prefix("ExecStart=metrolith ")).unwrap();
    let script = format!("set -a\n{}\nexec \"$0\" {arguments}", text("systemd/backup.env"));
    let variables = [("BACKUP", location), ("METROLITH_URL", url.as_str())];
    expect_backup(Command::new("/bin/sh").args(["-c", &script, program]).env_clear().envs(variables));
    if let Some(release) =
        objects(&["--set", &format!("backup.to=s3://b/m,backup.url={url},config.enable_admin_api=true")])
    {
        let job = &release[&("CronJob".to_owned(), "metrolith-backup".to_owned())];
        let arguments = strings(job, "/spec/jobTemplate/spec/template/spec/containers/0/args");
        expect_backup(
            Command::new(program).args(arguments.iter().map(|word| word.replace("s3://b/m", location))).env_clear(),
        );
    }
    node.stop().await;
}
