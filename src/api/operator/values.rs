//! Turns the objects `Prometheus` and `Alertmanager` into the chart's values.
//!
//! *Invariants:* each step removes the fields that it has used, and those that remain are listed. No Secret is read:
//! the values only name them.
//!
//! *Not here:* the command (`cli::config`).

use serde_json::{Value, json};

use super::fields::{Fields, take, translate};
use super::flags::Flags;
use super::selector::Selector;
use metrolith_config::scrape::parse_size;
use metrolith_config::sending::DestinationConfig;
use metrolith_config::{ByteSize, syntax};

/// The kinds that a `Prometheus` object selects, and how the names of those fields begin.
const SELECTED_KINDS: [(&str, &str); 5] = [
    ("ServiceMonitor", "serviceMonitor"),
    ("PodMonitor", "podMonitor"),
    ("Probe", "probe"),
    ("ScrapeConfig", "scrapeConfig"),
    ("PrometheusRule", "rule"),
];
/// `global` has these under Prometheus' names.
const GLOBAL: [&str; 15] = [
    "bodySizeLimit",
    "evaluationInterval",
    "keepDroppedTargets",
    "labelLimit",
    "labelNameLengthLimit",
    "labelValueLengthLimit",
    "nameEscapingScheme",
    "nameValidationScheme",
    "ruleQueryOffset",
    "sampleLimit",
    "scrapeInterval",
    "scrapeNativeHistograms",
    "scrapeProtocols",
    "scrapeTimeout",
    "targetLimit",
];
/// These describe the pods. They are listed apart, so that they do not bury a field that changes what is monitored.
const OF_PODS: &str = "affinity automountServiceAccountToken image imagePullPolicy imagePullSecrets logFormat logLevel \
    nodeSelector podMetadata portName priorityClassName replicas resources securityContext serviceAccountName shards \
    storage tolerations topologySpreadConstraints version walCompression";

pub struct ChartValues {
    pub values: Value,
    /// What the values lack, and what to do about it.
    pub omissions: Vec<String>,
    /// That of the `Prometheus` object, which has the Secrets.
    pub namespace: String,
}

struct Object {
    namespace: String,
    name: String,
    spec: Fields,
}

/// `documents` are objects or lists of them, as `kubectl get` prints them.
pub fn chart_values(documents: &[Value]) -> Result<ChartValues, String> {
    let objects =
        Vec::from_iter(documents.iter().flat_map(|one| one["items"].as_array().into_iter().flatten().chain([one])));
    let prometheus = only(&objects, "Prometheus")?;
    let mut prometheus =
        prometheus.ok_or("found no Prometheus object: pass the output of `kubectl get prometheus -o yaml`")?;
    let mut chart = ChartValues { values: json!({}), omissions: Vec::new(), namespace: prometheus.namespace.clone() };
    let (alertmanager, flags) = (only(&objects, "Alertmanager")?, Flags::among(&objects)?);
    chart.kubelets(&prometheus.name, &flags);
    chart.selection(&mut prometheus, &flags).map_err(|reason| format!("Prometheus: {reason}"))?;
    chart.prometheus(&mut prometheus, alertmanager.as_ref()).map_err(|reason| format!("Prometheus: {reason}"))?;
    chart.omit_rest("Prometheus", &prometheus.spec);
    if let Some(mut object) = alertmanager {
        chart.alertmanager(&mut object, &flags).map_err(|reason| format!("Alertmanager: {reason}"))?;
        chart.omit_rest("Alertmanager", &object.spec);
    }
    Ok(chart)
}

