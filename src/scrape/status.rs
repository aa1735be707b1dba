//! The targets of a tenant in the whole cluster, as any node shows them.
//!
//! *Invariants:* one node describes each pool, and the owners add their last scrapes. So the targets of a silent owner
//! are still listed, and a warning names it.
//!
//! *Not here:* the part of one node (`report`), JSON (`api`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::list::decode_labels;
use crate::manager::Manager;
use crate::members::PoolKey;
use metrolith_env::work::offload;
use metrolith_formats::proto::scrape::{self as proto, Report, ReportRequest, request};
use metrolith_model::{Labels, MetadataRow, MetricType, NodeId, TenantId};

#[derive(Debug, Default)]
pub struct Targets {
    /// Sorted by pool and labels.
    pub active: Vec<ActiveTarget>,
    pub dropped: Vec<DroppedTarget>,
    /// Of all pools, even if one was asked for.
    pub dropped_counts: BTreeMap<String, u64>,
    pub warnings: Vec<String>,
}

#[derive(Debug)]
pub struct ActiveTarget {
    pub pool: String,
    pub discovered_labels: Labels,
    pub labels: Labels,
    pub url: String,
    pub interval: Duration,
    pub timeout: Duration,
    /// The name of the owner, or the URL of another server.
    pub node: Option<String>,
    /// `None` until the owner has scraped the target.
    pub last_scrape: Option<LastScrape>,
}

#[derive(Debug)]
pub struct LastScrape {
    pub at_ms: i64,
    pub duration: Duration,
    /// Another server does not tell.
    pub samples: Option<u64>,
    pub error: Option<String>,
    /// Why samples were refused, or still wait.
    pub write_error: Option<String>,
}

#[derive(Debug)]
pub struct DroppedTarget {
    pub pool: String,
    pub discovered_labels: Labels,
}

#[derive(Debug)]
pub struct TargetMetadata {
    pub target: Labels,
    pub row: MetadataRow,
}

impl Manager {
    /// The names of the tenant's jobs on any live node, sorted.
    pub fn pools(&self, tenant: &TenantId) -> Vec<String> {
        let mut names: Vec<String> = self.keys(tenant).into_iter().map(|key| key.name).collect();
        names.dedup();
        names
    }

    /// `active` and `dropped` say which targets to list.
    #[metrolith_macros::boxed]
    pub async fn targets(&self, tenant: &TenantId, pool: Option<&str>, active: bool, dropped: bool) -> Targets {
        let request = ReportRequest { pool: pool.map(str::to_owned), active, dropped, ..ReportRequest::default() };
        let (reports, warnings) = self.collect(tenant, request).await;
        let (context, wanted) = (Arc::clone(&self.context), pool.map(str::to_owned));
        let combined = offload(async move { combine(reports, wanted.as_deref(), &|node| context.name_of(node)) }).await;
        let combined = combined.unwrap_or_else(|e| Err(e.to_string()));
        let mut targets = combined.unwrap_or_else(|reason| Targets { warnings: vec![reason], ..Targets::default() });
        shorten(&mut targets.warnings);
        targets.warnings.extend(warnings);
        targets.warnings.extend(self.supplied.borrow().warnings(tenant));
        targets
    }

    /// Returns the metadata of the matching targets, and warnings. As in Prometheus, `limit` splits no target.
    pub async fn metadata(
        &self,
        tenant: &TenantId,
        is_wanted: impl Fn(&Labels) -> bool,
        metric: Option<&str>,
        limit: Option<usize>,
    ) -> (Vec<TargetMetadata>, Vec<String>) {
        let request = ReportRequest { metadata: true, metric: metric.map(str::to_owned), ..ReportRequest::default() };
        let (reports, mut warnings) = self.collect(tenant, request).await;
        let mut targets = BTreeMap::<Labels, Arc<[MetadataRow]>>::new();
        for shared in reports.into_iter().flat_map(|report| report.metadata) {
            let rows: Arc<[MetadataRow]> = shared.rows.into_iter().map(metadata_row).collect();
            for labels in &shared.targets {
                match decode_labels(labels) {
                    Ok(labels) if is_wanted(&labels) => drop(targets.insert(labels, Arc::clone(&rows))),
                    Ok(_) => {}
                    Err(reason) => warnings.push(reason),
                }
            }
        }
        let mut found = Vec::new();
        for (target, rows) in targets {
            if limit.is_some_and(|limit| found.len() >= limit) {
                break;
            }
            found.extend(rows.iter().map(|row| TargetMetadata { target: target.clone(), row: row.clone() }));
        }
        (found, warnings)
    }

    fn keys(&self, tenant: &TenantId) -> BTreeSet<PoolKey> {
        let mut keys = self.context.members().pools();
        keys.extend(self.pools.lock().keys().cloned());
        keys.retain(|key| key.tenant == *tenant);
        keys
    }

