//! Finds the rule groups in a Kubernetes manifest, as `helm template` or `kubectl get -o yaml` prints it.
//!
//! *Invariants:* no file that Prometheus accepts with rules in it counts as a manifest. A manifest with only other kinds
//! of objects is an error, so that a wrong file removes no rules.
//!
//! *Not here:* decoding the groups (`file`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metrolith_config::yaml::{Documents, YamlDecoder, YamlNode};

/// The kinds of the Prometheus and VictoriaMetrics operators.
const RULE_KINDS: [&str; 2] = ["PrometheusRule", "VMRule"];

pub(super) fn is_manifest(documents: &Documents) -> bool {
    let Some(root) = documents.roots.iter().find(|root| !root.is_null()) else { return false };
    let has = |field: &str| root.entries().any(|(name, _)| name == field);
    has("kind") && !has("groups")
}

/// The list of groups of each rule object, by the object's name.
pub(super) fn rule_objects<'a>(
    decoder: &mut YamlDecoder,
    documents: &'a Documents,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<String, Option<&'a Arc<YamlNode>>>, String> {
    if let Some(error) = &documents.error {
        return Err(error.clone());
    }
    let mut pending: VecDeque<_> = documents.roots.iter().filter(|root| !root.is_null()).collect();
    let (mut objects, mut other_kinds) = (BTreeMap::new(), BTreeMap::new());
    while let Some(node) = pending.pop_front() {
        let fields = decoder.some_fields(node, "Kubernetes object", &["kind", "metadata", "spec", "items"]);
        let (kind, line) = (decoder.text(fields.get("kind")), node.position.line);
        let missing = |field: &str| format!("line {line}: the Kubernetes object has no {field}");
        if kind.is_empty() {
            return Err(missing("kind"));
        } else if kind.ends_with("List") && fields.get_including_null("items").is_some() {
            pending.extend(decoder.items(fields.get("items"), "list of objects"));
        } else if RULE_KINDS.contains(&kind.as_str()) {
            let name = object_name(decoder, fields.get("metadata")).ok_or_else(|| missing("metadata.name"))?;
            let spec = fields.get_including_null("spec").ok_or_else(|| missing("spec"))?;
            let groups = decoder.fields(spec, "PrometheusRuleSpec", &["groups"]).get("groups");
            if objects.insert(name.clone(), groups).is_some() {
                return Err(format!("line {line}: object {name:?} is repeated in the same file"));
            }
        } else {
            other_kinds.entry(kind).or_insert(line);
        }
    }
    if let Some((kind, line)) = other_kinds.first_key_value().filter(|_| objects.is_empty()) {
        return Err(format!("line {line}: expected an object of kind PrometheusRule or VMRule, found {kind:?}"));
    }
    warnings
        .extend(other_kinds.iter().map(|(kind, line)| format!("line {line}: objects of kind {kind:?} are skipped")));
    Ok(objects)
}

fn object_name(decoder: &mut YamlDecoder, metadata: Option<&Arc<YamlNode>>) -> Option<String> {
    let fields = decoder.some_fields(metadata?, "ObjectMeta", &["namespace", "name"]);
    let (namespace, name) = (decoder.text(fields.get("namespace")), decoder.text(fields.get("name")));
    (!name.is_empty()).then(|| if namespace.is_empty() { name } else { format!("{namespace}/{name}") })
}
