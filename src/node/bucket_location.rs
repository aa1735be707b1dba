//! Follows a bucket that moves out of a data directory, and moves that of a cluster which grew in an earlier release.
//!
//! *Invariants:* such a bucket moves only once every node can follow it. A stuck bucket is a finding, and stops
//! nothing.
//!
//! *Not here:* the move when a second node joins (`meta::admission`), a move that a stopped node missed (`bucket`).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::bucket::is_owned_by;
use super::components::Components;
use super::identity::NodeIdentity;
use metrolith_catalog::meta::{self, State, bucket_location, protocol};
use metrolith_catalog::store::Bucket;
use metrolith_config::bucket_beside;
use metrolith_env::problems::{Problem, Source, kinds};
use metrolith_env::work::{SpawnBoxed, run_blocking};
use metrolith_model::error::Kind;

/// How often a failure is tried again, because an operator may have removed its cause.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

struct LocationWatch {
    bucket: Bucket,
    meta: meta::Client,
    me: NodeIdentity,
    data_dir: PathBuf,
}

impl Components {
    pub(super) fn watch_bucket_location(&self, background: &mut JoinSet<()>) {
        if self.bucket.directory().is_some() && !self.config.read_only {
            let (bucket, meta, me) = (self.bucket.clone(), self.meta.clone(), self.me.clone());
            background.spawn_boxed(LocationWatch { bucket, meta, me, data_dir: self.config.data_dir.clone() }.run());
        }
    }
}

fn must_be_apart(state: &State) -> bool {
    state.stateful_nodes().count() > 1 && state.protocol_level() >= protocol::BUCKET_APART
}

impl LocationWatch {
    /// Runs until dropped.
    async fn run(mut self) {
        let mut views = self.meta.views.clone();
        loop {
            let state = views.current();
            let is_settled = self.check(&state).await.unwrap_or_else(|e| {
                tracing::warn!(error = format!("{e:#}"), "cannot settle the bucket's location, trying again");
                false
            });
            let changed = async {
                while let Some(now) = views.changed().await {
                    if now.bucket != state.bucket || must_be_apart(&now) != must_be_apart(&state) {
                        return;
                    }
                }
                std::future::pending().await
            };
            if is_settled {
                changed.await;
            } else if timeout(RETRY_INTERVAL, changed).await.is_err() {
                tracing::debug!("checking the bucket's location again");
            }
        }
    }

    /// Returns whether nothing is left to do.
    async fn check(&mut self, state: &State) -> anyhow::Result<bool> {
        if bucket_beside(&self.me.bucket).as_ref() == Some(&state.bucket) {
            self.follow(&state.bucket).await.with_context(|| format!("follow the bucket to {}", state.bucket))?;
        }
        let outcome = if must_be_apart(state) { bucket_location::keep_apart(&self.meta, None).await } else { Ok(()) };
        let problem = match outcome {
            Ok(()) => None,
            Err(e) if e.kind == Kind::Invalid => {
                Some(Problem::new(&kinds::BUCKET_AT_RISK, format!("In this cluster, {e}.")).after(Duration::ZERO))
            }
            Err(e) => return Err(e.into()),
        };
        let is_settled = problem.is_none();
        self.bucket.problems.replace(Source::BucketLocation, Vec::from_iter(problem));
        Ok(is_settled)
    }

    async fn follow(&mut self, url: &str) -> anyhow::Result<()> {
        ensure!(is_owned_by(url, &self.me.cluster).await, "on this machine it is not the cluster's bucket");
        self.bucket.follow(url)?;
        let (mut me, data_dir) = (self.me.clone(), self.data_dir.clone());
        url.clone_into(&mut me.bucket);
        self.me = run_blocking(move || me.write(&data_dir).map(|()| me)).await??;
        tracing::info!(to = url, "the bucket has moved");
        Ok(())
    }
}
