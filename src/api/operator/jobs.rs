//! Turns a ServiceMonitor, PodMonitor, Probe or ScrapeConfig into scrape jobs.
//!
//! *Invariants:* trust is checked on the finished job, so it does not depend on the field that a value came from.
//!
//! *Not here:* single fields (`fields`), the generated rules (`relabelling`).

use serde::Deserialize;
use serde_json::{Value, json};

use super::classes;
use super::fields::{Fields, Lookup, take, translate};
use super::relabelling::{KUBELET_LABELS, KUBELET_PORTS, Rules};
use super::selector::Selector;
use metrolith_config::Config;
use metrolith_config::discovery::{DockerConfig, KubernetesRole, SwarmConfig};
use metrolith_config::environment::process_variable;
use metrolith_config::http::within;
use metrolith_config::relabel::{Relabel, RelabelAction};
use metrolith_config::scrape::ScrapeConfig;
use metrolith_model::TenantId;
use metrolith_net::discovery::consul_token_of;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ServiceMonitor,
    PodMonitor,
    Probe,
    ScrapeConfig,
}

pub(super) struct Monitor<'a> {
    pub kind: Kind,
    pub namespace: &'a str,
    pub name: &'a str,
    pub tenant: &'a TenantId,
    pub config: &'a Config,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct NamespaceSelector {
    any: bool,
    match_names: Vec<String>,
}

