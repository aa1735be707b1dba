//! Finds the operator's own flags, in its Deployment.
//!
//! *Not here:* what becomes of them (`values`).

use serde_json::Value;

/// Empty if the operator is not among the objects.
#[derive(Default)]
pub(super) struct Flags<'a>(Vec<&'a str>);

impl<'a> Flags<'a> {
    pub(super) fn among(objects: &[&'a Value]) -> Result<Self, String> {
        let deployments = objects.iter().copied().filter(|object| object["kind"] == "Deployment");
        let containers = deployments.filter_map(|object| object["spec"]["template"]["spec"]["containers"].as_array());
        let arguments = containers.flatten().filter_map(|container| container["args"].as_array());
        let all = arguments.map(|list| Self(list.iter().filter_map(Value::as_str).collect()));
        // Names and images differ between installations, but all have this flag.
        let mut operators = all.filter(|flags| flags.get("prometheus-config-reloader").is_some());
        match (operators.next(), operators.next()) {
            (first, None) => Ok(first.unwrap_or_default()),
            _ => Err("found several Deployments of the operator: pass the one that runs this Prometheus".into()),
        }
    }

    pub(super) fn are_known(&self) -> bool {
        !self.0.is_empty()
    }

    /// Go reads `-name=value` and `-name value`, with one dash or two.
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        let value = self.0.iter().copied().enumerate().rev().find_map(|(n, argument)| {
            match argument.strip_prefix('-')?.trim_start_matches('-').strip_prefix(name)? {
                "" => self.0.get(n + 1).copied(),
                rest => rest.strip_prefix('='),
            }
        });
        value.filter(|value| !value.is_empty())
    }

    /// Restricts a selector of namespaces to those in which the operator watches the kind.
    pub(super) fn restrict(&self, kind: &str, selector: String) -> String {
        const OF_ROUTES: &str = "alertmanager-config-namespaces";
        let allowed =
            if kind == "AlertmanagerConfig" && self.get(OF_ROUTES).is_some() { OF_ROUTES } else { "namespaces" };
        let own = [(allowed, "in"), ("deny-namespaces", "notin")].into_iter().filter_map(|(flag, test)| {
            self.get(flag).map(|names| format!("kubernetes.io/metadata.name {test} ({names})"))
        });
        Vec::from_iter(own.chain([selector]).filter(|term| !term.is_empty())).join(",")
    }
}