    /// The nodes to ask, each with the pools that it describes.
    fn informants(&self, tenant: &TenantId, request: &ReportRequest) -> BTreeMap<NodeId, Vec<String>> {
        let (members, mut informants) = (self.context.members(), BTreeMap::<NodeId, Vec<String>>::new());
        for key in self.keys(tenant) {
            if self.pools.lock().get(&key).is_some_and(|pool| pool.job().node.is_some()) {
                let announced = self.context.client.state.read().scrape_jobs.clone();
                for (node, _) in announced.iter().filter(|(_, jobs)| jobs.digests.contains_key(&key.announced_name())) {
                    informants.entry(*node).or_default().extend((!request.metadata).then(|| key.name.clone()));
                }
                continue;
            }
            let scrapers = members.scrapers(&key);
            for node in scrapers.iter().filter(|_| request.active || request.metadata) {
                informants.entry(*node).or_default();
            }
            let local = self.pools.lock().contains_key(&key).then_some(self.context.me);
            if let Some(node) = local.or(scrapers.first().copied()).filter(|_| !request.metadata) {
                informants.entry(node).or_default().push(key.name);
            }
        }
        informants
    }

    /// Returns the reports, and a warning for each node that sent none.
    async fn collect(&self, tenant: &TenantId, request: ReportRequest) -> (Vec<Report>, Vec<String>) {
        let (mut calls, mut reports, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        for (node, described_pools) in self.informants(tenant, &request) {
            calls.push(
                self.report_of(node, ReportRequest { tenant: tenant.to_string(), described_pools, ..request.clone() }),
            );
        }
        for result in join_all(calls).await {
            match result {
                Ok(report) => reports.push(report),
                Err(reason) => warnings.push(format!("the state of some targets is unknown: {reason}")),
            }
        }
        (reports, warnings)
    }

    async fn report_of(&self, node: NodeId, request: ReportRequest) -> Result<Report, String> {
        match node == self.context.me {
            true => self.report(request).await,
            false => self.context.ask(node, request::Kind::Report(request)).await,
        }
    }
}

fn combine(reports: Vec<Report>, wanted: Option<&str>, name_of: &dyn Fn(NodeId) -> String) -> Result<Targets, String> {
    let (mut pools, mut scrapes, mut targets) =
        (Vec::<proto::Pool>::new(), BTreeMap::<u64, proto::Scrape>::new(), Targets::default());
    for report in reports {
        pools.extend(report.pools);
        scrapes.extend(report.scrapes);
    }
    for pool in pools {
        for target in pool.active {
            targets.active.push(ActiveTarget {
                pool: pool.name.clone(),
                discovered_labels: decode_labels(&target.discovered_labels)?,
                labels: decode_labels(&target.labels)?,
                url: target.url,
                interval: Duration::from_millis(target.interval_ms),
                timeout: Duration::from_millis(target.timeout_ms),
                node: target.owner.map(|node| name_of(NodeId(node))),
                last_scrape: scrapes.remove(&target.hash).map(last_scrape),
            });
        }
        for labels in &pool.dropped {
            targets.dropped.push(DroppedTarget { pool: pool.name.clone(), discovered_labels: decode_labels(labels)? });
        }
        if wanted.is_none_or(|wanted| wanted == pool.name) {
            targets.warnings.extend(pool.problems);
        }
        *targets.dropped_counts.entry(pool.name).or_default() += pool.dropped_count;
    }
    targets.active.sort_by(|a, b| (&a.pool, &a.labels).cmp(&(&b.pool, &b.labels)));
    targets.dropped.sort_by(|a, b| a.pool.cmp(&b.pool));
    Ok(targets)
}

fn last_scrape(scrape: proto::Scrape) -> LastScrape {
    let proto::Scrape { tick_ms, duration_us, samples, error, write_error } = scrape;
    LastScrape {
        at_ms: tick_ms,
        duration: Duration::from_micros(duration_us),
        samples: Some(samples),
        error,
        write_error,
    }
}

fn metadata_row(row: proto::Metadata) -> MetadataRow {
    let kind = MetricType::from_wire(row.kind);
    MetadataRow { metric: row.metric.into(), kind, help: row.help.into(), unit: row.unit.into() }
}

/// One failing API server gives every job a warning.
fn shorten(warnings: &mut Vec<String>) {
    const MAX_WARNINGS: usize = 100;
    if warnings.len() > MAX_WARNINGS {
        let more = warnings.split_off(MAX_WARNINGS).len();
        warnings.push(format!("and {more} more warnings: ask for one scrape pool to see its own"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_warnings_are_counted_and_a_wanted_pool_has_only_its_own() {
        let pool =
            |n| proto::Pool { name: format!("j{n}"), problems: vec![format!("job j{n}: away")], ..Default::default() };
        let warnings_of = |wanted| {
            let report = Report { pools: (0..1000).map(pool).collect(), ..Report::default() };
            let mut warnings = combine(vec![report], wanted, &|_| String::new()).unwrap().warnings;
            shorten(&mut warnings);
            warnings
        };
        assert_eq!(warnings_of(Some("j999")), ["job j999: away"]);
        assert_eq!(warnings_of(None)[100..], ["and 900 more warnings: ask for one scrape pool to see its own"]);
    }
}
