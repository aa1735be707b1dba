//! Service discovery: turns static lists and DNS names into groups of labelled targets.
//!
//! *Invariants:* a source that fails keeps its last targets. Labels have the names that Prometheus gives them.
//!
//! *Not here:* relabelling targets (`relabel`), when to refresh and what to do with a target (the caller).

mod dns;
mod target;

use std::time::Duration;

use futures::future::join_all;

use crate::config::discovery::{DnsConfig, DnsKind, StaticConfig};
use crate::model::Labels;
pub(crate) use target::{ADDRESS_LABEL, TargetGroup};

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The sources of one list of targets.
pub(crate) struct Discovery {
    static_groups: Vec<TargetGroup>,
    dns_sources: Vec<DnsSource>,
    refresh_interval: Duration,
}

impl Discovery {
    pub(crate) fn new(static_configs: &[StaticConfig], dns_configs: &[DnsConfig]) -> Self {
        let static_group = |config: &StaticConfig| TargetGroup {
            common_labels: Labels::from_pairs(&config.labels),
            targets: config.targets.iter().map(|address| Labels::from_pairs([(ADDRESS_LABEL, address)])).collect(),
        };
        let dns_sources =
            dns_configs.iter().flat_map(|dns| dns.names.iter().map(move |name| DnsSource::new(dns, name)));
        let shortest = dns_configs.iter().map(|dns| dns.refresh_interval).min();
        Self {
            static_groups: static_configs.iter().map(static_group).collect(),
            dns_sources: dns_sources.collect(),
            refresh_interval: shortest.unwrap_or(DnsConfig::default().refresh_interval).max(MIN_REFRESH_INTERVAL),
        }
    }

    /// How often to call [`Self::refresh`].
    pub(crate) fn refresh_interval(&self) -> Duration {
        self.refresh_interval
    }

    /// Queries all sources at once, and returns a group for each.
    pub(crate) async fn refresh(&mut self) -> Vec<TargetGroup> {
        join_all(self.dns_sources.iter_mut().map(DnsSource::refresh)).await;
        self.static_groups.iter().chain(self.dns_sources.iter().map(|source| &source.group)).cloned().collect()
    }
}

struct DnsSource {
    name: String,
    kind: DnsKind,
    port: u16,
    /// The result of the last successful lookup.
    group: TargetGroup,
}

impl DnsSource {
    fn new(config: &DnsConfig, name: &str) -> Self {
        let group = TargetGroup { common_labels: Labels::from_pairs([("__meta_dns_name", name)]), targets: Vec::new() };
        Self { name: name.to_owned(), kind: config.kind, port: config.port, group }
    }

    async fn refresh(&mut self) {
        let lookup = dns::lookup(&self.name, self.kind, self.port).await;
        self.record(lookup);
    }

    fn record(&mut self, lookup: Result<Vec<Labels>, String>) {
        match lookup {
            Ok(targets) => self.group.targets = targets,
            Err(reason) => tracing::warn!(name = self.name, reason, "DNS lookup failed, keeping the known targets"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn targets_have_the_labels_of_their_source() {
        let list = StaticConfig { targets: vec!["a:1".into()], labels: [("zone".into(), "z".into())].into() };
        // An address resolves to itself, without a name server.
        let dns = DnsConfig { names: vec!["127.0.0.1".into()], kind: DnsKind::A, port: 2, ..DnsConfig::default() };
        let groups = Discovery::new(&[list], &[dns]).refresh().await;
        let targets: Vec<_> = groups.iter().flat_map(TargetGroup::targets).map(|mut labels| labels.build()).collect();
        let expected = [
            [(ADDRESS_LABEL, "a:1"), ("zone", "z")],
            [(ADDRESS_LABEL, "127.0.0.1:2"), ("__meta_dns_name", "127.0.0.1")],
        ];
        assert_eq!(targets, expected.map(Labels::from_pairs));
    }

    #[test]
    fn a_failed_lookup_keeps_the_targets_and_an_empty_answer_removes_them() {
        let mut source = DnsSource::new(&DnsConfig::default(), "am.test");
        let lookups = [Ok(vec![Labels::from_pairs([(ADDRESS_LABEL, "a:1")])]), Err("timeout".into()), Ok(Vec::new())];
        let counts = lookups.map(|lookup| {
            source.record(lookup);
            source.group.targets().count()
        });
        assert_eq!(counts, [1, 1, 0]);
    }
}
