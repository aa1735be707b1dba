//! `metrolith ready`: the health check of an image that has no shell and no curl. It needs no login.
//!
//! *Not here:* what makes a node ready (`api::http::status`).

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use super::server::{addresses, client};

const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// URL of the node. Of several, the first that accepts a connection decides
    #[arg(long, env = "METROLITH_URL", hide_env_values = true, value_parser = addresses)]
    #[arg(default_value = "http://127.0.0.1:9009,http://127.0.0.1:9090")]
    url: String,
}

pub(super) fn run(Args { url: urls }: &Args) -> anyhow::Result<()> {
    let client = client(urls)?.timeout(TIMEOUT).build()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(async {
        for url in urls.split(',') {
            let response = match client.get(format!("{url}/-/ready")).send().await {
                Err(error) if error.is_connect() && !urls.ends_with(url) => continue,
                response => response.with_context(|| format!("ask {urls}"))?,
            };
            let (status, text) = (response.status(), response.text().await?);
            ensure!(status.is_success(), "{url} answered {status}: {}", text.trim());
            // Port 9090 may belong to a Prometheus.
            ensure!(text.starts_with("Metrolith is ready."), "{url} is not a Metrolith node: name the node with --url");
            return Ok(());
        }
        Err(anyhow!("BUG: --url is empty"))
    })
}
