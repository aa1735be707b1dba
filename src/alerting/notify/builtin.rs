//! Turns lasting problems into built-in alerts.
//!
//! *Terms:* *watched time* passes only while this node reaches a majority, so an outage neither fires nor ends anything.
//!
//! *Invariants:* a problem fires once it has been present without a break for its hold time. It fires at once if its
//! alert has not been resolved yet: after a short break, or after a restart.
//!
//! *Not here:* finding problems (`problems`); resolving, which happens to the orphan that a problem leaves (`queue`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::notification::{AlertKey, Annotations, Notification, RESEND_MS};
use super::tracker::FiredAlert;
use crate::model::{Labels, TenantId};

/// For how much watched time after its start a node continues open alerts.
const RESUME_WINDOW: Duration = Duration::from_secs(60);

/// The tenant that receives an alert, and the alert's labels.
pub(super) type ProblemKey = (TenantId, Labels);

pub(super) struct Problem {
    pub key: ProblemKey,
    pub annotations: Annotations,
    /// How long the problem must last before it fires. Time with `Duration::MAX` does not count.
    pub hold: Duration,
    /// Whether this node sends the alert. The others follow it too, so that they can take over.
    pub is_mine: bool,
}

struct WatchedProblem {
    problem: Problem,
    first_seen: Duration,
    last_seen: Duration,
    fired_at: Option<i64>,
    queued_at: Option<i64>,
}

#[derive(Default)]
pub(super) struct BuiltinAlerts {
    watched_time: Duration,
    problems: BTreeMap<ProblemKey, WatchedProblem>,
    /// How long a problem must be absent before its alert is resolved.
    pub keep_firing: Duration,
}

impl BuiltinAlerts {
    /// Records the problems that are present after `elapsed` more of watched time, and returns the alerts that are due.
    /// `open_since` gives the start of an open alert.
    pub(super) fn observe(
        &mut self,
        present: Vec<Problem>,
        elapsed: Duration,
        now: i64,
        open_since: impl Fn(&ProblemKey) -> Option<i64>,
    ) -> Vec<ProblemKey> {
        self.watched_time += elapsed;
        let (time, mut due) = (self.watched_time, Vec::new());
        for problem in present {
            let key = problem.key.clone();
            let (first_seen, fired_at, queued_at) = match self.problems.get(&key) {
                Some(known) => {
                    (known.first_seen, known.fired_at, known.queued_at.filter(|_| known.last_seen + elapsed == time))
                }
                None => (time, (time <= RESUME_WINDOW).then(|| open_since(&key)).flatten(), None),
            };
            let first_seen = if problem.hold == Duration::MAX { time } else { first_seen };
            let fired_at = fired_at.or((time - first_seen >= problem.hold).then_some(now));
            let mut queued_at = queued_at.filter(|at| problem.is_mine && now - at < RESEND_MS);
            if problem.is_mine && fired_at.is_some() && queued_at.is_none() {
                queued_at = Some(now);
                due.push(key.clone());
            }
            self.problems.insert(key, WatchedProblem { problem, first_seen, last_seen: time, fired_at, queued_at });
        }
        self.problems.retain(|_, known| {
            known.last_seen == time || (known.fired_at.is_some() && time - known.last_seen <= self.keep_firing)
        });
        due
    }

    fn is_firing(&self, known: &WatchedProblem) -> bool {
        known.fired_at.is_some() && known.last_seen == self.watched_time
    }

    pub(super) fn tenants(&self) -> BTreeSet<TenantId> {
        self.problems.keys().map(|(tenant, _)| tenant.clone()).collect()
    }

    /// A tenant's firing alerts whose problems are `selected`.
    pub(super) fn firing(&self, tenant: &TenantId, selected: fn(&Problem) -> bool) -> Vec<FiredAlert> {
        let of_tenant =
            self.problems.range((tenant.clone(), Labels::empty())..).take_while(|(key, _)| key.0 == *tenant);
        let firing = of_tenant.filter(|(_, known)| self.is_firing(known) && selected(&known.problem));
        let alert = |labels: &Labels| FiredAlert {
            key: AlertKey::Builtin(labels.clone()),
            labels: labels.clone(),
            is_firing: true,
        };
        firing.map(|((_, labels), _)| alert(labels)).collect()
    }

    pub(super) fn notification(&self, tenant: &TenantId, labels: &Labels, external_url: &str) -> Option<Notification> {
        let known = self.problems.get(&(tenant.clone(), labels.clone())).filter(|known| self.is_firing(known))?;
        let (key, link) = (AlertKey::Builtin(labels.clone()), format!("{external_url}/"));
        let annotations = known.problem.annotations.clone();
        Some(Notification { annotations, ..Notification::new(key, labels.clone(), known.fired_at?, link) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps of 20 s at which an alert with a hold time of 40 s is sent. In `history`, the problem is this node's
    /// at `x`, another's at `o`, and absent at `.`.
    fn sent_at(history: &str, open_since: Option<i64>) -> Vec<usize> {
        let (step, hold) = (Duration::from_secs(20), Duration::from_secs(40));
        let mut alerts = BuiltinAlerts { keep_firing: hold, ..BuiltinAlerts::default() };
        let sent = history.char_indices().filter(|&(at, mark)| {
            let key = (TenantId::anonymous(), Labels::empty());
            let problem = Problem { key, annotations: Annotations::new(), hold, is_mine: mark == 'x' };
            let present = if mark == '.' { Vec::new() } else { vec![problem] };
            !alerts.observe(present, step, at as i64 * 20_000, |_| open_since).is_empty()
        });
        sent.map(|(at, _)| at).collect()
    }

    #[test]
    fn only_lasting_problems_fire_and_they_do_not_flap() {
        assert!(sent_at("xx.xx.xx", None).is_empty());
        assert_eq!(sent_at("xxxxxx", None), [2, 5]);
        assert_eq!(sent_at("xxx..x...xx", None), [2, 5], "a short break, then a long one");
        assert_eq!(sent_at("oooox", None), [4], "a failover");
        assert_eq!(sent_at("x", Some(0)), [0], "a restart");
    }
}
