//! Decides whether the webhook got the right notifications in time. README.md states the bounds.
//!
//! *Terms:* an *expectation* is a notification that must arrive within a *bound* after its cause. Until it arrives or
//! the bound has passed, it is *awaited*.
//!
//! *Invariants:* a judgement depends only on the arguments. Every notification needs a cause.
//!
//! *Not here:* recorded series (`recorded`), whether the faults took effect (`run`).

use std::collections::BTreeMap;

use super::groups::{
    FOR_MS, FROM_HISTORY, HOLDS, HOLDS_IN_SLOW_GROUP, INTERVAL_MS, MAIN_GROUP, REFUSED, SLOW_GROUP, STANDING,
};
use super::observations::Status::{self, Firing, Resolved};
use super::observations::{Alert, Episode, Notification, Observations};
use super::profile::{Fault, Profile};

const RULE_FAILING: &str = "MetrolithRuleFailing";
const GROUP_BEHIND: &str = "MetrolithRuleGroupBehind";
const NOTIFICATIONS_FAILING: &str = "MetrolithNotificationsFailing";

/// The longest pause between two attempts to send a notification.
const RETRY_MS: i64 = 10_000;
/// How long nodes remember a lag.
const LAG_MEMORY_MS: i64 = 6 * 60_000;
/// How long a sender is new to the nodes.
const NEW_SENDER_MS: i64 = 60_000;
/// The lag that nodes assume of a new sender.
const NEW_SENDER_LAG_MS: i64 = 15_000;

/// An expected notification that has arrived.
#[derive(Debug)]
pub struct Arrival {
    pub faults: String,
    pub alert: String,
    pub took_ms: i64,
    pub bound_ms: i64,
}

#[derive(Debug, Default)]
pub struct Judgement {
    pub violations: Vec<String>,
    pub arrivals: Vec<Arrival>,
    /// The number of awaited notifications that must get through while the faults last.
    pub awaited: usize,
    /// The number of awaited notifications that are caused by the healing of a fault.
    pub awaited_after_healing: usize,
}

struct Expectation {
    alert: Alert,
    status: Status,
    /// The time of the cause.
    since: i64,
    /// The bound, without the lag and the slack.
    allowed_ms: i64,
    follows_healing: bool,
}

/// Judges what has been seen up to `now`.
pub fn judge(seen: &Observations, profile: &Profile, now: i64) -> Judgement {
    let mut judge = Judge { seen, profile, now, judgement: Judgement::default() };
    for (number, episode) in seen.episodes.iter().enumerate() {
        for expectation in judge.rule_expectations(number).into_iter().chain(judge.built_in_expectations(number)) {
            judge.check_arrival(episode, &expectation);
        }
    }
    for notification in &seen.notifications {
        judge.check_cause(notification);
    }
    let rejections = seen.rejections.iter().map(|reason| format!("samples of Prometheus were rejected: {reason}"));
    judge.judgement.violations.extend(rejections);
    judge.judgement
}

/// The built-in alert that must report a fault.
fn built_in_alert(fault: Fault) -> Option<Alert> {
    match fault {
        Fault::BucketAway => Some(Alert::new(RULE_FAILING, MAIN_GROUP)),
        Fault::SlowGroup => Some(Alert::new(GROUP_BEHIND, SLOW_GROUP)),
        Fault::RefusingTenant => Some(Alert::new(NOTIFICATIONS_FAILING, "")),
        Fault::Kill | Fault::SaturatedQueries | Fault::FullHeads | Fault::RenewedCertificates => None,
    }
}

fn may_cause(fault: Fault, alert: &Alert) -> bool {
    // Full heads refuse the `ALERTS` series of a new alert, which fails its rule.
    built_in_alert(fault).as_ref() == Some(alert) || (fault == Fault::FullHeads && alert.name == RULE_FAILING)
}

/// The time that a built-in alert may take to follow its problem, without the lag and the slack.
fn built_in_allowed_ms(episode: &Episode) -> i64 {
    // A group counts as behind for five evaluations after its last skipped slot.
    FOR_MS + (5 + 2) * INTERVAL_MS.max(episode.slowest_evaluation_ms)
}

struct Judge<'a> {
    seen: &'a Observations,
    profile: &'a Profile,
    now: i64,
    judgement: Judgement,
}

