//! `metrolith cluster promote`: ends a drill.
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
    bucket: String,
    firing_alerts: u64,
    scrape_jobs: u64,
    destinations: u64,
}

pub(super) async fn run(client: &ClusterClient, applies: bool) -> anyhow::Result<()> {
    let reply = client.request("admin/cluster/promote", Some(vec![("yes", applies.to_string())])).await?;
    let Plan { drill, bucket, firing_alerts, scrape_jobs, destinations } =
        serde_json::from_value(reply).context("parsing the plan of the promotion")?;
    let bucket = printable(&bucket);
    if !drill {
        return print(&format!("the cluster on {bucket} is not a drill: it already notifies, sends and scrapes\n"));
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
         {outcome}\n"
    ))
}
