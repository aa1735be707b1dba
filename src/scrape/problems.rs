//! Finds what keeps a job from being scraped as its author means it.
//!
//! *Not here:* the errors of single scrapes (`scraper`), logging (`driver`).

use std::collections::BTreeSet;

use url::{Host, Url};

use super::context::Context;
use super::members::PoolKey;
use super::pool::Pool;
use super::target_set::TargetSet;
use crate::meta::protocol;
use crate::model::NodeId;

/// Each message names the job.
pub(super) fn problems_of(context: &Context, key: &PoolKey, pool: &Pool) -> Vec<String> {
    let (members, targets, mut problems) = (context.members(), pool.targets(), Vec::new());
    let scrapers = members.scrapers(key);
    if let Err(e) = context.client.meta.views.current().require_level(protocol::SCRAPING) {
        problems.push(format!("scraping waits: {e}"));
    } else if scrapers.is_empty() {
        problems.push(
            "no node scrapes it yet: that needs a majority, and a node with this job and the role rule".to_owned(),
        );
    } else if !key.is_internal {
        let agreeing = members.agreeing(&key.announced_name(), targets.job.digest);
        let others = scrapers.iter().filter(|node| **node != context.me && !agreeing.contains(node));
        let others: Vec<String> = others.map(|node| context.name_of(*node)).collect();
        if !others.is_empty() {
            let (me, others) = (context.name_of(context.me), others.join(", "));
            problems.push(format!("its settings on {me} differ from those on {others}: give all nodes the same file"));
        }
        problems.extend(loopback_problem(context, &targets, &scrapers));
    }
    for live in &pool.spec.borrow().lists {
        if let Some(error) = &live.current().error {
            problems.push(format!("{} discovery fails, and keeps its last targets: {error}", live.source.mechanism()));
        }
    }
    let mut invalid = targets.outcomes().filter_map(|outcome| outcome.as_ref().err());
    if let Some(first) = invalid.next() {
        problems.push(format!("invalid targets are left out ({}): {first}", invalid.count() + 1));
    }
    problems.iter().map(|problem| format!("job {}: {problem}", key.name)).collect()
}

fn loopback_problem(context: &Context, targets: &TargetSet, scrapers: &[NodeId]) -> Option<String> {
    let meta = context.client.meta.views.current();
    let hosts = scrapers.iter().filter_map(|node| host_of(&format!("http://{}", meta.nodes.get(node)?.grpc)));
    if hosts.filter(|host| !is_loopback(host)).collect::<BTreeSet<_>>().len() < 2 {
        return None;
    }
    let mut active = targets.active.values();
    let local =
        active.find(|target| target.unix_socket.is_some() || host_of(&target.url).as_ref().is_some_and(is_loopback))?;
    let instance = local.labels.get("instance");
    Some(format!("target {instance} is a different one on each machine: give an address that all nodes reach"))
}

fn host_of(url: &str) -> Option<Host> {
    Url::parse(url).ok()?.host().map(|host| host.to_owned())
}

fn is_loopback(host: &Host) -> bool {
    match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    }
}
