//! Asks the node for uploaded samples that the summaries of expired hours ignore.
//!
//! *Invariants:* a block is checked before its commit, so an interruption cannot hide a loss. If it has such samples, it
//! is checked again after the last source, because other blocks may bring the rest of their hours.
//!
//! *Not here:* which samples these are (`query::services::uncounted`).

use anyhow::Context;
use reqwest::Method;
use serde::Deserialize;

use crate::cli::server::RetryingClient;
use metrolith_ingest::import::{ImportedBlock, UncountedSamples};

#[derive(Deserialize)]
struct Reply {
    data: UncountedSamples,
}

/// The ignored samples in `blocks` of the import `id`.
pub(super) fn find(
    client: &RetryingClient<'_>,
    id: &str,
    blocks: &[ImportedBlock],
) -> anyhow::Result<UncountedSamples> {
    let (path, mut all) = (format!("admin/imports/{id}/uncounted"), UncountedSamples::default());
    for block in blocks {
        let reply = client.send(Method::POST, &path, serde_json::to_vec(block)?.into())?;
        let found = serde_json::from_slice::<Reply>(&reply).context("read the uncounted samples")?.data;
        all = UncountedSamples { samples: all.samples + found.samples, example: all.example.or(found.example) };
    }
    Ok(all)
}

/// Describes the loss in `blocks`, which had ignored samples before their commit; `None` if they have none any more.
pub(super) fn loss(client: &RetryingClient<'_>, id: &str, blocks: &[ImportedBlock]) -> Option<String> {
    match find(client, id, blocks) {
        Ok(UncountedSamples { samples, example }) => {
            Some(format!("rollups leave out {samples} samples ({})", example?))
        }
        Err(e) => Some(format!("rollups may leave out samples of expired hours, and the check failed: {e:#}")),
    }
}
