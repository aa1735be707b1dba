//! Decides when this node brings replicated state in line with the objects that it sees.
//!
//! *Invariants:* the leader of the alerting group corrects every difference. Another node acts only once on each change
//! that it sees, in case the leader does not: nodes that disagree must not take turns.
//!
//! *Not here:* the changes themselves (`rules`, `alerting::alertmanager::service`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use metrolith_alerting::Client;

/// Also the time that the leader gets before another node acts.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const PASS_TIMEOUT: Duration = Duration::from_secs(60);

/// The work of one pass.
pub(super) struct Pass<K, V> {
    pub wanted: Arc<BTreeMap<K, V>>,
    /// What this node has applied before. `None` if every difference is due.
    handled: Option<Arc<BTreeMap<K, V>>>,
}

impl<K: Ord, V: PartialEq> Pass<K, V> {
    pub(super) fn is_due(&self, key: &K) -> bool {
        self.handled.as_ref().is_none_or(|old| old.get(key) != self.wanted.get(key))
    }
}

/// `wanted` is `None` while this node's list may be incomplete or outdated.
pub(super) async fn keep<'a, K, V>(
    client: &Client,
    kind: &str,
    mut wanted: watch::Receiver<Option<Arc<BTreeMap<K, V>>>>,
    apply: impl Fn(Pass<K, V>) -> BoxFuture<'a, Result<(), String>>,
) {
    let mut handled = None;
    loop {
        let is_leader = client.group().is_some_and(|group| group.is_leader());
        if !is_leader {
            sleep(CHECK_INTERVAL).await;
        }
        let current = wanted.borrow_and_update().clone();
        if let Some(current) = current {
            let pass = Pass { wanted: Arc::clone(&current), handled: handled.clone().filter(|_| !is_leader) };
            match timeout(PASS_TIMEOUT, apply(pass)).await {
                Ok(Ok(())) => handled = Some(current),
                Ok(Err(error)) => tracing::warn!(error, "cannot apply {kind}s, trying again"),
                Err(_) => tracing::warn!("{kind}s are not all applied yet, going on"),
            }
        }
        // Either outcome leads to the next pass.
        let _ = timeout(CHECK_INTERVAL, wanted.changed()).await;
    }
}
