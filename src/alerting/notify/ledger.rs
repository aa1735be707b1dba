//! Reads and updates the record of open alerts.
//!
//! *Invariants:* an update returns once it can be read on this node. Until all nodes can replicate the record, each
//! keeps its own in memory.
//!
//! *Not here:* the record (`alerting::replicated::open_alerts`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::messages::{OpenAlert, UpdateOpenAlerts};
use crate::replicated::client::Client;
use crate::replicated::open_alerts::{Destination, OpenAlertMap, OpenAlerts};
use metrolith_model::error::Error;

/// The first and the longest wait for an update. It grows, or updates would never end on slow disks.
const PROPOSAL_TIMEOUTS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(30)];
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Bounds the size of a log entry.
const MAX_CLOSED_PER_UPDATE: usize = 1024;

pub(super) struct Ledger {
    client: Client,
    /// Takes the place of the alerting group's record.
    local: Option<Mutex<OpenAlerts>>,
}

impl Ledger {
    pub(super) fn new(client: Client) -> Self {
        Self { client, local: None }
    }

    /// A record that stays in this node's memory.
    pub(super) fn local(client: Client) -> Self {
        Self { client, local: Some(Mutex::default()) }
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.local.is_none()
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&OpenAlerts) -> T) -> T {
        match &self.local {
            Some(local) => read(&local.lock()),
            None => read(&self.client.state.read().open_alerts),
        }
    }

    /// Drop the result before an update, which otherwise copies it.
    pub(super) fn at(&self, destination: &Destination) -> Arc<OpenAlertMap> {
        self.read(|open| open.at(destination))
    }

    pub(super) async fn open(&self, (tenant, alertmanager): &Destination, opened: BTreeMap<String, OpenAlert>) {
        if !opened.is_empty() {
            let tenant = tenant.as_str().to_owned();
            self.update(UpdateOpenAlerts { tenant, alertmanager: *alertmanager, opened, closed: Vec::new() }).await;
        }
    }

    pub(super) async fn close(&self, (tenant, alertmanager): &Destination, labels: &[String]) {
        for chunk in labels.chunks(MAX_CLOSED_PER_UPDATE) {
            let (tenant, opened) = (tenant.as_str().to_owned(), BTreeMap::new());
            self.update(UpdateOpenAlerts { tenant, alertmanager: *alertmanager, opened, closed: chunk.to_vec() }).await;
        }
    }

    /// Waits for a majority, without which nothing may be sent anyway.
    async fn update(&self, update: UpdateOpenAlerts) {
        if let Some(local) = &self.local {
            local.lock().apply(update);
            return;
        }
        let mut timeout = PROPOSAL_TIMEOUTS[0];
        loop {
            match tokio::time::timeout(self.client.deadline(timeout), self.propose(&update)).await {
                Ok(Ok(())) => return,
                failure => tracing::debug!(?failure, "cannot record open alerts yet"),
            }
            timeout = PROPOSAL_TIMEOUTS[1].min(timeout * 2);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn propose(&self, update: &UpdateOpenAlerts) -> Result<(), Error> {
        if let Err(rejection) = self.client.propose(update).await? {
            tracing::error!(%rejection, "BUG: the alerting group rejects an update of open alerts");
        }
        self.client.barrier().await
    }
}