fn only(objects: &[&Value], kind: &str) -> Result<Option<Object>, String> {
    let mut found = Vec::from_iter(objects.iter().filter(|object| object["kind"] == kind).map(|object| Object {
        namespace: object["metadata"]["namespace"].as_str().unwrap_or("default").to_owned(),
        name: object["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
        spec: object["spec"].as_object().cloned().unwrap_or_default(),
    }));
    if found.len() > 1 {
        let names = Vec::from_iter(found.iter().map(|object| format!("{}/{}", object.namespace, object.name)));
        return Err(format!("found several {kind} objects ({}): pass the one to replace", names.join(", ")));
    }
    Ok(found.pop())
}

impl ChartValues {
    fn prometheus(&mut self, object: &mut Object, alertmanager: Option<&Object>) -> Result<(), String> {
        self.global(object)?;
        let spec = &mut object.spec;
        self.retention(spec)?;
        self.mounts("prometheus", spec)?;
        self.omissions.push("scraping the server itself: set serviceMonitor.enabled and serviceMonitor.labels".into());
        for feature in take::<Vec<String>>(spec, "enableFeatures")? {
            match feature.as_str() {
                "native-histograms" => {
                    let setting = self.at("config.global.scrape_native_histograms");
                    *setting = setting.as_bool().unwrap_or(true).into();
                }
                _ => self.omissions.push(format!("the feature flag {feature}")),
            }
        }
        if let Some(mut secret) = take::<Option<Fields>>(spec, "additionalScrapeConfigs")? {
            let (name, key): (String, String) = (take(&mut secret, "name")?, take(&mut secret, "key")?);
            self.push("config.scrape_config_files", format!("/etc/metrolith-secrets/{name}/{key}").into());
            *self.at("scraping") = json!({"enabled": true, "annotatedPods": false, "secrets": [name]});
        }
        for (n, destination) in take::<Vec<Fields>>(spec, "remoteWrite")?.into_iter().enumerate() {
            if let Err(reason) = self.destination(destination) {
                self.omissions.push(format!("remoteWrite[{n}], which gets no samples: {reason}"));
            }
        }
        for mut endpoints in take::<Vec<Fields>>(&mut take(spec, "alerting")?, "alertmanagers")? {
            let namespace =
                take::<Option<String>>(&mut endpoints, "namespace")?.unwrap_or_else(|| self.namespace.clone());
            // The built-in Alertmanager takes its place. With both, each page would arrive twice.
            if alertmanager.is_none_or(|replaced| replaced.namespace != namespace) {
                self.external_alertmanager(&namespace, endpoints)?;
            } else {
                let name: String = take(&mut endpoints, "name")?;
                let rules = if endpoints.contains_key("alertRelabelings") { ", with its alertRelabelings" } else { "" };
                self.omissions
                    .push(format!("sending alerts to {namespace}/{name}{rules}: the built-in Alertmanager gets them. While Prometheus \
                     runs, both notify: see docs/guides/move-from-kube-prometheus-stack.md"));
            }
        }
        Ok(())
    }

    fn kubelets(&mut self, prometheus: &str, flags: &Flags<'_>) {
        if let Some(service) = flags.get("kubelet-service") {
            *self.at("config.operator.kubelet_service") = service.into();
        } else if !flags.are_known() {
            // kube-prometheus-stack gives both the same prefix.
            let prefix = prometheus.strip_suffix("prometheus").unwrap_or_default();
            *self.at("config.operator.kubelet_service") = format!("kube-system/{prefix}kubelet").into();
            self.omissions.push(
                "the operator's flags, so kubelet_service is a guess, and a wrong one changes the kubelets' label \
                 `service`: pass the operator's Deployment too"
                    .into(),
            );
        }
        for flag in ["kubelet-selector", "kubelet-node-address-priority"] {
            if let Some(value) = flags.get(flag) {
                self.omissions.push(format!("--{flag}={value}: every Node is scraped, at its internal address"));
            }
        }
    }

    /// Returns whether the object selects any of the kind.
    fn select(&mut self, object: &mut Object, (kind, prefix): (&str, &str), flags: &Flags<'_>) -> Result<bool, String> {
        let namespaces: Option<Selector> = take(&mut object.spec, &format!("{prefix}NamespaceSelector"))?;
        let own = || format!("kubernetes.io/metadata.name={}", object.namespace);
        let namespaces = flags.restrict(kind, namespaces.map_or_else(own, |selector| selector.text()));
        // A missing selector selects nothing, and an empty one everything.
        let selector: Option<Selector> = take(&mut object.spec, &format!("{prefix}Selector"))?;
        let Some(selector) = selector else { return Ok(false) };
        let entry = json!({"kind": kind, "selector": selector.text(), "namespace_selector": namespaces});
        self.push("config.operator.kinds", entry);
        *self.at("operator.enabled") = true.into();
        Ok(true)
    }

    fn selection(&mut self, object: &mut Object, flags: &Flags<'_>) -> Result<(), String> {
        for kind in SELECTED_KINDS {
            self.select(object, kind, flags)?;
        }
        let Object { namespace, spec, .. } = object;
        for class in take::<Vec<Value>>(spec, "scrapeClasses")? {
            self.push("config.operator.scrape_classes", class);
        }
        if take::<String>(spec, "serviceDiscoveryRole")? == "EndpointSlice" {
            *self.at("config.operator.endpoint_slices") = true.into();
        }
        if take::<Value>(spec, "arbitraryFSAccessThroughSMs")?["deny"] == true {
            *self.at("config.operator.trusted_namespaces") = json!([]);
        } else {
            self.omissions.push(format!(
                "monitors outside {namespace} that name a file, such as bearerTokenFile: list their namespaces and \
                 {namespace} in config.operator.trusted_namespaces"
            ));
        }
        Ok(())
    }

    fn global(&mut self, Object { namespace, name, spec }: &mut Object) -> Result<(), String> {
        let mut global = self.translate(GLOBAL.iter().filter_map(|field| spec.remove_entry(*field)).collect())?;
        let mut labels: Fields = take(spec, "externalLabels")?;
        let label = take::<Option<String>>(spec, "prometheusExternalLabelName")?.unwrap_or_else(|| "prometheus".into());
        if !label.is_empty() {
            labels.insert(label, format!("{namespace}/{name}").into());
        }
        global.insert("external_labels".into(), labels.into());
        *self.at("config.global") = global.into();
        let replica_label: Option<String> = take(spec, "replicaExternalLabelName")?;
        let replica_label = replica_label.as_deref().unwrap_or("prometheus_replica");
        if !replica_label.is_empty() && spec.contains_key("remoteWrite") {
            self.omissions.push(format!("the label {replica_label} of sent samples: a cluster sends each sample once"));
        }
        Ok(())
    }

    fn retention(&mut self, spec: &mut Fields) -> Result<(), String> {
        let (time, size): (String, String) = (take(spec, "retention")?, take(spec, "retentionSize")?);
        if !time.is_empty() {
            *self.at("config.limits.retention") = time.into();
        }
        if !size.is_empty() {
            let bytes = parse_size(&size)
                .ok_or_else(|| format!("retentionSize: expected a size such as 50GB, got {size:?}"))?;
            *self.at("config.limits.retention_size") = ByteSize(bytes as u64).to_string().into();
            // Rollups count towards the size, and would push out raw samples for which Prometheus had room.
            *self.at("config.limits.rollups") = (bytes == 0).into();
        }
        Ok(())
    }

    fn destination(&mut self, mut fields: Fields) -> Result<(), String> {
        let (headers, version) = (fields.remove("headers"), take::<String>(&mut fields, "messageVersion")?);
        let mut settings = self.translate(fields)?;
        settings.extend(headers.map(|headers| ("headers".into(), headers)));
        settings
            .extend((version == "V2.0").then(|| ("protobuf_message".into(), "io.prometheus.write.v2.Request".into())));
        let settings = Value::from(settings);
        let read = syntax::parse::<DestinationConfig>(&settings.to_string());
        read.map_err(|reason| reason.trim_start_matches("line 1: ").to_owned())?;
        self.push("config.remote_write", settings);
        Ok(())
    }

    fn external_alertmanager(&mut self, namespace: &str, mut fields: Fields) -> Result<(), String> {
        let keep = |label: &str, value: Value| json!({"action": "keep", "sourceLabels": [format!("__meta_kubernetes_{label}")], "regex": value});
        let port = match take(&mut fields, "port")? {
            Value::Number(number) => keep("pod_container_port_number", number.to_string().into()),
            name => keep("endpoint_port_name", name),
        };
        let rules = [vec![keep("service_name", take(&mut fields, "name")?), port], take(&mut fields, "relabelings")?];
        fields.insert("relabelings".into(), rules.concat().into());
        fields
            .insert("kubernetesSDConfigs".into(), json!([{"role": "endpoints", "namespaces": {"names": [namespace]}}]));
        fields.remove("apiVersion");
        let settings = self.translate(fields)?;
        self.push("config.alerting.alertmanagers", settings.into());
        Ok(())
    }

    fn alertmanager(&mut self, object: &mut Object, flags: &Flags<'_>) -> Result<(), String> {
        let selects_objects = self.select(object, ("AlertmanagerConfig", "alertmanagerConfig"), flags)?;
        let Object { namespace, name, spec } = object;
        let secret = Some(take::<String>(spec, "configSecret")?).filter(|secret| !secret.is_empty());
        let root: Fields = take(spec, "alertmanagerConfiguration")?;
        let has_root = root.get("name").is_some_and(|name| name != "");
        if has_root {
            // The operator then ignores the Secret, which need not exist.
            *self.at("config.alertmanager.enabled") = true.into();
            *self.at("config.operator.alertmanager_configuration") = root.into();
            *self.at("config.operator.alertmanager_configuration.namespace") = namespace.as_str().into();
            *self.at("operator.enabled") = true.into();
            // An empty list would select all kinds. Every namespace has this label.
            if self.at("config.operator.kinds").is_null() {
                let none = json!({"kind": "AlertmanagerConfig", "namespace_selector": "!kubernetes.io/metadata.name"});
                self.push("config.operator.kinds", none);
            }
        } else {
            let secret = secret.unwrap_or_else(|| format!("alertmanager-{name}"));
            // Its configuration names the templates by this path.
            self.mount("/etc/alertmanager/config", json!({"secret": {"secretName": secret}}));
            *self.at("alertmanager.secret") = secret.into();
        }
        self.matcher_strategy(namespace, spec)?;
        if let Some(retention) = spec.remove("retention") {
            *self.at("config.alertmanager.retention") = retention;
        }
        if *namespace != self.namespace {
            self.omissions
                .push(format!("the Alertmanager's Secrets: copy them from {namespace} to {}", self.namespace));
        }
        if selects_objects || has_root {
            self.omissions.push(
                "private addresses and proxies for AlertmanagerConfigs outside the trusted namespaces, such as a \
                 webhook to a Service: set config.limits.alertmanager_allowed_networks and alertmanager_allow_proxies"
                    .into(),
            );
        }
        self.omissions
            .push("silences: move them with `amtool silence query -o json` and `amtool silence import`".into());
        self.mounts("alertmanager", spec)
    }

    fn matcher_strategy(&mut self, namespace: &str, spec: &mut Fields) -> Result<(), String> {
        const FIELD: &str = "alertmanagerConfigMatcherStrategy";
        let wide = match take::<String>(&mut take(spec, FIELD)?, "type")?.as_str() {
            "" | "OnNamespace" => return Ok(()),
            "OnNamespaceExceptForAlertmanagerNamespace" => namespace,
            "None" => "*",
            other => return Err(format!("{FIELD}: unknown type {other:?}")),
        };
        self.push("config.operator.cluster_wide_routing", wide.into());
        Ok(())
    }

    /// Mounts an object's Secrets and ConfigMaps where the operator does, so that all paths stay valid.
    fn mounts(&mut self, program: &str, spec: &mut Fields) -> Result<(), String> {
        for name in take::<Vec<String>>(spec, "secrets")? {
            self.mount(&format!("/etc/{program}/secrets/{name}"), json!({"secret": {"secretName": name}}));
        }
        for name in take::<Vec<String>>(spec, "configMaps")? {
            self.mount(&format!("/etc/{program}/configmaps/{name}"), json!({"configMap": {"name": name}}));
        }
        Ok(())
    }

    fn mount(&mut self, path: &str, mut volume: Value) {
        volume["name"] = format!("operator-{}", self.count("extraVolumes")).into();
        self.push("extraVolumeMounts", json!({"name": volume["name"], "mountPath": path, "readOnly": true}));
        self.push("extraVolumes", volume);
    }

    /// A key of a Secret or ConfigMap becomes an environment variable.
    fn translate(&mut self, fields: Fields) -> Result<Fields, String> {
        translate(fields, &mut |plural: &str, name: &str, key: &str| {
            let variable = format!("OPERATOR_VALUE_{}", self.count("extraEnv"));
            let source = if plural == "secrets" { "secretKeyRef" } else { "configMapKeyRef" };
            self.push("extraEnv", json!({"name": variable, "valueFrom": {source: {"name": name, "key": key}}}));
            Ok(Some(format!("${{{variable}}}")))
        })
    }

    fn omit_rest(&mut self, kind: &str, spec: &Fields) {
        let unset = [Value::Null, json!(false), json!(""), json!([]), json!({})];
        let names = spec.iter().filter(|(_, value)| !unset.contains(value)).map(|(name, _)| name.as_str());
        let (of_pods, others): (Vec<&str>, Vec<&str>) =
            names.partition(|name| OF_PODS.split(' ').any(|field| field == *name));
        for (what, names) in [("the pod settings", of_pods), ("these fields", others)] {
            self.omissions.extend((!names.is_empty()).then(|| format!("{what} of {kind}: {}", names.join(", "))));
        }
    }

    fn at(&mut self, path: &str) -> &mut Value {
        path.split('.').fold(&mut self.values, |parent, key| &mut parent[key])
    }

    fn count(&self, list: &str) -> usize {
        self.values[list].as_array().map_or(0, Vec::len)
    }

    fn push(&mut self, path: &str, item: Value) {
        match self.at(path) {
            Value::Array(items) => items.push(item),
            missing => *missing = json!([item]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_config::Config;

    const PROMETHEUS: &str = "
kind: Prometheus
metadata: {namespace: monitoring, name: stack-prometheus}
spec:
  serviceMonitorSelector: {matchLabels: {release: stack}, matchExpressions: [{key: a, operator: NotIn, values: [b, c]}]}
  serviceMonitorNamespaceSelector: {}
  ruleSelector: {}
  scrapeClasses: [{name: mesh, default: true}]
  scrapeInterval: 20s
  externalLabels: {cluster: '01'}
  retention: 10d
  retentionSize: 1.5GB
  alerting: {alertmanagers: [{name: am, port: web, pathPrefix: /, apiVersion: v2}]}
  remoteWrite:
    - {url: 'http://a/', headers: {X-Scope-OrgID: t}, authorization: {credentials: {name: login, key: token}},
       queueConfig: {retryOnRateLimit: true}}
    - {url: 'http://b/', azureAd: {cloud: AzurePublic}}
  enforcedNamespaceLabel: namespace
  paused: false
  replicas: 2
  enableFeatures: [native-histograms]
";

    fn convert(objects: &[&str]) -> Result<ChartValues, String> {
        chart_values(&[json!({"items": Value::from_iter(objects.iter().map(|o| syntax::parse::<Value>(o).unwrap()))})])
    }

    #[test]
    fn a_node_loads_the_values_and_the_rest_is_listed() {
        let (chart, file) = (convert(&[PROMETHEUS]).unwrap(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&file, metrolith_config::yaml::to_yaml(&chart.values["config"]).unwrap()).unwrap();
        let variables = |name: &str| (name == "OPERATOR_VALUE_0").then(|| "token".to_owned());
        let config = Config::load(Some(file.path()), &variables, &[]).unwrap().config;
        let selectors = |plural| config.operator.selectors_of(plural);
        assert_eq!(selectors("servicemonitors").unwrap(), ["release=stack,a notin (b,c)", ""]);
        assert_eq!(selectors("prometheusrules").unwrap(), ["", "kubernetes.io/metadata.name=monitoring"]);
        assert_eq!(selectors("podmonitors"), None);
        assert!(config.operator.scrape_classes[0].is_default);
        assert_eq!(Vec::from_iter(config.external_labels.values()), ["01", "monitoring/stack-prometheus"]);
        assert_eq!((config.limits.retention.as_secs(), config.limits.retention_size), (864_000, ByteSize::mib(1536)));
        assert_eq!((config.scraping.interval.as_secs(), config.scraping.remote_write.destinations.len()), (20, 1));
        assert_eq!(config.alerting.alertmanagers.len(), 1);
        assert!(!config.limits.rollups);
        assert_eq!(chart.values["config"]["global"]["scrape_native_histograms"].as_bool(), Some(true));
        assert_eq!(chart.values["extraEnv"][0]["valueFrom"]["secretKeyRef"], json!({"name": "login", "key": "token"}));
        assert!(chart.omissions.iter().any(|text| text.starts_with("remoteWrite[1], which gets no samples")));
        assert_eq!(chart.omissions.last().unwrap(), "these fields of Prometheus: enforcedNamespaceLabel");
    }

    #[test]
    fn the_flags_of_the_operator_name_the_kubelets_and_the_namespaces() {
        let with = |args: &[&str]| {
            let pod = json!({"spec": {"containers": [{"args": args}]}});
            let deployment = json!({"kind": "Deployment", "spec": {"template": pod}}).to_string();
            let chart = convert(&[PROMETHEUS, deployment.as_str()]).unwrap();
            (chart.values["config"]["operator"].clone(), chart.omissions.iter().any(|text| text.contains("a guess")))
        };
        let reloader = "--prometheus-config-reloader=image";
        let (operator, is_guess) = with(&[reloader, "-kubelet-service", "a/b", "--deny-namespaces=c,d"]);
        assert_eq!((operator["kubelet_service"].as_str(), is_guess), (Some("a/b"), false));
        assert_eq!(operator["kinds"][0]["namespace_selector"], "kubernetes.io/metadata.name notin (c,d)");
        assert_eq!(with(&[reloader]).0["kubelet_service"], Value::Null);
        let (operator, is_guess) = with(&["--namespaces=of-another-program"]);
        assert_eq!((operator["kubelet_service"].as_str(), is_guess), (Some("kube-system/stack-kubelet"), true));
        assert_eq!(operator["kinds"][0]["namespace_selector"], "");
    }

    #[test]
    fn a_node_selects_the_alertmanager_configs_that_the_operator_did() {
        let load = |spec: &str| {
            let object = format!("{{kind: Alertmanager, metadata: {{namespace: alerts, name: main}}, spec: {spec}}}");
            let (chart, file) = (convert(&[PROMETHEUS, &object]).unwrap(), tempfile::NamedTempFile::new().unwrap());
            assert!(!chart.omissions.iter().any(|text| text.starts_with("these fields of Alertmanager")));
            std::fs::write(&file, metrolith_config::yaml::to_yaml(&chart.values["config"]).unwrap()).unwrap();
            let variables = |name: &str| (name == "OPERATOR_VALUE_0").then(|| "token".to_owned());
            let config = Config::load(Some(file.path()), &variables, &[]).unwrap().config;
            (config.operator, chart.values["alertmanager"].is_null() && config.alertmanager.enabled)
        };
        assert_eq!(load("{}").0.selectors_of("alertmanagerconfigs"), None);
        let (own, _) = load("{alertmanagerConfigSelector: {matchLabels: {a: b}}}");
        assert_eq!(own.selectors_of("alertmanagerconfigs").unwrap(), ["a=b", "kubernetes.io/metadata.name=alerts"]);
        assert!(own.cluster_wide_routing.0.is_empty());
        let (all, _) = load("{alertmanagerConfigSelector: {}, alertmanagerConfigNamespaceSelector: {}}");
        assert_eq!(all.selectors_of("alertmanagerconfigs").unwrap(), ["", ""]);
        for (strategy, wide) in [("None", "*"), ("OnNamespaceExceptForAlertmanagerNamespace", "alerts")] {
            let (operator, _) = load(&format!("{{alertmanagerConfigMatcherStrategy: {{type: {strategy}}}}}"));
            assert_eq!(operator.cluster_wide_routing.0, [wide]);
        }
        let smtp = json!({"smartHost": {"host": "mail", "port": "smtp"}, "requireTLS": false});
        let (operator, needs_no_secret) =
            load(&format!("{{alertmanagerConfiguration: {{name: r, global: {{smtp: {smtp}}}}}}}"));
        let root = operator.alertmanager_configuration.0.unwrap();
        assert_eq!((&*root.namespace, &*root.name, &root.global["smtp"]), ("alerts", "r", &smtp));
        assert!(needs_no_secret);
    }

    #[test]
    fn the_built_in_alertmanager_replaces_the_given_one() {
        let alertmanager = "{kind: Alertmanager, metadata: {namespace: monitoring, name: main}}";
        let ChartValues { values, omissions, .. } = convert(&[PROMETHEUS, alertmanager]).unwrap();
        assert!(omissions.iter().any(|text| text.starts_with("sending alerts to monitoring/am:")));
        assert_eq!(values["alertmanager"]["secret"], "alertmanager-main");
        assert_eq!(values["config"]["alerting"], Value::Null);
        assert!(convert(&[alertmanager]).err().unwrap().starts_with("found no Prometheus"));
        assert!(convert(&[PROMETHEUS; 2]).err().unwrap().starts_with("found several Prometheus"));
    }
}