impl Judge<'_> {
    fn rule_expectations(&self, number: usize) -> Vec<Expectation> {
        let (episode, mut all) = (&self.seen.episodes[number], Vec::new());
        let mut expect = |alert: Alert, status, since: Option<i64>, allowed_ms| {
            let follows_healing = alert.name == REFUSED;
            all.extend(since.map(|since| Expectation { alert, status, since, allowed_ms, follows_healing }));
        };
        let slow_period_ms = INTERVAL_MS.max(episode.slowest_evaluation_ms);
        for (name, for_ms, period_ms) in [(HOLDS, FOR_MS, INTERVAL_MS), (HOLDS_IN_SLOW_GROUP, 0, slow_period_ms)] {
            expect(Alert::new(name, number), Firing, episode.condition_start, for_ms + 2 * period_ms);
            if let Some(previous) = number.checked_sub(1) {
                expect(Alert::new(name, previous), Resolved, self.seen.episodes[previous].condition_end, 2 * period_ms);
            }
        }
        if number == 0 {
            expect(Alert::new(STANDING, ""), Firing, episode.condition_start, 2 * INTERVAL_MS);
        }
        if episode.faults.contains(&Fault::RefusingTenant) {
            expect(Alert::new(REFUSED, number), Firing, episode.healed, RETRY_MS);
        }
        all
    }

    fn built_in_expectations(&self, number: usize) -> Vec<Expectation> {
        let (episode, mut all) = (&self.seen.episodes[number], Vec::new());
        let allowed_ms = built_in_allowed_ms(episode);
        for (alert, since) in episode.effects.iter().filter_map(|(fault, at)| Some((built_in_alert(*fault)?, *at))) {
            all.push(Expectation { alert: alert.clone(), status: Firing, since, allowed_ms, follows_healing: false });
            let Some(since) = episode.healed else { continue };
            let due = since + self.bound_ms(since, allowed_ms);
            let mut next_episodes = self.seen.episodes[number + 1..].iter().take_while(|next| next.begin <= due);
            if !next_episodes.any(|next| next.faults.iter().any(|fault| may_cause(*fault, &alert))) {
                all.push(Expectation { alert, status: Resolved, since, allowed_ms, follows_healing: true });
            }
        }
        all
    }

    /// Adds the lag and the slack to the time that is allowed after a cause at `since`.
    fn bound_ms(&self, since: i64, allowed_ms: i64) -> i64 {
        let is_sender_new = self.seen.deliveries.first().is_none_or(|first| since < first.at + NEW_SENDER_MS);
        let lag_ms = self.seen.lag_ms(since - LAG_MEMORY_MS..=since + allowed_ms);
        allowed_ms + lag_ms.max(if is_sender_new { NEW_SENDER_LAG_MS } else { 0 }) + self.profile.slack_ms()
    }

    /// The first time from the cause on at which the alert had the expected status. It fires while any node's does.
    fn arrival(&self, expected: &Expectation) -> Option<i64> {
        let status_at = |t: i64| {
            let so_far = self.seen.notifications_of(&expected.alert).take_while(|notification| notification.at <= t);
            let by_node: BTreeMap<_, _> =
                so_far.map(|notification| (&notification.node, notification.status)).collect();
            if by_node.values().any(|status| *status == Firing) { Firing } else { Resolved }
        };
        let changes = self.seen.notifications_of(&expected.alert).map(|notification| notification.at);
        let mut times = [expected.since].into_iter().chain(changes.filter(|at| *at > expected.since));
        times.find(|t| status_at(*t) == expected.status)
    }

    fn check_arrival(&mut self, episode: &Episode, expected: &Expectation) {
        let (faults, bound_ms) = (episode.name(), self.bound_ms(expected.since, expected.allowed_ms));
        let alert = format!("{} {}", expected.alert, if expected.status == Firing { "firing" } else { "resolved" });
        let (arrival, judgement) = (self.arrival(expected), &mut self.judgement);
        match arrival.map(|at| at - expected.since) {
            Some(took_ms) => {
                if took_ms > bound_ms {
                    judgement.violations.push(format!("{faults}: late: {alert} took {took_ms} ms of {bound_ms} ms"));
                }
                judgement.arrivals.push(Arrival { faults, alert, took_ms, bound_ms });
            }
            None if self.now > expected.since + bound_ms => {
                judgement.violations.push(format!("{faults}: missed: {alert} was due within {bound_ms} ms"));
            }
            None if expected.follows_healing => judgement.awaited_after_healing += 1,
            None => judgement.awaited += 1,
        }
    }

    fn check_cause(&mut self, notification: &Notification) {
        if self.has_cause(notification) {
            return;
        }
        let Notification { alert, status, at, .. } = notification;
        let episode = self.seen.episodes.iter().rfind(|episode| episode.begin <= *at);
        let faults = episode.map_or_else(|| "no fault".to_owned(), Episode::name);
        let kind = if *status == Firing { "false" } else { "falsely resolved" };
        self.judgement.violations.push(format!("{faults}: {kind}: {alert} at {at}"));
    }

    fn has_cause(&self, Notification { alert, status, at, .. }: &Notification) -> bool {
        let episode = alert.subject.parse::<usize>().ok().and_then(|number| self.seen.episodes.get(number));
        let has_ended = |t: i64| episode.and_then(|episode| episode.condition_end).is_some_and(|end| end <= t);
        let has_held_for = |ms: i64| {
            let mut earlier = self.seen.notifications_of(alert).take_while(|earlier| earlier.at < *at);
            episode.and_then(|episode| episode.condition_start).is_some_and(|start| start + ms <= *at)
                && !earlier.any(|earlier| earlier.status == Resolved && has_ended(earlier.at))
        };
        match (alert.name.as_str(), status) {
            (HOLDS, Firing) => has_held_for(FOR_MS),
            (HOLDS_IN_SLOW_GROUP, Firing) => has_held_for(0),
            (HOLDS | HOLDS_IN_SLOW_GROUP, Resolved) => has_ended(*at),
            (STANDING | FROM_HISTORY | REFUSED, Firing) => true,
            // On a shared machine, timeouts and delays are real without any fault.
            (RULE_FAILING | GROUP_BEHIND | NOTIFICATIONS_FAILING, Firing) => {
                self.profile.shares_machine
                    || self.seen.episodes.iter().any(|episode| self.explains(episode, alert, *at))
            }
            // These follow their problem, which moves between nodes and starts anew when a group is edited.
            (RULE_FAILING | GROUP_BEHIND | NOTIFICATIONS_FAILING, Resolved) => true,
            _ => false,
        }
    }

    /// Whether an episode accounts for a built-in alert that fires at the time `at`.
    fn explains(&self, episode: &Episode, alert: &Alert, at: i64) -> bool {
        episode.faults.iter().any(|fault| may_cause(*fault, alert))
            && episode.begin <= at
            && episode.healed.is_none_or(|healed| at <= healed + self.bound_ms(healed, built_in_allowed_ms(episode)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::observations::Delivery;
    use super::*;

    /// An alert's name and subject, its status, and the second at which it arrives.
    type Call = (&'static str, &'static str, Status, i64);

    const CORRECT: [Call; 9] = [
        (STANDING, "", Firing, 20),
        (HOLDS_IN_SLOW_GROUP, "0", Firing, 108),
        (HOLDS, "0", Firing, 113),
        (RULE_FAILING, MAIN_GROUP, Firing, 115),
        (RULE_FAILING, MAIN_GROUP, Resolved, 160),
        (HOLDS, "0", Resolved, 208),
        (HOLDS_IN_SLOW_GROUP, "0", Resolved, 208),
        (HOLDS_IN_SLOW_GROUP, "1", Firing, 208),
        (HOLDS, "1", Firing, 213),
    ];

    /// The bucket is away from 100 s to 150 s, and queries are saturated from 200 s to 250 s. The lag is 5 s.
    fn observe(removed: &[usize], added: &[Call]) -> Observations {
        let episode = |fault, begin: i64, condition_end| Episode {
            faults: [fault].into(),
            begin,
            healed: Some(begin + 50_000),
            effects: [(fault, begin + 5_000)].into(),
            condition_start: Some(begin),
            condition_end,
            slowest_evaluation_ms: 0,
        };
        let kept = CORRECT.iter().enumerate().filter(|(n, _)| !removed.contains(n)).map(|(_, call)| call);
        let notification = |&(name, subject, status, second): &Call| Notification {
            alert: Alert::new(name, subject),
            node: String::new(),
            status,
            caller: [127, 0, 0, 1].into(),
            at: second * 1000,
        };
        let mut notifications: Vec<_> = kept.chain(added).map(notification).collect();
        notifications.sort_by_key(|notification| notification.at);
        Observations {
            episodes: vec![
                episode(Fault::BucketAway, 100_000, Some(200_000)),
                episode(Fault::SaturatedQueries, 200_000, None),
            ],
            deliveries: (0..60).map(|n| Delivery { oldest_sample: n * 5_000, at: (n + 1) * 5_000 }).collect(),
            notifications,
            rejections: Vec::new(),
        }
    }

    fn judge_at(seen: &Observations, now: i64) -> Judgement {
        judge(seen, &Profile::named("alerts").unwrap(), now)
    }

    fn violations(seen: &Observations) -> String {
        judge_at(seen, 400_000).violations.join("\n")
    }

    #[test]
    fn the_bound_is_for_plus_lag_plus_two_intervals_plus_slack() {
        assert_eq!(violations(&observe(&[8], &[(HOLDS, "1", Firing, 221)])), "");
        let mut late = observe(&[8], &[(HOLDS, "1", Firing, 222)]);
        let expected = "saturated-queries: late: Holds{1} firing took 22000 ms of 21000 ms";
        assert_eq!(violations(&late), expected);
        late.deliveries.insert(0, Delivery { oldest_sample: -200_000, at: -190_000 });
        late.deliveries[55].at += 1_000;
        late.episodes[1].slowest_evaluation_ms = 9_000;
        assert_eq!(violations(&late), expected, "lag at other times and another group's slowness are no excuse");
        late.deliveries[41].at += 1_000;
        assert_eq!(violations(&late), "");
    }

    #[test]
    fn a_slow_group_has_two_evaluations() {
        let mut seen = observe(&[7], &[(HOLDS_IN_SLOW_GROUP, "1", Firing, 224)]);
        seen.episodes[1].slowest_evaluation_ms = 9_000;
        assert_eq!(violations(&seen), "");
        seen.episodes[1].slowest_evaluation_ms -= 1;
        assert!(violations(&seen).contains("late"));
    }

    #[test]
    fn an_alert_is_awaited_until_it_is_due() {
        let state = |now| {
            let judgement = judge_at(&observe(&[8], &[]), now);
            (judgement.awaited, judgement.violations.len())
        };
        assert_eq!([state(221_000), state(221_001)], [(1, 0), (0, 1)]);
    }

    #[test]
    fn every_missing_notification_is_found() {
        assert_eq!(violations(&observe(&[], &[])), "");
        for (n, (name, subject, ..)) in CORRECT.iter().enumerate() {
            let found = violations(&observe(&[n], &[]));
            assert!(found.contains(&format!("missed: {name}{{{subject}}}")), "{n}: {found}");
        }
    }

    #[test]
    fn a_notification_without_a_cause_is_found() {
        let cases = [
            ((HOLDS, "0", Firing, 104), "false", "before `for` has passed"),
            ((HOLDS, "0", Firing, 230), "false", "after it was resolved"),
            ((HOLDS, "2", Firing, 230), "false", "the condition never held"),
            (("MetrolithRuleFilesRejected", "", Firing, 120), "false", "there are no rule files"),
            ((RULE_FAILING, SLOW_GROUP, Firing, 120), "false", "that group needs no bucket"),
            ((RULE_FAILING, MAIN_GROUP, Firing, 220), "false", "the bucket is long back"),
            ((HOLDS, "0", Resolved, 199), "falsely resolved", "the condition holds"),
            ((FROM_HISTORY, "", Resolved, 120), "falsely resolved", "a failing rule keeps its alerts"),
        ];
        for (call, kind, why) in cases {
            let found = violations(&observe(&[], &[call]));
            assert!(found.contains(&format!(": {kind}: {}", call.0)), "{why}: {found}");
        }
    }

    #[test]
    fn a_built_in_alert_may_span_two_episodes() {
        let mut seen = observe(&[4], &[(RULE_FAILING, MAIN_GROUP, Resolved, 260)]);
        seen.episodes[0].healed = Some(199_000);
        assert!(violations(&seen).contains("late"));
        seen.episodes[1].faults.insert(Fault::BucketAway);
        seen.episodes[1].effects.insert(Fault::BucketAway, 205_000);
        assert_eq!(violations(&seen), "");
    }

    #[test]
    fn a_refused_alert_is_due_after_the_healing() {
        let mut seen = observe(&[], &[]);
        seen.episodes[1].faults.insert(Fault::RefusingTenant);
        let judgement = judge_at(&seen, 251_000);
        assert_eq!((judgement.awaited, judgement.awaited_after_healing), (0, 1));
        assert!(violations(&seen).contains("missed: Refused{1}"));
    }
}
