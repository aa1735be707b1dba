//! `metrolith cluster promote`: ends the drill of a cluster or of a tenant.
//!
//! *Not here:* what a drill is (`meta::drill`).

use anyhow::Context;
use serde::Deserialize;

use super::ClusterClient;
use crate::cli::columns::printable;
use crate::cli::table::print;

/// The cluster as it was before the request.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Plan {
    drill: bool,
    #[serde(default)]
    drill_tenants: Vec<String>,
    bucket: String,
    firing_alerts: u64,
    scrape_jobs: u64,
    destinations: u64,
}

pub(super) async fn run(client: &ClusterClient, tenant: Option<String>, applies: bool) -> anyhow::Result<()> {
    match tenant {
        Some(tenant) => promote_tenant(client, &tenant, applies).await,
        None => promote_cluster(client, applies).await,
    }
}

async fn request(client: &ClusterClient, tenant: Option<&str>, applies: bool) -> anyhow::Result<Plan> {
    let form = tenant.map(|name| ("tenant", name.to_owned())).into_iter().chain([("yes", applies.to_string())]);
    let reply = client.request("admin/cluster/promote", Some(form.collect())).await?;
    serde_json::from_value(reply).context("parsing the plan of the promotion")
}

async fn promote_cluster(client: &ClusterClient, applies: bool) -> anyhow::Result<()> {
    let Plan { drill, drill_tenants, bucket, firing_alerts, scrape_jobs, destinations } =
        request(client, None, applies).await?;
    let (bucket, others) = (printable(&bucket), still_silent(&drill_tenants));
    if !drill {
        return print(&format!(
            "the cluster on {bucket} is not a drill: it already notifies, sends and scrapes\n{others}"
        ));
    }
    let outcome = match applies {
        true => "promoted",
        false => "nothing was changed: once the original cluster is stopped, promote with --yes",
    };
    print(&format!(
        "the drill on {bucket} ends for good\n\
         firing alerts of rules, which notify at once unless muted: {firing_alerts}\n\
         scrape jobs that start: {scrape_jobs}\n\
         destinations of remote_write that get new samples: {destinations}\n\
         {others}{outcome}\n"
    ))
}

async fn promote_tenant(client: &ClusterClient, tenant: &str, applies: bool) -> anyhow::Result<()> {
    // The plan goes first, because a node of 0.3.0 ignores the tenant, and would promote its cluster.
    let Plan { drill, drill_tenants, firing_alerts, destinations, .. } = request(client, Some(tenant), false).await?;
    let cluster = if drill { "the whole cluster stays silent until `metrolith cluster promote`\n" } else { "" };
    if !drill_tenants.iter().any(|name| name == tenant) {
        return print(&format!("tenant {tenant} is not a drill\n{}{cluster}", still_silent(&drill_tenants)));
    }
    print(&format!(
        "the drill of tenant {tenant} ends for good\n\
         firing alerts of rules, which notify at once unless muted: {firing_alerts}\n\
         destinations of remote_write that get new samples: {destinations}\n\
         {cluster}"
    ))?;
    if !applies {
        return print("nothing was changed: once the original tenant no longer notifies, promote with --yes\n");
    }
    request(client, Some(tenant), true).await?;
    print("promoted\n")
}

fn still_silent(tenants: &[String]) -> String {
    let line =
        |name: &String| format!("a restored tenant stays silent until you promote with --tenant {}\n", printable(name));
    tenants.iter().map(line).collect()
}
