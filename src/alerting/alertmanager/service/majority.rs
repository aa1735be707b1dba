//! Proposes and reads with a deadline, and remembers whether a majority answered.
//!
//! *Invariants:* a proposal that fails may still commit, and one that succeeds may commit twice.
//!
//! *Not here:* what a node does while it is cut off (`intake`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::replicated::client::Client;
use crate::replicated::command::Command;
use crate::replicated::state::CommandRejection;
use metrolith_model::error::{Error, Kind};

/// Longer than an election, and shorter than the ten seconds after which Prometheus gives up.
pub(super) const REQUEST_WAIT: Duration = Duration::from_secs(5);
/// For proposals that no client waits for, so that they also succeed on slow disks.
pub(super) const BACKGROUND_WAIT: Duration = Duration::from_secs(15);
/// How long a read tries on a node that is cut off, in case it is back.
const PROBE_WAIT: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Majority {
    pub client: Client,
    is_lost: AtomicBool,
    /// Wakes the task that looks for the majority and then proposes the overlay.
    pub rejoin: Notify,
}

impl Majority {
    pub(super) fn new(client: Client) -> Self {
        Self { client, is_lost: AtomicBool::new(false), rejoin: Notify::new() }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    pub(super) fn mark_found(&self) {
        if self.is_lost.swap(false, Ordering::Relaxed) {
            tracing::info!("the Alertmanager reaches a majority again");
        }
    }

    pub(super) async fn propose<C: Command<CommandReply: Send> + Sync>(
        &self,
        command: &C,
        wait: Duration,
    ) -> Result<Result<C::CommandReply, CommandRejection>, Error> {
        self.retry(wait, &|| self.client.propose(command).boxed()).await.inspect(|_| self.mark_found())
    }

    /// Waits until the local replica has every acknowledged change.
    pub(super) async fn catch_up(&self, wait: Duration) -> Result<(), Error> {
        self.retry(wait, &|| self.client.barrier().boxed()).await
    }

    pub(super) async fn catch_up_if_possible(&self) {
        if let Err(error) = self.catch_up(if self.is_lost() { PROBE_WAIT } else { REQUEST_WAIT }).await {
            tracing::debug!(%error, "reading the Alertmanager's last known state");
        }
    }

    async fn retry<'a, T>(
        &self,
        wait: Duration,
        attempt: &(dyn Fn() -> BoxFuture<'a, Result<T, Error>> + Sync),
    ) -> Result<T, Error> {
        let mut reason = "no answer".to_owned();
        let attempts = async {
            loop {
                tokio::select! {
                    biased;
                    result = attempt() => match result {
                        Ok(reply) => return reply,
                        Err(error) => reason = error.message,
                    },
                    // A request to a leader that has vanished would outlast the deadline.
                    () = self.client.leader_change() => continue,
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        // The bound keeps a request within the ten seconds of Prometheus, so that its alerts are held and not lost.
        let result = timeout(self.client.deadline(wait).min(wait * 9 / 5), attempts).await;
        result.map_err(|_| {
            if wait >= REQUEST_WAIT && !self.is_lost.swap(true, Ordering::Relaxed) {
                tracing::warn!(reason, "the Alertmanager reaches no majority: it keeps posted alerts in memory");
                self.rejoin.notify_one();
            }
            Error::new(
                Kind::Unavailable,
                format!("this node reaches no majority ({reason}): retry, or ask another node"),
            )
        })
    }
}

/// For a command that replicas reject only if it is malformed.
pub(super) fn unexpected(rejection: CommandRejection) -> Error {
    Error::new(Kind::Internal, format!("the alerting group rejected a change of the Alertmanager: {rejection}"))
}
