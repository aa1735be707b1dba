//! Lists the scrapes and rule results that exist only in this node's memory, so that the operator hears of their loss.
//!
//! *Invariants:* what begins to wait during a stop is no error. A rule's newest results are replicated, and not listed.
//!
//! *Not here:* the samples themselves (`scrape::writer`, `alerting::ruler::write_queue`), failed attempts (`stuck`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Kind};
use crate::model::time::format_timestamp;
use crate::problems::{Problem, kinds};

/// Longer than samples wait during a failover, or while all nodes stop.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Scrape,
    RuleResult,
}

/// Clones share the list.
#[derive(Clone, Default)]
pub struct Unstored(Arc<Mutex<BTreeMap<u64, Entry>>>);

struct Entry {
    work: Work,
    t: i64,
    since: Instant,
}

/// Keeps an entry in the list until it is dropped.
pub struct Listed(Unstored, u64);

/// What a stop would lose.
pub struct AtRisk {
    what: String,
    waited: Duration,
}

impl Unstored {
    /// `t` is the timestamp of the samples.
    pub fn list(&self, work: Work, t: i64) -> Listed {
        let mut entries = self.0.lock();
        let id = entries.last_key_value().map_or(0, |(last, _)| *last + 1);
        entries.insert(id, Entry { work, t, since: Instant::now() });
        Listed(self.clone(), id)
    }

    /// A full buffer holds only young entries, so the time for which writers are `stuck` counts as waiting too.
    pub fn at_risk(&self, stuck: Duration) -> Option<AtRisk> {
        let entries = self.0.lock();
        let waited = entries.values().next()?.since.elapsed().max(stuck);
        let mut parts = Vec::new();
        for (work, name) in [(Work::Scrape, "scrapes"), (Work::RuleResult, "rule results")] {
            let times = Vec::from_iter(entries.values().filter(|entry| entry.work == work).map(|entry| entry.t));
            if let Some((first, last)) = times.iter().min().zip(times.iter().max()) {
                let [first, last] = [*first, *last].map(format_timestamp);
                parts.push(format!("{name} ({}) from {first} to {last}", times.len()));
            }
        }
        Some(AtRisk { what: parts.join(" and "), waited })
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let Self(list, id) = &*self;
        list.0.lock().remove(id);
    }
}

impl AtRisk {
    pub fn problem(&self, node: &str) -> Option<Problem> {
        let text = format!("Do not restart {node}: it would lose the {} that it cannot store yet.", self.what);
        (self.waited >= PATIENCE).then(|| Problem::new(&kinds::SCRAPING_IMPAIRED, text).after(Duration::ZERO))
    }

    /// Reports the loss by a node that has been `stopping` for some time.
    pub fn give_up(self, stopping: Duration) -> Result<(), Error> {
        let message = format!(
            "this node has stopped before it could store its {}. They are lost, unless another node has stored the \
             same. Stop no other node until `metrolith cluster status` shows that writes work, then fill the gap of \
             recording rules with `metrolith rules backfill`. Scrapes cannot be repeated",
            self.what
        );
        if self.waited >= stopping + PATIENCE {
            return Err(Error::new(Kind::Unavailable, message));
        }
        if self.waited > stopping {
            tracing::warn!(lost = self.what.as_str(), "the last samples before the stop are not stored");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_samples_that_waited_long_before_a_stop_make_it_fail() {
        let unstored = Unstored::default();
        let at_risk = || unstored.at_risk(Duration::ZERO).unwrap();
        let listed = [(Work::Scrape, 2000), (Work::Scrape, 1000), (Work::RuleResult, 3000)];
        let listed = listed.map(|(work, t)| unstored.list(work, t));
        assert!(at_risk().problem("a").is_none() && at_risk().give_up(Duration::ZERO).is_ok());
        assert!(unstored.at_risk(PATIENCE).unwrap().give_up(Duration::ZERO).is_err(), "a full buffer");

        tokio::time::sleep(PATIENCE).await;
        assert!(at_risk().give_up(PATIENCE).is_ok(), "a slow stop");
        assert!(at_risk().problem("a").unwrap().text.starts_with("Do not restart a"));
        let error = at_risk().give_up(Duration::ZERO).unwrap_err().to_string();
        let lost = "scrapes (2) from 1970-01-01T00:00:01.000Z to 1970-01-01T00:00:02.000Z and rule results (1)";
        assert!(error.contains(lost), "{error}");
        drop(listed);
        assert!(unstored.at_risk(PATIENCE).is_none());
    }
}
