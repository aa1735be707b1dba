//! Turns the labels that discovery found into a target: where to scrape, how often, and with which labels.
//!
//! *Invariants:* a target depends only on its job and those labels, so all nodes compute the same one. Its hash
//! chooses the phase of its scrapes, so it must not change between releases.
//!
//! *Not here:* finding targets (`discovery`), scraping them (`scraper`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::job::{self, Job};
use metrolith_config::http::{within, without_login};
use metrolith_config::scrape::validate_timeout;
use metrolith_config::value::SettingValue;
use metrolith_model::{Labels, LabelsBuilder};
use metrolith_net::discovery::{ADDRESS_LABEL, ZONE_LABEL, take_zone};

// What is escaped in each part of a URL, as by Go's `net/url`.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const SEGMENT: &AsciiSet = &QUERY.remove(b'$').remove(b'&').remove(b'+').remove(b',').remove(b';').remove(b'=');
const PATH: &AsciiSet = &SEGMENT.remove(b':').remove(b'/').remove(b'@');
const HOST: &AsciiSet = &SEGMENT.remove(b':').remove(b'[').remove(b']');

#[derive(Debug, Clone, PartialEq)]
pub struct Target {
    /// The target's identity: its tenant, job, URL and all its labels except `__meta_*`.
    pub hash: u64,
    /// The labels that its samples get.
    pub labels: Labels,
    /// May be invalid, which fails the scrapes.
    pub url: String,
    pub interval: Duration,
    pub timeout: Duration,
    pub native_histograms: bool,
    pub always_classic: bool,
    pub convert_to_nhcb: bool,
    /// Where to connect instead of the URL's host.
    pub unix_socket: Option<PathBuf>,
    /// No other node has this target.
    pub is_local: bool,
    pub honors_labels: bool,
    /// No part of its identity, so it can change while the target runs.
    pub zone: Option<Arc<str>>,
}

impl Target {
    /// Returns `None` if relabelling drops the target.
    pub fn new(job: &Job, mut from_source: LabelsBuilder) -> Result<Option<Self>, String> {
        let discovered_zone = take_zone(&mut from_source);
        let Some(mut labels) = relabel(job, from_source) else { return Ok(None) };
        let zone = Some(labels.get(ZONE_LABEL)).filter(|zone| !zone.is_empty()).map(Arc::from).or(discovered_zone);
        Self::from_relabelled(job, &without_meta(&mut labels), zone).map(Some)
    }

    fn from_relabelled(job: &Job, labels: &Labels, zone: Option<Arc<str>>) -> Result<Self, String> {
        let url = url(job, labels)?;
        let (interval, timeout) = (duration(labels, job::INTERVAL)?, duration(labels, job::TIMEOUT)?);
        validate_timeout(timeout, interval)?;
        let identity = [job.tenant.as_str(), job.name.as_str(), labels.canonical(), url.as_str()];
        Ok(Self {
            hash: identity.iter().fold(0, |hash, part| xxh3_64_with_seed(part.as_bytes(), hash)),
            labels: Labels::from_sorted(labels.iter().filter(|(name, _)| !name.starts_with("__"))),
            url,
            interval,
            timeout,
            native_histograms: flag(labels, job::NATIVE_HISTOGRAMS, job.config.scrape_native_histograms)?,
            always_classic: flag(labels, job::ALWAYS_CLASSIC, job.config.always_scrape_classic_histograms)?,
            convert_to_nhcb: flag(labels, job::CONVERT_TO_NHCB, job.config.convert_classic_histograms_to_nhcb)?,
            unix_socket: Some(labels.get("__unix_socket__")).filter(|path| !path.is_empty()).map(PathBuf::from),
            is_local: job.node.is_some(),
            honors_labels: job.config.honor_labels,
            zone,
        })
    }
}

fn relabel(job: &Job, mut labels: LabelsBuilder) -> Option<LabelsBuilder> {
    job.add_default_labels(&mut labels);
    if !job.target_relabeller.apply(&mut labels) {
        return None;
    }
    if labels.get("instance").is_empty() {
        let address = labels.get(ADDRESS_LABEL).to_owned();
        labels.set("instance", &address);
    }
    if let Some(node) = &job.node {
        labels.set("node", node);
    }
    Some(labels)
}

fn without_meta(labels: &mut LabelsBuilder) -> Labels {
    labels.retain(|name| !name.starts_with("__meta_")).build()
}

/// Each part is escaped, so that a label from a pod's annotation cannot change another part.
fn url(job: &Job, labels: &Labels) -> Result<String, String> {
    let (address, path) = (labels.get(ADDRESS_LABEL), labels.get(job::METRICS_PATH));
    if address.is_empty() || address.contains('/') {
        return Err(format!("{ADDRESS_LABEL}: expected host:port, got {:?}", without_login(address)));
    }
    Ok(format!(
        "{}://{}{}{}{}",
        utf8_percent_encode(labels.get(job::SCHEME), QUERY),
        utf8_percent_encode(address, HOST),
        if path.is_empty() || path.starts_with('/') { "" } else { "/" },
        utf8_percent_encode(path, PATH),
        query(job, labels)
    ))
}