impl Monitor<'_> {
    pub(super) fn jobs(&self, spec: &Value, lookup: Lookup<'_>) -> Result<Vec<ScrapeConfig>, String> {
        let mut spec = spec.as_object().cloned().ok_or("it has no spec")?;
        // Either mechanism gives the same targets.
        spec.remove("selectorMechanism");
        let name = |kind: &str| format!("{kind}/{}/{}", self.namespace, self.name);
        let (name, list) = match self.kind {
            Kind::ServiceMonitor => (name("serviceMonitor"), "endpoints"),
            Kind::PodMonitor => (name("podMonitor"), "podMetricsEndpoints"),
            Kind::Probe => return Ok(vec![self.job(name("probe"), spec, lookup)?]),
            Kind::ScrapeConfig => return Ok(vec![self.job(name("scrapeConfig"), spec, lookup)?]),
        };
        let jobs = take::<Vec<Fields>>(&mut spec, list)?.into_iter().enumerate().map(|(n, endpoint)| {
            let fields = spec.clone().into_iter().chain(endpoint).collect();
            self.job(format!("{name}/{n}"), fields, lookup).map_err(|reason| format!("{list}[{n}]: {reason}"))
        });
        jobs.collect()
    }

    fn job(&self, name: String, mut fields: Fields, lookup: Lookup<'_>) -> Result<ScrapeConfig, String> {
        let operator = &self.config.operator;
        let class = classes::take_class(&mut fields, &operator.scrape_classes)?;
        if let (Some(class), Kind::ServiceMonitor | Kind::PodMonitor) = (class, self.kind) {
            fields.entry("attachMetadata").or_insert_with(|| class.attach_metadata.clone());
        }
        let mut rules = self.take_targets(&mut fields)?;
        let settings = translate(fields, lookup)?;
        let mut job = self.read(&name, settings.clone())?;
        let refusal = |what| format!("only objects in operator.trusted_namespaces may {what}");
        // Before the class adds its files, which are the administrator's choice.
        if let Some(file) = job.first_file().filter(|_| !self.is_trusted()) {
            return Err(refusal(format!("read a file of the node, such as {file}: name a Secret instead")));
        }
        if let Some(class) = class {
            let inherited = translate(classes::fields_of(class), lookup);
            let merged = inherited.and_then(|inherited| self.read(&name, classes::merge(inherited, settings)));
            job = merged.map_err(|reason| format!("scrape class {:?}: {reason}", class.name))?;
        }
        Relabel::validate_all(&rules.list, job.name_scheme()).map_err(within("its selector or port"))?;
        rules.list.append(&mut job.relabel_configs);
        if !self.is_trusted() {
            self.confine(&mut job).map_err(refusal)?;
            rules.filter(RelabelAction::Drop, &["__unix_socket__".into()], ".+".into());
        }
        for source in job.kubernetes_sd_configs.iter_mut().filter(|source| source.api_server.0.is_empty()) {
            source.kubeconfig_file =
                (!operator.kubeconfig_file.is_empty()).then(|| operator.kubeconfig_file.clone().into());
            source.watches_all = operator.namespaces.0.is_empty();
            if source.namespaces == Default::default() {
                source.namespaces.names.clone_from(&operator.namespaces.0);
            }
        }
        Ok(ScrapeConfig { relabel_configs: rules.list, required_labels: rules.required_labels, ..job })
    }

    fn read(&self, name: &str, mut settings: Fields) -> Result<ScrapeConfig, String> {
        let mut rules: Vec<Value> = take(&mut settings, "relabel_configs")?;
        // Without any rule, a job refuses the URLs that probes have as their targets.
        rules.push(json!({"action": "keep"}));
        settings.extend([("job_name".into(), name.into()), ("relabel_configs".into(), rules.into())]);
        let read = self.config.scraping.read_job(&Value::from(settings).to_string(), self.tenant);
        let mut job = read.map_err(|reason| reason.trim_start_matches("line 1: ").to_owned())?;
        job.relabel_configs.pop();
        Ok(job)
    }

    fn is_trusted(&self) -> bool {
        self.config.operator.trusts(self.namespace)
    }

    /// Replaces the fields that describe the targets by those of a ScrapeConfig.
    fn take_targets(&self, fields: &mut Fields) -> Result<Rules, String> {
        let mut rules = Rules::new();
        rules.set("job", &take::<String>(fields, "jobName")?);
        match self.kind {
            Kind::ServiceMonitor => {
                let role: Option<String> = take(fields, "serviceDiscoveryRole")?;
                let has_slices = role.map_or(self.config.operator.endpoint_slices, |role| role == "EndpointSlice");
                self.discover(if has_slices { "endpointslice" } else { "endpoints" }, fields)?;
                let has_kubelets = self.discover_kubelets(fields, &mut rules).is_some();
                rules.service_monitor(fields, has_slices)?;
                rules.required_labels.retain(|_| !has_kubelets);
            }
            Kind::PodMonitor => {
                rules.pod_monitor(fields, &format!("{}/{}", self.namespace, self.name))?;
                self.discover("pod", fields)?;
            }
            Kind::Probe => self.probe(fields, &mut rules)?,
            Kind::ScrapeConfig => {}
        }
        Ok(rules)
    }

    fn discover(&self, role: &str, fields: &mut Fields) -> Result<(), String> {
        let names = match take(fields, "namespaceSelector")? {
            NamespaceSelector { any: true, .. } => Vec::new(),
            NamespaceSelector { match_names, .. } if match_names.is_empty() => vec![self.namespace.to_owned()],
            NamespaceSelector { match_names, .. } => match_names,
        };
        let source =
            json!({"role": role, "namespaces": {"names": names}, "attachMetadata": fields.remove("attachMetadata")});
        fields.insert("kubernetesSDConfigs".into(), json!([source]));
        Ok(())
    }

    /// Adds the Nodes as a source, if the monitor selects a port of the kubelets' Service.
    fn discover_kubelets(&self, fields: &mut Fields, rules: &mut Rules) -> Option<()> {
        let operator = &self.config.operator;
        let service =
            operator.kubelet_service.0.as_ref().filter(|_| self.is_trusted() || !operator.tenant_per_namespace)?;
        let port = KUBELET_PORTS.into_iter().find(|(name, _)| fields.get("port").is_some_and(|port| port == name))?;
        Selector::deserialize(fields.get("selector")?).ok().filter(|selector| selector.matches(&KUBELET_LABELS))?;
        let sources = fields.get_mut("kubernetesSDConfigs")?.as_array_mut()?;
        let namespaces = sources.first()?["namespaces"]["names"].as_array()?;
        (namespaces.is_empty() || namespaces.contains(&json!(service.0))).then(|| {
            sources.push(json!({"role": "node"}));
            rules.nodes_as_kubelets(service, port);
        })
    }

    fn probe(&self, fields: &mut Fields, rules: &mut Rules) -> Result<(), String> {
        let (mut prober, mut targets): (Fields, Fields) = (take(fields, "prober")?, take(fields, "targets")?);
        let url: String = take(&mut prober, "url")?;
        if url.is_empty() || url.contains('/') {
            return Err("prober: url: expected host:port".into());
        }
        prober.entry("path").or_insert("/probe".into());
        fields.extend(prober);
        let mut params = Fields::new();
        for mut param in take::<Vec<Fields>>(fields, "params")? {
            params.insert(take(&mut param, "name")?, take(&mut param, "values")?);
        }
        params.extend(
            fields.remove("module").filter(|module| module != "").map(|module| ("module".into(), json!([module]))),
        );
        fields.insert("params".into(), params.into());
        if let Some(list) = take::<Option<Fields>>(&mut targets, "staticConfig")? {
            fields.extend(list);
            let mut labels: Fields = take(fields, "labels")?;
            labels.entry("namespace").or_insert(self.namespace.into());
            let group = json!({"targets": fields.remove("static"), "labels": labels});
            fields.insert("staticConfigs".into(), json!([group]));
            rules.static_probe(&url);
        } else {
            fields.extend(
                take::<Option<Fields>>(&mut targets, "ingress")?.ok_or("targets: expected staticConfig or ingress")?,
            );
            rules.ingress_probe(fields, &url)?;
            self.discover("ingress", fields)?;
        }
        let own_rules = take(fields, "relabelingConfigs")?;
        fields.insert("relabelings".into(), own_rules);
        Ok(())
    }

    /// The error says what the job would do.
    fn confine(&self, job: &mut ScrapeConfig) -> Result<(), String> {
        let dockers = job.docker_sd_configs.iter().map(DockerConfig::daemon);
        let mut daemons = dockers.chain(job.dockerswarm_sd_configs.iter().map(SwarmConfig::daemon));
        if daemons.any(|daemon| !matches!(daemon, Ok((_, None)))) {
            return Err("use a socket of the node".into());
        }
        if job.ec2_sd_configs.iter().any(|source| source.login().uses_the_node()) {
            return Err("use the node's AWS settings: set region, accessKey and secretKey".into());
        }
        if job.consul_sd_configs.iter().any(|source| source.token.0.is_empty())
            && consul_token_of(process_variable).is_some()
        {
            return Err("use the node's Consul token: set tokenRef".into());
        }
        let is_apart = self.config.operator.tenant_per_namespace;
        for source in job.kubernetes_sd_configs.iter_mut().filter(|source| is_apart && source.api_server.0.is_empty()) {
            let reaches_out =
                source.namespaces.own_namespace || source.namespaces.names.iter().any(|name| name != self.namespace);
            if reaches_out || source.role == Some(KubernetesRole::Node) {
                return Err("discover outside their namespace".into());
            }
            source.namespaces.names = vec![self.namespace.to_owned()];
        }
        Ok(())
    }
}
