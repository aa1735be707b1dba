//! What one node knows of a tenant's targets.
//!
//! *Invariants:* the count of dropped targets is exact, whatever `keep_dropped_targets` leaves out of their list.
//!
//! *Not here:* combining the reports of all nodes (`status`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::context::Context;
use crate::left_out;
use crate::members::PoolKey;
use crate::pool::Pool;
use crate::problems::problems_of;
use metrolith_formats::proto::scrape::{self as proto, Report, ReportRequest};
use metrolith_model::{LabelsBuilder, MetadataRow};

/// `pools` are those of the request's tenant.
pub(crate) fn report(context: &Context, pools: &[(PoolKey, Pool)], request: &ReportRequest) -> Report {
    let (mut report, mut metadata) = (Report::default(), Vec::new());
    for (key, pool) in pools {
        let is_listed = request.pool.as_ref().is_none_or(|name| *name == key.name);
        if request.described_pools.contains(&key.name) {
            report.pools.push(describe(
                context,
                (key, pool),
                is_listed && request.active,
                is_listed && request.dropped,
            ));
        }
        for target in pool.state.lock().left_out.targets.iter().filter(|_| is_listed && request.active) {
            let (tick_ms, error) =
                (left_out::last_tick(target, context.clock.now_ms()), Some(left_out::REASON.to_owned()));
            report.scrapes.insert(target.hash, proto::Scrape { tick_ms, error, ..proto::Scrape::default() });
        }
        for (hash, owned) in pool.state.lock().owned.iter().filter(|_| is_listed) {
            let state = owned.state.lock();
            let Some(last) = &state.last_scrape else { continue };
            if request.metadata {
                metadata.push((owned.target.labels.canonical().to_owned(), Arc::clone(&last.metadata)));
            }
            if request.active {
                let scrape = proto::Scrape {
                    tick_ms: last.tick_ms,
                    duration_us: last.duration.as_micros() as u64,
                    samples: last.samples as u64,
                    error: last.error.clone(),
                    write_error: state.write_error.clone().or_else(|| state.old_samples.error()),
                };
                report.scrapes.insert(*hash, scrape);
            }
        }
    }
    report.metadata = share_metadata(metadata, request.metric.as_deref());
    report
}

fn describe(context: &Context, (key, pool): (&PoolKey, &Pool), lists_active: bool, lists_dropped: bool) -> proto::Pool {
    let (targets, members) = (pool.targets(), context.members());
    let homes = members.homes(key);
    let mut described = proto::Pool {
        name: key.name.clone(),
        dropped_count: targets.outcomes().filter(|outcome| matches!(outcome, Ok(None))).count() as u64,
        problems: problems_of(context, key, pool),
        ..proto::Pool::default()
    };
    let discovered = |labels: LabelsBuilder| targets.job.discovered_labels(labels).canonical().to_owned();
    let (max_dropped, mut seen) = (targets.job.config.keep_dropped_targets, HashSet::new());
    for (group, outcomes) in targets.groups.values() {
        // Kubernetes jobs drop most groups whole, and merging their labels would be most of the work.
        let wants_dropped = lists_dropped && (max_dropped == 0 || described.dropped.len() < max_dropped);
        let wants_active = lists_active && outcomes.iter().any(|outcome| matches!(outcome, Ok(Some(_))));
        if !wants_dropped && !wants_active {
            continue;
        }
        for (labels, outcome) in group.targets().zip(outcomes.iter()) {
            match outcome {
                Ok(Some(target)) if lists_active && seen.insert(target.hash) => described.active.push(proto::Target {
                    hash: target.hash,
                    discovered_labels: discovered(labels),
                    labels: target.labels.canonical().to_owned(),
                    url: target.url.clone(),
                    interval_ms: target.interval.as_millis() as u64,
                    timeout_ms: target.timeout.as_millis() as u64,
                    owner: members.owner_of(&targets.active[&target.hash], &homes, context.me).map(|node| node.0),
                }),
                Ok(None) if lists_dropped && (max_dropped == 0 || described.dropped.len() < max_dropped) => {
                    described.dropped.push(discovered(labels));
                }
                _ => {}
            }
        }
    }
    described
}

/// Lists equal metadata once, because most targets of a job have the same.
fn share_metadata(targets: Vec<(String, Arc<[MetadataRow]>)>, metric: Option<&str>) -> Vec<proto::SharedMetadata> {
    let mut shared = HashMap::<Arc<[MetadataRow]>, Vec<String>>::new();
    for (labels, rows) in targets {
        shared.entry(rows).or_default().push(labels);
    }
    let encode = |row: &MetadataRow| proto::Metadata {
        metric: row.metric.to_string(),
        kind: row.kind as u64,
        help: row.help.to_string(),
        unit: row.unit.to_string(),
    };
    let is_wanted = |row: &&MetadataRow| metric.is_none_or(|name| name == &*row.metric);
    let shared = shared.into_iter();
    shared
        .map(|(rows, targets)| proto::SharedMetadata {
            targets,
            rows: rows.iter().filter(is_wanted).map(encode).collect(),
        })
        .collect()
}
