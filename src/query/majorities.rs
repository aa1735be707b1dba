//! Fails reads early when a majority of a shard's replicas is unreachable.
//!
//! *Invariants:* a shard counts as lost only after every probe round for [`QUORUM_LOSS_TIMEOUT`] found it without a
//! majority. Nodes respond to probes during an election, so an election fails no query. Fast reads trigger no probes,
//! and concurrent queries share probe results.
//!
//! *Not here:* finding and describing shards without a majority (`meta::majority`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::error::{Error, Kind};
use crate::meta;
use crate::raft::GroupId;

/// How long a shard may lack a majority before its reads fail.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a read may take before probing starts, and the interval between probes.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long probe results stay valid. A majority may have existed between two rounds that are further apart.
const FRESH: Duration = Duration::from_secs(1);

/// Tracks how long each shard has lacked a majority.
pub(super) struct Majorities {
    meta: meta::Client,
    heard: Mutex<Heard>,
}

/// Results of the last probe round.
#[derive(Default)]
struct Heard {
    /// End of the last round; `None` before the first.
    at: Option<Duration>,
    /// Shards without a majority, each with the start of the outage and an error message.
    lacking: BTreeMap<GroupId, (Duration, Arc<str>)>,
}

impl Heard {
    /// Returns the error message of the first of `groups` that has lacked a majority for too long.
    fn verdict(&self, groups: &[GroupId], now: Duration) -> Option<Arc<str>> {
        self.at.filter(|at| now.saturating_sub(*at) <= FRESH)?;
        let lost = groups.iter().filter_map(|group| self.lacking.get(group));
        lost.filter(|(since, _)| now.saturating_sub(*since) >= PATIENCE).map(|(_, why)| Arc::clone(why)).next()
    }

    /// Records the shards that lacked a majority in the round started at `probed_at`.
    fn note(&mut self, asked: Duration, lacking: impl IntoIterator<Item = (GroupId, String)>) {
        let is_continued = self.at.is_some_and(|at| asked.saturating_sub(at) <= FRESH);
        let before = std::mem::take(&mut self.lacking);
        let since = |group: GroupId| before.get(&group).filter(|_| is_continued).map_or(asked, |(since, _)| *since);
        self.lacking = lacking.into_iter().map(|(group, why)| (group, (since(group), why.into()))).collect();
    }
}

impl Majorities {
    pub(super) fn new(meta: meta::Client) -> Self {
        Self { meta, heard: Mutex::default() }
    }

    /// Resolves with an error once one of `groups` is lost.
    pub(super) async fn lost(&self, groups: &[GroupId]) -> Error {
        loop {
            let verdict = self.heard.lock().await.verdict(groups, self.meta.clock.monotonic());
            if let Some(why) = verdict {
                return Error::new(Kind::Unavailable, &*why);
            }
            tokio::time::sleep(INTERVAL).await;
            self.ask().await;
        }
    }

    /// Probes continuously, so that an outage is timed even before the read waits for a specific shard.
    pub(super) async fn watch(&self) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.ask().await;
        }
    }

    /// Probes all nodes, unless another query just did.
    async fn ask(&self) {
        let mut heard = self.heard.lock().await;
        let asked = self.meta.clock.monotonic();
        if heard.at.is_some_and(|at| asked.saturating_sub(at) < INTERVAL) {
            return;
        }
        let answering = self.meta.answering().await;
        let state = self.meta.views.current();
        let lacking = state.without_majority(&answering);
        let said = lacking.iter().map(|group| {
            let why = state.describe_lack(&[*group].into(), &answering).unwrap_or_default();
            (*group, why)
        });
        heard.note(asked, said);
        heard.at = Some(self.meta.clock.monotonic());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays probe rounds (milliseconds, majority missing) for shard 1 and returns whether it ends up lost.
    fn given_up(heard: &[(u64, bool)]) -> bool {
        let (mut all, mut now, group) = (Heard::default(), Duration::ZERO, GroupId(1));
        for (ms, lacks) in heard {
            now = Duration::from_millis(*ms);
            all.note(now, lacks.then(|| (group, "away".to_owned())));
            all.at = Some(now);
        }
        all.verdict(&[GroupId(0), group], now).is_some()
    }

    #[test]
    fn only_a_shard_without_a_majority_for_three_seconds_on_end_is_given_up() {
        let every = |from: u64, to: u64| (from..=to).step_by(500).map(|ms| (ms, true)).collect::<Vec<_>>();
        assert!(given_up(&every(0, 3000)));
        assert!(!given_up(&every(0, 2500)));
        assert!(
            !given_up(&[every(0, 2000), vec![(2250, false)], every(2500, 5000)].concat()),
            "the majority returned in between"
        );
        assert!(!given_up(&[every(0, 1000), every(4000, 4500)].concat()), "it may have returned between probes");
        assert!(!given_up(&[(0, false), (4000, false)]));
    }

    #[test]
    fn what_was_heard_long_ago_ends_no_query() {
        let mut heard = Heard::default();
        heard.note(Duration::ZERO, [(GroupId(1), "away".to_owned())]);
        heard.at = Some(Duration::from_secs(3));
        assert!(heard.verdict(&[GroupId(1)], Duration::from_secs(4)).is_some());
        assert!(heard.verdict(&[GroupId(1)], Duration::from_secs(5)).is_none());
    }
}