/// The job's parameters, where a label `__param_x` replaces the first value of `x`.
fn query(job: &Job, labels: &Labels) -> String {
    let mut params: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, value) in labels.iter() {
        params.extend(name.strip_prefix(job::PARAM_PREFIX).map(|name| (name, vec![value])));
    }
    for (name, configured) in &job.config.params {
        let values = params.entry(name.as_str()).or_default();
        let replaced = values.len();
        values.extend(configured.iter().flatten().skip(replaced).map(String::as_str));
    }
    let escape = |text: &str| utf8_percent_encode(text, QUERY).to_string().replace("%20", "+");
    let mut query = String::new();
    for (name, values) in params {
        for value in values {
            let separator = if query.is_empty() { '?' } else { '&' };
            query.push_str(&format!("{separator}{}={}", escape(name), escape(value)));
        }
    }
    query
}

fn duration(labels: &Labels, name: &str) -> Result<Duration, String> {
    let mut duration = Duration::ZERO;
    duration.set(labels.get(name)).map_err(within(name))?;
    if duration.is_zero() { Err(format!("{name} cannot be 0")) } else { Ok(duration) }
}

/// A `labelkeep` rule that is older than these labels removes them, so the job's setting stands in.
fn flag(labels: &Labels, name: &str, of_job: Option<bool>) -> Result<bool, String> {
    match labels.get(name) {
        "" => Ok(of_job.unwrap_or_default()),
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        other => Err(format!("{name}: expected true or false, got {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use metrolith_config::scrape::Scraping;

    fn pairs(object: &Value) -> impl Iterator<Item = (&String, &str)> {
        object.as_object().into_iter().flatten().map(|(name, value)| (name, value.as_str().unwrap()))
    }

    fn target(job: &str, label: (&str, &str)) -> Target {
        let labels = Labels::from_pairs([(ADDRESS_LABEL, "h:1"), label]).to_builder();
        Target::new(&Job::from_yaml(job).unwrap(), labels).unwrap().unwrap()
    }

    #[test]
    fn the_error_for_a_url_hides_its_password() {
        for address in ["http://u:hunter2@h:1", "u:hunter2@h:1/metrics"] {
            let labels = Labels::from_pairs([(ADDRESS_LABEL, address)]).to_builder();
            let error = Target::new(&Job::from_yaml("job_name: a").unwrap(), labels).err().unwrap();
            assert!(error.contains("@h:1") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn targets_resolve_as_in_prometheus() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let cases = std::fs::read_to_string(shared.join("ingest/testdata/targets.json")).unwrap();
        for case in serde_json::from_str::<Vec<Value>>(&cases).unwrap() {
            let job = Job::new(Scraping::from_yaml(case["config"].as_str().unwrap()).unwrap().first_job()).unwrap();
            let found = Labels::from_pairs(pairs(&case["group"]).chain(pairs(&case["target"]))).to_builder();
            let expected = |key: &str| Labels::from_pairs(pairs(&case["result"][key]));
            match Target::new(&job, found.clone()) {
                Ok(Some(target)) => {
                    assert_eq!(case["result"]["url"], target.url, "{case}");
                    assert_eq!(target.labels, expected("labels"), "{case}");
                    assert_eq!(without_meta(&mut relabel(&job, found).unwrap()), expected("all_labels"), "{case}");
                }
                Ok(None) => assert_eq!(case["result"]["dropped"], true, "{case}"),
                Err(error) => assert!(case["error"].is_string(), "{case}: {error}"),
            }
        }
    }

    #[test]
    fn meta_labels_and_limits_are_no_part_of_the_identity() {
        let hash = target("job_name: a", ("__meta_x", "1")).hash;
        assert_eq!(target("{job_name: a, sample_limit: 1}", ("__meta_x", "2")).hash, hash);
        assert_ne!(target("job_name: a", ("__tmp_x", "1")).hash, hash);
        assert_ne!(target("job_name: b", ("job", "a")).hash, hash);
        assert_ne!(target("{job_name: a, tenant: t}", ("__meta_x", "1")).hash, hash);
    }

    #[test]
    fn the_zone_comes_from_discovery_or_relabelling_and_changes_no_series() {
        let zone_of = |job, label| target(job, (label, "z")).zone;
        assert_eq!(zone_of("job_name: a", "zone"), None);
        for label in [
            ZONE_LABEL,
            "__meta_kubernetes_endpointslice_endpoint_zone",
            "__meta_kubernetes_node_label_topology_kubernetes_io_zone",
            "__meta_kubernetes_pod_label_topology_kubernetes_io_zone",
            "__meta_ec2_availability_zone",
        ] {
            let dropping = "{job_name: a, relabel_configs: [{action: labeldrop, regex: '__meta_.*'}]}";
            assert_eq!(zone_of(dropping, label), Some("z".into()), "{label}");
        }
        let setting = "{job_name: a, relabel_configs: [{target_label: __meta_metrolith_zone, replacement: own}]}";
        assert_eq!(zone_of(setting, "__meta_ec2_availability_zone"), Some("own".into()));
        let mapping = "{job_name: a, relabel_configs: [{action: labelmap, regex: '__meta_(.+)'}]}";
        assert_eq!(target(mapping, (ZONE_LABEL, "z")).hash, target(mapping, (ZONE_LABEL, "")).hash);
    }

    #[test]
    fn a_label_stays_in_its_part_of_the_url() {
        for (label, url) in [
            ((ADDRESS_LABEL, "h:1@b?"), "http://h:1%40b%3F/metrics"),
            ((job::SCHEME, "http://b/#"), "http%3A%2F%2Fb%2F%23://h:1/metrics"),
            ((job::METRICS_PATH, "@b#"), "http://h:1/@b%23"),
            (("__param_a[]", "1&b=%20"), "http://h:1/metrics?a%5B%5D=1%26b%3D%2520"),
        ] {
            assert_eq!(target("job_name: a", label).url, url);
        }
    }
}
